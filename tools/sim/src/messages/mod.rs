//! Runs an [application](crate::app) whose shards send each other messages, while targets are deleted
//! and created again, replicas move, and clients repeat their request ids. In one run of three, the nodes
//! also restart with a second version.
//!
//! | file | contents |
//! |---|---|
//! | `office.rs` | the machine, which may answer each message with two, so that two shards flood each other |
//! | `witness.rs` | records what is committed, even in a shard that is deleted later |
//! | `commits.rs` | tells the witness which of a leader's outcomes are committed |
//! | `users.rs` | the clients, and the final check |
//!
//! - A request is applied once, and each repetition gets the first result.
//! - A message is applied or returned, once and in its sender's order. Only one whose target was deleted
//!   may be both, and it then says so.
//! - A command that is refused sends nothing, and only a forced deletion drops a message.
//! - A closed outbox reopens unless its shard is deleted, and uses up no request id or timer.
//! - A message of the second version is applied whole, and only once its target has switched.
//! - States between which no shard has had traffic neither lose nor repeat a message. A backup relies on that.
//! - In the end all outboxes are empty, and no shard remembers a deleted sender or keeps a refusal.
//!
//! Not covered: the files of a backup, the decisions of operators, and full outboxes.

mod commits;
mod office;
mod users;
mod witness;

use std::time::Duration;

use fastrand::Rng;

use self::office::{Blank, Franked};
use self::users::Senders;
use crate::app;
use crate::plan::{Fault, Plan, Timed, Who};
use crate::replays::{Choice, Replays};
use crate::run::Report;
use crate::world::derive;

/// Returns the time from which the nodes of a run start with the second version, if they do.
fn release_ms(plan: &Plan) -> Option<u64> {
    let mut rng = Rng::with_seed(derive(plan.seed, "release"));
    (rng.u8(..3) == 0).then(|| rng.u64(..=plan.settings.chaos_ms / 2))
}

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    let mut plan = app::draw(seed, &office::application::<Blank>(Choice::Outcomes));
    // All timers must fire within the run.
    plan.faults.retain(|it| !matches!(it.fault, Fault::WallClock { jump_ms: 50_001.., .. }));
    if let Some(first_ms) = release_ms(&plan) {
        let (timeout, end_ms) = (plan.settings.election_timeout_ms, plan.settings.chaos_ms);
        let restart = |node| Timed {
            at_ms: (first_ms + u64::from(node) * timeout).min(end_ms - 1),
            fault: Fault::Crash { who: Who::Node(node), down_ms: timeout / 4 },
        };
        plan.faults.extend((0..plan.settings.nodes).map(restart));
        plan.faults.sort_by_key(|timed| timed.at_ms);
    }
    plan
}

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    witness::with(std::mem::take);
    app::run_programs(
        &app::fit(plan.clone(), &office::application::<Blank>(Choice::Outcomes)),
        &|world| {
            let (clock, release) = (world.clone(), release_ms(plan).map(Duration::from_millis));
            let replays = Replays::new(world);
            Box::new(move |_| match release {
                Some(at) if clock.now() >= at => office::application::<Franked>(replays.draw()),
                _ => office::application::<Blank>(replays.draw()),
            })
        },
        &|tenants, cluster| {
            tenants.watch_turns(|core| witness::with(|it| it.after_turn(core)));
            Senders::new(tenants, cluster)
        },
        story,
    )
}
