//! [`Rollout`]: the release that each node runs, and the checks of switches and suspensions.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_engine::core::ShardView;
use coracle_engine::raft::{EntryKind, Role};
use coracle_engine::versions::Marker;
use coracle_engine::{LogIndex, NodeId, ShardId, Term};
use fastrand::Rng;

use super::plan::RELEASE_TIMES;
use super::program::UNKNOWN_FEATURE;
use super::{Feature, ONE_IN, Program, Wrong};
use crate::settings::{Settings, one_of};
use crate::world::World;

/// The counter of a suspension, by the first of these texts that its reason contains.
const CAUSES: [(&str, &str); 4] = [
    (UNKNOWN_FEATURE, "release.suspended_at_command"),
    ("cannot read entry", "release.suspended_at_switch"),
    ("cannot read its state", "release.suspended_at_files"),
    ("needs machine version", "release.suspended_at_snapshot"),
];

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
}

struct State {
    rng: Rng,
    /// The program of all further starts, once the faults have ended.
    installed: Option<Program>,
    /// All processes, oldest first.
    processes: Vec<Process>,
    /// The replicas of the running processes.
    replicas: BTreeMap<(NodeId, ShardId), Seen>,
    wrong: Option<Wrong>,
}

struct Process {
    node: NodeId,
    program: Program,
    ended: Option<Duration>,
}

/// A replica after its last turn.
#[derive(Clone, Copy, Default)]
struct Seen {
    in_effect: u32,
    suspended_since: Option<Duration>,
    term: Term,
    last: LogIndex,
}

impl Rollout {
    /// Returns `None` unless the seed has several releases.
    pub(crate) fn of(world: &World, settings: &Settings) -> Option<Rc<Self>> {
        if !world.seed().is_multiple_of(ONE_IN) {
            return None;
        }
        world.count("release.runs");
        let mut rng = world.rng_for("releases");
        let (processes, replicas) = Default::default();
        Some(Rc::new(Self {
            world: world.clone(),
            election_timeout: settings.election_timeout(),
            first: one_of(&mut rng, &[1, 1, 1, 2]),
            rollbacks: one_of(&mut rng, &[0.1, 0.3, 0.6]),
            has_mistakes: rng.u8(..3) > 0,
            state: RefCell::new(State { rng, installed: None, processes, replicas, wrong: None }),
        }))
    }

    /// Makes all further starts use `program`.
    pub(crate) fn install(&self, program: Program) {
        self.state.borrow_mut().installed = Some(program);
    }

    /// Chooses the program of a process that is starting.
    pub(crate) fn start(&self, node: NodeId) -> Program {
        let previous = self.program(node);
        let State { rng, installed, processes, .. } = &mut *self.state.borrow_mut();
        let is_past = |time: &u32| self.election_timeout * *time <= self.world.now();
        let latest = self.first.max(1 + RELEASE_TIMES.into_iter().filter(is_past).count() as u32);
        let drawn = if rng.f64() < self.rollbacks { rng.u32(1..=latest) } else { latest };
        let program = installed.unwrap_or(Program(drawn));
        if let Some(previous) = previous.filter(|it| *it != program && installed.is_none()) {
            self.world.count(if program > previous { "release.newer" } else { "release.older" });
        }
        self.world.story(|| format!("node {node} runs program {}", program.0));
        processes.push(Process { node, program, ended: None });
        program
    }

    /// Records that the process of a node has ended.
    pub(crate) fn end(&self, node: NodeId) {
        let mut state = self.state.borrow_mut();
        state.replicas.retain(|(of, _), _| *of != node);
        if let Some(process) = state.processes.iter_mut().rfind(|it| it.node == node) {
            process.ended.get_or_insert(self.world.now());
        }
    }

    /// Returns the program of a node's latest process.
    pub(crate) fn program(&self, node: NodeId) -> Option<Program> {
        self.state.borrow().processes.iter().rfind(|it| it.node == node).map(|it| it.program)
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
        self.state.borrow().replicas.get(&place)?.suspended_since
    }

    /// Returns a node that waits for the newest program, if that is installed.
    pub(crate) fn awaits_upgrade(&self) -> Option<NodeId> {
        let state = self.state.borrow();
        state.installed.filter(|it| *it == Program::NEWEST)?;
        let suspended = state.replicas.iter().filter(|(_, seen)| seen.suspended_since.is_some());
        suspended.map(|((node, _), _)| *node).find(|node| self.program(*node) < state.installed)
    }

    /// Returns true if the newest version is in effect on a running replica.
    pub(crate) fn has_switched(&self, place: (NodeId, ShardId)) -> bool {
        self.state.borrow().replicas.get(&place).is_some_and(|it| it.in_effect == Program::NEWEST.0)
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
        let (place, raft) = ((node, replica.id()), replica.raft());
        let since = self.suspended_since(place);
        let now = Seen {
            in_effect: replica.version_in_effect(),
            suspended_since: replica.suspended().map(|_| since.unwrap_or(self.world.now())),
            term: raft.term(),
            last: raft.last_index(),
        };
        let before = self.state.borrow_mut().replicas.insert(place, now).unwrap_or_default();
        if let Some(reason) = replica.suspended().filter(|_| since.is_none()) {
            let cause = CAUSES.iter().find(|(text, _)| reason.contains(text));
            cause.inspect(|(_, counter)| self.world.count(counter));
        }
        if raft.role() != Role::Leader {
            return;
        }
        let stays_suspended = since.and(now.suspended_since).is_some();
        let checked = if before.term == now.term { before.last } else { LogIndex(0) };
        let runs = raft.log().runs(checked.next().max(raft.log().first_in_memory()), now.last);
        for run in runs.filter(|run| run.term() == now.term) {
            match (run.kind(), run.payloads().next().and_then(Marker::decode)) {
                (EntryKind::Noop, Some(Marker::Switch(version))) => {
                    let members = raft.log().configuration_at(run.first()).members();
                    self.check_switch(place, version, members.iter());
                }
                (EntryKind::Normal, _) if stays_suspended => {
                    self.fail(place, "suspended", "a suspended leader appends a command");
                }
                _ if stays_suspended => self.world.count("release.suspended_leader"),
                _ => {}
            }
        }
    }

    /// Checks that all `members` have supported `version` during the survey that has just ended.
    fn check_switch(
        &self,
        place: (NodeId, ShardId),
        version: u32,
        mut members: impl Iterator<Item = NodeId>,
    ) {
        // A survey takes one election timeout by the leader's clock, which may be slow.
        let began = self.world.now().saturating_sub(self.election_timeout * 5 / 4);
        let supports =
            |it: &Process| it.program.0 >= version && it.ended.is_none_or(|ended| ended >= began);
        let is_ready =
            |node| self.state.borrow().processes.iter().any(|it| it.node == node && supports(it));
        self.world.story(|| format!("node {} switches shard {} to {version}", place.0, place.1));
        if let Some(node) = members.find(|node| !is_ready(*node)) {
            let text = format!("it switches to version {version}, which node {node} does not run");
            self.fail(place, "switch", &text);
        } else if self.state.borrow().installed.is_none() {
            self.world.count("release.switch_under_faults");
        }
    }
}
