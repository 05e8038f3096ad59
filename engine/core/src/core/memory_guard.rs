//! Enforces the [memory limit](coracle_shard::memory) on one core. Tracks each node's headroom, and the
//! *growth* of unapplied proposals: the memory that they will add to the state machines.
//!
//! A node's headroom leaves out its outboxes, because they must not keep their own messages from being
//! delivered. Instead, each core subtracts them for all other proposals.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_base::collections::on_demand::give_back;
use coracle_base::env::Env;
use coracle_base::limits::ENTRY_COST_BYTES;
use coracle_base::{CoreId, LogIndex, NodeId, ShardId};
use coracle_raft::Role;
use coracle_shard::apply::lookahead::{self, Pause};
use coracle_shard::limits::{MEMORY_GROWTH_BYTES_MIN, MESSAGE_BYTES_MAX};
use coracle_shard::memory::{Budget, Fullness, Growth, Headroom, Size};
use coracle_shard::{MemoryLimit, memory};

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::replicas::{Renumbering, ReplicaSet};
use crate::intake::status::CoreCounters;
use crate::limits::{
    ESTIMATE_IDLE_TIME, ESTIMATES_PER_TICK_MAX, MEMORY_FULL_TIMEOUTS, MEMORY_RETRY_PAUSE,
    MEMORY_WARNING_PAUSE,
};
use crate::log::Index;
use crate::replica::{Ran, Replica};
use crate::transport::cluster::Cluster;

/// The state of the memory limit on one core.
#[derive(Debug, Default)]
pub(crate) struct MemoryGuard {
    /// The limit of this node. Peers may have one even if this node has none.
    limit: Option<MemoryLimit>,
    /// The size that each state machine reported last, by slot. Empty without a limit.
    sizes: Vec<Size>,
    /// The sum of `sizes`.
    used: u64,
    /// The memory of the outboxes on this core.
    outboxes: u64,
    /// The cores of this node, each of which may have as much.
    own_cores: u64,
    /// The parts of `used` and of `outboxes` that `limit` has counted.
    published: u64,
    published_outboxes: u64,
    published_copies: u64,
    /// The slot with the most state that a snapshot copies, and that size. A core takes one at a time.
    most_copied: Option<(usize, u64)>,
    /// Whether the node uses at most half of its limit, so that no estimate can make it full.
    allows_estimates: bool,
    /// The replicas that [await a correction](Size::awaits_correction), in the order of their times.
    estimates: VecDeque<Estimate>,
    /// The time of the last tick.
    ticked: Duration,
    /// The headroom of each node that has a limit, including this one.
    rooms: BTreeMap<NodeId, Room>,
    /// The number of cores in the whole cluster.
    cores: u64,
    /// The smallest headroom in `rooms`, as of the start of the turn.
    tightest: Option<Room>,
    /// Total estimated memory growth of all proposals that this core has admitted. Wraps on
    /// overflow.
    admitted: u64,
    /// Admitted batches that are not applied yet, oldest first.
    reservations: VecDeque<Reservation>,
    /// Total estimated memory growth of `reservations`.
    reserved: u64,
    /// Log entries that were still unapplied at startup. Their size in the log estimates the memory
    /// that applying them will add.
    replays: Vec<Reservation>,
    /// The time of the next check of `replays`, and the time at which they expire. They expire so
    /// that a shard without a leader cannot block the writes of other shards.
    replay_times: (Duration, Duration),
    /// Slots of the replicas that have deferred proposals, possibly repeated.
    waiting: Vec<usize>,
    /// The time and the count of applied entries when deferred proposals were last retried.
    retried: (Duration, u64),
    warned_at: Option<Duration>,
    has_unknown_size: bool,
}

/// The latest known memory headroom of a node.
#[derive(Clone, Copy, Debug)]
struct Room {
    bytes: u64,
    /// The same for timers and messages, and for urgent messages.
    with_reserves: [u64; 2],
    received: Duration,
    /// The value of [`MemoryGuard::admitted`] when the report arrived.
    admitted: u64,
}

/// A replica that may be idle at the time `due`. Its size would then stay an estimate.
#[derive(Debug)]
struct Estimate {
    slot: usize,
    applied: LogIndex,
    due: Duration,
}

#[derive(Debug)]
struct Reservation {
    slot: usize,
    last: LogIndex,
    growth: u64,
}

