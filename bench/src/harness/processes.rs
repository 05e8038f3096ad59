//! A cluster whose nodes run in [child](super::child) processes.

use std::cell::Cell;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use coracle::LocalClusterConfig;
use coracle_process::Process;

use super::child::{FLAME_FILE, LEADER_FILE, SHARD_FILE};
use super::drive::LEADERS_WITHIN;
use super::error::HarnessError;
use super::wait::PARK_MAX;
use crate::{frame, interrupt};

/// How long a child may take to write its flame graph.
const FLAME_WITHIN: Duration = Duration::from_secs(120);
/// The unit of the times in `/proc`.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// The text by which the first line of a panic is recognised.
const PANICKED: &str = " panicked at ";
/// How many lines of a panic are shown: its location, its message and the innermost frames.
const PANIC_LINES_MAX: usize = 40;

/// The running children. Dropping them kills them.
pub struct Processes {
    /// One process per node, ordered by node id, or one process for all nodes.
    children: Vec<Process>,
    dir: PathBuf,
    /// The index of the child that was killed on purpose.
    killed: Cell<Option<usize>>,
}

impl Processes {
    /// Starts this program with `subcommand`, once per node if `is_one_per_node` is set, and waits
    /// until the first shard has a leader.
    ///
    /// # Errors
    /// Fails if a child cannot start or exits, or after an interrupt.
    pub fn start(
        config: &LocalClusterConfig,
        subcommand: &[&str],
        is_one_per_node: bool,
        is_profiled: bool,
    ) -> Result<Self, HarnessError> {
        let LocalClusterConfig { nodes, cores, shards, port, data_dir: dir } = config;
        let start = |only: Option<u16>| {
            let mut command = Command::new(std::env::current_exe()?);
            let cluster =
                format!("--port {port} --nodes {nodes} --cores {cores} --shards {shards}");
            command.args(subcommand).arg("--dir").arg(dir).args(cluster.split(' '));
            command.args(only.map(|id| format!("--only={id}")));
            command.args(is_profiled.then_some("--profile"));
            let name = only.map_or("the nodes".to_owned(), |id| format!("node {id}"));
            Process::start(&name, command, &dir.join(format!("{name}.log")))
        };
        let ids = if is_one_per_node { (1..=*nodes).map(Some).collect() } else { vec![None] };
        let children = ids.into_iter().map(start).collect::<Result<_, _>>();
        let children = children.map_err(|error| HarnessError::Start(error.into()))?;
        let mut processes = Self { children, dir: dir.clone(), killed: Cell::new(None) };
        for _ in 0..LEADERS_WITHIN.as_millis() / PARK_MAX.as_millis() {
            processes.check()?;
            if processes.leader().is_some() {
                return Ok(processes);
            }
            interrupt::sleep(PARK_MAX).map_err(|_| HarnessError::Interrupted)?;
        }
        Err(failure(&processes.children[0], format!("saw no leader within {LEADERS_WITHIN:?}")))
    }

    /// Returns the id of the node that was last seen to lead the first shard.
    pub fn leader(&self) -> Option<u16> {
        std::fs::read_to_string(self.dir.join(LEADER_FILE)).ok()?.parse().ok()
    }

    /// Makes the children report the leader of `shard` from now on.
    pub fn watch(&self, shard: coracle::ShardId) -> Result<(), HarnessError> {
        let path = self.dir.join(SHARD_FILE);
        std::fs::write(&path, shard.0.to_string())
            .map_err(|source| HarnessError::File { path, source })
    }

    fn index(&self, node: u16) -> usize {
        usize::from(node).saturating_sub(1).min(self.children.len() - 1)
    }

    /// Sends `signal` to the process of `node`.
    pub fn signal(&self, node: u16, signal: libc::c_int) {
        if signal == libc::SIGKILL {
            self.killed.set(Some(self.index(node)));
        }
        self.children[self.index(node)].signal(signal);
    }

    /// Returns the processor time that the children have used, including one that was killed.
    pub fn processor_time(&self) -> Duration {
        let ticks = |child: &Process| {
            used_ticks(&std::fs::read_to_string(format!("/proc/{}/stat", child.id())).ok()?)
        };
        CLOCK_TICK * self.children.iter().filter_map(ticks).sum::<u32>()
    }

    /// Fails if a child has exited by itself, or has panicked. A panic in a state machine stops
    /// only its replica, and the message would be deleted with the directory.
    fn check(&mut self) -> Result<(), HarnessError> {
        for (index, child) in self.children.iter_mut().enumerate() {
            if let Some(status) = child.ended().filter(|_| self.killed.get() != Some(index)) {
                return Err(failure(child, format!("has ended ({status})")));
            }
            if child.output().contains(PANICKED) {
                return Err(failure(child, "has panicked".to_owned()));
            }
        }
        Ok(())
    }

    /// Stops the children. Writes the flame graph of the leader of the first shard to `flamegraph`.
    ///
    /// # Errors
    /// Fails if a child has exited or panicked, or the flame graph cannot be written.
    pub fn stop(mut self) -> Result<(), HarnessError> {
        self.check()?;
        if !frame::is_profiled() {
            return Ok(());
        }
        let mut index = self.index(self.leader().unwrap_or(1));
        if self.killed.get() == Some(index) {
            index = (index + 1) % self.children.len();
        }
        let child = &mut self.children[index];
        child.signal(libc::SIGTERM);
        for _ in 0..FLAME_WITHIN.as_millis() / PARK_MAX.as_millis() {
            match child.ended() {
                Some(status) if status.code() == Some(interrupt::EXIT_CODE.into()) => {
                    let text = std::fs::read(self.dir.join(FLAME_FILE)).unwrap_or_default();
                    serde_json::from_slice(&text).map_or_else(frame::defer, frame::add_samples);
                    return Ok(());
                }
                Some(_) => break,
                None => std::thread::sleep(PARK_MAX),
            }
        }
        Err(failure(child, "wrote no flame graph".to_owned()))
    }
}

fn failure(child: &Process, problem: String) -> HarnessError {
    let output = first_panic(&child.output()).unwrap_or_else(|| child.last_lines());
    HarnessError::Child { name: child.name().to_owned(), problem, output }
}

/// Returns the beginning of the first panic in `output`, which a backtrace may follow.
fn first_panic(output: &str) -> Option<String> {
    let lines = output.lines().skip_while(|line| !line.contains(PANICKED));
    let lines = Vec::from_iter(lines.take(PANIC_LINES_MAX));
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Returns the sum of the user and system times in the text of `/proc/PID/stat`.
fn used_ticks(stat: &str) -> Option<u32> {
    // The second field is the program's name in parentheses, which may contain anything.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times.map(|ticks| ticks.parse::<u32>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_time_of_a_child_is_its_user_and_system_time() {
        let stat = "71 (a b) c) S 1 71 71 0 -1 4194304 500 0 2 0 300 40 9 9 20 0 4 0 8000";
        assert_eq!((used_ticks(stat), used_ticks("")), (Some(340), None));
    }

    #[test]
    fn a_long_backtrace_does_not_hide_the_panic() {
        let panic = "thread 'core-0' panicked at src/main.rs:7:9:\nno such word\n";
        let output = format!("started\n{panic}stack backtrace:\n{}", "  1: frame\n".repeat(200));
        let shown = first_panic(&output).unwrap_or_default();
        assert!(shown.starts_with(panic) && shown.lines().count() == PANIC_LINES_MAX, "{shown}");
        assert_eq!(first_panic("started\n"), None);
    }
}
