//! A *round*: calls to one shard that share a buffer, a hand-over between threads and a completion.
//!
//! Unlike the commands of a [`Batch`](crate::Batch), they are independent, and each has its own
//! result. The thread that runs the round collects the results in a [`Responder`]. A call's future is
//! the round's [`Completion`] and a position in it.

mod completion;
pub(crate) mod gather;

use std::fmt;

pub use self::completion::Completion;
pub(crate) use self::completion::Ticket;
use crate::CommittedBatch;

/// Maximum number of calls in a round.
pub const CALLS_MAX: usize = 1024;

/// Size at which the replies of a round continue in a new [`Part`]. A caller that keeps one reply
/// keeps its whole part in memory.
pub(crate) const PART_BYTES_MAX: usize = 16 << 10;

/// The results of consecutive calls.
#[derive(Debug)]
pub struct Part<E> {
    /// The position of the first call in its round.
    pub at: usize,
    /// The number of calls.
    pub count: usize,
    /// A reply for each call, or their common error. Queries have no position in the log.
    pub result: Result<CommittedBatch, E>,
}

type Deliver<E> = Box<dyn FnOnce(Vec<Part<E>>) + Send>;

/// Collects the results of a round, and delivers them in order when it is dropped.
pub struct Responder<E> {
    parts: Vec<Part<E>>,
    deliver: Option<Deliver<E>>,
}

impl<E> Responder<E> {
    /// Creates a responder. If its thread stops early, `deliver` gets no part for some calls.
    pub fn new(deliver: impl FnOnce(Vec<Part<E>>) + Send + 'static) -> Self {
        Self { parts: Vec::new(), deliver: Some(Box::new(deliver)) }
    }

    /// Records the replies to the calls from position `at` on.
    pub fn succeed(&mut self, at: usize, applied: CommittedBatch) {
        self.parts.push(Part { at, count: applied.count, result: Ok(applied) });
    }

    /// Records the error of `count` calls from position `at` on.
    pub fn fail(&mut self, at: usize, count: usize, error: E) {
        self.parts.push(Part { at, count, result: Err(error) });
    }
}

impl<E> Drop for Responder<E> {
    fn drop(&mut self) {
        self.parts.sort_unstable_by_key(|part| part.at);
        if let Some(deliver) = self.deliver.take() {
            deliver(std::mem::take(&mut self.parts));
        }
    }
}

impl<E> fmt::Debug for Responder<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Responder").finish_non_exhaustive()
    }
}
