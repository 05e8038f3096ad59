//! Starts nodes individually, joins them through one member's address, and runs `coraclectl`.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::support::confine::Confinement;
use crate::support::harness::{Harness, extends_harness};
use crate::support::process;
use crate::support::wait::{self, SOON};

/// Total number of nodes.
pub const NODES: u64 = 6;

/// Command timeout. It is generous because the machine may be slow and busy.
const TIMEOUT_FLAG: &str = "--timeout-s 120";

/// A set of individually started nodes, with helpers to run `coraclectl` against them.
pub struct Nodes {
    harness: Harness,
    shards: usize,
    /// The binary for subsequent starts, if not the `coracle` built with the test.
    program: Option<PathBuf>,
}

extends_harness!(Nodes);

impl Nodes {
    /// Reserves ports and a directory; starts nothing.
    pub fn prepare(shards: usize) -> Self {
        Self { harness: Harness::new(), shards, program: None }
    }

    /// Starts node 1, which bootstraps a cluster alone, and waits until it accepts a write.
    pub fn with_first(shards: usize) -> Self {
        let mut nodes = Self::prepare(shards);
        nodes.start_with(1, &nodes.alone(1));
        nodes.wait_for_a_write(1);
        nodes
    }

    /// Sets the binary for subsequent starts. `None` selects the `coracle` built with the test.
    pub fn run_program(&mut self, program: Option<PathBuf>) {
        self.program = program;
    }

    /// Waits until a write sent first to node `id` is acknowledged.
    #[track_caller]
    pub fn wait_for_a_write(&self, id: u64) {
        wait::until(&format!("a write to node {id}"), SOON, || {
            self.client_of([id]).set("ready", "yes", Duration::from_millis(500)).done()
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

    /// Starts node `id` and checks that it exits with an error that contains `why`.
    #[track_caller]
    pub fn refuses_to_start(&mut self, id: u64, addresses: &[String], why: &str) {
        self.start_with(id, addresses);
        let ended = self.take(id).wait_end(SOON);
        let last = ended.output.lines().last().unwrap_or_default();
        assert!(!ended.status.success() && last.contains(why), "{}", ended.output);
    }

    /// Waits until node `id` has persisted the protocol version that allows the new entry kinds.
    #[track_caller]
    pub fn wait_for_floor(&self, id: u64) {
        wait::until(&format!("node {id} to complete the upgrade"), SOON, || self.has_floor(id, 10));
    }

    /// Starts node `id` with only the address of `member`. A node that has been in the cluster
    /// before uses its stored member table.
    pub fn start(&mut self, id: u64, member: u64) {
        self.start_with(id, &self.joining(id, member));
    }

    /// Returns the arguments that give a node its own addresses.
    pub fn alone(&self, id: u64) -> Vec<String> {
        vec![
            "--client".to_owned(),
            self.address(id).to_string(),
            "--peer".to_owned(),
            self.peer_address(id).to_string(),
        ]
    }

    /// Returns the arguments that give a node its own addresses and that of `member`.
    pub fn joining(&self, id: u64, member: u64) -> Vec<String> {
        let mut arguments = self.alone(id);
        arguments.extend(["--join".to_owned(), self.peer_address(member).to_string()]);
        arguments
    }

    /// Returns the arguments that list the addresses of nodes 1 to `last`.
    pub fn naming(&self, last: u64) -> Vec<String> {
        (1..=last).flat_map(|id| ["--member".to_owned(), self.member(id)]).collect()
    }

    /// Starts node `id` with the address arguments `addresses`.
    pub fn start_with(&mut self, id: u64, addresses: &[String]) {
        let arguments = process::serve_arguments(id, &self.data_dir(id), self.shards, addresses);
        let (log, free) = (self.log(id), Confinement::default());
        let command = match &self.program {
            None => process::coracle(&arguments, &log, free),
            Some(program) => process::command(program, &arguments, &log, free),
        };
        self.start_command(id, command);
    }

    /// Returns whether node `id` has a data directory.
    pub fn was_started(&self, id: u64) -> bool {
        self.data_dir(id).exists()
    }

    /// Starts `coraclectl` with a long timeout, unless `line` has its own `--timeout-s`.
    pub fn begin(&self, line: &str) -> Running {
        let timeout_flag = if line.contains("--timeout-s") { "" } else { TIMEOUT_FLAG };
        let admin = |id: &u64| self.admin_address(*id).to_string();
        let admin: Vec<String> = self.running.keys().map(admin).collect();
        let child = crate::support::seccomp::command(env!("CARGO_BIN_EXE_coraclectl"))
            .args(["--admin", &admin.join(",")])
            .args(timeout_flag.split_whitespace())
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

    /// Returns the output of `coraclectl --json status`.
    ///
    /// # Errors
    /// Returns the error output of `coraclectl` if it prints no JSON.
    pub fn status(&self) -> Result<Value, String> {
        let output = self.begin("status --json").child.wait_with_output().unwrap();
        serde_json::from_slice(&output.stdout)
            .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Waits until node `id` reports a cluster UUID, and returns it.
    #[track_caller]
    pub fn cluster_uuid(&self, id: u64) -> String {
        wait::until(&format!("the cluster UUID of node {id}"), SOON, || {
            let status = self.status()?;
            let own = status["nodes"].as_array().into_iter().flatten().find(|it| it["id"] == id);
            let uuid = own.and_then(|node| node["status"]["cluster_uuid"].as_str());
            uuid.map(str::to_owned).ok_or_else(|| status.to_string())
        })
    }

    /// Runs a command and asserts that it fails with an error that contains `why`.
    #[track_caller]
    pub fn fails(&self, line: &str, why: &str) {
        let output = self.begin(line).child.wait_with_output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "coraclectl {line}: {err}");
        assert!(err.contains(why), "coraclectl {line}: {err}");
    }

    /// Waits until each shard has a leader, and returns the voters according to the leaders.
    #[track_caller]
    pub fn voters(&self) -> Vec<Value> {
        wait::until("a leader of each shard", SOON, || {
            let status: Value = serde_json::from_str(&self.ctl("shards --json")).unwrap();
            let shards = status["shards"].as_array().unwrap();
            if shards.iter().any(|shard| shard["leader"].is_null()) {
                return Err(status.to_string());
            }
            Ok(shards.iter().map(|shard| shard["voters"].clone()).collect())
        })
    }
}

/// A running `coraclectl` process.
pub struct Running {
    line: String,
    child: Child,
}

impl Running {
    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for the process, asserts that it succeeded, and returns its output.
    #[track_caller]
    pub fn end(self) -> String {
        let output = self.child.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        println!("$ coraclectl {}\n{err}{}", self.line, if out.len() < 500 { &out } else { "..." });
        assert!(output.status.success(), "coraclectl {}: {}", self.line, output.status);
        out
    }

    /// Waits for the process, accepting either success or failure of the command.
    pub fn end_somehow(self) {
        let output = self.child.wait_with_output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr);
        println!("$ coraclectl {}: {}\n{err}", self.line, output.status);
        assert!(matches!(output.status.code(), Some(0 | 1)), "coraclectl {}: {err}", self.line);
    }
}
