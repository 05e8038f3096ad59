//! [`Snapshots`]: takes snapshots of a core's shards, offers them to followers, and installs
//! snapshots from leaders.
//!
//! This work runs between turns or in background tasks, and results arrive as events.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::task::cancel::Cancel;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft as raft;
use coracle_raft::Role;
use coracle_raft::membership::Configuration;
use coracle_shard::SnapshotError;
use coracle_shard::host::Stopped;
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{Wal, sometimes};
use futures_channel::mpsc;

use crate::core::cluster::publisher::Publisher;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::replicas::{Halt, ReplicaSet};
use crate::core::storage::catch_up::CatchUps;
use crate::core::storage::exports::Exports;
use crate::core::storage::suspended::unapplied_bytes;
use crate::error::AdminError;
use crate::intake::backup::Part;
use crate::intake::events::ClusterEvent;
use crate::intake::status::CoreCounters;
use crate::limits::{
    DISK_FULL_SNAPSHOT_PAUSE, SNAPSHOT_BURST_BYTES, SNAPSHOT_HURRY_BYTES_PER_S,
    SNAPSHOT_WRITE_BYTES_PER_S,
};
use crate::log::config::TierConfig;
use crate::log::fetcher::LogFetcher;
use crate::log::maintenance::LogMaintenance;
use crate::log::{self, Index, ShardState};
use crate::replica::Replica;
use crate::snapshot::fold::{EntriesWanted, Fold, FoldTask};
use crate::snapshot::installer::{self, Pulled, RestoreError, Restored, SnapshotInstaller};
use crate::snapshot::scheduler::{self, SnapshotAnswer, SnapshotScheduler, TakeError, Taken};
use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::transfer::pull::{Pull, PullError, PullLimits};
use crate::snapshot::transfer::serve::{ServeLimits, SnapshotService};
use crate::snapshot::{Manifest, Pin, ReadError, SnapshotId, SnapshotStore, WriteError};
use crate::transport::manager::ConnectionManager;

/// The state of a core's fold snapshots.
#[derive(Default)]
pub(crate) struct Folds {
    /// Starts a task on another thread. `None` if snapshots are not folded.
    pub(crate) host: Option<Box<dyn Fn(FoldTask)>>,
    /// The request whose entries are being read from disk.
    pub(crate) reading: Option<EntriesWanted>,
    /// Shards whose last snapshot failed. The cause may be a damaged snapshot or log, so their next
    /// one is taken from the live state machine.
    failed: BTreeSet<ShardId>,
}

/// The snapshot state of a core.
pub(crate) struct Snapshots<E: Env> {
    env: E,
    events: Rc<EventQueue>,
    manager: Rc<ConnectionManager>,
    pub(crate) store: SnapshotStore<E::Disk>,
    pub(crate) scheduler: SnapshotScheduler,
    pub(crate) installer: SnapshotInstaller,
    /// Serves snapshots to peers.
    pub(crate) service: Rc<SnapshotService<E::Disk>>,
    pub(crate) exports: Exports<E>,
    pub(crate) folds: Folds,
    /// The latest report of [`DiskUse::shared_bytes`](coracle_shard::machine::durable::DiskUse::shared_bytes), and its shard.
    shared_machine_bytes: Option<(ShardId, u64)>,
    catch_ups: CatchUps,
    /// Snapshots that could not be restored when their machines were opened. Each is deleted once
    /// its shard continues without it.
    pub(crate) unreadable: BTreeMap<ShardId, SnapshotId>,
    /// Damaged snapshots that are not replaced yet, and whether each was discarded.
    damaged: BTreeMap<SnapshotId, bool>,
    /// The bandwidth budget shared by all transfers of this core.
    transfers: Rc<TransferBudget>,
    /// The bandwidth budget for writing local snapshots.
    writes: Rc<TransferBudget>,
    /// Cancels pulls when the core stops.
    pub(crate) cancel: Cancel,
    /// Pins on the snapshots that were offered to followers.
    offered: BTreeMap<(ShardId, NodeId), Pin>,
}

impl<E: Env> Snapshots<E> {
    pub(crate) fn new(
        env: &E,
        tiers: &TierConfig,
        store: SnapshotStore<E::Disk>,
        unreadable: BTreeMap<ShardId, SnapshotId>,
        events: &Rc<EventQueue>,
        manager: &Rc<ConnectionManager>,
    ) -> Self {
        let budget = |rate| Rc::new(TransferBudget::new(rate, burst(rate)));
        let transfers = budget(tiers.transfer_bytes_per_s);
        let service =
            SnapshotService::new(store.clone(), transfers.clone(), ServeLimits::default());
        Self {
            env: env.clone(),
            events: events.clone(),
            manager: manager.clone(),
            exports: Exports::new(env, events, &service),
            service,
            store,
            scheduler: SnapshotScheduler::default(),
            installer: SnapshotInstaller::default(),
            folds: Folds::default(),
            shared_machine_bytes: None,
            catch_ups: CatchUps::default(),
            unreadable,
            damaged: BTreeMap::new(),
            transfers,
            writes: budget(SNAPSHOT_WRITE_BYTES_PER_S),
            cancel: Cancel::default(),
            offered: BTreeMap::new(),
        }
    }

