//! A notifier for all tasks that handle one peer. Every task receives every notification,
//! independently of the others.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// A broadcast notifier. Several notifications before a task waits are coalesced into one.
#[derive(Debug, Default)]
pub(crate) struct Notifier {
    count: Cell<u64>,
    waiting: RefCell<Vec<Waker>>,
}

/// The number of notifications that a task has seen.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Heard(u64);

impl Notifier {
    /// Notifies every task that is waiting now or waits later.
    pub(crate) fn notify(&self) {
        self.count.set(self.count.get() + 1);
        self.waiting.borrow_mut().drain(..).for_each(Waker::wake);
    }

    /// Waits for a notification that the task has not seen yet.
    pub(crate) async fn wait(&self, heard: &mut Heard) {
        poll_fn(|cx| {
            if self.count.get() != heard.0 {
                heard.0 = self.count.get();
                return Poll::Ready(());
            }
            let mut waiting = self.waiting.borrow_mut();
            if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// When a peer returns, all tasks that dial its cores must wake up, not only the first.
    #[test]
    fn every_task_receives_each_notification_once() {
        let notifier = Notifier::default();
        let (mut first, mut second) = (Heard::default(), Heard::default());
        assert!(notifier.wait(&mut first).now_or_never().is_none());
        notifier.notify();
        notifier.notify();
        for heard in [&mut first, &mut second] {
            assert!(notifier.wait(heard).now_or_never().is_some());
            assert!(notifier.wait(heard).now_or_never().is_none());
        }
    }
}
