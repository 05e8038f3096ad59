//! Safety invariants, checked after every event in a simulated cluster.
//!
//! A [`Checker`] observes the whole cluster: each core after each turn, each frame as it is sent,
//! the durable content of each disk, and each entry that a state machine applies. For each shard it
//! keeps all committed entries and all past leaders, and checks only new observations against them.
//! Logs are compared as hash chains, so one comparison covers all entries up to an index.
//!
//! | source | input | checks |
//! |---|---|---|
//! | [`Checker::after_turn`] | a core after a turn | leaders, logs, cursors, commits, windows, queues |
//! | [`Checker::sent`] | a frame as it is sent | votes and acknowledgements are durable before they are sent |
//! | [`DurableView`] | the durable bytes of a disk | hard states and logs as a power cut would leave them |
//! | [`Checker::applied`] | an entry and its reply | all replicas apply the same entries, in order |
//! | [`Checker::hook_called`] | a hook call | the hook runs on the leader, and not too early |
//! | [`Checker::digest`] | the state of a replica | equal logs give equal states |
//! | [`Checker::started`], [`Checker::stopped`], [`Checker::wiped`], [`Checker::damaged`] | node lifecycle | a restart recovers the durable state |
//!
//! Every function returns the first [`Violation`] it finds and never panics. The checker's state is
//! meaningless after a violation. [`Watch`] connects a checker to cores and state machines, whose
//! callbacks cannot return errors, and stores the violation.
//!
//! Wiping or damaging a disk breaks durability promises through no fault of the product, so the
//! node is then *excused*. The checker assumes that an excused node has all the data it promised,
//! and does not compare its promises with its disk.
//!
//! A replica may detect damage, at startup or later, only if its node is excused or has had disk
//! errors. It then starts over as if its disk had been wiped, but keeps its term, its vote and its
//! applied state.
//!
//! Client-visible behavior is checked separately, by `coracle_testkit::history`.

mod chain;
mod clocks;
mod contact;
mod durable;
mod frames;
mod image;
mod members;
mod replica;
mod shard;
mod violation;
mod watch;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub use chain::{Chain, Link, hash_bytes, hash_entry};
pub(crate) use clocks::Clocks;
pub use contact::Contact;
use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_engine::core::{CoreView, DELETED, Queues, REMOVED, ShardView};
use coracle_engine::limits::{FRAME_BYTES_MAX, LINK_RESERVE_BYTES, Limits, MEMORY_GROUP_BYTES_MAX};
use coracle_raft::membership::Configuration;
use coracle_raft::{HardState, Role, VotingStatus};
use coracle_shard::Apply;
use coracle_shard::machine::hook::HookCall;
pub use durable::{Change, DurableLog, DurableShard, DurableView, History};
pub use members::decides;
pub use replica::{Replica, Windows};
use shard::ShardTruth;
use violation::fail;
pub use violation::{Checked, Invariant, Violation};
pub use watch::Watch;

/// The error of the state machine of a created shard that is meant to fail.
pub(crate) const BAD_PARAMETERS: &str = "these parameters are meant to fail";

/// Returns false if `reason` says that a replica of a created shard does not run by design.
pub(crate) fn is_failure(reason: &str) -> bool {
    !(reason == DELETED || reason == REMOVED || reason.ends_with(BAD_PARAMETERS))
}

/// The invariant checker of a cluster. See the [module](self) documentation.
#[derive(Debug)]
pub struct Checker {
    shards: Vec<ShardTruth>,
    /// Number of cores of each node.
    nodes: BTreeMap<NodeId, u16>,
    disks: BTreeMap<(NodeId, CoreId), DurableLog>,
    excused: BTreeSet<NodeId>,
    ever_excused: bool,
    /// Nodes that have had disk errors. Their replicas may stay down until the node restarts.
    unsteady: BTreeSet<NodeId>,
    /// Nodes that have run a program whose state machines panic or reject snapshots.
    flawed: BTreeSet<NodeId>,
    /// Nodes that run an old release of the application.
    outdated: BTreeSet<NodeId>,
    /// Nodes whose disks were replaced by empty ones.
    wiped: BTreeSet<NodeId>,
    /// Cores that have not yet been within their disk budget since startup. They are exempt from
    /// the budget check, because opening a log may create a segment.
    started: BTreeSet<(NodeId, CoreId)>,
    /// The applied index of each durable state machine when its node last started.
    machines: BTreeMap<(NodeId, ShardId), LogIndex>,
    /// Number of replicas and frames checked.
    looks: u64,
}

