//! A cluster of real `coracle serve` processes on loopback. Nodes can be started, killed and wiped,
//! and are always killed when the cluster is dropped.
//!
//! Node *n* (from 1) keeps its data in `node-n/` and logs to `node-n.log` in the run's directory.
//! Its client ports begin at `base + 2 (n - 1) cores`, followed by its peer ports. The base is
//! below Linux's ephemeral port range, so that a restarted node finds its ports free.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use coracle_process::Process;

use super::TiersError;
use super::control::Control;
use super::monitor::Monitor;
use crate::interrupt;

/// The start and the size of the range that is searched for free ports.
const PORTS_FROM: u16 = 20_000;
const PORTS: u16 = 12_000;
/// Polling interval of a wait.
const LOOK_PAUSE: Duration = Duration::from_millis(5);
/// Interval between "still waiting" messages.
const SAY_EVERY: Duration = Duration::from_secs(10);
/// Timeout for a node to start and the cluster to serve. Allows for replaying long logs.
pub const READY_BOUND: Duration = Duration::from_secs(120);
/// Text that a node logs once its cores have recovered and it is serving.
pub const SERVES: &str = " serves on ";

/// The settings shared by the nodes of a cluster.
#[derive(Clone, Debug)]
pub struct Spec {
    /// The `coracle` executable.
    pub server: PathBuf,
    /// The run's directory.
    pub dir: PathBuf,
    /// Number of nodes.
    pub nodes: u64,
    /// Cores per node.
    pub cores: u16,
    /// Number of shards in the cluster.
    pub shards: u32,
    /// Extra arguments for `coracle serve`.
    pub settings: Vec<String>,
}

/// The nodes of a cluster. Dropping it kills the running ones.
#[derive(Debug)]
pub struct Cluster {
    spec: Spec,
    base: u16,
    /// The running nodes and their start times.
    nodes: BTreeMap<u64, (Process, Instant)>,
    monitor: Arc<Monitor>,
}

impl Cluster {
    /// Finds free ports without starting any node.
    ///
    /// # Errors
    /// No ports are free.
    pub fn prepare(spec: Spec, monitor: Arc<Monitor>) -> Result<Self, TiersError> {
        let count = u16::try_from(spec.nodes * 2 * u64::from(spec.cores))
            .ok()
            .filter(|count| *count <= PORTS)
            .ok_or(TiersError::Ports)?;
        let base = find_ports(count).ok_or(TiersError::Ports)?;
        Ok(Self { spec, base, nodes: BTreeMap::new(), monitor })
    }

    /// Returns the ids of all nodes.
    pub fn ids(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.spec.nodes
    }

