//! A *round*: calls to one shard that share a buffer, a hand-over between threads and a completion.
//!
//! Unlike the commands of a [`Batch`](crate::call::batch::Batch), they are independent, and each has its own
//! result. The thread that runs the round reports the results to a [`Responder`]. A call's future is
//! the round's [`Completion`] and a position in it.

mod completion;

use coracle_base::opaque_debug;

pub use self::completion::Completion;
pub(crate) use self::completion::Ticket;
use crate::call::batch::CommittedBatch;

/// Maximum number of calls in a round.
pub const CALLS_MAX: usize = 1024;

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

/// Takes the results of a round, in any order.
pub struct Responder<E>(Box<dyn FnMut(Option<Part<E>>) + Send>);

impl<E> Responder<E> {
    /// Creates a responder that passes each part to `deliver`, and `None` when it is dropped. If its
    /// thread stops early, some calls have no part.
    pub fn new(deliver: impl FnMut(Option<Part<E>>) + Send + 'static) -> Self {
        Self(Box::new(deliver))
    }

    /// Reports the replies to the calls from position `at` on.
    pub fn succeed(&mut self, at: usize, applied: CommittedBatch) {
        self.0(Some(Part { at, count: applied.count, result: Ok(applied) }));
    }

    /// Reports the error of `count` calls from position `at` on.
    pub fn fail(&mut self, at: usize, count: usize, error: E) {
        self.0(Some(Part { at, count, result: Err(error) }));
    }
}

impl<E> Drop for Responder<E> {
    fn drop(&mut self) {
        self.0(None);
    }
}

opaque_debug!(Responder<E>);