impl Checker {
    /// Creates a checker for `shards` shards on `nodes`, each given with its number of cores. All
    /// shards start with the members of `initial`, and the other nodes join later.
    #[must_use]
    pub fn new(shards: u32, nodes: &[(NodeId, u16)], initial: &Configuration) -> Self {
        let joins = nodes.iter().map(|(node, _)| *node).filter(|node| !initial.is_member(*node));
        let truth = |_| ShardTruth::new(initial.clone(), joins.clone());
        Self {
            shards: (0..shards).map(truth).collect(),
            nodes: nodes.iter().copied().collect(),
            disks: BTreeMap::new(),
            excused: BTreeSet::new(),
            ever_excused: false,
            unsteady: BTreeSet::new(),
            flawed: BTreeSet::new(),
            outdated: BTreeSet::new(),
            wiped: BTreeSet::new(),
            started: BTreeSet::new(),
            machines: BTreeMap::new(),
            looks: 0,
        }
    }

    /// Returns the number of replicas and frames checked.
    #[must_use]
    pub fn looks(&self) -> u64 {
        self.looks
    }

    /// Returns the highest index ever committed in a shard.
    #[must_use]
    pub fn committed(&self, shard: ShardId) -> LogIndex {
        self.truth(shard).map_or(LogIndex(0), |truth| truth.committed.last())
    }

    /// Returns all observed leaders of a shard, with their terms.
    pub fn leaders(&self, shard: ShardId) -> impl Iterator<Item = (Term, NodeId)> {
        self.truth(shard).into_iter().flat_map(|truth| &truth.leaders).map(|(t, n)| (*t, *n))
    }

    /// Sets the disk of a core. Call this before the core first starts.
    pub fn set_disk(
        &mut self,
        node: NodeId,
        core: CoreId,
        log_id: [u8; 16],
        view: Option<Box<dyn DurableView>>,
    ) {
        self.disks.insert((node, core), DurableLog::new(node, log_id, view));
    }

    /// Records that a node's process started with `cores` cores.
    pub fn started(&mut self, node: NodeId, cores: u16) {
        self.nodes.insert(node, cores);
        self.started.extend((0..cores).map(|core| (node, CoreId(core))));
        self.stopped(node);
    }

    /// Records the applied index of a durable state machine whose node is starting. The replica
    /// knows that the entries up to there are committed, even if its log does not say so.
    pub(crate) fn machine_found(&mut self, node: NodeId, shard: ShardId, applied: LogIndex) {
        self.machines.insert((node, shard), applied);
    }

    /// Records that a node's process ended, for any reason.
    pub fn stopped(&mut self, node: NodeId) {
        self.outdated.remove(&node);
        for truth in &mut self.shards {
            truth.mirrors.remove(&node);
        }
    }

    /// Records that a node's disks were replaced by empty ones. Until its replicas are members
    /// again, they are assumed to have the data that they promised earlier. New promises are
    /// checked.
    pub fn wiped(&mut self, node: NodeId) {
        self.wiped.insert(node);
        self.excused.remove(&node);
        self.stopped(node);
        for truth in &mut self.shards {
            truth.lost.insert(node, truth.committed.last());
        }
        for (_, disk) in self.disks.iter_mut().filter(|((owner, _), _)| *owner == node) {
            disk.reset();
        }
    }

    /// Records that a node's disks return errors for a while. The stored data is intact.
    pub fn disk_error(&mut self, node: NodeId) {
        self.unsteady.insert(node);
    }

    /// Records that a node's state machines may panic or reject snapshots. This halts or suspends
    /// replicas, but does not damage them.
    pub fn flawed(&mut self, node: NodeId) {
        self.flawed.insert(node);
    }

    /// Records that a node's process runs an old release, so its replicas may be suspended.
    pub(crate) fn outdated(&mut self, node: NodeId) {
        self.outdated.insert(node);
    }

