//! The definition of a scenario: a prepared state, and the events that may follow.

use crate::NodeId;
use crate::cluster::{Cluster, Delivery, Fate, Runner};
use crate::node::{Input, Settings};
use crate::violation::Violation;

/// A set of node ids.
pub type Ids = &'static [u64];

/// Decides what happens to a message or a write for the given node.
pub type Rule = fn(u64, &Input) -> Fate;

#[derive(Clone, Default)]
pub struct Scenario {
    pub name: &'static str,
    pub settings: Settings,
    /// Each event happens at most once, on one of its nodes, in any order.
    pub events: Vec<(Ids, Input)>,
    /// How many messages and disks may be late at a time. Those that the preparation has delayed
    /// count too, but may exceed the limit.
    pub late_max: usize,
    /// The probes that the search must hit.
    pub probes: &'static [&'static str],
    /// The preparation. A step without an input delivers a late one.
    script: Vec<(Option<Delivery>, Ids, Rule)>,
}

impl Scenario {
    pub fn new(settings: Settings) -> Self {
        Self { settings, ..Self::default() }
    }

    /// Adds a step to the preparation. Only the nodes in `reachable` receive messages during it.
    pub fn then(self, node: u64, input: Input, reachable: Ids) -> Self {
        self.then_with(node, input, reachable, |_, _| Fate::Arrive)
    }

    /// Adds the same step `count` times.
    pub fn then_repeat(self, count: u32, node: u64, input: Input, reachable: Ids) -> Self {
        (0..count).fold(self, |scenario, _| scenario.then(node, input.clone(), reachable))
    }

    /// Like [`Scenario::then`], but also applies `rule`.
    pub fn then_with(mut self, node: u64, input: Input, reachable: Ids, rule: Rule) -> Self {
        self.script.push((Some(Delivery::new((NodeId(node), input))), reachable, rule));
        self
    }

    /// Adds a step in which the one late message arrives.
    pub fn then_late_arrives(mut self, reachable: Ids, rule: Rule) -> Self {
        self.script.push((None, reachable, rule));
        self
    }

    pub fn explore(self, name: &'static str, late_max: usize, events: &[(Ids, Input)]) -> Self {
        Self { name, late_max, events: events.to_vec(), ..self }
    }

    pub fn with_late_max(self, late_max: usize) -> Self {
        Self { late_max, ..self }
    }

    pub fn reaching(self, probes: &'static [&'static str]) -> Self {
        Self { probes, ..self }
    }

    /// Runs the preparation on the real code, so that its result is a reachable state.
    pub fn prepare(&self, runner: &mut Runner) -> Result<Cluster, Violation> {
        let mut cluster = Cluster::new(self.settings);
        for (first, reachable, rule) in &self.script {
            let (node, input) = &*first.clone().unwrap_or_else(|| cluster.late.remove(0));
            let fate = |delivery: &Delivery| {
                let (to, input) = &**delivery;
                if to == node || reachable.contains(&to.0) { rule(to.0, input) } else { Fate::Lose }
            };
            cluster.run((*node, input.clone()), &fate, runner)?;
        }
        Ok(cluster)
    }
}
