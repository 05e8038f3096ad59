//! Changes membership continuously while nodes are killed, paused, stopped, or restarted without
//! their data.
//!
//! One `coraclectl` change runs after another, while faults are injected into one node at a time.
//! A node that has left may be wiped before it rejoins. Client histories must be linearizable, no
//! acknowledged write may be lost, and every change must complete. The long version continues with
//! random changes:
//!
//! ```sh
//! .ci/soak 10 churn
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::nodes::{NODES, Nodes};
use crate::support::random::Random;
use crate::support::traffic::{Finding, Traffic};
use crate::support::wait;

/// Number of shards, enough for several nodes to lead.
const SHARDS: usize = 3;

/// Client threads.
const CLIENTS: usize = 3;

/// The changes that every run begins with.
const FIRST_CHANGES: [Change; 4] =
    [Change::Restart(3), Change::Replace(1, 4), Change::Add(1), Change::Demote(2)];

/// Minimum and maximum number of voters.
const VOTERS: std::ops::RangeInclusive<usize> = 3..=5;

/// Maximum duration of a fault, in milliseconds: three election timeouts.
const TROUBLE_MS_MAX: u64 = 1500;

/// Maximum pause between faults, in milliseconds.
const PAUSE_MS_MAX: u64 = 500;

/// Polling interval for a running command.
const LOOK: Duration = Duration::from_millis(10);

/// A membership or leadership change.
#[derive(Clone, Copy, Debug)]
enum Change {
    /// Adds a voter.
    Add(u64),
    Remove(u64),
    /// Replaces the first node with the second.
    Replace(u64, u64),
    /// Temporarily demotes a voter, which keeps its replicas.
    Demote(u64),
    Spread,
    /// Drains, stops and restarts a node.
    Restart(u64),
}

/// A fault that currently affects a node.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    Killed(u64),
    Paused(u64),
}

struct Churn {
    nodes: Nodes,
    random: Random,
    voters: BTreeSet<u64>,
    trouble: Option<(Trouble, Instant)>,
    calm_until: Instant,
    made: BTreeMap<&'static str, u64>,
    timeline: Vec<String>,
    started: Instant,
}

impl Churn {
    fn note(&mut self, kind: &'static str, what: &str) {
        *self.made.entry(kind).or_default() += 1;
        self.timeline.push(format!("{:8.3} s: {what}", self.started.elapsed().as_secs_f64()));
    }

    fn one_of(&mut self, ids: &BTreeSet<u64>) -> u64 {
        let nth = self.random.below(ids.len() as u64);
        *ids.iter().nth(usize::try_from(nth).unwrap()).unwrap()
    }

    fn choose(&mut self) -> Change {
        let others: BTreeSet<u64> = (1..=NODES).filter(|id| !self.voters.contains(id)).collect();
        let voters = self.voters.clone();
        let (voter, other) = (self.one_of(&voters), self.one_of(&others));
        let (may_grow, may_shrink) = (voters.len() < *VOTERS.end(), voters.len() > *VOTERS.start());
        match self.random.below(8) {
            0 | 1 if may_grow => Change::Add(other),
            0..=2 if may_shrink => Change::Remove(voter),
            3 if may_shrink => Change::Demote(voter),
            4 => Change::Spread,
            5 => Change::Restart(voter),
            _ => Change::Replace(voter, other),
        }
    }

    /// Starts a node that is not a member, possibly after wiping its data.
    fn bring(&mut self, id: u64) {
        let mut how = "as it was";
        if self.nodes.was_started(id) && self.random.below(2) == 0 {
            self.nodes.wipe(id);
            how = "wiped";
        }
        let member = self.one_of(&self.voters.clone());
        self.nodes.start(id, member);
        self.note("bring", &format!("node {id} is started, {how}, with node {member} to join"));
    }

    /// Makes one change while injecting faults, and waits until it completes.
    fn change(&mut self, change: Change) {
        let lines: Vec<String> = match change {
            Change::Add(id) => {
                self.bring(id);
                vec![format!("add {} --promote", self.nodes.member(id))]
            }
            Change::Remove(id) => vec![format!("remove {id}")],
            Change::Replace(gone, come) => {
                self.bring(come);
                vec![format!("replace {gone} {}", self.nodes.member(come))]
            }
            Change::Demote(id) => vec![format!("demote {id}"), format!("promote {id}")],
            Change::Spread => vec!["transfer --spread".to_owned()],
            Change::Restart(id) => vec![format!("drain {id}")],
        };
        for line in lines {
            self.run(&line, matches!(change, Change::Restart(_)));
        }
        match change {
            Change::Add(id) => _ = self.voters.insert(id),
            Change::Remove(id) => self.take_leave(id),
            Change::Replace(gone, come) => {
                self.voters.insert(come);
                self.take_leave(gone);
            }
            Change::Demote(_) | Change::Spread => {}
            Change::Restart(id) => {
                self.nodes.stop(id);
                let others = self.voters.iter().copied().filter(|other| *other != id).collect();
                let member = self.one_of(&others);
                self.nodes.start(id, member);
            }
        }
        let voters: Vec<u64> = self.voters.iter().copied().collect();
        assert_eq!(self.nodes.voters(), vec![json!(voters); SHARDS], "after {change:?}");
    }

