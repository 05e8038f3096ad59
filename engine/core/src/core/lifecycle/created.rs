//! [`Lifecycle`]: starts and drops the replicas of the shards that are created at run time.
//!
//! ```text
//! absent -> opening -> running -> halted -> dropped, with files -> absent
//! ```
//!
//! | event | result |
//! |---|---|
//! | the directory gets a shard that names this process | a voter starts; see [founding](coracle_shard::directory) |
//! | a client imports a state with the shard's ticket | a voter starts once it has loaded that state (`import.rs`) |
//! | a leader contacts a node that has no replica | a replica starts as one that lost its data |
//! | a message arrives before its replica can start | the shard's last message waits, because a quiescent leader may send no other |
//! | the shard is deleted | its replica halts at once |
//! | the replica is freed (`removals.rs`) | it halts once that is durable |
//! | the state machine cannot be made, or has other layers than the shard | the replica counts as failed until the next start |
//!
//! A halted replica is dropped once no task refers to it. The log then marks it as freed, and forgets
//! its records. A restart may still find some of them, and discards them again (`start.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{CoreId, LogIndex, NodeId, ShardId, join_all, unless};
use coracle_raft::membership::Configuration;
use coracle_raft::{Message, VotingStatus};
use coracle_shard::directory::{Founder, Update};
use coracle_shard::machine::layers::Layer;
use coracle_wal::{Lsn, sometimes};

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::event_queue::{Event, EventQueue};
use crate::core::inspect::metrics::Meter;
use crate::core::lifecycle::blueprint::Made;
use crate::core::lifecycle::builder::{ReplicaBuilder, ShardData, Start};
use crate::core::lifecycle::import;
use crate::core::lifecycle::kind_check::{self, Admitted, NewReplica};
use crate::core::lifecycle::kinds::{CreatedShards, NO_KINDS, not_made};
use crate::core::memory_guard::MemoryGuard;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::log::CoreLog;
use crate::core::storage::snapshots::Snapshots;
use crate::durable::Worker;
use crate::intake::backup::Import;
use crate::intake::created::Presence;
use crate::limits::{CREATED_SHARDS_MAX, DELETIONS_MAX, Limits};
use crate::log::Again;
use crate::replica::halt::Retirement;

/// The replicas of a core that are starting or ending.
pub(crate) struct LifecycleState {
    pub(crate) shards: CreatedShards,
    limits: Rc<Limits>,
    /// The last message for each shard whose replica cannot start yet, and its sender.
    waiting: BTreeMap<ShardId, (NodeId, Message)>,
    opening: BTreeMap<ShardId, (Made, Start)>,
    /// The replicas to drop.
    pub(crate) ending: BTreeSet<ShardId>,
    /// The workers of dropped replicas, until their files are closed.
    unclosed: Vec<Rc<Worker>>,
    /// The shards whose files a task is deleting.
    deleting: BTreeSet<ShardId>,
    /// The earliest time of the next deletion.
    delete_at: Duration,
    /// The end of the log when replicas were last dropped. Their files stay until that is durable.
    dropped_at: Lsn,
}

impl LifecycleState {
    pub(crate) fn new(shards: CreatedShards, limits: Limits) -> Self {
        let (waiting, opening, ending, unclosed, deleting, delete_at) = Default::default();
        let (limits, dropped_at) = (Rc::new(limits), Lsn(0));
        Self { shards, limits, waiting, opening, ending, unclosed, deleting, delete_at, dropped_at }
    }

    /// Returns the shards of `core` that exist, and have no replica here.
    pub(crate) fn absent(&self, core: CoreId, replicas: &ReplicaSet<impl Env>) -> Vec<ShardId> {
        let mut shards = self.shards.ids(core);
        shards.retain(|shard| !replicas.hosts(*shard) && !self.opening.contains_key(shard));
        shards
    }
}

