//! Short runs with state machines that keep their state on disk.
//!
//! `plan.rs` draws the cluster and its faults, and `clients.rs` makes the requests. If the shards
//! keep logs, the clients in `readers/` follow them. The machines are in `durable_model/`.
//!
//! The state is a hash chain of the applied entries. After a crash, the files hold any commit since
//! the last flush. A machine that has lost data counts as damaged until it is rebuilt.
//!
//! - `replicas`: all replicas have the same state at the same index.
//! - `order`: a machine receives only entries after its last one, and is cleared for a replay only
//!   if it lost data or joined later.
//! - `once`: no write is applied at two indexes, and no timer fires twice.
//! - `damage`: files are reported as damaged only after a fault has damaged them.
//! - `reopen`: files are opened again only after their machine and its views were dropped.
//! - `flush`: a process never retries a failed flush.
//! - `hang`: a leader whose machine hangs is replaced.
//!
//! Not covered: real storage engines, batches, bounded reads, and files that fill the disk.

mod clients;
pub(crate) mod plan;
#[cfg(feature = "server")]
mod readers;

use coracle_shard::machine::layers::Layer;
pub use plan::draw;

use self::clients::Requests;
use super::durable_model::Host;
use super::plan::Plan;
use super::program::Programs;
use super::run::{Report, run_on_host};
use super::sessions::WithSessions;
use super::workload::Workload;
use super::world::World;

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    let make = |world: &World, programs: &Programs| {
        world.count("durable.runs");
        let mut host = Host::new(world, &plan.settings, programs);
        let has_timers = world.rng_for("timers").bool();
        let requests = Requests::new(&host, &plan.settings, has_timers);
        let workload = WithSessions::over(requests, &plan.settings, world);
        host.layers.extend(workload.has_sessions().then_some(Layer::Sessions));
        host.layers.extend(has_timers.then_some(Layer::Timers));
        (host, workload)
    };
    #[cfg(feature = "server")]
    let readers = |host: &Host, net: &_| readers::Users::of(plan, host.model(), net);
    #[cfg(not(feature = "server"))]
    let readers = |_: &Host, _: &_| None;
    run_on_host(plan, story, make, readers)
}
