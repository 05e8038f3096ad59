//! Takes snapshots of a core's shards, offers them to followers, and installs snapshots from
//! leaders.
//!
//! This work runs between turns or in background tasks, and results arrive as events.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_wal::Disk;

use crate::cancel::Cancel;
use crate::client::events::ClusterEvent;
use crate::core::Core;
use crate::core::catch_up::CatchUps;
use crate::core::event_queue::Event;
use crate::env::Env;
use crate::raft::{self, Role};
use crate::replica::{Replica, SnapshotAnswer};
use crate::snapshot::installer::{self, Pulled, Puller, RestoreError, Restored, SnapshotInstaller};
use crate::snapshot::scheduler::{self, SnapshotScheduler, TakeError, Taken};
use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::transfer::pull::PullError;
use crate::snapshot::transfer::serve::SnapshotService;
use crate::snapshot::{Manifest, Pin, ReadError, SnapshotId, SnapshotStore, WriteError};
use crate::{LogIndex, NodeId, ShardId, SnapshotError, SnapshotRequestError, Term};

/// The snapshot state of a core.
pub(crate) struct Snapshots<D: Disk> {
    pub(crate) store: SnapshotStore<D>,
    pub(crate) scheduler: SnapshotScheduler,
    pub(crate) installer: SnapshotInstaller,
    pub(crate) service: Rc<SnapshotService<D>>,
    pub(crate) catch_ups: CatchUps,
    /// Snapshots that could not be restored at startup. Each is deleted once its shard continues
    /// without it.
    pub(crate) unreadable: BTreeMap<ShardId, SnapshotId>,
    /// Damaged snapshots that are not replaced yet, and whether each was discarded.
    pub(crate) rotten: BTreeMap<SnapshotId, bool>,
    /// The bandwidth budget shared by all transfers of this core.
    pub(crate) transfers: Rc<TransferBudget>,
    /// The bandwidth budget for writing local snapshots.
    pub(crate) writes: Rc<TransferBudget>,
    /// Cancels pulls when the core stops.
    pub(crate) cancel: Cancel,
    /// Pins on the snapshots that were offered to followers.
    pub(crate) offered: BTreeMap<(ShardId, NodeId), Pin>,
}

impl<E: Env> Core<E> {
    /// Requests a snapshot of a damaged replica's applied state, which the replica needs in order
    /// to rejoin.
    pub(crate) fn save_damaged(&mut self, at: usize) {
        let shard = &self.shards[at];
        if shard.raft.awaits_snapshot() && shard.halted().is_none() {
            self.snapshots.scheduler.want(shard.id, self.env.now());
        }
    }

    /// Handles a client's request for a snapshot of a shard.
    pub(crate) fn on_snapshot_request(&mut self, shard: ShardId, answer: SnapshotAnswer) {
        let refusal = match self.position_of(shard) {
            _ if self.failed => Some(SnapshotRequestError::StorageFailed(self.failure_text())),
            Some(at) => self.shards[at]
                .halted()
                .map(|reason| SnapshotRequestError::Abandoned { shard, reason: reason.to_owned() }),
            None => Some(SnapshotRequestError::UnknownShard(shard)),
        };
        match refusal {
            Some(error) => drop(answer.send(Err(error))),
            None => self.snapshots.scheduler.ask(shard, answer),
        }
    }

