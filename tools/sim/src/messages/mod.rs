//! Runs an [application](crate::app) whose shards send each other messages, while targets are deleted
//! and created again, replicas move, and clients repeat their request ids.
//!
//! | file | contents |
//! |---|---|
//! | `office.rs` | the machine, which may answer each message with two, so that two shards flood each other |
//! | `witness.rs` | records what any replica has applied, even of a shard that is deleted later |
//! | `users.rs` | the clients, and the final check |
//!
//! - A request is applied once, and each repetition gets the first result.
//! - A message is applied or returned, once and in its sender's order. Only one whose target was deleted
//!   may be both, and it then says so.
//! - A command that is refused sends nothing.
//! - In the end all outboxes are empty, and no shard remembers a deleted sender.
//!
//! Not covered: backups, the decisions of operators, and full outboxes.

mod office;
mod users;
mod witness;

use self::users::Senders;
use crate::app::{self, NoRequests, Users};
use crate::plan::{Fault, Plan};
use crate::run::{Report, run_with_clients};
use crate::tenants::Tenants;

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    let mut plan = app::draw(seed, &office::application());
    // All timers must fire within the run.
    plan.faults.retain(|it| !matches!(it.fault, Fault::WallClock { jump_ms: 50_001.., .. }));
    plan
}

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    let plan = app::fit(plan.clone(), &office::application());
    witness::with(std::mem::take);
    run_with_clients(
        &plan,
        &|_, world| NoRequests(world.clone()),
        &|NoRequests(world), net, cluster| {
            let make = Box::new(|_| office::application());
            let tenants = Tenants::of_app(world, net, &plan.settings, cluster, make);
            let senders = Senders::new(&tenants, cluster);
            Some(Box::new(Users::new(tenants, senders)))
        },
        story,
    )
}
