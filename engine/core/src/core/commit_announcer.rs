//! [`CommitAnnouncer`]: sends a new commit index to the followers when no append will carry it.
//!
//! An announcement costs each follower a visit. A quiet core sends it at the end of the turn, and
//! then pauses briefly. On a busy core, the next append of a shard usually comes soon, so a shard
//! waits for one whole pause first.

use std::rc::Rc;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_base::limits::QUEUE_KEPT;

use crate::core::cluster::peers::Peers;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::replicas::ReplicaSet;
use crate::intake::status::CoreCounters;
use crate::limits::ANNOUNCEMENTS_PER_HEARTBEAT;
use crate::replica::Replica;

pub(crate) struct CommitAnnouncer {
    events: Rc<EventQueue>,
    pause: Duration,
    is_paused: bool,
    /// The shards that have [`Replica::is_announcing`] set, oldest first.
    shards: Vec<ShardId>,
    /// How many of them were listed before the last pause began.
    overdue: usize,
}

impl CommitAnnouncer {
    pub(crate) fn new(events: Rc<EventQueue>, heartbeat_interval: Duration) -> Self {
        let pause = heartbeat_interval / ANNOUNCEMENTS_PER_HEARTBEAT;
        Self { events, pause, is_paused: false, shards: Vec::new(), overdue: 0 }
    }

    /// Lists a replica that has just been visited, if its followers lack the commit index.
    #[inline]
    pub(crate) fn note(&mut self, replica: &mut Replica) {
        if !replica.is_announcing && replica.raft.owes_commit() {
            replica.is_announcing = true;
            self.shards.push(replica.id);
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
        is_busy: bool,
        (replicas, peers): (&mut ReplicaSet<E>, &Peers<E>),
        counters: &mut CoreCounters,
    ) {
        if self.is_paused || self.shards.is_empty() {
            return;
        }
        let due = if is_busy { self.overdue } else { self.shards.len() };
        for shard in self.shards.drain(..due) {
            let Some(slot) = replicas.running(shard) else { continue };
            let replica = &mut replicas[slot];
            replica.is_announcing = false;
            if replica.raft.owes_commit() {
                peers.announce_commit(replica, counters);
            }
        }
        self.shards.shrink_to(QUEUE_KEPT.max(2 * self.shards.len()));
        (self.overdue, self.is_paused) = (self.shards.len(), true);
        let (sleeper, events, pause) = (env.clone(), self.events.clone(), self.pause);
        env.spawn(async move {
            sleeper.sleep(pause).await;
            events.push(Event::MayAnnounce);
        });
    }
}
