//! Explores all states of a scenario with stateright.
//!
//! The first message in the queue arrives, is lost, or becomes late. A write completes or becomes
//! late. When the queue is empty, one of the scenario's events happens, or a late delivery arrives.
//! A late message may arrive any number of times. It overtakes a message in the queue only if that
//! becomes late too, so only an unlimited number of late deliveries would produce every order.

use std::sync::Mutex;

use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::cluster::{Cluster, Delivery, Fate, Runner};
use crate::node::Input;
use crate::progress::Progress;
use crate::scenario::Scenario;
use crate::shared::Shared;
use crate::violation::{Kind, Violation};
use crate::{NodeId, render};

// Repeated messages could make each of these grow forever.
const NEW_ENTRIES_MAX: usize = 5;
const WRITES_MAX: usize = 2;
const LIVES_MAX: u64 = 4;
const READ_ROUNDS_MAX: u64 = 2;

const PROPERTY: &str = "no violation";

pub struct Report {
    pub states: usize,
    pub depth: usize,
    pub unreached: Vec<&'static str>,
    pub counterexample: Option<Counterexample>,
}

pub struct Counterexample {
    pub violation: Violation,
    pub trace: String,
}

/// Searches breadth first, so that a counterexample is as short as possible. If a kind of
/// violation is `wanted`, any other only ends its path.
pub fn explore(scenario: &Scenario, wanted: Option<Kind>) -> Report {
    let mut tracer = Runner::default();
    tracer.trace = Some(format!("\n{}\nPreparation:\n", render::LEGEND));
    let start = scenario.prepare(&mut tracer).map(|cluster| State { cluster, happened: 0 });
    let start = start.map_err(|it| Kind::Preparation.because(it.description));
    let entries = start.iter().flat_map(|it| &it.cluster.nodes).map(|node| node.prefixes.len());
    let entries_max = entries.max().unwrap_or(0) + NEW_ENTRIES_MAX;
    let mut runner = Runner::default();
    runner.unreached = scenario.probes.to_vec();
    let caches = Mutex::new((runner, Progress::default()));
    let search =
        Search { scenario: scenario.clone(), start: start.clone(), wanted, entries_max, caches };
    let checker = search.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();

    let counterexample = checker.discovery(PROPERTY).map(|path| {
        let end = start.and_then(|mut state| {
            tracer.note(|| state.cluster.describe("Prepared state") + "\nSearch:");
            let mut actions = path.into_actions().into_iter();
            actions.try_for_each(|it| {
                let result = state.apply(&it, &mut tracer, &mut Progress::default());
                result.inspect_err(|_| tracer.note(|| state.cluster.describe("End of the search")))
            })
        });
        let violation = end.expect_err("steps are deterministic");
        Counterexample { violation, trace: tracer.trace.unwrap_or_default() }
    });
    let unreached = checker.model().caches.lock().expect("no holder panics").0.unreached.clone();
    Report {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        unreached,
        counterexample,
    }
}

#[derive(Clone, Debug, Hash, PartialEq)]
struct State {
    cluster: Cluster,
    /// One bit for each of the scenario's events.
    happened: u32,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Next(Fate),
    Late(usize, Fate),
    Event(usize, Delivery),
    EndFaults,
}

impl State {
    fn apply(
        &mut self,
        action: &Action,
        runner: &mut Runner,
        progress: &mut Progress,
    ) -> Result<(), Violation> {
        let cluster = &mut self.cluster;
        let (delivery, fate) = match action {
            Action::Next(fate) => (cluster.queue.remove(0), *fate),
            Action::Late(at, fate) => (cluster.late.remove(*at), *fate),
            Action::Event(number, delivery) => {
                self.happened |= 1 << number;
                return cluster.deliver(delivery, runner);
            }
            Action::EndFaults => {
                cluster.history.check_candidates(&cluster.nodes)?;
                cluster.history.check_changes(&cluster.nodes)?;
                runner.note(|| "Without further faults:".to_owned());
                // A probe counts only if it is hit while faults can happen.
                let unreached = std::mem::take(&mut runner.unreached);
                let result = progress.check(cluster.clone(), runner);
                runner.unreached = unreached;
                return result;
            }
        };
        cluster.decide(&delivery, fate, runner)
    }
}

