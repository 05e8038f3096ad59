//! A round of appends: their records in a [`Queue`], and their outcome in a [`Round`].

use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

use coracle_wal::limits::RECORD_HEADER_BYTES;
use coracle_wal::{AppendError, WalFailure};

use super::waiters::lock;
use super::{SharedLogError, Span};
use crate::wait::wait;

/// The records of one round. The buffers are reused for later rounds.
#[derive(Default)]
pub(super) struct Queue {
    payloads: Vec<u8>,
    /// Each record, as a range of `payloads`.
    records: Vec<Range<usize>>,
    /// Each append, as a range of `records`.
    appends: Vec<Range<usize>>,
    /// Bytes that the records take in the log. An append without records counts as one header, so
    /// that the number of appends is limited too.
    bytes: usize,
}

impl Queue {
    /// Adds an append and returns its index in the round.
    pub(super) fn push<T: AsRef<[u8]>>(&mut self, records: &[T]) -> usize {
        let (first, before) = (self.records.len(), self.payloads.len());
        for record in records {
            let start = self.payloads.len();
            self.payloads.extend_from_slice(record.as_ref());
            self.records.push(start..self.payloads.len());
        }
        self.bytes += self.payloads.len() - before + records.len().max(1) * RECORD_HEADER_BYTES;
        self.appends.push(first..self.records.len());
        self.appends.len() - 1
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Iterates over the appends, and over the payloads of each.
    pub(super) fn appends(
        &self,
    ) -> impl ExactSizeIterator<Item = impl ExactSizeIterator<Item = &[u8]>> {
        self.appends.iter().map(|append| {
            self.records[append.clone()].iter().map(|record| &self.payloads[record.clone()])
        })
    }

    pub(super) fn clear(&mut self) {
        self.payloads.clear();
        self.records.clear();
        self.appends.clear();
        self.bytes = 0;
    }
}

/// The result of each append of a round.
pub(super) type Results = Vec<Result<Span, AppendError>>;

/// The outcome of a round, and the tasks that wait for it.
pub(super) struct Round {
    dir: Arc<Path>,
    outcome: OnceLock<Result<Results, WalFailure>>,
    /// The waker of each append, by its index in the round.
    wakers: Mutex<Vec<Option<Waker>>>,
}

impl Round {
    pub(super) fn new(dir: Arc<Path>) -> Arc<Self> {
        Arc::new(Self { dir, outcome: OnceLock::new(), wakers: Mutex::default() })
    }

    /// Sets the outcome and wakes the tasks that wait for it.
    pub(super) fn finish(&self, outcome: Result<Results, WalFailure>) {
        self.outcome.get_or_init(|| outcome);
        let wakers = std::mem::take(&mut *lock(&self.wakers));
        wakers.into_iter().flatten().for_each(Waker::wake);
    }

    fn result(&self, index: usize) -> Poll<Result<Span, SharedLogError>> {
        let result = match self.outcome.get() {
            None => return Poll::Pending,
            Some(Ok(results)) => results[index].clone(),
            Some(Err(failure)) => Err(AppendError::Failed(failure.clone())),
        };
        Poll::Ready(result.map_err(|error| SharedLogError::of_append(&self.dir, error)))
    }
}

/// A queued append, returned by [`Append::enqueue`](super::Append::enqueue). The future completes
/// when the records are durable. Dropping it does not cancel the append.
#[must_use = "the append can still fail; await this or call `wait`"]
pub struct Durable {
    round: Arc<Round>,
    index: usize,
}

impl Durable {
    pub(super) fn new(round: Arc<Round>, index: usize) -> Self {
        Self { round, index }
    }

    /// Blocks the current thread until the records are durable.
    ///
    /// # Errors
    /// Same as [`SharedLog::append`](super::SharedLog::append).
    pub fn wait(self) -> Result<Span, SharedLogError> {
        wait(self)
    }
}

impl Future for Durable {
    type Output = Result<Span, SharedLogError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { round, index } = &*self;
        if round.outcome.get().is_none() {
            let mut wakers = lock(&round.wakers);
            if wakers.len() <= *index {
                wakers.resize(index + 1, None);
            }
            let replaced = wakers[*index].replace(cx.waker().clone());
            drop(wakers);
            drop(replaced); // outside the lock, because it may drop a task
        }
        // `finish` sets the outcome before it takes the wakers, so no wake-up is missed.
        round.result(*index)
    }
}

coracle_base::opaque_debug!(Durable);