    /// Starts the next requested snapshot.
    pub(crate) fn begin_snapshot(&mut self) {
        let now = self.env.now();
        for _ in 0..self.snapshots.scheduler.count() {
            let Some(shard) = self.snapshots.scheduler.next() else { return };
            let Some(at) = self.position_of(shard) else { continue };
            if !self.shards[at].has_state() || self.snapshots.installer.is_busy(shard) {
                let reason = "this replica is not running, or is installing a snapshot".to_owned();
                let error = SnapshotRequestError::Abandoned { shard, reason };
                self.snapshots.scheduler.refuse(shard, &error, now);
                continue;
            }
            let newest = self.snapshots.store.newest(shard).map(|manifest| manifest.id.index);
            let index = self.shards[at].applied();
            if newest == Some(index) || index == LogIndex(0) {
                self.snapshots.scheduler.already(shard, index);
                continue;
            }
            let configuration = self.shards[at].raft.log().configuration_at(index).clone();
            if configuration.incoming().is_empty() {
                sometimes!(snapshot_without_configuration);
                let reason =
                    "this replica is joining and does not have the shard's configuration yet";
                let error = SnapshotRequestError::Abandoned { shard, reason: reason.to_owned() };
                self.snapshots.scheduler.refuse(shard, &error, now);
                continue;
            }
            let term = self.shards[at].raft.log().term_at(index);
            let term = term.expect("an applied entry is not below the base of the log");
            if !self.shards[at].raft.is_term_durable(term) {
                sometimes!(snapshot_before_term_durable);
                self.snapshots.scheduler.postpone(shard);
                continue;
            }
            let begun = match self.shards[at].snapshot() {
                Ok(begun) => begun,
                Err(stopped) => Err(SnapshotError::Abandoned(stopped.to_string())),
            };
            match begun {
                Ok(stream) => {
                    let id = SnapshotId { shard, index, term };
                    self.snapshots.scheduler.begin(id);
                    if self.shards[at].is_snapshot_awaited() {
                        self.pace_snapshots(true); // log maintenance may not run until later
                    }
                    let (store, writes) =
                        (self.snapshots.store.clone(), self.snapshots.writes.clone());
                    scheduler::start(
                        &self.env,
                        scheduler::Reports {
                            progress: self.events.report(Event::SnapshotProgress),
                            done: self.events.report(Event::SnapshotTaken),
                        },
                        store,
                        id,
                        configuration,
                        stream,
                        writes,
                    );
                }
                Err(SnapshotError::Unsupported) => {
                    let error = SnapshotRequestError::Unsupported(shard);
                    self.snapshots.scheduler.refuse(shard, &error, now);
                    if self.shards[at].raft.awaits_snapshot() {
                        let reason = "its log is damaged, and its state machine takes no \
                            snapshots: restart this node to fetch the whole log from the other \
                            replicas";
                        self.halt(at, reason);
                    }
                }
                Err(error) => {
                    self.note_snapshot_failed(shard, &error);
                    let error =
                        SnapshotRequestError::Abandoned { shard, reason: error.to_string() };
                    self.snapshots.scheduler.refuse(shard, &error, now);
                }
            }
        }
    }

    /// Counts a failed snapshot, which leaves the log uncompacted. Logs each reason only once,
    /// because the snapshot is retried soon.
    fn note_snapshot_failed(&mut self, shard: ShardId, error: &dyn std::error::Error) {
        self.counters.snapshots_failed += 1;
        if self.snapshots.scheduler.note_failure(shard, error.to_string()) {
            tracing::warn!(%shard, "a snapshot failed, and the log grows until one succeeds: {error}");
        }
    }

    /// Gives a turn to a replica whose committed entries may have waited for its snapshot.
    pub(crate) fn resume_applying(&mut self, shard: ShardId) {
        if let Some(at) = self.position_of(shard)
            && self.shards[at].applied() < self.shards[at].raft.commit()
        {
            self.touch(at);
        }
    }

    pub(crate) fn on_snapshot_taken(&mut self, taken: &Taken) {
        self.snapshots.scheduler.end(taken, self.env.now());
        let SnapshotId { shard, index, term } = taken.id;
        self.resume_applying(shard);
        if let (Err(TakeError::Stopped(_)), Some(at)) = (&taken.result, self.position_of(shard)) {
            self.touch(at); // it halts at the end of this turn
        }
        match &taken.result {
            Ok(manifest) => {
                self.counters.snapshots += 1;
                self.maintenance.note_snapshot(shard, self.env.unix_ms());
                tracing::info!(%shard, %index, bytes = manifest.bytes, "snapshot taken");
                self.subscribers.tell(|| ClusterEvent::SnapshotTaken { shard, index });
                if let Some(at) = self.position_of(shard) {
                    let configuration = manifest.configuration.clone();
                    self.step(at, raft::Event::Snapshot { index, term, configuration });
                    self.snapshots.rotten.remove(&taken.id);
                }
                self.remove_older_snapshots(shard);
            }
            Err(TakeError::Store(WriteError::NoRoom { .. })) => {
                sometimes!(snapshot_no_room);
                self.counters.snapshots_failed += 1;
                tracing::warn!(%shard, "no room for a snapshot; the log is not compacted");
                self.storage.wal().give_back_spares(usize::MAX);
                self.withdraw_old_offers();
            }
            Err(error) => self.note_snapshot_failed(shard, error),
        }
    }

