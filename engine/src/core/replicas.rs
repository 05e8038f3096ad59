//! Schedules a core's replicas for turns and ticks, and publishes the leaders of their shards.
//!
//! Only *active* shards receive ticks. A quiescent shard (`raft/quiescence.rs`) costs nothing until
//! it gets an event, which first gives it a tick and reactivates it ([`Core::touch`]). An idle
//! core's work therefore scales with its peers, not its shards.

use std::time::Duration;

use crate::client::events::ClusterEvent;
use crate::core::Core;
use crate::env::Env;
use crate::limits::{
    COLLECTING_GROUPS_MIN, PREFETCHED_SHARDS, QUEUE_KEPT, RESTING_ENTRIES_PER_TICK,
    UNNEEDED_BYTES_PER_TURN,
};
use crate::prefetch::Depth;
use crate::raft::{self, Role};
use crate::replica::Replica;
use crate::transport::connection::PeerCore;
use crate::transport::liveness::Sleepers;
use crate::{LogIndex, NodeId, ShardId, Term};

fn position_in(replicas: &[Replica], shard: ShardId) -> Option<usize> {
    // A core's shard ids are contiguous, except for replicas that failed to start.
    let at = shard.0.checked_sub(replicas.first()?.id.0)? as usize;
    match replicas.get(at) {
        Some(found) if found.id == shard => Some(at),
        _ => replicas.binary_search_by_key(&shard, |replica| replica.id).ok(),
    }
}

impl<E: Env> Core<E> {
    /// Delivers an event to Raft directly, bypassing the event queue.
    pub(crate) fn step(&mut self, at: usize, event: raft::Event) {
        self.touch(at);
        self.shards[at].step(event);
    }

    /// Gives a replica an acknowledgement from its disk or a follower. Most of them commit nothing,
    /// and then the turn does not visit the replica.
    #[inline]
    pub(crate) fn acknowledge(&mut self, at: usize, step: impl FnOnce(&mut Replica)) {
        let shard = &mut self.shards[at];
        if !shard.is_between_visits() {
            self.touch(at);
            return step(&mut self.shards[at]);
        }
        shard.borrow_outputs();
        step(shard);
        if shard.needs_visit() {
            self.touch(at);
        } else {
            sometimes!(visit_skipped);
            shard.return_outputs();
            if self.observer.is_some() {
                self.unvisited.push(at);
            }
        }
    }

    /// Returns true if so many shards are waiting for commits that small proposals are collected.
    pub(crate) fn is_collecting(&self) -> bool {
        self.meter.groups_in_flight() >= COLLECTING_GROUPS_MIN
    }

    /// Requests the state of the next shards from memory, and `with_log` also their state in the
    /// log.
    pub(crate) fn prefetch(&self, shards: impl Iterator<Item = ShardId> + Clone, with_log: bool) {
        if self.active.len() < PREFETCHED_SHARDS {
            return;
        }
        let first = self.shards[0].id.0;
        for depth in Depth::ALL {
            for shard in shards.clone().take(PREFETCHED_SHARDS) {
                // This is the wrong replica if one before it is lost, which only wastes the hint.
                let Some(replica) = self.shards.get(shard.0.wrapping_sub(first) as usize) else {
                    continue;
                };
                replica.prefetch_state(depth);
                if with_log {
                    self.storage.prefetch(shard, depth);
                    self.meter.prefetch(shard, depth);
                }
            }
        }
    }

    pub(crate) fn position_of(&self, shard: ShardId) -> Option<usize> {
        position_in(&self.shards, shard)
    }

    /// Schedules a shard for this turn. Call this before any other operation on the shard, because
    /// an inactive shard first needs a tick to update its clock.
    pub(crate) fn touch(&mut self, at: usize) {
        let shard = &mut self.shards[at];
        shard.borrow_outputs();
        if !std::mem::replace(&mut shard.ticking, true) {
            self.active.push(at);
            if shard.halted().is_none() {
                let now = self.env.now();
                shard.step(raft::Event::Tick { now });
            }
        }
        if !std::mem::replace(&mut shard.touched, true) {
            self.touched.push(at);
            self.commands.local_reads.close(shard.id);
        }
    }

    /// Opens a replica for local reads until it is touched again, if its state may answer them.
    pub(crate) fn open_for_reads(&self, at: usize) {
        let shard = &self.shards[at];
        if !shard.touched
            && !self.failed
            && let Some(until) = shard.answers_until()
        {
            self.commands.local_reads.open(shard.id, shard.machine(), until);
        }
    }

    /// Ticks the active shards, and deactivates shards that need no more ticks.
    pub(crate) fn tick_shards(&mut self, now: Duration) {
        self.resting_entries = 0;
        let mut active = std::mem::take(&mut self.active);
        active.retain(|&at| {
            let shard = &mut self.shards[at];
            if shard.halted().is_some() {
                shard.ticking = false;
                return false;
            }
            shard.borrow_outputs();
            shard.step(raft::Event::Tick { now });
            shard.give_up_on_lost(now, 2 * self.config.election_timeout);
            shard.refuse_late_reads(now);
            shard.track_lag(now);
            self.touch(at);
            let shard = &mut self.shards[at];
            shard.ticking = shard.raft.needs_ticks() || shard.is_busy();
            shard.ticking
        });
        self.active = active;
    }

