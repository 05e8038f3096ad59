//! The nodes of a simulated cluster: starting, stopping, crashing and restarting them, and
//! injecting faults.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{CoreId, LogIndex, NodeId, ShardId};
use coracle_engine::core::{
    Blueprint, CheckedOpenError, Core, CoreConfig, CoreHandle, CreatedShards, Mailbox,
    MembershipEvents, MembershipQueue, Observer, OpenError, RemoteCore, ScrubProgress,
};
use coracle_engine::transport::members::MembershipService;
use coracle_shard::MemoryLimit;
use fastrand::Rng;

use super::clock::HostClock;
use super::disk::{SimDevice, SimDisk};
use super::durable_model::{Host, INJECTED};
use super::env::SimEnv;
use super::machines::Machines;
use super::members::{self, Beginning, PEER_PORT};
use super::net::Net;
use super::settings::Settings;
use super::watch::{Checks, host_of, log_id};
use super::world::{ProcessId, World};

/// The process for all tasks that do not belong to a node.
pub const CLIENTS: ProcessId = ProcessId(0);

const SCRUB_BYTES_PER_S: u64 = 4 << 20;

/// Returns the process ID for an incarnation of a node. Incarnations count from 1.
fn process_id(at: usize, incarnation: u32) -> ProcessId {
    ProcessId((at as u32 + 1) << 20 | incarnation)
}

/// The state of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// No process is running.
    Down,
    /// The process is running, but some cores may still be opening their logs.
    Up,
    /// The process was asked to stop.
    Stopping,
    /// The node is permanently out, because it refuses to start or has lost its disk.
    Lost(String),
}

/// Status reported by the tasks of one process.
#[derive(Default)]
struct Report {
    handles: RefCell<Vec<Option<CoreHandle>>>,
    /// Number of cores that have shut down cleanly.
    ended: Cell<usize>,
    /// Why a core could not start.
    refused: RefCell<Option<Refusal>>,
}

/// Why a process could not start.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// The error message.
    pub text: String,
    /// Whether the cause is the disk's content rather than a transient error.
    pub damage: bool,
}

/// A machine with its disks and, while it is up, a process.
pub struct Node {
    id: NodeId,
    device: SimDevice,
    disks: Vec<SimDisk>,
    clock: Rc<HostClock>,
    incarnation: u32,
    process: ProcessId,
    mailboxes: Vec<Mailbox>,
    /// Mailboxes of the cores that have not yet received the stop request.
    untold: Vec<Mailbox>,
    /// The initial voters passed at startup. Empty for a joining node.
    voters: Vec<NodeId>,
    /// The stored cluster identity and member table.
    members: members::File,
    /// Number of disks that the node has had, which identifies the current one.
    disk_number: u128,
    /// Whether the cores hand over leadership before they stop.
    drains: bool,
    report: Rc<Report>,
    health: Health,
    /// Whether the disk was damaged. It may hold less than the node promised, and the node may
    /// detect that.
    damaged: bool,
    /// For each injected damage, the affected core and the number of batches that its log must have
    /// written before recovery can detect the damage.
    vouched: Vec<(u32, u64)>,
    /// Whether a disk operation has failed. The disk cannot be trusted until its cache is dropped.
    disk_failed: bool,
}

/// A function of a node, the number of its disk, and its first core.
type OnFirstCore = dyn Fn(NodeId, u128, &Core<SimEnv>);

/// Makes the state machine of a fixed shard.
pub(crate) type MakeFixed = dyn Fn(ShardId) -> Result<Blueprint, String>;

