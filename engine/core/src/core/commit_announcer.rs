//! [`CommitAnnouncer`]: sends a new commit index to the followers when no append will carry it.
//!
//! An announcement costs each follower a visit. A quiet core sends it at the end of the turn, and
//! then pauses briefly. On a busy core, the next append of a shard usually comes soon, so a shard
//! waits for that for a heartbeat interval.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::limits::QUEUE_KEPT;
use coracle_base::{LogIndex, ShardId};

use crate::core::cluster::peers::Peers;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::replicas::ReplicaSet;
use crate::intake::status::CoreCounters;
use crate::limits::ANNOUNCEMENTS_PER_HEARTBEAT;
use crate::replica::Replica;

pub(crate) struct CommitAnnouncer {
    events: Rc<EventQueue>,
    heartbeat_interval: Duration,
    is_paused: bool,
    /// One for each shard that has [`Replica::is_announcing`] set, oldest first.
    debts: VecDeque<Debt>,
}

/// A commit index that the followers of a shard have lacked since some time.
struct Debt {
    shard: ShardId,
    commit: LogIndex,
    since: Duration,
}

impl CommitAnnouncer {
    pub(crate) fn new(events: Rc<EventQueue>, heartbeat_interval: Duration) -> Self {
        Self { events, heartbeat_interval, is_paused: false, debts: VecDeque::new() }
    }

    /// Lists a replica that has just been visited, if its followers lack the commit index.
    #[inline]
    pub(crate) fn note(&mut self, replica: &mut Replica, now: Duration) {
        if !replica.is_announcing && replica.raft.owes_commit() {
            replica.is_announcing = true;
            let (shard, commit) = (replica.id, replica.raft.commit());
            self.debts.push_back(Debt { shard, commit, since: now });
        }
    }

    /// Handles [`Event::MayAnnounce`].
    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Queues the announcements that are due. Called at the end of each turn.
    pub(crate) fn announce<E: Env>(
        &mut self,
        env: &E,
        (now, is_busy): (Duration, bool),
        (replicas, peers): (&mut ReplicaSet<E>, &Peers<E>),
        counters: &mut CoreCounters,
    ) {
        if self.is_paused || self.debts.is_empty() {
            return;
        }
        let delay = if is_busy { self.heartbeat_interval } else { Duration::ZERO };
        while let Some(debt) = self.debts.pop_front_if(|debt| debt.since + delay <= now) {
            let Some(slot) = replicas.running(debt.shard) else { continue };
            let replica = &mut replicas[slot];
            replica.is_announcing = false;
            if is_busy && replica.raft.commit() > debt.commit {
                // An append has carried that index, and the newer one gets its own time.
                self.note(replica, now);
            } else if replica.raft.owes_commit() {
                peers.announce_commit(replica, counters);
            }
        }
        self.debts.shrink_to(QUEUE_KEPT.max(2 * self.debts.len()));
        self.is_paused = true;
        let (sleeper, events) = (env.clone(), self.events.clone());
        let pause = self.heartbeat_interval / ANNOUNCEMENTS_PER_HEARTBEAT;
        env.spawn(async move {
            sleeper.sleep(pause).await;
            events.push(Event::MayAnnounce);
        });
    }
}