struct Search {
    scenario: Scenario,
    start: Result<State, Violation>,
    wanted: Option<Kind>,
    entries_max: usize,
    caches: Mutex<(Runner, Progress)>,
}

impl Search {
    fn add_events(&self, State { cluster, happened }: &State, actions: &mut Vec<Action>) {
        let events = &self.scenario.events;
        let remaining =
            || events.iter().enumerate().filter(|(number, _)| happened & 1 << number == 0);
        for (number, event @ (ids, input)) in remaining() {
            // Equal events happen in the order of the list.
            if remaining().any(|(earlier, other)| earlier < number && other == event) {
                continue;
            }
            for node in cluster.nodes.iter().filter(|node| ids.contains(&node.id().0)) {
                let mut add =
                    |input| actions.push(Action::Event(number, Shared::new((node.id(), input))));
                match input {
                    Input::Timeout if node.leads() => {
                        let peers: Vec<_> = node.raft.followers().map(|peer| peer.id).collect();
                        subsets(&peers).map(Input::Silence).for_each(add);
                    }
                    Input::Heartbeat if !node.leads() => {}
                    Input::Read(_) => add(Input::Read(cluster.history.commit_index())),
                    input => add(input.clone()),
                }
            }
        }
    }
}

fn subsets(ids: &[NodeId]) -> impl Iterator<Item = Vec<NodeId>> {
    let select =
        |bits: u32| (0..ids.len()).filter(|at| bits & 1 << at != 0).map(|at| ids[at]).collect();
    (0..1 << ids.len()).map(select)
}

impl Model for Search {
    type State = Result<State, Violation>;
    type Action = Action;

    fn init_states(&self) -> Vec<Self::State> {
        vec![self.start.clone()]
    }

    fn actions(&self, state: &Self::State, actions: &mut Vec<Action>) {
        let Ok(state @ State { cluster, .. }) = state else { return };
        let is_message = |delivery: &Delivery| !matches!(delivery.1, Input::Written);
        if let Some(next) = cluster.queue.first() {
            actions.push(Action::Next(Fate::Arrive));
            if is_message(next) {
                actions.push(Action::Next(Fate::Lose));
            }
            if cluster.late.len() < self.scenario.late_max {
                actions.push(Action::Next(Fate::Delay));
                actions.extend(is_message(next).then_some(Action::Next(Fate::Repeat)));
            }
            return;
        }
        for (at, late) in cluster.late.iter().enumerate() {
            actions.push(Action::Late(at, Fate::Arrive));
            if is_message(late) {
                actions.extend([Fate::Repeat, Fate::Lose].map(|fate| Action::Late(at, fate)));
            }
        }
        self.add_events(state, actions);
        if cluster.late.is_empty() {
            actions.push(Action::EndFaults);
        }
    }

    fn next_state(&self, state: &Self::State, action: Action) -> Option<Self::State> {
        let (runner, progress) = &mut *self.caches.lock().expect("no holder panics");
        let state = state.as_ref().ok()?;
        let mut next = state.clone();
        match next.apply(&action, runner, progress) {
            Ok(()) => (next.cluster != state.cluster).then_some(Ok(next)),
            Err(violation) if self.wanted.is_some_and(|kind| kind != violation.kind) => None,
            Err(violation) => Some(Err(violation)),
        }
    }

    fn within_boundary(&self, state: &Self::State) -> bool {
        state.iter().flat_map(|state| &state.cluster.nodes).all(|node| {
            node.prefixes.len() <= self.entries_max
                && node.writes.len() <= WRITES_MAX
                && node.life <= LIVES_MAX
                && node.raft.reads.round() <= READ_ROUNDS_MAX
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(PROPERTY, |_, state: &Self::State| state.is_ok())]
    }
}
