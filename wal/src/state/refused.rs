//! Batch writes that the disk rejected for lack of space or memory, and that wait to be
//! resubmitted.
//!
//! A segment's blocks are allocated before it is used, but a write may still need new blocks: on
//! copy-on-write file systems, or if the file shares blocks with a copy. Such a write can be
//! rejected. No data is in doubt, and the batch keeps its position. It is rewritten in full when
//! the owner's tick requests a retry. Later writes are not acknowledged until it is durable.

use std::cell::Cell;
use std::rc::Rc;

use crate::notifier::Notifier;

/// The set of rejected writes; see the module documentation. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Refused(Rc<Waiting>);

#[derive(Default)]
struct Waiting {
    writes: Cell<usize>,
    retry: Notifier,
}

impl Refused {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.writes.get() == 0
    }

    /// Waits until the next [`Refused::repeat`].
    pub(crate) async fn wait(&self) {
        let Waiting { writes, retry } = &*self.0;
        writes.set(writes.get() + 1);
        retry.wait(&mut retry.count()).await;
        writes.set(writes.get() - 1);
    }

    /// Wakes all waiting writes so that they are resubmitted.
    pub(crate) fn repeat(&self) {
        self.0.retry.notify();
    }
}
