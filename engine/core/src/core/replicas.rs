//! [`ReplicaSet`]: the replicas of a core, and their schedule for turns, ticks and hooks.
//!
//! Only *active* shards receive ticks. A quiescent shard (`raft/quiescence.rs`) costs nothing until
//! it gets an event, which first gives it a tick and reactivates it ([`ReplicaSet::touch`]). An
//! idle core's work therefore scales with its peers, not its shards. `wakeups.rs` limits how many
//! wake at once.

use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::limits::QUEUE_KEPT;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft as raft;
use coracle_raft::membership::Configuration;
use coracle_raft::{AppendOutcome, Envelope, HardState, Message, Role, VotingStatus, WriteMark};
use coracle_shard::machine::versions::Marker;
use coracle_wal::{often, sometimes};
use rustc_hash::FxHashMap;

use crate::core::wakeups::Wakeups;
use crate::intake::command_queue::CommandQueue;
use crate::intake::status::{CoreCounters, ShardStatus};
use crate::limits::{
    HOOKS_PER_TICK_MAX, Limits, RESTING_ENTRIES_PER_TICK, UNNEEDED_BYTES_PER_TURN,
    WAKEUP_INSPECTIONS_MAX,
};
use crate::log::Storage;
use crate::replica::grace::Grace;
use crate::replica::hook::{Due, Hooks};
use crate::replica::pacer::Pacer;
use crate::replica::{Replica, Scratch, prefetch};
use crate::transport::connection::PeerCore;
use crate::transport::view::ClusterView;

/// A component's request that the event loop halt a replica.
pub(crate) struct Halt {
    pub(crate) slot: usize,
    pub(crate) reason: String,
}

/// The replicas that failed to start. They do not participate in their shards.
#[derive(Default)]
pub(crate) struct FailedReplicas {
    pub(crate) reasons: BTreeMap<ShardId, String>,
    /// The shards whose state machine could not take their intact data at the start. Their replicas
    /// have failed or are suspended.
    pub(crate) refused: BTreeSet<ShardId>,
    pub(crate) statuses: Vec<ShardStatus>,
}

impl FailedReplicas {
    /// Records a replica that cannot start, with its hard state, last index and configuration.
    pub(crate) fn insert(
        &mut self,
        shard: ShardId,
        (hard_state, last, configuration): (HardState, LogIndex, Configuration),
        reason: &str,
    ) {
        coracle_wal::log_error!(%shard, "this replica does not run: {reason}");
        self.reasons.insert(shard, reason.to_owned());
        self.statuses.push(ShardStatus {
            shard,
            term: hard_state.term,
            role: Role::Follower,
            leader: None,
            commit: hard_state.commit,
            applied: LogIndex(0),
            last,
            configuration,
            configuration_committed: true,
            followers: Vec::new(),
            halted: Some(reason.to_owned()),
        });
    }

    /// Returns true if any of these replicas belongs to a shard that is not fixed.
    pub(crate) fn has_created(&self) -> bool {
        self.reasons.range(ShardId::CATALOG..).next().is_some()
    }

    fn remove(&mut self, shards: &BTreeSet<ShardId>) {
        self.reasons.retain(|shard, _| !shards.contains(shard));
        self.refused.retain(|shard| !shards.contains(shard));
        self.statuses.retain(|status| !shards.contains(&status.shard));
    }
}

/// How the slots have changed in [`ReplicaSet::remove`].
pub(crate) struct Renumbering {
    /// The new slot of each replica that has moved, and `None` for each that was removed.
    pub(crate) changes: BTreeMap<usize, Option<usize>>,
}

impl Renumbering {
    /// Updates `slot`. Returns false if its replica was removed.
    pub(crate) fn update(&self, slot: &mut usize) -> bool {
        let new = self.changes.get(slot).copied().unwrap_or(Some(*slot));
        new.inspect(|new| *slot = *new).is_some()
    }
}

