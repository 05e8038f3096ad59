//! [`Rollout`]: the release that each node runs. Releases appear at fixed times, or when an operator
//! offers them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use coracle_engine::core::ShardView;
use fastrand::Rng;

use super::plan::RELEASE_TIMES;
use super::switches::{Process, Switches};
use super::{Feature, ONE_IN, Program, Release, Wrong};
use crate::plan::Fault;
use crate::settings::{Settings, one_of};
use crate::world::World;

/// The releases of a run.
pub(crate) struct Rollout {
    world: World,
    election_timeout: Duration,
    /// The newest version when the cluster is created.
    first: u32,
    /// The fraction of starts that use any release instead of the latest one.
    rollbacks: f64,
    /// Whether clients use features that are not gated by a version.
    pub(crate) has_mistakes: bool,
    state: RefCell<State>,
    switches: RefCell<Switches>,
}

struct State {
    rng: Rng,
    /// The latest release of an operator, and a node that keeps its version.
    offered: Option<(Release, Option<NodeId>)>,
    /// The program of all further starts, once the faults have ended.
    installed: Option<Program>,
    /// The operator's restarts and faults, until the driver takes them.
    requested: Vec<Fault>,
    wrong: Option<Wrong>,
}

/// The calls of an [operator](crate::upgrades).
#[cfg(feature = "server")]
impl Rollout {
    pub(crate) fn directed(world: &World, settings: &Settings) -> Rc<Self> {
        let drawn = Self::draw(world, settings, Some(Release::FIRST));
        // The operator has to restart a node again that goes back.
        Rc::new(Self { rollbacks: drawn.rollbacks / 2.0, ..drawn })
    }

    /// Makes `release` the latest one, for all nodes but the `spared` one.
    pub(crate) fn offer(&self, release: Release, spared: Option<NodeId>) {
        self.state.borrow_mut().offered = Some((release, spared));
    }

    /// Has the driver inject `fault`.
    pub(crate) fn request(&self, fault: Fault) {
        self.state.borrow_mut().requested.push(fault);
    }

    /// Records that the shard for which the faulty release fails is being excluded.
    pub(crate) fn note_exclusion(&self) {
        self.switches.borrow_mut().has_exclusion = true;
    }

    /// Returns the release of a node's latest process.
    pub(crate) fn release_on(&self, node: NodeId) -> Release {
        self.switches.borrow().release_on(node).unwrap_or(Release::FIRST)
    }

    /// Returns a leader that has just appended a step.
    pub(crate) fn busy_leader(&self) -> Option<(NodeId, ShardId)> {
        let (place, at) = self.switches.borrow().last_step?;
        (self.world.now() < at + self.election_timeout / 8).then_some(place)
    }
}

impl Rollout {
    /// Returns `None` unless the seed has several releases.
    pub(crate) fn of(world: &World, settings: &Settings) -> Option<Rc<Self>> {
        world.seed().is_multiple_of(ONE_IN).then(|| Rc::new(Self::draw(world, settings, None)))
    }

    fn draw(world: &World, settings: &Settings, offered: Option<Release>) -> Self {
        world.count("release.runs");
        let (mut rng, offered) = (world.rng_for("releases"), offered.map(|it| (it, None)));
        let (installed, requested, wrong) = Default::default();
        Self {
            world: world.clone(),
            election_timeout: settings.election_timeout(),
            first: one_of(&mut rng, &[1, 1, 1, 2]),
            rollbacks: one_of(&mut rng, &[0.1, 0.3, 0.6]),
            has_mistakes: rng.u8(..3) > 0,
            state: RefCell::new(State { rng, offered, installed, requested, wrong }),
            switches: RefCell::new(Switches::new(world, settings, offered.is_some())),
        }
    }

    /// Returns true if an operator offers the releases.
    pub(crate) fn is_directed(&self) -> bool {
        self.state.borrow().offered.is_some()
    }

    /// Takes the faults that the operator has requested.
    pub(crate) fn take_requested(&self) -> Vec<Fault> {
        std::mem::take(&mut self.state.borrow_mut().requested)
    }

    /// Makes all further starts use `program`.
    pub(crate) fn install(&self, program: Program) {
        self.state.borrow_mut().installed = Some(program);
        self.switches.borrow_mut().is_calm = true;
    }

