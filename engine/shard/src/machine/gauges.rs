//! [`Gauges`]: the numbers that a state machine adds to its node's metrics.

use crate::limits::GAUGES_MAX;

/// Named numbers that describe a state, such as the length of a queue.
///
/// A node adds them up over the shards that it leads, for each kind of shard, and serves them as
/// `coracle_machine_gauge{kind="...",name="..."}`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Gauges(Vec<(&'static str, f64)>);

impl Gauges {
    /// Adds `value` to the gauge `name`. Names after the first 64 are ignored.
    pub fn add(&mut self, name: &'static str, value: f64) {
        match self.0.iter().position(|(known, _)| *known == name) {
            Some(at) => self.0[at].1 += value,
            None if self.0.len() < GAUGES_MAX => self.0.push((name, value)),
            None => {}
        }
    }

    /// Iterates over the names and values.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&'static str, f64)> {
        self.0.iter().copied()
    }
}
