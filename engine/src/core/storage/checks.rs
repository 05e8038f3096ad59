//! [`Checks`]: reads the whole state of a shard's only voter before the removed replicas are freed.
//!
//! Damage shows only when it is read. It then suspends the voter, which sends no removal notices.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::ShardId;
use crate::durable::Scan;
use crate::replica::Replica;
use crate::replica::durable::Check;
use crate::task::fifo_lock::FifoLock;

/// The checks of a core that have their views.
#[derive(Default)]
pub(super) struct Checks {
    /// Removing an entry ends its task.
    has_passed: BTreeMap<ShardId, Rc<Cell<bool>>>,
    /// One check reads at a time, which leaves the other threads to the clients.
    turn: Rc<FifoLock>,
}

impl Checks {
    /// Requests the view for a check that `replica` wants, and tells it the result.
    #[inline]
    pub(super) fn visit(&mut self, replica: &mut Replica) {
        let needs_view = self.needs_view(replica);
        let Some(durable) = replica.durable.as_mut().filter(|it| it.check.is_some()) else {
            return;
        };
        if !replica.raft.is_only_voter() {
            durable.check = None;
            self.end(replica.id);
        } else if self.has_passed.get(&replica.id).is_some_and(|it| it.get()) {
            durable.check = Some(Check::Passed);
            self.end(replica.id);
        } else {
            durable.wants_view |= needs_view;
        }
    }

    #[inline]
    pub(super) fn needs_view(&self, replica: &Replica) -> bool {
        replica.durable.as_ref().is_some_and(|it| it.check == Some(Check::Wanted))
            && !self.has_passed.contains_key(&replica.id)
            && replica.has_state()
    }

    /// Returns the task that reads `scan` to its end.
    pub(super) fn begin(&mut self, mut scan: Scan) -> impl Future<Output = ()> + use<> {
        let has_passed = Rc::downgrade(self.has_passed.entry(scan.id.shard).or_default());
        let turn = self.turn.clone();
        async move {
            let _turn = turn.enter().await;
            while let Some(has_passed) = has_passed.upgrade().filter(|it| !it.get())
                && let Ok(chunk) = scan.next().await
            {
                has_passed.set(chunk.is_none());
            }
        }
    }

    pub(super) fn end(&mut self, shard: ShardId) {
        self.has_passed.remove(&shard);
    }
}
