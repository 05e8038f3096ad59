//! [`World`]: the nodes of a cluster in memory, and the operations on them. It never leaves the
//! cluster's thread.

mod pending;
mod upgrade;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use coracle_base::{CoreId, NodeId, ShardId};
use coracle_engine::core::{
    Core, CoreConfig, CoreMetrics, Detection, MachineIssue, Mailbox, MemberView, RemoteCore,
    ShardStatus, TierConfig,
};
use coracle_engine::identity::{ClusterIdentity, ClusterUuid};
use coracle_engine::limits::Limits;
use coracle_engine::transport::members::{MemberRecord, MemberTable};
use coracle_engine::transport::wire::VERSION;
use coracle_io::any::{AnyDisk, AnyEnv};
use coracle_io::memory::MemoryEnv;
use coracle_io::memory::executor::{Executor, Idle, Tasks};
use coracle_io::memory::network::{Host, Network};
use coracle_shard::machine::digests::Verification;
use coracle_shard::machine::layers::{LayerMap, LayerRecord};
use coracle_wal::mem::MemDisk;
use futures_channel::oneshot;
use tempfile::TempDir;

use super::Error;
use super::host::{NodeHost, Stored};
use crate::app::reports::describe_in;
use crate::app::{App, AppHost};
use crate::client;
use crate::client::Client;
use crate::durable::{NodeFacts, OpenFiles};
use crate::limits::CLIENT_TIMEOUT;
use crate::node::catalog::run_catalog;
use crate::node::courier::run_couriers;
use crate::node::members::view_of;

const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);
/// Time by which the clock skips ahead after a change to the cluster. It covers the longest pause
/// between two connection attempts and an election.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Time on the cluster's clock after which a wait fails. It covers dozens of elections.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Size of a log segment: small enough to prepare quickly, and large enough for the largest group
/// of log records.
const SEGMENT_BYTES: u64 = 2304 << 10;
/// Capacity of a core's mailbox. Only the `World` and the node's catalog send requests.
const MAILBOX_COMMANDS: usize = 1024;
/// The host in every node's address. No socket is opened, but the engine reconnects sooner to peers
/// that have a loopback address.
const HOST: &str = "127.0.0.1";

/// A closure that another thread sends to run on the `World`.
pub(super) type Job = Box<dyn FnOnce(&mut World) + Send>;

pub(super) struct World {
    executor: Executor,
    network: Rc<RefCell<Network>>,
    nodes: BTreeMap<NodeId, Node>,
    clients: Tasks,
    shards: u32,
    identity: ClusterIdentity,
    /// Applies to the nodes that start from now on.
    tiers: TierConfig,
    /// Counts the executor's rounds, so that callers can distinguish a long job from a blocked one.
    rounds: Arc<AtomicU64>,
}

struct Node {
    app: App,
    disk: MemDisk,
    stored: Rc<RefCell<Stored>>,
    /// `None` while the node is stopped.
    process: Option<Process>,
    /// The files of the machines on disk, if the node has had any. Dropped after them.
    files: Option<TempDir>,
}

struct Process {
    tasks: Tasks,
    core: RemoteCore,
    _files: OpenFiles,
}

impl World {
    /// Creates stopped nodes with empty disks.
    pub(super) fn new(nodes: Vec<NodeId>, app: &App, rounds: Arc<AtomicU64>) -> Self {
        let node = || {
            let (disk, stored, process, files) = Default::default();
            Node { app: app.clone(), disk, stored, process, files }
        };
        Self {
            executor: Executor::new(),
            network: Rc::default(),
            nodes: nodes.into_iter().map(|id| (id, node())).collect(),
            clients: Tasks::default(),
            shards: app.fixed_shards(),
            identity: ClusterIdentity::founded(ClusterUuid::from_random(fastrand::u128(..))),
            tiers: TierConfig::default(),
            rounds,
        }
    }

    /// Runs the tasks and the jobs until it receives `None`.
    pub(super) fn serve(mut self, jobs: &Receiver<Option<Job>>) {
        loop {
            match jobs.try_recv() {
                Ok(Some(job)) => job(&mut self),
                Err(TryRecvError::Empty) => self.round(Idle::Wait),
                Ok(None) | Err(TryRecvError::Disconnected) => return,
            }
        }
    }

