//! Feeds the checks with every turn of every core, every frame sent, every entry applied and every
//! disk.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use coracle_base::{CoreId, LogIndex, NodeId, ShardId};
use coracle_engine::core::{CoreView, Observer};
use coracle_engine::transport::wire::Frame;
use coracle_raft::Role;
use coracle_raft::membership::Configuration;
use coracle_shard::StateMachine;
use coracle_wal::follow::DurableFiles;

use super::checks::{Change, Checker, Clocks, Contact, DurableView, Violation, Watch, is_failure};
use super::disk::{DurableChange, SimDevice, SimDisk};
use super::net::{HostId, Net, NumberedAppends};
use super::program::REFUSAL;
use super::releases::{Program, Rollout};
use super::settings::{Settings, one_of};
use super::world::World;

/// All checks of a run. Clones share the same state.
#[derive(Clone)]
pub struct Checks(Rc<Inner>);

struct Inner {
    world: World,
    watch: Watch,
    shards: u32,
    progress: RefCell<Progress>,
    contact: RefCell<Contact>,
    clocks: Rc<Clocks>,
    appends: RefCell<NumberedAppends>,
    rollout: OnceCell<Rc<Rollout>>,
}

/// The progress of the replicas, for the checks at the end of a run.
#[derive(Default)]
struct Progress {
    /// The applied index of each replica.
    applied: BTreeMap<(NodeId, ShardId), LogIndex>,
    /// The replicas that were suspended after their last turn.
    suspended: BTreeSet<(NodeId, ShardId)>,
    /// The replicas that have entries or a snapshot.
    holders: BTreeSet<(NodeId, ShardId)>,
    /// Whether each node has had a core's log fail since the last query.
    failed: BTreeMap<NodeId, bool>,
    /// The size in bytes of each core's directory, and the budget that it must eventually fit.
    disk: BTreeMap<(NodeId, CoreId), (u64, u64)>,
    /// The nodes from which a replica has backed off, because they kept failing.
    backed_off: BTreeSet<NodeId>,
}

/// Returns the ID of a core's log.
#[must_use]
pub fn log_id(node: NodeId, core: CoreId) -> [u8; 16] {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&node.0.to_le_bytes());
    id[8..10].copy_from_slice(&core.0.to_le_bytes());
    id
}

/// Returns the host of a node.
#[must_use]
pub fn host_of(node: NodeId) -> HostId {
    HostId(node.0 as u16)
}

impl Checks {
    /// Creates the checks of a run.
    pub fn new(world: &World, settings: &Settings, devices: &[SimDevice]) -> Self {
        let ids = (1..).map(NodeId);
        let nodes: Vec<(NodeId, u16)> = ids.zip(settings.cores.iter().copied()).collect();
        let initial = settings.initial_configuration();
        let mut checker = Checker::new(settings.shards, &nodes, &initial);
        for ((node, cores), device) in nodes.iter().zip(devices) {
            for core in (0..*cores).map(CoreId) {
                let disk =
                    Durable { disk: device.disk(core.0.into()), changes: RefCell::default() };
                checker.set_disk(*node, core, log_id(*node, core), Some(Box::new(disk)));
            }
        }
        let watch = Watch::new(checker, settings.tiers.chunk_bytes);
        let clocks = Rc::new(Clocks::new(world));
        watch.check_hooks_with(&clocks);
        let mut rng = world.rng_for("whole runs");
        let share = one_of(&mut rng, &[0.0, 0.5, 0.5, 1.0]);
        nodes.iter().filter(|_| rng.f64() < share).for_each(|(node, _)| watch.pass_runs(*node));
        Self(Rc::new(Inner {
            world: world.clone(),
            watch,
            clocks,
            shards: settings.shards,
            progress: RefCell::default(),
            rollout: OnceCell::new(),
            appends: RefCell::default(),
            contact: RefCell::new(Contact::new(settings.election_timeout())),
        }))
    }

    /// Lets `rollout` choose and check the programs of all processes. Call it before any starts.
    pub(crate) fn follow(&self, rollout: &Rc<Rollout>) {
        self.0.rollout.get_or_init(|| rollout.clone());
    }

    /// Returns the releases of the run, if it has several.
    pub(crate) fn rollout(&self) -> Option<Rc<Rollout>> {
        self.0.rollout.get().cloned()
    }

    /// Returns the first violation, if any.
    pub fn violation(&self) -> Option<Violation> {
        if self.0.watch.is_violated() { self.0.watch.violation() } else { None }
    }

