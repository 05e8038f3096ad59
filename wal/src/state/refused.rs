//! Batch writes that the disk rejected for lack of space or memory, and that wait to be
//! resubmitted.
//!
//! A segment's blocks are allocated before it is used, but a write may still need new blocks: on
//! copy-on-write file systems, or if the file shares blocks with a copy. Such a write can be
//! rejected. No data is in doubt, and the batch keeps its position. It is rewritten in full when
//! the owner's tick requests a retry. Later writes are not acknowledged until it is durable.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// The set of rejected writes; see the module documentation. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Refused(Rc<Waiting>);

#[derive(Default)]
struct Waiting {
    /// Number of retries requested so far.
    round: Cell<u64>,
    writes: Cell<usize>,
    wakers: Cell<Vec<Waker>>,
}

impl Refused {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.writes.get() == 0
    }

    /// Waits until the next [`Refused::repeat`].
    pub(crate) async fn wait(&self) {
        let Waiting { round, writes, wakers } = &*self.0;
        let before = round.get();
        writes.set(writes.get() + 1);
        poll_fn(|cx| {
            if round.get() != before {
                return Poll::Ready(());
            }
            let mut waiting = wakers.take();
            if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            wakers.set(waiting);
            Poll::Pending
        })
        .await;
        writes.set(writes.get() - 1);
    }

    /// Wakes all waiting writes so that they are resubmitted.
    pub(crate) fn repeat(&self) {
        let Waiting { round, wakers, .. } = &*self.0;
        round.set(round.get() + 1);
        for waker in wakers.take() {
            waker.wake();
        }
    }
}
