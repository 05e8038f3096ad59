//! Enforces the [memory limit](crate::memory) on one core by tracking each node's headroom and the
//! growth in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::client::handle::CoreHandle;
use crate::core::Core;
use crate::env::Env;
use crate::limits::{MEMORY_FULL_TIMEOUTS, MEMORY_RETRY_PAUSE, MEMORY_WARNING_PAUSE};
use crate::memory::{Budget, MemoryLimit};
use crate::raft::Role;
use crate::replica::Replica;
use crate::{CoreId, LogIndex, NodeId};

/// The state of the memory limit on one core.
#[derive(Debug, Default)]
pub(crate) struct MemoryGuard {
    /// The limit of this node. Peers may have one even if this node has none.
    limit: Option<MemoryLimit>,
    /// The size that each state machine reported last, by position. Empty without a limit.
    sizes: Vec<u64>,
    /// The sum of `sizes`.
    used: u64,
    /// The part of `used` that `limit` has counted.
    published: u64,
    /// The headroom of each node that has a limit, including this one.
    rooms: BTreeMap<NodeId, Room>,
    /// The number of cores in the whole cluster.
    cores: u64,
    /// The tightest of `rooms`, as of the start of the turn.
    tightest: Option<Room>,
    /// Growth of all proposals that this core has ever admitted. It wraps around.
    admitted: u64,
    /// Admitted batches that are not applied yet, oldest first.
    reservations: VecDeque<Reservation>,
    /// Total growth of `reservations`.
    reserved: u64,
    /// The entries that were not applied at the start, with their size in the log as an estimate of
    /// their growth.
    replays: Vec<Reservation>,
    /// When `replays` is checked next, and when it stops counting, so that a shard without a leader
    /// cannot block others.
    replay_times: (Duration, Duration),
    /// Positions of the replicas that have deferred proposals, possibly repeated.
    waiting: Vec<usize>,
    /// The time and the count of applied entries when deferred proposals were last retried.
    retried: (Duration, u64),
    warned_at: Option<Duration>,
}

/// The latest known memory headroom of a node.
#[derive(Clone, Copy, Debug)]
struct Room {
    bytes: u64,
    received: Duration,
    /// The value of [`MemoryGuard::admitted`] when the report arrived.
    admitted: u64,
}

#[derive(Debug)]
struct Reservation {
    at: usize,
    last: LogIndex,
    growth: u64,
}

impl Reservation {
    fn is_settled(&self, shards: &[Replica]) -> bool {
        let shard = &shards[self.at];
        shard.applied() >= self.last
            || shard.raft.role() != Role::Leader
            || shard.halted().is_some()
    }
}

impl MemoryGuard {
    /// Combines the headroom of the selected nodes, taking the smallest size and the oldest report.
    fn tightest_of(&self, includes: impl Fn(NodeId) -> bool) -> Option<Room> {
        let rooms = self.rooms.iter().filter(|(node, _)| includes(**node)).map(|(_, room)| *room);
        rooms.reduce(|a, b| {
            let older = if self.admitted_since(a) >= self.admitted_since(b) { a } else { b };
            Room { bytes: a.bytes.min(b.bytes), ..older }
        })
    }

    fn admitted_since(&self, room: Room) -> u64 {
        self.admitted.wrapping_sub(room.admitted)
    }

    fn budget(&self, room: Room) -> Budget {
        let unreplayed = self.limit.as_ref().map_or(0, MemoryLimit::unreplayed);
        let outstanding = self.reserved.max(self.admitted_since(room));
        Budget::new(room.bytes, self.cores, outstanding.saturating_add(unreplayed))
    }

    /// Stops counting the replays for which `is_over` returns true.
    fn end_replays(&mut self, is_over: impl Fn(&Reservation) -> bool) {
        let ended = self.replays.extract_if(.., |replay| is_over(replay)).map(|it| it.growth).sum();
        self.limit.iter().for_each(|limit| limit.record_unreplayed(ended, 0));
        if self.replays.is_empty() {
            self.replays = Vec::new();
        }
    }

