//! [`Watch`], which follows the feeds of the shards that have a range of keys.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes};
use coracle_base::{HistoryId, ShardId};
use coracle_engine::core::Consistency;
use coracle_shard::feed::{FeedPosition, Located, Question, Retention, Start};
use coracle_shard::machine::layers::Layer;
use futures_util::stream::{BoxStream, SelectAll};
use futures_util::{Stream, StreamExt};

use super::calls::{CallError, Target, call, control, in_turns, query};
use super::changes::{self, Change, Event};
use super::codec::{self, Control, Query, VERSION};
use super::error::{Error, Refusal};
use super::keys::KeyRange;
use crate::call::Call;
use crate::client::{Client, LogRequest, layers_of};
use crate::handle;

/// An item of a feed, with the number of its shard.
type Received = (u32, Result<handle::Event<Bytes>, handle::Error>);

/// A [`Stream`] of the changes of a range of keys, from [`StoreClient::watch`](super::StoreClient::watch)
/// or the same method of a `Shard<Store>`.
///
/// It has each change once, and those of one shard in order, across failures of nodes. If changes were
/// dropped before it has read them, it fails with `Gone`. After a retryable error, poll it again to
/// continue. After any other error, it ends.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Watch<E = Error> {
    feeds: SelectAll<BoxStream<'static, Received>>,
    position: WatchPosition,
    error: PhantomData<fn() -> E>,
}

/// The range of a [`Watch`], and how far it has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPosition {
    range: KeyRange,
    /// The position in the feed of each shard.
    next: BTreeMap<u32, FeedPosition>,
}

pub(super) fn start<E: CallError>(target: &Target<'_>, range: KeyRange) -> Call<Watch<E>, E> {
    let (client, consistency) = (target.client.clone(), target.consistency);
    let shards = target.placement.shards_to_watch(&client, &range);
    call(async move {
        let next = in_turns(shards, |shard| record(&client, shard, range.clone())).await?;
        follow(client, consistency, WatchPosition { range, next: next.into_iter().collect() }).await
    })
}

pub(super) fn resume<E: CallError>(
    target: &Target<'_>,
    mut position: WatchPosition,
) -> Call<Watch<E>, E> {
    let shards = Vec::from_iter(target.placement.shards_to_watch(target.client, &position.range));
    let (client, consistency) = (target.client.clone(), target.consistency);
    if shards.iter().eq(position.next.keys()) {
        return call(follow(client, consistency, position));
    }
    call(async move {
        // A shard that is restored on its own has a new id, but knows its original.
        let (&[new], &[(old, next)]) = (&shards[..], &Vec::from_iter(position.next)[..]) else {
            return Err(Refusal::InvalidPosition.into());
        };
        let question =
            LogRequest::Ask(Question::Locate(Start::End).encode(), Consistency::Linearizable);
        let located = Located::with_lineage(&client.call_log(ShardId(new), question).await?);
        if !located.is_some_and(|(_, lineage)| lineage.descends_from(ShardId(old))) {
            return Err(Refusal::InvalidPosition.into());
        }
        position.next = [(new, next)].into();
        follow(client, consistency, position).await
    })
}

/// Makes `shard` record the changes of `range`, and returns where to read them.
async fn record(
    client: &Client,
    shard: u32,
    range: KeyRange,
) -> Result<(u32, FeedPosition), Error> {
    // The position follows the start of the recording, so that a rollback of that is noticed.
    control(client, shard, &Control::Watch(range.clone())).await?;
    let end = async { client.shard::<Bytes>(shard).await?.feed_end().await };
    let end = end.await.map_err(|error| of_feed(shard, error))?;
    // A stop before that position would go unnoticed.
    control(client, shard, &Control::Watch(range)).await?;
    Ok((shard, end))
}

async fn follow<E>(
    client: Client,
    consistency: Consistency,
    position: WatchPosition,
) -> Result<Watch<E>, Error> {
    let feeds = in_turns(position.next.clone(), move |(shard, next)| {
        let handle = client.shard::<Bytes>(shard);
        call(async move {
            let events = async { handle.await?.with_consistency(consistency).follow(next).await };
            events.await.map(|events| (shard, events)).map_err(|error| of_feed(shard, error))
        })
    });
    let filter = changes::filter(&position.range);
    let feeds = feeds
        .await?
        .into_iter()
        .map(|(shard, it)| it.filtered(filter.clone()).map(move |event| (shard, event)).boxed());
    Ok(Watch { feeds: feeds.collect(), position, error: PhantomData })
}