/// Borrows the components that know of a replica.
pub(crate) struct Lifecycle<'a, E: Env> {
    pub(crate) state: &'a mut LifecycleState,
    pub(crate) env: &'a E,
    pub(crate) config: &'a CoreConfig,
    pub(crate) events: &'a Rc<EventQueue>,
    pub(crate) replicas: &'a mut ReplicaSet<E>,
    pub(crate) log: &'a mut CoreLog<E>,
    pub(crate) snapshots: &'a mut Snapshots<E>,
    pub(crate) peers: &'a mut Peers<E>,
    pub(crate) memory: &'a mut MemoryGuard,
    pub(crate) meter: &'a mut Meter,
    /// Whether the core is drained or stalled.
    pub(crate) declines: bool,
}

impl<E: Env> Lifecycle<'_, E> {
    /// Starts the replicas that this process founds, and ends those of deleted shards.
    pub(crate) fn on_update(&mut self, update: &Update) {
        let before = self.state.shards.directory.next();
        for shard in self.state.shards.apply(self.config, update) {
            let founders = self.state.shards.definition(shard).map_or(&[][..], |it| &it.founders);
            let own = (self.config.node, Some(self.config.instance));
            if let Some(at) = founders.iter().position(|it| (it.node, it.instance) == own) {
                self.start(shard, Start::Found { campaigns: at == 0 });
            }
        }
        let learned = before..self.state.shards.directory.next();
        let contacted: Vec<_> = self.state.waiting.range(learned.clone()).map(|it| *it.0).collect();
        contacted.into_iter().for_each(|shard| self.join(shard));
        // A replica has failed if the stored directory lacked its shard.
        let failed = self.replicas.failed.reasons.range(learned).map(|(shard, _)| *shard);
        for shard in update.deleted.iter().copied().chain(failed).collect::<Vec<_>>() {
            if self.config.hosts(shard) && self.state.shards.directory.is_deleted(shard) {
                self.state.waiting.remove(&shard);
                if self.replicas.hosts(shard) {
                    self.halt(shard, Retirement::Deleted);
                    self.state.ending.insert(shard);
                }
            }
        }
        self.advance();
    }

    pub(crate) fn found_catalog(&mut self) {
        if self.state.shards.kinds.is_some() && self.config.hosts(ShardId::CATALOG) {
            self.start(ShardId::CATALOG, Start::Found { campaigns: true });
        }
    }

    /// Starts a replica from a backup. Returns false if the shard is not known yet.
    pub(crate) fn import(&mut self, import: Import) -> Result<bool, String> {
        let (shard, directory) = (import.seed.id.shard, &self.state.shards.directory);
        if shard >= directory.next() {
            return Ok(false);
        }
        let own = Founder::new(self.config.node, Some(Founder::ticket(import.ticket)));
        let definition = directory.get(shard).filter(|it| it.founders.contains(&own));
        let voters = definition.and_then(|it| Configuration::of_voters(it.voters()).ok());
        let voters = voters.filter(|_| self.is_vacant(shard) && !self.log.failed);
        let voters = voters.ok_or("the new shard was deleted, or cannot start on this node")?;
        let (start, stored) = (Start::Import(import.seed), import.layers.clone());
        self.start_with(shard, start, &stored, Some((import, voters)));
        Ok(true)
    }

    /// Handles a message for a shard that is not fixed, and has no running replica here.
    pub(crate) fn on_stray_message(&mut self, shard: ShardId, from: NodeId, mut message: Message) {
        if self.state.shards.kinds.is_none() {
            // One failed replica is enough to warn operators and the balancer.
            if is_from_leader(&message) && self.config.hosts(shard) && !self.replicas.has_created()
            {
                self.fail(shard, NO_KINDS);
            }
            return;
        }
        let is_wanted = self.config.hosts(shard)
            && (!self.replicas.hosts(shard) || self.state.ending.contains(&shard))
            && self.state.waiting.len() < CREATED_SHARDS_MAX;
        match &mut message {
            _ if !is_wanted => return,
            Message::Append(append) => append.entries = Vec::new(),
            Message::Heartbeat(_) | Message::PreVote(_) | Message::Vote(_) => {}
            _ => return,
        }
        // A candidate's request must not displace the message of a leader.
        let has_leader = self.state.waiting.get(&shard).is_some_and(|it| is_from_leader(&it.1));
        if is_from_leader(&message) || !has_leader {
            self.state.waiting.insert(shard, (from, message));
        }
        self.join(shard);
    }

    /// Starts a replica for a leader's waiting message, or drops a message that has no use.
    fn join(&mut self, shard: ShardId) {
        let CreatedShards { directory, .. } = &self.state.shards;
        let Some((_, message)) = self.state.waiting.get(&shard) else { return };
        let is_known = shard == ShardId::CATALOG || shard < directory.next();
        if !is_known || !self.is_vacant(shard) {
            return;
        }
        if is_from_leader(message) && !directory.is_deleted(shard) {
            sometimes!(created_replica_joined);
            self.start(shard, Start::Join);
        } else {
            self.state.waiting.remove(&shard);
        }
    }

    /// Returns true if a shard has neither a replica nor files here.
    fn is_vacant(&self, shard: ShardId) -> bool {
        !(self.replicas.hosts(shard)
            || self.state.opening.contains_key(&shard)
            || self.state.shards.leftovers.contains(&shard)
            || self.state.deleting.contains(&shard))
    }

    fn start(&mut self, shard: ShardId, start: Start) {
        self.start_with(shard, start, &[], None);
    }

    /// Starts a replica for a shard that has the layers `stored`, as far as they are known.
    fn start_with(
        &mut self,
        shard: ShardId,
        start: Start,
        stored: &[Layer],
        state: Option<(Import, Configuration)>,
    ) {
        let Some(kinds) = self.state.shards.kinds.clone() else { return };
        if self.log.failed || !self.is_vacant(shard) {
            return;
        }
        let made = match self.state.shards.make(self.config, shard, stored) {
            Ok(made) => made,
            Err(reason) => return self.fail(shard, &reason),
        };
        // Otherwise a machine that cannot get its shard's timers would be made again and again.
        if matches!(start, Start::Found { .. } | Start::Join)
            && let Err(reason) = kind_check::has_timers_of(stored, made.machine.layers())
        {
            return self.fail(shard, &reason);
        }
        let (admission, worker) = (self.admission(shard, &made, start), made.worker.clone());
        if admission.is_none() && worker.is_none() && state.is_none() {
            return self.add(shard, made, start);
        }
        let load = state.map(|state| {
            let (env, store) = (self.env.clone(), self.snapshots.store.clone());
            let made = Made { machine: made.machine.clone(), worker: worker.clone() };
            Box::pin(async move { import::run(&env, &store, made, state).await })
        });
        self.state.opening.insert(shard, (made, start));
        let open = async move {
            if let Some(admission) = admission
                && let Admitted::OnlyWith(layers) = admission.await?
            {
                return Ok(Admitted::OnlyWith(layers));
            }
            let Some(worker) = worker else { return Ok(Admitted::Yes) };
            // A crash may have left the files of a replica that had no record in the log.
            match kinds.remove_files(vec![shard]).await {
                // After damage or a full disk, the replica starts suspended and heals.
                true => {
                    worker.open().await.or_else(|cause| worker.failure().map(drop).ok_or(cause))?;
                    Ok(Admitted::Yes)
                }
                false => Err("the files of an earlier replica cannot be removed".to_owned()),
            }
        };
        let done = self.events.report(Event::MachineOpened);
        self.env.spawn(async move {
            let result = match (open.await, load) {
                (Ok(Admitted::Yes), Some(load)) => match load.await {
                    Ok(()) => Ok(Admitted::Yes),
                    Err(error) => Err(error.to_string()),
                },
                (result, _) => result,
            };
            done.send((shard, result));
        });
    }

    /// Returns the check that the layers of a new replica must pass, if there is one.
    fn admission(
        &self,
        shard: ShardId,
        made: &Made,
        start: Start,
    ) -> Option<impl Future<Output = Result<Admitted, String>> + use<E>> {
        let host = self.state.shards.host.clone()?;
        let definition = self.state.shards.directory.get(shard)?.clone();
        let contact = self.state.waiting.get(&shard).filter(|_| matches!(start, Start::Join));
        let (layers, leader) = (made.machine.layers().to_vec(), contact.map(|(from, _)| *from));
        let admitted = host.admit(NewReplica { shard, definition, layers, leader });
        let stop = self.snapshots.cancel.clone();
        Some(async move {
            let result = unless(admitted, pin!(stop.cancelled())).await;
            result.unwrap_or_else(|| Err("the node is stopping".to_owned()))
        })
    }

    pub(crate) fn on_opened(&mut self, (shard, result): (ShardId, Result<Admitted, String>)) {
        let Some((made, start)) = self.state.opening.remove(&shard) else { return };
        match result {
            _ if self.state.shards.directory.is_deleted(shard) => {
                self.state.unclosed.extend(made.worker);
                self.state.shards.leftovers.insert(shard);
            }
            Ok(Admitted::Yes) => self.add(shard, made, start),
            Ok(Admitted::OnlyWith(_)) if matches!(start, Start::Import(_)) => {
                self.fail(shard, "its other replicas have timers that its backup lacks");
            }
            Ok(Admitted::OnlyWith(layers)) => {
                drop(made);
                self.start_with(shard, start, &layers, None);
            }
            Err(cause) => self.fail(shard, &not_made(&cause)),
        }
    }

    fn fail(&mut self, shard: ShardId, reason: &str) {
        self.state.waiting.remove(&shard);
        self.replicas.failed.insert(shard, Default::default(), reason);
    }

    fn add(&mut self, shard: ShardId, made: Made, start: Start) {
        let (scratch, limits) = (self.replicas.scratch(), self.state.limits.clone());
        let (env, config, created) = (self.env, self.config, &self.state.shards);
        let builder = ReplicaBuilder { env, config, created, scratch, limits };
        let snapshot =
            self.snapshots.store.newest(shard).filter(|_| matches!(start, Start::Import(_)));
        let mut replica = match builder.build(shard, made, ShardData::New(start), snapshot) {
            Ok(replica) => replica,
            Err(error) => return self.fail(shard, &error.to_string()),
        };
        if self.declines {
            replica.raft.decline();
        }
        if replica.durable.is_some() {
            self.snapshots.service.serve_export(shard, None);
        }
        let slot = self.replicas.insert(replica);
        self.memory.add_slot();
        let replica = &mut self.replicas[slot];
        replica.tick(self.env.now());
        if let Some((from, message)) = self.state.waiting.remove(&shard) {
            sometimes!(created_message_waited, matches!(start, Start::Found { .. }));
            replica.message(from, message);
        }
        if replica.raft.is_freed() {
            self.state.ending.insert(shard); // it has ignored the message
        }
    }

    fn halt(&mut self, shard: ShardId, reason: Retirement) {
        let Some(slot) = self.replicas.slot_of(shard) else { return };
        self.replicas[slot].retire(reason);
        self.snapshots.exports.end(shard);
        self.peers.update_digests(&mut self.replicas[slot]);
        self.replicas.reschedule_hook(slot, self.env.now());
    }

    /// Drops the ending replicas that nothing refers to, and deletes files. Called on each tick.
    pub(crate) fn advance(&mut self) {
        let mut dropped = BTreeSet::new();
        for shard in std::mem::take(&mut self.state.ending) {
            if let Some(slot) = self.replicas.running(shard) {
                let raft = &self.replicas[slot].raft;
                if !raft.is_freed() {
                    continue; // a leader has contacted it after all
                } else if !raft.log().is_being_replaced() {
                    self.halt(shard, Retirement::Removed);
                }
            }
            let is_used = |slot: usize| {
                let replica = &self.replicas[slot];
                replica.halted().is_none() || replica.awaits_task()
            };
            let is_used = self.replicas.slot_of(shard).is_some_and(is_used);
            if is_used || self.snapshots.is_busy(shard) || !self.mark_freed(shard) {
                self.state.ending.insert(shard);
            } else {
                dropped.insert(shard);
            }
        }
        self.delete_files();
        if !dropped.is_empty() {
            self.drop_replicas(dropped);
        }
    }

    fn drop_replicas(&mut self, shards: BTreeSet<ShardId>) {
        sometimes!(created_replica_dropped);
        let (removed, renumbering) = self.replicas.remove(&shards);
        self.memory.renumber(&renumbering, self.replicas.len());
        removed.iter().for_each(|replica| self.meter.forget(replica));
        self.state.unclosed.extend(removed.into_iter().filter_map(|it| Some(it.durable?.worker)));
        self.state.dropped_at = self.log.storage.appended();
        self.log.storage.forget(&shards);
        self.snapshots.forget_dropped(&shards);
        for &shard in &shards {
            self.log.forget(shard);
        }
        self.state.shards.leftovers.extend(shards);
    }

    /// Records the end of a replica in the log, if that has room. A full disk may have kept the deletion out
    /// of the stored directory, and a restart would then take the missing files for damage. Returns false if
    /// the log is merely busy, so that a later attempt will work.
    fn mark_freed(&mut self, shard: ShardId) -> bool {
        let storage = &mut self.log.storage;
        let stored = storage.hard_state(shard);
        let freed = stored.map(|it| it.with_voting_status(VotingStatus::FREED));
        freed == stored
            || self.log.failed
            || storage.write_again(shard, Again { hard_state: freed, ..Again::default() })
            || storage.wal().is_stalled()
            || !storage.wal().keeps_reserve(0)
    }

    /// Starts a task that deletes the files of all dropped replicas, unless one is running.
    fn delete_files(&mut self) {
        let state = &mut *self.state;
        let is_due = state.deleting.is_empty() && self.env.now() >= state.delete_at;
        let wal = self.log.storage.wal();
        // A stalled log needs the space of these files first.
        let is_marking = || wal.durable() < state.dropped_at && !wal.is_stalled();
        if !is_due || state.shards.leftovers.is_empty() || !self.log.failed && is_marking() {
            return;
        }
        state.deleting = std::mem::take(&mut state.shards.leftovers);
        let shards: Vec<ShardId> = state.deleting.iter().copied().collect();
        let (workers, kinds) = (std::mem::take(&mut state.unclosed), state.shards.kinds.clone());
        let (store, done) = (self.snapshots.store.clone(), self.events.report(Event::FilesDeleted));
        self.env.spawn(async move {
            for workers in workers.chunks(DELETIONS_MAX) {
                join_all(workers.iter().map(|worker| worker.close())).await;
            }
            // A checkpoint without the machine's files would look like damage, so it goes first.
            let mut is_done = store.remove_shards(&shards).await;
            if let Some(kinds) = kinds.filter(|_| is_done) {
                is_done = kinds.remove_files(shards).await;
            }
            done.send(is_done);
        });
    }

    pub(crate) fn on_files_deleted(&mut self, is_done: bool) {
        let shards = std::mem::take(&mut self.state.deleting);
        if is_done {
            shards.into_iter().for_each(|shard| self.join(shard));
            self.delete_files();
        } else {
            self.state.shards.leftovers.extend(shards);
            self.state.delete_at = self.env.now() + self.config.election_timeout;
        }
    }

    pub(crate) fn presence(&self, shard: ShardId) -> Presence {
        if shard.is_fixed() || !self.config.hosts(shard) {
            return Presence::Absent;
        } else if self.state.shards.directory.is_deleted(shard) {
            return Presence::Deleted;
        } else if let Some(reason) = self.replicas.failed.reasons.get(&shard) {
            return Presence::Failed(reason.clone());
        }
        let slot = self.replicas.slot_of(shard).filter(|_| !self.state.ending.contains(&shard));
        let Some(replica) = slot.map(|slot| &self.replicas[slot]) else { return Presence::Absent };
        let commit = replica.raft.commit();
        let is_restored = commit > LogIndex(0)
            && self.state.shards.definition(shard).is_some_and(|it| it.is_restored());
        match replica.halted() {
            Some(reason) => Presence::Failed(reason.to_owned()),
            None => Presence::Running {
                layers: replica.machine().layers().to_vec(),
                leader: replica.raft.leader(),
                is_established: match is_restored {
                    // Its snapshot counts as committed from the start, but has an earlier term.
                    true => replica.raft.log().term_at(commit) == Some(replica.raft.term()),
                    false => commit > LogIndex(0),
                },
            },
        }
    }
}

fn is_from_leader(message: &Message) -> bool {
    matches!(message, Message::Append(_) | Message::Heartbeat(_))
}
