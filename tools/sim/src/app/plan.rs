//! The plans of applications: small clusters with frequent snapshots, restarts and jumps of clocks.

use coracle::App;
use fastrand::Rng;

use crate::durable::plan::{draw_fault, draw_settings};
use crate::plan::{Fault, Plan, Timed, Who, draw_faults};
use crate::settings::one_of;
use crate::world::derive;

/// Maximum number of general faults in a plan.
const OTHER_FAULTS_MAX: usize = 6;

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64, app: &App) -> Plan {
    let rng = &mut Rng::with_seed(derive(seed, "app"));
    let mut settings = draw_settings(rng);
    settings.shards = app.fixed_shards().max(1);
    // Creating shards and opening sessions takes a part of the time.
    settings.chaos_ms *= 2;
    let mut faults = draw_faults(rng, &settings);
    rng.shuffle(&mut faults);
    faults.truncate(rng.usize(..=OTHER_FAULTS_MAX));
    let timeout = settings.election_timeout_ms;
    let mut at_ms = rng.u64(3 * timeout..8 * timeout);
    while at_ms < settings.chaos_ms {
        let who = Who::Node(rng.u32(..settings.nodes));
        let jump_ms = rng.i64(-5..=5) * one_of(rng, &[100, 1000, 10_000]);
        let fault = match rng.u8(..6) {
            0 => Fault::WallClock { who, jump_ms },
            _ => draw_fault(rng, &settings, who),
        };
        faults.push(Timed { at_ms, fault });
        at_ms += rng.u64(timeout / 2..5 * timeout);
    }
    faults.sort_by_key(|timed| timed.at_ms);
    fit(Plan { seed, settings, faults }, app)
}

/// Gives `plan` the fixed shards of `app`, and removes the settings and faults that are not covered.
pub(crate) fn fit(mut plan: Plan, app: &App) -> Plan {
    let (settings, shards) = (&mut plan.settings, app.fixed_shards());
    (settings.shards, settings.joiners) = (shards, 0);
    // The size of the state is unknown.
    (settings.tiers.disk_bytes_max, settings.fills_up) = (0, false);
    plan.faults.retain(|timed| match timed.fault {
        Fault::AskSnapshot { shard, .. } | Fault::Transfer { shard, .. } => shard < shards,
        // Only fixed shards show whether the cluster would survive the loss of a disk.
        Fault::Wipe { .. } => shards > 0,
        Fault::Damage { .. }
        | Fault::Tamper { .. }
        | Fault::Program { .. }
        | Fault::ChangeMembers { .. }
        | Fault::LeaveJoint { .. }
        | Fault::ReplaceVoters { .. } => false,
        _ => true,
    });
    plan
}
