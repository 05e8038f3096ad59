//! [`ReadBudget`]: limits the memory of the reads that a core is preparing or sending.
//!
//! Reads get smaller as they near [`LARGE_READS_BYTES_MAX`], so that a few slow or stalled clients cannot
//! stop the others. They wait only at [`READS_BYTES_MAX`].
//!
//! They also get smaller with the number of other clients' reads. Each client sends its replies between
//! two turns of the core, and writes would otherwise wait for all that copying several times.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_channel::oneshot;

use super::limits::{
    LARGE_READ_PARTS, LARGE_READS_BYTES_MAX, READS_BYTES_MAX, SHARED_READS_BYTES, SMALL_READ_BYTES,
};

#[derive(Debug, Default)]
pub(crate) struct ReadBudget {
    held: Cell<usize>,
    leases: Rc<()>,
    waiting: RefCell<Vec<oneshot::Sender<()>>>,
}

/// The memory of one read, which counts until this is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    budget: Rc<ReadBudget>,
    bytes: usize,
    /// These count the leases of all clients, and those of its own.
    _counts: [Rc<()>; 2],
}

impl ReadBudget {
    /// Waits for room to read up to `wanted` bytes, but at least one record of about `record_bytes`.
    /// Each `client` has one such token, and does not clone it.
    pub(crate) async fn lease(
        self: &Rc<Self>,
        client: &Rc<()>,
        wanted: usize,
        record_bytes: usize,
    ) -> Lease {
        while self.held.get() >= READS_BYTES_MAX {
            _ = self.enqueue().await;
        }
        let others = Rc::strong_count(&self.leases) - Rc::strong_count(client);
        let share = (LARGE_READS_BYTES_MAX.saturating_sub(self.held.get()) / LARGE_READ_PARTS)
            .min(SHARED_READS_BYTES.checked_div(others).unwrap_or(usize::MAX));
        let _counts = [self.leases.clone(), client.clone()];
        let mut lease = Lease { budget: self.clone(), bytes: 0, _counts };
        lease.resize(wanted.min(share.max(SMALL_READ_BYTES)).max(record_bytes));
        lease
    }

    fn enqueue(&self) -> oneshot::Receiver<()> {
        let (waiting, (sender, woken)) = (&mut *self.waiting.borrow_mut(), oneshot::channel());
        if waiting.len() == waiting.capacity() {
            waiting.retain(|it| !it.is_canceled());
        }
        waiting.push(sender);
        woken
    }
}

impl Lease {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.budget.held.update(|held| held - before + bytes);
        if self.budget.held.get() < READS_BYTES_MAX {
            // All are woken, because the client of any one may have stalled.
            self.budget.waiting.borrow_mut().clear();
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;
    use crate::feed::limits::READ_BYTES_MAX;

    fn fill(budget: &Rc<ReadBudget>, record_bytes: usize) -> Vec<Lease> {
        let client = Rc::default();
        std::iter::from_fn(|| budget.lease(&client, READ_BYTES_MAX, record_bytes).now_or_never())
            .collect()
    }

    #[test]
    fn reads_shrink_with_the_number_of_other_clients() {
        let budget = Rc::<ReadBudget>::default();
        let lease =
            |_| budget.lease(&Rc::default(), READ_BYTES_MAX, 1).now_or_never().expect("has room");
        let leases = Vec::from_iter((0..=10).map(lease));
        assert_eq!([0, 10].map(|at| leases[at].bytes), [READ_BYTES_MAX, SHARED_READS_BYTES / 10]);
    }

    #[test]
    fn reads_become_small_and_then_wait() {
        for (record_bytes, least) in [(100, SMALL_READ_BYTES), (1 << 20, 1 << 20)] {
            let sizes = Vec::from_iter(fill(&Rc::default(), record_bytes).iter().map(Lease::bytes));
            assert_eq!((sizes[0], sizes[sizes.len() - 1]), (READ_BYTES_MAX, least));
            assert!((READS_BYTES_MAX..READS_BYTES_MAX + least).contains(&sizes.iter().sum()));
        }
    }

    #[test]
    fn a_stalled_read_does_not_take_the_room_of_those_behind_it() {
        let budget = Rc::default();
        let mut leases = fill(&budget, 0);
        let client = Rc::default();
        let (mut stalled, mut next) =
            (pin!(budget.lease(&client, 1, 0)), pin!(budget.lease(&client, 1, 0)));
        assert!((&mut stalled).now_or_never().is_none() && (&mut next).now_or_never().is_none());
        leases.pop();
        assert!(next.now_or_never().is_some());
    }
}
