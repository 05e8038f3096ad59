//! [`Call`]: the result of a call that takes several requests.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;

/// The result of a call of a store or a log. Await it on any runtime, or call [`wait`](Self::wait).
/// Dropping it does not cancel a write.
#[must_use = "the call may fail"]
pub struct Call<T, E>(BoxFuture<'static, Result<T, E>>);

impl<T, E> Call<T, E> {
    pub(crate) fn new(future: impl Future<Output = Result<T, E>> + Send + 'static) -> Self {
        Self(Box::pin(future))
    }

    /// Blocks the thread until the result is there. Do not call it from async code.
    ///
    /// # Errors
    /// The call failed.
    pub fn wait(self) -> Result<T, E> {
        futures_executor::block_on(self)
    }
}

impl<T, E> Future for Call<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context)
    }
}

impl<T, E> fmt::Debug for Call<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").finish_non_exhaustive()
    }
}
