//! [`Cancel`]: cancels a snapshot pull.

use std::rc::Rc;

use coracle_wal::Notifier;

/// A one-shot flag that tasks can wait for. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Cancel(Rc<Notifier>);

impl Cancel {
    /// Sets the flag.
    pub fn cancel(&self) {
        self.0.notify();
    }

    /// Returns true if the flag is set.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.count() > 0
    }

    /// Waits until the flag is set.
    pub(crate) async fn cancelled(&self) {
        self.0.until(|| self.is_cancelled()).await;
    }
}