/// The shards of a run that are created at run time. The default methods describe a run without any.
pub(crate) trait CreatedShardsHost {
    /// Records that a node starts a process.
    fn start(&self, _node: NodeId, _process: ProcessId) {}
    /// Returns the description of the shards for a core, unless there are none.
    fn describe(&self, _config: &CoreConfig) -> Option<CreatedShards> {
        None
    }
    /// Returns the factory of a running node's fixed shards, if they belong to an application too.
    fn fixed_machines(&self, _node: NodeId) -> Option<Box<MakeFixed>> {
        None
    }
    /// Returns the applied index in the files of each of the application's machines on a node.
    fn applied(&self, _node: NodeId) -> Vec<(ShardId, LogIndex)> {
        Vec::new()
    }
    /// Called before a core runs. Returns its observer, given that of the fixed shards.
    fn on_open(
        &self,
        _core: (&mut Core<SimEnv>, &CoreConfig, &SimEnv),
        observer: Box<dyn Observer>,
    ) -> Box<dyn Observer> {
        observer
    }
    /// Records that the process of a node is about to end.
    fn end(&self, _node: NodeId, _power_cut: bool) {}
    /// Records that the disk of a node cannot be trusted until it is wiped.
    fn damage(&self, _node: NodeId) {}
    /// Records that a node gets an empty disk.
    fn wipe(&self, _node: NodeId) {}
    /// Returns true if all shards keep a quorum without the node at this index.
    fn can_spare(&self, _at: usize) -> bool {
        true
    }
    /// Returns true if damage has cost a shard its quorum nevertheless.
    fn has_excused(&self) -> bool {
        false
    }
}

impl CreatedShardsHost for () {}

/// All machines of the cluster.
pub struct Cluster {
    world: World,
    net: Net,
    settings: Settings,
    nodes: Vec<Node>,
    pub(crate) checks: Checks,
    machines: Rc<Machines>,
    random: Rng,
    /// Spawns a server for clients on a core. If set, it is called for every core that starts.
    pub start_server: Option<fn(&SimEnv, CoreHandle)>,
    /// If set, it is called before the first core of a node runs.
    pub on_first_core: Option<Rc<OnFirstCore>>,
    /// If set, the shards have its durable state machines instead of `machines`.
    pub host: Option<Rc<Host>>,
    pub(crate) created_shards: Rc<dyn CreatedShardsHost>,
    /// The time before which no core learns that the upgrade is complete.
    upgrade_at: Duration,
}

impl Cluster {
    /// Creates machines with empty disks and no processes.
    #[must_use]
    pub(crate) fn new(
        world: &World,
        net: &Net,
        settings: &Settings,
        checks: &Checks,
        devices: Vec<SimDevice>,
        machines: Machines,
    ) -> Self {
        let initial: Vec<NodeId> = settings.initial_voters().collect();
        let nodes = devices.into_iter().enumerate().map(|(at, device)| {
            let (cores, id) = (settings.cores[at], NodeId(at as u64 + 1));
            Node {
                id,
                voters: if initial.contains(&id) { initial.clone() } else { Vec::new() },
                members: members::File::default(),
                disk_number: 1,
                disks: (0..cores).map(|core| device.disk(core.into())).collect(),
                device,
                clock: Rc::default(),
                incarnation: 0,
                process: process_id(at, 0),
                mailboxes: Vec::new(),
                untold: Vec::new(),
                drains: false,
                report: Rc::default(),
                health: Health::Down,
                damaged: false,
                vouched: Vec::new(),
                disk_failed: false,
            }
        });
        Self {
            world: world.clone(),
            net: net.clone(),
            nodes: nodes.collect(),
            settings: settings.clone(),
            checks: checks.clone(),
            machines: Rc::new(machines),
            random: world.rng_for("cluster"),
            start_server: None,
            on_first_core: None,
            host: None,
            created_shards: Rc::new(()),
            upgrade_at: Duration::ZERO,
        }
    }

    /// Keeps all cores in the middle of an upgrade until `time`, so that they follow the rules of
    /// the last release first.
    pub fn upgrade_at(&mut self, time: Duration) {
        self.upgrade_at = time;
    }

    /// Returns true if the nodes scrub their data. In most runs they do not, so that damage stays
    /// hidden until the data is needed.
    pub(crate) fn scrubs(&self) -> bool {
        self.world.seed() % 200 >= 150
    }

    fn until_upgrade(&self) -> Duration {
        self.upgrade_at.saturating_sub(self.world.now())
    }
}

