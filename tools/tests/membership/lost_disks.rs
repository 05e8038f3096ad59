//! Nodes lose their disks and restart. The cluster recovers automatically from losing a minority,
//! and serves nothing after losing a majority.
//!
//! A node without data cannot distinguish a new cluster from one whose data it has lost. If it
//! bootstrapped its own cluster, it would acknowledge writes that later vanish and report existing
//! keys as missing. Each test case therefore bootstraps a cluster, runs reads and writes, wipes
//! some nodes, and restarts them with their original arguments. Clients query every node
//! throughout, and all replies must form a single history.
//!
//! The normal run covers [`CASES`]. `CORACLE_LOST_DISKS=all` runs every combination, in about ten
//! minutes. Any other value runs the cases whose names contain it, such as
//! `CORACLE_LOST_DISKS="lost [1] first"`.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::nodes::Nodes;
use crate::support::client::Outcome;
use crate::support::traffic::Traffic;
use crate::support::wait::{self, SOON};

use Directories::{Apart, Beside};
use Form::{AllVoters, Alone, Join, OneVoter};
use Order::{First, Last, Meanwhile};

/// Shards per cluster.
const SHARDS: usize = 2;

/// Nodes per cluster.
const NODES: u64 = 3;

/// Number of cases that run concurrently. They spend most of their time waiting.
const AT_ONCE: usize = 3;

/// Client threads per case.
const CLIENTS: usize = 2;

/// Operations that must be acknowledged before the disks are lost, and again after recovery.
const OPERATIONS: u64 = 20;

/// How long a cluster that has lost its majority is checked for not serving requests: several
/// election timeouts.
const DARK: Duration = Duration::from_secs(2);

/// How long nodes without data run alone and must not bootstrap a cluster: several times the
/// bootstrap delay.
const ALONE: Duration = Duration::from_millis(1500);

/// How often a case may run. See [`Case::depends_on_callers`].
const ATTEMPTS: usize = 10;

/// Log messages of a node that has no data and is waiting for other nodes.
const WAITING: [&str; 2] = ["has no data", "cannot reach node"];

/// The addresses of other nodes that a node is given on its first start and on restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// All nodes are listed, and all are initial voters.
    AllVoters,
    /// All nodes are listed, and node 1 is the only initial voter.
    OneVoter,
    /// No addresses, except that joining nodes get one member's address on their first start.
    Alone,
    /// The address of one member. Node 1 bootstraps the cluster alone and gets node 2's address on
    /// restart.
    Join,
}

/// When the wiped nodes are restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// All nodes are down, and the wiped nodes restart first.
    First,
    /// All nodes are down, and the wiped nodes restart last.
    Last,
    /// The other nodes keep running throughout.
    Meanwhile,
}

/// Placement of the data directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Directories {
    /// In the same parent directory.
    Beside,
    /// In separate parent directories, so that no node finds another's data.
    Apart,
}

/// A test case.
#[derive(Clone, Copy, Debug)]
struct Case {
    form: Form,
    /// The voters at the time the disks are lost. The other nodes are learners.
    voters: &'static [u64],
    lost: &'static [u64],
    order: Order,
    directories: Directories,
}

const ALL: &[u64] = &[1, 2, 3];

const fn case(
    form: Form,
    voters: &'static [u64],
    lost: &'static [u64],
    order: Order,
    directories: Directories,
) -> Case {
    Case { form, voters, lost, order, directories }
}

/// The cases of the normal run. They cover each address configuration, each restart order, the loss
/// of a minority and of a majority, and both directory placements.
const CASES: [Case; 5] = [
    case(AllVoters, ALL, &[1, 2], First, Apart),
    case(Alone, &[1], &[1], Meanwhile, Apart),
    case(Alone, ALL, &[1], First, Beside),
    case(OneVoter, ALL, &[1], First, Apart),
    case(Join, ALL, &[3], Last, Beside),
];

