//! [`Cancel`]: cancels a snapshot pull.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use crate::signal::Signal;

#[derive(Debug, Default)]
struct Flag {
    set: Cell<bool>,
    changed: Signal,
}

/// A one-shot flag that tasks can wait for. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Cancel(Rc<Flag>);

impl Cancel {
    /// Sets the flag.
    pub fn cancel(&self) {
        self.0.set.set(true);
        self.0.changed.set();
    }

    /// Returns true if the flag is set.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.set.get()
    }

    /// Waits until the flag is set.
    pub(crate) async fn cancelled(&self) {
        poll_fn(|cx| {
            // The signal is only a wakeup, and another waiter may consume it, so check the flag.
            while !self.0.set.get() {
                if self.0.changed.poll_take(cx).is_pending() {
                    return Poll::Pending;
                }
            }
            Poll::Ready(())
        })
        .await;
    }
}
