//! Short runs with state machines that keep their state on disk.
//!
//! | file | contents |
//! |---|---|
//! | `files.rs` | a model of a machine's files, which loses unflushed commits |
//! | `machine.rs` | the state machine on those files, and its errors |
//! | `host.rs` | the threads and files of all nodes, and the faults that affect them |
//! | `ledger.rs` | the history of each shard, against which states and replies are checked |
//! | `clients.rs` | the requests of clients |
//! | `plan.rs` | the cluster and its faults |

mod clients;
mod files;
mod host;
mod ledger;
mod machine;
mod plan;
#[cfg(test)]
mod tests;

use coracle_engine::layers::Layer;

use self::clients::Requests;
use super::plan::Plan;
use super::run::{Report, run_on_host};
use super::sessions::WithSessions;

pub(super) use host::Host;
pub(super) use machine::INJECTED;
pub use plan::draw;

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    run_on_host(plan, story, |world, programs| {
        world.count("durable.runs");
        let mut host = Host::new(world, &plan.settings, programs);
        let has_timers = world.rng_for("timers").bool();
        let requests = Requests::new(host.model(), &plan.settings, has_timers);
        let workload = WithSessions::over(requests, &plan.settings, world);
        host.layers.extend(workload.has_sessions().then_some(Layer::Sessions));
        host.layers.extend(has_timers.then_some(Layer::Timers));
        (host, workload)
    })
}