impl Reservation {
    fn is_settled(&self, shards: &[Replica]) -> bool {
        let shard = &shards[self.slot];
        // The last entries may have been withdrawn.
        shard.applied() >= self.last.min(shard.raft.last_index())
            || shard.raft.role() != Role::Leader
            || shard.out_of_service().is_some()
    }
}

impl MemoryGuard {
    /// Combines the headroom of the selected nodes, taking the smallest size and the oldest report.
    fn tightest_of(&self, includes: impl Fn(NodeId) -> bool) -> Option<Room> {
        let rooms = self.rooms.iter().filter(|(node, _)| includes(**node)).map(|(_, room)| *room);
        rooms.reduce(|a, b| {
            let older = if self.admitted_since(a) >= self.admitted_since(b) { a } else { b };
            let with_reserves = [0, 1].map(|at| a.with_reserves[at].min(b.with_reserves[at]));
            Room { bytes: a.bytes.min(b.bytes), with_reserves, ..older }
        })
    }

    fn admitted_since(&self, room: Room) -> u64 {
        self.admitted.wrapping_sub(room.admitted)
    }

    /// Returns the budget for proposals other than messages.
    fn budget(&self, room: Room) -> Budget {
        self.budget_for_messages(Room {
            bytes: room.bytes.saturating_sub(self.outboxes * self.own_cores),
            ..room
        })
    }

    fn budget_for_messages(&self, room: Room) -> Budget {
        let unreplayed = self.limit.as_ref().map_or(0, memory::unreplayed);
        let outstanding = self.reserved.max(self.admitted_since(room));
        Budget::new(room.bytes, self.cores, outstanding.saturating_add(unreplayed))
    }

    /// Releases the memory reserved for those entries of `replays` for which `is_over` returns
    /// true.
    fn end_replays(&mut self, is_over: impl Fn(&Reservation) -> bool) {
        let ended = self.replays.extract_if(.., |replay| is_over(replay)).map(|it| it.growth).sum();
        self.limit.iter().for_each(|limit| memory::record_unreplayed(limit, ended, 0));
        if self.replays.is_empty() {
            self.replays = Vec::new();
        }
    }

    /// An estimate counts only until its entries are applied. If it were too high, no report of a peer
    /// would end it before the next heartbeat.
    fn reserve(&mut self, slot: usize, last: LogIndex, growth: Growth) {
        if growth.stated > 0 {
            self.admitted = self.admitted.wrapping_add(growth.stated);
            let growth = growth.expected();
            self.reserved = self.reserved.saturating_add(growth);
            self.reservations.push_back(Reservation { slot, last, growth });
        }
    }

