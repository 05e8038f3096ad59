//! A replica whose shard keeps a [history](crate::durable::history): admits readers, and refuses
//! proposals when the history is full.

use super::Replica;
use super::proposals::Incoming;
use crate::durable::HistorySource;
use crate::feed::{Read, is_reserved};
use crate::machine::layers::session::Cancellation;
use crate::{ProposeError, QueryError};

impl Replica {
    /// Returns the history for a read.
    pub(crate) fn history(&self) -> Result<HistorySource, QueryError> {
        let worker = self.durable.as_ref().map(|it| &it.worker).filter(|it| it.has_history());
        let worker = worker.ok_or_else(|| QueryError::rejected(self.id, "it keeps no log"))?;
        match self.machine.stopped() {
            Some(reason) => Err(QueryError::Stopped { shard: self.id, reason: reason.to_owned() }),
            None => Ok(HistorySource(worker.clone())),
        }
    }

    /// Returns the error that sends a reader to another replica, if one would serve it better. A
    /// replica without a leader serves what it has, but may never get more.
    pub(crate) fn redirect_reader(&self, read: &Read) -> Option<QueryError> {
        let is_misplaced = match self.raft.leader() {
            Some(leader) => read.prefers_leader && leader != self.raft.config().id,
            None => !self.durable.as_ref()?.worker.feed.has(read.from) && !read.wait.is_zero(),
        };
        let is_empty = self.raft.is_damaged() || self.raft.is_freed();
        (is_misplaced || self.restoring || is_empty).then(|| self.redirect())
    }

    /// Makes the waiting readers ask again.
    pub(crate) fn interrupt_readers(&self) {
        self.durable.iter().for_each(|durable| durable.worker.feed.interrupt());
    }

    /// Returns true if `incoming` only changes the history, for example to trim it.
    pub(super) fn changes_history(&self, incoming: &Incoming) -> bool {
        matches!(incoming, Incoming::Proposal { payload, .. } if is_reserved(payload))
            && self.durable.as_ref().is_some_and(|durable| durable.worker.has_history())
    }

    /// Returns true if the history may have no room for some of the next `bytes` bytes.
    pub(super) fn history_may_refuse(&self, bytes: usize) -> bool {
        let Some(durable) = &self.durable else { return false };
        let coming = (durable.backlog_bytes() + self.incoming_bytes + bytes) as u64;
        let room = durable.worker.status().history_room;
        room.is_some_and(|room| coming >= room || self.has_uncounted_entries())
    }

    /// Returns the error for a proposal that the history has no room for. While that depends on
    /// entries that are not applied yet, the proposer is asked to try again.
    #[inline]
    pub(super) fn history_refusal(&self, incoming: &Incoming) -> Option<ProposeError> {
        let durable = self.durable.as_ref()?;
        let room =
            durable.worker.status().history_room.filter(|_| !self.changes_history(incoming))?;
        if let Incoming::Proposal { payload, .. } = incoming
            && self.machine.layers().first().is_some_and(|layer| layer.is_sessions())
            && Cancellation::decode(payload).is_some()
        {
            return None;
        }
        let coming = (durable.backlog_bytes() + self.incoming_bytes) as u64;
        if self.has_uncounted_entries() || (room > 0 && coming >= room) {
            return Some(ProposeError::Overloaded("the log of this shard may be about to fill up"));
        }
        (room == 0).then_some(ProposeError::LOG_FULL)
    }
}
