//! [`Checks`]: reads the state of a shard's only voter before the removed replicas are freed.
//!
//! Damage shows only when it is read. It then suspends the voter, which sends no removal notices.
//! A view holds on to old data, so a core checks one shard at a time.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use crate::ShardId;
use crate::durable::Scan;
use crate::replica::Replica;
use crate::replica::durable::Check;

/// The checks of a core.
#[derive(Default)]
pub(super) struct Checks {
    current: Option<ShardId>,
    /// Its result, once it has its view. Dropping this ends the task.
    has_passed: Option<Rc<Cell<bool>>>,
    /// These go next. Each further removal query also tries again.
    waiting: BTreeSet<ShardId>,
}

impl Checks {
    /// Advances the check of `replica`, if it wants one. After that, returns the next shard to visit.
    #[inline]
    pub(super) fn visit(&mut self, replica: &mut Replica) -> Option<ShardId> {
        let shard = replica.id;
        if replica.durable.as_ref()?.check != Some(Check::Wanted) {
            return None;
        }
        let result = if !(replica.raft.is_only_voter() && replica.has_state()) {
            None
        } else if *self.current.get_or_insert(shard) != shard {
            self.waiting.insert(shard);
            return None;
        } else if self.has_passed.as_ref().is_some_and(|it| it.get()) {
            Some(Check::Passed(replica.raft.log().configuration_index()))
        } else {
            if self.needs_view(shard) && !replica.has_job() {
                // A state that is also in memory is not read from its file, which a flush replaces.
                replica.request_flush();
                replica.durable.as_mut()?.wants_view = true;
            }
            return None;
        };
        replica.durable.as_mut()?.check = result;
        self.end(shard);
        self.waiting.pop_first()
    }

    pub(super) fn needs_view(&self, shard: ShardId) -> bool {
        self.current == Some(shard) && self.has_passed.is_none()
    }

    /// Returns the task that reads `scan` to its end.
    pub(super) fn begin(&mut self, mut scan: Scan) -> impl Future<Output = ()> + use<> {
        let has_passed = Rc::downgrade(self.has_passed.insert(Rc::default()));
        async move {
            if !scan.verify_files().await {
                return;
            }
            while let Some(has_passed) = has_passed.upgrade().filter(|it| !it.get())
                && let Ok(chunk) = scan.next().await
            {
                has_passed.set(chunk.is_none());
            }
        }
    }

    pub(super) fn end(&mut self, shard: ShardId) {
        self.waiting.remove(&shard);
        if self.current == Some(shard) {
            (self.current, self.has_passed) = (None, None);
        }
    }
}
