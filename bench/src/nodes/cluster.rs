//! [`Cluster`]: starts, kills and observes the processes of the nodes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use coracle::status::Histogram;
use coracle::{Client, ClientBuilder, LocalClusterConfig, Member};
use coracle_process::Process;
use serde::Serialize;

use super::calls::TIMEOUT;
use super::cgroup::Cgroup;
use super::error::{ClusterError, cannot};
use super::status::Status;
use crate::harness::wait::PARK_MAX;
use crate::interrupt;

/// The directory of the state machines' files, within a data directory.
const STATE_DIR: &str = "state";
/// How long replicas may take to catch up, which can include the transfer of all data.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(3600);

/// The description of a cluster.
#[derive(Clone, Debug)]
pub struct Spec {
    /// The subcommand that runs a node and its options, separated by spaces. The options of
    /// [`ChildArgs`](super::ChildArgs) are added.
    pub command: String,
    pub nodes: u16,
    pub cores: u16,
    pub shards: u32,
    pub log_memory_mib: u64,
    /// The memory limit of each node, including its page cache.
    pub cgroup_mib: Option<u64>,
    pub cgroup_parent: Option<PathBuf>,
}

/// The nodes. Dropping it kills them.
pub struct Cluster {
    config: LocalClusterConfig,
    spec: Spec,
    nodes: Vec<Node>,
}

struct Node {
    id: u16,
    /// The port that reports the node's status.
    port: u16,
    dir: PathBuf,
    process: Option<Process>,
    /// Declared after the process, which has to end first.
    cgroup: Option<Cgroup>,
    /// The status at the last call of [`Cluster::take_activity`].
    seen: Status,
}

/// The activity of one node during a phase, and its size at the end.
#[derive(Debug, Serialize)]
pub struct Activity {
    pub elections_won: u64,
    /// An upper bound of its cores' turns at the 99.9th percentile: a power of two.
    pub turn_p999_us: f64,
    /// The highest resident memory since the node's last start.
    pub peak_resident_bytes: u64,
    /// The disk space of the files in `state/`.
    #[serde(rename = "store_bytes")]
    pub state_bytes: u64,
    /// The disk space of all other files.
    pub log_bytes: u64,
}

impl Cluster {
    /// Starts the nodes with their data in `dir`, and waits until they serve.
    ///
    /// # Errors
    /// A node cannot start.
    pub fn start(spec: &Spec, dir: &Path) -> Result<Self, ClusterError> {
        let Spec { nodes, cores, shards, .. } = *spec;
        let free = LocalClusterConfig::on_free_ports(dir).map_err(cannot("find free ports"))?;
        let config = LocalClusterConfig { nodes, cores, shards, ..free };
        let places = config.members().into_iter().zip(config.nodes());
        let mut cluster = Self { config, spec: spec.clone(), nodes: Vec::new() };
        for (id, (member, node)) in (1..).zip(places) {
            let limit = |mib| Cgroup::create(spec.cgroup_parent.as_deref(), id, mib);
            let (port, cgroup) = (member.client_port, spec.cgroup_mib.map(limit).transpose()?);
            let (dir, seen) = (node.data_dir, Status::default());
            cluster.nodes.push(Node { id, port, dir, process: None, cgroup, seen });
            cluster.start_last()?;
        }
        cluster.wait_until_caught_up(|| false)?;
        Ok(cluster)
    }

    /// Returns a builder for a client of the cluster.
    pub fn client(&self) -> ClientBuilder {
        client_of(&self.config.members())
    }

    /// Returns a builder for a client that connects to the first node.
    pub fn client_of_first(&self) -> ClientBuilder {
        client_of(&self.config.members()[..1])
    }

    /// Returns the directory of the first node's state machines.
    pub fn state_dir_of_first(&self) -> PathBuf {
        self.nodes[0].dir.join(STATE_DIR)
    }

