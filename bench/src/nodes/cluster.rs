//! [`Cluster`]: starts, kills and observes the processes of the nodes.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coracle::{Client, ClientBuilder, Member, ShardId};
use serde::de::DeserializeOwned;

use super::calls::TIMEOUT;
use super::cgroup::Cgroup;
use super::error::{ClusterError, cannot};
use super::process::{Activity, NodeProcess, STATE_DIR};
use super::spec::Spec;
use super::status::{Request, Status};
use crate::files::disk_bytes;
use crate::usage::cpu_seconds;
use crate::wait::PARK_MAX;
use crate::{frame, interrupt};

/// How long replicas may take to catch up, which can include the transfer of all data.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(3600);
/// The pause between two polls of a condition.
const POLL_PAUSE: Duration = Duration::from_millis(5);
/// The interval between the messages of a long wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

type Result<T = ()> = std::result::Result<T, ClusterError>;

/// The nodes, numbered from 1. Dropping it adds their samples to the flame graph, and kills them.
///
/// Every wait fails if a node exits by itself, or after an interrupt.
pub struct Cluster {
    spec: Spec,
    members: Vec<Member>,
    nodes: Vec<Mutex<NodeProcess>>,
}

impl Cluster {
    /// Prepares nodes with their data and logs in `dir`, without starting them.
    pub fn prepare(spec: &Spec, dir: &Path) -> Result<Self> {
        let node = |id| {
            let limit = |mib| Cgroup::create(spec.cgroup_parent.as_deref(), id, mib);
            let cgroup = spec.cgroup_mib.map(limit).transpose()?;
            Ok(Mutex::new(NodeProcess::new(id, dir.join(format!("node-{id}")), cgroup)))
        };
        let processes = if spec.is_one_process { 1 } else { spec.nodes };
        let nodes = (1..=processes).map(node).collect::<Result<_>>()?;
        let members = spec.members().map_err(cannot("find free ports"))?;
        Ok(Self { spec: spec.clone(), members, nodes })
    }

    /// Starts nodes that run this program, and waits until they serve.
    pub fn start(spec: &Spec, dir: &Path) -> Result<Self> {
        let cluster = Self::prepare(spec, dir)?;
        cluster.start_stopped()?;
        cluster.wait_until_caught_up(|| false)?;
        Ok(cluster)
    }

    fn node(&self, id: u16) -> MutexGuard<'_, NodeProcess> {
        self.nodes[usize::from(id) - 1].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the description of this cluster.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Replaces the subcommand and its options for the nodes that start from now on.
    pub fn set_command(&mut self, command: &str) {
        self.spec.arguments = command.split_whitespace().map(str::to_owned).collect();
    }

    /// Returns the ids of the nodes that have a process of their own.
    pub fn ids(&self) -> RangeInclusive<u16> {
        1..=self.last()
    }

    /// Returns the last of [`Cluster::ids`].
    pub fn last(&self) -> u16 {
        self.nodes.len() as u16
    }