    /// Records that a node's process started.
    pub fn started(&self, node: NodeId, cores: u16) {
        self.0.watch.checker_mut().started(node, cores);
        if self.rollout().is_some_and(|rollout| rollout.start(node) < Program::NEWEST) {
            self.0.watch.checker_mut().outdated(node);
        }
        self.0.contact.borrow_mut().resumed(node);
        let mut progress = self.0.progress.borrow_mut();
        progress.failed.insert(node, false);
        progress.disk.retain(|(of, _), _| *of != node);
        progress.applied.retain(|(of, _), _| *of != node);
    }

    /// Records the applied index of a durable state machine whose node is starting.
    pub fn machine_found(&self, node: NodeId, shard: ShardId, applied: LogIndex) {
        self.0.watch.checker_mut().machine_found(node, shard, applied);
    }

    /// Records that a node's process resumed after a pause.
    pub fn resumed(&self, node: NodeId) {
        let mut contact = self.0.contact.borrow_mut();
        contact.resumed(node);
        contact.note_delay(node, self.0.world.now());
    }

    /// Records that a node's process ended.
    pub fn ended(&self, node: NodeId) {
        self.0.watch.checker_mut().stopped(node);
        self.rollout().inspect(|rollout| rollout.end(node));
    }

    /// Records that a node's disks were replaced by empty ones.
    pub fn wiped(&self, node: NodeId) {
        self.0.watch.checker_mut().wiped(node);
    }

    /// Checks a snapshot that a node has reported to an operator.
    pub fn snapshot_told(&self, node: NodeId, shard: ShardId, index: LogIndex) {
        let found = self.0.watch.checker_mut().snapshot_told(node, shard, index);
        self.0.watch.keep(found);
    }

    /// Returns the highest index ever committed in a shard.
    pub fn committed(&self, shard: ShardId) -> LogIndex {
        self.0.watch.checker().committed(shard)
    }

    /// Returns true if a node is durably a full member of a shard.
    pub fn is_settled(&self, node: NodeId, shard: ShardId) -> bool {
        self.0.watch.checker().is_settled(node, shard)
    }

    /// Returns true if a node's current disk holds state for every shard.
    pub fn has_stored_all(&self, node: NodeId) -> bool {
        self.0.watch.checker().has_stored_all(node)
    }

    /// Returns the leader of the latest term in which a shard has had one.
    pub fn last_leader(&self, shard: ShardId) -> Option<NodeId> {
        self.0.watch.checker().leaders(shard).last().map(|(_, leader)| leader)
    }

    /// Returns the newest committed configuration of a shard.
    pub fn configuration(&self, shard: ShardId) -> Configuration {
        self.0.watch.checker().configuration(shard)
    }

    /// Returns the newest committed configuration, and all configurations that may still commit.
    pub fn possible_configurations(&self, shard: ShardId) -> Vec<Configuration> {
        self.0.watch.checker().possible_configurations(shard)
    }

