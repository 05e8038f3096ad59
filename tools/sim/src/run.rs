//! A single run: chaos, service with a healed quorum, convergence of all nodes, and a final check
//! of the durable state.
//!
//! # Phases
//! 1. **Chaos**: the plan's faults are injected while clients work.
//! 2. **Quorum**: a random set of undamaged nodes that is a quorum in every possible configuration
//!    of every shard is started and connected. All other nodes are cut off. Within a time limit,
//!    every shard must answer reads of its whole state and clients must finish their work. A stall
//!    is a bug.
//! 3. **All**: all nodes that are not lost return. Within a time limit, all members of each shard
//!    must have applied the same entries, and all nodes must know its leader (see
//!    `run/routing.rs`). If leader balancing is enabled, leaders must become
//!    balanced and then stay in place (see `run/spread.rs`). In some runs all disks then fill up,
//!    and space-freeing commands must be accepted (see `run/full.rs`). A run with several releases
//!    finishes its upgrade (see `run/upgrades.rs`).
//! 4. **Scan**: all nodes lose power at once and restart from their durable state, and the whole
//!    state is read again. No acknowledged write may be missing.
//! 5. **Rot**: in runs with a scrub, a bit flips in files of an idle node, and they must be
//!    replaced (see `run/rot.rs`).
//! 6. **Hang**: in some runs with durable machines, those of a leader stop responding, and another
//!    replica must take over (see `run/hangs.rs`).
//!
//! # Budget
//! Damage to durable data (bit rot, misdirected and lost writes, unreadable blocks, loss of the
//! disk) always spares a quorum of every configuration that a shard may reach (see `run/churn.rs`),
//! so that all promised data survives somewhere. A node that finds such damage must refuse to
//! start, and then stays down. Damage to the last batches of a log is indistinguishable from
//! batches that were never written, so a node that goes down before its log has advanced past the
//! damage is taken out. All other faults are unlimited.

#[cfg(feature = "server")]
mod balancing;
mod churn;
mod faults;
mod full;
mod hangs;
mod machines;
mod rot;
mod routing;
mod spread;
#[cfg(feature = "server")]
mod tenancy;
mod upgrades;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

#[cfg(feature = "server")]
pub(super) use balancing::run_balanced;
use churn::Operators;
use coracle_base::{NodeId, ShardId};
use fastrand::Rng;
pub(super) use machines::run_on_host;

use super::checks::decides;
use super::client::{Clients, Tally};
use super::cluster::{Cluster, Health, NodeEvent};
use super::disk::SimDevice;
use super::full_log;
use super::machines::Machines;
use super::net::{FrameRates, HostId, Net, NetWeather};
use super::plan::{Fault, Plan, Who};
use super::program::Programs;
use super::releases::Program;
use super::settings::Settings;
use super::story::with_logs;
use super::wal_only::{self, Finding};
use super::watch::{Checks, host_of};
use super::workload::Workload;
use super::world::{Step, World};

/// A violation found in a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Short name of the violated invariant.
    pub invariant: String,
    /// The details.
    pub message: String,
    /// Simulated time since the start of the run.
    pub at: Duration,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The failure, if any.
    pub failure: Option<Failure>,
    /// Hash of all events.
    pub trace_hash: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// Number of task polls.
    pub polls: u64,
    /// Injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Outcomes of client requests.
    pub tally: Tally,
    /// The readable event log, if requested.
    pub story: Vec<String>,
}

impl Report {
    /// Ends `world`, and returns the report of its run.
    fn finish(world: &World, failure: Option<Failure>, tally: Tally) -> Self {
        let (trace_hash, simulated, polls) = (world.trace_hash(), world.now(), world.polls());
        let (faults, story) = (world.counts(), world.take_story());
        world.end();
        Self { failure, trace_hash, simulated, polls, faults, tally, story }
    }
}

/// A scheduled action.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Due {
    Fault(Fault),
    Restart(usize),
    Resume(usize),
    Unblock(usize, usize),
    Unclog(usize, usize),
    Unstall(usize, usize),
    MakeRoom(usize),
    Mend(usize),
    MendProgram(NodeId),
    /// Kills a process that was asked to stop and has not done so.
    StopByForce(usize, u32),
}