    /// Returns the RESP address of a node's first core.
    pub fn address(&self, id: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.members[usize::from(id) - 1].client_port).into()
    }

    /// Returns a builder for a client of the cluster.
    pub fn client(&self) -> ClientBuilder {
        client_of(&self.members)
    }

    /// Returns a builder for a client that connects to the first node.
    pub fn client_of_first(&self) -> ClientBuilder {
        client_of(&self.members[..1])
    }

    /// Returns the data directory of node `id`.
    pub fn data_dir(&self, id: u16) -> PathBuf {
        self.node(id).dir.clone()
    }

    /// Returns the directory of a node's state machines.
    pub fn state_dir(&self, id: u16) -> PathBuf {
        self.data_dir(id).join(STATE_DIR)
    }

    /// Returns the output of a node since its last start.
    pub fn output(&self, id: u16) -> String {
        self.node(id).output()
    }

    /// Returns the process id of a node, unless it is paused or down.
    pub fn pid(&self, id: u16) -> Option<u32> {
        self.node(id).pid()
    }

    /// Returns the process ids of the running nodes, in order.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.ids().filter_map(|id| self.pid(id))
    }

    /// Returns the ids of the nodes that are neither paused nor down.
    pub fn running(&self) -> impl Iterator<Item = u16> {
        self.ids().filter(|&id| self.pid(id).is_some())
    }

    /// Starts or restarts a node, without waiting for it. Returns the time of the start.
    pub fn start_node(&self, id: u16) -> Result<Instant> {
        let command = self.spec.command(id, &self.data_dir(id), &self.members);
        let began = Instant::now();
        command.and_then(|it| self.node(id).start(it)).map_err(cannot("start a node"))?;
        Ok(began)
    }

    /// Starts the nodes that are not running, without waiting for them.
    pub fn start_stopped(&self) -> Result {
        let mut stopped = self.ids().filter(|&id| self.pid(id).is_none());
        stopped.try_for_each(|id| self.start_node(id).map(drop))
    }

    /// Sends SIGKILL, SIGSTOP or SIGCONT to a node, without waiting.
    pub fn signal(&self, id: u16, signal: libc::c_int) {
        self.node(id).signal(signal);
    }

    /// Kills a node, like `kill -9`, and waits until its process has ended.
    pub fn kill(&self, id: u16) {
        self.node(id).kill();
    }

    /// Kills a node, and deletes its data.
    pub fn wipe(&self, id: u16) -> Result {
        self.kill(id);
        fs::remove_dir_all(self.data_dir(id)).map_err(cannot("delete a node's data"))
    }

    /// Fails if a node has exited by itself, or has panicked.
    pub fn check(&self) -> Result {
        self.ids().try_for_each(|id| self.node(id).check())
    }

    /// Waits for `time`, or until `is_over` returns true.
    pub fn watch(&self, time: Duration, is_over: impl Fn() -> bool) -> Result {
        let began = Instant::now();
        while began.elapsed() < time && !is_over() {
            interrupt::sleep(time.saturating_sub(began.elapsed()).min(PARK_MAX))?;
            self.ids().try_for_each(|id| self.node(id).check_running())?;
        }
        Ok(())
    }

    /// Waits for `time`. Returns the start and the end of the wait.
    pub fn pass(&self, time: Duration) -> Result<(Instant, Instant)> {
        let from = Instant::now();
        self.watch(time, || false)?;
        Ok((from, Instant::now()))
    }

    /// Calls `poll` until it succeeds, for at most `bound`. Its errors describe the progress.
    pub fn until<T>(
        &self,
        what: &str,
        bound: Duration,
        mut poll: impl FnMut() -> std::result::Result<T, String>,
    ) -> Result<T> {
        let (began, mut report_at) = (Instant::now(), REPORT_INTERVAL);
        loop {
            interrupt::check()?;
            match poll() {
                Ok(found) => return Ok(found),
                Err(last) if began.elapsed() > bound => {
                    return Err(ClusterError::Timeout { what: what.to_owned(), bound, last });
                }
                Err(last) if began.elapsed() > report_at => {
                    eprintln!("  after {report_at:?} still waiting for {what}: {last}");
                    report_at += REPORT_INTERVAL;
                }
                Err(_) => {}
            }
            self.pass(POLL_PAUSE)?;
        }
    }

    /// Returns the processor time that the nodes have used, including those that were killed.
    pub fn processor_time(&self) -> Duration {
        self.ids().map(|id| self.node(id).processor_time()).sum()
    }

    /// Waits for `time`, and returns the percentage of a core that each node has used meanwhile.
    /// It is NaN if the kernel does not report it.
    pub fn cpu_percent(&self, time: Duration) -> Result<Vec<f64>> {
        let used = || self.pids().map(|pid| cpu_seconds(pid).unwrap_or(f64::NAN));
        let before = Vec::from_iter(used());
        let (from, to) = self.pass(time)?;
        let percent = |(after, before)| (after - before) * 100.0 / (to - from).as_secs_f64();
        Ok(used().zip(before).map(percent).collect())
    }

    /// Returns the most disk space that any node uses for `state/`, and for all its files.
    pub fn most_state_and_disk_bytes(&self) -> (u64, u64) {
        let most = |name| self.ids().map(|id| disk_bytes(&self.data_dir(id).join(name))).max();
        most(STATE_DIR).zip(most("")).unwrap_or_default()
    }
}

