//! [`Scan`], which reads shards page by page and merges their keys.

use std::cmp::Ordering;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::future::poll_fn;
use std::marker::PhantomData;
use std::mem;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use coracle_base::ShardId;
use coracle_engine::core::{Consistency, Pending};
use coracle_tables::row_map::Order;
use futures_util::{FutureExt, Stream, StreamExt};

use super::calls::{self, Target};
use super::codec::{self, Query};
use super::error::Error;
use super::keys::KeyRange;
use super::limits::{SCAN_FIRST_PAIRS, SCAN_SHARDS_AT_ONCE};
use super::placement::Placement;
use crate::call::Call;
use crate::client::{Client, ClientError};

type Pair = (Bytes, Bytes);

/// A [`Stream`] of keys with their values, from [`StoreClient::range`](super::StoreClient::range) or
/// the same method of a `Shard<Store>`.
///
/// It reads up to 256 KiB from a shard whenever it needs more. It is not atomic: it may see only some
/// of the writes that are made while it runs. After a retryable error, poll it again to continue. After
/// any other error, it ends.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Scan<E = Error> {
    client: Client,
    consistency: Consistency,
    order: Order,
    /// The number of pairs up to the limit.
    missing: Option<usize>,
    has_started: bool,
    /// Each cursor that has not ended is in one of these three.
    empty: Vec<Cursor>,
    reading: VecDeque<(Cursor, Pending<Bytes, ClientError>)>,
    pages: BinaryHeap<Page>,
    error: PhantomData<fn() -> E>,
}

/// Reads shards one after the other. A hashed store needs a cursor for each shard.
struct Cursor {
    shards: RangeInclusive<u32>,
    range: KeyRange,
    /// The size of its next read, if the scan has no limit.
    pairs: usize,
}

impl Cursor {
    fn past(self, key: &[u8], order: Order) -> Self {
        let range = match order {
            Order::Ascending => self.range.after(key),
            Order::Descending => self.range.before(key),
        };
        Self { range, ..self }
    }
}

/// The part of a reply that has not been merged yet.
struct Page {
    first: Pair,
    rest: Bytes,
    order: Order,
    cursor: Cursor,
}