/// Returns all combinations except those in which a node cannot discover the others: it has no
/// addresses, no other node is running, and their directories are elsewhere.
fn all_cases() -> Vec<Case> {
    let mut all = Vec::new();
    for form in [AllVoters, OneVoter, Alone, Join] {
        for (voters, lost) in [
            (ALL, &[1][..]),
            (ALL, &[2]),
            (ALL, &[3]),
            (ALL, &[1, 2]),
            (ALL, &[2, 3]),
            (&[1], &[1]),
            (&[1], &[2]),
        ] {
            for order in [First, Last, Meanwhile] {
                for directories in [Beside, Apart] {
                    let cannot_know = (form, order, directories) == (Alone, First, Apart);
                    let cannot_be = form == AllVoters && voters != ALL;
                    if !cannot_know && !cannot_be {
                        all.push(case(form, voters, lost, order, directories));
                    }
                }
            }
        }
    }
    all
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { form, voters, lost, order, directories } = self;
        write!(
            f,
            "{form:?}, voters {voters:?}, lost {lost:?} {}, directories {}",
            format!("{order:?}").to_lowercase(),
            format!("{directories:?}").to_lowercase()
        )
    }
}

impl Case {
    /// Returns whether a majority of the voters still has its data.
    fn heals(&self) -> bool {
        let left = self.voters.iter().filter(|id| !self.lost.contains(id)).count();
        2 * left > self.voters.len()
    }

    /// Returns whether a wiped node learns of its cluster only if another node connects in time. If
    /// they are too slow, it founds a new cluster, and must fence itself at their first contact.
    fn depends_on_callers(&self) -> bool {
        (self.form, self.directories) == (Alone, Apart)
    }

    fn others(&self) -> Vec<u64> {
        (1..=NODES).filter(|id| !self.lost.contains(id)).collect()
    }

    /// Returns the arguments of node `id`. `back` is set if the node has been in the cluster
    /// before.
    fn arguments(&self, nodes: &Nodes, id: u64, back: bool) -> Vec<String> {
        match (self.form, id, back) {
            (AllVoters, ..) => nodes.naming(NODES),
            (OneVoter, ..) => {
                [nodes.naming(NODES), vec!["--voter".to_owned(), "1".to_owned()]].concat()
            }
            (Alone, _, true) | (_, 1, false) => nodes.alone(id),
            (Join, 1, true) => nodes.joining(1, 2),
            (Alone | Join, ..) => nodes.joining(id, 1),
        }
    }
}

/// A timestamped event log of one case.
struct Story {
    started: Instant,
    lines: Vec<String>,
}

impl Story {
    fn tell(&mut self, line: impl fmt::Display) {
        self.lines.push(format!("{:7.2} s  {line}", self.started.elapsed().as_secs_f64()));
    }
}

struct Scene<'a> {
    case: Case,
    nodes: Nodes,
    story: &'a mut Story,
}