/// A scenario without a cluster.
type Scenario = fn(&World) -> Result<(), Finding>;

/// Runs a scenario without a cluster. `name` is the prefix of its invariant names.
fn run_alone(name: &str, scenario: Scenario, plan: &Plan, story: bool) -> Report {
    let world = World::new(plan.seed);
    if story {
        world.keep_story();
    }
    let failure = scenario(&world).err().map(|finding| Failure {
        invariant: format!("{name} {}", finding.invariant),
        message: finding.message,
        at: world.now(),
    });
    Report::finish(&world, failure, Tally::default())
}

/// Clients of a special kind of run.
pub(super) trait ScopeClients {
    /// Returns true if these clients work in place of those of the workload, and not beside them.
    fn replace_workload(&self) -> bool {
        true
    }
    /// Starts clients numbered from `first`, each for up to `rounds` rounds before `end`.
    fn start(&self, first: u32, rounds: u32, end: Duration);
    /// Returns true if all clients have finished.
    fn are_done(&self) -> bool;
    /// Takes the first violation: the name of the invariant, and a message.
    fn take_wrong(&self) -> Option<(&'static str, String)>;
    /// Returns the outcome counts of the requests that replace those of the workload.
    fn tally(&self) -> Tally {
        Tally::default()
    }
    /// Starts the final check, if there is one. It must end or report a violation soon after `end`.
    fn start_check(&self, _end: Duration) -> bool {
        false
    }
}

/// Creates the run's [`ScopeClients`], if it has any. Called before any node starts.
type MakeClients<'a, W> =
    dyn Fn(&W, &Net, &Rc<RefCell<Cluster>>) -> Option<Box<dyn ScopeClients>> + 'a;

pub(crate) struct Driver<W: Workload> {
    pub(crate) world: World,
    net: Net,
    pub(crate) cluster: Rc<RefCell<Cluster>>,
    pub(crate) checks: Checks,
    pub(crate) programs: Programs,
    operators: Rc<Operators>,
    /// Set if the nodes run a balancer.
    #[cfg(feature = "server")]
    balancing: Option<Rc<balancing::Balancing>>,
    clients: Rc<Clients<W>>,
    /// Special-purpose clients, which work beside `clients` or in their place.
    users: Option<Box<dyn ScopeClients>>,
    workload: Rc<RefCell<W>>,
    pub(crate) settings: Settings,
    agenda: BTreeMap<(Duration, u64), Due>,
    agenda_count: u64,
    /// Nodes that lose power when their disk is next being modified, and their downtimes.
    cuts: Vec<(usize, Duration)>,
    /// Number of active faults that block each path, by (from, to).
    blocks: BTreeMap<(usize, usize), u32>,
    rng: Rng,
}

/// Runs a plan with the workload that `make` creates. If `story` is set, records a readable event
/// log.
///
/// Two scenarios run before the cluster: the log alone ([`wal_only`]), with more aggressive trims
/// than the engine makes, and a core's storage on a full log ([`full_log`]).
pub fn run<W: Workload>(plan: &Plan, make: &dyn Fn(&Settings, &World) -> W, story: bool) -> Report {
    let mut alone = Vec::new();
    for (name, scenario) in [("log", wal_only::run as Scenario), ("full log", full_log::run)] {
        let report = run_alone(name, scenario, plan, story);
        if report.failure.is_some() {
            return report;
        }
        alone.push(report);
    }
    let mut report = run_with_clients(plan, make, &|_, _, _| None, story);
    for other in alone {
        report.trace_hash ^= other.trace_hash;
        report.polls += other.polls;
        for (kind, count) in other.faults {
            *report.faults.entry(kind).or_insert(0) += count;
        }
    }
    report
}

/// Runs the cluster of a plan, without the log-only scenarios.
pub(super) fn run_with_clients<W: Workload>(
    plan: &Plan,
    make: &dyn Fn(&Settings, &World) -> W,
    clients: &MakeClients<'_, W>,
    story: bool,
) -> Report {
    let world = new_world(plan, story);
    let mut driver = Driver::new(&world, plan, make);
    driver.users = clients(&driver.workload.borrow(), &driver.net, &driver.cluster);
    driver.report(plan, story)
}

/// Creates the world of a cluster.
fn new_world(plan: &Plan, story: bool) -> World {
    let world = World::new(plan.seed);
    if story {
        world.keep_story();
    }
    if plan.settings.shuffle_tasks {
        world.shuffle_tasks();
    }
    world
}

impl<W: Workload> Driver<W> {
    pub(crate) fn new(world: &World, plan: &Plan, make: &dyn Fn(&Settings, &World) -> W) -> Self {
        Self::with(world, plan, make(&plan.settings, world), Programs::default())
    }

