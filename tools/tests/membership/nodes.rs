//! Nodes that are started one by one and know each other by one address, and `coraclectl`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::support::client::{Client, Outcome};
use crate::support::cluster::REPLY_TIMEOUT;
use crate::support::confine::Confinement;
use crate::support::ports::Ports;
use crate::support::process::Process;
use crate::support::wait::{self, SOON};

/// Nodes that there are in all.
pub const NODES: u64 = 6;

/// How long a command may take: far more than it does, because the machine may be slow and busy.
const PATIENCE: &str = "--timeout-s 120";

/// Size of a log segment: small, since no test here writes much.
const SEGMENT_MIB: u64 = 16;

/// Nodes that are started one by one, and `coraclectl`.
pub struct Nodes {
    // Before the directory, so that the processes are gone when it is removed.
    pub running: BTreeMap<u64, Process>,
    shards: usize,
    /// No data directory has another one beside it.
    apart: bool,
    /// What is started from now on, if it is not the `coracle` that was built with the test.
    program: Option<PathBuf>,
    ports: Ports,
    directory: TempDir,
}

impl Nodes {
    /// Reserves ports and a directory; starts nothing.
    pub fn prepare(shards: usize) -> Self {
        let directory = tempfile::Builder::new().prefix("coracle-test-").tempdir().unwrap();
        let (running, ports) = (BTreeMap::new(), Ports::reserve());
        Self { running, shards, apart: false, program: None, ports, directory }
    }

    /// Starts node 1, which founds a cluster alone, and waits until it takes a write.
    pub fn with_first(shards: usize) -> Self {
        let mut nodes = Self::prepare(shards);
        nodes.start_with(1, &nodes.alone(1));
        nodes.wait_for_a_write(1);
        nodes
    }

    /// Has no data directory lie beside another one.
    pub fn keep_apart(&mut self) {
        self.apart = true;
    }

    /// Has this program started from now on; `None` is the `coracle` that was built with the test.
    pub fn run_program(&mut self, program: Option<PathBuf>) {
        self.program = program;
    }

