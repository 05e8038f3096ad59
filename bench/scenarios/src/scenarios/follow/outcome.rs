//! The results of the scenario `follow`, as tables and as JSON.

use coracle_bench::frame::{self, Fallible, Limit};
use serde::Serialize;

use super::message::MESSAGE_BYTES;
use super::options::{Phase, Settings};
use crate::scenarios::figures::Figures;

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
    figures: Figures,
    targets: Vec<Limit>,
}

impl PhaseResult {
    /// Creates the result of a phase whose readers have verified this number of messages.
    pub fn new(name: Phase, verified: u64) -> Self {
        let empty = Self { name, figures: Figures::default(), targets: Vec::new() };
        empty.figure("verified", "verified messages", verified as f64)
    }

    /// Adds a measurement, with its names for JSON and for tables.
    pub fn figure(mut self, key: &'static str, label: &'static str, value: f64) -> Self {
        self.figures.add_as(key, label, value);
        self
    }

    /// Adds a figure that has a limit.
    pub fn limit(mut self, limit: Limit) -> Self {
        self.targets.push(limit);
        self
    }
}

impl Outcome {
    pub fn new(settings: Settings) -> Self {
        Self { settings, phases: Vec::new() }
    }

    /// Prints the tables. Fails as [`frame::judge`] does.
    pub fn report(&self) -> Fallible {
        let nodes = self.settings.nodes;
        for phase in &self.phases {
            let name = phase.name.title();
            let title = format!("{name}: messages of {MESSAGE_BYTES} bytes, nodes: {nodes}");
            phase.figures.print(title);
        }
        frame::judge(&Vec::from_iter(self.phases.iter().flat_map(|phase| phase.targets.clone())))
    }
}
