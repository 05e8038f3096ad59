//! [`Removals`]: frees the memory, log and files of replicas that were removed from their shards.
//!
//! ```text
//! no leader -> query -> notice -> freed in the log -> durable -> files deleted -> may return
//! ```
//!
//! `raft/removal.rs` describes the protocol. A replica that is busy ignores a notice, and gets
//! another one after its next query.
//!
//! A state machine in memory is replaced by a new one from the factory. If that is not allowed, the
//! replica stays intact until the core stops, because it could not return before the next start.

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::panics::contain_panic;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::{CommitMark, Message, REMOVAL_ID};
use coracle_shard::StateMachine;
use coracle_wal::sometimes;

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::lifecycle::builder::incarnation;
use crate::core::lifecycle::machines::TryMachine;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::last_copies::LastCopies;
use crate::core::storage::log::CoreLog;
use crate::core::storage::snapshots::Snapshots;
use crate::intake::status::CoreCounters;
use crate::limits::{DELETIONS_MAX, REMOVAL_QUERIES_MAX, SPREAD_SHARD_PAUSE};
use crate::replica::Replica;

/// The progress of freeing the replicas of a core.
#[derive(Default)]
pub(crate) struct RemovalState {
    /// Creates the state machines that replace those of freed replicas.
    pub(crate) factory: Option<Box<TryMachine<'static>>>,
    /// Decides when the only voters on this core let other nodes free their replicas.
    pub(crate) last_copies: LastCopies,
    /// The time of the next round of queries, and the slot at which it starts.
    next_round: (Duration, usize),
    /// The notices for replicas that are freed when the core stops, by slot.
    deferred: BTreeMap<usize, CommitMark>,
    /// The replicas that have had a notice and are not freed yet, with the ends of their logs then.
    released: BTreeMap<usize, (ShardId, LogIndex)>,
    /// The slots of the freed replicas that may have files, each with the time of the next attempt
    /// to delete them.
    undeleted: VecDeque<(usize, Duration)>,
    /// The shards that are not fixed and whose replicas were freed, for `created.rs` to drop.
    pub(crate) freed_created: Vec<ShardId>,
    /// The deletions in progress, by slot. Each reports whether all files are gone.
    deleting: Vec<(usize, Rc<OnceCell<bool>>)>,
}

impl RemovalState {
    /// Creates the state of a core that starts with `replicas`. A crash may have interrupted the
    /// deletion of a freed replica's files, so it is repeated.
    pub(crate) fn new(replicas: &[Replica]) -> Self {
        let freed = (0..replicas.len()).filter(|slot| replicas[*slot].raft.is_freed());
        Self { undeleted: freed.map(|slot| (slot, Duration::ZERO)).collect(), ..Self::default() }
    }

    /// Counts the removed replicas that have had no notice, and whose shards may have only one voter.
    pub(crate) fn unreleased<E: Env>(
        &self,
        replicas: &ReplicaSet<E>,
        is_excluded: impl Fn(ShardId) -> bool,
    ) -> usize {
        let waits = |slot: &usize| {
            let replica @ Replica { id, raft, .. } = &replicas[*slot];
            let may_be_needed = match raft.configuration().is_member(raft.config().id) {
                // It has missed its removal, and so does not know the voters.
                true => is_excluded(*id),
                false => raft.configuration().incoming().len() == 1,
            };
            may_be_needed
                && replica.halted().is_none()
                && raft.last_index() > LogIndex(0)
                && self.released.get(slot) != Some(&(*id, raft.last_index()))
        };
        (0..replicas.len()).filter(waits).count()
    }
}

/// Returns true if `message` is for [`Removals::on_message`] and not for Raft.
#[inline]
pub(crate) fn is_about_removal(message: &Message) -> bool {
    match message {
        Message::ReadIndex(query) => query.id == REMOVAL_ID,
        Message::ReadIndexReply(notice) => notice.id == REMOVAL_ID,
        _ => false,
    }
}

