//! Entries that a leader has appended, but keeps to itself until its caller has completed them.
//!
//! A *held* entry has its index, and counts like any other for the limit on uncommitted bytes. It is
//! neither stored nor sent, so the caller may still replace its payload. To all other replicas, and after
//! a crash, it is as if the entry had not been appended yet.
//!
//! | event | the held entries |
//! |---|---|
//! | any entry is appended | it is held too, so the order of the log stays |
//! | [`Raft::release`] | the first ones get their final payloads, and are stored and sent |
//! | [`Raft::withdraw`] | the first ones become empty, or go away if no entry follows them |
//! | the leader steps down | all go away |

use bytes::Bytes;
use coracle_base::LogIndex;

use crate::message::{Entry, EntryKind};
use crate::ready::{Ready, Role};
use crate::replica::Raft;
use crate::run::{EntryRun, Runs, cost_of};

impl Raft {
    /// Holds the entries that this leader appends next, until all of them are released.
    pub fn hold(&mut self) {
        assert_eq!(self.role, Role::Leader, "only a leader holds entries");
        self.log.hold();
    }

    /// Returns the index of the first held entry, if there is one.
    #[inline]
    #[must_use]
    pub fn first_held(&self) -> Option<LogIndex> {
        let released = self.log.last_released();
        if released < self.log.last_index() { Some(released.next()) } else { None }
    }

    /// Replaces the first held entries with `runs`, and hands those to the log and the followers. An entry
    /// that is neither a command nor a no-op must be unchanged.
    pub fn release(&mut self, mut runs: Runs, ready: &mut Ready) {
        let Some(last) = runs.last().map(EntryRun::last) else { return };
        let before = self.begin_step();
        for run in &mut runs {
            run.sum();
        }
        self.replace_held(runs);
        self.log.release_to(last);
        self.replicate_to_all(ready);
        self.end_step(before, ready);
    }

    /// Takes back the held commands and no-ops up to `last`. Later entries keep their indexes.
    pub fn withdraw(&mut self, last: LogIndex) {
        let Some(first) = self.first_held() else { return };
        if last == self.log.last_index() {
            self.uncommitted -= self.log.cost_between(first, last);
            return self.log.drop_held();
        }
        let (term, kind) = (self.term, EntryKind::Noop);
        let empty = |index| Entry { term, index: LogIndex(index), kind, payload: Bytes::new() };
        self.replace_held((first.0..=last.0).map(empty).map(EntryRun::from).collect());
    }

    fn replace_held(&mut self, runs: Runs) {
        self.uncommitted += cost_of(&runs);
        self.uncommitted -= self.log.replace_held(runs);
    }
}