/// An event found by polling the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// A node that was asked to stop has stopped.
    Stopped(usize),
    /// A disk operation failed. The node must be restarted after dropping its disk's cache.
    Failed(usize),
    /// A node refuses to start because its disk was damaged.
    Lost(usize),
}

impl Cluster {
    /// Returns the number of nodes.
    #[must_use]
    #[allow(clippy::len_without_is_empty)] // there always are some
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the state of a node.
    #[must_use]
    pub fn health(&self, at: usize) -> &Health {
        &self.nodes[at].health
    }

    /// Returns true if a node's disk may have lost data that the node promised.
    #[must_use]
    pub fn is_damaged(&self, at: usize) -> bool {
        self.nodes[at].damaged || matches!(self.nodes[at].health, Health::Lost(_))
    }

    /// Returns true if a disk operation has failed since the node's process started.
    #[must_use]
    pub fn has_failed_disk(&self, at: usize) -> bool {
        self.nodes[at].disk_failed
    }

    /// Returns how many times a node has been started.
    #[must_use]
    pub fn incarnation(&self, at: usize) -> u32 {
        self.nodes[at].incarnation
    }

    /// Returns the disk of a node.
    #[must_use]
    pub fn device(&self, at: usize) -> &SimDevice {
        &self.nodes[at].device
    }

    /// Returns the directories of a node's cores.
    #[must_use]
    pub fn disks(&self, at: usize) -> &[SimDisk] {
        &self.nodes[at].disks
    }

    /// Returns the clocks of a node.
    #[must_use]
    pub fn clock(&self, at: usize) -> &HostClock {
        &self.nodes[at].clock
    }

    /// Returns the index of the node with this ID.
    #[must_use]
    pub fn place(&self, id: NodeId) -> usize {
        id.0 as usize - 1
    }

    /// Returns the leader of a shard according to the running nodes.
    #[must_use]
    pub fn leader_of(&self, shard: ShardId) -> Option<usize> {
        let views = self.nodes.iter().filter(|node| node.health == Health::Up).flat_map(|node| {
            let handles = node.report.handles.borrow();
            let known = handles.iter().flatten().map(|handle| {
                handle.view().leaders.get(shard.0 as usize).copied().unwrap_or_default()
            });
            known.collect::<Vec<_>>()
        });
        views
            .filter(|(_, leader)| leader.is_some())
            .max()
            .and_then(|(_, leader)| leader)
            .map(|leader| self.place(leader))
    }

    /// Returns the core that hosts a shard on a node.
    #[must_use]
    pub fn hosting(&self, at: usize, shard: ShardId) -> CoreId {
        CoreId::hosting(shard, self.settings.shards, self.nodes[at].disks.len() as u16)
    }

    /// Returns the number of leadership transfers that the running nodes made to balance leaders.
    #[must_use]
    pub fn leaders_spread(&self) -> u64 {
        let handles = self.nodes.iter().flat_map(|node| node.report.handles.borrow().clone());
        handles.flatten().map(|handle| handle.counters().leaders_spread).sum()
    }

    /// Returns a cross-thread handle to the core that hosts a shard on a node, or `None` if no
    /// process is running.
    #[must_use]
    pub fn core_of(&self, at: usize, shard: ShardId) -> Option<RemoteCore> {
        let node = &self.nodes[at];
        if !matches!(node.health, Health::Up | Health::Stopping) {
            return None;
        }
        let core = CoreId::hosting(shard, self.settings.shards, node.disks.len() as u16);
        Some(RemoteCore::new(node.mailboxes[usize::from(core.0)].clone()))
    }

    /// Returns a same-thread handle to the core that hosts a shard on a node, as server connections
    /// use it.
    #[must_use]
    pub fn handle_of(&self, at: usize, shard: ShardId) -> Option<CoreHandle> {
        let node = &self.nodes[at];
        let core = CoreId::hosting(shard, self.settings.shards, node.disks.len() as u16);
        node.report.handles.borrow().get(usize::from(core.0)).cloned().flatten()
    }