    /// Removes snapshots that a newer, durable one has replaced.
    fn remove_older_snapshots(&self, shard: ShardId) {
        let store = self.snapshots.store.clone();
        self.env.spawn(async move {
            if let Err(error) = store.remove_older(shard).await {
                tracing::warn!(%shard, "an old snapshot could not be removed: {error}");
            }
        });
    }

    /// Handles damage to a snapshot that a reader outside this core has found.
    pub(crate) fn on_snapshot_damaged(&mut self, id: SnapshotId) {
        if self.snapshots.store.manifest(id).is_some() && !self.failed {
            self.snapshots.store.note_rot(id);
            self.replace_rotten();
        }
    }

    /// Replaces damaged snapshots with new ones of the state, which is intact. If nothing was
    /// applied since, the new snapshot has the same file names, so the damaged one is discarded and
    /// unpinned first.
    pub(crate) fn replace_rotten(&mut self) {
        let mut rotten = std::mem::take(&mut self.snapshots.rotten);
        for id in self.snapshots.store.take_rotten() {
            rotten.entry(id).or_insert(false);
        }
        for (id, given_up) in rotten {
            let Some(at) = self.position_of(id.shard) else { continue };
            if self.shards[at].halted().is_some() || self.shards[at].raft.is_damaged() {
                continue;
            }
            self.snapshots.service.release(id);
            let newest = self.snapshots.store.newest(id.shard).map(|manifest| manifest.id);
            if newest.is_some_and(|new| new != id && new.index >= id.index) {
                self.withdraw_offers_of(at, id);
                self.remove_older_snapshots(id.shard);
                continue;
            }
            let is_current = self.shards[at].applied() <= id.index;
            let discards = !given_up && is_current;
            if discards {
                sometimes!(snapshot_rotten_given_up);
                let store = self.snapshots.store.clone();
                self.env.spawn(async move {
                    if let Err(error) = store.discard(id).await {
                        tracing::warn!("{id} could not be removed: {error}");
                    }
                });
            } else if !is_current || !self.snapshots.store.holds(id) {
                self.snapshots.scheduler.want(id.shard, self.env.now());
            }
            self.snapshots.rotten.insert(id, given_up || discards);
        }
    }

    /// Withdraws offers of superseded snapshots to free disk space. Those followers are offered the
    /// newest snapshot instead.
    fn withdraw_old_offers(&mut self) {
        let store = &self.snapshots.store;
        let newest = |shard| store.newest(shard).map(|newest| newest.id.index);
        let offered = self.snapshots.offered.iter();
        let old = offered.filter(|((shard, _), pin)| newest(*shard) > Some(pin.id().index));
        for (shard, node) in old.map(|(key, _)| *key).collect::<Vec<_>>() {
            if let Some(at) = self.position_of(shard) {
                sometimes!(old_offers_withdrawn);
                self.shards[at].raft.withdraw_offer(node);
                self.touch(at); // the end of the turn unpins the files
            }
        }
    }

    /// Withdraws the offers of a snapshot, so that those followers are offered the newest one.
    fn withdraw_offers_of(&mut self, at: usize, id: SnapshotId) {
        let offered = self.shards[at].raft.offered().filter(|(_, index)| *index == id.index);
        for node in offered.map(|(node, _)| node).collect::<Vec<_>>() {
            self.shards[at].raft.withdraw_offer(node);
            self.touch(at); // the end of the turn unpins the files
        }
    }

    /// Deletes the unreadable snapshots of shards that continue without them. A damaged replica
    /// keeps its snapshot until a leader contacts it, because its data may be the last copy.
    pub(crate) fn give_up_unreadable(&mut self) {
        let unreadable = std::mem::take(&mut self.snapshots.unreadable);
        for (shard, id) in unreadable {
            let Some(at) = self.position_of(shard) else { continue };
            if self.shards[at].raft.is_damaged() {
                self.snapshots.unreadable.insert(shard, id);
                continue;
            }
            tracing::warn!(%shard, "removing unreadable snapshot: {id}");
            let store = self.snapshots.store.clone();
            self.env.spawn(async move {
                if let Err(error) = store.discard(id).await {
                    tracing::warn!(%shard, "{id} could not be removed: {error}");
                }
            });
        }
    }

