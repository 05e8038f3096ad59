//! The results of `coracle-bench follow`, as tables and as JSON.

use serde::{Serialize, Serializer};

use super::message::MESSAGE_BYTES;
use super::options::{Phase, Settings};
use crate::frame::{self, Limit};
use crate::report::{Table, grouped, short};

/// The settings of a run, and the results of its completed phases.
#[derive(Debug, Serialize)]
pub struct Outcome {
    #[serde(flatten)]
    settings: Settings,
    pub phases: Vec<PhaseResult>,
}

/// The results of one phase.
#[derive(Debug, Serialize)]
pub struct PhaseResult {
    name: Phase,
    #[serde(serialize_with = "by_key")]
    figures: Vec<Figure>,
    targets: Vec<Limit>,
}

#[derive(Debug)]
struct Figure {
    /// The name in JSON.
    key: &'static str,
    /// The name in tables, with the unit.
    label: &'static str,
    value: f64,
}

impl PhaseResult {
    /// Creates the result of a phase whose readers have verified this number of messages.
    pub fn new(name: Phase, verified: u64) -> Self {
        let empty = Self { name, figures: Vec::new(), targets: Vec::new() };
        empty.figure("verified", "verified messages", verified as f64)
    }

    /// Adds a measurement, with its names for JSON and for tables.
    pub fn figure(mut self, key: &'static str, label: &'static str, value: f64) -> Self {
        self.figures.push(Figure { key, label, value });
        self
    }

    /// Adds a target.
    pub fn target(mut self, target: Limit) -> Self {
        self.targets.push(target);
        self
    }
}

impl Outcome {
    pub fn new(settings: Settings) -> Self {
        Self { settings, phases: Vec::new() }
    }

    /// Prints the tables. Fails as [`frame::judge`] does.
    pub fn report(&self) -> frame::Fallible {
        let nodes = self.settings.nodes;
        for phase in &self.phases {
            let name = phase.name.title();
            let title = format!("{name}: messages of {MESSAGE_BYTES} bytes, nodes: {nodes}");
            let mut table = Table::new(title, &["", "measured"]);
            for &Figure { label, value, .. } in &phase.figures {
                let text = if value >= 1000.0 { grouped(value as u64) } else { short(value) };
                table.row([label.to_owned(), text]);
            }
            table.print();
        }
        frame::judge(&Vec::from_iter(self.phases.iter().flat_map(|phase| phase.targets.clone())))
    }
}

fn by_key<S: Serializer>(figures: &[Figure], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(figures.iter().map(|figure| (figure.key, figure.value)))
}