    /// Starts the process of a node.
    pub fn start(&mut self, at: usize) {
        let scrub_rate = if self.scrubs() { SCRUB_BYTES_PER_S } else { 0 };
        if self.nodes[at].health != Health::Down {
            return;
        }
        self.nodes[at].device.begin_process();
        let process = process_id(at, self.nodes[at].incarnation + 1);
        let instance = self.random.u128(..);
        let (service, queue, heard) = self.open_members(at);
        let config = self.core_config(at, instance, &service, queue);
        let until_upgrade = self.until_upgrade();
        let node = &mut self.nodes[at];
        for core in 0..node.disks.len() {
            node.disks[core] = node.device.disk(core as u32);
        }
        self.net.power_on(host_of(node.id));
        node.incarnation += 1;
        node.process = process;
        node.mailboxes.clone_from(&config.mailboxes);
        node.report = Rc::default();
        node.report.handles.borrow_mut().resize_with(node.disks.len(), || None);
        node.health = Health::Up;
        self.world.name(process, format!("n{}", node.id));
        self.world.story(|| format!("node {} starts (process {})", node.id, node.incarnation));
        self.checks.started(node.id, node.disks.len() as u16);
        self.created_shards.start(node.id, process);
        for (shard, applied) in self.created_shards.applied(node.id) {
            self.checks.machine_found(node.id, shard, applied);
        }
        let durable = self.host.as_ref().map(|host| {
            for shard in (0..self.settings.shards).map(ShardId) {
                self.checks.machine_found(node.id, shard, host.applied(node.id, shard));
            }
            host.start(node.id, process)
        });
        let random = Rng::with_seed(self.random.u64(..));
        let place = (host_of(node.id), process);
        let env =
            SimEnv::new(self.world.clone(), self.net.clone(), place, node.clock.clone(), random);
        let memory_limit = MemoryLimit::default();
        if self.start_server.is_some() && self.random.u8(..4) == 0 {
            self.world
                .spawn(process, vary_limit(env.clone(), self.world.clone(), memory_limit.clone()));
        }
        let (file, mailboxes) = (node.members.clone(), config.mailboxes.clone());
        let membership_task = members::keep(env, service, file, heard, mailboxes, until_upgrade);
        self.world.spawn(process, membership_task);
        for core in 0..node.disks.len() {
            let mut config = config.clone();
            config.core = CoreId(core as u16);
            config.peer_listen = format!("n{}:{}", node.id, PEER_PORT + core as u16);
            // Sometimes double the segment size, to test that existing segments keep their original
            // size.
            config.wal.segment_bytes <<= u32::from(self.random.f64() < 0.1);
            config.tiers = self.settings.tier_config(config.wal.segment_bytes);
            config.wal.log_id = log_id(node.id, config.core);
            let host = host_of(node.id);
            let random = Rng::with_seed(self.random.u64(..));
            let (world, net) = (self.world.clone(), self.net.clone());
            let env = SimEnv::new(world, net, (host, process), node.clock.clone(), random);
            let disk = node.disks[core].clone();
            let (report, checks) = (node.report.clone(), self.checks.clone());
            let (machines, id, start_server) = (self.machines.clone(), node.id, self.start_server);
            let (memory_limit, durable) = (memory_limit.clone(), durable.clone());
            let (on_open, disk_number) =
                (self.on_first_core.clone().filter(|_| core == 0), node.disk_number);
            let created_shards = self.created_shards.clone();
            self.world.spawn(process, async move {
                let (own_env, own_config) = (env.clone(), config.clone());
                let created = created_shards.describe(&config).unwrap_or_default();
                let of_app = created_shards.fixed_machines(id);
                let make = |shard| match (&durable, &of_app) {
                    (Some(durable), _) => Ok(Blueprint::Durable(durable.clone())),
                    (None, Some(make)) => make(shard),
                    (None, None) => machines.make(id, shard),
                };
                match Core::open_with(own_env, disk, own_config, &make, None, created).await {
                    Ok((mut opened, _)) => {
                        let observer =
                            created_shards.on_open((&mut opened, &config, &env), checks.observer());
                        opened.observe(observer);
                        opened.scrub(
                            scrub_rate,
                            config.election_timeout,
                            ScrubProgress::default(),
                            |_| {},
                        );
                        machines.name_shards(&env, opened.handle());
                        if checks.replaces_machines(id) {
                            opened.free_replicas_with(move |shard| {
                                machines.make_replacement(id, shard)
                            });
                        }
                        report.handles.borrow_mut()[core] = Some(opened.handle());
                        if let Some(start_server) = start_server {
                            opened.limit_memory(memory_limit);
                            start_server(&env, opened.handle());
                        }
                        on_open.inspect(|call| call(id, disk_number, &opened));
                        opened.run().await;
                        report.ended.set(report.ended.get() + 1);
                    }
                    Err(error) => {
                        report.refused.borrow_mut().get_or_insert(refusal(&error));
                    }
                }
            });
        }
    }

