//! Injects faults during a load, and measures the outage that follows each.

use std::collections::VecDeque;
use std::io;
use std::process::Command;
use std::time::Duration;

use coracle::ShardId;
use coracle_process::Process;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Serialize;
use tempfile::NamedTempFile;

use super::fault::{Action, Fault, FaultArgs};
use super::stall::Stall;
use super::stats::Stats;
use crate::environment::hide_logins;
use crate::frame::Fallible;
use crate::interrupt;
use crate::nodes::Cluster;
use crate::report::median;
use crate::wait::{Deadline, PARK_MAX};

/// How long the command of a fault may run on after the load.
const COMMAND_WITHIN: Duration = Duration::from_secs(30);
/// How much of a command the tables and charts show.
const LABEL_CHARS_MAX: usize = 24;
/// The shortest stall at the end of a load that counts as a new outage, in seconds.
const RELAPSE_SECONDS_MIN: f64 = 2.0;
/// How many times longer than a normal stall that stall must also be.
const RELAPSE_FACTOR: f64 = 4.0;

/// The processes that faults act on, and the shard whose leader they hit.
pub type Nodes<'a> = Option<(&'a Cluster, ShardId)>;

/// An injected fault and its effect. Times are seconds since the start of the measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Injected {
    /// The fault in words, such as "killed node 2".
    pub action: String,
    /// `killed` or `paused`, if the fault hit the leader.
    leader: Option<&'static str>,
    /// The id of that leader.
    node: Option<u16>,
    /// The second after which the fault was injected.
    pub second: u64,
    /// The start of the outage.
    pub outage_from: f64,
    /// The end of the outage.
    pub outage_to: f64,
    /// The length of the longest stall between this fault and the next.
    outage_seconds: f64,
    /// Whether the outage has ended, and the target still worked at the end of the load.
    pub recovered: bool,
    /// With `--p99-ms`, the second in which p99 was within that bound again. If it never left the
    /// bound, the first second after the fault.
    pub within_bound_from: Option<u64>,
}

impl Injected {
    /// Returns the node that the fault has killed.
    pub fn killed(&self) -> Option<u16> {
        self.node.filter(|_| self.leader == Some("killed"))
    }

    /// Returns the outage in words.
    pub fn outage(&self) -> String {
        let bound = if self.recovered { "" } else { "at least " };
        format!("outage of {bound}{:.2} s", self.outage_seconds)
    }
}

/// Follows a load, and injects each fault when it is due.
#[derive(Default)]
pub struct Injector<'a> {
    pub nodes: Nodes<'a>,
    pause_seconds: u64,
    pending: VecDeque<Fault>,
    injected: Vec<Injected>,
    killed: Vec<u16>,
    /// The paused nodes, each with the second after which it continues.
    paused: Vec<(u16, u64)>,
    commands: Vec<Shell>,
    errors: Vec<String>,
    /// The longest stall of each second.
    stalls: Vec<Stall>,
}

impl<'a> Injector<'a> {
    pub fn new(args: &FaultArgs, nodes: Nodes<'a>) -> Self {
        let (pending, pause_seconds) = (args.list().into(), args.pause_seconds());
        Self { nodes, pause_seconds, pending, ..Self::default() }
    }