    /// Starts all nodes, waits for the leaders, and connects a client.
    pub(super) fn start(&mut self) -> Result<Client, Error> {
        let nodes = self.ids();
        nodes.iter().try_for_each(|node| self.boot(*node))?;
        self.skip(SETTLE_TIME);
        (0..self.shards).try_for_each(|shard| self.leader(ShardId(shard)).map(drop))?;
        let is_ready =
            |it: &Node| it.app.kinds().is_empty() || it.stored.borrow().directory.is_open();
        let deadline = self.executor.clock.now() + WAIT_MAX;
        while !self.nodes.values().all(is_ready) && self.executor.clock.now() < deadline {
            self.skip(HEARTBEAT_INTERVAL);
        }
        self.connect(Host::Client, &nodes)
    }

    pub(super) fn client_of(&mut self, node: NodeId) -> Result<Client, Error> {
        self.core(node)?;
        self.connect(Host::ClientOf(node), &[node])
    }

    pub(super) fn leader(&mut self, shard: ShardId) -> Result<NodeId, Error> {
        self.check_shard(shard)?;
        let deadline = self.executor.clock.now() + WAIT_MAX;
        while self.executor.clock.now() < deadline {
            for node in self.running() {
                // Only a leader that a majority confirms answers this request.
                if self.wait(self.core(node)?.shard_status(shard)).is_ok_and(|it| it.is_ok()) {
                    return Ok(node);
                }
            }
            self.skip(ELECTION_TIMEOUT);
        }
        for node in self.running() {
            self.status(node, shard).map_or(Ok(()), |status| check_not_halted(node, status))?;
        }
        Err(Error::NoLeader(shard))
    }

    pub(super) fn status(&mut self, node: NodeId, shard: ShardId) -> Result<ShardStatus, Error> {
        let found = self.statuses(node)?.into_iter().find(|status| status.shard == shard);
        found.ok_or(Error::UnknownShard(shard))
    }

    pub(super) fn stop(&mut self, node: NodeId) -> Result<(), Error> {
        self.crash(node)?;
        self.skip(SETTLE_TIME);
        Ok(())
    }

    pub(super) fn restart(&mut self, node: NodeId) -> Result<(), Error> {
        self.crash(node)?;
        self.boot(node).or_else(|error| self.stop(node).and(Err(error)))?;
        self.skip(SETTLE_TIME);
        self.check_replicas(node)
    }

    /// Fails if a replica on `node` has halted.
    fn check_replicas(&mut self, node: NodeId) -> Result<(), Error> {
        self.statuses(node)?.into_iter().try_for_each(|status| check_not_halted(node, status))
    }

    pub(super) fn pause_time(&self) {
        let start = &self.executor.clock.wall_start;
        start.update(|start| start.or_else(|| SystemTime::UNIX_EPOCH.elapsed().ok()));
    }

    pub(super) fn verify(&mut self, shard: ShardId) -> Result<Verification, Error> {
        let leader = self.leader(shard)?;
        Ok(self.wait(self.core(leader)?.verify(shard, WAIT_MAX / 2))??)
    }

    pub(super) fn issues(&mut self, node: NodeId) -> Result<Vec<MachineIssue>, Error> {
        self.skip(SETTLE_TIME);
        Ok(self.metrics(node)?.machine_issues)
    }

    fn metrics(&mut self, node: NodeId) -> Result<CoreMetrics, Error> {
        let core = self.core(node)?;
        self.wait(core.metrics(false))?.ok_or(Error::Unresponsive)
    }

    pub(super) fn partition(&mut self, side: &[NodeId]) -> Result<(), Error> {
        side.iter().try_for_each(|node| self.node(*node).map(drop))?;
        for other in self.nodes.keys().filter(|node| !side.contains(node)) {
            side.iter().for_each(|node| self.network.borrow_mut().partition(*node, *other));
        }
        self.skip(SETTLE_TIME);
        Ok(())
    }

    pub(super) fn heal(&mut self) {
        self.network.borrow_mut().heal();
        self.skip(SETTLE_TIME);
    }