    /// Starts node `id` without waiting for it to be ready.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(&mut self, id: u64) -> Result<Instant, TiersError> {
        let mut command = Command::new(&self.spec.server);
        command.args(self.arguments(id));
        let started = Instant::now();
        let log = self.spec.dir.join(format!("node-{id}.log"));
        let process = Process::start(&format!("node {id}"), command, &log).map_err(|source| {
            let server = self.spec.server.display().to_string();
            TiersError::Start { id, server, source }
        })?;
        self.monitor.watch(id, process.id());
        let before = self.nodes.insert(id, (process, started));
        assert!(before.is_none(), "node {id} is already running");
        Ok(started)
    }

    fn arguments(&self, id: u64) -> Vec<String> {
        let mut arguments = vec!["serve".to_owned()];
        let mut option = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        option("--id", id.to_string());
        option("--data-dir", self.data_dir(id).display().to_string());
        option("--cores", self.spec.cores.to_string());
        option("--shards", self.spec.shards.to_string());
        for member in self.ids() {
            let (client, peer) = (self.address(member), self.peer_address(member));
            option("--member", format!("{member}={client},{peer}"));
        }
        arguments.push("--no-admin".to_owned());
        arguments.extend(self.spec.settings.iter().cloned());
        arguments
    }

    /// Returns the client address of node `id`'s first core.
    pub fn address(&self, id: u64) -> SocketAddr {
        let first = self.base + 2 * (id - 1) as u16 * self.spec.cores;
        (Ipv4Addr::LOCALHOST, first).into()
    }

    fn peer_address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.address(id).port() + self.spec.cores).into()
    }

    /// Returns the client addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.ids().map(|id| self.address(id)).collect()
    }

    /// Returns the data directory of node `id`.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.spec.dir.join(format!("node-{id}"))
    }

    /// Returns the output of node `id` since its last start.
    pub fn log(&self, id: u64) -> String {
        self.nodes.get(&id).map(|(process, _)| process.output()).unwrap_or_default()
    }

    /// Starts all stopped nodes, and waits until every shard accepts writes.
    ///
    /// # Errors
    /// See [`Cluster::wait_ready`].
    pub fn start_all(&mut self) -> Result<(), TiersError> {
        self.start_stopped()?;
        self.wait_ready().map(drop)
    }

    /// Starts all stopped nodes without waiting for them to be ready.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start_stopped(&mut self) -> Result<(), TiersError> {
        self.ids().try_for_each(|id| match self.nodes.contains_key(&id) {
            true => Ok(()),
            false => self.start(id).map(drop),
        })
    }

    /// Waits until a write to every shard is acknowledged. Returns the times of the first and the
    /// last acknowledgment.
    ///
    /// # Errors
    /// A node has exited, or the wait timed out.
    pub fn wait_ready(&mut self) -> Result<(Instant, Instant), TiersError> {
        let mut control = self.control();
        let mut first = None;
        for shard in 0..self.spec.shards {
            let what = format!("a write to shard {shard}");
            self.until(&what, READY_BOUND, |_| control.put_probe(shard, "ready"))?;
            first.get_or_insert_with(Instant::now);
        }
        let last = Instant::now();
        Ok((first.unwrap_or(last), last))
    }

    /// Returns a client for control commands.
    pub fn control(&self) -> Control {
        Control::new(self.addresses(), self.spec.shards)
    }

    /// Polls `look` until it succeeds, checking each time that the nodes are alive.
    ///
    /// # Errors
    /// A node has exited, the program was interrupted, or `bound` has elapsed.
    pub fn until<T>(
        &mut self,
        what: &str,
        bound: Duration,
        mut look: impl FnMut(&Self) -> Result<T, String>,
    ) -> Result<T, TiersError> {
        let start = Instant::now();
        let mut say_after = SAY_EVERY;
        loop {
            interrupt::check()?;
            self.check_nodes()?;
            let last = match look(self) {
                Ok(found) => return Ok(found),
                Err(last) => last,
            };
            let waited = start.elapsed();
            if waited > bound {
                return Err(TiersError::Timeout { what: what.to_owned(), bound, last });
            }
            if waited > say_after {
                say_after += SAY_EVERY;
                eprintln!("  after {} s still waiting for {what}: {last}", waited.as_secs());
            }
            std::thread::sleep(LOOK_PAUSE);
        }
    }

    /// Waits for `time` while checking the nodes. Returns the start and end times.
    ///
    /// # Errors
    /// A node exits, or the program is asked to stop.
    pub fn pass(&mut self, time: Duration) -> Result<(Instant, Instant), TiersError> {
        let from = Instant::now();
        while from.elapsed() < time {
            let left = time.saturating_sub(from.elapsed());
            interrupt::sleep(left.min(Duration::from_millis(200)))?;
            self.check_nodes()?;
        }
        Ok((from, Instant::now()))
    }

    /// Waits until node `id` has logged `text` since its last start. Returns the time since that
    /// start.
    ///
    /// # Errors
    /// See [`Cluster::until`].
    pub fn wait_for_line(
        &mut self,
        id: u64,
        text: &str,
        bound: Duration,
    ) -> Result<Duration, TiersError> {
        let what = format!("node {id} to log {text:?}");
        self.until(&what, bound, |cluster| {
            let said = cluster.log(id).contains(text);
            if said { Ok(()) } else { Err("not logged yet".to_owned()) }
        })?;
        Ok(self.nodes.get(&id).map_or(Duration::ZERO, |(_, started)| started.elapsed()))
    }

    /// Checks that no node has exited unexpectedly.
    ///
    /// # Errors
    /// [`TiersError::NodeEnded`] with the last lines of its log.
    pub fn check_nodes(&mut self) -> Result<(), TiersError> {
        for (id, (process, _)) in &mut self.nodes {
            if let Some(status) = process.ended() {
                let lines = process.last_lines();
                return Err(TiersError::NodeEnded { id: *id, status, lines });
            }
        }
        Ok(())
    }

    /// Returns the process id of node `id`, if it is running.
    pub fn pid(&self, id: u64) -> Option<u32> {
        self.nodes.get(&id).map(|(process, _)| process.id())
    }

    /// Kills node `id`, like `kill -9`.
    pub fn kill(&mut self, id: u64) {
        self.monitor.forget(id);
        if let Some((process, _)) = self.nodes.remove(&id) {
            process.kill();
        }
    }

    /// Kills all nodes.
    pub fn kill_all(&mut self) {
        for id in self.ids() {
            self.kill(id);
        }
    }

    /// Deletes the data of node `id`, which must not be running.
    ///
    /// # Errors
    /// The directory cannot be removed.
    pub fn wipe(&mut self, id: u64) -> Result<(), TiersError> {
        assert!(!self.nodes.contains_key(&id), "node {id} runs");
        let dir = self.data_dir(id);
        fs::remove_dir_all(&dir)
            .map_err(|source| TiersError::Dir { dir: dir.display().to_string(), source })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// Returns the first of `count` consecutive ports that are currently free.
fn find_ports(count: u16) -> Option<u16> {
    let places = PORTS / count;
    let start = (std::process::id() % u32::from(places)) as u16;
    (0..places).map(|nth| PORTS_FROM + (start + nth) % places * count).find(|base| {
        let mut ports = *base..*base + count;
        ports.all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
    })
}

/// Returns the path of the `coracle` executable next to this program.
///
/// # Errors
/// The file does not exist.
pub fn server_beside_us() -> Result<PathBuf, TiersError> {
    let missing = |path: &Path| TiersError::NoServer(path.display().to_string());
    let own = std::env::current_exe().map_err(|_| missing(Path::new("coracle")))?;
    let server = own.with_file_name("coracle");
    if server.is_file() { Ok(server) } else { Err(missing(&server)) }
}

/// Returns the bytes available to this process on the file system of `dir`.
///
/// # Errors
/// Returns any I/O error.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let facts = rustix::fs::statvfs(dir)?;
    Ok(facts.f_bavail * facts.f_frsize)
}