    /// Sets the rate limit of snapshot transfers. 0 means unlimited.
    pub(crate) fn set_transfer_rate(&self, bytes_per_s: u64) {
        self.transfers.set_rate(bytes_per_s, burst(bytes_per_s));
    }

    /// Selects the normal or the higher rate limit for writing local snapshots.
    pub(crate) fn set_write_rate(&self, is_urgent: bool) {
        let rate = if is_urgent { SNAPSHOT_HURRY_BYTES_PER_S } else { SNAPSHOT_WRITE_BYTES_PER_S };
        let has_changed = self.writes.set_rate(rate, burst(rate));
        sometimes!(snapshots_in_a_hurry, has_changed && is_urgent);
    }

    /// Requests a snapshot of a damaged replica's applied state, which the replica needs in order
    /// to rejoin.
    pub(crate) fn request_if_damaged(&mut self, shard: &Replica) {
        if shard.raft.awaits_snapshot() && shard.halted().is_none() {
            self.scheduler.want(shard.id, self.env.now());
        }
    }

    /// Returns true if a snapshot of a shard is being taken or installed, or is about to be taken.
    pub(crate) fn is_busy(&self, shard: ShardId) -> bool {
        self.scheduler.is_wanted(shard) || self.installer.is_busy(shard)
    }

