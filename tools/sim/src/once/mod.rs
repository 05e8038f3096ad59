//! Runs an [application](crate::app) whose machine breaks every rule of a replayed kind, in memory and on disk.
//! It works only because a command runs once, on the leader.
//!
//! | file | contents |
//! |---|---|
//! | `lottery.rs` | the machine, which chains a hash of each command's random draw through its state |
//! | `outside.rs` | its random numbers and its clock, and the check of who runs it |
//! | `model.rs` | the state that a shard must have after each of its events |
//! | `players.rs` | the clients, and the final check |
//!
//! - Every reply, refusal, panic, read, event, timer and message shows a state of the one history in the feed.
//! - A refusal or a panic undoes fields, rows, timers, events and messages.
//! - A write or a linearizable read sees at least the state that any client had seen before it began.
//! - A request is applied once, and each repetition gets the first result.
//! - A timer fires once. A message arrives or returns once, in its sender's order.
//! - Only a leader calls `apply`.
//!
//! Not covered: created shards, changes of members and full nodes, which other modes have.

mod lottery;
mod model;
mod outside;
mod players;

use std::cell::RefCell;

use fastrand::Rng;

use self::players::Players;
use crate::app;
use crate::plan::{Fault, Plan, Timed, Who};
use crate::run::Report;
use crate::world::derive;

/// The number of faults that only depose a leader.
const DEPOSITIONS: usize = 3;

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    let mut plan = app::draw(seed, &lottery::application(0));
    let rng = &mut Rng::with_seed(derive(seed, "depositions"));
    let timeout = plan.settings.election_timeout_ms;
    for _ in 0..DEPOSITIONS {
        let who = Who::LeaderOf(rng.u32(..plan.settings.shards));
        let ms = rng.u64(2 * timeout..4 * timeout);
        let fault = Fault::Isolate { who, inbound: rng.bool(), outbound: true, ms };
        plan.faults.push(Timed { at_ms: rng.u64(4 * timeout..plan.settings.chaos_ms), fault });
    }
    plan.faults.sort_by_key(|timed| timed.at_ms);
    // All timers must fire within the run.
    plan.faults.retain(|it| !matches!(it.fault, Fault::WallClock { jump_ms: 10_001.., .. }));
    plan
}

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    let report = app::run_programs(
        &app::fit(plan.clone(), &lottery::application(0)),
        &|world| {
            outside::begin(world);
            let releases = RefCell::new(world.rng_for("rules"));
            Box::new(move |_| lottery::application(releases.borrow_mut().u8(..)))
        },
        &|tenants, _| {
            tenants.watch_turns(outside::after_turn);
            // A leader on disk is then often deposed while a job runs its commands.
            tenants.has_long_jobs.set(tenants.world.rng_for("long jobs").bool());
            Players::new(tenants)
        },
        story,
    );
    outside::end();
    report
}