    fn reserve(&mut self, at: usize, last: LogIndex, growth: u64) {
        if growth > 0 {
            self.admitted = self.admitted.wrapping_add(growth);
            self.reserved = self.reserved.saturating_add(growth);
            self.reservations.push_back(Reservation { at, last, growth });
        }
    }

    /// Releases the reservations of applied batches. Looks beyond the oldest ones only if proposals
    /// are waiting.
    fn release(&mut self, shards: &[Replica]) {
        let reserved = &mut self.reserved;
        let mut release = |reservation: &Reservation| {
            let is_settled = reservation.is_settled(shards);
            if is_settled {
                *reserved = reserved.saturating_sub(reservation.growth);
            }
            is_settled
        };
        while self.reservations.front().is_some_and(&mut release) {
            self.reservations.pop_front();
        }
        if !self.waiting.is_empty() {
            self.reservations.retain(|reservation| !release(reservation));
        }
    }

    fn publish(&mut self) {
        if let Some(limit) = &self.limit {
            limit.record(std::mem::replace(&mut self.published, self.used), self.used);
        }
    }

    fn may_warn(&mut self, now: Duration) -> bool {
        let is_due = self.warned_at.is_none_or(|at| now >= at + MEMORY_WARNING_PAUSE);
        if is_due {
            self.warned_at = Some(now);
        }
        is_due
    }
}

impl Drop for MemoryGuard {
    /// The limit may outlive the node and be given to another one.
    fn drop(&mut self) {
        self.end_replays(|_| true);
        self.used = 0;
        self.publish();
    }
}

impl CoreHandle {
    /// Returns the memory limit of the node, if it was started with one.
    #[must_use]
    pub fn memory_limit(&self) -> Option<MemoryLimit> {
        self.commands().memory_limit.borrow().clone()
    }
}

impl<E: Env> Core<E> {
    /// Counts this core's state machines towards `limit`. All cores of a node get clones of the
    /// same limit.
    pub fn limit_memory(&mut self, limit: MemoryLimit) {
        self.commands.memory_limit.replace(Some(limit.clone()));
        self.memory.end_replays(|_| true);
        for (at, shard) in self.shards.iter().enumerate() {
            let runs = self
                .storage
                .index()
                .shard(shard.id)
                .into_iter()
                .flat_map(|it| it.runs.iter().rev());
            let unapplied = runs.take_while(|run| run.last > shard.applied());
            let growth = unapplied.map(|run| run.live_bytes()).sum();
            if growth > 0 {
                limit.record_unreplayed(0, growth);
                self.memory.replays.push(Reservation { at, last: shard.raft.last_index(), growth });
            }
        }
        let now = self.env.now();
        self.memory.replay_times = (now, now + MEMORY_FULL_TIMEOUTS * self.config.election_timeout);
        if let Some(old) = self.memory.limit.replace(limit) {
            old.record(std::mem::take(&mut self.memory.published), 0);
        }
        self.memory.sizes.resize(self.shards.len(), 0);
        (0..self.shards.len()).for_each(|at| self.measure_memory(at));
        self.memory.publish();
    }

    /// Updates the size of a replica that may have changed.
    pub(crate) fn measure_memory(&mut self, at: usize) {
        if let Some(size) = self.memory.sizes.get_mut(at)
            && let Some(after) = self.shards[at].memory_bytes()
        {
            let before = std::mem::replace(size, after);
            self.memory.used = self.memory.used.wrapping_sub(before).wrapping_add(after);
        }
    }

