//! Observable facts about a cluster after a command, and comparison of two sets of facts.

use std::collections::{BTreeMap, BTreeSet};

/// Facts as text in etcd's wording, so that differences are readable.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// State after the command. For example, the key `2 commit` maps to node 2's commit index.
    states: BTreeMap<String, String>,
    /// Events during the command, for example `1 sends 1->2 MsgVote Term:1 Log:1/10`. This is a
    /// set, because how often and in which batch an event occurs depends only on timing.
    events: BTreeSet<String>,
}

impl Facts {
    pub fn state(&mut self, what: impl Into<String>, value: impl ToString) {
        self.states.insert(what.into(), value.to_string());
    }

    pub fn event(&mut self, what: impl Into<String>) {
        self.events.insert(what.into());
    }
}

/// Compares expected with actual facts. Returns the number of matching facts and the differences.
///
/// The expected output reports a state only when it changes, so unreported states are not compared.
/// It reports all events.
pub fn compare(expected: &Facts, found: &Facts) -> (usize, Vec<String>) {
    let mut equal = expected.events.intersection(&found.events).count();
    let mut differences = Vec::new();
    for (what, value) in &expected.states {
        match found.states.get(what) {
            Some(here) if here == value => equal += 1,
            Some(here) => differences.push(format!("state: {what} is {value}, here {here}")),
            None => differences.push(format!("state: {what} is {value}, here unknown")),
        }
    }
    let missing = expected.events.difference(&found.events);
    differences.extend(missing.map(|event| format!("missing: {event}")));
    let extra = found.events.difference(&expected.events);
    differences.extend(extra.map(|event| format!("extra: {event}")));
    (equal, differences)
}