impl Scene<'_> {
    fn start(&mut self, ids: &[u64], back: bool) {
        for id in ids {
            self.nodes.start_with(*id, &self.case.arguments(&self.nodes, *id, back));
        }
        self.story.tell(format_args!("nodes {ids:?} are started"));
    }

    /// Bootstraps the cluster and waits until it is healthy.
    fn found(&mut self) {
        if self.case.directories == Apart {
            self.nodes.keep_apart();
        }
        self.start(ALL, false);
        self.nodes.wait_for_a_write(1);
        if self.case.form != AllVoters {
            let promotion = if self.case.voters == ALL { " --promote" } else { "" };
            let (second, third) = (self.nodes.member(2), self.nodes.member(3));
            self.nodes.ctl(&format!("add {second} {third}{promotion}"));
        }
        self.wait_until_whole();
        self.story.tell("the cluster is whole");
    }

    /// Waits until every node is up, every replica is active, and every shard has a leader and the
    /// expected voters.
    #[track_caller]
    fn wait_until_whole(&self) {
        wait::until("the cluster to be whole", SOON, || {
            let status = self.nodes.status()?;
            let up = status["nodes"].as_array().map_or(0, |nodes| {
                nodes.iter().filter(|node| node["state"] == "up").count() as u64
            });
            if up != NODES || status["problems"] != json!([]) {
                return Err(format!("{up} nodes are up; {}", status["problems"]));
            }
            match self.nodes.voters() {
                voters if voters == vec![json!(self.case.voters); SHARDS] => Ok(()),
                voters => Err(format!("the voters are {voters:?}")),
            }
        });
    }

    /// Asserts that nodes without data keep waiting while the others are down, and log that they
    /// are waiting.
    #[track_caller]
    fn see_them_wait(&self, ids: &[u64]) {
        for id in ids {
            wait::until(&format!("node {id} to say what it waits for"), SOON, || {
                let output = self.nodes.running[id].output();
                let says_so = WAITING.iter().any(|text| output.contains(text));
                if says_so { Ok(()) } else { Err(output) }
            });
        }
        // A node keeps the UUID of a cluster that it has founded, so one check at the end suffices.
        std::thread::sleep(ALONE);
        let found = identities(&wait::until("a status", SOON, || self.nodes.status()));
        assert!(found.iter().all(Value::is_null), "{ids:?} founded a cluster: {found:?}");
    }

    /// Waits until all nodes report the original UUID `cluster`. Returns false if one was
    /// contacted too late, and has fenced itself.
    #[track_caller]
    fn wait_for_identity(&self, cluster: &Value) -> bool {
        let is_fenced = |id: &u64| self.nodes.data_dir(*id).join("FENCED").exists();
        wait::until(&format!("all nodes to belong to {cluster}"), SOON, || {
            if self.case.depends_on_callers() && self.case.lost.iter().any(is_fenced) {
                return Ok(false);
            }
            let found = identities(&self.nodes.status()?);
            let same = found.len() as u64 == NODES && found.iter().all(|uuid| uuid == cluster);
            if same { Ok(true) } else { Err(format!("{found:?}")) }
        })
    }

    fn start_traffic(&self) -> Traffic {
        Traffic::start_with((1..=NODES).map(|id| self.nodes.address(id)).collect(), CLIENTS, 1)
    }

    /// Wipes the disks and restarts the nodes in the case's order. If the majority is lost, returns
    /// clients that were started between the loss and the restart.
    fn lose_disks(&mut self) -> Option<Traffic> {
        let (lost, others) = (self.case.lost, self.case.others());
        let down = if self.case.order == Meanwhile { lost } else { ALL };
        for id in down {
            self.nodes.kill(*id);
        }
        for id in lost {
            self.nodes.wipe(*id);
        }
        self.story.tell(format_args!("nodes {down:?} are killed, the disks of {lost:?} are lost"));
        let late = (!self.case.heals()).then(|| self.start_traffic());
        match self.case.order {
            First => {
                self.start(lost, true);
                self.see_them_wait(lost);
                self.story.tell(format_args!("nodes {lost:?} wait, and say so"));
                self.start(&others, true);
            }
            Last => {
                self.start(&others, true);
                if self.case.heals() {
                    self.nodes.wait_for_a_write(others[0]);
                    self.story.tell(format_args!("nodes {others:?} serve"));
                }
                self.start(lost, true);
            }
            Meanwhile => self.start(lost, true),
        }
        late
    }

    /// Checks that the cluster recovers with all acknowledged writes.
    fn see_it_heal(&mut self, mut traffic: Traffic) -> Vec<String> {
        self.wait_until_whole();
        self.story.tell("the cluster is whole again");
        traffic.wait_for_more(OPERATIONS);
        let found = traffic.finish_with(self.nodes.client_of(1..=NODES));
        found.into_iter().map(|finding| finding.text).collect()
    }

    /// Checks that no node serves requests and that the cluster reports the outage.
    fn see_it_dark(&mut self, mut traffic: Traffic, mut late: Traffic) -> Vec<String> {
        wait::until("coraclectl to say that no shard has a leader", SOON, || {
            let problems = self.nodes.status()?["problems"].to_string();
            let says_so = problems
                .contains(&format!("No quorum: writes fail in shards 0-{}", SHARDS - 1))
                && problems.contains("is new or has lost data in shards");
            if says_so { Ok(()) } else { Err(problems) }
        });
        self.story.tell("coraclectl says that no shard has a leader");
        let mut clients: Vec<_> = (1..=NODES).map(|id| self.nodes.client_of(id..=id)).collect();
        let mut found = Vec::new();
        let end = Instant::now() + DARK;
        while Instant::now() < end {
            for (client, id) in clients.iter_mut().zip(1..) {
                match client.set("dark", "no", Duration::from_millis(100)) {
                    Outcome::Done(reply) => found.push(format!("node {id} took a write: {reply}")),
                    Outcome::Refused(_) | Outcome::Unknown(_) => {}
                }
            }
        }
        found.extend(traffic.check_histories().into_iter().map(|finding| finding.text));
        found.extend(late.check_histories().into_iter().map(|finding| finding.text));
        let more = late.tally().acknowledged;
        if more > 0 {
            found.push(format!("{more} operations were acknowledged without a majority"));
        }
        found
    }
}