    /// Loads the cluster identity and member table for a starting process.
    fn open_members(
        &mut self,
        at: usize,
    ) -> (MembershipService, MembershipQueue, MembershipEvents) {
        let (queue, heard) = MembershipQueue::new();
        let node = &self.nodes[at];
        let beginning = Beginning {
            nodes: self.nodes.iter().map(|node| node.id).collect(),
            voters: node.voters.clone(),
            disk: node.disk_number << 64 | u128::from(node.id.0),
            // The operator declares a first start only on the node's first disk, not after a disk
            // replacement.
            ordered: node.disk_number == 1 && node.voters == [node.id],
            found_after: Duration::from_millis(self.random.u64(0..100)),
        };
        (members::open(node.id, beginning, &node.members), queue, heard)
    }

    fn core_config(
        &self,
        at: usize,
        instance: u128,
        service: &MembershipService,
        queue: MembershipQueue,
    ) -> CoreConfig {
        let (settings, node) = (&self.settings, &self.nodes[at]);
        let update = members::update(service, !self.until_upgrade().is_zero());
        let cores = node.disks.len() as u16;
        CoreConfig {
            cluster_id: "simulated".to_owned(),
            identity: update.identity,
            node: node.id,
            core: CoreId(0),
            cores,
            shards: settings.shards,
            book: update.member_table().clone(),
            members: update.members,
            news: Some(queue),
            join: None,
            voters: node.voters.clone(),
            instance,
            election_timeout: settings.election_timeout(),
            heartbeat_interval: Duration::from_millis(settings.heartbeat_interval_ms),
            lease: settings.lease(),
            quiesce: !settings.sleepless,
            detection: settings.detection(),
            spread_leaders: settings.spread_leaders,
            replica_read_staleness: None,
            priority: settings.priorities.get(at).copied().unwrap_or(0),
            peer_listen: String::new(),
            wal: settings.wal_options(),
            limits: settings.limits(self.world.seed()),
            tiers: settings.tier_config(settings.segment_bytes),
            mailboxes: (0..cores)
                .map(|_| Mailbox::with_capacity(settings.mailbox_letters))
                .collect(),
        }
    }

    /// Records new damage, and the batch count that the log must reach to detect it.
    fn note_what_was_damaged(&mut self, at: usize) {
        let margin = self.settings.writes_in_flight as u64 + 2;
        for damage in self.nodes[at].device.drain_damage() {
            let batches = self.batches(at, damage.core);
            self.nodes[at].vouched.push((damage.core, batches + margin));
        }
    }

    /// Returns the number of batches that a core's log has written since its process started.
    fn batches(&self, at: usize, core: u32) -> u64 {
        let handles = self.nodes[at].report.handles.borrow();
        let handle = handles.get(core as usize).and_then(Option::as_ref);
        handle.map_or(0, |handle| handle.counters().wal_batches)
    }

    /// Returns true if a node has damage that its log cannot detect yet.
    fn has_hidden_damage(&mut self, at: usize) -> bool {
        self.note_what_was_damaged(at);
        let vouched = std::mem::take(&mut self.nodes[at].vouched);
        vouched.into_iter().any(|(core, batches)| self.batches(at, core) < batches)
    }