    /// Releases the reservations of applied batches. Stops at the first unapplied batch, unless
    /// deferred proposals are waiting for memory.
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
            memory::record(limit, std::mem::replace(&mut self.published, self.used), self.used);
            let before = std::mem::replace(&mut self.published_outboxes, self.outboxes);
            memory::record_outboxes(limit, before, self.outboxes);
            let copied = self.most_copied.map_or(0, |(_, bytes)| bytes);
            let copies = copied.saturating_mul(memory::SNAPSHOT_COPIES);
            memory::record_copies(
                limit,
                std::mem::replace(&mut self.published_copies, copies),
                copies,
            );
            self.allows_estimates = limit.bytes() == 0 || limit.used_bytes() <= limit.bytes() / 2;
        }
    }

    fn may_warn(&mut self, now: Duration) -> bool {
        let is_due = self.warned_at.is_none_or(|warned| now >= warned + MEMORY_WARNING_PAUSE);
        if is_due {
            self.warned_at = Some(now);
        }
        is_due
    }

    /// Counts this core's state machines towards `limit`.
    pub(crate) fn set_limit(
        &mut self,
        limit: MemoryLimit,
        now: Duration,
        config: &CoreConfig,
        index: &Index,
        replicas: &[Replica],
    ) {
        self.end_replays(|_| true);
        self.own_cores = config.mailboxes.len().max(1) as u64;
        for (slot, shard) in replicas.iter().enumerate() {
            let runs = index.shard(shard.id).into_iter().flat_map(|it| it.runs.iter().rev());
            let unapplied = runs.take_while(|run| run.last > shard.applied());
            let growth = unapplied.map(|run| run.live_bytes()).sum();
            if growth > 0 {
                memory::record_unreplayed(&limit, 0, growth);
                self.replays.push(Reservation { slot, last: shard.raft.last_index(), growth });
            }
        }

        self.replay_times = (now, now + MEMORY_FULL_TIMEOUTS * config.election_timeout);
        if let Some(old) = self.limit.replace(limit) {
            memory::record(&old, std::mem::take(&mut self.published), 0);
            memory::record_outboxes(&old, std::mem::take(&mut self.published_outboxes), 0);
            memory::record_copies(&old, std::mem::take(&mut self.published_copies), 0);
        }
        self.sizes.resize(replicas.len(), Size::NEW);
        replicas.iter().enumerate().for_each(|(slot, shard)| self.measure(slot, shard));
        self.publish();
    }

    /// Records that a replica was added after the last slot.
    pub(crate) fn add_slot(&mut self) {
        self.sizes.extend(self.limit.as_ref().map(|_| Size::NEW));
    }

    /// Releases the memory of the replicas that were removed, after which there are `count`.
    pub(crate) fn renumber(&mut self, slots: &Renumbering, count: usize) {
        // A replica moves to a lower slot, whose old size has been released by then.
        for (&old, &new) in slots.changes.range(..self.sizes.len()) {
            match new {
                Some(new) => self.sizes[new] = self.sizes[old],
                None => {
                    self.used = self.used.wrapping_sub(self.sizes[old].bytes);
                    self.outboxes -= self.sizes[old].outbox;
                }
            }
        }
        self.sizes.truncate(count);
        let copied = self.sizes.iter().map(|size| size.copied).enumerate();
        self.most_copied = copied.max_by_key(|(_, bytes)| *bytes);
        self.estimates.retain_mut(|estimate| slots.update(&mut estimate.slot));
        self.waiting.retain_mut(|slot| slots.update(slot));
        self.end_replays(|replay| slots.changes.get(&replay.slot) == Some(&None));
        self.replays.retain_mut(|replay| slots.update(&mut replay.slot));
        self.reservations.retain_mut(|reservation| {
            let remains = slots.update(&mut reservation.slot);
            if !remains {
                self.reserved = self.reserved.saturating_sub(reservation.growth);
            }
            remains
        });
    }

    /// Updates the size of a replica that may have changed. An estimate spares a busy one much work.
    pub(crate) fn measure(&mut self, slot: usize, shard: &Replica) {
        if !self.allows_estimates {
            return self.take_size(slot, shard);
        }
        let ((), is_estimate) = memory::roughly(|| self.take_size(slot, shard));
        if is_estimate && !std::mem::replace(&mut self.sizes[slot].awaits_correction, true) {
            self.check_later(slot, shard);
        }
    }

    fn check_later(&mut self, slot: usize, shard: &Replica) {
        let (applied, due) = (shard.applied(), self.ticked + ESTIMATE_IDLE_TIME);
        self.estimates.push_back(Estimate { slot, applied, due });
    }

    /// Replaces the estimates of the replicas that have become idle with exact sizes. Called on each tick.
    pub(crate) fn correct_estimates(&mut self, now: Duration, replicas: &[Replica]) {
        self.ticked = now;
        for _ in 0..ESTIMATES_PER_TICK_MAX {
            let Some(Estimate { slot, applied, .. }) =
                self.estimates.pop_front_if(|estimate| estimate.due <= now)
            else {
                break;
            };
            if replicas[slot].applied() == applied {
                self.sizes[slot].awaits_correction = false;
                self.take_size(slot, &replicas[slot]);
            } else {
                self.check_later(slot, &replicas[slot]);
            }
        }
        give_back(&mut self.estimates);
    }

    fn take_size(&mut self, slot: usize, shard: &Replica) {
        let Some(size) = self.sizes.get_mut(slot) else { return };
        let (reported, streamed) =
            memory::with_streamed(|| memory::measure(|| shard.memory_bytes()));
        let (Some(after), is_unknown) = reported else { return };
        size.copied = after.saturating_sub(streamed);
        if self.most_copied.is_none_or(|(other, most)| other == slot || size.copied > most) {
            self.most_copied = Some((slot, size.copied));
        }
        let outbox = shard.outbox_bytes();
        self.outboxes = self.outboxes + outbox - size.outbox;
        let beside_files = shard.worker().map_or(0, |worker| worker.status().memory_bytes);
        let after = after.saturating_sub(outbox).saturating_add(beside_files);
        self.used = self.used.wrapping_sub(size.bytes).wrapping_add(after);
        size.update(after, outbox, shard.applied().0);
        if shard.raft.role() != Role::Leader {
            size.lowest_when_full = None;
        }
        if is_unknown && !self.has_unknown_size {
            self.note_unknown_size(shard);
        }
    }

    fn note_unknown_size(&mut self, shard: &Replica) {
        let Some(limit) = &self.limit else { return };
        if limit.bytes() == 0 || shard.durable.is_some() || shard.id == ShardId::CATALOG {
            return;
        }
        self.has_unknown_size = true;
        memory::record_unknown_size(limit);
        // A derived limit covers the machine by measuring the process.
        if !memory::is_derived(limit) {
            coracle_wal::log_warn!(shard = %shard.id, "the memory limit (`maxmemory`) does not cover this \
                state machine: implement `memory_bytes`");
        }
    }

    /// Collects the headroom that peers have reported, and expires the reports of silent peers.
    pub(crate) fn collect_rooms<E: Env>(
        &mut self,
        now: Duration,
        config: &CoreConfig,
        cluster: &Cluster,
        peers: &Peers<E>,
    ) {
        let own = (config.node, self.limit.as_ref().and_then(memory::room));
        let reported = peers.connections().filter_map(|connection| {
            let headroom = |bytes| Headroom { bytes, reserves: connection.reserves.get().memory };
            connection.memory_room.take().map(|room| (connection.peer.node, room.map(headroom)))
        });
        for (node, headroom) in reported.chain([own]) {
            let room = |Headroom { bytes, reserves }| {
                let with_reserves = reserves.map(|it| bytes.saturating_add(it));
                Room { bytes, with_reserves, received: now, admitted: self.admitted }
            };
            match headroom.map(room) {
                Some(room) => self.rooms.insert(node, room),
                None => self.rooms.remove(&node),
            };
        }
        // Keep the report of a full node longer, because after a restart that node must apply
        // everything written while it was down.
        let timeout = config.election_timeout;
        self.rooms.retain(|_, room| {
            let timeouts = if room.bytes == 0 { MEMORY_FULL_TIMEOUTS } else { 1 };
            let age = now.saturating_sub(room.received);
            if age > timeout {
                // Messages would wait for its next report, and hold up the deletes behind them.
                room.with_reserves = [0; 2];
            }
            age <= timeouts * timeout
        });
        self.tightest = self.tightest_of(|_| true);
        if self.tightest.is_some() {
            let view = cluster.view.borrow();
            self.cores = view.members.iter().map(|it| u64::from(it.cores.unwrap_or(1))).sum();
        }
    }

    /// Returns true if a member of the shard has reached its memory limit.
    pub(crate) fn is_full(&self, shard: &Replica) -> bool {
        let room = self.tightest_of(|node| shard.raft.configuration().is_member(node));
        room.is_some_and(|room| room.bytes <= self.outboxes * self.own_cores)
    }

    /// Returns true if each member of the shard has some of the reserve for timers left.
    pub(crate) fn has_reserve(&self, shard: &Replica) -> bool {
        let room = self.tightest_of(|node| shard.raft.configuration().is_member(node));
        room.is_none_or(|room| room.with_reserves[0] > self.outboxes * self.own_cores)
    }

    /// Returns true if a member of the shard is within the largest message of its limit, without outboxes.
    pub(crate) fn is_full_of_data(&self, shard: &Replica) -> bool {
        let room = self.tightest_of(|node| shard.raft.configuration().is_member(node));
        // The factor covers the header of its entry.
        room.is_some_and(|it| it.bytes < 2 * MESSAGE_BYTES_MAX as u64)
    }

    /// Returns the growth of a replica's proposals if that needs no call of its machine, which would decode
    /// each command once more. Far from the node's default limit, their size is enough.
    fn rough_growth(&self, shard: &Replica, available: u64, per_entry: u64) -> Option<Growth> {
        if shard.durable.is_some() {
            return Some(Growth::default());
        }
        if !self.limit.as_ref().is_some_and(memory::is_derived) {
            return None;
        }
        let bytes = shard.incoming_bytes() as u64;
        let commands_max = bytes / ENTRY_COST_BYTES as u64;
        let growth = Growth::new(bytes, commands_max.saturating_mul(per_entry));
        let is_ample = growth.expected().saturating_add(MEMORY_GROWTH_BYTES_MIN) <= available;
        is_ample.then_some(growth)
    }

    /// Submits the requests of a replica to Raft, as far as the memory of the shard's nodes allows.
    pub(crate) fn submit(
        &mut self,
        slot: usize,
        shard: &mut Replica,
        now: Duration,
        counters: &mut CoreCounters,
    ) {
        // Outcomes need no estimate. They meet the limit when their commands are run.
        let needs_estimate = |_: &Room| shard.is_about_to_append() && !shard.logs_outcomes();
        let Some(tightest) = self.tightest.filter(needs_estimate) else {
            return shard.submit(now, counters);
        };
        let is_behind = shard.has_uncounted_entries();
        let available = if is_behind { 0 } else { self.budget(tightest).available() };
        let (mut growth, mut deferred) = (Growth::default(), None);
        let is_full = available == 0 && !is_behind && self.is_full(shard);
        let (per_entry, fullness) = match self.sizes.get_mut(slot) {
            Some(size) => (size.per_entry, size.fullness(is_full)),
            None => (0, Fullness::HasRoom),
        };
        shard.machine().set_fullness(fullness);
        let rough = self.rough_growth(shard, available, per_entry);
        if let Some(all) = rough.or_else(|| shard.growth_within(available, per_entry)) {
            growth = all;
        } else if let Some(room) =
            self.tightest_of(|node| shard.raft.configuration().is_member(node))
        {
            let mut budgets = self.budgets(room);
            if is_behind {
                budgets.iter_mut().for_each(Budget::exhaust);
            }
            let admission = shard.admit(budgets, per_entry, counters);
            (growth, deferred) = (admission.growth, admission.deferred);
            if admission.refused_any {
                self.warn_of_refusal(shard, now);
            }
        }
        shard.submit(now, counters);
        self.reserve(slot, shard.raft.log().last_index(), growth);
        if let Some(deferred) = deferred {
            shard.resume(deferred);
            self.waiting.push(slot);
        }
    }

    /// Returns the budgets for commands, for messages and for urgent messages.
    fn budgets(&self, room: Room) -> [Budget; 3] {
        let [messages, urgent] =
            room.with_reserves.map(|bytes| self.budget_for_messages(Room { bytes, ..room }));
        [self.budget(room), messages, urgent]
    }

    fn warn_of_refusal(&mut self, shard: &Replica, now: Duration) {
        let room = self.tightest_of(|node| shard.raft.configuration().is_member(node));
        if let Some(room) = room.filter(|_| self.may_warn(now)) {
            let nodes = self.rooms.iter().filter(|(_, other)| other.bytes == room.bytes);
            let nodes: Vec<u64> = nodes.map(|(node, _)| node.0).collect();
            coracle_wal::log_warn!(shard = %shard.id, ?nodes, "writes are refused: they exceed the \
                memory limit of a node");
        }
    }

    /// Returns the room for the outcomes of a leader in memory.
    pub(crate) fn room_for_outcomes(&mut self, slot: usize, shard: &Replica) -> lookahead::Room {
        let Some(room) = self.tightest_of(|node| shard.raft.configuration().is_member(node)) else {
            return lookahead::Room::ENOUGH;
        };
        let has_admitted = shard.applied() < shard.raft.log().last_released();
        let memory = self.budgets(room).map(|mut budget| {
            budget.has_admitted = has_admitted;
            budget.room_and_allowance()
        });
        let (bytes_left, _) = memory[0];
        let fullness = self.sizes.get_mut(slot).map(|size| size.fullness(bytes_left == 0));
        let counts_ids = fullness == Some(Fullness::FullAndGrowing);
        lookahead::Room { memory, counts_ids, ..lookahead::Room::ENOUGH }
    }

    /// Counts the outcomes that a leader has just released.
    pub(crate) fn note_outcomes(&mut self, slot: usize, shard: &Replica, ran: &Ran, now: Duration) {
        if self.tightest.is_some() {
            self.reserve(slot, shard.raft.log().last_released(), ran.growth);
        }
        if ran.pause == Some(Pause::AwaitsMemory) {
            self.waiting.push(slot);
        }
        if ran.lacked_memory {
            self.warn_of_refusal(shard, now);
        }
    }

    /// Ends a turn: publishes this core's usage, and returns the node's headroom for its peers.
    pub(crate) fn settle(
        &mut self,
        now: Duration,
        core: CoreId,
        replicas: &[Replica],
    ) -> Option<Headroom> {
        self.publish();
        self.release(replicas);
        if let (check_at, end) = self.replay_times
            && !self.replays.is_empty()
            && now >= check_at
        {
            self.replay_times.0 = now + MEMORY_RETRY_PAUSE;
            self.end_replays(|replay| {
                let shard = &replicas[replay.slot];
                now >= end || shard.applied() >= replay.last.min(shard.raft.last_index())
            });
        }
        let room = self.limit.as_ref().and_then(memory::room);
        if room.is_some_and(|it| it.bytes == 0) && core == CoreId(0) && self.may_warn(now) {
            let limit = self.limit.as_ref().map(MemoryLimit::bytes);
            coracle_wal::log_warn!(
                limit,
                "this node has reached its memory limit: delete data or raise the limit"
            );
        }
        room
    }

    /// Schedules the replicas with deferred proposals, if entries were applied or time has passed.
    pub(crate) fn retry_deferred<E: Env>(
        &mut self,
        now: Duration,
        counters: &CoreCounters,
        replicas: &mut ReplicaSet<E>,
    ) {
        let (retried_at, applied) = self.retried;
        let is_due = applied != counters.applied || now >= retried_at + MEMORY_RETRY_PAUSE;
        if is_due && !self.waiting.is_empty() {
            self.retried = (now, counters.applied);
            let mut waiting = std::mem::take(&mut self.waiting);
            // Rotate the order for fairness, because the first replica may use all available
            // memory.
            waiting.rotate_left(1);
            waiting.into_iter().for_each(|slot| replicas.touch(slot));
        }
    }
}

