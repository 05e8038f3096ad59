//! [`Notifier`]: wakes the tasks of one thread that wait for a condition.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

/// Wakes all tasks that wait for a condition, in the order in which they began to wait.
///
/// This type is public only for Coracle's own crates, and may change in any release.
#[derive(Debug, Default)]
pub struct Notifier {
    count: Cell<u64>,
    waiting: RefCell<Vec<Waker>>,
}

impl Notifier {
    /// Wakes all waiting tasks so that they check their conditions again.
    #[inline]
    pub fn notify(&self) {
        self.count.set(self.count.get() + 1);
        if !self.waiting.borrow().is_empty() {
            self.wake_all();
        }
    }

    fn wake_all(&self) {
        // A waker may run code that uses this notifier, so the list must not be borrowed.
        let mut woken = self.waiting.take();
        woken.drain(..).for_each(Waker::wake);
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            *waiting = woken; // Reuse the allocation.
        }
    }

    /// Returns the number of notifications so far.
    #[inline]
    pub fn count(&self) -> u64 {
        self.count.get()
    }

    /// Returns `Ready` if `is_ready` is true. Otherwise, the next notification wakes the task.
    #[inline]
    pub fn poll(&self, cx: &Context<'_>, is_ready: bool) -> Poll<()> {
        if is_ready {
            return Poll::Ready(());
        }
        register(&mut self.waiting.borrow_mut(), cx);
        Poll::Pending
    }

    /// Waits until `condition` holds.
    pub fn until(&self, condition: impl Fn() -> bool) -> impl Future<Output = ()> {
        poll_fn(move |cx| self.poll(cx, condition()))
    }

    /// Waits until there have been more than `seen` notifications, and updates `seen`.
    pub async fn wait(&self, seen: &mut u64) {
        self.until(|| self.count() > *seen).await;
        *seen = self.count();
    }
}

/// Adds the waker of `cx` to `waiting`, unless it is already there.
#[inline]
pub(crate) fn register(waiting: &mut Vec<Waker>, cx: &Context<'_>) {
    if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
        waiting.push(cx.waker().clone());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn every_task_receives_each_notification_once() {
        let notifier = Notifier::default();
        let (mut first, mut second) = (0, 0);
        assert!(notifier.wait(&mut first).now_or_never().is_none());
        notifier.notify();
        notifier.notify();
        for seen in [&mut first, &mut second] {
            assert!(notifier.wait(seen).now_or_never().is_some());
            assert!(notifier.wait(seen).now_or_never().is_none());
        }
    }
}