    fn take_leave(&mut self, id: u64) {
        self.voters.remove(&id);
        self.nodes.kill(id);
    }

    /// Runs a command. Unless `in_peace` is set, injects faults into one node at a time until the
    /// command ends.
    fn run(&mut self, line: &str, in_peace: bool) {
        self.note("commands", &format!("coraclectl {line}"));
        let mut command = self.nodes.begin(line);
        while command.is_running() {
            if !in_peace {
                self.make_trouble();
            }
            self.end_trouble(false);
            std::thread::sleep(LOOK);
        }
        self.end_trouble(true);
        command.end();
        self.note("done", "done");
    }

    fn make_trouble(&mut self) {
        if self.trouble.is_some() || Instant::now() < self.calm_until {
            return;
        }
        let running = self.nodes.running.keys().copied().collect();
        let id = self.one_of(&running);
        let length = Duration::from_millis(self.random.below(TROUBLE_MS_MAX) + 1);
        let trouble = if self.random.below(2) == 0 {
            self.note("kill", &format!("node {id} is killed, for {length:?}"));
            self.nodes.kill(id);
            Trouble::Killed(id)
        } else {
            self.note("pause", &format!("node {id} is paused, for {length:?}"));
            self.nodes.node(id).pause();
            Trouble::Paused(id)
        };
        self.trouble = Some((trouble, Instant::now() + length));
    }

    fn end_trouble(&mut self, now: bool) {
        let Some((trouble, _)) = self.trouble.take_if(|(_, end)| now || Instant::now() >= *end)
        else {
            return;
        };
        match trouble {
            Trouble::Killed(id) => {
                let others = self.voters.iter().copied().filter(|other| *other != id).collect();
                let member = self.one_of(&others);
                self.nodes.start(id, member);
            }
            Trouble::Paused(id) => self.nodes.node(id).resume(),
        }
        let pause = self.random.below(PAUSE_MS_MAX) + 1;
        self.calm_until = Instant::now() + Duration::from_millis(pause);
    }

    /// Reports nodes that exited unexpectedly and panics in the logs.
    fn complaints(&mut self) -> Vec<Finding> {
        let mut found = Vec::new();
        for (id, process) in &mut self.nodes.running {
            if !process.is_running() {
                found.push(format!("node {id} has ended:\n{}", process.output()).into());
            }
        }
        for id in 1..=NODES {
            let log = std::fs::read(self.nodes.log(id)).unwrap_or_default();
            let panics = |line: &&str| line.contains("panicked");
            let log = String::from_utf8_lossy(&log).into_owned();
            let lines = log.lines().filter(panics);
            found.extend(lines.map(|line| format!("node {id} logged: {line}").into()));
        }
        found
    }
}

#[test]
fn members_churn_while_nodes_are_in_trouble() {
    let seed = wait::from_env("CORACLE_FAULT_SEED", 1);
    let minutes = wait::from_env("CORACLE_FAULT_MINUTES", 0);
    let mut nodes = Nodes::with_first(SHARDS);
    nodes.start(2, 1);
    nodes.start(3, 1);
    nodes.ctl(&format!("add {} {} --promote", nodes.member(2), nodes.member(3)));
    let addresses = || (1..=NODES).map(|id| nodes.address(id)).collect();
    let mut traffic = Traffic::start_with(addresses(), CLIENTS, seed);
    let started = Instant::now();
    let mut churn = Churn {
        nodes,
        random: Random::new(seed),
        voters: BTreeSet::from([1, 2, 3]),
        trouble: None,
        calm_until: started,
        made: BTreeMap::new(),
        timeline: Vec::new(),
        started,
    };
    if minutes > 0 {
        traffic.hurry();
    }
    for change in FIRST_CHANGES {
        churn.change(change);
        traffic.wait_for_more(10);
    }
    let mut changes = FIRST_CHANGES.len();
    let end = started + Duration::from_secs(60 * minutes);
    while Instant::now() < end {
        let change = churn.choose();
        churn.change(change);
        changes += 1;
    }
    let voters = *churn.voters.first().unwrap()..=*churn.voters.last().unwrap();
    let mut wrong = traffic.finish_with(churn.nodes.client_of(voters));
    wrong.extend(churn.complaints());
    let tally = traffic.tally();
    println!("{changes} changes in {:?}; {:?}\n{tally:?}", started.elapsed(), churn.made);
    let gap_max = Duration::from_millis(wait::from_env("CORACLE_PAUSE_MS_MAX", 30_000));
    if tally.longest_gap > gap_max {
        wrong.push(format!("nothing was acknowledged for {:?}", tally.longest_gap).into());
    }
    if !wrong.is_empty() {
        let directory = churn.nodes.keep_directory();
        let details: Vec<&str> = wrong.iter().map(|finding| finding.detail.as_str()).collect();
        let all = format!("seed {seed}\n{}\n{}", details.join("\n"), churn.timeline.join("\n"));
        std::fs::write(directory.join("failure.txt"), all).unwrap();
        let texts: Vec<&str> = wrong.iter().map(|finding| finding.text.as_str()).collect();
        panic!("seed {seed}; all is kept in {}\n{}", directory.display(), texts.join("\n"));
    }
}