    pub(super) fn snapshot(&mut self, shard: ShardId) -> Result<(), Error> {
        self.check_shard(shard)?;
        if self.running().is_empty() {
            return Err(Error::Stopped(NodeId(1)));
        }
        // Let the followers apply the latest commands, so that their snapshots include them.
        self.skip(SETTLE_TIME);
        for node in self.running() {
            if self.status(node, shard).is_err() {
                continue; // the node has no replica
            }
            let taken = self.wait(self.core(node)?.snapshot(shard))?;
            taken.map_err(|source| Error::Snapshot { node, source })?;
        }
        Ok(())
    }

    fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn running(&self) -> Vec<NodeId> {
        self.ids().into_iter().filter(|node| self.core(*node).is_ok()).collect()
    }

    fn node(&mut self, id: NodeId) -> Result<&mut Node, Error> {
        self.nodes.get_mut(&id).ok_or(Error::UnknownNode(id))
    }

    fn core(&self, id: NodeId) -> Result<RemoteCore, Error> {
        let node = self.nodes.get(&id).ok_or(Error::UnknownNode(id))?;
        node.process.as_ref().map(|process| process.core.clone()).ok_or(Error::Stopped(id))
    }

    fn check_shard(&self, shard: ShardId) -> Result<(), Error> {
        let is_created = |node: &Node| node.stored.borrow().directory.get(shard).is_some();
        if shard.0 < self.shards || self.nodes.values().any(is_created) {
            Ok(())
        } else {
            Err(Error::UnknownShard(shard))
        }
    }

    fn statuses(&mut self, node: NodeId) -> Result<Vec<ShardStatus>, Error> {
        let core = self.core(node)?;
        Ok(self.wait(core.status())?.ok_or(Error::Unresponsive)?.shards)
    }

    /// Kills the tasks of a node, and discards the writes that were not durable.
    fn crash(&mut self, id: NodeId) -> Result<(), Error> {
        let node = self.node(id)?;
        node.disk = node.disk.crash(&mut |_| 0);
        node.process = None;
        self.network.borrow_mut().disconnect(id);
        Ok(())
    }

    /// Starts a stopped node, and waits until it has recovered its data.
    fn boot(&mut self, id: NodeId) -> Result<(), Error> {
        let (tasks, mailbox) = (Tasks::default(), Mailbox::with_capacity(MAILBOX_COMMANDS));
        let (env, config) = (self.env(Host::Node(id), &tasks), self.config(id, mailbox.clone()));
        let node = self.node(id)?;
        let failed = |reason| Error::Start { node: id, reason };
        node.app.check_declarations().map_err(failed)?;
        if node.files.is_none() && (node.app.may_use_disk() || !node.app.kinds().is_empty()) {
            let cannot = |error| failed(format!("cannot create a temporary directory: {error}"));
            node.files = Some(TempDir::new().map_err(cannot)?);
        }
        let dir = node.files.as_ref().map_or(Path::new("/dev/null"), TempDir::path);
        let has_peers = config.members.len() > 1;
        let facts = NodeFacts {
            cores: 1,
            fixed_shards: node.app.fixed_shards(),
            has_peers: Arc::new(move || has_peers),
            is_upgraded: Arc::new(|| true),
        };
        let machines = AppHost::open(node.app.clone(), dir, facts, &node.stored.borrow().directory)
            .map_err(|error| failed(format!("cannot list its files: {error}")))?;
        let files = machines.open_files();
        let host = NodeHost {
            machines: Rc::new(machines),
            stored: node.stored.clone(),
            spawner: tasks.spawner(),
            address: (HOST.to_owned(), port(id)),
            switchboard: Arc::default(),
        };
        let (report, opened) = oneshot::channel();
        let core = open_core(env, AnyDisk::Memory(node.disk.clone()), config, host);
        tasks.spawner().spawn(async move {
            match Box::pin(core).await {
                Ok(core) => {
                    drop(report.send(Ok(())));
                    core.run().await;
                }
                Err(error) => drop(report.send(Err(error))),
            }
        });
        node.process = Some(Process { tasks, core: RemoteCore::new(mailbox), _files: files });
        self.wait(opened)?.map_err(|_| Error::Unresponsive)?.map_err(failed)
    }

    fn connect(&mut self, host: Host, seeds: &[NodeId]) -> Result<Client, Error> {
        let seeds = seeds.iter().map(|node| (HOST.to_owned(), port(*node))).collect();
        let (env, (answer, client)) = (self.env(host, &self.clients), oneshot::channel());
        self.clients.spawner().spawn(client::run(env, seeds, CLIENT_TIMEOUT, answer));
        Ok(self.wait(client)?.map_err(|_| Error::Unresponsive)??)
    }

