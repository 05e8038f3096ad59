//! [`NodeProcess`]: the process of one node, across its restarts.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use coracle::status::Histogram;
use coracle_process::Process;
use serde::Serialize;

use super::cgroup::Cgroup;
use super::error::ClusterError;
use super::status::Status;
use crate::files::disk_bytes;
use crate::usage;

/// The directory of the state machines' files, within a data directory.
pub const STATE_DIR: &str = "state";
/// The text by which the first line of a panic is recognised.
const PANICKED: &str = " panicked at ";
/// How many lines of a panic are shown: its location, its message and the innermost frames.
const PANIC_LINES_MAX: usize = 40;

/// A node that is running, paused or down.
#[derive(Default)]
pub struct NodeProcess {
    id: u16,
    pub dir: PathBuf,
    process: Option<Process>,
    /// Declared after the process, which has to end first.
    cgroup: Option<Cgroup>,
    is_paused: bool,
    is_killed: bool,
    /// The processor time of the node's earlier processes.
    used_before: Duration,
    /// The status at the last call of [`NodeProcess::take_activity`].
    seen: Status,
}

/// The activity of one node during a phase, and its size at the end.
#[derive(Debug, Serialize)]
pub struct Activity {
    /// The number of elections that its replicas have won.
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

impl NodeProcess {
    pub fn new(id: u16, dir: PathBuf, cgroup: Option<Cgroup>) -> Self {
        Self { id, dir, cgroup, ..Self::default() }
    }

    /// Replaces the process with one that runs `command`.
    pub fn start(&mut self, mut command: Command) -> std::io::Result<()> {
        self.kill();
        if let Some(cgroup) = &self.cgroup {
            command.arg("--cgroup").arg(cgroup.path());
        }
        let name = format!("node {}", self.id);
        self.process = Some(Process::start(&name, command, &self.dir.with_extension("log"))?);
        (self.is_paused, self.is_killed, self.seen) = (false, false, Status::default());
        Ok(())
    }

    /// Kills the process, and waits for its end.
    pub fn kill(&mut self) {
        self.used_before = self.processor_time();
        self.process = None;
    }

    /// Sends `signal`, unless the process has ended.
    pub fn signal(&mut self, signal: libc::c_int) {
        if let Some(process) = self.process.as_mut().filter(|_| !self.is_killed)
            && process.ended().is_none()
        {
            process.signal(signal);
            (self.is_paused, self.is_killed) = (signal == libc::SIGSTOP, signal == libc::SIGKILL);
        }
    }

    /// Returns the id of the process, unless the node is paused or down.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().filter(|_| !self.is_paused && !self.is_killed).map(Process::id)
    }

    pub fn processor_time(&self) -> Duration {
        let used = self.process.as_ref().and_then(|it| usage::processor_time(it.id()));
        self.used_before + used.unwrap_or_default()
    }

    /// Returns the output since the last start.
    pub fn output(&self) -> String {
        self.process.as_ref().map(Process::output).unwrap_or_default()
    }

    /// Returns an error that has the first panic of the process, or else its last output.
    pub fn failure(&self, problem: String) -> ClusterError {
        let last_lines = || self.process.as_ref().map(Process::last_lines).unwrap_or_default();
        let output = first_panic(&self.output()).unwrap_or_else(last_lines);
        ClusterError::Node { id: self.id, problem, output }
    }

    /// Fails if the process has exited by itself.
    pub fn check_running(&mut self) -> Result<(), ClusterError> {
        let process = self.process.as_mut().filter(|_| !self.is_killed);
        let Some(status) = process.and_then(Process::ended) else { return Ok(()) };
        let is_out_of_memory = self.cgroup.is_some() && status.code().is_none();
        let hint = if is_out_of_memory { ", perhaps because it exceeded --cgroup-mib" } else { "" };
        Err(self.failure(format!("has ended ({status}){hint}")))
    }

    /// Also fails after a panic, which in a state machine stops only its replica.
    pub fn check(&mut self) -> Result<(), ClusterError> {
        self.check_running()?;
        if self.output().contains(PANICKED) {
            return Err(self.failure("has panicked".to_owned()));
        }
        Ok(())
    }

    /// Returns the activity from the last call, or from the start, until the status `now`.
    pub fn take_activity(&mut self, now: Status) -> Activity {
        let before = std::mem::replace(&mut self.seen, now.clone());
        let turns = |status: &Status| Histogram { buckets: status.turns, sum_us: 0 };
        let turn_p999 = turns(&now).since(&turns(&before)).quantile(0.999).unwrap_or_default();
        let state_bytes = disk_bytes(&self.dir.join(STATE_DIR));
        Activity {
            elections_won: now.elections_won - before.elections_won,
            turn_p999_us: (turn_p999.as_micros() as u64).next_power_of_two() as f64,
            peak_resident_bytes: self.pid().and_then(usage::peak_rss_bytes).unwrap_or(0),
            state_bytes,
            log_bytes: disk_bytes(&self.dir).saturating_sub(state_bytes),
        }
    }
}

/// Returns the beginning of the first panic in `output`, which a backtrace may follow.
fn first_panic(output: &str) -> Option<String> {
    let lines = output.lines().skip_while(|line| !line.contains(PANICKED));
    let lines = Vec::from_iter(lines.take(PANIC_LINES_MAX));
    (!lines.is_empty()).then(|| lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_backtrace_does_not_hide_the_panic() {
        let panic = "thread 'core-0' panicked at src/main.rs:7:9:\nno such word\n";
        let output = format!("started\n{panic}stack backtrace:\n{}", "  1: frame\n".repeat(200));
        let shown = first_panic(&output).unwrap_or_default();
        assert!(shown.starts_with(panic) && shown.lines().count() == PANIC_LINES_MAX, "{shown}");
        assert_eq!(first_panic("started\n"), None);
    }
}