/// These methods need nodes that run this program.
impl Cluster {
    /// Returns a node's answer to `request`.
    pub fn ask<T: DeserializeOwned>(&self, id: u16, request: Request) -> Result<T> {
        request.send(&self.members[usize::from(id) - 1]).map_err(|source| {
            self.node(id).check_running().err().unwrap_or(ClusterError::Request { id, source })
        })
    }

    /// Returns the leader of `shard`, if a running node knows one that is running.
    pub fn leader(&self, shard: ShardId) -> Option<u16> {
        let mut named =
            self.running().filter_map(|id| self.ask(id, Request::Leader(shard.0)).ok()?);
        named.find(|leader| self.running().any(|id| id == *leader))
    }

    /// Returns the status of a node. Fails if one of its replicas has stopped, or failed a rehearsal.
    pub fn status(&self, id: u16) -> Result<Status> {
        let status: Status = self.ask(id, Request::Status)?;
        match &status.failure {
            Some(reason) => Err(self.node(id).failure(format!("has a failed replica: {reason}"))),
            None => Ok(status),
        }
    }

    /// Asks a node for its status, with a `pause` in between, until `is_done` accepts it.
    pub fn wait_for(&self, id: u16, pause: Duration, is_done: impl Fn(&Status) -> bool) -> Result {
        self.until(&format!("node {id}"), CATCH_UP_WITHIN, || {
            let progress = match self.status(id) {
                Ok(status) if !is_done(&status) => "its replicas are not ready",
                Err(ClusterError::Request { .. }) => "it is starting",
                ending => return Ok(ending.map(drop)),
            };
            std::thread::sleep(pause.saturating_sub(POLL_PAUSE));
            Err(progress.to_owned())
        })?
    }

    /// Waits until each node has caught up, or until `has_failed` returns true.
    pub fn wait_until_caught_up(&self, has_failed: impl Fn() -> bool) -> Result {
        let is_done = |status: &Status| status.is_caught_up || has_failed();
        self.ids().try_for_each(|id| self.wait_for(id, PARK_MAX, is_done))
    }

    /// Returns the activity of each node since the last call, or since it started.
    pub fn take_activity(&self) -> Result<Vec<Activity>> {
        self.ids().map(|id| self.status(id).map(|now| self.node(id).take_activity(now))).collect()
    }

    /// Adds the samples so far to the flame graph. A killed node loses those that it still has.
    pub fn take_samples(&self) {
        for id in self.running().filter(|_| frame::is_profiled()) {
            match self.ask(id, Request::Samples) {
                Ok(samples) => frame::add_samples(samples),
                Err(error) => frame::warn(&format!("the flame graph lacks a node: {error}")),
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.take_samples();
    }
}

fn client_of(members: &[Member]) -> ClientBuilder {
    let address = |member: &Member| format!("{}:{}", member.peer_host, member.peer_port);
    Client::builder(members.iter().map(address)).timeout(TIMEOUT)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::assert_matches;

    use super::*;

    #[test]
    fn a_dead_node_is_not_reported_as_idle() {
        let dir = tempfile::tempdir().unwrap();
        let spec = Spec { server: Some("true".into()), ..Spec::own("", 1, 1, 1) };
        let cluster = Cluster::prepare(&spec, dir.path()).unwrap();
        cluster.start_stopped().unwrap();
        let ending = cluster.cpu_percent(Duration::from_secs(60));
        assert_matches!(ending, Err(ClusterError::Node { id: 1, .. }));
    }
}
