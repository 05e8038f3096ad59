//! [`LocalReads`]: linearizable reads that a core's tasks serve directly, without an event loop turn.
//!
//! A read normally needs a turn because the leader must confirm its leadership and apply all
//! previously committed entries. At the end of a turn, the core identifies the replicas that need
//! neither step: they are the only voter of their shard or hold a lease, and have applied all
//! committed entries. Their state cannot change before the next turn, so reading it directly is
//! equivalent to reading it in that turn. The core closes a replica to local reads before modifying
//! it, and reopens it at the end of the turn.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::{ShardId, opaque_debug};
use coracle_shard::host::{HostedMachine, take_reply};

/// The replicas of a core that can serve reads between turns.
#[derive(Default)]
pub(crate) struct LocalReads {
    /// Indexed by shard.
    replicas: RefCell<Vec<Option<OpenReplica>>>,
    scratch: RefCell<BytesMut>,
    answered: Cell<u64>,
}

struct OpenReplica {
    machine: HostedMachine,
    /// No other replica can become leader before this time.
    until: Duration,
}

impl LocalReads {
    /// Queries a shard's state machine, if its replica is open at `now`.
    pub(crate) fn answer(&self, shard: ShardId, request: &Bytes, now: Duration) -> Option<Bytes> {
        let replicas = self.replicas.borrow();
        let open = replicas.get(shard.0 as usize)?.as_ref().filter(|open| now < open.until)?;
        let scratch = &mut *self.scratch.borrow_mut();
        if open.machine.holds_queries() || open.machine.query(request, scratch).is_err() {
            // The caller falls back to an ordinary query, which waits or reports the error.
            scratch.clear();
            return None;
        }
        self.answered.update(|answered| answered + 1);
        open.machine.load().add(1, Duration::ZERO, now);
        Some(take_reply(scratch))
    }

    /// Allows a replica to serve reads before `until`, as long as it is not closed.
    pub(crate) fn open(&self, shard: ShardId, machine: &HostedMachine, until: Duration) {
        let (mut replicas, at) = (self.replicas.borrow_mut(), shard.0 as usize);
        if replicas.len() <= at {
            replicas.resize_with(at + 1, || None);
        }
        match &mut replicas[at] {
            Some(open) => open.until = until,
            closed => *closed = Some(OpenReplica { machine: machine.clone(), until }),
        }
    }

    /// Stops a replica from serving reads until it is reopened.
    pub(crate) fn close(&self, shard: ShardId) {
        if let Some(Some(open)) = self.replicas.borrow_mut().get_mut(shard.0 as usize) {
            open.until = Duration::ZERO;
        }
    }

    /// Stops all replicas from serving reads until they are reopened.
    pub(crate) fn close_all(&self) {
        self.replicas.take();
    }

    /// Returns the time until which a replica serves reads.
    pub(crate) fn open_until(&self, shard: ShardId) -> Duration {
        let replicas = self.replicas.borrow();
        let replica = replicas.get(shard.0 as usize).and_then(Option::as_ref);
        replica.map_or(Duration::ZERO, |open| open.until)
    }

    /// Returns the number of reads served since the last call.
    pub(crate) fn take_answered(&self) -> u64 {
        self.answered.take()
    }
}

opaque_debug!(LocalReads, answered);

#[cfg(test)]
mod tests {
    use coracle_shard::{Apply, StateMachine};

    use super::*;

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
        let (reads, machine) = (LocalReads::default(), HostedMachine::new(Box::new(Fragile)));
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