    /// Chooses the program of a process that is starting.
    pub(crate) fn start(&self, node: NodeId) -> Program {
        let switches = &mut *self.switches.borrow_mut();
        let previous = switches.release_on(node);
        let release @ Release { program, .. } = self.choose(node, previous);
        if let Some(previous) = previous.filter(|it| it.program != program && !switches.is_calm) {
            self.world.count(match previous.fails_for {
                _ if program > previous.program => "release.newer",
                _ if program.0 < switches.closed() => "release.too_old",
                Some(_) => "release.older_after_failure",
                None => "release.older",
            });
        }
        self.world.story(|| format!("node {node} runs {release:?}"));
        switches.processes.push(Process { node, release, ended: None });
        program
    }

    fn choose(&self, node: NodeId, previous: Option<Release>) -> Release {
        let State { rng, offered, installed, .. } = &mut *self.state.borrow_mut();
        let is_past = |time: &u32| self.election_timeout * *time <= self.world.now();
        let by_time = self.first.max(1 + RELEASE_TIMES.into_iter().filter(is_past).count() as u32);
        let latest = match *offered {
            Some((_, spared)) if spared == Some(node) => {
                previous.map_or(Release::FIRST, |it| it.program.into())
            }
            Some((release, _)) => release,
            None => Program(by_time).into(),
        };
        let any = (rng.f64() < self.rollbacks).then(|| Program(rng.u32(1..=latest.program.0)));
        installed.or(any.filter(|it| *it < latest.program)).map_or(latest, Release::from)
    }

    /// Records that the process of a node has ended.
    pub(crate) fn end(&self, node: NodeId) {
        let mut switches = self.switches.borrow_mut();
        switches.replicas.retain(|(of, _), _| *of != node);
        if let Some(process) = switches.processes.iter_mut().rfind(|it| it.node == node) {
            process.ended.get_or_insert(self.world.now());
        }
    }

    /// Returns the program of a node's latest process.
    pub(crate) fn program(&self, node: NodeId) -> Option<Program> {
        self.switches.borrow().release_on(node).map(|it| it.program)
    }

    /// Draws a replica of a running process.
    pub(crate) fn draw_replica(&self, rng: &mut Rng) -> Option<(NodeId, ShardId)> {
        rng.choice(self.switches.borrow().replicas.keys()).copied()
    }

    /// Draws a feature for some requests. No program reads the features of the next release.
    pub(crate) fn draw_feature(&self, rng: &mut Rng) -> Option<Feature> {
        (rng.u8(..6) == 0).then(|| Feature {
            since: rng.u8(2..=Program::NEWEST.0 as u8 + 1),
            is_gated: !self.has_mistakes || rng.bool(),
            is_stored: false,
        })
    }

    /// Returns the time since which a running replica has been suspended, if it is.
    pub(crate) fn suspended_since(&self, place: (NodeId, ShardId)) -> Option<Duration> {
        self.switches.borrow().replicas.get(&place)?.suspended_since
    }

    /// Returns a node that waits for the newest program, if that is installed.
    pub(crate) fn awaits_upgrade(&self) -> Option<NodeId> {
        let (state, switches) = (self.state.borrow(), self.switches.borrow());
        state.installed.filter(|it| *it == Program::NEWEST)?;
        let suspended = switches.replicas.iter().filter(|(_, seen)| seen.suspended_since.is_some());
        suspended.map(|((node, _), _)| *node).find(|node| self.program(*node) < state.installed)
    }

    /// Returns true if the newest version is in effect on a running replica.
    pub(crate) fn has_switched(&self, place: (NodeId, ShardId)) -> bool {
        self.switches
            .borrow()
            .replicas
            .get(&place)
            .is_some_and(|it| it.in_effect == Program::NEWEST.0)
    }

    /// Keeps a violation if it is the first.
    pub(crate) fn fail(
        &self,
        (node, shard): (NodeId, ShardId),
        invariant: &'static str,
        text: &str,
    ) {
        let wrong = (invariant, format!("node {node}, shard {shard}: {text}"));
        self.state.borrow_mut().wrong.get_or_insert(wrong);
    }

    /// Takes the first violation.
    pub(crate) fn take_wrong(&self) -> Option<Wrong> {
        self.state.borrow_mut().wrong.take()
    }

    /// Checks a replica after a turn.
    pub(crate) fn after_turn(&self, node: NodeId, replica: ShardView<'_>) {
        if replica.id() != ShardId::CATALOG
            && let Err((invariant, text)) = self.switches.borrow_mut().after_turn(node, replica)
        {
            self.fail((node, replica.id()), invariant, &text);
        }
    }
}
