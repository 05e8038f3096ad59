//! [`Healing`]: opens a durable state machine again after damage or a full disk.
//!
//! ```text
//! failure -> suspended -> machine and views dropped -> pause -> opened and restored -> replay
//! ```
//!
//! The replica keeps storing entries and voting meanwhile. Machines may share their files, so a
//! failure makes all such machines of the node check theirs.
//!
//! | the new machine | result |
//! |---|---|
//! | reports damage or a full disk | another attempt follows, after a longer pause |
//! | fails in another way, or has data whose flush failed | the replica halts |
//! | is at or after the checkpoint | the later entries are replayed |
//! | has lost its state, and the log is whole | all entries are replayed |
//! | has lost its state | the replica discards its log, and is rebuilt as a damaged one |
//!
//! A replica does not vote during a rebuild, and only a quorum of the others can readmit it. A voter
//! therefore needs a *permit* before its damaged files are set aside. The leader gives it to one
//! replica at a time, and only while it has an intact state and a quorum without that replica. A
//! machine that has only failed with its shared files needs no permit once those work again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::VotingStatus;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::on_disk::Progress;
use coracle_wal::sometimes;

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::lifecycle::blueprint::Made;
use crate::core::lifecycle::builder::incarnation;
use crate::core::lifecycle::findings::{Findings, Request};
use crate::core::lifecycle::restore::{Restored, restore};
use crate::core::receipts::Receipts;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::log::CoreLog;
use crate::core::storage::snapshots::{Snapshots, installed};
use crate::durable::{Failure, Worker};
use crate::intake::command::Command;
use crate::limits::{
    FAILURES_KEPT, REBUILD_PAUSE_MAX, REBUILD_PERMIT_TIMEOUTS, REOPEN_PAUSE_MAX, REOPEN_PAUSE_MIN,
};
use crate::transport::wire::Topic;

/// The failed machines of a core, and the permits that its leaders have given.
#[derive(Default)]
pub(crate) struct HealingState {
    failed: BTreeMap<ShardId, Attempt>,
    pub(super) findings: Findings,
    back_offs: BTreeMap<ShardId, BackOff>,
    /// The holder of each shard's permit, and the time until which no other replica gets one.
    permits: BTreeMap<ShardId, (NodeId, Duration)>,
    /// Whether a machine has failed since the others were asked to check their files.
    wants_check: bool,
    /// The number of attempts in a row that have failed to delete the files of dropped replicas.
    failed_deletions: u64,
}

/// The next attempt to open a machine.
struct Attempt {
    due: Duration,
    permitted_until: Duration,
    /// The new worker, while it is being opened.
    opening: Option<Rc<Worker>>,
}

/// The recent failures of one shard.
#[derive(Default)]
struct BackOff {
    failures: u32,
    /// How often the machine was opened successfully after damage.
    rebuilds: u32,
    /// Whether the last attempt failed. Other shards may be waiting for the next one.
    is_unfinished: bool,
    last: Duration,
}

impl BackOff {
    /// Counts a failure, and returns the pause that follows it.
    fn pause(&mut self, failure: Failure, now: Duration) -> Duration {
        if now >= self.last + FAILURES_KEPT {
            *self = Self::default();
        }
        let grown = |factor: u32, times| REOPEN_PAUSE_MIN * factor.saturating_pow(times);
        let pause = grown(2, self.failures).min(REOPEN_PAUSE_MAX);
        (self.failures, self.last) = (self.failures.saturating_add(1), now);
        match failure {
            Failure::Damage if !self.is_unfinished => {
                grown(4, self.rebuilds).clamp(pause, REBUILD_PAUSE_MAX)
            }
            _ => pause,
        }
    }
}

impl HealingState {
    /// A failed deletion may have begun a repair of shared files, for which idle machines must close.
    pub(crate) fn note_deletion(&mut self, is_done: bool) {
        self.failed_deletions = if is_done { 0 } else { self.failed_deletions + 1 };
        self.wants_check |= self.failed_deletions.is_power_of_two();
    }

    /// Schedules the request for a permit of a working replica with damage, unless there is one.
    pub(crate) fn note_finding(&mut self, shard: ShardId, now: Duration) {
        self.findings.shards.entry(shard).or_insert_with(|| {
            let due = now + self.back_offs.entry(shard).or_default().pause(Failure::Damage, now);
            Request { due, permitted_until: None }
        });
    }

    /// Schedules an attempt for a machine that has failed, unless there is one.
    pub(crate) fn note(&mut self, shard: ShardId, failure: Failure, now: Duration) {
        self.failed.entry(shard).or_insert_with(|| {
            self.wants_check = true;
            let due = now + self.back_offs.entry(shard).or_default().pause(failure, now);
            Attempt { due, permitted_until: Duration::ZERO, opening: None }
        });
    }
}

