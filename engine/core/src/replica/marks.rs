//! When a leader appends [`Marker::Rules`], [`Marker::Name`] and [`Marker::Expire`].
//!
//! | marker | before proposals | before a linearizable read |
//! |---|---|---|
//! | `Rules`, once | unless the machine uses none of the engine's services; also before timers and a switch | never |
//! | `Base` | directly before `Rules`, in a created shard that is new | never |
//! | `Name`, once | if the shard has a feed, or its cluster or itself was restored | if it is a question about the feed, or for the status of a shard with one |
//! | `Expire` | if a deadline may have passed | if its first answer had data that is due |
//!
//! Such a read waits until the marker is applied. It therefore reports only replicated state, which a
//! leader with another clock cannot take back. While disks are full or the time is unknown, reads go
//! without a marker.

use coracle_base::{HistoryId, LogIndex, ShardId, Term, new_history};
use coracle_shard::directory::FIRST_AFTER_RESTORE;
use coracle_shard::machine::versions::{Marker, Rules, scope};

use super::Replica;

/// The longest log that counts as that of a new shard. Before its first command, only elections and moves
/// add entries. A shard of an earlier release with a longer log keeps its small numbers.
const NEW_SHARD_ENTRIES_MAX: u64 = 256;

/// Keeps a leader from appending the same marker in every turn.
#[derive(Clone, Copy, Default)]
pub(super) struct Marks {
    /// The last term in which it appended the rules.
    ruled: Term,
    /// The last term in which it appended a name.
    named: Term,
    /// The last term in which it appended the name of the shard itself.
    pub(super) labelled: Term,
    /// The term, the time and the machine's deadline at its last `Expire`.
    expired: (Term, u64, u64),
    /// Its last entry that may add a deadline.
    deadlines_until: LogIndex,
}

impl Replica {
    /// Appends [`Marker::Rules`] if the shard lacks it and may have it. Returns true if the entries that
    /// this leader appends next are applied under [`Rules::V05`].
    #[inline]
    pub(crate) fn append_rules(&mut self) -> bool {
        if self.machine.rules() >= Rules::V05 {
            return true;
        }
        if !(self.allows_rules() && self.may_need_markers()) {
            return false;
        }
        let term = self.raft.term();
        if self.markers.marks().ruled != term
            && self.append_base()
            && self.update_description()
            && self.append_marker(Marker::Rules).is_ok()
        {
            self.markers.marks().ruled = term;
        }
        self.markers.marks().ruled == term
    }

    /// Records the program's types while a shard of Coracle 0.4 still accepts others without a new version. An
    /// idle one may have those of an earlier program. Returns false if that fails.
    fn update_description(&mut self) -> bool {
        !(self.logs_outcomes() && self.machine.was_checked()) || self.mark_checked().is_ok()
    }

    /// Appends [`Marker::Base`] if the shard is new. The catalog forgets deleted names, so any created shard
    /// may replace another. Returns false if that fails.
    fn append_base(&mut self) -> bool {
        !self.is_new_shard() || self.append_marker(Marker::Base(self.new_history())).is_ok()
    }

    fn is_new_shard(&self) -> bool {
        let is_short = self.raft.last_index().0 <= NEW_SHARD_ENTRIES_MAX;
        // Each election adds an entry, so even an unused shard can have a long log.
        self.id > ShardId::CATALOG && (is_short || self.is_unused() || self.seems_unused())
    }

    /// Returns true if the id of a history, which holds the time, has to precede the next proposal.
    pub(super) fn needs_history(&self) -> bool {
        let lacks_rules = self.machine.rules() < Rules::V05 && self.allows_rules();
        lacks_rules && self.may_need_markers() && self.is_new_shard() || self.needs_name()
    }

    #[inline]
    fn needs_name(&self) -> bool {
        self.lacks_name() && (self.feed_state().0 || self.follows_restore())
    }

    fn new_history(&self) -> HistoryId {
        let random = self.scratch.random.get().map_or(0, |draw| draw());
        new_history(self.unix_ms(), random)
    }

    /// Returns whether the shard has a feed, and whether it has applied a name.
    pub(super) fn feed_state(&self) -> (bool, bool) {
        match self.worker().map(|it| it.status().usage) {
            Some(usage) => (usage.has_feed, usage.is_named),
            None => {
                self.machine.services().map_or((false, false), |it| (it.has_feed(), it.is_named()))
            }
        }
    }

    /// Returns true if a question about the feed should wait for a name.
    pub(super) fn lacks_name(&self) -> bool {
        self.machine.offers_feed() && !self.feed_state().1
    }

    fn follows_restore(&self) -> bool {
        self.id >= FIRST_AFTER_RESTORE
            || match self.worker() {
                Some(worker) => worker.status().usage.is_restored,
                None => self.machine.services().is_some_and(|it| it.is_restored()),
            }
    }

    /// Appends a name, unless this leader already has.
    pub(super) fn append_name(&mut self) {
        if self.markers.marks().named != self.raft.term() {
            let name = self.new_history();
            if self.append_marker(Marker::Name(name, self.id)).is_ok() {
                self.markers.marks().named = self.raft.term();
            }
        }
    }

    /// Appends `Expire` if a deadline may have passed since the last one, and returns its index.
    #[inline]
    pub(super) fn append_expiry(&mut self) -> Option<LogIndex> {
        let deadline_ms = self.worker()?.status().deadline_ms?;
        // The machine does not know the deadlines in the entries that it has yet to apply.
        let is_uncertain =
            self.markers.marks().deadlines_until > self.applied || self.has_uncounted_entries();
        if !self.has_time() {
            return None;
        }
        if deadline_ms == u64::MAX && !is_uncertain {
            return None;
        }
        let state @ (_, now_ms, _) = (self.raft.term(), self.unix_ms(), deadline_ms);
        if (now_ms < deadline_ms && !is_uncertain) || self.markers.marks().expired == state {
            return None;
        }
        let index = self.append_marker(Marker::Expire(now_ms)).ok()?;
        self.markers.marks().expired = state;
        Some(index)
    }

    /// Appends the markers that precede the queued proposals.
    #[inline]
    pub(super) fn mark_for_proposals(&mut self) {
        if self.needs_name() {
            self.append_name();
        }
        self.append_expiry();
    }

    /// Records whether the proposals that were just appended add deadlines.
    #[inline]
    pub(super) fn note_deadlines(&mut self) {
        if self.durable.is_some() && scope::DEADLINE_MS.take().is_some() {
            self.markers.marks().deadlines_until = self.raft.last_index();
        }
    }
}
