//! Following and managing the feed of a [`Shard`].

use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_base::{HistoryId, LogIndex};
use coracle_shard::feed::limits::READ_BYTES;
use coracle_shard::feed::{Entries, Entry, FeedPosition, Info, IntoIter, Retention, Start};
use futures_util::{Stream, StreamExt, TryFutureExt};

use super::{Error, HasEvents, Protocol, Shard};
use crate::call::Call;
use crate::logs;
use crate::logs::{Feed, Follower};

/// An event in the feed of a shard, or a record in a [`Log`](crate::Log).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event<T> {
    /// A machine's events are numbered 1, 2, 3 and so on. The numbers in a log also rise, but have gaps.
    pub number: u64,
    /// The content.
    pub value: T,
    history: HistoryId,
}

impl<T> Event<T> {
    /// Returns the position after this event. A reader that resumes there fails with
    /// [`Error::RolledBack`] if the event has been undone.
    pub fn position(&self) -> FeedPosition {
        FeedPosition::new(self.history, self.number + 1)
    }
}

type ErrorOf<K> = Error<<K as Protocol>::Refusal>;
type BatchItem<K> = Result<EventBatch<K>, ErrorOf<K>>;
type Item<K> = Result<Event<<K as HasEvents>::Value>, ErrorOf<K>>;

impl<K: HasEvents> Shard<K> {
    /// Returns a stream of the shard's events from `start` on, including future ones. `start` is a
    /// [`Start`], a [`FeedPosition`] or the number of an event.
    pub fn follow(&self, start: impl Into<Start>) -> Call<Events<K>, ErrorOf<K>> {
        converted(self.feed().follow(start.into()).map_ok(Events::new))
    }

    /// Returns about 1 MiB of events from `start` on, without waiting for new ones. The result is
    /// empty only at the end of the feed.
    pub fn read_feed(&self, start: impl Into<Start>) -> Call<Vec<Event<K::Value>>, ErrorOf<K>> {
        let batch = self.read_batch(start, READ_BYTES);
        Call::new(async move {
            let mut events = batch.await?;
            // An unreadable event only ends the result. The next read starts there, and reports it.
            let first = events.next().transpose()?;
            Ok(first.into_iter().chain(events.map_while(Result::ok)).collect())
        })
    }

    /// Like [`read_feed`](Self::read_feed), but leaves the events in one buffer. The batch exceeds
    /// `max_bytes` only if it has a single event. A limit above 4 MiB counts as 4 MiB.
    pub fn read_batch(
        &self,
        start: impl Into<Start>,
        max_bytes: usize,
    ) -> Call<EventBatch<K>, ErrorOf<K>> {
        converted(self.feed().read(start.into(), max_bytes).map_ok(EventBatch::<K>::new))
    }

    /// Returns the position after the newest event.
    pub fn feed_end(&self) -> Call<FeedPosition, ErrorOf<K>> {
        converted(self.feed().end().map_ok(|(end, _)| end))
    }

    /// Returns the bounds, the retention and the stored positions of the feed.
    pub fn feed_info(&self) -> Call<Info, ErrorOf<K>> {
        converted(self.feed().info())
    }

    /// Stores the number of the next event that the reader `name` needs, for [`Start::Stored`]. A number
    /// beyond the [end](Self::feed_end) is refused.
    ///
    /// Unless you have set a [`Retention`], the shard keeps all events from that number on, and refuses
    /// writes if they become too many. [Remove](Self::remove_position) the position of a reader that you retire.
    pub fn store_position(&self, name: &str, next: u64) -> Call<(), ErrorOf<K>> {
        converted(self.feed().set_position(name, Some(LogIndex(next))))
    }

    /// Removes a stored position, if it exists.
    pub fn remove_position(&self, name: &str) -> Call<(), ErrorOf<K>> {
        converted(self.feed().set_position(name, None))
    }

    /// Drops the events before the number `before`, on all replicas. A number beyond the end drops
    /// all present events, and no later ones.
    pub fn trim(&self, before: u64) -> Call<(), ErrorOf<K>> {
        converted(self.feed().trim(LogIndex(before)))
    }

    /// Gives the shard a retention of its own. With `None`, it returns to
    /// [that of its kind](crate::Kind::retention).
    pub fn set_retention(&self, retention: impl Into<Option<Retention>>) -> Call<(), ErrorOf<K>> {
        converted(self.feed().set_retention(retention.into()))
    }

    pub(super) fn feed(&self) -> Feed {
        let client = self.client.clone();
        Feed { client, shard: self.id, consistency: self.consistency, filter: Bytes::new() }
    }
}

fn converted<T, E: 'static>(
    call: impl Future<Output = Result<T, logs::Error>> + Send + 'static,
) -> Call<T, Error<E>> {
    Call::new(call.map_err(Error::of_feed))
}

