//! [`Pending`] and [`CorePending`]: futures for the result of a request.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use coracle_base::task::origin::Origin;
use coracle_base::{LogIndex, ShardId};
use futures_channel::oneshot;

use crate::call::answer::Receiver;
use crate::call::round::{Completion, Ticket};

/// A future for the result of a request. Dropping it discards the result, but does not cancel a
/// proposal.
///
/// In the child of a `fork`, an outstanding request immediately resolves to an error.
#[must_use = "the result of a request is lost unless it is awaited"]
pub struct Pending<T, E>(State<T, E>);

enum State<T, E> {
    Ready(Option<Result<T, E>>),
    Waiting { answer: oneshot::Receiver<Result<T, E>>, gone: Option<E>, origin: Origin },
    InRound(Ticket<T, E>),
}

impl<T, E> Pending<T, E> {
    /// Creates a future that is immediately ready with `result`.
    pub fn ready(result: Result<T, E>) -> Self {
        Self(State::Ready(Some(result)))
    }

    /// Creates a future that waits for `answer`, and fails with `gone` if the sender is dropped.
    pub(crate) fn waiting(answer: oneshot::Receiver<Result<T, E>>, gone: E) -> Self {
        Self(State::Waiting { answer, gone: Some(gone), origin: Origin::current() })
    }
}

/// Creates a sender and its future. The future fails with `gone` if the sender is dropped.
pub fn channel<T, E>(gone: E) -> (oneshot::Sender<Result<T, E>>, Pending<T, E>) {
    let (sender, answer) = oneshot::channel();
    (sender, Pending::waiting(answer, gone))
}

/// Creates the future of the call at position `at` of a round.
#[inline]
pub fn in_round<T, E>(completion: Arc<Completion<T, E>>, at: usize) -> Pending<T, E> {
    Pending(State::InRound(Ticket::new(completion, at)))
}

/// Returns the undecoded reply to a call of a round that has succeeded.
#[inline]
pub fn peek_reply<T, E>(pending: &Pending<T, E>) -> Option<&[u8]> {
    let State::InRound(ticket) = &pending.0 else { return None };
    ticket.reply()
}

/// Returns the log index of a call of a round that has succeeded.
pub fn peek_index<T, E>(pending: &Pending<T, E>) -> Option<LogIndex> {
    let State::InRound(ticket) = &pending.0 else { return None };
    ticket.index()
}

impl<T, E> Pending<T, E> {
    /// Blocks the calling thread until the result arrives. Intended for programs without an async
    /// runtime.
    ///
    /// # Errors
    /// Returns the request's error.
    ///
    /// # Panics
    /// Panics on a thread that runs an executor of the `futures` crate. On a core's thread it would
    /// block forever.
    pub fn wait(mut self) -> Result<T, E> {
        if peek_reply(&self).is_some()
            && let Poll::Ready(result) =
                Pin::new(&mut self).poll(&mut Context::from_waker(Waker::noop()))
        {
            return result;
        }
        futures_executor::block_on(self)
    }
}

impl<T, E> Unpin for Pending<T, E> {}

impl<T, E> Future for Pending<T, E> {
    type Output = Result<T, E>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            State::Ready(result) => {
                Poll::Ready(result.take().expect("a finished future is not polled again"))
            }
            State::InRound(ticket) => ticket.poll(cx),
            State::Waiting { answer, gone, origin } => match Pin::new(answer).poll(cx) {
                Poll::Ready(Ok(result)) => Poll::Ready(result),
                Poll::Pending if !origin.is_inherited() => Poll::Pending,
                _ => Poll::Ready(Err(gone.take().expect("polled after completion"))),
            },
        }
    }
}

/// A core-local [`Pending`] that needs no allocation.
#[must_use = "the result of a request is lost unless it is awaited"]
pub struct CorePending<T, E>(CoreState<T, E>);

enum CoreState<T, E> {
    Ready(Option<Result<T, E>>),
    Waiting { answer: Receiver<Result<T, E>>, gone: fn(ShardId) -> E, shard: ShardId },
}

impl<T, E> CorePending<T, E> {
    /// Creates a future that is immediately ready with `result`.
    pub(crate) fn ready(result: Result<T, E>) -> Self {
        Self(CoreState::Ready(Some(result)))
    }

    /// Creates a future that waits for a reply slot, and fails with `gone` if the sender is
    /// dropped.
    pub(crate) fn waiting(
        answer: Receiver<Result<T, E>>,
        shard: ShardId,
        gone: fn(ShardId) -> E,
    ) -> Self {
        Self(CoreState::Waiting { answer, gone, shard })
    }
}

impl<T, E> Unpin for CorePending<T, E> {}

impl<T, E> Future for CorePending<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            CoreState::Ready(result) => {
                Poll::Ready(result.take().expect("a finished future is not polled again"))
            }
            CoreState::Waiting { answer, gone, shard } => {
                Pin::new(answer).poll(cx).map(|result| result.unwrap_or_else(|| Err(gone(*shard))))
            }
        }
    }
}