/// Returns the cluster UUID that each node reports.
fn identities(status: &Value) -> Vec<Value> {
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    nodes.into_iter().map(|mut node| node["status"]["cluster_uuid"].take()).collect()
}

/// Runs one case and returns the problems found, or `None` if it must be repeated.
fn play(case: Case, story: &mut Story) -> Option<Vec<String>> {
    let mut scene = Scene { case, nodes: Nodes::prepare(SHARDS), story };
    scene.found();
    let cluster = Value::String(scene.nodes.cluster_uuid(1));
    let traffic = scene.start_traffic();
    traffic.wait_for_more(OPERATIONS);
    let late = scene.lose_disks();
    scene.wait_for_identity(&cluster).then_some(())?;
    scene.story.tell(format_args!("all nodes belong to {cluster}"));
    Some(match late {
        None => scene.see_it_heal(traffic),
        Some(late) => scene.see_it_dark(traffic, late),
    })
}

/// Runs one case. On failure, returns its event log.
fn outcome(case: Case) -> Result<Duration, String> {
    let started = Instant::now();
    let mut story = Story { started, lines: Vec::new() };
    let attempts = || (0..ATTEMPTS).find_map(|_| play(case, &mut story));
    let wrong = match catch_unwind(AssertUnwindSafe(attempts)) {
        Ok(Some(wrong)) => wrong,
        Ok(None) => vec!["a wiped node founded a cluster in every attempt".to_owned()],
        Err(panic) => vec![match panic.downcast::<String>() {
            Ok(text) => *text,
            Err(_) => "it panicked".to_owned(),
        }],
    };
    match wrong.is_empty() {
        true => Ok(started.elapsed()),
        false => Err(format!("{case}\n{}\n  {}", story.lines.join("\n"), wrong.join("\n  "))),
    }
}

#[test]
fn a_lost_disk_heals_and_a_lost_majority_serves_nothing() {
    let cases = match std::env::var("CORACLE_LOST_DISKS") {
        Err(_) => CASES.to_vec(),
        Ok(all) if all == "all" => all_cases(),
        Ok(part) => all_cases().into_iter().filter(|c| c.to_string().contains(&part)).collect(),
    };
    assert!(!cases.is_empty(), "no row has such a name");
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
                    match outcome(*case) {
                        Ok(took) => println!("{took:5.1?}  {case}"),
                        Err(story) => failed.lock().unwrap().push(story),
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    let count = failed.len();
    assert!(failed.is_empty(), "{count} of {} rows failed\n\n{}", cases.len(), failed.join("\n\n"));
}