/// The replicas of a core. Dereferences to those that started: first those of fixed shards, ordered
/// by id, and then the others. The index of a replica in that slice is its *slot*. That of a fixed
/// shard never changes.
pub(crate) struct ReplicaSet<E> {
    env: E,
    commands: Rc<CommandQueue>,
    shards: Vec<Replica>,
    /// The slots of the shards that are not fixed. It is never iterated, so its order has no effect.
    created: FxHashMap<ShardId, usize>,
    pub(crate) failed: FailedReplicas,
    /// The slots of the replicas to visit in this turn.
    touched: Vec<usize>,
    /// The slots of the replicas that changed in this turn without a visit. `None` unless the core
    /// has an observer.
    unvisited: Option<Vec<usize>>,
    /// The slots of the replicas that are not quiescent, and so receive ticks.
    active: Vec<usize>,
    wakeups: Wakeups,
    /// Entries evicted since the last tick because their shards are quiescent.
    resting_entries: u64,
    hooks: Hooks,
    /// The buffers that the replicas share.
    scratch: Scratch,
}

impl<E> Deref for ReplicaSet<E> {
    type Target = [Replica];

    fn deref(&self) -> &[Replica] {
        &self.shards
    }
}

impl<E> DerefMut for ReplicaSet<E> {
    fn deref_mut(&mut self) -> &mut [Replica] {
        &mut self.shards
    }
}

impl<E: Env> ReplicaSet<E> {
    pub(crate) fn new(
        env: E,
        commands: Rc<CommandQueue>,
        (shards, failed, scratch): (Vec<Replica>, FailedReplicas, Scratch),
        limits: &Limits,
    ) -> Self {
        let slots = shards.iter().enumerate().map(|(slot, replica)| (replica.id, slot));
        Self {
            created: slots.filter(|(shard, _)| !shard.is_fixed()).collect(),
            env,
            commands,
            active: (0..shards.len()).collect(),
            wakeups: Wakeups::new(limits, shards.partition_point(|it| it.id.is_fixed())),
            shards,
            failed,
            touched: Vec::new(),
            unvisited: None,
            resting_entries: 0,
            hooks: Hooks::default(),
            scratch,
        }
    }

    /// Returns the slot of a shard's replica, unless it is on another core or failed to start.
    #[inline]
    pub(crate) fn slot_of(&self, shard: ShardId) -> Option<usize> {
        let slot = self.likely_slot(shard)?;
        if !shard.is_fixed() || self.shards.get(slot).is_some_and(|found| found.id == shard) {
            return Some(slot);
        }
        self.fixed().binary_search_by_key(&shard, |replica| replica.id).ok()
    }

    /// Like [`Self::slot_of`], but does not read the replica. For a fixed shard, the slot may be another's or none's.
    #[inline]
    fn likely_slot(&self, shard: ShardId) -> Option<usize> {
        if !shard.is_fixed() {
            return self.created.get(&shard).copied();
        }
        // A core's shard ids are contiguous, except for replicas that failed to start.
        Some(shard.0.checked_sub(self.shards.first()?.id.0)? as usize)
    }

    /// Starts to load the replicas of the `upcoming` messages.
    #[inline]
    pub(crate) fn prefetch_for_messages(&self, upcoming: impl Fn(usize) -> Option<ShardId>) {
        prefetch::for_messages(|later| self.shards.get(self.likely_slot(upcoming(later)?)?));
    }

    /// Returns the replicas of the fixed shards.
    pub(crate) fn fixed(&self) -> &[Replica] {
        &self.shards[..self.shards.len() - self.created.len()]
    }

    /// Returns true if any shard that is not fixed has a replica here, even one that failed.
    pub(crate) fn has_created(&self) -> bool {
        !self.created.is_empty() || self.failed.has_created()
    }

    /// Records whether all nodes support [`Marker::Rules`].
    pub(crate) fn allow_rules(&self, view: &ClusterView) {
        self.scratch.allows_rules.set(view.all_support(Marker::RULES_SINCE));
    }

    /// Gives a new turn its time for the queries that arrive in it.
    pub(crate) fn begin_turn(&self) {
        self.scratch.arrivals_time.take();
    }

