//! Kills or pauses the leader during a run, and measures the outage.

use std::time::Duration;

use clap::{Args, value_parser};
use serde::Serialize;

use super::meter::Mark;
use super::processes::Processes;
use super::stall::Stall;

/// How long a leader is paused by default.
const PAUSE_SECONDS: u32 = 5;

/// The fault to inject.
#[derive(Args, Clone, Debug)]
pub struct FaultArgs {
    /// Kill the leader of shard 0 (SIGKILL) after this second of the measurement
    #[arg(long, value_name = "SECOND", requires = "processes", help_heading = "Faults")]
    #[arg(value_parser = value_parser!(u32).range(1..), conflicts_with = "addr")]
    kill_leader: Option<u32>,
    /// Pause the leader of shard 0 (SIGSTOP) after this second of the measurement
    #[arg(long, value_name = "SECOND", requires = "processes", help_heading = "Faults")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    #[arg(conflicts_with_all = ["addr", "kill_leader"])]
    pause_leader: Option<u32>,
    /// Seconds until the paused leader continues [default: 5]
    #[arg(long, value_name = "N", requires = "pause_leader", help_heading = "Faults")]
    #[arg(value_parser = value_parser!(u32).range(1..), conflicts_with = "kill_leader")]
    pause_seconds: Option<u32>,
}

impl FaultArgs {
    fn second(&self) -> Option<u32> {
        self.kill_leader.or(self.pause_leader)
    }

    /// Returns true if the run has a fault.
    pub fn is_on(&self) -> bool {
        self.second().is_some()
    }

    /// Rejects a fault from which a run of `seconds` on `nodes` nodes cannot recover.
    ///
    /// # Errors
    /// A message that suggests other options.
    pub fn check(&self, nodes: u16, seconds: u32) -> Result<(), String> {
        if let Some(second) = self.second().filter(|&second| second >= seconds) {
            Err(format!("the run ends before the fault: use more than --seconds {second}"))
        } else if self.kill_leader.is_some() && nodes < 3 {
            Err("the other nodes need a majority to replace the leader: use --nodes 3".to_owned())
        } else {
            Ok(())
        }
    }
}

/// An injected fault and its effect.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Fault {
    /// `killed` or `paused`.
    pub leader: &'static str,
    /// The id of the node.
    pub node: u16,
    /// The second of the measurement after which the fault was injected.
    pub second: u64,
    /// Time since the start of the measurement at which the outage began, in seconds.
    pub outage_from: f64,
    /// Time since the start of the measurement at which the outage ended, in seconds.
    pub outage_to: f64,
    /// The longest time without a commit in shard 0 after the fault, as the client saw it. Counts
    /// only the time in which a command for the shard was due and unanswered.
    pub outage_seconds: f64,
    /// Whether the shard committed again before the end of the run.
    pub recovered: bool,
}

impl Fault {
    /// Returns the fault in words, such as "killed node 2".
    pub fn action(&self) -> String {
        format!("{} node {}", self.leader, self.node)
    }

    /// Returns the length of the outage as text.
    pub fn outage(&self) -> String {
        let bound = if self.recovered { "" } else { "at least " };
        format!("{bound}{:.2} s", self.outage_seconds)
    }
}

/// Follows a run, and injects the fault when it is due.
pub struct Injector<'a> {
    args: &'a FaultArgs,
    processes: &'a Processes,
    /// The node and the second of the fault, once it is injected.
    injected: Option<(u16, u64)>,
    is_paused: bool,
    longest: Stall,
}

impl<'a> Injector<'a> {
    /// Creates the injector for one run.
    pub fn new(args: &'a FaultArgs, processes: &'a Processes) -> Self {
        Self { args, processes, injected: None, is_paused: false, longest: Stall::default() }
    }

    /// Advances to `mark`. Returns the fault if it was injected just now.
    pub fn follow(&mut self, mark: Mark<'_>) -> Option<Fault> {
        let Some((node, second)) = self.injected else {
            let Mark::Second(number, _) = mark else { return None };
            return self.inject_if_due(number);
        };
        if let Mark::Second(_, interval) | Mark::Drained(_, interval) = mark {
            self.longest.keep_longer(interval.stall.after(Duration::from_secs(second)));
        }
        let resume_at = second + u64::from(self.args.pause_seconds.unwrap_or(PAUSE_SECONDS));
        if self.is_paused && !matches!(mark, Mark::Second(number, _) if number < resume_at) {
            self.is_paused = false;
            self.processes.signal(node, libc::SIGCONT);
        }
        None
    }

    /// Injects the fault in the first second, from the requested one on, that has a known leader.
    fn inject_if_due(&mut self, number: u64) -> Option<Fault> {
        self.args.second().filter(|&second| number >= second.into())?;
        let node = self.processes.leader()?;
        self.is_paused = self.args.pause_leader.is_some();
        self.processes.signal(node, if self.is_paused { libc::SIGSTOP } else { libc::SIGKILL });
        self.injected = Some((node, number));
        self.longest = Stall::at(Duration::from_secs(number));
        self.fault()
    }

    /// Returns the fault, if it has been injected, with the outage so far.
    pub fn fault(&self) -> Option<Fault> {
        self.injected.map(|(node, second)| Fault {
            leader: if self.args.pause_leader.is_some() { "paused" } else { "killed" },
            node,
            second,
            outage_from: self.longest.from.as_secs_f64(),
            outage_to: self.longest.to.as_secs_f64(),
            outage_seconds: self.longest.length.as_secs_f64(),
            recovered: !self.longest.is_open,
        })
    }
}
