//! Injects faults from a seeded plan: it kills, pauses and restarts nodes, and degrades the network
//! between them. Faults overlap. Periodically all of them are healed, and the cluster must serve
//! again.
//!
//! Faults are drawn from a deck that holds every kind once, so that a long run has equal numbers of
//! each. The same seed draws the same faults, but their timing depends on real time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use clap::ValueEnum;

use super::client::Outcome;
use super::cluster::{Cluster, NODES, SHARDS, key_in_shard};
use super::network::Network;
use super::network::proxy::FaultId;
use super::network::rule::Rule;
use super::process::Process;
use super::random::Random;
use super::snapshots::info_number;
use super::wait::{self, SOON};

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    KillLeader,
    KillAny,
    KillAll,
    LoseDisk,
    Terminate,
    RollingRestart,
    PauseLeader,
    PauseAny,
    IsolateLeader,
    IsolateAny,
    MuteLeader,
    DeafenLeader,
    LateReplies,
    OneWay,
    Bridge,
    IsolateAll,
    Clog,
    Narrow,
    Delay,
    Drop,
    Reorder,
    Duplicate,
    Replay,
    Corrupt,
    Cut,
}

use Kind::*;

impl Kind {
    /// Returns whether this fault needs the frame-aware proxy.
    fn needs_proxy(self) -> bool {
        matches!(
            self,
            LateReplies
                | Clog
                | Narrow
                | Delay
                | Drop
                | Reorder
                | Duplicate
                | Replay
                | Corrupt
                | Cut
        )
    }
}

/// Maximum number of concurrent faults. Each fault phase picks a random limit up to this.
const OVERLAP_MAX: u64 = 3;

/// Range of the final delay of replies to a leader that is about to be isolated. The delay is
/// longer than an election, so the old leader still considers itself the leader after it has been
/// replaced.
const LATE_MS: (u64, u64) = (1400, 2200);

/// Step by which the delay of replies to a leader grows. A sudden jump would look like a lost
/// quorum and make the leader step down.
const LATE_STEP: Duration = Duration::from_millis(200);
const LATE_STEP_EVERY: Duration = Duration::from_millis(150);

/// How long a leader is isolated after its replies have been delayed.
const CUT_OFF: Duration = Duration::from_millis(2500);

/// How long faults last and how often they come, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Time between two faults.
    pub pause: (u64, u64),
    /// Duration of a fault.
    pub length: (u64, u64),
    /// Duration of a fault phase.
    pub chaos: (u64, u64),
    /// Duration of the healthy phase that follows each fault phase.
    pub calm: u64,
}

/// The expected state of a node.
#[derive(Debug)]
enum State {
    Up,
    Paused,
    /// The node was sent SIGTERM, and is restarted once it exits.
    Ending(Box<Process>, Instant),
    Down,
}

/// A scheduled action.
#[derive(Clone, Debug)]
enum Step {
    Start(u64),
    Resume(u64),
    Terminate(u64),
    /// The next delay increase of [`Kind::LateReplies`].
    Delay(FaultId, u64, u32),
    Mute(u64),
    Heal(FaultId),
    Cut(u64, u64),
}

/// The fault injector of one test.
#[derive(Debug)]
pub struct Nemesis {
    pace: Pace,
    random: Random,
    deck: Vec<Kind>,
    kinds: Vec<Kind>,
    states: BTreeMap<u64, State>,
    /// The node that lost its disk, until all its replicas participate again. No second node of the
    /// three may lose its disk in the meantime, because a majority must keep the acknowledged
    /// writes.
    returning: Option<u64>,
    later: BTreeMap<(Instant, u64), Step>,
    /// The end times of the active faults.
    ends: Vec<Instant>,
    count: u64,
    started: Instant,
    timeline: Vec<String>,
    made: BTreeMap<Kind, u64>,
    recoveries: Vec<Duration>,
}

