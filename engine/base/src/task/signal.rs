//! A wakeup signal between the tasks of one core.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::{Context, Poll};

use coracle_wal::Notifier;

/// A flag that tasks can wait for. Setting it twice before it is taken counts once.
#[derive(Debug, Default)]
pub struct Signal {
    notifier: Notifier,
    /// The number of notifications on `notifier` when the flag was last cleared.
    taken: Cell<u64>,
}

impl Signal {
    /// Sets the flag and wakes all waiters.
    pub fn set(&self) {
        self.notifier.notify();
    }

    /// Clears the flag if it is set. Otherwise arranges for `cx` to be woken when it is.
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<()> {
        let count = self.notifier.count();
        self.notifier.poll(cx, self.taken.replace(count) != count)
    }

    /// Waits until the flag is set, and clears it.
    pub async fn wait(&self) {
        poll_fn(|cx| self.poll_take(cx)).await;
    }
}