    /// Records that leaders may log outcomes.
    pub(crate) fn expect_outcomes(&mut self) {
        for truth in &mut self.shards {
            truth.has_outcomes = true;
        }
    }

    /// Records that a node's disks corrupted or lost durable data.
    pub fn damaged(&mut self, node: NodeId) {
        self.ever_excused = true;
        self.excused.insert(node);
    }

    /// Checks a core after a turn. The first call after [`Checker::started`] checks the recovered
    /// state.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn after_turn(&mut self, core: &CoreView<'_>) -> Checked {
        self.check_queues(core)?;
        check_memory(core).map_err(|violation| Box::new(violation.node(core.node)))?;
        self.check_disk(core).map_err(|violation| Box::new(violation.node(core.node)))?;
        // A peer may contradict its earlier vote or acknowledgement only if a disk was wiped or
        // damaged.
        if core.faults > 0 && !self.ever_excused {
            let seen = format!("{} contradictions", core.faults);
            let violation = Violation::new(Invariant::Contradiction, "none", seen);
            return fail(violation.node(core.node));
        }
        self.catch_up(core.node, core.core)?;
        let lost = core.lost.iter().map(|(shard, reason)| (*shard, reason.as_str()));
        let halted = core.shards().filter_map(|shard| Some((shard.id(), shard.halted()?)));
        let suspended = core.touched().filter_map(|shard| Some((shard.id(), shard.suspended()?)));
        let suspended = suspended.filter(|_| !self.outdated.contains(&core.node));
        if let Some((shard, reason)) =
            lost.chain(halted).chain(suspended).find(|(_, why)| is_failure(why))
            && !self.excused.contains(&core.node)
            && !self.unsteady.contains(&core.node)
            && !self.flawed.contains(&core.node)
        {
            let expected = "a replica whose disk was not damaged to take part";
            let violation = Violation::new(Invariant::TakesPart, expected, reason);
            return fail(violation.on(core.node, shard));
        }
        // On nodes with buggy state machines, check halted replicas too. A replica whose state
        // machine panicked has committed the offending entry, and may have announced the commit.
        let is_flawed = self.flawed.contains(&core.node);
        for replica in core.touched().filter(|replica| is_flawed || replica.halted().is_none()) {
            self.replica(core.node, &replica, core.failed)?;
        }
        Ok(())
    }

    /// Checks one replica after a turn. `failed` is true if its core's log has failed.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn replica(&mut self, node: NodeId, replica: &impl Replica, failed: bool) -> Checked {
        self.looks += 1;
        let id = replica.id();
        self.look(node, replica, failed).map_err(|violation| Box::new(violation.on_if(node, id)))
    }

    fn look(&mut self, node: NodeId, replica: &impl Replica, failed: bool) -> Checked {
        let id = replica.id();
        let Some(truth) = self.shards.get_mut(id.0 as usize) else { return Ok(()) };
        let first = !truth.mirrors.contains_key(&node);
        // Disk errors may have prevented the replica from reading its data.
        let explained = self.excused.contains(&node) || self.unsteady.contains(&node);
        if !explained && truth.is_newly_damaged(node, replica) {
            let expected = "a replica whose disk was not damaged to find its stored data";
            let seen = "it reports itself as damaged";
            return fail(Violation::new(Invariant::TakesPart, expected, seen));
        }
        let committed = truth.look(node, replica)?;
        if first {
            self.check_recovery(node, replica)?;
        }
        if let Some(term) = committed {
            let commit = replica.hard_state().commit;
            self.check_quorum(node, replica, commit)?;
            if let Some(truth) = self.shards.get_mut(id.0 as usize) {
                truth.extend(node, term, commit)?;
            }
        }
        if let Some(truth) = self.shards.get_mut(id.0 as usize) {
            truth.check_changes(node)?;
            truth.check_applied(node, id)?;
        }
        if replica.role() == Role::Leader {
            if failed && !self.flawed.contains(&node) {
                let expected = "a leader whose log has failed to step down";
                return fail(Violation::new(Invariant::CheckQuorum, expected, "it still leads"));
            }
            self.check_matched(node, replica)?;
            if let Some(truth) = self.shards.get_mut(id.0 as usize) {
                truth.check_rounds(node, replica)?;
                truth.remember_round(node, replica);
            }
        }
        // Skip the durability check if the core's log has failed, because such a core acknowledges
        // nothing more.
        if failed { Ok(()) } else { self.check_durable(node, replica) }
    }

    /// Checks an entry that a state machine has applied. Called before the turn ends.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn applied(&mut self, node: NodeId, entry: &Apply<'_>, reply: &[u8]) -> Checked {
        self.note_applied(node, entry, Some(hash_bytes(reply)))
    }

    /// Like [`Checker::applied`], for an entry applied through `apply_run`, which produces no
    /// reply.
    fn applied_in_run(&mut self, node: NodeId, entry: &Apply<'_>) -> Checked {
        self.note_applied(node, entry, None)
    }

    fn note_applied(&mut self, node: NodeId, entry: &Apply<'_>, reply: Option<u64>) -> Checked {
        let Some(truth) = self.shards.get_mut(entry.shard.0 as usize) else { return Ok(()) };
        let hash = hash_entry(coracle_raft::EntryKind::Normal, entry.payload);
        let place = (node, entry.index, entry.term);
        truth
            .note_applied(place, hash, reply)
            .map_err(|violation| Box::new(violation.on(node, entry.shard)))
    }

    /// Checks a call of a state machine's hook.
    ///
    /// # Errors
    /// Fails unless the replica leads and has applied an entry of its own term.
    pub fn hook_called(&mut self, node: NodeId, call: &HookCall) -> Checked {
        let Some(truth) = self.truth(call.shard) else { return Ok(()) };
        let mirror = truth.mirrors.get(&node);
        let leads = self.is_leading(node, call.shard, call.term);
        let applied = mirror.and_then(|mirror| mirror.log.at(mirror.applied));
        let seen = match (leads, applied) {
            (true, Some(link)) if link.term == call.term => return Ok(()),
            (true, _) => "it has not applied the first entry of its term",
            (false, _) => "it does not lead",
        };
        let expected = "a replica that leads, with everything of earlier terms applied";
        let violation = Violation::new(Invariant::HookCalled, expected, seen);
        fail(violation.on(node, call.shard).term(call.term))
    }

    /// Checks the hash of a replica's whole state after it has applied all entries up to `applied`.
    ///
    /// # Errors
    /// Fails if another replica had a different state at that index.
    pub fn digest(
        &mut self,
        node: NodeId,
        shard: ShardId,
        applied: LogIndex,
        digest: u64,
    ) -> Checked {
        let Some(truth) = self.shards.get_mut(shard.0 as usize) else { return Ok(()) };
        truth
            .note_digest(node, applied, digest)
            .map_err(|violation| Box::new(violation.on(node, shard)))
    }

    /// Checks a node's claim to have a snapshot at `index` or later.
    ///
    /// # Errors
    /// Fails if no such snapshot is on the node's disk.
    pub fn snapshot_told(&mut self, node: NodeId, shard: ShardId, index: LogIndex) -> Checked {
        let Some(disk) = self.on_disk(node, shard)? else { return Ok(()) };
        let newest = disk.snapshot.map_or(LogIndex(0), |(newest, _)| newest);
        if newest >= index || disk.was_freed_with(index) {
            return Ok(());
        }
        let (expected, seen) =
            (format!("a snapshot at {index} on disk"), format!("one at {newest}"));
        fail(Violation::new(Invariant::DurableSnapshot, expected, seen).on(node, shard))
    }

    /// Checks the state of a state machine after it has restored a snapshot.
    ///
    /// # Errors
    /// Fails if no replica ever had this state.
    pub fn restored(&mut self, node: NodeId, shard: ShardId, digest: u64) -> Checked {
        let Some(truth) = self.truth(shard) else { return Ok(()) };
        truth.check_restored(digest).map_err(|violation| Box::new(violation.on(node, shard)))
    }

    /// Checks the sessions of a replica in memory against those of the others.
    fn sessions(&mut self, node: NodeId, replica: ShardView<'_>) -> Checked {
        let Some(truth) = self.shards.get_mut(replica.id().0 as usize) else { return Ok(()) };
        let Some(encoded) = replica.encode_sessions() else { return Ok(()) };
        truth
            .note_sessions(node, replica.applied(), hash_bytes(&encoded))
            .map_err(|violation| Box::new(violation.on(node, replica.id())))
    }

    /// Records that the entry at `index` is a step of a typed machine.
    fn stepped(&mut self, shard: ShardId, index: LogIndex) {
        if let Some(truth) = self.shards.get_mut(shard.0 as usize) {
            truth.steps.insert(index);
        }
    }

    /// Records the state of a machine that was restored and then migrated.
    fn migrated(&mut self, shard: ShardId, digest: u64) {
        if let Some(truth) = self.shards.get_mut(shard.0 as usize) {
            truth.migrated.push(digest);
        }
    }

    /// Checks the state of a replica that has restored a snapshot and is about to apply `next`.
    ///
    /// # Errors
    /// Fails if another replica had a different state at that point.
    pub fn digest_before(
        &mut self,
        node: NodeId,
        shard: ShardId,
        next: LogIndex,
        digest: u64,
    ) -> Checked {
        let Some(truth) = self.truth(shard) else { return Ok(()) };
        let applied = truth.applied_before(next);
        self.digest(node, shard, applied, digest)
    }

    fn truth(&self, shard: ShardId) -> Option<&ShardTruth> {
        self.shards.get(shard.0 as usize)
    }

    /// Returns the core that hosts a shard on a node.
    fn place(&self, node: NodeId, shard: ShardId) -> Option<(NodeId, CoreId)> {
        let cores = *self.nodes.get(&node)?;
        let shards = u32::try_from(self.shards.len()).unwrap_or(u32::MAX);
        (shard.0 < shards && cores > 0).then(|| (node, CoreId::hosting(shard, shards, cores)))
    }

    fn catch_up(&mut self, node: NodeId, core: CoreId) -> Checked {
        if self.excused.contains(&node) {
            return Ok(());
        }
        let shards = &self.shards;
        let history = |shard: ShardId, index: LogIndex, term: Term| {
            let none = Chain::default();
            let committed = shards.get(shard.0 as usize).map_or(&none, |truth| &truth.committed);
            replica::history(committed, index, term)
        };
        self.disks.get_mut(&(node, core)).map_or(Ok(()), |disk| disk.catch_up(&history))
    }

    /// Returns a shard's current durable state on a node, or `None` if the node has no registered
    /// disk or is excused from disk checks after a wipe or damage.
    fn on_disk(&mut self, node: NodeId, shard: ShardId) -> Checked<Option<&DurableShard>> {
        let Some(place) = self.place(node, shard) else { return Ok(None) };
        self.catch_up(node, place.1)?;
        if self.excused.contains(&node) {
            return Ok(None);
        }
        let Some(disk) = self.disks.get_mut(&place) else { return Ok(None) };
        Ok(Some(disk.shard_mut(shard)))
    }

    /// Like `on_disk`, for data that other replicas rely on. A replica that lost its data or
    /// discarded it as damaged is assumed to still have it until the replica is a member again.
    fn on_disk_of_member(
        &mut self,
        node: NodeId,
        shard: ShardId,
    ) -> Checked<Option<&DurableShard>> {
        let wiped = self.wiped.contains(&node);
        Ok(self
            .on_disk(node, shard)?
            .filter(|disk| !(wiped || disk.is_returning()) || disk.is_member()))
    }

    /// Returns true if all replicas of a node have been observed since its process started.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.shards.iter().all(|truth| truth.mirrors.contains_key(&node))
    }

    /// Returns true if a node is durably a full member of a shard.
    #[must_use]
    pub fn is_settled(&self, node: NodeId, shard: ShardId) -> bool {
        let mirror = self.truth(shard).and_then(|truth| truth.mirrors.get(&node));
        // The replica may have detected damage that is not yet recorded on disk.
        let returns =
            mirror.is_some_and(|mirror| mirror.state.voting_status() != VotingStatus::Member);
        !returns && self.stored(node, shard).is_some_and(DurableShard::is_member)
    }

    /// Returns true if a node's current disk holds state for every shard, so that the node would
    /// not bootstrap a cluster.
    #[must_use]
    pub fn has_stored_all(&self, node: NodeId) -> bool {
        let shards = (0..self.shards.len() as u32).map(ShardId);
        shards.into_iter().all(|id| self.stored(node, id).is_some_and(DurableShard::is_written))
    }

    fn stored(&self, node: NodeId, shard: ShardId) -> Option<&DurableShard> {
        self.disks.get(&self.place(node, shard)?)?.shard(shard)
    }

    /// Returns the newest committed configuration of a shard.
    #[must_use]
    pub fn configuration(&self, shard: ShardId) -> Configuration {
        self.truth(shard).map_or_else(Configuration::default, |t| t.members.committed().clone())
    }

    /// Returns the newest committed configuration, and all configurations that may still commit.
    #[must_use]
    pub fn possible_configurations(&self, shard: ShardId) -> Vec<Configuration> {
        self.truth(shard)
            .map_or_else(Vec::new, |truth| truth.members.possible(truth.committed.last()))
    }

    /// Checks that a newly started replica's state matches its disk.
    fn check_recovery(&mut self, node: NodeId, replica: &impl Replica) -> Checked {
        let id = replica.id();
        let log = match self.truth(id).and_then(|truth| truth.mirrors.get(&node)) {
            Some(mirror) => mirror.log.clone(),
            None => return Ok(()),
        };
        let state = replica.hard_state();
        let applied = self.machines.get(&(node, id)).copied().unwrap_or_default();
        let Some(disk) = self.on_disk(node, id)? else { return Ok(()) };
        let mut stored = disk.recovered();
        stored.commit = stored.commit.max(applied.min(state.commit).min(disk.log().last()));
        if replica.is_damaged() {
            return check_promised(stored, state);
        }
        if stored != state && disk.readmitted(node, stored) != Some(state) {
            let (expected, seen) = (format!("{stored:?}, as on disk"), format!("{state:?}"));
            return fail(Violation::new(Invariant::Recovery, expected, seen).term(state.term));
        }
        let disk = disk.log();
        let last = disk.last().max(log.last());
        if disk.agrees(&log, last) {
            return Ok(());
        }
        let shorter = disk.last().min(log.last()).next();
        let at = disk.difference(&log).unwrap_or(shorter);
        let expected = format!("{}, as on disk", disk.describe(at));
        let violation = Violation::new(Invariant::Recovery, expected, log.describe(at));
        fail(violation.term(state.term).index(at))
    }

    /// Checks that the entries a leader counts as acknowledged are on the follower's disk, unless
    /// the follower has reached a later term.
    fn check_matched(&mut self, node: NodeId, replica: &impl Replica) -> Checked {
        let (id, term) = (replica.id(), replica.hard_state().term);
        for follower in replica.followers() {
            let Some(truth) = self.shards.get_mut(id.0 as usize) else { return Ok(()) };
            let now = (term, follower.matched);
            if truth.matched.insert((node, follower.id), now) == Some(now) {
                continue;
            }
            let acknowledged = truth.acknowledged.get(&(node, follower.id)).copied();
            if follower.matched > LogIndex(0) && acknowledged < Some(now) {
                let expected = format!("an acknowledgement of node {} in this term", follower.id);
                let seen = acknowledged.map_or_else(
                    || "none".to_owned(),
                    |(term, index)| format!("one up to {index} in term {term}"),
                );
                let violation = Violation::new(Invariant::Matched, expected, seen);
                return fail(violation.term(term).index(follower.matched));
            }
            let Some(wanted) = self.link(node, id, follower.matched) else { continue };
            let Some(disk) = self.on_disk_of_member(follower.id, id)? else { continue };
            let same = disk.has(follower.matched, wanted) || disk.had(follower.matched, wanted);
            if same || disk.hard_state.term > term {
                continue;
            }
            let expected =
                format!("the leader's log up to here on the disk of node {}", follower.id);
            let seen = disk.log().describe(follower.matched);
            let violation = Violation::new(Invariant::Matched, expected, seen);
            return fail(violation.term(term).index(follower.matched));
        }
        Ok(())
    }

    /// Checks that the entries a leader commits are on the disks of a majority.
    fn check_quorum(&mut self, node: NodeId, replica: &impl Replica, commit: LogIndex) -> Checked {
        let id = replica.id();
        let Some(wanted) = self.link(node, id, commit) else { return Ok(()) };
        let mirror = self.truth(id).and_then(|truth| truth.mirrors.get(&node));
        let configurations = mirror.map_or_else(Vec::new, |mirror| mirror.configurations.clone());
        let voters: BTreeSet<NodeId> =
            configurations.iter().flat_map(|own| own.voters().iter().collect::<Vec<_>>()).collect();
        let (mut have, mut lacking) = (BTreeSet::new(), Vec::new());
        for voter in voters {
            match self.on_disk_of_member(voter, id)? {
                Some(disk) if disk.log().at(commit).is_none_or(|link| link.chain != wanted) => {
                    lacking.push(format!("node {voter} has {}", disk.log().describe(commit)));
                }
                // Count the voter if it has the entry, or if its disk cannot be checked.
                _ => drop(have.insert(voter)),
            }
        }
        if configurations.iter().any(|own| decides(own, |voter| have.contains(&voter))) {
            return Ok(());
        }
        let all: Vec<String> = configurations.iter().map(Configuration::to_string).collect();
        let expected = format!("the entry on the disks of a quorum of {}", all.join(" or "));
        let seen = format!("it is on those of {have:?}; {}", lacking.join(", "));
        let violation = Violation::new(Invariant::CommitQuorum, expected, seen);
        fail(violation.term(replica.hard_state().term).index(commit))
    }

    /// Checks that the state a replica considers durable is on its disk.
    fn check_durable(&mut self, node: NodeId, replica: &impl Replica) -> Checked {
        let (id, durable, term) = (replica.id(), replica.durable(), replica.durable_term());
        let Some(wanted) = self.link(node, id, durable) else { return Ok(()) };
        let Some(disk) = self.on_disk(node, id)? else { return Ok(()) };
        if !disk.has(durable, wanted) {
            let expected = "the log up to here on disk";
            let seen = disk.log().describe(durable);
            let violation = Violation::new(Invariant::DurableCursor, expected, seen);
            return fail(violation.term(replica.hard_state().term).index(durable));
        }
        if disk.hard_state.term < term {
            let expected = format!("term {term} on disk");
            let seen = format!("term {}", disk.hard_state.term);
            return fail(Violation::new(Invariant::DurableCursor, expected, seen).term(term));
        }
        Ok(())
    }

    /// Returns the chain hash of a replica's log at `index`.
    fn link(&self, node: NodeId, shard: ShardId, index: LogIndex) -> Option<u64> {
        let mirror = self.truth(shard)?.mirrors.get(&node)?;
        mirror.log.at(index).map(|link| link.chain)
    }

    /// Returns true if `node` was observed as the leader of `term`.
    fn leads(&self, node: NodeId, shard: ShardId, term: Term) -> bool {
        self.truth(shard).is_some_and(|truth| truth.leaders.get(&term) == Some(&node))
    }

    /// Returns true if `node` was still leading in `term` when last observed.
    fn is_leading(&self, node: NodeId, shard: ShardId, term: Term) -> bool {
        let mirror = self.truth(shard).and_then(|truth| truth.mirrors.get(&node));
        mirror.is_some_and(|mirror| mirror.role == Role::Leader && mirror.state.term == term)
    }

    /// Checks that the log and snapshots together fit the disk budget.
    fn check_disk(&mut self, core: &CoreView<'_>) -> Checked {
        let (bytes, budget) = core.disk;
        let place = (core.node, core.core);
        if budget == 0 || bytes <= budget {
            self.started.remove(&place);
        } else if !self.started.contains(&place) {
            let expected = format!("at most {budget}");
            let seen = format!("{bytes} bytes on the disk of core {}", core.core);
            return fail(Violation::new(Invariant::Limits, expected, seen));
        }
        Ok(())
    }

    fn check_queues(&self, core: &CoreView<'_>) -> Checked {
        let over = |violation: Box<Violation>| Box::new(violation.node(core.node));
        check_bounds(&core.queues, core.limits, core.shards().count()).map_err(over)?;
        for shard in core.touched() {
            let (queries, most) = (shard.queries(), core.limits.queries_per_shard_max);
            if queries > most {
                let seen = format!("{queries} queries wait");
                let violation = Violation::new(Invariant::Limits, format!("at most {most}"), seen);
                return fail(violation.on(core.node, shard.id()));
            }
        }
        Ok(())
    }

    /// Returns true if a shard currently has a leader.
    #[must_use]
    pub fn has_leader(&self, shard: ShardId) -> bool {
        self.truth(shard).is_some_and(|t| t.mirrors.values().any(|m| m.role == Role::Leader))
    }
}