impl Nemesis {
    /// Creates a nemesis for a cluster whose nodes are all running. A nonempty `names` restricts
    /// the kinds of faults.
    #[track_caller]
    pub fn new(cluster: &mut Cluster, pace: Pace, seed: u64, names: &[String]) -> Self {
        let is_proxied = matches!(cluster.network, Network::Proxied(_));
        let is_meant = |kind: &Kind| names.is_empty() || names.contains(&format!("{kind:?}"));
        let is_possible = |kind: &Kind| is_proxied || !kind.needs_proxy();
        let all = Kind::value_variants().iter().copied();
        let kinds: Vec<Kind> = all.filter(is_meant).filter(is_possible).collect();
        assert!(!kinds.is_empty(), "no faults of {names:?} are possible here");
        Self {
            pace,
            random: Random::new(seed),
            deck: Vec::new(),
            kinds,
            states: (1..=NODES).map(|id| (id, State::Up)).collect(),
            returning: None,
            later: BTreeMap::new(),
            ends: Vec::new(),
            count: 0,
            started: Instant::now(),
            timeline: Vec::new(),
            made: BTreeMap::new(),
            recoveries: Vec::new(),
        }
    }

    /// Returns the timestamped log of actions.
    pub fn timeline(&self) -> &[String] {
        &self.timeline
    }

    /// Returns the number of injected faults of each kind.
    pub fn made(&self) -> &BTreeMap<Kind, u64> {
        &self.made
    }

    /// Returns the times from healing all faults until every shard accepted a write.
    pub fn recoveries(&self) -> &[Duration] {
        &self.recoveries
    }

