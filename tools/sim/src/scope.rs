//! The kinds of runs that `cargo sim` performs, and their assignment to seeds.

use super::plan::Plan;
use super::run::{Report, run};
use super::sessions::WithSessions;
use super::{balancer, batches, connections, durable, messages, once, services, upgrades};

/// The part of the product that a run tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// The log and the engine. Clients call the cores directly.
    Engine,
    /// The RESP server and the client library on top of the engine; see [`connections`].
    Connections,
    /// Batched proposals and the log entries that they produce; see [`batches`].
    Batches,
    /// State machines that keep their state on disk; see [`durable`]. No seed has it by default.
    Durable,
    /// Automatic placement; see [`balancer`]. No seed has it by default.
    Balancer,
    /// An application with all kinds of shards; see [`services`]. No seed has it by default.
    Services,
    /// Releases of an application that change its tables; see [`upgrades`].
    Upgrades,
    /// Request ids, and messages between shards; see [`messages`]. No seed has it by default.
    Messages,
    /// A machine that never does the same twice; see [`once`]. No seed has it by default.
    Once,
}

impl Scope {
    /// Returns the default scope of a seed. One seed in four runs the connection layer, one in
    /// eight runs batches, and one in sixteen runs upgrades.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        match seed % 16 {
            3 | 7 | 11 | 15 => Self::Connections,
            5 | 13 => Self::Batches,
            12 => Self::Upgrades,
            _ => Self::Engine,
        }
    }

    /// Draws the plan of a seed.
    #[must_use]
    pub fn draw(self, seed: u64) -> Plan {
        let plan = match self {
            Self::Engine => Plan::draw(seed),
            Self::Connections => Plan::draw_for_connections(seed),
            Self::Batches => batches::draw(seed),
            Self::Durable => durable::draw(seed),
            Self::Balancer => balancer::draw(seed),
            Self::Services => services::draw(seed),
            Self::Upgrades => upgrades::draw(seed),
            Self::Messages => messages::draw(seed),
            Self::Once => once::draw(seed),
        };
        plan.with_wrong_clock()
    }

    /// Runs a plan with the built-in workload. If `story` is set, records a readable event log.
    #[must_use]
    pub fn run(self, plan: &Plan, story: bool) -> Report {
        match self {
            Self::Engine => run(plan, &WithSessions::make, story),
            Self::Connections => connections::run(plan, story),
            Self::Batches => batches::run(plan, story),
            Self::Durable => durable::run(plan, story),
            Self::Balancer => balancer::run(plan, story),
            Self::Services => services::run(plan, story),
            Self::Upgrades => upgrades::run(plan, story),
            Self::Messages => messages::run(plan, story),
            Self::Once => once::run(plan, story),
        }
    }
}