/// Borrows the components that freeing a replica involves.
pub(crate) struct Removals<'a, E: Env> {
    pub(crate) state: &'a mut RemovalState,
    pub(crate) env: &'a E,
    pub(crate) config: &'a CoreConfig,
    pub(crate) replicas: &'a mut ReplicaSet<E>,
    pub(crate) log: &'a mut CoreLog<E>,
    pub(crate) snapshots: &'a mut Snapshots<E>,
    pub(crate) peers: &'a Peers<E>,
    pub(crate) counters: &'a mut CoreCounters,
}

impl<E: Env> Removals<'_, E> {
    /// Advances the deletions, and sends queries when they are due. Called on each tick.
    pub(crate) fn on_tick(&mut self, now: Duration) {
        self.end_deletions(now);
        self.begin_deletions(now);
        if now >= self.state.next_round.0 {
            self.send_queries(now);
        }
    }

    /// Sends the queries of the replicas that know no leader. They go to all nodes, because every
    /// member that a replica knows may have left the shard too.
    fn send_queries(&mut self, now: Duration) {
        let mut nodes: Vec<NodeId> = self.peers.connections().map(|link| link.peer.node).collect();
        nodes.dedup();
        let (count, first) = (self.replicas.len(), self.state.next_round.1);
        let (mut checked, mut queries) = (0, 0);
        while checked < count && queries < REMOVAL_QUERIES_MAX {
            let slot = (first + checked) % count;
            checked += 1;
            let replica = &self.replicas[slot];
            let is_answered = |notice: &CommitMark| replica.raft.may_free(*notice);
            if let Some(query) = replica.raft.removal_query()
                && replica.halted().is_none()
                && !self.state.deferred.get(&slot).is_some_and(is_answered)
            {
                queries += 1;
                for node in &nodes {
                    self.peers.send(slot, *node, query.clone(), self.replicas, self.counters);
                }
            }
        }
        let pause = SPREAD_SHARD_PAUSE * u32::try_from(checked).unwrap_or(u32::MAX);
        let due = now + pause.max(self.config.election_timeout);
        self.state.next_round = (due, (first + checked) % count.max(1));
    }

    /// Answers a removal query, or acts on a removal notice.
    pub(crate) fn on_message(&mut self, slot: usize, from: NodeId, message: &Message) {
        if let Message::ReadIndexReply(notice) = message {
            self.on_notice(slot, notice.committed);
        } else if self.replicas[slot].raft.removal_notice(from).is_some()
            && self.state.last_copies.can_spare(&self.replicas[slot], from, self.env.now())
            && let Some(notice) = self.replicas[slot].removal_notice(from)
            && !self.log.failed
        {
            self.peers.send(slot, from, notice, self.replicas, self.counters);
        } else if self.replicas[slot].durable.as_ref().is_some_and(|it| it.wants_status) {
            self.replicas.touch(slot);
        }
    }

    fn on_notice(&mut self, slot: usize, committed: CommitMark) {
        let Replica { id, raft, .. } = &self.replicas[slot];
        if raft.may_free(committed) {
            self.state.released.insert(slot, (*id, raft.last_index()));
        }
        if !self.may_free(slot, committed) {
            sometimes!(removal_notice_ignored);
            return;
        }
        if !self.replicas[slot].id.is_fixed() {
            self.free(slot);
            return self.state.freed_created.push(self.replicas[slot].id);
        }
        if self.replicas[slot].durable.is_none() {
            let Some(machine) = self.new_machine(&self.replicas[slot]) else {
                if self.state.deferred.insert(slot, committed).is_none() {
                    tracing::info!(shard = %self.replicas[slot].id, "this replica was removed, \
                        and will be freed after the next clean stop and restart");
                }
                return;
            };
            self.replicas[slot].machine().replace(machine);
        }
        self.free(slot);
        self.state.undeleted.push_back((slot, Duration::ZERO));
    }

    /// Frees the replicas whose state machines could not be replaced. The next start deletes their
    /// files. Called when the core begins to stop.
    pub(crate) fn on_stop(&mut self) {
        for (slot, committed) in std::mem::take(&mut self.state.deferred) {
            if self.may_free(slot, committed) {
                sometimes!(replica_freed_at_stop);
                self.free(slot);
            }
        }
    }

    fn may_free(&self, slot: usize, committed: CommitMark) -> bool {
        let (replica, log) = (&self.replicas[slot], &self.log);
        replica.raft.may_free(committed)
            && replica.is_idle()
            && !self.snapshots.is_busy(replica.id)
            && !log.failed
            && log.storage.is_accepting()
    }

    /// Returns an empty state machine for `replica`, if the factory may be called again.
    fn new_machine(&self, replica: &Replica) -> Option<Box<dyn StateMachine>> {
        let factory = self.state.factory.as_ref();
        let factory = factory.filter(|_| replica.machine().is_self_contained())?;
        let made = contain_panic(|| factory(replica.id)).and_then(|made| made);
        let warn = |reason: &String| {
            coracle_wal::log_warn!(shard = %replica.id, "a new state machine could not be made: {reason}");
        };
        made.inspect_err(warn).ok()
    }

    fn free(&mut self, slot: usize) {
        sometimes!(replica_freed);
        let shard = self.replicas[slot].id;
        let was_unaware = self.replicas[slot].raft.configuration().is_member(self.config.node);
        sometimes!(unaware_replica_freed, was_unaware);
        tracing::info!(%shard, "this replica was removed: deleting its data");
        // Touching an inactive replica gives it a tick, whose output is obsolete now.
        self.replicas.touch(slot);
        self.replicas[slot].discard_ready();
        self.replicas[slot].free(incarnation(self.env));
        self.state.deferred.remove(&slot);
        self.state.released.remove(&slot);
        self.snapshots.forget(shard);
        self.log.forget(shard);
    }

    /// Starts to delete the files of replicas whose freeing is durable.
    fn begin_deletions(&mut self, now: Duration) {
        let room = DELETIONS_MAX - self.state.deleting.len();
        for _ in 0..room.min(self.state.undeleted.len()) {
            let Some((slot, due)) = self.state.undeleted.pop_front() else { break };
            let replica = &self.replicas[slot];
            if replica.halted().is_some() {
                continue;
            }
            let is_busy = replica.has_job() || replica.failure().is_some();
            if now < due || replica.raft.log().is_being_replaced() || is_busy {
                self.state.undeleted.push_back((slot, due));
                continue;
            }
            let (shard, store) = (replica.id, self.snapshots.store.clone());
            sometimes!(freed_snapshot_deleted, store.newest(shard).is_some());
            self.snapshots.service.release_shard(shard);
            let cleared = replica.durable.as_ref().map(|durable| durable.worker.free());
            let outcome = Rc::new(OnceCell::new());
            self.state.deleting.push((slot, outcome.clone()));
            self.env.spawn(async move {
                let is_cleared = match cleared {
                    Some(cleared) => cleared.await.is_ok(),
                    None => true,
                };
                let is_removed = store.remove_shards(&[shard]).await;
                outcome.get_or_init(|| is_cleared && is_removed);
            });
        }
    }

    fn end_deletions(&mut self, now: Duration) {
        let RemovalState { deleting, undeleted, .. } = &mut *self.state;
        for (slot, outcome) in deleting.extract_if(.., |(_, outcome)| outcome.get().is_some()) {
            // If a durable state machine has failed, the visit halts the replica.
            self.replicas.touch(slot);
            let replica = &mut self.replicas[slot];
            if outcome.get() == Some(&true) {
                replica.raft.finish_freeing();
                self.snapshots.forget(replica.id);
                self.log.forget(replica.id);
            } else {
                undeleted.push_back((slot, now + self.config.election_timeout));
            }
            if let Some(durable) = &replica.durable {
                let disk = durable.worker.status().disk;
                self.snapshots.note_shared_bytes(replica.id, disk.shared_bytes);
            }
        }
    }
}