    /// Returns true if all replicas of a node have been observed since its process started.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.0.watch.checker().is_up(node)
    }

    /// Records that a node's disks return errors.
    pub fn disk_error(&self, node: NodeId) {
        self.0.watch.checker_mut().disk_error(node);
    }

    /// Records that a node's clock jumps, or changes its rate.
    pub fn clock_fault(&self, node: NodeId) {
        self.0.clocks.note_fault(node);
    }

    /// Records that a node runs a flawed program, so its replicas may halt.
    pub fn flawed(&self, node: NodeId) {
        self.0.watch.checker_mut().flawed(node);
    }

    /// Records that leaders may log outcomes.
    #[cfg(feature = "server")]
    pub fn expect_outcomes(&self) {
        self.0.watch.checker_mut().expect_outcomes();
    }

    /// Records that a node's disk was damaged.
    pub fn damaged(&self, node: NodeId) {
        self.0.watch.checker_mut().damaged(node);
    }

    /// Returns true if the log of one of this node's cores has failed since the last call.
    pub fn take_storage_failure(&self, node: NodeId) -> bool {
        self.0.progress.borrow_mut().failed.insert(node, false).unwrap_or(false)
    }

    /// Returns an observer for the turns of a core.
    pub fn observer(&self) -> Box<dyn Observer> {
        Box::new(Turns {
            checks: self.clone(),
            watch: self.0.watch.observer(),
            failed: false,
            started_at: BTreeMap::new(),
        })
    }

    /// Checks all frames sent on a network.
    pub fn tap(&self, net: &Net) {
        let inner = self.0.clone();
        net.set_tap(Rc::new(move |sent| {
            let (from, to) = (NodeId(sent.from.0.into()), NodeId(sent.to.0.into()));
            // An undecodable frame is a failure, because it would bypass all frame checks.
            let messages =
                sent.expanded(&mut inner.appends.borrow_mut()).unwrap_or_else(|problem| {
                    panic!("node {from} sends an unreadable frame to node {to}: {problem}")
                });
            for (shard, message) in messages {
                inner.watch.keep(inner.clocks.sent(from, shard, &message));
                inner.watch.sent(from, to, &Frame::Raft { shard, message });
            }
        }));
    }

    /// Records all frames that arrive on a network.
    pub fn tap_arrivals(&self, net: &Net) {
        let inner = self.0.clone();
        net.set_arrival_tap(Rc::new(move |frame| {
            let (from, to) = (NodeId(frame.from.0.into()), NodeId(frame.to.0.into()));
            let now = inner.world.now();
            if frame.is_node_heartbeat() {
                inner.contact.borrow_mut().note_heartbeat(from, to, now);
            }
            // Frames corrupted by the network are skipped, because their receivers reject them too.
            let messages = frame.expanded(&mut inner.appends.borrow_mut());
            for (shard, _) in messages.unwrap_or_default() {
                inner.contact.borrow_mut().heard(from, to, shard, now);
            }
        }));
    }

    /// Wraps a state machine so that it reports the entries that it applies.
    pub fn machine(
        &self,
        node: NodeId,
        shard: ShardId,
        machine: Box<dyn StateMachine>,
    ) -> Box<dyn StateMachine> {
        self.0.watch.machine(node, shard, machine)
    }

    /// Returns true if the cores of `node` may replace the state machines of removed replicas. The
    /// other nodes free such replicas when they stop.
    pub fn replaces_machines(&self, node: NodeId) -> bool {
        !self.0.world.seed().wrapping_add(node.0).is_multiple_of(5)
    }

    /// Returns true if a replica has backed off from `node` at any time in the run.
    pub fn was_backed_off(&self, node: NodeId) -> bool {
        self.0.progress.borrow().backed_off.contains(&node)
    }

    /// Returns the commit index of each shard.
    pub fn commits(&self) -> Vec<LogIndex> {
        let checker = self.0.watch.checker();
        (0..self.0.shards).map(|shard| checker.committed(ShardId(shard))).collect()
    }

    /// Returns true if, in every shard, the members among `nodes` are full members and have applied
    /// up to `commits`, the others are freed, and no membership change is half done. The target is fixed in advance
    /// because hooks may propose continuously. Equality of the applied entries is checked
    /// separately, for each entry.
    pub fn have_converged(&self, nodes: &[NodeId], commits: &[LogIndex]) -> bool {
        let progress = self.0.progress.borrow();
        let checker = self.0.watch.checker();
        let fits = |(place, (bytes, most)): (&(NodeId, CoreId), &(u64, u64))| {
            bytes <= most || !nodes.contains(&place.0)
        };
        progress.disk.iter().all(fits)
            && (0..self.0.shards).map(ShardId).zip(commits).all(|(shard, commit)| {
                let members = checker.configuration(shard);
                let has_all = |node: &&NodeId| {
                    progress.applied.get(&(**node, shard)) >= Some(commit)
                        && !progress.suspended.contains(&(**node, shard))
                        && checker.is_settled(**node, shard)
                };
                let is_done = |node: &NodeId| match members.is_member(*node) {
                    true => has_all(&node),
                    false => {
                        !progress.holders.contains(&(*node, shard))
                            || !self.replaces_machines(*node)
                    }
                };
                !members.auto_leave() && nodes.iter().all(is_done)
            })
    }

    /// Returns the node with the lowest applied index of a shard in its current process.
    pub fn behind_in(&self, shard: ShardId) -> Option<NodeId> {
        let progress = self.0.progress.borrow();
        let of_shard = progress.applied.iter().filter(|((_, id), _)| *id == shard);
        of_shard.min_by_key(|(_, applied)| **applied).map(|((node, _), _)| *node)
    }

    /// Describes the progress of the replicas for error messages.
    pub fn describe(&self) -> String {
        let progress = self.0.progress.borrow();
        let shards = (0..self.0.shards).map(ShardId).map(|shard| {
            let of_shard = progress.applied.iter().filter(|((_, id), _)| *id == shard);
            let applied: Vec<String> =
                of_shard.map(|((node, _), index)| format!("node {node}: {index}")).collect();
            let checker = self.0.watch.checker();
            let (commit, members) = (checker.committed(shard), checker.configuration(shard));
            format!(
                "shard {shard} ({members}) has committed {commit} and applied {}",
                applied.join(", ")
            )
        });
        let over = progress.disk.iter().filter(|(_, (bytes, most))| bytes > most);
        let over = over.map(|((node, core), (bytes, most))| {
            format!("core {core} of node {node} takes {bytes} bytes of disk, {most} allowed")
        });
        shards.chain(over).collect::<Vec<_>>().join("; ")
    }
}