    fn with(world: &World, plan: &Plan, workload: W, programs: Programs) -> Self {
        let settings = plan.settings.clone();
        let mut rng = world.rng_for("driver");
        let mut net_weather =
            if settings.net_weather { NetWeather::draw(&mut rng) } else { NetWeather::calm() };
        let rates = NetWeather::draw(&mut rng).frames;
        net_weather.frames = if settings.frame_faults { rates } else { FrameRates::NONE };
        let net = Net::new(world.clone(), net_weather);
        let devices: Vec<SimDevice> = (1..=settings.nodes)
            .map(|node| {
                let weather = settings.draw_disk_weather(&mut rng);
                let device = SimDevice::new(world, &format!("disk/{node}"), weather);
                if settings.fills_up {
                    device.tell_free();
                }
                device
            })
            .collect();
        let workload = Rc::new(RefCell::new(workload));
        let checks = Checks::new(world, &settings, &devices);
        let machines = Machines::new(world, &settings, &workload, &programs, &checks);
        checks.tap(&net);
        checks.tap_arrivals(&net);
        let cluster = Cluster::new(world, &net, &settings, &checks, devices, machines);
        let cluster = Rc::new(RefCell::new(cluster));
        let operators = Operators::new(world, &cluster, &checks, &settings);
        let timeout = settings.election_timeout() * rng.u32(2..=5);
        let clients = Clients::new(world, &cluster, &workload, &settings, timeout);
        Self {
            world: world.clone(),
            net,
            cluster,
            checks,
            programs,
            operators,
            #[cfg(feature = "server")]
            balancing: None,
            clients,
            users: None,
            workload,
            settings,
            agenda: BTreeMap::new(),
            agenda_count: 0,
            cuts: Vec::new(),
            blocks: BTreeMap::new(),
            rng,
        }
    }

    /// Runs all phases, and ends the world.
    pub(crate) fn report(&mut self, plan: &Plan, story: bool) -> Report {
        let world = self.world.clone();
        let failure = if story {
            self.net.tell_arrivals();
            with_logs(&world, || self.run(plan)).err()
        } else {
            self.run(plan).err()
        };
        let users = self.users.as_ref().filter(|users| users.replace_workload());
        let tally = users.map_or_else(|| self.clients.tally(), |users| users.tally());
        Report::finish(&world, failure, tally)
    }

    fn run(&mut self, plan: &Plan) -> Result<(), Failure> {
        self.chaos(plan)?;
        self.serve_with_a_quorum()?;
        self.bring_all_back()?;
        self.finish_upgrade()?;
        #[cfg(feature = "server")]
        self.replicas_must_be_placed()?;
        self.fill_up()?;
        self.scan()?;
        self.final_check()?;
        #[cfg(feature = "server")]
        self.tenants_must_settle(usize::MAX)?;
        let verdict = self.workload.borrow_mut().verdict();
        verdict.map_err(|message| self.failure("history", message))?;
        self.rot_must_be_repaired()?;
        self.hung_leader_must_hand_over()
    }

    fn chaos(&mut self, plan: &Plan) -> Result<(), Failure> {
        self.world.story(|| "chaos begins".to_owned());
        for at in 0..self.settings.nodes as usize {
            let delay = self.rng.u64(..self.settings.election_timeout_ms);
            self.schedule(Duration::from_millis(delay), Due::Restart(at));
        }
        for timed in &plan.faults {
            self.schedule(Duration::from_millis(timed.at_ms), Due::Fault(timed.fault));
        }
        let end = Duration::from_millis(self.settings.chaos_ms);
        self.start_clients(0, self.settings.operations, end);
        let checks = self.checks.clone();
        let pause_max = self.settings.election_timeout();
        self.clients.start_statuses(pause_max, end, move |shard| checks.committed(shard));
        self.start_inspections();
        self.advance(end, &|_| false)?;
        self.operators.end();
        Ok(())
    }