/// Checks that a damaged replica kept its term and vote. It may also be in a later term, taken from
/// its snapshot.
fn check_promised(stored: HardState, state: HardState) -> Checked {
    let kept = (stored.term, stored.vote) == (state.term, state.vote);
    if kept || stored.term < state.term {
        return Ok(());
    }
    let expected = format!("term {} and vote {:?}, as on disk", stored.term, stored.vote);
    let seen = format!("term {} and vote {:?}", state.term, state.vote);
    fail(Violation::new(Invariant::Recovery, expected, seen).term(state.term))
}

/// Checks the memory budget. Every entry in memory must be counted against the budget unless it is
/// pending: not yet durable, or uncommitted on a leader. Counted entries may exceed the budget only
/// by the pending entries plus one group of entries, because entries are evicted in groups.
fn check_memory(core: &CoreView<'_>) -> Checked {
    let (counted, budget) = core.memory;
    let held = core.shards().map(|shard| shard.raft().log().memory_bytes() as u64).sum::<u64>();
    if held.max(counted) <= budget || core.failed {
        return Ok(());
    }
    let needed = |shard: coracle_engine::core::ShardView<'_>| {
        let (raft, log) = (shard.raft(), shard.raft().log());
        let leads = raft.role() == Role::Leader;
        let settled = if leads { log.durable().min(log.committed()) } else { log.durable() };
        let rest = log.runs(settled.next().max(log.first_in_memory()), log.last_index());
        rest.map(|run| run.cost() as u64).sum::<u64>()
    };
    let needed = core.shards().map(needed).sum::<u64>();
    let over = |what: &str, bytes: u64, most: u64| {
        let seen = format!("{bytes} bytes of entries {what}");
        fail(Violation::new(Invariant::Limits, format!("at most {most}"), seen))
    };
    if held > counted + needed {
        return over("in memory", held, counted + needed);
    }
    let most = budget + needed + MEMORY_GROUP_BYTES_MAX;
    if counted > most { over("counted", counted, most) } else { Ok(()) }
}