impl Drop for MemoryGuard {
    /// Subtracts this core's usage from the limit, which may be reused for another node.
    fn drop(&mut self) {
        self.end_replays(|_| true);
        (self.used, self.outboxes, self.most_copied) = (0, 0, None);
        self.publish();
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use coracle_shard::{Apply, StateMachine};

    use super::*;
    use crate::replica::tests::{commit_alone, sole_leader};

    const EXACT: u64 = 1000;
    const ESTIMATE: u64 = 1100;

    struct Estimator;

    impl StateMachine for Estimator {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
        fn memory_bytes(&self) -> u64 {
            if memory::may_estimate() { ESTIMATE } else { EXACT }
        }
    }

    fn guard(limit: u64, replicas: usize) -> MemoryGuard {
        let mut guard = MemoryGuard::default();
        (guard.limit, guard.sizes) = (Some(MemoryLimit::new(limit)), vec![Size::NEW; replicas]);
        guard.publish();
        guard
    }

    #[test]
    fn an_estimate_lasts_only_while_its_replica_is_busy() {
        let (mut guard, mut replicas) = (guard(0, 1), [sole_leader(Estimator)]);
        guard.measure(0, &replicas[0]);
        commit_alone(&mut replicas[0]);
        guard.measure(0, &replicas[0]);
        guard.correct_estimates(ESTIMATE_IDLE_TIME, &replicas);
        assert_eq!((guard.used, guard.estimates.len()), (ESTIMATE, 1));
        guard.correct_estimates(2 * ESTIMATE_IDLE_TIME, &replicas);
        assert_eq!((guard.used, guard.estimates.len()), (EXACT, 0));
    }

    #[test]
    fn a_node_that_is_half_full_takes_no_estimates() {
        let (mut guard, replica) = (guard(2 * EXACT, 1), sole_leader(Estimator));
        guard.measure(0, &replica);
        guard.publish();
        guard.measure(0, &replica);
        assert_eq!(guard.used, EXACT);
    }

    #[test]
    fn the_room_for_a_snapshot_and_a_correction_outlast_the_removal_of_another_replica() {
        let (mut guard, replicas) = (guard(0, 2), [sole_leader(Estimator)]);
        (0..2).for_each(|slot| guard.measure(slot, &replicas[0]));
        guard.renumber(&Renumbering { changes: [(0, None), (1, Some(0))].into() }, 1);
        assert_eq!(guard.most_copied, Some((0, ESTIMATE)));
        guard.correct_estimates(ESTIMATE_IDLE_TIME, &replicas);
        assert_eq!(guard.used, EXACT);
    }
}
