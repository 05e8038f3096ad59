//! The size and the timing of a load.

use std::time::Duration;

use super::leaders::LEADERS_WITHIN;

/// The parameters of the load.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// Number of shards. Requests are spread evenly over them.
    pub shards: u32,
    /// Bytes of each command.
    pub value_bytes: usize,
    /// Commands in flight: a multiple of [`Target::commands`](super::Target::commands).
    pub in_flight: usize,
    /// Time before the measurement starts.
    pub warmup: Duration,
    /// Length of the measurement.
    pub duration: Duration,
}

/// A [`Demand`] and its timing.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The load. In an open loop, `in_flight` is an upper limit.
    pub demand: Demand,
    /// Commands per second of an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// Time after which a command without an answer has failed.
    pub timeout: Duration,
}

impl From<Demand> for Plan {
    fn from(demand: Demand) -> Self {
        Self { demand, rate: None, timeout: LEADERS_WITHIN }
    }
}
