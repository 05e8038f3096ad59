//! [`Pending`], the future of all operations on a shared log except appends.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;

use super::SharedLogError;
use crate::wait::wait;

/// An operation on a [`SharedLog`](super::SharedLog). Await it, or call [`Pending::wait`].
#[must_use = "the operation does nothing unless you await it or call `wait`"]
pub struct Pending<T>(BoxFuture<'static, Result<T, SharedLogError>>);

impl<T> Pending<T> {
    pub(super) fn new(
        operation: impl Future<Output = Result<T, SharedLogError>> + Send + 'static,
    ) -> Self {
        Self(Box::pin(operation))
    }

    /// Blocks the current thread until the operation completes.
    ///
    /// # Errors
    /// Returns the error of the operation.
    pub fn wait(self) -> Result<T, SharedLogError> {
        wait(self)
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, SharedLogError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

coracle_base::opaque_debug!(Pending<T>);