    pub fn has_faults(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Notes the longest stall of an interval.
    pub fn observe(&mut self, stats: &Stats) {
        self.stalls.extend(Some(stats.stall).filter(|stall| !stall.length().is_zero()));
    }

    /// Resumes the nodes whose pause is over after `second`.
    pub fn resume(&mut self, second: u64) {
        for (node, _) in self.paused.extract_if(.., |(_, end)| *end <= second) {
            self.nodes.iter().for_each(|(cluster, _)| cluster.signal(node, libc::SIGCONT));
        }
    }

    /// Injects the faults that are due after `second`, and describes them.
    pub fn advance(&mut self, second: u64) -> Option<String> {
        self.resume(second);
        let mut actions = Vec::new();
        while let Some(fault) = self.pending.front().filter(|it| it.second <= second).cloned()
            && let Some(injected) = self.inject(fault.action, second)
        {
            self.pending.pop_front();
            actions.push(injected.action.clone());
            self.injected.push(injected);
        }
        (!actions.is_empty()).then(|| actions.join(" and "))
    }

    /// Returns `None` if the fault has to wait until a leader is known.
    fn inject(&mut self, action: Action, second: u64) -> Option<Injected> {
        let done = |action| Injected { action, second, ..Injected::default() };
        if let Action::Run(line) = action {
            match Shell::start(&line) {
                Ok(command) => self.commands.push(command),
                Err(error) => self.errors.push(format!("cannot run `{line}`: {error}")),
            }
            let line = hide_logins(&line);
            let cut = if line.chars().count() > LABEL_CHARS_MAX { "..." } else { "" };
            return Some(done(format!("ran `{line:.LABEL_CHARS_MAX$}{cut}`")));
        }
        let (cluster, shard) = self.nodes?;
        if action == Action::Restart {
            self.errors.extend(
                self.killed
                    .iter()
                    .filter_map(|&it| Some(cluster.start_node(it).err()?.to_string())),
            );
            let nodes = Vec::from_iter(self.killed.drain(..).map(|node| format!("node {node}")));
            return Some(done(format!("restarted {}", nodes.join(" and "))));
        }
        let node = cluster.leader(shard)?;
        let verb = if action == Action::KillLeader {
            cluster.signal(node, libc::SIGKILL);
            self.killed.push(node);
            "killed"
        } else {
            cluster.signal(node, libc::SIGSTOP);
            self.paused.push((node, second + self.pause_seconds));
            "paused"
        };
        Some(Injected {
            leader: Some(verb),
            node: Some(node),
            ..done(format!("{verb} node {node}"))
        })
    }

    /// Returns the faults with their effects on the load, and whether all could be injected.
    pub fn finish(mut self, load: &Stats) -> (Vec<Injected>, Fallible) {
        let times = Vec::from_iter(self.injected.iter().map(|it| Duration::from_secs(it.second)));
        for (fault, &time) in self.injected.iter_mut().zip(&times) {
            let next = times.iter().find(|&&next| next > time).unwrap_or(&Duration::MAX);
            let mut outage = Stall::at(time);
            // A stall that the next fault causes begins at the last answer before that fault.
            let earlier = self
                .stalls
                .iter()
                .filter(|it| it.to <= *next || it.from + it.length() / 10 < *next);
            earlier.for_each(|stall| outage.keep_longer(stall.after(time)));
            [fault.outage_from, fault.outage_to, fault.outage_seconds] =
                [outage.from, outage.to, outage.length()].map(|time| time.as_secs_f64());
            fault.recovered = has_recovered(time, outage, &self.stalls, load);
        }
        self.errors.extend(self.pending.front().map(|Fault { second, .. }| {
            format!("the load ended before the fault of second {second} could be injected")
        }));
        let mut deadline = Deadline::after(COMMAND_WITHIN);
        for Shell { command, .. } in &mut self.commands {
            while command.ended().is_none() && !deadline.has_passed() {
                std::thread::sleep(PARK_MAX);
            }
            let problem = match command.ended() {
                Some(status) if status.success() => continue,
                Some(status) => format!("failed ({status})"),
                None => format!("still ran {COMMAND_WITHIN:?} after the load"),
            };
            let output = command.last_lines();
            let colon = if output.trim().is_empty() { "" } else { ":\n" };
            self.errors.push(format!("`{}` {problem}{colon}{}", command.name(), output.trim_end()));
        }
        let is_fine = self.errors.is_empty() || interrupt::is_requested();
        (self.injected, if is_fine { Ok(()) } else { Err(self.errors.join("; ").into()) })
    }
}

/// The command of a fault. If it still runs on drop, it is killed with its children. A command that
/// has ended may leave processes behind, such as a server that it has restarted.
struct Shell {
    command: Process,
    _output: NamedTempFile,
}

impl Shell {
    fn start(line: &str) -> io::Result<Self> {
        let (mut shell, output) = (Command::new("sh"), NamedTempFile::new()?);
        shell.args(["-c", line]);
        Ok(Self { command: Process::start(line, shell, output.path())?, _output: output })
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        if self.command.ended().is_none()
            && let Some(group) = Pid::from_raw(self.command.id().cast_signed())
        {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Returns true if the `outage` after the fault at `time` is over, and requests were neither failing
/// nor stalled at the end. The median of the other `stalls` is normal, so a slow cluster passes.
fn has_recovered(time: Duration, outage: Stall, stalls: &[Stall], load: &Stats) -> bool {
    // After a harmless fault, the longest stall may by chance be that of the last requests.
    let continues = outage.is_open && outage.length() * 2 >= load.elapsed.saturating_sub(time);
    let others = stalls.iter().filter(|stall| stall.length() < outage.length());
    let normal = median(others.map(|stall| stall.length().as_secs_f64())).unwrap_or(0.0);
    let limit = RELAPSE_SECONDS_MIN.max(normal * RELAPSE_FACTOR);
    let ends_in_failure = (0..2).any(|kind| load.last_failure[kind] > load.last_success[kind]);
    let has_relapsed = (outage.is_open && ends_in_failure)
        || load.still_failing().is_some()
        || load.last_stall.as_secs_f64() >= limit;
    // An interrupt abandons the last requests.
    !continues && (!has_relapsed || interrupt::is_requested())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::parse;

    /// Runs commands after seconds 1 and 4 of 10. `stalls` are in milliseconds.
    fn effects(stalls: &[(u64, u64)], last_failure: Option<u64>) -> Vec<(f64, bool)> {
        let args = parse("test --fault run@4:true --fault run@1:true".split(' '));
        let mut injector = Injector::new(&args, None);
        assert!((1..10).filter(|&second| injector.advance(second).is_some()).eq([1, 4]));
        let (elapsed, last_failure) = (Duration::from_secs(10), [last_failure, None]);
        let mut load = Stats { elapsed, last_failure, ..Stats::default() };
        for [from, to] in stalls.iter().map(|it| [it.0, it.1].map(Duration::from_millis)) {
            load.stall = Stall { from, to, is_open: to == elapsed };
            load.last_stall = to - from;
            injector.observe(&load);
        }
        Vec::from_iter(injector.finish(&load).0.iter().map(|it| (it.outage_seconds, it.recovered)))
    }

    #[test]
    fn each_fault_has_its_own_outage() {
        let stalls = [(990, 1500), (3995, 6000), (9990, 10_000)];
        assert_eq!(effects(&stalls, None), [(0.5, true), (2.0, true)]);
    }

    #[test]
    fn a_cluster_that_stops_again_has_not_recovered_but_a_slow_one_has() {
        let recovered = |stalls: &[_], last_failure| effects(stalls, last_failure)[1].1;
        assert!(recovered(&[(0, 10), (9900, 10_000)], None), "a harmless fault");
        assert!(recovered(&[(0, 1500), (4000, 7000), (7000, 10_000)], None), "a slow cluster");
        assert!(!recovered(&[(0, 10), (4000, 7000), (7000, 10_000)], None), "a second outage");
        assert!(!recovered(&[(4000, 5000), (9990, 10_000)], Some(1)), "failing requests");
        assert!(!recovered(&[(0, 2000), (4000, 10_000)], None), "the outage continues");
    }

    #[test]
    fn a_short_outage_that_ends_in_failures_is_not_over() {
        let [time, from, to] = [1000, 1800, 2000].map(Duration::from_millis);
        let [last_success, last_failure] = [from, to].map(|it| [Some(it.as_nanos() as u64), None]);
        let load = Stats { elapsed: to, last_success, last_failure, ..Stats::default() };
        assert!(!has_recovered(time, Stall { from, to, is_open: true }, &[], &load));
    }

    #[test]
    fn an_unfinished_command_is_killed_with_its_children() -> Fallible {
        let mut deadline = Deadline::after(Duration::from_secs(60));
        let mut wait_until = |is_done: &dyn Fn() -> bool| {
            while !is_done() {
                assert!(!deadline.has_passed());
                std::thread::sleep(PARK_MAX);
            }
        };
        let shell = Shell::start("sleep 120 & echo $!; wait")?;
        wait_until(&|| shell.command.output().ends_with('\n'));
        let stat = format!("/proc/{}/stat", shell.command.output().trim());
        drop(shell);
        wait_until(&|| std::fs::read_to_string(&stat).ok().is_none_or(|it| it.contains(") Z")));
        Ok(())
    }
}