    /// Updates the quiescence digests for a touched shard.
    pub(crate) fn account(&mut self, at: usize) {
        if !self.shards[at].ticking && !self.rest(at) {
            // Continue evicting at the next tick.
            self.shards[at].ticking = true;
            self.active.push(at);
        }
        let shard = &self.shards[at];
        let (id, raft) = (shard.id, &shard.raft);
        let live = shard.halted().is_none();
        let view = self.cluster.view.borrow();
        let with = || {
            let nodes = raft.sleeps_with().filter(|_| live);
            nodes.filter_map(|node| Some(PeerCore { node, core: view.core_of(node, id)? }))
        };
        let (term, leads) = (raft.term(), raft.role() == Role::Leader);
        if shard.sleepers.is(term, leads, with()) {
            return;
        }
        let sleepers = Sleepers::new(term, leads, with());
        drop(view);
        self.liveness.recount(id, &self.shards[at].sleepers, &sleepers);
        self.shards[at].sleepers = sleepers;
    }

    /// Frees the memory that an inactive shard does not need until it wakes. Lagging followers then
    /// get applied entries from disk.
    ///
    /// Returns false if entries remain. A burst can leave millions, and freeing them all at once
    /// would stall the core.
    #[must_use]
    pub(crate) fn rest(&mut self, at: usize) -> bool {
        let shard = &mut self.shards[at];
        let last = shard.raft.last_index();
        let all = shard.applied() == last && shard.raft.evictable() == last;
        if all && shard.raft.is_asleep() && shard.halted().is_none() {
            let first = shard.raft.log().first_in_memory();
            let room = RESTING_ENTRIES_PER_TICK - self.resting_entries;
            let up_to = last.min(LogIndex((first.0 + room).saturating_sub(1)));
            sometimes!(entries_left_asleep, first <= last);
            if up_to >= first {
                self.resting_entries += up_to.0 + 1 - first.0;
                self.storage.leave_memory(shard.id, up_to);
                shard.raft.evict_to(up_to);
            }
            if up_to < last {
                return false;
            }
        }
        shard.rest();
        true
    }

    /// Frees the entries that exceed the memory budget, and those that are applied and replicated.
    pub(crate) fn evict(&mut self) {
        let mut freed = 0;
        loop {
            let replicas = &self.shards;
            let ask = |shard, up_to: fn(&Replica) -> LogIndex| {
                position_in(replicas, shard).map_or(LogIndex(u64::MAX), |at| up_to(&replicas[at]))
            };
            let evictable = |shard| ask(shard, |replica| replica.raft.evictable());
            let done =
                |shard| ask(shard, |replica| replica.raft.replicated().min(replica.applied()));
            let mut next = self.storage.next_eviction(evictable);
            if next.is_none() && freed < UNNEEDED_BYTES_PER_TURN {
                next = self.storage.next_unneeded(done);
            }
            let Some(eviction) = next else { return };
            freed += eviction.bytes;
            if let Some(at) = self.position_of(eviction.shard) {
                self.shards[at].raft.evict_to(eviction.up_to);
            }
        }
    }

    /// Shrinks the list of active shards after shards have quiesced.
    pub(crate) fn give_back_active(&mut self) {
        self.active.shrink_to(self.active.len().saturating_mul(2).max(QUEUE_KEPT));
        if let Some(shard) = self.shards.first() {
            shard.keep_spare_outputs(self.active.len());
        }
    }

    /// Halts one replica. Another replica may take over as leader.
    pub(crate) fn halt(&mut self, at: usize, reason: &str) {
        self.shards[at].halt(reason);
        self.commands.local_reads.close(self.shards[at].id);
        self.account(at);
        self.account_hook(at, self.env.now());
        let shard = self.shards[at].id;
        self.subscribers.tell(|| ClusterEvent::ReplicaHalted { shard, reason: reason.to_owned() });
        let (term, _) = self.shards[at].leadership();
        self.note_leader(shard, term, None);
    }

    /// Schedules a replica to halt at the end of the turn if its state machine has panicked.
    pub(crate) fn touch_stopped(&mut self, at: usize) {
        let shard = &self.shards[at];
        if shard.halted().is_none() && shard.machine().stopped().is_some() {
            self.touch(at);
        }
    }

    /// Halts a replica whose state machine has panicked. The machine is not called after the panic,
    /// so no result of the failed entry or request reaches a client.
    ///
    /// Call this after passing the turn's writes to the log. After a start, the log index already
    /// assumes that they are stored.
    pub(crate) fn halt_stopped(&mut self, at: usize) {
        let shard = &self.shards[at];
        if shard.halted().is_none()
            && let Some(reason) = shard.machine().stopped().map(str::to_owned)
        {
            self.halt(at, &reason);
        }
    }

    /// Records the leader of one of this core's shards, and notifies other cores and subscribers if
    /// it changed.
    pub(crate) fn note_leader(&mut self, shard: ShardId, term: Term, leader: Option<NodeId>) {
        if self.cluster.view.borrow_mut().note_leader(shard, term, leader) {
            tracing::debug!(%shard, %term, ?leader, "leadership changed");
            self.send_leader(shard, term, leader);
            self.subscribers.tell(|| ClusterEvent::Leader { shard, term, leader });
        }
    }

    pub(crate) fn publish_leadership(&mut self, at: usize) {
        let shard = self.shards[at].id;
        let (term, leader) = self.leader_hints.complete(shard, self.shards[at].leadership());
        self.note_leader(shard, term, leader);
    }

    /// Clears the leader of every shard after a log failure. The core no longer leads, and will not
    /// learn of new leaders.
    pub(crate) fn disown_shards(&mut self) {
        for at in 0..self.shards.len() {
            let (shard, (term, _)) = (self.shards[at].id, self.shards[at].leadership());
            // A hint may have moved the view to a later term.
            let (shown, _) = self.cluster.view.borrow().leaders[shard.0 as usize];
            self.note_leader(shard, term.max(shown), None);
        }
    }
}