    fn start_clients(&self, first: u32, operations: u32, end: Duration) {
        if let Some(users) = &self.users {
            users.start(first, operations, end);
            if users.replace_workload() {
                return;
            }
        }
        let think_max = Duration::from_millis(self.settings.think_ms_max);
        for client in first..first + self.settings.clients {
            self.clients.start(client, operations, think_max, end);
        }
    }

    /// Ends all faults, starts a quorum, cuts off the other nodes, and checks that the cluster
    /// works.
    fn serve_with_a_quorum(&mut self) -> Result<(), Failure> {
        self.agenda.clear();
        self.cuts.clear();
        self.blocks.clear();
        self.calm_machines();
        self.checks.rollout().inspect(|rollout| rollout.install(Program::NEWEST));
        self.net.heal();
        let mut sound = self.sound();
        self.rng.shuffle(&mut sound);
        // Find the smallest prefix of the nodes that is a quorum. Nodes that lost their data do not
        // count until a majority has readmitted them, and a cluster that has only just bootstrapped
        // needs all nodes.
        let least = (0..sound.len()).find(|size| self.is_quorum(&sound[..*size]));
        // Without fixed shards, even no node at all would count as a quorum.
        let least = least.filter(|_| self.settings.shards > 0);
        let size = self.rng.usize(least.unwrap_or(sound.len())..=sound.len());
        let (quorum, others) = sound.split_at(size);
        self.world.story(|| format!("a quorum is healed: {}", list(quorum)));
        for at in 0..self.nodes() {
            self.programs.set(NodeId(at as u64 + 1), None);
            let mut cluster = self.cluster.borrow_mut();
            cluster.device(at).heal();
            cluster.device(at).calm();
            cluster.clock(at).set_right(self.world.now());
            cluster.resume(at);
            if quorum.contains(&at) {
                continue;
            }
            if self.rng.bool() && others.contains(&at) {
                let power_cut = self.rng.bool();
                cluster.crash(at, power_cut);
            } else {
                for other in 0..self.nodes() {
                    self.net.block(host(at), host(other));
                    self.net.block(host(other), host(at));
                }
            }
        }
        for at in quorum {
            self.revive(*at);
        }
        self.work_must_get_done(1000)
    }

    /// Returns true if these nodes are a quorum in every possible configuration of every shard.
    fn is_quorum(&self, nodes: &[usize]) -> bool {
        let cluster = self.cluster.borrow();
        (0..self.settings.shards).map(ShardId).all(|shard| {
            let counts = |node: NodeId| {
                let at = cluster.place(node);
                nodes.contains(&at) && cluster.is_settled(at, shard)
            };
            let possible = self.operators.possible(shard, None);
            possible.is_some_and(|all| all.iter().all(|own| decides(own, counts)))
        })
    }

    /// Checks that clients finish some work and read the whole state within the time limit.
    fn work_must_get_done(&mut self, first_client: u32) -> Result<(), Failure> {
        let deadline = self.world.now() + self.time_limit();
        self.start_clients(first_client, 3, deadline);
        self.clients.start_final_reads(first_client + 500);
        let are_done = |driver: &Self| {
            driver.clients.are_done() && driver.users.as_ref().is_none_or(|users| users.are_done())
        };
        if !self.advance(deadline, &are_done)? {
            let message = format!(
                "clients got no answer within {:?} although a majority was healthy and connected: {}",
                self.time_limit(),
                self.checks.describe()
            );
            return Err(self.failure("progress", message));
        }
        Ok(())
    }