    /// Kills the process of a node. With `power_cut`, data that is not durable may be lost too.
    pub fn crash(&mut self, at: usize, power_cut: bool) {
        if matches!(self.nodes[at].health, Health::Lost(_)) {
            return;
        }
        let hidden = self.nodes[at].damaged && self.has_hidden_damage(at);
        let node = &mut self.nodes[at];
        self.world.story(|| {
            format!("node {} {}", node.id, if power_cut { "loses power" } else { "crashes" })
        });
        self.host.iter().for_each(|host| host.crash(node.id, power_cut));
        self.created_shards.end(node.id, power_cut);
        self.net.kill_process(node.process, power_cut);
        self.world.kill(node.process);
        node.device.crash(power_cut);
        node.disk_failed = false;
        node.mailboxes.clear();
        node.untold.clear();
        node.report = Rc::default();
        node.health = if hidden {
            self.world.story(|| format!("node {} may not know what it has lost", node.id));
            Health::Lost("it went down before its log had advanced past the damage".to_owned())
        } else {
            Health::Down
        };
        self.checks.ended(node.id);
    }

    /// Asks the process of a node to shut down cleanly. With `drain`, it hands over leadership
    /// first.
    pub fn stop(&mut self, at: usize, drain: bool) {
        let node = &mut self.nodes[at];
        if node.health != Health::Up {
            return;
        }
        self.world.story(|| format!("node {} is asked to stop", node.id));
        node.health = Health::Stopping;
        node.untold.clone_from(&node.mailboxes);
        node.drains = drain;
    }

    /// Pauses the process of a node until it is resumed.
    pub fn pause(&mut self, at: usize) {
        let node = &self.nodes[at];
        self.world.story(|| format!("node {} is paused", node.id));
        self.world.pause(node.process);
    }

    /// Resumes the process of a node.
    pub fn resume(&mut self, at: usize) {
        let node = &self.nodes[at];
        self.world.story(|| format!("node {} resumes", node.id));
        self.checks.resumed(node.id);
        self.world.resume(node.process);
    }

    /// Takes a node out permanently.
    pub fn lose(&mut self, at: usize, why: &str) {
        self.crash(at, true);
        self.world.story(|| format!("node {} is lost: {why}", self.nodes[at].id));
        self.nodes[at].health = Health::Lost(why.to_owned());
        self.checks.damaged(self.nodes[at].id);
        self.created_shards.damage(self.nodes[at].id);
    }

    /// Returns true if a node may restart with an empty disk. Initial voters that are all empty
    /// would bootstrap a new cluster, so an initial voter keeps its disk until another one has
    /// stored state.
    #[must_use]
    pub fn may_wipe(&self, at: usize) -> bool {
        let own = &self.nodes[at];
        let keeps = |id: &NodeId| *id != own.id && self.checks.has_stored_all(*id);
        own.voters.len() <= 1 || own.voters.iter().any(keeps)
    }

    /// Stops a node and replaces its disk with an empty one.
    pub fn wipe(&mut self, at: usize) {
        self.crash(at, true);
        let node = &mut self.nodes[at];
        node.members.replace(None);
        node.disk_number += 1;
        self.world.story(|| format!("node {} gets an empty disk", node.id));
        for disk in &node.disks {
            disk.disarm();
            disk.wipe();
        }
        self.host.iter().for_each(|host| host.wipe(node.id));
        self.created_shards.wipe(node.id);
        node.device.set_lying(false);
        node.device.heal();
        let _ = node.device.drain_damage();
        node.vouched.clear();
        node.damaged = false;
        node.health = Health::Down;
        self.checks.wiped(node.id);
    }

    /// Returns true if a node's disk is undamaged and its replica of `shard` is a full member.
    #[must_use]
    pub fn is_settled(&self, at: usize, shard: ShardId) -> bool {
        let node = self.nodes[at].id;
        !self.is_damaged(at)
            && self.checks.is_settled(node, shard)
            && self.host.as_ref().is_none_or(|host| host.is_intact(node, shard))
    }

    /// Returns true if a node has started but not all of its replicas have been observed yet.
    #[must_use]
    pub fn is_starting(&self, at: usize) -> bool {
        self.nodes[at].health == Health::Up && !self.checks.is_up(self.nodes[at].id)
    }

