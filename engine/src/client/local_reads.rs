//! [`LocalReads`]: linearizable reads that a task of the core answers by itself, without a turn of the core.
//!
//! A read needs a turn because the leader must confirm that it still leads, and apply what was committed before. After a
//! turn the core knows for which replicas neither is left to do: those that are the only voter of their shard or hold a
//! lease, and have applied all that is committed. Their state cannot change before the next turn, so until then it
//! answers reads as well as that turn would. The core closes a replica before anything happens to it, and opens it again
//! at the end of the turn.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::ShardId;
use crate::state_machine::machine::{Machine, take_reply};

/// The replicas of a core that answer reads between two turns.
#[derive(Default)]
pub(crate) struct LocalReads {
    /// By shard.
    replicas: RefCell<Vec<Option<OpenReplica>>>,
    scratch: RefCell<BytesMut>,
    answered: Cell<u64>,
}

struct OpenReplica {
    machine: Machine,
    /// Nobody else can lead the shard before this time.
    until: Duration,
}

impl LocalReads {
    /// The answer of a shard's state machine, if its replica is open at `now`.
    pub(crate) fn answer(&self, shard: ShardId, request: &Bytes, now: Duration) -> Option<Bytes> {
        let replicas = self.replicas.borrow();
        let open = replicas.get(shard.0 as usize)?.as_ref().filter(|open| now < open.until)?;
        let scratch = &mut *self.scratch.borrow_mut();
        if open.machine.query(request, scratch).is_err() {
            // The caller falls back to an ordinary query, which reports the error.
            scratch.clear();
            return None;
        }
        self.answered.set(self.answered.get() + 1);
        Some(take_reply(scratch))
    }

    /// Has a replica answer reads until something happens to it, but not from `until` on.
    pub(crate) fn open(&self, shard: ShardId, machine: &Machine, until: Duration) {
        let (mut replicas, at) = (self.replicas.borrow_mut(), shard.0 as usize);
        if replicas.len() <= at {
            replicas.resize_with(at + 1, || None);
        }
        match &mut replicas[at] {
            Some(open) => open.until = until,
            closed => *closed = Some(OpenReplica { machine: machine.clone(), until }),
        }
    }

    /// Has a replica answer no reads for now.
    pub(crate) fn close(&self, shard: ShardId) {
        if let Some(Some(open)) = self.replicas.borrow_mut().get_mut(shard.0 as usize) {
            open.until = Duration::ZERO;
        }
    }

    /// Has no replica answer reads any more, or until it is opened again.
    pub(crate) fn close_all(&self) {
        self.replicas.take();
    }

    /// Until when a replica answers reads.
    pub(crate) fn open_until(&self, shard: ShardId) -> Duration {
        let replicas = self.replicas.borrow();
        let replica = replicas.get(shard.0 as usize).and_then(Option::as_ref);
        replica.map_or(Duration::ZERO, |open| open.until)
    }

    /// How many were answered since the last call.
    pub(crate) fn take_answered(&self) -> u64 {
        self.answered.take()
    }
}

impl std::fmt::Debug for LocalReads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalReads").field("answered", &self.answered).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Apply, StateMachine};

    struct Fragile;

    impl StateMachine for Fragile {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

        fn query(&self, request: &Bytes, reply: &mut BytesMut) {
            reply.extend_from_slice(request);
            assert!(request != "stone", "can't digest it");
        }
    }

    #[test]
    fn a_replica_answers_only_while_it_is_open() {
        let (reads, machine) = (LocalReads::default(), Machine::new(Box::new(Fragile)));
        let (shard, second) = (ShardId(3), Duration::from_secs(1));
        let ask = |text: &'static str, now| reads.answer(shard, &Bytes::from(text), now);
        assert_eq!(ask("a", Duration::ZERO), None);
        reads.open(shard, &machine, second);
        assert_eq!(reads.answer(ShardId(2), &Bytes::new(), Duration::ZERO), None);
        assert_eq!(ask("a", Duration::ZERO), Some("a".into()));
        assert_eq!(ask("a", second), None, "its lease has ended");
        reads.close(shard);
        assert_eq!((ask("a", Duration::ZERO), reads.open_until(shard)), (None, Duration::ZERO));
        reads.open(shard, &machine, Duration::MAX);
        assert_eq!(ask("b", second), Some("b".into()));
        assert_eq!(reads.take_answered(), 2);
        assert_eq!(ask("stone", second), None);
        assert_eq!(ask("b", second), Some("b".into()), "nothing is left of the failed read");
        reads.close_all();
        assert_eq!((ask("b", second), reads.take_answered()), (None, 1));
    }
}