    /// Brings back all nodes that are not lost or damaged, and checks that their replicas converge.
    fn bring_all_back(&mut self) -> Result<(), Failure> {
        self.world.story(|| "all nodes come back".to_owned());
        self.net.heal();
        // An upgrade can finish only with all nodes.
        let renew = self.rng.bool() || self.checks.rollout().is_some_and(|it| it.is_directed());
        for at in 0..self.nodes() {
            if !self.cluster.borrow().is_damaged(at) {
                self.revive(at);
            } else if renew && self.cluster.borrow().may_wipe(at) {
                // Simulate an operator replacing the disk.
                self.cluster.borrow_mut().wipe(at);
                self.revive(at);
            } else {
                // The node's data can no longer be trusted.
                self.cluster.borrow_mut().lose(at, "its disk was damaged");
            }
        }
        if self.rng.bool() {
            self.operators.tidy_up(self.settings.shards);
        }
        self.replicas_must_converge()?;
        self.leaders_must_be_known()?;
        self.leaders_must_spread()
    }

    /// Checks that the replicas of all sound nodes apply the entries that are committed now.
    fn replicas_must_converge(&mut self) -> Result<(), Failure> {
        let sound = self.sound();
        let deadline = self.world.now() + self.time_limit();
        let ids: Vec<NodeId> = sound.iter().map(|at| NodeId(*at as u64 + 1)).collect();
        let commits = self.checks.commits();
        if !self.advance(deadline, &|driver| driver.checks.have_converged(&ids, &commits))? {
            let message = format!(
                "replicas of nodes {} did not converge within {:?}: {}",
                list(&sound),
                self.time_limit(),
                self.checks.describe()
            );
            return Err(self.failure("convergence", message));
        }
        Ok(())
    }

    /// Checks that acknowledged writes survive a power cut on all nodes.
    fn scan(&mut self) -> Result<(), Failure> {
        self.world.story(|| "final scan: all nodes lose power".to_owned());
        self.power_cycle(&self.sound());
        self.work_must_get_done(2000)?;
        let deadline = self.world.now() + self.time_limit();
        if self.advance(deadline, &|driver| driver.workload.borrow().is_done())? {
            return Ok(());
        }
        let message =
            format!("the workload did not finish on its own within {:?}", self.time_limit());
        Err(self.failure("progress", message))
    }

    /// Runs the final check of the special clients.
    fn final_check(&mut self) -> Result<(), Failure> {
        let end = self.world.now() + self.time_limit();
        let is_done = |driver: &Self| driver.users.as_ref().is_none_or(|users| users.are_done());
        if self.users.as_ref().is_some_and(|users| users.start_check(end))
            && !self.advance(end + self.time_limit(), &is_done)?
        {
            return Err(self.failure("progress", "the final check does not end".to_owned()));
        }
        Ok(())
    }

    fn sound(&self) -> Vec<usize> {
        (0..self.nodes()).filter(|at| !self.cluster.borrow().is_damaged(*at)).collect()
    }

    /// Cuts the power of all these nodes at once, and starts them again.
    fn power_cycle(&self, nodes: &[usize]) {
        nodes.iter().for_each(|at| self.cluster.borrow_mut().crash(*at, true));
        nodes.iter().for_each(|at| self.revive(*at));
    }

    /// Starts a node, first killing it if it is stopping or has had a disk failure.
    fn revive(&self, at: usize) {
        let mut cluster = self.cluster.borrow_mut();
        if *cluster.health(at) == Health::Stopping || cluster.has_failed_disk(at) {
            cluster.crash(at, false);
        }
        cluster.start(at);
    }

    /// Returns the time limit for a healthy majority to finish any task.
    fn time_limit(&self) -> Duration {
        Duration::from_secs(120) + 200 * self.settings.election_timeout()
    }

    pub(crate) fn nodes(&self) -> usize {
        self.settings.nodes as usize
    }

    fn failure(&self, invariant: &str, message: String) -> Failure {
        Failure { invariant: invariant.to_owned(), message, at: self.world.now() }
    }

    fn schedule(&mut self, delay: Duration, due: Due) {
        self.agenda_count += 1;
        self.agenda.insert((self.world.now() + delay, self.agenda_count), due);
    }