    /// Records that a node's disk may hold less than the node promised. `hidden` means that the log
    /// cannot detect this.
    pub fn note_damage(&mut self, at: usize, hidden: bool) {
        self.nodes[at].damaged = true;
        self.created_shards.damage(self.nodes[at].id);
        if hidden {
            self.nodes[at].vouched.push((0, u64::MAX));
        }
    }

    /// Records that an operation on a node's disk will fail.
    pub fn note_disk_error(&mut self, at: usize) {
        self.nodes[at].disk_failed = true;
    }

    /// Polls the nodes and returns the events since the last call.
    ///
    /// # Errors
    /// Fails if a node with an undamaged disk refuses to start.
    pub fn look(&mut self) -> Result<Vec<NodeEvent>, String> {
        let mut events = Vec::new();
        for at in 0..self.len() {
            if !matches!(self.nodes[at].health, Health::Up | Health::Stopping) {
                continue;
            }
            if self.nodes[at].damaged {
                self.note_what_was_damaged(at);
            }
            let node = &mut self.nodes[at];
            // If a mailbox is full, the next poll retries.
            let drains = node.drains;
            node.untold
                .retain(|mailbox| !if drains { mailbox.drain_and_stop() } else { mailbox.stop() });
            let refused = node.report.refused.borrow_mut().take();
            if let Some(refusal) = refused {
                node.disk_failed = true;
                self.world.story(|| format!("node {} refuses: {}", node.id, refusal.text));
                if !refusal.damage && !node.damaged {
                    events.push(NodeEvent::Failed(at));
                } else if node.damaged {
                    events.push(NodeEvent::Lost(at));
                } else {
                    return Err(format!(
                        "node {} refuses to start, but nothing has damaged its disk: {}",
                        node.id, refusal.text
                    ));
                }
            } else if node.report.ended.get() == node.disks.len() {
                self.host.iter().for_each(|host| host.crash(node.id, false));
                self.created_shards.end(node.id, false);
                self.net.kill_process(node.process, false);
                self.world.kill(node.process);
                node.device.crash_process();
                node.health = Health::Down;
                let hidden = node.damaged && self.has_hidden_damage(at);
                let node = &mut self.nodes[at];
                if hidden {
                    node.health = Health::Lost("its last batches were damaged".to_owned());
                }
                self.world.story(|| format!("node {} has stopped", node.id));
                self.checks.ended(node.id);
                events.push(NodeEvent::Stopped(at));
            } else if self.checks.take_storage_failure(node.id) {
                node.disk_failed = true;
                events.push(NodeEvent::Failed(at));
            }
        }
        Ok(events)
    }
}

/// Varies a node's memory limit around its current usage for a few seconds, and then removes the
/// limit.
async fn vary_limit(env: SimEnv, world: World, limit: MemoryLimit) {
    for _ in 0..8 {
        let bytes = [0, 1, limit.used_bytes() + 200, limit.used_bytes() + 40_000];
        limit.set_bytes(bytes[env.random() as usize % bytes.len()]);
        world.count("memory.limit");
        env.sleep(Duration::from_millis(env.random() % 600)).await;
    }
    limit.set_bytes(0);
}

/// Only an injected failure may keep an undamaged node's state machines from starting.
fn refusal(error: &CheckedOpenError) -> Refusal {
    let text = error.to_string();
    match error {
        _ if text.contains(INJECTED) => Refusal { text, damage: false },
        CheckedOpenError::Open(error) => core_refusal(error),
        _ => Refusal { text, damage: true },
    }
}

fn core_refusal(error: &OpenError) -> Refusal {
    let damage = match error {
        OpenError::Wal { source, .. } => !matches!(
            source,
            coracle_wal::OpenError::Io { .. } | coracle_wal::OpenError::NoSpace { .. }
        ),
        OpenError::Replay { .. } | OpenError::Replica { .. } => true,
        _ => false,
    };
    Refusal { text: error.to_string(), damage }
}
