//! [`Follower`]: a stream of a shard's commands.

use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use coracle_engine::durable::history::{Read, ReadAhead};
use futures_util::{FutureExt, Stream, StreamExt};

use super::feed::{Feed, Pending};
use super::limits::{READ_BYTES, READ_BYTES_MAX, READ_WAIT_MAX, READ_WAIT_MIN};
use super::{Entries, Error};
use crate::LogIndex;

/// A stream of the commands of one shard, in batches that are never empty.
///
/// It continues across failures of nodes without a gap or a duplicate. It reads at most two batches
/// ahead, so a slow consumer holds up nothing else.
///
/// After a [retryable](Error::is_retryable) error, such as a cluster that is down for longer than the
/// client's timeout, poll it again to continue. After any other error, the stream ends.
#[derive(Debug)]
#[must_use = "a follower does nothing unless it is polled"]
pub struct Follower {
    log: Feed,
    /// `None` after the stream has ended.
    position: Option<ReadAhead<Pending<Entries>>>,
    max_bytes: usize,
    /// How long the next read waits for new commands.
    wait: Duration,
}

impl Follower {
    pub(super) fn new(log: Feed, from: LogIndex) -> Self {
        let position = Some(ReadAhead::new(from));
        Self { log, position, max_bytes: READ_BYTES, wait: READ_WAIT_MIN }
    }

    /// Sets the size that a batch exceeds only if it has a single command. The default is 1 MiB, and
    /// the maximum 4 MiB.
    pub fn max_bytes(mut self, max_bytes: usize) -> Self {
        self.position.as_mut().map(ReadAhead::reset);
        Self { max_bytes: max_bytes.min(READ_BYTES_MAX), ..self }
    }

    /// Waits for the next commands. It is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Entries, Error>> {
        StreamExt::next(self).await
    }

    /// Like [`next`](Self::next), but blocks the calling thread. Do not call it from async code.
    pub fn blocking_next(&mut self) -> Option<Result<Entries, Error>> {
        futures_executor::block_on(self.next())
    }

    /// Starts the reads that are due, and returns the one to wait for.
    fn read(&mut self) -> Option<&mut Pending<Entries>> {
        Some(self.position.as_mut()?.fill(|from, is_guess| {
            let wait =
                if is_guess { Duration::ZERO } else { mem::replace(&mut self.wait, READ_WAIT_MAX) };
            self.log.fetch(Read::new(from, self.max_bytes, wait))
        }))
    }

    /// Takes the result of that read, and returns the stream's next item, if there is one.
    fn receive(&mut self, result: Result<Entries, Error>) -> Option<Result<Entries, Error>> {
        let position = self.position.as_mut()?;
        match result {
            Ok(entries) => {
                let entries = position.advance(entries, self.max_bytes);
                if !entries.is_empty() {
                    self.wait = READ_WAIT_MIN;
                }
                self.read();
                (!entries.is_empty()).then_some(Ok(entries))
            }
            Err(_) if position.reset() => None,
            Err(error) => {
                if !error.is_retryable() {
                    self.position = None;
                }
                Some(Err(error))
            }
        }
    }
}

impl Stream for Follower {
    type Item = Result<Entries, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(reading) = self.read() {
            let result = ready!(reading.poll_unpin(cx));
            if let Some(item) = self.receive(result) {
                return Poll::Ready(Some(item));
            }
        }
        Poll::Ready(None)
    }
}
