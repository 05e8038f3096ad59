//! Takes an [application](crate::app) through releases that change its tables, while replicas move
//! and disks are damaged.
//!
//! | file | contents |
//! |---|---|
//! | `bank.rs` | the machine in three versions, and a faulty release of the second |
//! | `model.rs` | the state that a shard must have after each of its events |
//! | `customers.rs` | the clients, which also create shards during a rollout |
//! | `operator.rs` | rolling restarts, exclusions, moves, and faults between two steps |
//! | `plan.rs` | the cluster, its other faults, and the order of the releases |
//!
//! - Every answer, and the tables that `migrate` sees, match the model. So each row is converted
//!   once, and an index is whole whenever its version is in effect.
//! - That holds while clients fill their windows and a link, although each release has longer replies, errors
//!   and messages. Each message arrives once.
//! - In the end all replicas have the newest version, no steps left, and equal states.
//! - `../releases/mod.rs` lists the checks of the barrier, of switches and of the way back.
//!
//! Not covered: the store's own files, machines that declare no tables, and fills that fail.

mod bank;
mod customers;
mod model;
mod operator;
mod plan;

use std::rc::Rc;

use self::customers::Customers;
use self::operator::Operator;
pub use self::plan::draw;
use crate::app::{NoRequests, Users};
use crate::plan::Plan;
use crate::releases::Rollout;
use crate::replays::Replays;
use crate::run::{Report, run_with_clients};
use crate::tenants::Tenants;

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    let plan = plan::fit(plan.clone());
    run_with_clients(
        &plan,
        &|_, world| NoRequests(world.clone()),
        &|NoRequests(world), net, cluster| {
            world.count("upgrades.runs");
            let rollout = Rollout::directed(world, &plan.settings);
            cluster.borrow().checks.follow(&rollout);
            let (programs, is_on_disk) = (rollout.clone(), world.rng_for("fixed shard").bool());
            let (shards, replays) = (plan.settings.shards, Replays::new(world));
            // A kind remembers the descriptions of its shards, so each process needs its own.
            let make = move |node| {
                bank::application(programs.release_on(node), replays.draw(), shards, is_on_disk)
            };
            let tenants = Tenants::of_app(world, net, &plan.settings, cluster, Box::new(make));
            let customers = Rc::new(Customers::new(&tenants, cluster, &rollout));
            Operator::start(&tenants, cluster, rollout, customers.clone());
            Some(Box::new(Users::new(tenants, customers)))
        },
        story,
    )
}