    /// Runs until the time `until`, or until `done` holds. Returns true if `done` held.
    pub(crate) fn advance(
        &mut self,
        until: Duration,
        done: &dyn Fn(&Self) -> bool,
    ) -> Result<bool, Failure> {
        const STEPS_PER_LOOK: u32 = 32;
        let (mut polls_now, mut steps) = (0, 0);
        loop {
            let next = self.agenda.first_key_value().map(|((at, _), _)| *at);
            let step = match next {
                Some(at) if at <= self.world.now() => {
                    if let Some((_, due)) = self.agenda.pop_first() {
                        self.perform(due);
                    }
                    Step::Ran
                }
                _ => self.world.step(next.unwrap_or(until).min(until), &mut polls_now),
            };
            if let Some(violation) = self.checks.violation() {
                let invariant = violation.invariant.to_string();
                return Err(self.failure(&invariant, violation.to_string()));
            }
            self.look_at_machines()?;
            if !self.cuts.is_empty() {
                self.cut_power();
            }
            steps += 1;
            if step == Step::Ran && steps % STEPS_PER_LOOK != 0 {
                continue;
            }
            if let Some(wrong) = self.clients.take_wrong() {
                return Err(self.failure("answer", wrong));
            }
            if let Some((invariant, message)) = self.users.as_ref().and_then(|it| it.take_wrong()) {
                return Err(self.failure(invariant, message));
            }
            if step == Step::Stuck {
                let message = "tasks wake each other in an endless loop".to_owned();
                return Err(self.failure("livelock", message));
            }
            #[cfg(feature = "server")]
            self.look_at_balancer().and_then(|()| self.look_at_tenants())?;
            self.poll_rollout()?;
            self.look()?;
            if done(self) {
                return Ok(true);
            }
            if step == Step::Idle && self.world.now() >= until {
                return Ok(false);
            }
        }
    }

    /// Executes a pending mid-write power cut if the node's disk is being modified.
    fn cut_power(&mut self) {
        let ready = |at: usize| self.cluster.borrow().device(at).is_writing();
        let Some(place) = self.cuts.iter().position(|(at, _)| ready(*at)) else { return };
        let (at, down) = self.cuts.swap_remove(place);
        self.crash(Who::Node(at as u32), true, down);
    }

    fn look(&mut self) -> Result<(), Failure> {
        let events = self.cluster.borrow_mut().look();
        let events = events.map_err(|message| self.failure("refused_start", message))?;
        for event in events {
            match event {
                NodeEvent::Stopped(_) => {} // its restart is on the agenda
                NodeEvent::Lost(at) => {
                    self.cluster.borrow_mut().lose(at, "it refuses its damaged disk");
                }
                NodeEvent::Failed(at) => {
                    // Simulate an operator who notices the disk failure after a delay and
                    // power-cycles the node.
                    let delay = self.rng.u64(..2 * self.settings.election_timeout_ms);
                    let fault =
                        Fault::PowerCut { who: Who::Node(at as u32), down_ms: 1, mid_write: false };
                    self.schedule(Duration::from_millis(delay), Due::Fault(fault));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn perform(&mut self, due: Due) {
        match due {
            Due::Fault(fault) => self.inflict(fault),
            Due::Restart(at) => self.restart(at),
            Due::Resume(at) => self.cluster.borrow_mut().resume(at),
            Due::Unblock(from, to) => self.unblock(from, to),
            Due::Unclog(from, to) => self.net.clog(host(from), host(to), 1.0),
            Due::Unstall(from, to) => self.net.unstall(host(from), host(to)),
            Due::MakeRoom(at) => self.cluster.borrow().device(at).set_capacity(None),
            Due::Mend(at) => self.cluster.borrow().device(at).heal(),
            Due::MendProgram(node) => self.programs.set(node, None),
            Due::StopByForce(at, incarnation) => {
                let mut cluster = self.cluster.borrow_mut();
                if cluster.incarnation(at) == incarnation && *cluster.health(at) == Health::Stopping
                {
                    cluster.crash(at, false);
                    drop(cluster);
                    self.schedule(Duration::from_millis(1), Due::Restart(at));
                }
            }
        }
    }
}

/// Returns the host of a node, counted from 0.
fn host(at: usize) -> HostId {
    host_of(NodeId(at as u64 + 1))
}

fn list(nodes: &[usize]) -> String {
    nodes.iter().map(|at| (at + 1).to_string()).collect::<Vec<_>>().join(", ")
}