/// Checks the queues of a core with `shards` shards against its limits.
fn check_bounds(queues: &Queues, limits: &Limits, shards: usize) -> Checked {
    let bounds = [
        ("requests", queues.requests, limits.requests_per_core_max),
        ("bytes of requests", queues.request_bytes, limits.request_bytes_per_core_max),
        ("messages", queues.frames, limits.frames_queued_max),
        ("bytes of messages", queues.frame_bytes, limits.frame_bytes_queued_max + FRAME_BYTES_MAX),
        // A link's send buffer may exceed its limit by the message that fills it, plus a reserve
        // for messages without entries.
        (
            "bytes of a link",
            queues.link_bytes_max,
            limits.link_buffer_bytes_max + LINK_RESERVE_BYTES + FRAME_BYTES_MAX,
        ),
        // Record groups that the log refused are queued for a retry. Each shard may queue two
        // beyond the limit: one from the turn in which the limit was reached, and one from a
        // finished snapshot, which may be needed to free log space.
        ("refused groups", queues.groups_refused, limits.groups_refused_max + 2 * shards),
    ];
    match bounds.into_iter().find(|(_, value, most)| value > most) {
        None => Ok(()),
        Some((name, value, most)) => {
            let seen = format!("{value} {name} wait in a core");
            fail(Violation::new(Invariant::Limits, format!("at most {most}"), seen))
        }
    }
}
