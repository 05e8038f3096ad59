//! The services of a lookahead, which follow the entries that a leader has recorded but not applied yet.
//!
//! They have their own clock and counters, and no feed. Their reserved rows are only those that they have
//! changed. For all others, they borrow the committed ones while they run.

use coracle_base::LogIndex;

use super::Services;
use super::rows::{Home, Rows};

impl Services {
    /// Returns services that start where the `committed` ones are, if the shard has any.
    pub(crate) fn fork(committed: Option<&Self>) -> Box<Self> {
        let mut fork = Box::new(Self { home: Home::Above(Box::default()), ..Self::default() });
        let Some(committed) = committed else { return fork };
        fork.lineage = committed.lineage.clone();
        (fork.base, fork.is_named) = (committed.base, committed.is_named);
        if let Some(clock) = committed.clock() {
            fork.clock.insert(clock.copy()).rows = clock.rows.as_deref().map(Rows::fork);
        }
        fork
    }

    /// Returns true if commands may emit events.
    pub(crate) fn takes_events(&self) -> bool {
        self.plan.is_some() && !self.keeps_commands()
    }

    /// Lets this fork read the rows of the `committed` services, which lack them until [`Self::give_back`].
    pub(crate) fn borrow(&mut self, committed: Option<&mut Self>) {
        if let Some(rows) = self.rows_mut()
            && let Some(clock) = committed.and_then(|committed| committed.clock.as_mut())
        {
            rows.swap_below(&mut clock.rows);
        }
    }

    /// Undoes [`Self::borrow`], after this fork has followed the entries up to `last`.
    pub(crate) fn give_back(&mut self, committed: Option<&mut Self>, last: LogIndex) {
        let Some(clock) = &mut self.clock else { return };
        clock.changed.clear();
        let Some(rows) = &mut clock.rows else { return };
        rows.end_batch_above(last);
        let mut borrowed = None;
        rows.swap_below(&mut borrowed);
        if borrowed.is_some()
            && let Some(clock) = committed.and_then(|committed| committed.clock.as_mut())
        {
            clock.rows = borrowed;
        }
    }

    /// Drops the rows that the committed services have too, now that they have `applied` this entry.
    pub(crate) fn forget_until(&mut self, applied: LogIndex) {
        if let Some(rows) = self.rows_mut() {
            rows.forget_until(applied);
        }
    }
}