    /// Runs one fault phase and one healthy phase. `moment` returns the current position in the
    /// clients' histories, and `progress` is called periodically.
    ///
    /// # Errors
    /// Fails if a node exits unexpectedly or does not exit on request, or if the cluster does not
    /// recover.
    pub fn cycle(
        &mut self,
        cluster: &mut Cluster,
        moment: &dyn Fn() -> u64,
        progress: &mut dyn FnMut(&Self),
    ) -> Result<(), String> {
        let chaos = self.between(self.pace.chaos);
        let end = Instant::now() + chaos;
        let overlap_max = usize::try_from(1 + self.random.below(OVERLAP_MAX)).unwrap();
        let mut next = Instant::now();
        while Instant::now() < end {
            self.ends.retain(|end| *end > Instant::now());
            if Instant::now() >= next && self.ends.len() < overlap_max {
                self.strike(cluster, moment());
                next = Instant::now() + self.between(self.pace.pause);
            }
            self.tick(cluster)?;
            progress(self);
            std::thread::sleep(Duration::from_millis(10));
        }
        self.heal_all(cluster, moment())?;
        self.ends.clear();
        let end = Instant::now() + Duration::from_millis(self.pace.calm);
        while Instant::now() < end {
            self.tick(cluster)?;
            progress(self);
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    fn between(&mut self, (low, high): (u64, u64)) -> Duration {
        Duration::from_millis(low + self.random.below(high - low + 1))
    }

    fn one_of(&mut self, nodes: &[u64]) -> Option<u64> {
        let nth = self.random.below(nodes.len().max(1) as u64);
        nodes.get(usize::try_from(nth).unwrap()).copied()
    }

    fn note(&mut self, what: impl fmt::Display) {
        self.timeline.push(format!("{:8.3} s  {what}", self.started.elapsed().as_secs_f64()));
    }

    fn up(&self) -> Vec<u64> {
        let is_up = |(id, state): (&u64, &State)| matches!(state, State::Up).then_some(*id);
        self.states.iter().filter_map(is_up).collect()
    }

    fn after(&mut self, delay: Duration, step: Step) {
        self.count += 1;
        self.later.insert((Instant::now() + delay, self.count), step);
    }

    fn new_fault(&mut self) -> FaultId {
        self.count += 1;
        self.count
    }

    /// Returns the leader of a random shard, according to a running node. Falls back to that node.
    fn leader(&mut self, cluster: &Cluster) -> Option<u64> {
        let up = self.up();
        let shard = u16::try_from(self.random.below(u64::from(SHARDS))).unwrap();
        let asked = self.one_of(&up)?;
        let leader = cluster.leader_of(&key_in_shard("ready", shard), asked);
        leader.filter(|leader| up.contains(leader)).or(Some(asked))
    }

    fn strike(&mut self, cluster: &mut Cluster, moment: u64) {
        if self.deck.is_empty() {
            self.deck = self.kinds.clone();
        }
        let nth = usize::try_from(self.random.below(self.deck.len() as u64)).unwrap();
        let kind = self.deck.swap_remove(nth);
        let length = self.between(self.pace.length);
        let any = 1 + self.random.below(NODES);
        let other = 1 + (any + self.random.below(NODES - 1)) % NODES;
        let leader = self.leader(cluster);
        let up = self.up();
        let up_any = self.one_of(&up);
        let what = match kind {
            KillLeader => leader.map(|id| self.kill(cluster, id, length)),
            KillAny => up_any.map(|id| self.kill(cluster, id, length)),
            KillAll => (!up.is_empty()).then(|| {
                let killed = up.iter().map(|id| self.kill(cluster, *id, length / 4));
                killed.collect::<Vec<_>>().join(", ")
            }),
            LoseDisk => up_any.filter(|_| self.returning.is_none()).map(|id| {
                let killed = self.kill(cluster, id, length);
                cluster.wipe(id);
                self.returning = Some(id);
                format!("{killed}, without its disk")
            }),
            Terminate => up_any.map(|id| self.terminate(cluster, id)),
            RollingRestart => {
                for (nth, id) in (1..=NODES).enumerate() {
                    let delay = length / 2 * u32::try_from(nth).unwrap();
                    self.after(delay, Step::Terminate(id));
                }
                Some(format!("each node in turn, {:?} apart", length / 2))
            }
            PauseLeader => leader.map(|id| self.pause(cluster, id, length)),
            PauseAny => up_any.map(|id| self.pause(cluster, id, length)),
            IsolateLeader => leader.map(|id| self.isolate(cluster, &[id], length)),
            IsolateAny => Some(self.isolate(cluster, &[any], length)),
            IsolateAll => Some(self.isolate(cluster, &[1, 2, 3], length)),
            MuteLeader => leader.map(|id| {
                self.impair(cluster, &directions(|from, _| from == id), &Rule::deaf(), length)
            }),
            DeafenLeader => leader.map(|id| {
                self.impair(cluster, &directions(|_, to| to == id), &Rule::deaf(), length)
            }),
            LateReplies => leader.map(|id| self.delay_and_mute(id)),
            OneWay => Some(self.impair(cluster, &[(any, other)], &Rule::deaf(), length)),
            Bridge => {
                let both = [(any, other), (other, any)];
                Some(self.impair(cluster, &both, &Rule::deaf(), length))
            }
            Cut => {
                let times = 1 + u32::try_from(self.random.below(5)).unwrap();
                for nth in 0..times {
                    self.after(length / times * nth, Step::Cut(any, other));
                }
                Some(format!("between {any} and {other}, {times} times in {length:?}"))
            }
            Clog | Narrow | Delay | Drop | Reorder | Duplicate | Replay | Corrupt => {
                let rule = self.rule(kind);
                let chosen = match self.random.below(3) {
                    0 => directions(|_, _| true),
                    1 => directions(|from, to| from == any || to == any),
                    _ => vec![(any, other)],
                };
                Some(self.impair(cluster, &chosen, &rule, length))
            }
        };
        if let Some(what) = what {
            *self.made.entry(kind).or_default() += 1;
            let length = match kind {
                RollingRestart => length * 2,
                LateReplies => CUT_OFF * 3 / 2,
                _ => length,
            };
            self.ends.push(Instant::now() + length);
            self.note(format_args!("{kind:?}: {what} [{moment}]"));
        }
    }

    fn rule(&mut self, kind: Kind) -> Rule {
        let mut rule = Rule::default();
        let share = 50 + self.random.below(300);
        match kind {
            Clog => rule.clogged = true,
            Narrow => rule.bytes_per_second = 2_000 + self.random.below(50_000),
            Delay => rule.delay_max = Duration::from_millis(5 + self.random.below(200)),
            Drop => rule.dropped = share,
            Reorder => rule.reordered = share,
            Duplicate => rule.duplicated = share,
            Replay => rule.replayed = share,
            Corrupt => rule.corrupted = share / 2,
            _ => unreachable!("{kind:?} is not a network rule"),
        }
        rule
    }

    fn kill(&mut self, cluster: &mut Cluster, id: u64, length: Duration) -> String {
        cluster.kill(id);
        self.states.insert(id, State::Down);
        self.after(length, Step::Start(id));
        format!("node {id} for {length:?}")
    }

    fn terminate(&mut self, cluster: &mut Cluster, id: u64) -> String {
        let process = cluster.take(id);
        process.signal(libc::SIGTERM);
        self.states.insert(id, State::Ending(Box::new(process), Instant::now()));
        format!("node {id}")
    }

    fn pause(&mut self, cluster: &Cluster, id: u64, length: Duration) -> String {
        cluster.node(id).pause();
        self.states.insert(id, State::Paused);
        self.after(length, Step::Resume(id));
        format!("node {id} for {length:?}")
    }

    fn isolate(&mut self, cluster: &mut Cluster, nodes: &[u64], length: Duration) -> String {
        let fault = self.new_fault();
        for id in nodes {
            cluster.network.isolate(fault, *id, NODES);
        }
        self.after(length, Step::Heal(fault));
        format!("{nodes:?} for {length:?}")
    }

    fn impair(
        &mut self,
        cluster: &mut Cluster,
        directions: &[(u64, u64)],
        rule: &Rule,
        length: Duration,
    ) -> String {
        let fault = self.new_fault();
        for (from, to) in directions {
            cluster.network.impair(fault, *from, *to, rule.clone());
        }
        self.after(length, Step::Heal(fault));
        let names: Vec<_> = directions.iter().map(|(from, to)| format!("{from}->{to}")).collect();
        format!("{} for {length:?}: {rule}", names.join(" "))
    }

    /// Makes a leader receive stale replies while the other nodes elect a new leader.
    fn delay_and_mute(&mut self, id: u64) -> String {
        let steps = u32::try_from(self.between(LATE_MS).as_millis() / LATE_STEP.as_millis());
        let steps = steps.unwrap();
        let growing = LATE_STEP_EVERY * steps;
        let fault = self.new_fault();
        for step in 1..=steps {
            self.after(LATE_STEP_EVERY * (step - 1), Step::Delay(fault, id, step));
        }
        self.after(growing, Step::Mute(id));
        self.after(growing + CUT_OFF, Step::Heal(fault));
        let (two, all) = (NODES - 1, LATE_STEP * steps);
        format!(
            "node {id} receives from the other {two} with a growing delay, up to {all:?}; then is \
             muted"
        )
    }

    /// Runs the steps that are due, and checks the processes.
    fn tick(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        let now = Instant::now();
        while let Some(entry) = self.later.first_entry()
            && entry.key().0 <= now
        {
            let step = entry.remove();
            self.run(cluster, step);
        }
        for id in 1..=NODES {
            self.look_after(cluster, id)?;
        }
        Ok(())
    }

    fn run(&mut self, cluster: &mut Cluster, step: Step) {
        let state = match &step {
            Step::Start(id) | Step::Resume(id) | Step::Terminate(id) => &self.states[id],
            Step::Delay(..) | Step::Mute(_) | Step::Heal(_) | Step::Cut(..) => &State::Up,
        };
        match (&step, state) {
            (Step::Start(id), State::Down) => {
                cluster.start_node(*id);
                self.states.insert(*id, State::Up);
            }
            (Step::Resume(id), State::Paused) => {
                cluster.node(*id).resume();
                self.states.insert(*id, State::Up);
            }
            (Step::Terminate(id), State::Up) => _ = self.terminate(cluster, *id),
            (Step::Delay(fault, id, steps), _) => {
                for (from, to) in directions(|_, to| to == *id) {
                    let rule = Rule { delay_min: LATE_STEP * *steps, ..Rule::default() };
                    cluster.network.impair(*fault, from, to, rule);
                }
                return;
            }
            (Step::Mute(id), _) => {
                let muted = directions(|from, _| from == *id);
                self.impair(cluster, &muted, &Rule::deaf(), CUT_OFF);
            }
            (Step::Heal(fault), _) => cluster.network.heal(*fault),
            (Step::Cut(a, b), _) => {
                if let Some(proxy) = cluster.network.proxy() {
                    proxy.cut(*a, *b);
                }
            }
            // Another fault has changed the node's state in the meantime.
            _ => return,
        }
        self.note(format_args!("  {step:?}"));
    }

    fn look_after(&mut self, cluster: &mut Cluster, id: u64) -> Result<(), String> {
        if let Some(process) = cluster.running.get_mut(&id)
            && !process.is_running()
        {
            return Err(format!("node {id} has ended by itself:\n{}", process.output()));
        }
        let Some(State::Ending(process, since)) = self.states.get_mut(&id) else { return Ok(()) };
        match process.ended() {
            Some(status) if status.success() || ends_at_once(status, &process.output()) => {
                cluster.start_node(id);
                self.states.insert(id, State::Up);
                self.note(format_args!("  ended and started again: node {id}"));
                Ok(())
            }
            Some(status) => Err(format!("node {id}, terminated: {status}\n{}", process.output())),
            None if since.elapsed() > SOON => {
                Err(format!("node {id} has not ended within {SOON:?}\n{}", process.output()))
            }
            None => Ok(()),
        }
    }

    /// Heals all faults, then waits until every shard accepts a write and any node that lost its
    /// disk has recovered.
    ///
    /// # Errors
    /// As [`Nemesis::cycle`].
    pub fn heal_all(&mut self, cluster: &mut Cluster, moment: u64) -> Result<(), String> {
        self.note(format_args!("all faults end [{moment}]"));
        for step in std::mem::take(&mut self.later).into_values() {
            if matches!(step, Step::Start(_) | Step::Resume(_) | Step::Heal(_)) {
                self.run(cluster, step);
            }
        }
        let healed = Instant::now();
        let mut client = cluster.client();
        let mut waiting: BTreeSet<u16> = (0..SHARDS).collect();
        loop {
            self.tick(cluster)?;
            let mut is_served = |shard: &u16| {
                let key = key_in_shard("ready", *shard);
                matches!(client.set(&key, "yes", Duration::from_millis(200)), Outcome::Done(_))
            };
            waiting.retain(|shard| !is_served(shard));
            if self.returning.is_some_and(|id| has_returned(cluster, id)) {
                self.returning = None;
            }
            if waiting.is_empty() && self.returning.is_none() && self.up().len() as u64 == NODES {
                break;
            }
            if healed.elapsed() > SOON {
                return Err(format!(
                    "{:?} after the end of all faults, no writes to {waiting:?}, up are {:?}, not back with a new disk: {:?}",
                    healed.elapsed(),
                    self.up(),
                    self.returning
                ));
            }
            wait::back_off(healed);
        }
        self.recoveries.push(healed.elapsed());
        self.note(format_args!("all shards are served {:?} later", healed.elapsed()));
        Ok(())
    }
}

/// Returns whether all replicas of a node that lost its disk have data again and count toward a
/// quorum.
fn has_returned(cluster: &Cluster, id: u64) -> bool {
    let has_data = |shard| cluster.replica_value(id, &key_in_shard("ready", shard));
    (0..SHARDS).all(|shard| matches!(has_data(shard), Ok(Some(_))))
        && info_number(cluster, id, "shards_returning") == Ok(0)
}

/// Returns whether a node received SIGTERM during startup and exited immediately, as intended for
/// that case.
fn ends_at_once(status: ExitStatus, output: &str) -> bool {
    let is_by_signal =
        status.code() == Some(128 + libc::SIGTERM) || status.signal() == Some(libc::SIGTERM);
    is_by_signal && !output.contains("draining")
}

/// Returns the `(from, to)` pairs of nodes for which `is_meant` is true.
fn directions(is_meant: impl Fn(u64, u64) -> bool) -> Vec<(u64, u64)> {
    let pairs = (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to && is_meant(*from, *to)).collect()
}