/// Consecutive events of one shard, from [`Shard::read_batch`] or [`Events::next_batch`].
///
/// It is an iterator that decodes each [`Event`]. [`slices`](Self::slices) is faster.
///
/// An event that cannot be decoded is an [`Error::UnreadableEvent`] in its place, and ends neither the
/// batch nor its stream. If you stop there, resume from its number instead of [`end`](Self::end).
pub struct EventBatch<K> {
    entries: IntoIter,
    history: HistoryId,
    kind: PhantomData<fn() -> K>,
}

impl<K> EventBatch<K> {
    fn new(entries: Entries) -> Self {
        Self {
            history: entries.position().history,
            entries: entries.into_iter(),
            kind: PhantomData,
        }
    }

    /// Returns true if no events remain.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.len() == 0
    }

    /// Returns the position after the whole batch, from which to continue reading.
    #[must_use]
    pub fn end(&self) -> FeedPosition {
        self.entries.rest().position()
    }

    /// Borrows the number and the bytes of each remaining event, without decoding or copying it.
    #[inline]
    pub fn slices(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.entries.rest().slices().map(|(index, bytes)| (index.0, bytes))
    }
}

impl<K: HasEvents> Iterator for EventBatch<K> {
    type Item = Item<K>;

    #[inline]
    fn next(&mut self) -> Option<Item<K>> {
        let Entry { index: LogIndex(number), payload, .. } = self.entries.next()?;
        Some(match K::decode(payload) {
            Ok(value) => Ok(Event { number, value, history: self.history }),
            Err(reason) => Err(Error::UnreadableEvent { number, reason }),
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.entries.size_hint()
    }
}

impl<K: HasEvents> ExactSizeIterator for EventBatch<K> {}

impl<K> fmt::Debug for EventBatch<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventBatch")
            .field("len", &self.entries.len())
            .field("end", &self.end())
            .finish()
    }
}

/// A [`Stream`] of the events of one shard, created by [`Shard::follow`].
///
/// It continues across failures of nodes without a gap or a duplicate. It reads at most 28 MiB ahead,
/// so a slow consumer holds up nothing else.
///
/// After a [retryable](Error::is_retryable) error, such as a cluster that is down for longer than the
/// client's timeout, poll it again to continue. After any other error, the stream ends.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Events<K> {
    /// `None` after an event that cannot be decoded.
    follower: Option<Follower>,
    batch: Option<EventBatch<K>>,
}

impl<K: HasEvents> Events<K> {
    pub(super) fn new(follower: Follower) -> Self {
        Self { follower: Some(follower), batch: None }
    }

    /// Waits for the next event. It is cancel safe.
    pub async fn next(&mut self) -> Option<Item<K>> {
        StreamExt::next(self).await
    }

    /// Turns the stream into an iterator that blocks the calling thread. Do not use it in async code.
    pub fn blocking(self) -> impl Iterator<Item = Item<K>> {
        futures_executor::block_on_stream(self)
    }

    /// Sets the size that a batch exceeds only if it has a single event. The default is 1 MiB, and
    /// the maximum 4 MiB.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { follower: self.follower.map(|it| it.max_bytes(max_bytes)), batch: self.batch }
    }

    /// See [`Follower::filtered`].
    #[cfg(feature = "store")]
    pub(crate) fn filtered(self, filter: Bytes) -> Self {
        Self { follower: self.follower.map(|it| it.filtered(filter)), batch: self.batch }
    }

    /// Waits for the next events, and returns at least one. It is cancel safe, and can be mixed
    /// with [`next`](Self::next).
    pub async fn next_batch(&mut self) -> Option<BatchItem<K>> {
        Some(self.next_batch_of_feed().await?.map_err(Error::of_feed))
    }

    /// Like [`next_batch`](Self::next_batch), but blocks the calling thread. Do not call it from
    /// async code.
    pub fn blocking_next_batch(&mut self) -> Option<BatchItem<K>> {
        futures_executor::block_on(self.next_batch())
    }

    /// Like [`next_batch`](Self::next_batch), with an error that is `Send` for every machine.
    pub(super) async fn next_batch_of_feed(
        &mut self,
    ) -> Option<Result<EventBatch<K>, logs::Error>> {
        poll_fn(|cx| self.poll_batch(cx)).await
    }

    fn poll_batch(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<EventBatch<K>, logs::Error>>> {
        if let Some(rest) = self.batch.take().filter(|it| !it.is_empty()) {
            return Poll::Ready(Some(Ok(rest)));
        }
        let Some(follower) = &mut self.follower else { return Poll::Ready(None) };
        let entries = ready!(follower.poll_next_unpin(cx));
        Poll::Ready(entries.map(|read| read.map(EventBatch::new)))
    }
}

impl<K: HasEvents> Stream for Events<K> {
    type Item = Item<K>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.batch.as_mut().and_then(Iterator::next) {
                if event.is_err() {
                    (self.follower, self.batch) = (None, None);
                }
                return Poll::Ready(Some(event));
            }
            let Some(batch) = ready!(self.poll_batch(cx)) else { return Poll::Ready(None) };
            self.batch = Some(batch.map_err(Error::of_feed)?);
        }
    }
}

coracle_base::opaque_debug!(Events<K>);
