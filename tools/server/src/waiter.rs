//! [`Waiter`]: lets one task wait for a condition that another task on the same core makes true.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use local_waker::LocalWaker;

/// The single task that waits for a condition. The condition's state is stored elsewhere, in cells.
#[derive(Debug, Default)]
pub(super) struct Waiter(LocalWaker);

impl Waiter {
    /// Wakes the waiting task so that it rechecks its condition.
    pub(super) fn notify(&self) {
        self.0.wake();
    }

    /// Waits until `condition` holds.
    pub(super) async fn until(&self, condition: impl Fn() -> bool) {
        poll_fn(|cx| {
            if condition() {
                return Poll::Ready(());
            }
            self.0.register(cx.waker());
            Poll::Pending
        })
        .await;
    }

    /// Runs `future`, or returns `None` if `condition` holds before it completes.
    pub(super) async fn unless<F: Future>(
        &self,
        condition: impl Fn() -> bool,
        future: F,
    ) -> Option<F::Output> {
        let mut future = pin!(future);
        poll_fn(|cx| {
            if condition() {
                return Poll::Ready(None);
            }
            self.0.register(cx.waker());
            future.as_mut().poll(cx).map(Some)
        })
        .await
    }
}