    /// Pins the snapshots that were offered to followers. Withdraws offers of deleted snapshots, so
    /// that the newest is offered next.
    pub(crate) fn keep_offered(&mut self, at: usize) {
        let Replica { id, raft, .. } = &mut self.shards[at];
        let id = *id;
        let offered: Vec<(NodeId, LogIndex)> = raft.offered().collect();
        let pins = &mut self.snapshots.offered;
        let before = pins.len();
        pins.retain(|(shard, node), pin| {
            let is_discarded = || self.snapshots.store.manifest(pin.id()).is_none();
            *shard != id || offered.contains(&(*node, pin.id().index)) && !is_discarded()
        });
        if raft.is_offer_awaited() {
            self.snapshots.scheduler.want(id, self.env.now());
        }
        let released = pins.len() < before;
        for (node, index) in offered {
            if pins.contains_key(&(id, node)) {
                continue;
            }
            let newest = self.snapshots.store.newest(id).filter(|newest| newest.id.index == index);
            match newest.and_then(|newest| self.snapshots.store.pin(newest.id)) {
                Some(pin) => drop(pins.insert((id, node), pin)),
                None => {
                    sometimes!(snapshot_offer_withdrawn);
                    raft.withdraw_offer(node);
                }
            }
        }
        if released {
            self.remove_older_snapshots(id);
        }
    }

    /// Handles a leader's offer of a snapshot that this replica lacks.
    pub(crate) fn on_offer(&mut self, at: usize, (from, index, term): (NodeId, LogIndex, Term)) {
        let shard = self.shards[at].id;
        let id = SnapshotId { shard, index, term };
        // An unreadable snapshot blocks the pull until the next tick. If the snapshot is already
        // here, the state machine rejected it, and `restore_again` retries it.
        let refuses = self.snapshots.installer.refusal(shard).is_some();
        let newest = self.snapshots.store.newest(shard).filter(|_| refuses);
        let waits = self.snapshots.unreadable.contains_key(&shard)
            || newest.is_some_and(|newest| newest.id.index >= index)
            || self.snapshots.installer.is_paused(shard, self.env.now());
        if waits || self.shards[at].applied() >= index || !self.snapshots.installer.begin(id, from)
        {
            return;
        }
        tracing::info!(%shard, %index, %from, "installing a snapshot");
        let puller = Puller {
            store: self.snapshots.store.clone(),
            manager: self.manager.clone(),
            budget: self.snapshots.transfers.clone(),
            cancel: self.snapshots.cancel.clone(),
        };
        let progress = self.snapshots.installer.progress(shard);
        let done = self.events.report(Event::SnapshotPulled);
        installer::start_pull(&self.env, puller, progress, (id, from), done);
    }

    /// Starts pulls for offers that were queued behind other pulls.
    pub(crate) fn take_up_offers(&mut self) {
        while let Some((from, id)) = self.snapshots.installer.next() {
            if let Some(at) = self.position_of(id.shard)
                && self.shards[at].raft.needs_snapshot(id.index)
                && self.shards[at].halted().is_none()
            {
                self.on_offer(at, (from, id.index, id.term));
            }
        }
    }

    pub(crate) fn on_snapshot_pulled(&mut self, pulled: Pulled) {
        let Pulled { id, result } = pulled;
        self.snapshots.installer.pulled(id.shard);
        let at = self.position_of(id.shard).filter(|at| self.shards[*at].halted().is_none());
        let (manifest, at) = match (result, at) {
            (Ok(manifest), Some(at)) => (manifest, at),
            (result, _) => {
                self.snapshots.installer.end(id.shard);
                if let Err(error) = result {
                    tracing::warn!(shard = %id.shard, "a snapshot was not installed: {error}");
                    if matches!(error, PullError::Store(WriteError::NoRoom { .. })) {
                        self.storage.wal().give_back_spares(usize::MAX);
                        self.snapshots.installer.pause(id.shard, self.env.now());
                    }
                }
                return;
            }
        };
        // The replica may have caught up from the log in the meantime.
        let stateless = self.snapshots.installer.refusal(id.shard).is_some();
        let is_needed = self.shards[at].raft.needs_snapshot(id.index) || stateless;
        sometimes!(snapshot_pulled_in_vain, !is_needed);
        if !is_needed || self.shards[at].applied() >= id.index {
            self.snapshots.installer.end(id.shard);
            return self.step(at, installed(&manifest));
        }
        self.begin_restore(at, manifest);
    }