struct Turns {
    checks: Checks,
    watch: Box<dyn Observer>,
    failed: bool,
    /// The applied index of each replica when the core started.
    started_at: BTreeMap<ShardId, LogIndex>,
}

impl Observer for Turns {
    fn after_turn(&mut self, core: &CoreView<'_>) {
        let mut progress = self.checks.0.progress.borrow_mut();
        let down = core.failed || core.lost.values().any(|why| is_failure(why));
        let down = down || core.shards().any(|shard| shard.halted().is_some_and(is_failure));
        // A replica that rejects the leader's snapshot must recover without a restart.
        let mut rejects_own_snapshot = false;
        for shard in core.touched() {
            let start = *self.started_at.entry(shard.id()).or_insert(shard.applied());
            rejects_own_snapshot |= start == shard.applied()
                && shard.suspended().is_some_and(|why| why.contains(REFUSAL));
        }
        if (down || rejects_own_snapshot) && !std::mem::replace(&mut self.failed, true) {
            progress.failed.insert(core.node, true);
        }
        if let (bytes, most @ 1..) = core.disk {
            progress.disk.insert((core.node, core.core), (bytes, most));
        }
        for shard in core.touched() {
            if shard.raft().is_only_voter() {
                self.checks.0.clocks.note_only_voter(core.node);
            }
            progress.backed_off.extend(shard.raft().backed_off_peers());
            let place = (core.node, shard.id());
            match shard.suspended() {
                Some(_) => progress.suspended.insert(place),
                None => progress.suspended.remove(&place),
            };
            self.checks.0.rollout.get().inspect(|rollout| rollout.after_turn(core.node, shard));
            match shard.raft().last_index() {
                LogIndex(0) => progress.holders.remove(&place),
                _ => progress.holders.insert(place),
            };
            if progress.applied.insert(place, shard.applied()) != Some(shard.applied()) {
                self.checks
                    .0
                    .world
                    .trace(core.node.0 << 32 | u64::from(shard.id().0), shard.applied().0);
            }
        }
        drop(progress);
        let now = self.checks.0.world.now();
        for shard in core.touched().filter(|shard| shard.id().is_fixed()) {
            let (raft, place) = (shard.raft(), (core.node, shard.id()));
            let mut contact = self.checks.0.contact.borrow_mut();
            // Check halted replicas too, because one may halt in the turn in which it becomes a
            // candidate.
            let mut found = contact.term(place.0, place.1, raft.hard_state());
            if shard.halted().is_none() {
                let leads = raft.role() == Role::Leader;
                found = found.and_then(|()| contact.look(place, leads, raft.configuration(), now));
            }
            self.checks.0.watch.keep(found);
        }
        self.watch.after_turn(core);
    }
}

/// The checks' view of a simulated disk's durable state.
struct Durable {
    disk: SimDisk,
    changes: RefCell<Vec<DurableChange>>,
}

impl DurableFiles for Durable {
    fn files(&self) -> Vec<(String, u32)> {
        self.disk.durable_files().into_iter().map(|(name, file, _)| (name, file)).collect()
    }

    fn read(&self, file: u32, position: u64, buf: &mut [u8]) -> usize {
        self.disk.read_durable(file, position, buf)
    }
}

impl DurableView for Durable {
    fn version(&self) -> u64 {
        self.disk.durable_version()
    }

    fn take_changes(&self) -> Option<Change> {
        let mut changes = self.changes.borrow_mut();
        self.disk.drain_durable(&mut changes);
        let names =
            |change: &DurableChange| matches!(change, DurableChange::Names | DurableChange::Reset);
        let change = if changes.iter().any(names) {
            Some(Change::Names)
        } else {
            (!changes.is_empty()).then_some(Change::Bytes)
        };
        changes.clear();
        change
    }
}