    /// Waits until a write is acknowledged that node `id` was asked for first.
    #[track_caller]
    pub fn wait_for_a_write(&self, id: u64) {
        wait::until(&format!("a write to node {id}"), SOON, || {
            match self.client(id..=id).set("ready", "yes", Duration::from_millis(500)) {
                Outcome::Done(_) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }

    /// Waits until `count` nodes are up and `coraclectl status` reports no problem.
    #[track_caller]
    pub fn wait_until_whole(&self, count: u64) {
        wait::until("all nodes to take part", SOON, || {
            let status = self.status()?;
            let up = status["nodes"].as_array().map_or(0, |nodes| {
                nodes.iter().filter(|node| node["state"] == "up").count() as u64
            });
            match up == count && status["problems"] == serde_json::json!([]) {
                true => Ok(()),
                false => Err(format!("{up} nodes are up; {}", status["problems"])),
            }
        });
    }

    /// Waits until node `id` has logged `text`.
    #[track_caller]
    pub fn wait_for_output(&self, id: u64, text: &str) {
        wait::until(&format!("node {id} to log '{text}'"), SOON, || {
            let output = self.running[&id].output();
            if output.contains(text) { Ok(()) } else { Err(output) }
        });
    }

    /// Starts node `id`, and checks that it ends with an error that contains `why`.
    #[track_caller]
    pub fn refuses_to_start(&mut self, id: u64, addresses: &[String], why: &str) {
        self.start_with(id, addresses);
        let ended = self.running.remove(&id).unwrap().wait_end(SOON);
        let last = ended.output.lines().last().unwrap_or_default();
        assert!(!ended.status.success() && last.contains(why), "{}", ended.output);
    }

    /// Waits until node `id` has stored that new kinds of entries may be written.
    #[track_caller]
    pub fn wait_for_floor(&self, id: u64) {
        wait::until(&format!("node {id} to complete the upgrade"), SOON, || {
            let file = self.data_dir(id).join("cluster.toml");
            let text = std::fs::read_to_string(file).unwrap_or_default();
            if text.contains("protocol = 7") { Ok(()) } else { Err(text) }
        });
    }

    pub fn address(&self, id: u64) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.client(id)).into()
    }

    pub fn member(&self, id: u64) -> String {
        format!("{id}={},{}", self.address(id), self.peer(id))
    }

    pub fn peer(&self, id: u64) -> String {
        format!("127.0.0.1:{}", self.ports.peer(id))
    }

    /// Starts node `id`. The address of `member` is all that it is told about the cluster; when it has been in it
    /// before, its address book counts.
    pub fn start(&mut self, id: u64, member: u64) {
        self.start_with(id, &self.joining(id, member));
    }

    /// Arguments of a node that is told its own addresses.
    pub fn alone(&self, id: u64) -> Vec<String> {
        vec![
            "--client".to_owned(),
            self.address(id).to_string(),
            "--peer".to_owned(),
            self.peer(id),
        ]
    }

    /// Arguments of a node that is told where `member` is, too.
    pub fn joining(&self, id: u64, member: u64) -> Vec<String> {
        let mut arguments = self.alone(id);
        arguments.extend(["--join".to_owned(), self.peer(member)]);
        arguments
    }

    /// Arguments of a node that is told where the nodes up to `last` are.
    pub fn naming(&self, last: u64) -> Vec<String> {
        (1..=last).flat_map(|id| ["--member".to_owned(), self.member(id)]).collect()
    }

    /// Starts node `id`; `addresses` are its arguments that say who is reached where.
    pub fn start_with(&mut self, id: u64, addresses: &[String]) {
        let dir = self.data_dir(id);
        let mut arguments = vec!["serve".to_owned()];
        let mut option = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        option("--id", id.to_string());
        option("--data-dir", dir.to_str().unwrap().to_owned());
        option("--shards", self.shards.to_string());
        option("--segment-mib", SEGMENT_MIB.to_string());
        arguments.extend_from_slice(addresses);
        let (name, log) = (format!("node {id}"), self.log(id));
        let process = match &self.program {
            None => Process::start(&name, &arguments, &log, Confinement::default()),
            Some(program) => {
                Process::start_program(program, &name, &arguments, &log, Confinement::default())
            }
        };
        assert!(self.running.insert(id, process).is_none(), "node {id} runs already");
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        let own = if self.apart { format!("home-{id}") } else { String::new() };
        self.directory.path().join(own).join(format!("node-{id}"))
    }

    /// What all processes of node `id` have printed.
    pub fn log(&self, id: u64) -> PathBuf {
        self.directory.path().join(format!("node-{id}.log"))
    }

    /// Has everything left where it is, for whoever wants to look at it; gives the place.
    pub fn keep_directory(&mut self) -> PathBuf {
        self.directory.disable_cleanup(true);
        self.directory.path().to_owned()
    }

    /// Whether node `id` has data.
    pub fn was_started(&self, id: u64) -> bool {
        self.data_dir(id).exists()
    }

    /// Takes all data from node `id`, which does not run.
    pub fn wipe(&self, id: u64) {
        assert!(!self.running.contains_key(&id), "node {id} runs");
        std::fs::remove_dir_all(self.data_dir(id)).unwrap();
    }

    pub fn kill(&mut self, id: u64) {
        self.running.remove(&id).unwrap_or_else(|| panic!("node {id} does not run")).kill();
    }

    pub fn terminate(&mut self, id: u64) {
        let process = self.running.remove(&id).unwrap();
        process.signal(libc::SIGTERM);
        let ended = process.wait_end(SOON);
        assert!(ended.status.success(), "node {id}: {}\n{}", ended.status, ended.output);
    }

    pub fn client(&self, nodes: std::ops::RangeInclusive<u64>) -> Client {
        Client::new(nodes.map(|id| self.address(id)).collect(), REPLY_TIMEOUT)
    }

    /// Starts `coraclectl`, which tries for long unless `line` has another `--timeout-s`.
    pub fn begin(&self, line: &str) -> Running {
        let patience = if line.contains("--timeout-s") { "" } else { PATIENCE };
        let admin = |id: &u64| format!("127.0.0.1:{}", self.ports.admin(*id));
        let admin: Vec<String> = self.running.keys().map(admin).collect();
        let child = Command::new(env!("CARGO_BIN_EXE_coraclectl"))
            .args(["--admin", &admin.join(",")])
            .args(patience.split_whitespace())
            .args(line.split_whitespace())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        Running { line: line.to_owned(), child }
    }

    pub fn ctl(&self, line: &str) -> String {
        self.begin(line).end()
    }

    /// What all running nodes say of the cluster, as `coraclectl --json status` shows it.
    ///
    /// # Errors
    /// What `coraclectl` says, if it can't tell.
    pub fn status(&self) -> Result<Value, String> {
        let output = self.begin("status --json").child.wait_with_output().unwrap();
        serde_json::from_slice(&output.stdout)
            .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Runs a command that cannot be done, for the reason `why`.
    #[track_caller]
    pub fn fails(&self, line: &str, why: &str) {
        let output = self.begin(line).child.wait_with_output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "coraclectl {line}: {err}");
        assert!(err.contains(why), "coraclectl {line}: {err}");
    }

    /// Who votes in each shard, by its leader.
    pub fn voters(&self) -> Vec<Value> {
        let status: Value = serde_json::from_str(&self.ctl("shards --json")).unwrap();
        status["shards"].as_array().unwrap().iter().map(|shard| shard["voters"].clone()).collect()
    }
}

/// A `coraclectl` that runs.
pub struct Running {
    line: String,
    child: Child,
}

impl Running {
    /// Whether it has not ended yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for its success; gives what it printed.
    #[track_caller]
    pub fn end(self) -> String {
        let output = self.child.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        println!("$ coraclectl {}\n{err}{}", self.line, if out.len() < 500 { &out } else { "..." });
        assert!(output.status.success(), "coraclectl {}: {}", self.line, output.status);
        out
    }

    /// Waits until it has ended, whether it could do what it was to do or not.
    pub fn end_somehow(self) {
        let output = self.child.wait_with_output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr);
        println!("$ coraclectl {}: {}\n{err}", self.line, output.status);
        assert!(matches!(output.status.code(), Some(0 | 1)), "coraclectl {}: {err}", self.line);
    }
}