    /// Starts restoring the state machine from a locally durable snapshot.
    fn begin_restore(&mut self, at: usize, manifest: Rc<Manifest>) {
        if let Some(machine) = self.shards[at].begin_restore() {
            self.snapshots.installer.restoring(manifest.id);
            let store = self.snapshots.store.clone();
            let done = self.events.report(Event::SnapshotRestored);
            installer::start_restore(&self.env, store, manifest, machine, done);
        }
    }

    /// Retries the restore, with the newest snapshot, for state machines that rejected one. Called
    /// on each tick.
    pub(crate) fn restore_again(&mut self, now: Duration) {
        for shard in self.snapshots.installer.due_again(now) {
            let at = self.position_of(shard).filter(|at| self.shards[*at].halted().is_none());
            let Some(at) = at else { continue };
            if self.shards[at].raft.role() == Role::Leader {
                let refusal =
                    self.snapshots.installer.refusal(shard).unwrap_or_default().to_owned();
                self.halt(at, &refusal);
            } else if let Some(newest) = self.snapshots.store.newest(shard)
                && newest.id.index > self.shards[at].applied()
            {
                sometimes!(snapshot_offered_again);
                self.begin_restore(at, newest);
            }
        }
    }

    pub(crate) fn on_snapshot_restored(&mut self, restored: Restored) {
        let Restored { manifest, result } = restored;
        let id = manifest.id;
        self.snapshots.installer.end(id.shard);
        let Some(at) = self.position_of(id.shard) else { return };
        match result {
            Ok(()) => {}
            Err(RestoreError::Stopped(_)) => return self.touch(at), // it halts at the end of this turn
            Err(RestoreError::Machine(refusal)) => {
                let (shard, reason) = (id.shard, refused(id, &refusal));
                self.shards[at].refuse_snapshot();
                if self.snapshots.installer.refuse(shard, reason.clone(), self.env.now()) {
                    tracing::error!(%shard, "this replica has no state: {reason}");
                    self.subscribers.tell(|| ClusterEvent::ReplicaHalted { shard, reason });
                }
                return;
            }
            // The state is now undefined. The replica keeps storing entries and voting until a
            // restore succeeds.
            Err(RestoreError::Store(error)) => {
                sometimes!(snapshot_unreadable_when_restored);
                let shard = id.shard;
                tracing::error!(%shard, "{id} could not be installed, trying again: {error}");
                self.shards[at].refuse_snapshot();
                self.snapshots.installer.refuse(shard, error.to_string(), self.env.now());
                if let ReadError::Damaged { .. } = error {
                    let store = self.snapshots.store.clone();
                    self.env.spawn(async move {
                        if let Err(error) = store.discard(id).await {
                            tracing::warn!("{id} could not be removed: {error}");
                        }
                    });
                }
                return;
            }
        }
        self.snapshots.installer.accept(id.shard);
        self.counters.snapshots_received += 1;
        self.maintenance.note_snapshot(id.shard, self.env.unix_ms());
        tracing::info!(shard = %id.shard, index = %id.index, "snapshot installed");
        let SnapshotId { shard, index, .. } = id;
        self.subscribers.tell(|| ClusterEvent::SnapshotInstalled { shard, index });
        self.fetcher.forget(id.shard);
        self.shards[at].end_restore(id.index);
        self.step(at, installed(&manifest));
        self.remove_older_snapshots(id.shard);
    }
}

/// Returns the error text, with advice, for a replica whose state machine rejects its snapshot.
pub(crate) fn refused(id: SnapshotId, refusal: &SnapshotError) -> String {
    format!(
        "its state machine refuses {id}: {refusal}; no data on disk is damaged or changed: start \
         this node with a program whose state machine accepts the snapshot"
    )
}

/// Returns the Raft event for an installed snapshot.
fn installed(manifest: &Manifest) -> raft::Event {
    let SnapshotId { index, term, .. } = manifest.id;
    raft::Event::Installed { index, term, configuration: manifest.configuration.clone() }
}
