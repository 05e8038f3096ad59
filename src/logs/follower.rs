//! [`Follower`]: a stream of a shard's commands.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use coracle_engine::durable::history::Read;
use futures_util::{FutureExt, Stream, StreamExt};

use super::limits::{READ_BYTES, READ_WAIT_MAX};
use super::{Entries, Error, LogClient, Pending};
use crate::{LogIndex, ShardId};

/// A stream of the commands of one shard, in batches that are never empty. It is created by
/// [`LogClient::follow`].
///
/// It continues across failures of nodes without a gap or a duplicate. It reads at most one batch
/// ahead, so a slow consumer holds up nothing else.
///
/// After a [retryable](Error::is_retryable) error, such as a cluster that is down for longer than the
/// client's timeout, poll it again to continue. After any other error, the stream ends.
#[derive(Debug)]
#[must_use = "a follower does nothing unless it is polled"]
pub struct Follower {
    log: LogClient,
    shard: ShardId,
    /// The index after the commands that were returned, or `None` after the stream has ended.
    next: Option<LogIndex>,
    max_bytes: usize,
    reading: Option<Pending<Entries>>,
}

impl Follower {
    pub(super) fn new(log: LogClient, shard: ShardId, from: LogIndex) -> Self {
        Self { log, shard, next: Some(from), max_bytes: READ_BYTES, reading: None }
    }

    /// Sets the size that a batch exceeds only if it has a single command. The default is 1 MiB, and
    /// the maximum 4 MiB.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, reading: None, ..self }
    }

    /// Waits for the next commands. It is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Entries, Error>> {
        StreamExt::next(self).await
    }

    /// Like [`next`](Self::next), but blocks the calling thread. Do not call it from async code.
    pub fn blocking_next(&mut self) -> Option<Result<Entries, Error>> {
        futures_executor::block_on(self.next())
    }

    fn read(&mut self) -> Option<&mut Pending<Entries>> {
        let read = Read::new(self.next?, self.max_bytes, READ_WAIT_MAX);
        Some(self.reading.get_or_insert_with(|| self.log.fetch(self.shard, read)))
    }
}

impl Stream for Follower {
    type Item = Result<Entries, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(reading) = self.read() {
            let result = ready!(reading.poll_unpin(cx));
            self.reading = None;
            match &result {
                Ok(entries) => {
                    self.next = Some(entries.next_index());
                    self.read();
                }
                Err(error) if error.is_retryable() => {}
                Err(_) => self.next = None,
            }
            if !result.as_ref().is_ok_and(Entries::is_empty) {
                return Poll::Ready(Some(result));
            }
        }
        Poll::Ready(None)
    }
}