impl<E: From<Error> + Send + 'static> Scan<E> {
    pub(super) fn new(target: &Target<'_>, range: KeyRange) -> Self {
        let shards = target.placement.shards_of(target.client, &range);
        let cursor = |shards, range| Cursor { shards, range, pairs: SCAN_FIRST_PAIRS };
        Self {
            client: target.client.clone(),
            consistency: target.consistency,
            order: Order::Ascending,
            missing: None,
            has_started: false,
            empty: match *target.placement {
                Placement::Hashed => shards.map(|it| cursor(it..=it, range.clone())).collect(),
                _ => vec![cursor(shards, range)],
            },
            reading: VecDeque::new(),
            pages: BinaryHeap::new(),
            error: PhantomData,
        }
    }

    /// Returns the keys in descending order, from the end of the range.
    ///
    /// # Panics
    /// The stream has been polled.
    pub fn descending(self) -> Self {
        assert!(!self.has_started, "choose the order of a scan before polling it");
        Self { order: Order::Descending, ..self }
    }

    /// Ends the stream after `limit` pairs. Unlike `take`, this keeps the shards from reading more.
    pub fn limit(self, limit: usize) -> Self {
        Self { missing: Some(limit), ..self }
    }

    /// Returns the next pair. It is cancel safe.
    pub async fn next(&mut self) -> Option<Result<(Bytes, Bytes), E>> {
        StreamExt::next(self).await
    }

    /// Returns all remaining pairs.
    pub fn into_vec(mut self) -> Call<Vec<(Bytes, Bytes)>, E> {
        let mut pairs = Vec::with_capacity(self.missing.unwrap_or(0).min(4 * SCAN_FIRST_PAIRS));
        Call::new(poll_fn(move |cx| {
            while let Some(pair) = ready!(self.poll_pair(cx))? {
                pairs.push(pair);
            }
            Poll::Ready(Ok(mem::take(&mut pairs)))
        }))
    }

    /// Turns the stream into an iterator that blocks the calling thread. Do not use it in async code.
    pub fn blocking(self) -> impl Iterator<Item = Result<(Bytes, Bytes), E>> {
        futures_executor::block_on_stream(self)
    }

    #[inline]
    fn poll_pair(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Pair>, Error>> {
        if self.missing == Some(0) {
            return Poll::Ready(Ok(None));
        }
        if !self.empty.is_empty() || !self.reading.is_empty() {
            ready!(self.poll_pages(cx))?;
        }
        let Some(mut page) = self.pages.peek_mut() else { return Poll::Ready(Ok(None)) };
        self.missing = self.missing.map(|missing| missing - 1);
        if let Some(next) = take_pair(&mut page.rest)? {
            return Poll::Ready(Ok(Some(mem::replace(&mut page.first, next))));
        }
        let Page { first: last, cursor, .. } = PeekMut::pop(page);
        if self.missing != Some(0) {
            self.empty.push(cursor.past(&last.0, self.order));
        }
        Poll::Ready(Ok(Some(last)))
    }

    /// Reads until each cursor has a page or has ended.
    fn poll_pages(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.has_started = true;
        loop {
            while self.reading.len() < SCAN_SHARDS_AT_ONCE
                && let Some(cursor) = self.empty.pop()
            {
                self.start_read(cursor);
            }
            let Some((mut cursor, mut read)) = self.reading.pop_front() else {
                return Poll::Ready(Ok(()));
            };
            let (has_more, mut rest) = match read.poll_unpin(cx) {
                Poll::Ready(Ok(reply)) if reply.starts_with(&[codec::SKIPPED]) => {
                    self.empty.push(cursor.past(&reply[1..], self.order));
                    continue;
                }
                Poll::Ready(Ok(reply)) => codec::decode_reply(reply)?,
                Poll::Ready(Err(error)) => {
                    self.empty.push(cursor);
                    return Poll::Ready(Err(error.into()));
                }
                Poll::Pending => {
                    self.reading.push_front((cursor, read));
                    return Poll::Pending;
                }
            };
            if has_more {
                cursor.pairs = cursor.pairs.saturating_mul(4);
            } else {
                self.order.next(&mut cursor.shards);
            }
            match take_pair(&mut rest)? {
                Some(first) => self.pages.push(Page { first, rest, order: self.order, cursor }),
                None if has_more => return Poll::Ready(Err(Error::UnknownReply)),
                None => self.empty.push(cursor),
            }
        }
    }

    fn start_read(&mut self, cursor: Cursor) {
        let Some(shard) = self.order.next(&mut cursor.shards.clone()) else { return };
        let cursors = 1 + self.empty.len() + self.reading.len() + self.pages.len();
        // Hashed keys are spread evenly, so twice a shard's share rarely needs a second request.
        let share =
            |missing: usize| (missing / cursors).saturating_add(2).saturating_mul(2).min(missing);
        let limit = self.missing.map_or(cursor.pairs, share).try_into().unwrap_or(u32::MAX);
        let query = Query::Page(cursor.range.clone(), limit, self.order);
        let read = calls::query(&self.client, ShardId(shard), &query, self.consistency);
        self.reading.push_back((cursor, read));
    }
}

#[inline]
pub(super) fn take_pair(page: &mut Bytes) -> Result<Option<Pair>, Error> {
    if page.is_empty() {
        return Ok(None);
    }
    let mut field = || {
        let length = page.try_get_u32_le().ok()? as usize;
        (length <= page.len()).then(|| page.split_to(length))
    };
    field().zip(field()).map(Some).ok_or(Error::UnknownReply)
}

impl<E: From<Error> + Send + 'static> Stream for Scan<E> {
    type Item = Result<(Bytes, Bytes), E>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.poll_pair(cx));
        if next.as_ref().is_err_and(|error| !error.is_retryable()) {
            (self.empty, self.reading, self.pages) = Default::default();
        }
        Poll::Ready(next.map_err(E::from).transpose())
    }
}

coracle_base::opaque_debug!(Scan<E>, order);

/// The greatest page has the scan's next key.
impl Ord for Page {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order.compare(&other.first.0, &self.first.0)
    }
}

impl PartialOrd for Page {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Page {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Page {}
