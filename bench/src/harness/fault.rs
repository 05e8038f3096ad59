//! Kills or pauses the leader during a run, and measures the outage.

use std::time::Duration;

use clap::{Args, value_parser};
use serde::Serialize;

use super::meter::{Driven, Mark};
use super::stall::Stall;
use crate::nodes::Cluster as Processes;
use crate::report::median;

/// How long a leader is paused by default.
const PAUSE_SECONDS: u32 = 5;
/// The shortest stall at the end of a run that counts as a new outage.
const RELAPSE_MIN: Duration = Duration::from_secs(2);
/// How many times longer than a normal stall that stall must also be.
const RELAPSE_FACTOR: f64 = 4.0;

/// The fault to inject.
#[derive(Args, Clone, Debug)]
pub struct FaultArgs {
    /// Kill the leader of the first shard (SIGKILL) after this second of the measurement
    #[arg(long, value_name = "SECOND", requires = "processes", help_heading = "Faults")]
    #[arg(value_parser = value_parser!(u32).range(1..), conflicts_with = "addr")]
    kill_leader: Option<u32>,
    /// Pause the leader of the first shard (SIGSTOP) after this second of the measurement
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

    /// Returns the second after which a leader that was paused after `second` continues.
    fn resume_at(&self, second: u64) -> u64 {
        second + u64::from(self.pause_seconds.unwrap_or(PAUSE_SECONDS))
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
        } else if let Some(end) = self.pause_leader.map(|second| self.resume_at(second.into()))
            && end >= seconds.into()
            && nodes < 3
        {
            Err(format!(
                "the pause lasts until the run ends, and no majority is left to replace the \
                 leader: lower --pause-seconds, use more than --seconds {end}, or use --nodes 3"
            ))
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
    /// The longest time without a commit in the first shard after the fault, as the client saw it. Counts
    /// only the time in which a command for the shard was due and unanswered.
    pub outage_seconds: f64,
    /// Whether the shard committed again, and the cluster still worked at the end of the run.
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
    shard: coracle::ShardId,
    /// The node and the second of the fault, once it is injected.
    injected: Option<(u16, u64)>,
    is_paused: bool,
    longest: Stall,
    /// The length of the longest stall of each second that had a commit.
    stalls: Vec<Duration>,
}

impl<'a> Injector<'a> {
    /// Creates the injector for one run.
    pub fn new(args: &'a FaultArgs, processes: &'a Processes, shard: coracle::ShardId) -> Self {
        Self {
            args,
            processes,
            shard,
            injected: None,
            is_paused: false,
            longest: Stall::default(),
            stalls: Vec::new(),
        }
    }

    /// Advances to `mark`. Returns the fault if it was injected just now.
    pub fn follow(&mut self, mark: Mark<'_>) -> Option<Fault> {
        if let Mark::Second(_, interval) = mark
            && !interval.stall.length.is_zero()
        {
            self.stalls.push(interval.stall.length);
        }
        let Some((node, second)) = self.injected else {
            let Mark::Second(number, _) = mark else { return None };
            return self.inject_if_due(number);
        };
        if let Mark::Second(_, interval) | Mark::Drained(_, interval) = mark {
            self.longest.keep_longer(interval.stall.after(Duration::from_secs(second)));
        }
        let resume_at = self.args.resume_at(second);
        if self.is_paused && !matches!(mark, Mark::Second(number, _) if number < resume_at) {
            self.is_paused = false;
            self.processes.signal(node, libc::SIGCONT);
        }
        None
    }

    /// Injects the fault in the first second, from the requested one on, that has a known leader.
    fn inject_if_due(&mut self, number: u64) -> Option<Fault> {
        self.args.second().filter(|&second| number >= second.into())?;
        let node = self.processes.leader(self.shard)?;
        self.is_paused = self.args.pause_leader.is_some();
        self.processes.signal(node, if self.is_paused { libc::SIGSTOP } else { libc::SIGKILL });
        self.injected = Some((node, number));
        self.longest = Stall::at(Duration::from_secs(number));
        self.fault()
    }

    /// Returns the fault, if it was injected, with its effect on the run that ended as `driven`.
    pub fn finish(self, driven: &Driven) -> Option<Fault> {
        let recovered = has_recovered(self.longest, &self.stalls, driven);
        self.fault().map(|fault| Fault { recovered, ..fault })
    }

    /// Returns the fault, if it has been injected, with the outage so far.
    fn fault(&self) -> Option<Fault> {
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

/// Returns true if the `outage` is over, and commands were neither failing nor stalled at the end.
/// The median of the other `stalls` is taken as normal, so that a slow cluster does not fail.
fn has_recovered(outage: Stall, stalls: &[Duration], driven: &Driven) -> bool {
    let others = stalls.iter().filter(|&&length| length < outage.length);
    let normal = median(others.map(Duration::as_secs_f64)).unwrap_or(0.0);
    let limit = RELAPSE_MIN.max(Duration::from_secs_f64(normal * RELAPSE_FACTOR));
    !outage.is_open && !driven.ends_in_failure && driven.last_stall < limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_stops_again_has_not_recovered_but_a_slow_one_has() {
        let ms = Duration::from_millis;
        let recovered = |is_open, normal, last, ends_in_failure| {
            let outage = Stall { from: ms(1000), to: ms(6000), length: ms(5000), is_open };
            let driven = Driven { last_stall: ms(last), ends_in_failure, ..Driven::default() };
            has_recovered(outage, &[ms(normal), outage.length], &driven)
        };
        assert!(recovered(false, 10, 900, false), "a short delay");
        assert!(recovered(false, 1500, 3000, false), "a slow cluster");
        assert!(!recovered(false, 10, 3000, false), "a second outage");
        assert!(!recovered(false, 10, 10, true), "failing commands");
        assert!(!recovered(true, 1500, 5000, false), "the outage continues");
    }
}
