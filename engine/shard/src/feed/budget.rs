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

/// The memory for reads that all clients of a core share.
#[derive(Debug, Default)]
pub struct ReadBudget {
    /// The bytes of all leases.
    held: Cell<usize>,
    /// The number of leases of all clients.
    leases: Cell<usize>,
    /// The reads that wait for room. Dropping a sender wakes its read.
    waiting: RefCell<Vec<oneshot::Sender<()>>>,
}

/// One client of a [`ReadBudget`].
#[derive(Debug, Default)]
pub struct BudgetClient {
    /// The number of this client's leases.
    leases: Cell<usize>,
}

/// The memory of one read, which counts until this is dropped.
#[derive(Debug)]
pub struct Lease {
    budget: Rc<ReadBudget>,
    client: Rc<BudgetClient>,
    bytes: usize,
}

impl ReadBudget {
    /// Waits for room to read up to `wanted` bytes, but at least one record of about `record_bytes`.
    pub async fn lease(
        self: &Rc<Self>,
        client: &Rc<BudgetClient>,
        wanted: usize,
        record_bytes: usize,
    ) -> Lease {
        while self.held.get() >= READS_BYTES_MAX {
            _ = self.enqueue().await;
        }
        let bytes = wanted.min(self.share_of(client)).max(record_bytes);
        self.leases.update(|leases| leases + 1);
        client.leases.update(|leases| leases + 1);
        let mut lease = Lease { budget: self.clone(), client: client.clone(), bytes: 0 };
        lease.resize(bytes);
        lease
    }

    /// Returns the bytes that the next read of `client` may take.
    fn share_of(&self, client: &BudgetClient) -> usize {
        let room = LARGE_READS_BYTES_MAX.saturating_sub(self.held.get());
        let share_of_room = room / LARGE_READ_PARTS;
        let other_leases = self.leases.get() - client.leases.get();
        // Without reads of other clients, only the room limits the share.
        let share_of_turn = SHARED_READS_BYTES.checked_div(other_leases).unwrap_or(usize::MAX);
        share_of_room.min(share_of_turn).max(SMALL_READ_BYTES)
    }

    /// Returns a future that completes once there may be room.
    fn enqueue(&self) -> oneshot::Receiver<()> {
        let mut waiting = self.waiting.borrow_mut();
        let (sender, woken) = oneshot::channel();
        // Reads that have given up leave before the list grows.
        if waiting.len() == waiting.capacity() {
            waiting.retain(|waiter| !waiter.is_canceled());
        }
        waiting.push(sender);
        woken
    }
}

impl Lease {
    /// Returns the number of bytes that the lease holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the lease to `bytes`, and wakes the waiting reads if the budget then has room.
    pub fn resize(&mut self, bytes: usize) {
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
        self.budget.leases.update(|leases| leases - 1);
        self.client.leases.update(|leases| leases - 1);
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
