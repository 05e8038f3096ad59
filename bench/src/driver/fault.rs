//! The faults that the options ask for.

use std::collections::BTreeSet;
use std::str::FromStr;

use clap::{Args, value_parser};

/// The faults to inject.
#[derive(Args, Clone, Debug)]
pub struct FaultArgs {
    /// Inject a fault after a second of the measurement: kill-leader@5, pause-leader@5, restart@8
    /// or 'run@5:COMMAND'; may be repeated
    ///
    /// kill-leader and pause-leader hit the leader of the first shard, and restart starts the killed
    /// nodes again. These three need --processes. run passes a command to `sh`, and works with any
    /// target. With --sweep, the faults hit one more load at the highest sustained rate.
    #[arg(long, value_name = "WHAT@SECOND", help_heading = "Faults")]
    fault: Vec<Fault>,
    /// Seconds until a paused leader continues [default: 5]
    #[arg(long, value_name = "N", help_heading = "Faults")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    pause_seconds: Option<u32>,
}

/// An action, and the second of the measurement after which it is due.
#[derive(Clone, Debug, PartialEq)]
pub struct Fault {
    pub second: u64,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    KillLeader,
    PauseLeader,
    Restart,
    Run(String),
}

impl FromStr for Fault {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected kill-leader@S, pause-leader@S, restart@S or \
                                run@S:COMMAND, where S is a whole second, 1 or later";
        let (name, rest) = text.split_once('@').ok_or(EXPECTED)?;
        let (second, command) = rest.split_once(':').unwrap_or((rest, ""));
        let action = match (name, command.trim().is_empty()) {
            ("kill-leader", true) => Action::KillLeader,
            ("pause-leader", true) => Action::PauseLeader,
            ("restart", true) => Action::Restart,
            ("run", false) => Action::Run(command.to_owned()),
            _ => return Err(EXPECTED),
        };
        Ok(Self { second: second.parse().ok().filter(|&it| it > 0).ok_or(EXPECTED)?, action })
    }
}

impl FaultArgs {
    /// Returns the faults, ordered by time.
    pub fn list(&self) -> Vec<Fault> {
        let mut all = self.fault.clone();
        all.sort_by_key(|fault| fault.second);
        all
    }

    pub fn pause_seconds(&self) -> u64 {
        self.pause_seconds.unwrap_or(5).into()
    }

    /// Rejects faults that a load of `seconds` cannot inject or recover from. `processes` is the
    /// number of nodes that run in child processes of their own.
    pub fn check(&self, processes: u16, seconds: f64) -> Result<(), String> {
        let (mut killed, mut pause_ends) = (0, BTreeSet::new());
        for Fault { second, action } in self.list() {
            if second as f64 >= seconds {
                Err(format!("the run ends before the fault: use more than --seconds {second}"))?;
            }
            match action {
                Action::Run(_) => {}
                _ if processes == 0 => Err(format!(
                    "only the nodes of --processes can be killed, paused or restarted: for other \
                     targets, pass your own command with --fault 'run@{second}:COMMAND'"
                ))?,
                Action::KillLeader => killed += 1,
                Action::PauseLeader => _ = pause_ends.insert(second + self.pause_seconds()),
                Action::Restart if killed == 0 => Err("restart needs an earlier kill-leader")?,
                Action::Restart => killed = 0,
            }
        }
        if self.pause_seconds.is_some() && pause_ends.is_empty() {
            Err("--pause-seconds needs --fault pause-leader@SECOND")?;
        }
        let down = killed + pause_ends.range(seconds.ceil() as u64..).count();
        if down > 0 && 2 * down >= processes.into() {
            let other = if killed > 0 { "add --fault restart@S" } else { "lower --pause-seconds" };
            let nodes = 2 * down + 1;
            Err(format!("no majority is left at the end: use --nodes {nodes}, or {other}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::parse;

    #[test]
    fn a_command_may_contain_the_separators() {
        let action = Action::Run("ssh a@b:22 stop".to_owned());
        assert_eq!("run@3:ssh a@b:22 stop".parse(), Ok(Fault { second: 3, action }));
        for text in ["kill-leader", "kill-leader@0", "restart@1.5", "restart@2:x", "run@2", "x@2"] {
            assert!(text.parse::<Fault>().is_err(), "{text}");
        }
    }

    #[test]
    fn faults_that_cannot_work_are_refused() {
        for (processes, options, advice) in [
            (0, "--fault kill-leader@3", "--fault 'run@3:COMMAND'"),
            (1, "--fault kill-leader@3", "--nodes 3"),
            (3, "--fault kill-leader@3 --fault kill-leader@6", "--nodes 5"),
            (3, "--fault kill-leader@3 --fault restart@2", "an earlier kill-leader"),
            (3, "--fault kill-leader@3 --pause-seconds 2", "needs --fault pause-leader"),
            (3, "--fault pause-leader@10", "--seconds 10"),
            (1, "--fault pause-leader@5", "--pause-seconds"),
            (1, "--fault pause-leader@5 --pause-seconds 4", "accepted"),
            (3, "--fault kill-leader@7 --fault restart@5 --fault kill-leader@2", "accepted"),
            (0, "--fault run@1:true", "accepted"),
        ] {
            let args: FaultArgs = parse(["test"].into_iter().chain(options.split(' ')));
            let verdict = args.check(processes, 10.0).err().unwrap_or("accepted".to_owned());
            assert!(verdict.contains(advice), "{options}: {verdict}");
        }
    }
}