    /// Collects the headroom that peers have reported, and expires the reports of silent peers.
    pub(crate) fn collect_memory_rooms(&mut self, now: Duration) {
        let guard = &mut self.memory;
        let own = (self.config.node, guard.limit.as_ref().and_then(MemoryLimit::room));
        let reported = self.connections.iter().filter_map(|(peer, connection)| {
            connection.memory_room.take().map(|room| (peer.node, room))
        });
        for (node, bytes) in reported.chain([own]) {
            let room = |bytes| Room { bytes, received: now, admitted: guard.admitted };
            match bytes.map(room) {
                Some(room) => guard.rooms.insert(node, room),
                None => guard.rooms.remove(&node),
            };
        }
        // A full node that restarts would have to apply whatever is written in its absence.
        let timeout = self.config.election_timeout;
        guard.rooms.retain(|_, room| {
            let timeouts = if room.bytes == 0 { MEMORY_FULL_TIMEOUTS } else { 1 };
            now.saturating_sub(room.received) <= timeouts * timeout
        });
        guard.tightest = guard.tightest_of(|_| true);
        if guard.tightest.is_some() {
            let view = self.cluster.view.borrow();
            guard.cores = view.members.iter().map(|it| u64::from(it.cores.unwrap_or(1))).sum();
        }
    }

    /// Submits the requests of a replica to Raft, as far as the memory of the shard's nodes allows.
    pub(crate) fn submit_within_memory(&mut self, at: usize, now: Duration) {
        let (guard, shard) = (&mut self.memory, &mut self.shards[at]);
        let Some(tightest) = guard.tightest.filter(|_| shard.is_about_to_append()) else {
            return shard.submit(now, &mut self.counters);
        };
        let is_behind = shard.has_uncounted_entries();
        let available = if is_behind { 0 } else { guard.budget(tightest).available() };
        let (mut growth, mut deferred) = (0, None);
        if let Some(all) = shard.growth_within(available) {
            growth = all;
        } else if let Some(room) =
            guard.tightest_of(|node| shard.raft.configuration().is_member(node))
        {
            let mut budget = guard.budget(room);
            if is_behind {
                budget.exhaust();
            }
            let admission = shard.admit(budget, &mut self.counters);
            (growth, deferred) = (admission.growth, admission.deferred);
            if admission.refused_any && guard.may_warn(now) {
                let nodes = guard.rooms.iter().filter(|(_, other)| other.bytes == room.bytes);
                let nodes: Vec<u64> = nodes.map(|(node, _)| node.0).collect();
                tracing::warn!(shard = %shard.id, ?nodes, "writes are refused: they exceed the memory limit of a node");
            }
        }
        shard.submit(now, &mut self.counters);
        guard.reserve(at, shard.raft.log().last_index(), growth);
        if let Some(deferred) = deferred {
            shard.resume(deferred);
            guard.waiting.push(at);
        }
    }

    /// Ends a turn: publishes this core's usage, reports the node's headroom to peers, and retries
    /// deferred proposals.
    pub(crate) fn settle_memory(&mut self, now: Duration) {
        let guard = &mut self.memory;
        guard.publish();
        guard.release(&self.shards);
        if let (check_at, end) = guard.replay_times
            && !guard.replays.is_empty()
            && now >= check_at
        {
            guard.replay_times.0 = now + MEMORY_RETRY_PAUSE;
            guard.end_replays(|replay| {
                let shard = &self.shards[replay.at];
                now >= end || shard.applied() >= replay.last.min(shard.raft.last_index())
            });
        }
        let room = guard.limit.as_ref().and_then(MemoryLimit::room);
        if room == Some(0) && self.config.core == CoreId(0) && guard.may_warn(now) {
            let limit = guard.limit.as_ref().map(MemoryLimit::bytes);
            tracing::warn!(
                limit,
                "this node has reached its memory limit: delete data or raise the limit"
            );
        }
        if self.liveness.note_memory_room(room) && !self.failed {
            self.liveness.send_heartbeats(&self.connections, now, self.config.heartbeat_interval);
        }
        let (retried_at, applied) = guard.retried;
        let is_due = applied != self.counters.applied || now >= retried_at + MEMORY_RETRY_PAUSE;
        if is_due && !guard.waiting.is_empty() {
            guard.retried = (now, self.counters.applied);
            let mut waiting = std::mem::take(&mut guard.waiting);
            waiting.rotate_left(1); // the first replica may take the whole share, so they take turns
            waiting.into_iter().for_each(|at| self.touch(at));
        }
    }
}