    /// Returns the process ids of the running nodes, in order.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().filter_map(|node| node.process.as_ref().map(Process::id))
    }

    /// Returns the most disk space that any node uses for `state/`, and for all its files.
    pub fn most_state_and_disk_bytes(&self) -> (u64, u64) {
        let most = |name| self.nodes.iter().map(|it| disk_bytes(&it.dir.join(name))).max();
        most(STATE_DIR).zip(most("")).unwrap_or_default()
    }

    /// Starts the last node, without waiting for it.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_last(&mut self) -> Result<(), ClusterError> {
        let Spec { command, nodes, cores, shards, log_memory_mib, .. } = &self.spec;
        let LocalClusterConfig { port, data_dir, .. } = &self.config;
        let Some(node @ &mut Node { id, .. }) = self.nodes.last_mut() else { return Ok(()) };
        let options = format!(
            "{command} --port {port} --id {id} --nodes {nodes} --cores {cores} --shards {shards} \
             --log-memory-mib {log_memory_mib}"
        );
        let mut command = Command::new(std::env::current_exe().map_err(cannot("start a node"))?);
        command.args(options.split(' ')).arg("--dir").arg(data_dir);
        if let Some(cgroup) = &node.cgroup {
            command.arg("--cgroup").arg(cgroup.path());
        }
        let process =
            Process::start(&format!("node {id}"), command, &node.dir.with_extension("log"));
        node.process = Some(process.map_err(cannot("start a node"))?);
        node.seen = Status::default();
        Ok(())
    }

    /// Kills the last node, like `kill -9`.
    pub fn kill_last(&mut self) {
        drop(self.nodes.last_mut().map(|node| node.process.take()));
    }

    /// Kills the last node, and deletes its data.
    ///
    /// # Errors
    /// The directory cannot be removed.
    pub fn wipe_last(&mut self) -> Result<(), ClusterError> {
        self.kill_last();
        let removed = self.nodes.last().map_or(Ok(()), |node| fs::remove_dir_all(&node.dir));
        removed.map_err(cannot("delete a node's data"))
    }

    /// Waits for `time`, or until `is_over` returns true.
    ///
    /// # Errors
    /// A node has exited, or the program was interrupted.
    pub fn watch(
        &mut self,
        time: Duration,
        is_over: impl Fn() -> bool,
    ) -> Result<(), ClusterError> {
        let began = Instant::now();
        while began.elapsed() < time && !is_over() {
            self.nodes.iter_mut().try_for_each(Node::check_running)?;
            interrupt::sleep(PARK_MAX)?;
        }
        Ok(())
    }

    /// Waits until each node has caught up, or until `has_failed` returns true.
    ///
    /// # Errors
    /// A node or a replica has stopped, or the wait was too long.
    pub fn wait_until_caught_up(
        &mut self,
        has_failed: impl Fn() -> bool,
    ) -> Result<(), ClusterError> {
        let began = Instant::now();
        for at in 0..self.nodes.len() {
            while !self.nodes[at].status()?.is_some_and(|it| it.is_caught_up) && !has_failed() {
                if began.elapsed() > CATCH_UP_WITHIN {
                    return Err(ClusterError::Timeout(CATCH_UP_WITHIN));
                }
                self.watch(PARK_MAX / 2, &has_failed)?;
            }
        }
        Ok(())
    }

    /// Returns the status of the node at this position, or `None` while it is starting.
    ///
    /// # Errors
    /// The node or one of its replicas has stopped.
    pub fn status(&mut self, at: usize) -> Result<Option<Status>, ClusterError> {
        self.nodes[at].status()
    }

    /// Returns the client port of the first node.
    pub fn port_of_first(&self) -> u16 {
        self.nodes[0].port
    }

    /// Returns the activity of each node since the last call, or since it started.
    ///
    /// # Errors
    /// A node or a replica has stopped.
    pub fn take_activity(&mut self) -> Result<Vec<Activity>, ClusterError> {
        self.nodes.iter_mut().map(Node::take_activity).collect()
    }
}

impl Node {
    fn failure(&self, problem: String) -> ClusterError {
        let output = self.process.as_ref().map(Process::last_lines).unwrap_or_default();
        ClusterError::Node { id: self.id, problem, output }
    }

    fn check_running(&mut self) -> Result<(), ClusterError> {
        let Some(status) = self.process.as_mut().and_then(Process::ended) else { return Ok(()) };
        let is_out_of_memory = self.cgroup.is_some() && status.code().is_none();
        let hint = if is_out_of_memory { ", perhaps because it exceeded --cgroup-mib" } else { "" };
        Err(self.failure(format!("has ended ({status}){hint}")))
    }

    /// Returns `None` while the node is starting.
    fn status(&mut self) -> Result<Option<Status>, ClusterError> {
        let status = Status::fetch(self.port).ok();
        self.check_running()?;
        match status.as_ref().and_then(|status| status.failure.as_ref()) {
            Some(reason) => Err(self.failure(format!("has stopped a replica: {reason}"))),
            None => Ok(status),
        }
    }

    fn take_activity(&mut self) -> Result<Activity, ClusterError> {
        let now = self.status()?.ok_or_else(|| self.failure("does not answer".to_owned()))?;
        let before = std::mem::replace(&mut self.seen, now.clone());
        let turns = |status: &Status| Histogram { buckets: status.turns, sum_us: 0 };
        let turn_p999 = turns(&now).since(&turns(&before)).quantile(0.999).unwrap_or_default();
        let state_bytes = disk_bytes(&self.dir.join(STATE_DIR));
        Ok(Activity {
            elections_won: now.elections_won - before.elections_won,
            turn_p999_us: (turn_p999.as_micros() as u64).next_power_of_two() as f64,
            peak_resident_bytes: now.peak_resident_bytes,
            state_bytes,
            log_bytes: disk_bytes(&self.dir).saturating_sub(state_bytes),
        })
    }
}

fn client_of(members: &[Member]) -> ClientBuilder {
    let address = |member: &Member| format!("{}:{}", member.peer_host, member.peer_port);
    Client::builder(members.iter().map(address)).timeout(TIMEOUT)
}

/// Returns the disk space of a directory tree. Skips the files that are deleted meanwhile.
fn disk_bytes(dir: &Path) -> u64 {
    let size = |entry: io::Result<fs::DirEntry>| {
        let (path, found) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))).ok()?;
        Some(if found.is_dir() { disk_bytes(&path) } else { found.blocks() * 512 })
    };
    fs::read_dir(dir).into_iter().flatten().filter_map(size).sum()
}
