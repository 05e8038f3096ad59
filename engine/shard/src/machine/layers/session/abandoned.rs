//! [`Watch`]: frees the replies that crashed clients have left behind.
//!
//! Their sessions expire only after an hour. Enough of them would take all of a shard's room for
//! replies, so that a live client's retry finds none. Its leader therefore closes them, with ordinary
//! entries, once half of that room is in use.

use std::cell::{Cell, OnceCell};

use bytes::Bytes;
use coracle_base::{LogIndex, Term};

use super::table::SessionTable;
use super::{Entry, Owner};
use crate::limits::{SESSION_ABANDONED_MS, SESSIONS_SWEPT_MAX};
use crate::machine::hook::HookCall;

/// A leader's term, its wall clock, and the last use of any session at that time. It is not replicated,
/// because only the time under one leader shows that a client has stopped trying. Few shards ever need it.
#[derive(Debug, Default)]
pub(super) struct Watch(OnceCell<Box<Cell<(Term, u64, LogIndex)>>>);

impl Watch {
    /// Returns the wall clock time at which [`Watch::closings`] has work.
    #[inline]
    pub(super) fn due_ms(&self, table: &SessionTable) -> Option<u64> {
        let end = || self.0.get().map(|it| it.get().1.saturating_add(SESSION_ABANDONED_MS));
        table.is_crowded().then(|| end().unwrap_or(0))
    }

    /// Returns the entries that close the abandoned sessions.
    pub(super) fn closings(&self, call: HookCall, table: &SessionTable) -> Vec<Bytes> {
        if self.due_ms(table).is_none_or(|due_ms| call.unix_ms < due_ms) {
            return Vec::new();
        }
        let now = (call.term, call.unix_ms, table.last_use());
        let (term, _, used) = self.0.get_or_init(Box::default).replace(now);
        if term != call.term {
            return Vec::new();
        }
        let close = |(session, owner): (_, Option<Owner>)| {
            Entry::Close { session }.encode_as(owner.unwrap_or(Owner(0)), session)
        };
        table.holders_of_replies(used).take(SESSIONS_SWEPT_MAX).map(close).collect()
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::ShardId;

    use super::*;
    use crate::machine::layers::session::{RequestId, SessionLimits};

    #[test]
    fn a_crowded_shard_closes_the_silent_sessions_that_hold_replies() {
        let limits =
            SessionLimits { shard_bytes: 40_000, sessions: 10, ..SessionLimits::default() };
        let (mut table, watch) = (SessionTable::restored(limits, 0, 0), Watch::default());
        let [crashed, idle, live] = [1, 2, 3].map(|index| table.open(LogIndex(index)));
        let closings = |table: &SessionTable, term, periods| {
            let (shard, unix_ms) = (ShardId(0), periods * SESSION_ABANDONED_MS);
            watch.closings(HookCall { shard, term: Term(term), unix_ms, interval: false }, table)
        };
        table.applied(idle, RequestId(1), &[0; 1000]);
        table.applied(crashed, RequestId(1), &[0; 15_000]);
        assert_eq!(watch.due_ms(&table), None);
        table.applied(live, RequestId(1), &[0; 15_000]);
        assert!(closings(&table, 1, 1).is_empty() && closings(&table, 1, 1).is_empty());
        assert!(closings(&table, 2, 2).is_empty(), "its client may not know the new leader");
        table.keep_alive(LogIndex(4), live, RequestId(1));
        assert_eq!(closings(&table, 2, 3), [Entry::Close { session: crashed }.encode()]);
    }
}