    fn env(&self, host: Host, tasks: &Tasks) -> AnyEnv {
        let (clock, network) = (self.executor.clock.clone(), self.network.clone());
        AnyEnv::Memory(Rc::new(MemoryEnv { host, spawner: tasks.spawner(), clock, network }))
    }

    fn config(&self, node: NodeId, mailbox: Mailbox) -> CoreConfig {
        let record = |id| MemberRecord::new(id, (HOST, port(id)), (HOST, port(id)));
        let mut table = MemberTable::default();
        table.merge(self.ids().into_iter().map(record));
        let view =
            |record| MemberView { protocol: Some(VERSION), ..view_of(record, str::to_owned) };
        let mut wal = coracle_wal::Options::default();
        (wal.segment_bytes, wal.spares) = (SEGMENT_BYTES, 1);
        CoreConfig {
            cluster_id: "memory".to_owned(),
            identity: Some(self.identity),
            node,
            core: CoreId(0),
            cores: 1,
            shards: self.shards,
            members: table.members().map(view).collect(),
            book: Arc::new(table),
            news: None,
            join: None,
            voters: self.ids(),
            instance: fastrand::u128(..),
            election_timeout: ELECTION_TIMEOUT,
            heartbeat_interval: HEARTBEAT_INTERVAL,
            lease: None,
            quiesce: true,
            detection: Detection::Fixed,
            priority: 0,
            spread_leaders: false,
            replica_read_staleness: None,
            peer_listen: format!("{HOST}:{}", port(node)),
            wal,
            limits: Limits::default(),
            tiers: self.tiers.clone(),
            mailboxes: vec![mailbox],
        }
    }

    fn round(&mut self, idle: Idle) {
        let processes = self.nodes.values_mut().filter_map(|node| node.process.as_mut());
        let groups = processes.map(|process| &mut process.tasks).chain([&mut self.clients]);
        self.executor.round(groups, idle);
        self.rounds.fetch_add(1, Ordering::Relaxed);
    }

    /// Runs the cluster for `duration` on its clock, skipping idle time.
    fn skip(&mut self, duration: Duration) {
        let end = self.executor.clock.now() + duration;
        while self.executor.clock.now() < end {
            self.round(Idle::Skip);
        }
    }

    /// Runs the cluster until `future` completes, skipping idle time.
    fn wait<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Error> {
        let (mut future, waker) = (pin!(future), self.executor.waker());
        let deadline = self.executor.clock.now() + WAIT_MAX;
        while self.executor.clock.now() < deadline {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Ok(output);
            }
            self.round(Idle::Skip);
        }
        Err(Error::Unresponsive)
    }
}

async fn open_core(
    env: AnyEnv,
    disk: AnyDisk,
    config: CoreConfig,
    host: NodeHost,
) -> Result<Core<AnyEnv>, String> {
    let listed = LayerMap::from_iter(host.stored.borrow().layers.clone());
    let recorded = Arc::new(LayerRecord { listed, created: LayerMap::default() });
    let created = describe_in(&host.machines.app, host.created_shards(&config));
    let fixed = &|shard| host.blueprint(shard, None);
    let opened = Core::open_with(env.clone(), disk, config.clone(), fixed, Some(recorded), created);
    let (mut core, layers) = opened.await.map_err(|error| error.to_string())?;
    core.share_clock();
    let layers = layers.record.iter().chain(layers.created.iter());
    host.stored.borrow_mut().layers.extend(layers.map(|(shard, it)| (shard, it.to_vec())));
    run_couriers(
        &core,
        &config,
        (env.clone(), host.address.clone()),
        (host.machines.app.clone(), host.switchboard.clone()),
    );
    if !host.machines.app.kinds().is_empty() {
        run_catalog(&mut core, &config, env, host);
    }
    Ok(core)
}

/// Returns the port in a node's address, which is the node's ID.
fn port(node: NodeId) -> u16 {
    node.0 as u16
}

fn check_not_halted(node: NodeId, status: ShardStatus) -> Result<(), Error> {
    let shard = status.shard;
    status.halted.map_or(Ok(()), |reason| Err(Error::Halted { node, shard, reason }))
}

#[cfg(test)]
mod tests;