/// Sets the retention of each shard's changes.
pub(super) fn keep_changes<E: CallError>(
    target: &Target<'_>,
    retention: Option<Retention>,
) -> Call<(), E> {
    let client = target.client.clone();
    let set = in_turns(target.placement.shards_of(&client, &KeyRange::all()), move |shard| {
        let handle = client.shard::<Bytes>(shard);
        let layers = layers_of(&client, ShardId(shard));
        // A full feed would refuse a command.
        let is_store =
            query(&client, ShardId(shard), &Query::Boundaries, Consistency::Linearizable);
        call(async move {
            codec::decode_reply(is_store.await?)?;
            // Inside a log, the feed holds the commands, which must not be dropped.
            if layers.await?.is_some_and(|it| it.contains(&Layer::Log)) {
                return Err(Refusal::NoFeed.into());
            }
            let set = async { handle.await?.set_retention(retention).await };
            set.await.map_err(|error| of_feed(shard, error))
        })
    });
    call(async move { set.await.map(drop) })
}

fn of_feed(shard: u32, error: handle::Error) -> Error {
    use handle::Error::{Gone, NotApplied, ReplyLost, RolledBack, Unknown};
    match error {
        Gone { first } => Error::Gone { shard: ShardId(shard), first },
        RolledBack { from } => Error::RolledBack { shard: ShardId(shard), from },
        NotApplied(cause) | Unknown(cause) | ReplyLost(cause) => cause.into(),
        _ => Error::UnknownReply,
    }
}

impl<E: From<Error>> Watch<E> {
    /// Waits for the next change. It is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Change, E>> {
        StreamExt::next(self).await
    }

    /// Returns an iterator that blocks the calling thread. Do not use it in async code.
    pub fn blocking(&mut self) -> impl Iterator<Item = Result<Change, E>> {
        futures_executor::block_on_stream(self)
    }

    /// Returns the position after the changes that the stream has returned, for
    /// [`resume_watch`](super::StoreClient::resume_watch).
    #[must_use]
    pub fn position(&self) -> WatchPosition {
        self.position.clone()
    }

    fn receive(&mut self, (shard, event): Received) -> Result<Option<Change>, Error> {
        let event = event.map_err(|error| of_feed(shard, error))?;
        let position = event.position();
        let change = match Event::decode(&event.value).map_err(|_| Error::UnknownReply)? {
            Event::Change(change) => {
                Some(change).filter(|it| self.position.range.contains(&it.key))
            }
            Event::Stop => return Err(Error::Gone { shard: ShardId(shard), first: position.next }),
            Event::Other => None,
        };
        self.position.next.insert(shard, position);
        Ok(change)
    }
}

impl<E: From<Error>> Stream for Watch<E> {
    type Item = Result<Change, E>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(received) = ready!(self.feeds.poll_next_unpin(cx)) {
            if let Some(item) = self.receive(received).transpose() {
                if item.as_ref().is_err_and(|error| !error.is_retryable()) {
                    self.feeds.clear();
                }
                return Poll::Ready(Some(item.map_err(E::from)));
            }
        }
        Poll::Ready(None)
    }
}

coracle_base::opaque_debug!(Watch<E>, position);

impl WatchPosition {
    /// Encodes the position, so that it can be saved.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        codec::put_range_field(&mut bytes, &self.range);
        for (shard, position) in &self.next {
            bytes.put_u32_le(*shard);
            bytes.put_u64_le(position.history.0);
            bytes.put_u64_le(position.next);
        }
        bytes
    }

    /// Reverses [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// [`Refusal::InvalidPosition`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Refusal> {
        let decode = || {
            let mut rest = bytes.strip_prefix(&[VERSION])?;
            let range = codec::take_field(&mut rest).and_then(codec::decode_range).ok()?;
            let place = |mut it: &[u8]| {
                let (shard, history) = (it.try_get_u32_le().ok()?, it.try_get_u64_le().ok()?);
                Some((shard, FeedPosition::new(HistoryId(history), it.try_get_u64_le().ok()?)))
            };
            let next = rest.chunks(size_of::<u32>() + 2 * size_of::<u64>()).map(place);
            Some(Self { range, next: next.collect::<Option<_>>()? })
        };
        decode().ok_or(Refusal::InvalidPosition)
    }
}