    /// Forgets the offers, exports and damaged snapshots of a freed replica. Deletes no files.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.installer.forget(shard);
        self.scheduler.forget_failure(shard);
        self.exports.end(shard);
        self.folds.failed.remove(&shard);
        self.unreadable.remove(&shard);
        self.damaged.retain(|id, _| id.shard != shard);
    }

    /// Like [`Self::forget`], for replicas that are dropped.
    pub(crate) fn forget_dropped(&mut self, shards: &BTreeSet<ShardId>) {
        self.offered.retain(|(shard, _), _| !shards.contains(shard));
        for &shard in shards {
            self.forget(shard);
            self.scheduler.forget(shard);
            self.service.forget(shard);
            self.catch_ups.forget(shard);
        }
    }

    /// Handles a client's request for a snapshot of a shard.
    pub(crate) fn on_request(
        &mut self,
        shard: ShardId,
        answer: SnapshotAnswer,
        log_failure: Option<String>,
        replicas: &ReplicaSet<E>,
    ) {
        replicas.slot_of(shard).into_iter().for_each(|slot| replicas[slot].request_flush());
        let refusal = match replicas.slot_of(shard) {
            _ if log_failure.is_some() => log_failure.map(AdminError::StorageFailed),
            Some(slot) => replicas[slot]
                .out_of_service()
                .map(|reason| AdminError::SnapshotAbandoned { shard, reason: reason.to_owned() }),
            None => Some(AdminError::UnknownShard(shard)),
        };
        match refusal {
            Some(error) => drop(answer.send(Err(error))),
            None => self.scheduler.ask(shard, answer),
        }
    }

    /// Starts to send the state of a shard to a backup, if its replica has one.
    pub(crate) fn copy(
        &mut self,
        shard: ShardId,
        parts: mpsc::Sender<Part>,
        replicas: &mut ReplicaSet<E>,
    ) {
        if let Some(slot) = replicas.running(shard).filter(|slot| replicas[*slot].has_state()) {
            let Self { env, store, scheduler, exports, .. } = self;
            exports.copies.begin(env, (store, scheduler), &replicas[slot], parts);
            replicas.touch(slot);
        }
    }

    /// Starts a snapshot of a shard that the scheduler has returned as the next one.
    pub(crate) fn begin(
        &mut self,
        shard: ShardId,
        now: Duration,
        replicas: &mut ReplicaSet<E>,
        counters: &mut CoreCounters,
    ) -> Result<(), Halt> {
        let Some(slot) = replicas.slot_of(shard) else { return Ok(()) };
        let replica = &replicas[slot];
        if !replica.has_state() || self.installer.is_busy(shard) {
            let reason = "this replica is not running, or is installing a snapshot".to_owned();
            let error = AdminError::SnapshotAbandoned { shard, reason };
            self.scheduler.refuse(shard, &error, now);
            return Ok(());
        }
        let newest = self.store.newest(shard).map(|manifest| manifest.id.index);
        let Some(index) = replica.snapshot_index(newest.unwrap_or_default()) else {
            if !(replica.has_job() || replica.is_flushing()) {
                replicas.touch(slot); // the visit starts the flush
            }
            self.scheduler.postpone(shard);
            return Ok(());
        };
        if newest == Some(index) || index == LogIndex(0) {
            self.scheduler.already(shard, index);
            return Ok(());
        }
        let configuration = replica.raft.log().configuration_at(index).clone();
        if configuration.incoming().is_empty() {
            sometimes!(snapshot_without_configuration);
            let reason = "this replica is joining and does not have the shard's configuration yet";
            let error = AdminError::SnapshotAbandoned { shard, reason: reason.to_owned() };
            self.scheduler.refuse(shard, &error, now);
            return Ok(());
        }
        let term = replica.raft.log().term_at(index);
        let term = term.expect("an applied entry is not below the base of the log");
        if !replica.raft.is_term_durable(term) {
            sometimes!(snapshot_before_term_durable);
            self.scheduler.postpone(shard);
            return Ok(());
        }
        if replica.durable.is_some() {
            self.begin_checkpoint(SnapshotId { shard, index, term }, configuration);
            return Ok(());
        }
        if self.begin_fold(replica, SnapshotId { shard, index, term }, &configuration) {
            return Ok(());
        }
        let abandoned = |stopped: Stopped| Err(SnapshotError::Abandoned(stopped.to_string()));
        let begun = replica.machine().snapshot().unwrap_or_else(abandoned);
        match begun {
            Ok(stream) => {
                let id = SnapshotId { shard, index, term };
                self.scheduler.begin(id);
                if replica.is_snapshot_awaited() {
                    self.set_write_rate(true); // log maintenance may not run until later
                }
                let (env, budget) = (self.env.clone(), self.writes.clone());
                let progress = self.events.report(Event::SnapshotProgress);
                let source = scheduler::Source { env, id, stream, budget, progress };
                let (store, done) = (self.store.clone(), self.events.report(Event::SnapshotTaken));
                let collected = self.events.report(Event::SnapshotCollected);
                self.env.spawn(async move {
                    let result = source.write(&store, configuration, &collected).await;
                    done.send(Taken { id, result });
                });
            }
            Err(SnapshotError::Unsupported) => {
                let error = AdminError::NoSnapshots(shard);
                self.scheduler.refuse(shard, &error, now);
                if replica.raft.awaits_snapshot() {
                    let reason = "its log is damaged, and its state machine takes no snapshots: \
                        restart this node to fetch the whole log from the other replicas";
                    return Err(Halt { slot, reason: reason.to_owned() });
                }
            }
            Err(error) => {
                self.note_failure(shard, &error, counters);
                let error = AdminError::SnapshotAbandoned { shard, reason: error.to_string() };
                self.scheduler.refuse(shard, &error, now);
            }
        }
        Ok(())
    }

    /// Starts a fold snapshot and returns true, unless the live state machine has to be used.
    fn begin_fold(
        &mut self,
        replica: &Replica,
        id: SnapshotId,
        configuration: &Configuration,
    ) -> bool {
        // The host knows only the factory of the fixed shards.
        let Some(host) =
            self.folds.host.as_ref().filter(|_| id.shard.is_fixed() && replica.durable.is_none())
        else {
            return false;
        };
        let previous = self.store.newest(id.shard).map(|newest| newest.id);
        let first = previous.map_or(LogIndex(0), |previous| previous.index);
        let has_entries = (replica.raft.log().base_index()..id.index).contains(&first);
        if !has_entries || self.folds.failed.contains(&id.shard) {
            return false;
        }
        self.scheduler.begin(id);
        let wanted = self.events.report(Event::EntriesWanted);
        let (fold, task) = Fold::new(self.env.clone(), id, replica.machine(), wanted);
        host(task);
        let (store, writes, configuration) =
            (self.store.clone(), self.writes.clone(), configuration.clone());
        let done = self.events.report(Event::SnapshotTaken);
        self.env.spawn(async move {
            let result = fold.write(&store, previous, configuration, &writes).await;
            done.send(Taken { id, result });
        });
        true
    }

    /// Starts the checkpoint of a durable state machine that is flushed up to `id`.
    fn begin_checkpoint(&mut self, id: SnapshotId, configuration: Configuration) {
        self.scheduler.begin(id);
        self.scheduler.release(id.shard);
        let (store, done) = (self.store.clone(), self.events.report(Event::SnapshotTaken));
        self.env.spawn(async move {
            let result = scheduler::checkpoint(&store, id, configuration).await;
            done.send(Taken { id, result: result.map_err(TakeError::from) });
        });
    }

    /// Counts a failed snapshot, which leaves the log uncompacted. Logs each reason only once,
    /// because the snapshot is retried soon.
    fn note_failure(
        &mut self,
        shard: ShardId,
        error: &dyn std::error::Error,
        counters: &mut CoreCounters,
    ) {
        counters.snapshots_failed += 1;
        if self.scheduler.note_failure(shard, error.to_string()) {
            coracle_wal::log_warn!(%shard, "a snapshot failed, and the log grows until one \
                succeeds: {error}");
        }
    }

    pub(crate) fn on_taken(
        &mut self,
        taken: &Taken,
        replicas: &mut ReplicaSet<E>,
        wal: &Wal<E::Disk>,
        publisher: &mut Publisher,
        counters: &mut CoreCounters,
    ) {
        self.scheduler.end(taken, self.env.now());
        let SnapshotId { shard, index, term } = taken.id;
        match taken.result {
            Err(TakeError::Machine(_) | TakeError::Stopped(_)) => self.folds.failed.insert(shard),
            _ => self.folds.failed.remove(&shard),
        };
        replicas.resume_applying(shard);
        if let (Err(TakeError::Stopped(_)), Some(slot)) = (&taken.result, replicas.slot_of(shard)) {
            replicas.touch(slot); // it halts at the end of this turn
        }
        match &taken.result {
            Ok(manifest) => {
                counters.snapshots += 1;
                tracing::info!(%shard, %index, bytes = manifest.bytes, "snapshot taken");
                publisher.notify(|| ClusterEvent::SnapshotTaken { shard, index });
                if let Some(slot) = replicas.slot_of(shard) {
                    let configuration = manifest.configuration.clone();
                    replicas.step(slot, raft::Event::Snapshot { index, term, configuration });
                    self.damaged.remove(&taken.id);
                }
                self.remove_older(shard);
            }
            Err(TakeError::Store(WriteError::NoRoom { .. })) => {
                sometimes!(snapshot_no_room);
                counters.snapshots_failed += 1;
                coracle_wal::log_warn!(%shard, "no room for a snapshot; the log is not compacted");
                wal.give_back_spares(usize::MAX);
                self.withdraw_old_offers(replicas);
            }
            Err(error) => self.note_failure(shard, error, counters),
        }
    }

    /// Removes snapshots that a newer, durable one has replaced.
    fn remove_older(&self, shard: ShardId) {
        let store = self.store.clone();
        self.env.spawn(async move {
            if let Err(error) = store.remove_older(shard).await {
                coracle_wal::log_warn!(%shard, "an old snapshot could not be removed: {error}");
            }
        });
    }

    /// Deletes a damaged snapshot.
    fn discard(&self, id: SnapshotId) {
        let store = self.store.clone();
        self.env.spawn(async move {
            if let Err(error) = store.discard(id).await {
                coracle_wal::log_warn!(shard = %id.shard, "{id} could not be removed: {error}");
            }
        });
    }

    /// Deletes unreadable snapshots, and requests new snapshots to replace damaged snapshots and
    /// logs.
    pub(crate) fn repair(&mut self, replicas: &mut ReplicaSet<E>) {
        // A damaged replica keeps its snapshot until a leader contacts it, because its data may be
        // the last copy. The log on disk needs the snapshot until the damage is recorded there.
        for (shard, id) in std::mem::take(&mut self.unreadable) {
            let Some(slot) = replicas.slot_of(shard) else { continue };
            let raft = &replicas[slot].raft;
            if raft.is_damaged() || raft.log().is_being_replaced() {
                self.unreadable.insert(shard, id);
                continue;
            }
            coracle_wal::log_warn!(%shard, "removing unreadable snapshot: {id}");
            let store = self.store.clone();
            self.env.spawn(async move {
                if let Err(error) = store.discard_with_older(id).await {
                    coracle_wal::log_warn!(%shard, "{id} could not be removed: {error}");
                }
            });
        }
        self.replace_damaged(replicas);
        replicas.iter().for_each(|shard| self.request_if_damaged(shard));
    }

    /// Handles damage to a snapshot that a reader outside this core has found.
    pub(crate) fn on_damaged(&mut self, id: SnapshotId, replicas: &mut ReplicaSet<E>) {
        if self.store.manifest(id).is_some() {
            self.store.note_rot(id);
            self.replace_damaged(replicas);
        }
    }

    /// Replaces damaged snapshots with new snapshots of the state machine, which is intact. If
    /// nothing was applied since the damaged snapshot, the new one has the same file names, so the
    /// damaged one is discarded and unpinned first. An only voter appends an entry instead, because
    /// no other replica could help it if the new snapshot failed.
    fn replace_damaged(&mut self, replicas: &mut ReplicaSet<E>) {
        let mut damaged = std::mem::take(&mut self.damaged);
        for id in self.store.take_rotten() {
            damaged.entry(id).or_insert(false);
        }
        for (id, is_discarded) in damaged {
            let Some(slot) = replicas.slot_of(id.shard) else { continue };
            if replicas[slot].out_of_service().is_some() || replicas[slot].raft.is_damaged() {
                continue;
            }
            self.service.release(id);
            let newest = self.store.newest(id.shard).map(|manifest| manifest.id);
            if newest.is_some_and(|new| new != id && new.index >= id.index) {
                let offered = replicas[slot].raft.offered().filter(|(_, index)| *index == id.index);
                for node in offered.map(|(node, _)| node).collect::<Vec<_>>() {
                    replicas[slot].raft.withdraw_offer(node);
                    replicas.touch(slot); // the end of the turn unpins the files
                }

                self.remove_older(id.shard);
                continue;
            }
            let is_current = replicas[slot].applied() <= id.index;
            let is_alone = replicas[slot].raft.is_only_voter();
            let discards = !is_discarded && is_current && !is_alone;
            let raft = &replicas[slot].raft;
            if is_alone && raft.role() == Role::Leader && raft.last_index() <= id.index {
                replicas.touch(slot);
                let Replica { raft, ready, .. } = &mut replicas[slot];
                raft.append_noops(&bytes::Bytes::new(), 1, ready);
            } else if discards {
                sometimes!(snapshot_rotten_given_up);
                self.discard(id);
            } else if !is_current || !self.store.holds(id) {
                self.scheduler.want(id.shard, self.env.now());
            }
            self.damaged.insert(id, is_discarded || discards);
        }
    }

    /// Withdraws offers of superseded snapshots to free disk space. Those followers are offered the
    /// newest snapshot instead.
    fn withdraw_old_offers(&self, replicas: &mut ReplicaSet<E>) {
        let store = &self.store;
        let newest = |shard| store.newest(shard).map(|newest| newest.id.index);
        let offered = self.offered.iter();
        let old = offered.filter(|((shard, _), pin)| newest(*shard) > Some(pin.id().index));
        for (shard, node) in old.map(|(key, _)| *key).collect::<Vec<_>>() {
            if let Some(slot) = replicas.slot_of(shard) {
                sometimes!(old_offers_withdrawn);
                replicas[slot].raft.withdraw_offer(node);
                replicas.touch(slot); // the end of the turn unpins the files
            }
        }
    }

    /// Pins the snapshots that were offered to followers. Withdraws offers of deleted snapshots, so
    /// that the newest is offered next.
    #[inline]
    pub(crate) fn pin_offered(&mut self, replica: &mut Replica) {
        // A durable machine offers exports instead.
        if replica.durable.is_none()
            && (!self.offered.is_empty() || replica.raft.has_follower_without_log())
        {
            self.update_pins(replica);
        }
    }

    fn update_pins(&mut self, replica: &mut Replica) {
        let (id, raft) = (replica.id, &mut replica.raft);
        let offered: Vec<(NodeId, LogIndex)> = raft.offered().collect();
        let pins = &mut self.offered;
        let before = pins.len();
        pins.retain(|(shard, node), pin| {
            let is_discarded = || self.store.manifest(pin.id()).is_none();
            *shard != id || offered.contains(&(*node, pin.id().index)) && !is_discarded()
        });
        if raft.is_offer_awaited() {
            self.scheduler.want(id, self.env.now());
        }
        let released = pins.len() < before;
        for (node, index) in offered {
            if pins.contains_key(&(id, node)) {
                continue;
            }
            let newest = self.store.newest(id).filter(|newest| newest.id.index == index);
            match newest.and_then(|newest| self.store.pin(newest.id)) {
                Some(pin) => drop(pins.insert((id, node), pin)),
                None => {
                    sometimes!(snapshot_offer_withdrawn);
                    raft.withdraw_offer(node);
                }
            }
        }
        if released {
            self.remove_older(id);
        }
    }

    /// Handles a leader's offer of a snapshot that this replica lacks.
    pub(crate) fn on_offer(
        &mut self,
        replica: &Replica,
        (from, index, term): (NodeId, LogIndex, Term),
    ) {
        let shard = replica.id;
        let id = SnapshotId { shard, index, term };
        // An unreadable snapshot blocks the pull until a tick deletes it. If the offered snapshot
        // is already on disk, the state machine has rejected it, and `retry_restore` retries the
        // restore.
        let refuses = self.installer.refusal(shard).is_some();
        let newest = self.store.newest(shard).filter(|_| refuses);
        let waits = self.unreadable.contains_key(&shard)
            || newest.is_some_and(|newest| newest.id.index >= index)
            || self.installer.is_paused(shard, self.env.now());
        if waits || replica.applied() >= index || !self.installer.begin(id, from) {
            return;
        }
        tracing::info!(%shard, %index, %from, "installing a snapshot");
        let (env, store, manager) = (self.env.clone(), self.store.clone(), self.manager.clone());
        let (budget, cancel) = (self.transfers.clone(), self.cancel.clone());
        let progress = self.installer.progress(shard);
        let own = replica.durable.as_ref().and_then(|durable| durable.worker.own_chunks());
        let done = self.events.report(Event::SnapshotPulled);
        self.env.spawn(async move {
            let pull = Pull {
                env: &env,
                store: &store,
                id,
                limits: PullLimits::default(),
                budget: &budget,
                progress: &progress,
                cancel: &cancel,
            };
            let connect = async || manager.connect_for_snapshots(&env, from, shard).await;
            done.send(Pulled { id, result: pull.run_with(connect, own).await });
        });
    }

    /// Starts pulls for offers that were queued behind other pulls.
    pub(crate) fn start_queued_pulls(&mut self, replicas: &ReplicaSet<E>) {
        while let Some((from, id)) = self.installer.next() {
            if let Some(slot) = replicas.slot_of(id.shard)
                && replicas[slot].raft.needs_snapshot(id.index)
                && replicas[slot].halted().is_none()
            {
                self.on_offer(&replicas[slot], (from, id.index, id.term));
            }
        }
    }

    pub(crate) fn on_pulled(
        &mut self,
        pulled: Pulled,
        replicas: &mut ReplicaSet<E>,
        wal: &Wal<E::Disk>,
    ) {
        let Pulled { id, result } = pulled;
        self.installer.pulled(id.shard);
        let slot = replicas.running(id.shard);
        let (manifest, slot) = match (result, slot) {
            (Ok(manifest), Some(slot)) => (manifest, slot),
            (result, _) => {
                self.installer.end(id.shard);
                if let Err(error) = result {
                    coracle_wal::log_warn!(shard = %id.shard, "a snapshot was not installed: {error}");
                    if matches!(error, PullError::Store(WriteError::NoRoom { .. })) {
                        wal.give_back_spares(usize::MAX);
                        self.installer.pause(id.shard, self.env.now());
                    }
                }
                return;
            }
        };
        // The replica may have caught up from the log in the meantime.
        let stateless = self.installer.refusal(id.shard).is_some();
        let is_needed = replicas[slot].raft.needs_snapshot(id.index) || stateless;
        sometimes!(snapshot_pulled_in_vain, !is_needed);
        if !is_needed || replicas[slot].applied() >= id.index {
            self.installer.end(id.shard);
            return replicas.step(slot, installed(&manifest));
        }
        self.begin_restore(&mut replicas[slot], manifest);
    }

    /// Starts restoring the state machine from a locally durable snapshot.
    fn begin_restore(&mut self, replica: &mut Replica, manifest: Rc<Manifest>) {
        if let Some(machine) = replica.begin_restore() {
            self.installer.restoring(replica.id);
            self.exports.copies.end(replica.id);
            let (env, store) = (self.env.clone(), self.store.clone());
            let done = self.events.report(Event::SnapshotRestored);
            let worker = replica.durable.as_ref().map(|durable| durable.worker.clone());
            self.env.spawn(async move {
                let result = match worker {
                    Some(worker) => worker.restore(&store, &manifest).await,
                    None => installer::restore(&env, &store, &manifest, &machine).await,
                };
                done.send(Restored { manifest, result });
            });
        }
    }

    /// Retries a failed restore with the newest snapshot. A replica that has become leader in the
    /// meantime must halt, because it has no state to serve.
    pub(crate) fn retry_restore(
        &mut self,
        shard: ShardId,
        replicas: &mut ReplicaSet<E>,
    ) -> Result<(), Halt> {
        let Some(slot) = replicas.running(shard) else { return Ok(()) };
        let is_suspended = replicas[slot].suspended().is_some();
        if replicas[slot].raft.role() == Role::Leader && !is_suspended {
            let reason = self.installer.refusal(shard).unwrap_or_default().to_owned();
            return Err(Halt { slot, reason });
        }
        if let Some(newest) = self.store.newest(shard)
            && (newest.id.index > replicas[slot].applied()
                || is_suspended && newest.id.index == replicas[slot].applied())
        {
            sometimes!(snapshot_offered_again);
            self.begin_restore(&mut replicas[slot], newest);
        }
        Ok(())
    }

    /// Handles the end of a restore. Returns true if the log continues after the snapshot.
    pub(crate) fn on_restored(
        &mut self,
        restored: Restored,
        replicas: &mut ReplicaSet<E>,
        fetcher: &LogFetcher<E::Disk>,
        publisher: &mut Publisher,
        counters: &mut CoreCounters,
    ) -> bool {
        let Restored { manifest, result } = restored;
        let id @ SnapshotId { shard, index, .. } = manifest.id;
        self.installer.end(id.shard);
        let Some(slot) = replicas.slot_of(id.shard) else { return false };
        match result {
            Ok(()) => {
                self.installer.accept(shard);
                self.scheduler.forget_failure(shard);
                counters.snapshots_received += 1;
                tracing::info!(%shard, %index, "snapshot installed");
                publisher.notify(|| ClusterEvent::SnapshotInstalled { shard, index });
            }
            Err(RestoreError::Stopped(_)) => {
                replicas.touch(slot); // it halts in this turn
                return false;
            }
            Err(RestoreError::Machine(refusal)) => {
                let reason = replicas[slot].machine().suspend(&refused(id, &refusal));
                self.installer.refuse(shard, reason.to_string(), self.env.now());
            }
            // The state is now undefined. The replica keeps storing entries and voting until a
            // restore succeeds.
            Err(RestoreError::Store(error)) => {
                sometimes!(snapshot_unreadable_when_restored);
                coracle_wal::log_error!(%shard, "{id} could not be installed, trying again: {error}");
                replicas[slot].refuse_snapshot();
                self.installer.refuse(shard, error.to_string(), self.env.now());
                let is_damaged = matches!(error, ReadError::Damaged { .. });
                if is_damaged && index <= replicas[slot].applied() {
                    // The log already continues after this snapshot, so no other one is offered.
                    replicas[slot].machine().stop_because(&format!(
                        "{error}; restart this node to rebuild the replica"
                    ));
                    replicas.touch(slot);
                } else if is_damaged {
                    self.discard(id);
                }
                return false;
            }
        }
        fetcher.forget(shard);
        replicas[slot].end_restore(index);
        replicas.step(slot, installed(&manifest));
        self.remove_older(shard);
        true
    }

    /// Counts the files of durable state machines towards the disk budget of one of `cores`.
    ///
    /// A machine can free space in the background. While the disk `is_full` it gets no writes, so it
    /// is asked for a new report.
    /// Returns the size of their files.
    pub(crate) fn measure_machines(
        &mut self,
        replicas: &mut ReplicaSet<E>,
        cores: u16,
        is_full: bool,
    ) -> u64 {
        let (mut bytes, mut any_report) = (0, None);
        for slot in 0..replicas.len() {
            let Replica { id, durable: Some(durable), .. } = &mut replicas[slot] else { continue };
            let disk = durable.worker.status().disk;
            bytes += disk.bytes;
            if disk.shared_bytes > 0 {
                any_report = Some((*id, disk.shared_bytes));
            }
            // A reader of the feed may have found damage, of which only a visit takes notice.
            if is_full || durable.worker.failure().is_some() {
                durable.wants_status = true;
                replicas.touch(slot);
            }
        }
        self.shared_machine_bytes = any_report.map(|it| self.shared_machine_bytes.unwrap_or(it));
        let shared =
            self.shared_machine_bytes.map_or(0, |(_, bytes)| bytes) / u64::from(cores.max(1));
        self.store.set_machine_bytes(bytes + shared);
        bytes + shared
    }

    /// Records a shard's report of the shared files. Kinds that do not use them always report 0.
    pub(crate) fn note_shared_bytes(&mut self, shard: ShardId, bytes: u64) {
        if bytes > 0 || self.shared_machine_bytes.is_some_and(|(last, _)| last == shard) {
            self.shared_machine_bytes = Some((shard, bytes));
        }
    }

    /// Describes a replica and its snapshots to the compactor.
    pub(crate) fn shard_state(
        &mut self,
        shard: &mut Replica,
        index: &Index,
        maintenance: &LogMaintenance,
        tiers: &TierConfig,
        now: Duration,
    ) -> ShardState {
        let id = shard.id;
        let newest = self.store.newest(id);
        let snapshot = shard.raft.snapshot().map_or(LogIndex(0), |(index, _)| index);
        let snapshot_bytes = newest.map_or(0, |manifest| manifest.bytes);
        let seen = shard.snapshot_seen.filter(|(index, _)| *index == snapshot);
        let (_, since) = *shard.snapshot_seen.insert(seen.unwrap_or((snapshot, now)));
        let age = now.saturating_sub(since);
        let runs = index.shard(id).map(|index| &index.runs);
        let newer = runs.into_iter().flat_map(|runs| runs.iter().rev());
        let grown: u64 =
            newer.take_while(|run| run.last > snapshot).map(|run| run.live_bytes()).sum();
        let busy = self.installer.is_busy(id) || !shard.has_state();
        let never = self.scheduler.is_unsupported(id) || shard.out_of_service().is_some();
        let possible = !busy && self.scheduler.is_possible(id, now);
        let pins = self.log_pins(shard, snapshot, tiers.keep_log_time, now);
        let least = 2 * BLOCK_BYTES as u64; // a chunk and the manifest
        let next_bytes = self.store.newest_disk_bytes(id).max(least).saturating_add(grown);
        // Writes accepted on a full disk shrink the state, but only the next snapshot frees the
        // space.
        let frees_space = maintenance.refuses() && grown > 0 && age >= DISK_FULL_SNAPSHOT_PAUSE;
        let mut state = ShardState {
            applied: shard.applied(),
            snapshot,
            snapshot_bytes,
            next_snapshot_bytes: if never { 0 } else { next_bytes },
            snapshot_due: frees_space || tiers.is_snapshot_due(grown, snapshot_bytes, age),
            snapshot_running: self.scheduler.is_wanted(id),
            snapshot_possible: possible,
            pins,
            rewriting: maintenance.is_rewriting(id),
            given_up: shard.raft.is_damaged(),
        };
        if let Some(durable) = &shard.durable {
            // A snapshot from the leader is a second copy of the data until a checkpoint replaces it.
            let newest = self.store.newest(id).filter(|newest| !newest.chunks.is_empty());
            state.snapshot_due |= newest.is_some_and(|copy| copy.id.index < shard.applied());
            let reserve = durable.worker.status().disk.reserve_bytes;
            state.next_snapshot_bytes = if never { 0 } else { least + grown + reserve };
            state.pins.extend(self.exports.first_needed(id).map(log::Pin::catching_up));
        }
        if shard.suspended().is_some() {
            // This raises the log's target, so that other shards do not have to make up for it.
            state.snapshot_bytes = snapshot_bytes.max(unapplied_bytes(shard, index));
        }
        // Do not offer an outdated snapshot: a new one is cheaper to fetch than this one plus the
        // log that follows it.
        let outdated = tiers.is_outdated(grown, snapshot_bytes) && shard.applied() > snapshot;
        shard.raft.hold_offers(outdated && possible);
        state
    }

    /// Returns the entries that followers still need, although `snapshot` covers them.
    fn log_pins(
        &mut self,
        shard: &Replica,
        snapshot: LogIndex,
        keep: Duration,
        now: Duration,
    ) -> Vec<log::Pin> {
        let id = shard.id;
        let followers = shard.raft.followers().filter(|it| it.matched < snapshot && !it.snapshot);
        let slow = followers.map(|follower| log::Pin {
            index: follower.matched.next(),
            until: follower.contact.saturating_add(keep),
        });
        let needed: Vec<LogIndex> = shard.raft.catching_up().map(|(_, index)| index).collect();
        if needed.is_empty() {
            self.service.forget_progress(id);
        }
        let position = (needed.clone(), self.service.progress(id));
        let is_advancing = self.catch_ups.is_advancing(id, position, now);
        let offered = needed.into_iter().map(|index| match is_advancing {
            true => log::Pin::catching_up(index),
            false => log::Pin { index, until: now.saturating_add(keep) },
        });
        slow.chain(offered).collect()
    }
}

/// Returns the burst size of a bandwidth budget.
fn burst(bytes_per_s: u64) -> u64 {
    bytes_per_s.min(SNAPSHOT_BURST_BYTES)
}

/// Returns the error text, with advice, for a replica whose state machine rejects its snapshot.
pub(crate) fn refused(id: SnapshotId, refusal: &SnapshotError) -> String {
    format!(
        "its state machine refuses {id}: {refusal}; no data on disk is damaged or changed: start \
         this node with a program whose state machine accepts the snapshot"
    )
}

/// Returns the Raft event for an installed snapshot.
pub(crate) fn installed(manifest: &Manifest) -> raft::Event {
    let SnapshotId { index, term, .. } = manifest.id;
    raft::Event::Installed { index, term, configuration: manifest.configuration.clone() }
}