    /// Returns the time that each replica gets in this turn. Also records which ones it visits, if any
    /// has to [pause for them](Self::resume_after_overruns).
    #[inline]
    pub(crate) fn share_turn(&self, now: Duration) -> Duration {
        let mut overruns = self.scratch.overruns.borrow_mut();
        if !overruns.is_empty() {
            overruns.note_turn(self.touched.iter().map(|slot| self.shards[*slot].id), now);
        }
        overruns.share(self.touched.len(), now)
    }

    /// Schedules the replicas that have paused long enough after a slow call. Returns the time after
    /// which it must be called again.
    #[inline]
    pub(crate) fn resume_after_overruns(&mut self) -> Option<Duration> {
        if self.scratch.overruns.borrow().is_empty() {
            return None;
        }
        let now = self.env.now();
        let due = self.scratch.overruns.borrow_mut().take_due(now);
        for shard in due {
            self.running(shard).into_iter().for_each(|slot| self.touch(slot));
        }
        self.scratch.overruns.borrow_mut().take_wakeup(now)
    }

    #[inline]
    pub(crate) fn pacer(&self) -> RefMut<'_, Pacer> {
        self.scratch.pacer.borrow_mut()
    }

    pub(crate) fn scratch(&self) -> Scratch {
        self.scratch.clone()
    }

    /// Adds the replica of a shard that is not fixed, schedules it, and returns its slot.
    pub(crate) fn insert(&mut self, mut replica: Replica) -> usize {
        let slot = self.shards.len();
        replica.share_with_recent(&self.shards);
        replica.event_seen = self.wakeups.latest();
        self.wakeups.note_inserted();
        self.created.insert(replica.id, slot);
        self.shards.push(replica);
        self.active.push(slot);
        self.touch(slot);
        slot
    }

    /// Removes the halted or failed replicas of `shards`, which are not fixed. The last replicas
    /// take their slots. Must not be called during the visits of a turn.
    pub(crate) fn remove(&mut self, shards: &BTreeSet<ShardId>) -> (Vec<Replica>, Renumbering) {
        self.failed.remove(shards);
        shards.iter().for_each(|shard| self.commands.errands.update(*shard, None));
        let slots = shards.iter().filter_map(|shard| self.created.remove(shard));
        let slots: BTreeSet<usize> = slots.collect();
        let mut changes: BTreeMap<_, _> = slots.iter().map(|slot| (*slot, None)).collect();
        let count = self.shards.len() - slots.len();
        let last = (count..self.shards.len()).filter(|slot| !slots.contains(slot));
        for (old, &new) in last.zip(&slots) {
            self.shards.swap(old, new);
            self.created.insert(self.shards[new].id, new);
            self.hooks.renumber(&self.shards[new], old, new);
            changes.insert(old, Some(new));
        }
        let (removed, renumbering) = (self.shards.split_off(count), Renumbering { changes });
        for slots in [&mut self.touched, &mut self.active].into_iter().chain(&mut self.unvisited) {
            slots.retain_mut(|slot| renumbering.update(slot));
        }
        // The sweep may have passed the slots that these have moved to.
        renumbering.changes.values().flatten().for_each(|slot| self.inspect(*slot, self.env.now()));
        if self.shards.capacity() / 4 > count {
            self.shards.shrink_to(2 * count);
            self.touched.shrink_to(2 * count);
            self.created.shrink_to(2 * count);
        }
        (removed, renumbering)
    }

    /// Like [`Self::slot_of`], but also returns `None` for a halted replica.
    #[inline]
    pub(crate) fn running(&self, shard: ShardId) -> Option<usize> {
        self.slot_of(shard).filter(|slot| self.shards[*slot].halted().is_none())
    }

    /// Like [`Self::running`], but also returns `None` for a suspended replica.
    pub(crate) fn in_service(&self, shard: ShardId) -> Option<usize> {
        self.slot_of(shard).filter(|slot| self.shards[*slot].out_of_service().is_none())
    }

    /// Returns true if a shard belongs to this core, even if its replica failed to start.
    pub(crate) fn hosts(&self, shard: ShardId) -> bool {
        self.slot_of(shard).is_some() || self.failed.reasons.contains_key(&shard)
    }

    /// Returns the slots of the replicas that wait for a visit, in order.
    pub(crate) fn touched(&self) -> &[usize] {
        &self.touched
    }

    pub(crate) fn active_count(&self) -> usize {
        self.active.len()
    }

    /// Schedules a shard for this turn. Call this before any other operation on the shard, because
    /// an inactive shard first needs a tick to update its clock.
    pub(crate) fn touch(&mut self, slot: usize) {
        self.activate(slot, false);
    }

    /// Like [`Self::touch`]. A parked replica whose election is due starts it only if `campaigns`.
    /// Otherwise each request for votes would cause more of them.
    #[inline]
    pub(crate) fn activate(&mut self, slot: usize, campaigns: bool) {
        let shard = &mut self.shards[slot];
        shard.borrow_outputs();
        if !std::mem::replace(&mut shard.ticking, true) {
            self.active.push(slot);
            if shard.halted().is_none() {
                let now = self.env.now();
                if !campaigns && shard.raft.needs_ticks() {
                    shard.update_grace();
                    shard.raft.delay_election(now);
                }
                shard.tick(now);
                inform(shard, &self.wakeups);
                // The next tick would park a replica that has just learned of a failed leader.
                let is_crowded = self.active.len() > self.wakeups.awake_max();
                if campaigns && is_crowded && shard.is_leader_overdue(now) {
                    shard.tick(now);
                }
            }
        }
        if !std::mem::replace(&mut shard.touched, true) {
            self.touched.push(slot);
            self.commands.local_reads.close(shard.id);
        }
    }

    /// Delivers an event to Raft directly, bypassing the event queue.
    pub(crate) fn step(&mut self, slot: usize, event: raft::Event) {
        self.touch(slot);
        self.shards[slot].step(event);
    }

    /// Delivers an event about `peer` to the shards that have a replica there, except quiescent
    /// shards that do not depend on it. Inactive shards may get it later.
    pub(crate) fn publish(&mut self, peer: PeerCore, event: raft::Event) {
        let view = self.commands.cluster.view.borrow();
        self.wakeups.publish(&view, peer, event, self.shards.len());
        drop(view);
        self.deliver_events();
    }

    /// Wakes all replicas, so that their peers learn of a new priority. Inactive ones may wake later.
    pub(crate) fn wake_all(&mut self) {
        self.wakeups.publish_general(self.shards.len());
        self.deliver_events();
    }

    /// Lets all replicas lead again, and wakes them to tell their peers.
    pub(crate) fn stop_declining(&mut self) {
        self.shards.iter_mut().for_each(|shard| shard.raft.stop_declining());
        self.wake_all();
    }

    /// Delivers new events to the active replicas, and to some of the others.
    fn deliver_events(&mut self) {
        for at in 0..self.active.len() {
            self.wake_for_events(self.active[at]);
        }
        self.sweep(self.env.now());
    }

    /// Returns true if some replicas may still lack an event about `peer`.
    pub(crate) fn is_informing(&self, peer: PeerCore) -> bool {
        self.wakeups.is_informing(peer)
    }

    /// Schedules a replica if it has missed an event that concerns it.
    fn wake_for_events(&mut self, slot: usize) {
        let shard = &self.shards[slot];
        if shard.halted().is_none()
            && (self.wakeups.has_general_after(shard.event_seen)
                || self.wakeups.next_for(shard.event_seen, shard.id, &shard.raft).is_some())
        {
            self.activate(slot, shard.raft.is_asleep());
            inform(&mut self.shards[slot], &self.wakeups);
        }
        self.shards[slot].event_seen = self.wakeups.latest();
    }

    /// Activates some of the replicas that are parked or have missed events.
    fn sweep(&mut self, now: Duration) {
        let count = self.shards.len();
        for _ in 0..count.min(WAKEUP_INSPECTIONS_MAX) {
            let Some(slot) = self.wakeups.next_slot(count, self.active.len()) else { return };
            if self.wakeups.skips_leaders() && self.shards[slot].raft.role() == Role::Leader {
                continue;
            }
            let active = self.active.len();
            self.inspect(slot, now);
            if self.active.len() > active && self.shards[slot].is_electing(now) {
                self.wakeups.note_election();
            }
        }
    }

    /// Activates a replica that has missed events, or is parked and due for an election.
    fn inspect(&mut self, slot: usize, now: Duration) {
        let shard = &self.shards[slot];
        if shard.ticking || shard.halted().is_some() || !shard.raft.needs_ticks() {
            self.wake_for_events(slot);
        } else if shard.raft.is_election_due(now) {
            self.activate(slot, true);
        } else {
            self.wakeups.sweep_all(self.shards.len());
        }
    }

    /// Delivers an acknowledgement from the disk or a follower, or a heartbeat, to a replica. Most
    /// of these commit nothing, in which case the turn does not visit the replica.
    #[inline]
    pub(crate) fn acknowledge(&mut self, slot: usize, step: impl FnOnce(&mut Replica)) {
        let shard = &mut self.shards[slot];
        if !shard.is_between_visits() {
            self.touch(slot);
            return step(&mut self.shards[slot]);
        }
        shard.borrow_outputs();
        step(shard);
        if shard.needs_visit() {
            self.touch(slot);
        } else {
            self.skip_visit(slot);
        }
    }

    /// Reports to a replica that a write is durable.
    #[inline]
    pub(crate) fn on_durable(&mut self, slot: usize, mark: WriteMark) {
        let shard = &mut self.shards[slot];
        if shard.is_between_visits()
            && shard.applied() == shard.raft.commit()
            && shard.raft.follow_durable(mark)
        {
            self.unvisited.iter_mut().for_each(|unvisited| unvisited.push(slot));
        } else {
            self.acknowledge(slot, |shard| shard.raft.durable(mark, &mut shard.ready));
        }
    }

    /// Skips the visit of a replica whose Raft steps produced no work, and releases its output
    /// buffers.
    #[inline]
    fn skip_visit(&mut self, slot: usize) {
        often!(visit_skipped);
        self.shards[slot].return_outputs();
        if let Some(unvisited) = &mut self.unvisited {
            unvisited.push(slot);
        }
    }

    /// Delivers a peer's message. A follower with no other work answers a heartbeat at once, through
    /// `send`. Otherwise the heartbeats of thousands of shards would leave no time for elections.
    #[inline]
    pub(crate) fn receive(
        &mut self,
        slot: usize,
        from: NodeId,
        envelope: &mut Envelope,
        send: impl FnOnce(&mut Replica),
    ) {
        let (is_routine, replies) = match &envelope.message {
            Message::AppendReply(m) => (matches!(m.outcome, AppendOutcome::Accepted { .. }), false),
            Message::HeartbeatReply(m) => (m.voting_status() == VotingStatus::Member, false),
            Message::Heartbeat(_) => (self.shards[slot].is_passive(), true),
            _ => (false, false),
        };
        if !is_routine {
            self.touch(slot);
            return self.shards[slot].receive(from, envelope);
        }
        self.acknowledge(slot, |shard| {
            shard.receive(from, envelope);
            if replies {
                send(shard);
            }
        });
    }

    /// Schedules a replica whose entries or proposals may have waited for a snapshot in progress.
    pub(crate) fn resume_applying(&mut self, shard: ShardId) {
        if let Some(slot) = self.slot_of(shard)
            && let replica = &self.shards[slot]
            && (replica.applied() < replica.raft.commit() || replica.is_about_to_append())
        {
            self.touch(slot);
        }
    }

    /// Starts the visit of the `nth` touched replica, and returns its slot. Touching the replica
    /// again schedules it for the next turn.
    pub(crate) fn begin_visit(&mut self, nth: usize) -> usize {
        let slot = self.touched[nth];
        self.shards[slot].touched = false;
        let upcoming = |later: usize| self.touched.get(nth + later).map(|it| &self.shards[*it]);
        prefetch::for_visits(upcoming);
        slot
    }

    /// Unschedules the first `visited` touched replicas.
    pub(crate) fn end_visits(&mut self, visited: usize) {
        self.touched.drain(..visited);
    }

    /// Starts recording the changes that [`Self::take_changed`] returns.
    pub(crate) fn record_changes(&mut self) {
        self.unvisited.get_or_insert_default();
    }

    /// Returns the sorted slots of the replicas that changed in a turn with `visited` visits.
    pub(crate) fn take_changed(&mut self, visited: usize) -> Vec<usize> {
        let unvisited = self.unvisited.iter_mut().flat_map(|slots| slots.drain(..));
        let mut changed: Vec<_> =
            unvisited.chain(self.touched[..visited].iter().copied()).collect();
        changed.sort_unstable();
        changed.dedup();
        changed
    }

    /// Opens a replica for local reads until it is touched again, if its state may answer them.
    pub(crate) fn open_for_reads(&self, slot: usize) {
        let shard = &self.shards[slot];
        if !shard.touched
            && shard.id.is_fixed()
            && let Some(until) = shard.answers_until()
        {
            self.commands.local_reads.open(shard.id, shard.machine(), until);
        }
    }

    /// Asserts that local reads are open only for replicas that may answer them.
    pub(crate) fn check_local_reads(&self, log_failed: bool) {
        for shard in &self.shards {
            let until = self.commands.local_reads.open_until(shard.id);
            let allowed = if log_failed { None } else { shard.answers_until() };
            assert!(until <= allowed.unwrap_or_default(), "shard {} is serving reads", shard.id);
        }
    }

    /// Lets fewer replicas be active after a tick that `is_late`, and more after any other. `update`
    /// records the delays of the cluster.
    pub(crate) fn adapt_pace(
        &mut self,
        is_late: bool,
        election_timeout: Duration,
        update: impl FnOnce(&mut Grace),
    ) {
        self.wakeups.adapt(is_late, self.active.len());
        let mut grace = self.scratch.grace.borrow_mut();
        grace.note_crowding(self.active.len(), self.wakeups.awake_max(), election_timeout);
        update(&mut grace);
    }

    /// Ticks the active shards, and deactivates shards that need no more ticks. A leader with no
    /// other work passes its heartbeats to `send`. On a core that `is_busy`, appends can stand in for them.
    pub(crate) fn tick(
        &mut self,
        (now, election_timeout): (Duration, Duration),
        is_busy: bool,
        mut send: impl FnMut(&mut Replica),
    ) {
        self.resting_entries = 0;
        let (count, awake_max, mut kept) = (self.shards.len(), self.wakeups.awake_max(), 0);
        let is_half_crowded = self.active.len() > awake_max / 2;
        let absent = match is_half_crowded {
            true => self.scratch.grace.borrow().disconnected.clone(),
            false => Vec::new(),
        };
        let mut elections_left = self.wakeups.elections_min();
        let makes_room = is_half_crowded && self.wakeups.is_sweeping();
        let mut active = std::mem::take(&mut self.active);
        active.retain(|&slot| {
            let shard = &mut self.shards[slot];
            if shard.halted().is_some() {
                shard.ticking = false;
                return false;
            }
            shard.update_grace();
            let may_skip_visit = shard.is_passive();
            let may_park = is_half_crowded && shard.only_awaits_election(now);
            if may_park && elections_left > 0 && shard.is_electing(now) {
                elections_left -= 1;
            } else if may_park && kept >= awake_max {
                // One that is scheduled for this turn skips the tick, and is parked at the next.
                shard.ticking = !may_skip_visit;
                sometimes!(replica_parked, may_skip_visit);
                self.wakeups.sweep_all(count);
                return shard.ticking;
            }
            absent.iter().for_each(|node| shard.raft.stop_waiting_for(*node));
            if makes_room {
                shard.raft.quiesce_early();
            }
            let is_steady = !may_skip_visit && shard.is_steady_leader();
            if is_steady && (is_busy || is_half_crowded) {
                shard.raft.skip_heartbeats(now);
            }
            if !((may_skip_visit || is_steady) && shard.raft.advance_clock(now)) {
                shard.borrow_outputs();
                shard.tick(now);
            } else if !shard.ready.is_allocated()
                && shard.applied() == shard.raft.commit()
                && shard.suspended().is_none()
            {
                shard.give_up_on_lost(now, 2 * election_timeout);
                shard.track_lag(now);
                self.unvisited.iter_mut().for_each(|unvisited| unvisited.push(slot));
                kept += 1;
                return true;
            }
            shard.give_up_on_lost(now, 2 * election_timeout);
            shard.refuse_late_reads(now);
            shard.track_lag(now);
            if shard.suspended().is_some()
                && shard.is_led_here()
                && shard.raft.transferring_to().is_none()
            {
                shard.transfer(None, None);
            }
            // Thousands of replicas wait for an election after a start or a node failure. Visiting
            // them at every tick would leave no time for the elections.
            let is_steady = is_steady && shard.is_steady_leader();
            if is_steady {
                send(shard);
            }
            if (is_steady || may_skip_visit && shard.is_passive()) && !shard.needs_visit() {
                self.skip_visit(slot);
            } else {
                self.touch(slot);
                let shard = &mut self.shards[slot];
                shard.ticking = shard.raft.needs_ticks() || shard.is_busy();
            }
            kept += usize::from(self.shards[slot].ticking);
            self.shards[slot].ticking
        });
        self.active = active;
        self.wakeups.on_tick(self.active.len(), elections_left);
        self.sweep(now);
    }

    /// Calls the hooks that are due; see `replica/hook.rs` for the schedule. Called on each tick.
    pub(crate) fn call_hooks(&mut self, now: Duration, counters: &mut CoreCounters) {
        let clock = &self.commands.cluster.clock;
        if self.hooks.is_empty() || self.commands.stop.is_cancelled() || !clock.has_time() {
            return;
        }
        let unix_ms = clock.read(&self.env);
        for slot in self.hooks.due(now, unix_ms, HOOKS_PER_TICK_MAX) {
            let is_quiescent = self.shards[slot].raft.is_asleep();
            // Update the replica's clock, which may end its leadership.
            self.touch(slot);
            if self.shards[slot].call_hook(now, unix_ms) {
                sometimes!(hook_called_asleep, is_quiescent);
                counters.hook_calls += 1;
            }
        }
    }

    /// Schedules the leaders that could not record their shard's name, because that needs the time.
    pub(crate) fn resume_labelling(&mut self) {
        for slot in 0..self.shards.len() {
            if self.shards[slot].lacks_label() {
                self.touch(slot);
            }
        }
    }

    /// Reschedules the hook of a touched shard.
    pub(crate) fn reschedule_hook(&mut self, slot: usize, now: Duration) {
        let shard = &mut self.shards[slot];
        self.commands.errands.update(shard.id, shard.errand());
        if let Some((before, due)) = shard.note_hook_due(now) {
            self.hooks.replace(slot, before, due);
            // Further timers, and the limit of an outbox that has just filled up, do not wait for a tick.
            let is_urgent = shard.take_fired_group(now)
                || due != Due::default() && shard.mail_usage().has_misfits;
            let goes_on = is_urgent
                && due.is_past(shard.unix_ms())
                && !self.commands.stop.is_cancelled()
                && shard.call_hook(now, shard.unix_ms());
            // If the state machine has panicked, the next visit halts the replica.
            if goes_on || shard.halted().is_none() && shard.machine().stopped().is_some() {
                self.touch(slot);
            }
        }
    }

    /// Frees the memory that an inactive shard does not need until it wakes. Lagging followers then
    /// get applied entries from disk.
    ///
    /// A burst can leave millions of entries, and freeing them all at once would stall the core. If
    /// entries remain, the shard becomes active again, and eviction continues at the next tick.
    pub(crate) fn shrink_inactive(&mut self, slot: usize, storage: &mut Storage<E::Disk>) {
        let shard = &mut self.shards[slot];
        let last = shard.raft.last_index();
        let all = shard.applied() == last && shard.raft.evictable() == last;
        if all && shard.raft.is_asleep() && shard.halted().is_none() {
            let first = shard.raft.log().first_in_memory();
            let room = RESTING_ENTRIES_PER_TICK - self.resting_entries;
            let up_to = last.min(LogIndex((first.0 + room).saturating_sub(1)));
            sometimes!(entries_left_asleep, first <= last);
            if up_to >= first {
                self.resting_entries += up_to.0 + 1 - first.0;
                storage.leave_memory(shard.id, up_to);
                shard.raft.evict_to(up_to);
            }
            if up_to < last {
                shard.ticking = true;
                return self.active.push(slot);
            }
        }
        shard.rest();
    }

    /// Frees the entries that exceed the memory budget, and those that are applied and replicated.
    pub(crate) fn evict(&mut self, storage: &mut Storage<E::Disk>) {
        let mut freed = 0;
        loop {
            let ask = |shard, up_to: fn(&Replica) -> LogIndex| {
                self.slot_of(shard).map_or(LogIndex(u64::MAX), |slot| up_to(&self.shards[slot]))
            };
            let evictable = |shard| ask(shard, |replica| replica.raft.evictable());
            let done =
                |shard| ask(shard, |replica| replica.raft.replicated().min(replica.applied()));
            let mut next = storage.next_eviction(evictable);
            if next.is_none() && freed < UNNEEDED_BYTES_PER_TURN {
                next = storage.next_unneeded(done);
            }
            let Some(eviction) = next else { return };
            freed += eviction.bytes;
            if let Some(slot) = self.slot_of(eviction.shard) {
                self.shards[slot].raft.evict_to(eviction.up_to);
            }
        }
    }

    /// Compacts a shard's log up to `index`, which its newest snapshot covers.
    pub(crate) fn compact(&mut self, slot: usize, index: LogIndex) {
        let shard = &mut self.shards[slot];
        for (node, _) in shard.raft.catching_up().filter(|(_, first)| *first <= index) {
            coracle_wal::log_warn!(
                shard = %shard.id,
                "cannot keep the log that node {node} needs to catch up, so it will get another \
                 snapshot; if this repeats, raise log_disk_mib or transfer_mib_per_s"
            );
        }
        let Some(base) = shard.raft.compact_to(index) else { return };
        shard.ready.base = Some(base);
        self.touch(slot);
    }

    /// Starts a leadership transfer for every shard led here that has none in progress. Returns
    /// false if some inactive shards have to wait for a later call, because the core is crowded.
    pub(crate) fn transfer_leaders(&mut self) -> bool {
        let active_max = self.active.len() + self.wakeups.room(self.active.len());
        let mut is_complete = true;
        for slot in 0..self.shards.len() {
            let shard = &self.shards[slot];
            if !shard.is_led_here() || shard.raft.transferring_to().is_some() {
                continue;
            }
            if shard.ticking || self.active.len() < active_max {
                self.touch(slot);
                self.shards[slot].transfer(None, None);
            } else {
                is_complete = false;
            }
        }
        is_complete
    }

    /// Shrinks the list of active shards and the spare buffers after shards have quiesced.
    pub(crate) fn shrink(&mut self) {
        self.active.shrink_to(self.active.len().saturating_mul(2).max(QUEUE_KEPT));
        self.scratch.keep_spare_outputs(self.active.len());
    }
}

/// Delivers the events that a running replica has missed.
fn inform(shard: &mut Replica, wakeups: &Wakeups) {
    let must_wake = wakeups.has_general_after(shard.event_seen);
    while let Some((id, event)) = wakeups.next_for(shard.event_seen, shard.id, &shard.raft) {
        shard.event_seen = id;
        shard.step(event.clone());
    }
    if must_wake && !shard.raft.declines() {
        shard.raft.wake_for_heartbeats(&mut shard.ready);
    }
    shard.event_seen = wakeups.latest();
}