/// Borrows the components that replacing a machine involves.
pub(crate) struct Healing<'a, E: Env> {
    pub(crate) state: &'a mut HealingState,
    pub(crate) env: &'a E,
    pub(crate) config: &'a CoreConfig,
    pub(crate) events: &'a Rc<EventQueue>,
    pub(crate) replicas: &'a mut ReplicaSet<E>,
    pub(crate) log: &'a mut CoreLog<E>,
    pub(crate) receipts: &'a mut Receipts,
    pub(crate) snapshots: &'a mut Snapshots<E>,
    pub(crate) peers: &'a Peers<E>,
}

impl<E: Env> Healing<'_, E> {
    /// Closes the machines that have failed, and starts the attempts that are due.
    pub(crate) fn on_tick(&mut self) {
        let now = self.env.now();
        self.state.permits.retain(|_, (_, until)| now < *until);
        if std::mem::take(&mut self.state.wants_check) {
            self.state.back_offs.retain(|shard, _| self.replicas.hosts(*shard));
            for mailbox in self.config.mailboxes.iter() {
                self.state.wants_check |= mailbox.post(Command::CheckMachines).is_err();
            }
        }
        let mut failed = std::mem::take(&mut self.state.failed);
        failed.retain(|shard, attempt| {
            let slot = self.replicas.running(*shard);
            slot.inspect(|slot| self.advance(*slot, attempt, now)).is_some()
                || attempt.opening.is_some()
        });
        self.state.failed = failed;
        self.advance_findings(now);
    }

    /// Suspends a working replica that has a permit.
    pub(super) fn begin_rebuild(&mut self, slot: usize, permitted_until: Duration) {
        self.replicas.touch(slot);
        let replica = &self.replicas[slot];
        replica.worker().inspect(|it| it.give_up());
        let attempt = Attempt { due: self.env.now(), permitted_until, opening: None };
        self.state.failed.insert(replica.id, attempt);
        self.state.wants_check = true;
    }

    /// Returns true if a replica is suspended for damage in shared files, whose repair may drop it.
    pub(super) fn awaits_shared_repair(&self) -> bool {
        let slots = self.state.failed.keys().filter_map(|shard| self.replicas.running(*shard));
        let mut workers = slots.filter_map(|slot| self.replicas[slot].worker());
        workers.any(|it| is_damaged(it) && !it.has_own_damage())
    }

    /// Makes the machines with shared files check them, and drops those that will not run again.
    pub(crate) fn check_machines(&mut self) {
        for slot in 0..self.replicas.len() {
            let replica = &mut self.replicas[slot];
            let runs = replica.halted().is_none() && replica.machine().check_running().is_ok();
            let Some(durable) = &mut replica.durable else { continue };
            if !runs {
                durable.worker.release();
            } else if durable.worker.host().shares_files {
                durable.wants_status = true;
                self.replicas.touch(slot);
            }
        }
    }

    fn advance(&mut self, slot: usize, attempt: &mut Attempt, now: Duration) {
        let replica = &self.replicas[slot];
        let Some(worker) = replica.worker().filter(|it| it.failure().is_some()) else { return };
        worker.release();
        let is_busy = replica.awaits_task() || self.snapshots.is_busy(replica.id);
        if is_busy || !worker.is_closed() {
            return;
        }
        if worker.note_voters(&replica.raft) {
            // The node may restart before the attempt is due.
            return worker.check_files();
        }
        if now < attempt.due && !worker.can_resume() {
            return;
        }
        if is_damaged(worker) && !self.may_lose_state(slot, attempt) {
            worker.check_files();
            attempt.due = now + self.config.election_timeout;
            if let Some(leader) = replica.raft.leader() {
                self.peers.send_note(leader, replica, Topic::RebuildRequest);
            }
            return;
        }
        let worker = worker.successor(self.config.wal.log_id);
        attempt.opening = Some(worker.clone());
        self.reopen(worker, replica.raft.is_freed());
    }

    /// Returns true if the replica could be rebuilt without putting its shard at risk.
    fn may_lose_state(&self, slot: usize, attempt: &Attempt) -> bool {
        let raft = &self.replicas[slot].raft;
        // Shared files take the other shards' states with them, so a whole log is not enough.
        let shares_files = self.replicas[slot].worker().is_some_and(|it| it.host().shares_files);
        raft.has_whole_log() && !shares_files
            || raft.voting_status() != Some(VotingStatus::Member)
            || self.env.now() < attempt.permitted_until
    }

    /// Answers a replica that asks for a permit, if it may have one.
    pub(crate) fn on_request(&mut self, slot: usize, from: NodeId) {
        // An inactive leader may not know yet which peers are down.
        self.replicas.touch(slot);
        let replica = &self.replicas[slot];
        let is_free = self.state.permits.get(&replica.id).is_none_or(|(node, _)| *node == from);
        let is_intact = replica.has_state() && replica.known_damage().is_none();
        if !(is_free && is_intact && replica.raft.can_spare(from)) {
            sometimes!(rebuild_denied);
            return;
        }
        let until = self.env.now() + self.config.election_timeout * 2 * REBUILD_PERMIT_TIMEOUTS;
        self.state.permits.insert(replica.id, (from, until));
        self.peers.send_note(from, replica, Topic::RebuildPermit);
    }

    pub(crate) fn on_permit(&mut self, slot: usize, from: NodeId) {
        let (replica, now) = (&self.replicas[slot], self.env.now());
        if replica.raft.leader() != Some(from) {
            return;
        }
        let until = now + self.config.election_timeout * REBUILD_PERMIT_TIMEOUTS;
        match self.state.failed.get_mut(&replica.id) {
            Some(attempt) => (attempt.due, attempt.permitted_until) = (now, until),
            None => self.state.findings.on_permit(replica.id, until),
        }
    }

    /// Starts a task that takes the same steps with `worker` as a start of the core.
    fn reopen(&mut self, worker: Rc<Worker>, is_freed: bool) {
        let (env, store, shard) = (self.env.clone(), self.snapshots.store.clone(), worker.shard());
        self.snapshots.installer.forget(shard);
        self.snapshots.installer.restoring(shard);
        let done = self.events.report(Event::MachineReopened);
        self.env.spawn(async move {
            if worker.open().await.is_ok() {
                let made = Made { machine: worker.machine().clone(), worker: Some(worker.clone()) };
                match restore(&env, &store, shard, made, is_freed).await {
                    Ok(Restored::Unreadable { .. }) => worker.forget(),
                    Ok(_) => {}
                    Err(error) => drop(worker.stop(&MachineError::failed(error))),
                }
            }
            done.send(shard);
        });
    }

    /// Gives a replica its new machine. If that has failed too, the visit handles the failure.
    pub(crate) fn on_reopened(&mut self, shard: ShardId) {
        self.snapshots.installer.end(shard);
        let Some(mut attempt) = self.state.failed.remove(&shard) else { return };
        let slot = self.replicas.running(shard).filter(|_| !self.log.failed);
        let Some((slot, worker)) = slot.zip(attempt.opening.take()) else { return };
        self.replicas.touch(slot);
        if worker.machine().check_running().is_ok() {
            self.reconcile(slot, &worker, &attempt);
        }
        let back_off = self.state.back_offs.entry(shard).or_default();
        back_off.is_unfinished = worker.failure().is_some();
        if !back_off.is_unfinished && self.replicas[slot].worker().is_some_and(|it| is_damaged(it))
        {
            back_off.rebuilds += 1;
        }
        self.log.fetcher.forget(shard);
        self.replicas[slot].replace_worker(worker);
    }

    /// Makes the replica's log continue from the state of `worker`.
    fn reconcile(&mut self, slot: usize, worker: &Worker, attempt: &Attempt) {
        let (shard, Progress { index, term, .. }) = (worker.shard(), worker.progress());
        let newest = self.snapshots.store.newest(shard);
        if let Some(download) =
            newest.as_ref().filter(|it| it.id.index == index && !it.chunks.is_empty())
            && self.replicas[slot].raft.voting_status().is_some()
        {
            self.replicas.step(slot, installed(download));
        }
        let raft = &self.replicas[slot].raft;
        if (LogIndex(1)..=raft.commit()).contains(&index) && raft.log().term_at(index) == Some(term)
        {
            sometimes!(healed_from_files);
            return tracing::info!(%shard, %index, "the state machine was opened again");
        }
        if !raft.has_whole_log() && !self.may_lose_state(slot, attempt) {
            return drop(worker.stop(&MachineError::damaged("they lack data that was flushed")));
        }
        worker.forget();
        self.snapshots.unreadable.extend(newest.map(|lost| (shard, lost.id)));
        self.log.forget(shard);
        let replica = &mut self.replicas[slot];
        replica.raft.forget_snapshot();
        if replica.raft.has_whole_log() {
            sometimes!(healed_from_log);
            coracle_wal::log_warn!(%shard, "rebuilding the state machine from the log");
        } else {
            sometimes!(healed_from_peers);
            coracle_wal::log_warn!(%shard, "rebuilding the state machine from the other replicas");
            replica.start_over(incarnation(self.env));
            self.receipts.withdraw(shard, &mut self.log.storage);
        }
    }
}

/// Returns true if opening the machine again may discard its state.
fn is_damaged(worker: &Worker) -> bool {
    worker.failure() == Some(Failure::Damage) && !worker.can_resume()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_their_limits_and_start_over_after_a_quiet_time() {
        let (mut back_off, now) = (BackOff::default(), Duration::ZERO);
        let pauses: Vec<_> = (0..100).map(|_| back_off.pause(Failure::Damage, now)).collect();
        assert!(pauses.is_sorted());
        assert_eq!((pauses[0], pauses[99]), (REOPEN_PAUSE_MIN, REOPEN_PAUSE_MAX));
        back_off.rebuilds = 100;
        assert_eq!(back_off.pause(Failure::Shortage, now), REOPEN_PAUSE_MAX);
        assert_eq!(back_off.pause(Failure::Damage, now), REBUILD_PAUSE_MAX);
        back_off.is_unfinished = true;
        assert_eq!(back_off.pause(Failure::Damage, now), REOPEN_PAUSE_MAX);
        assert_eq!(back_off.pause(Failure::Damage, now + FAILURES_KEPT), REOPEN_PAUSE_MIN);
    }
}
