//! The cluster of an upgrade, the faults at fixed times, and the order of the releases.

use fastrand::Rng;

use crate::durable::plan::{draw_fault, draw_settings};
use crate::plan::{Fault, Plan, Timed, Who, draw_faults};
use crate::settings::{log_uniform, one_of};
use crate::world::derive;

/// The time that is planned for the first rows and for each stage, in election timeouts.
pub(super) const STAGE_TIME: u32 = 14;

/// Maximum number of general faults in a plan.
const OTHER_FAULTS_MAX: usize = 4;

/// One task of the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Restarts all nodes with this version.
    Release(u32),
    /// Restarts all nodes but one with this version.
    Canary(u32),
    /// Restarts all nodes with the faulty release.
    Faulty,
    /// Excludes the shard whose rehearsal fails.
    Exclude,
}

/// Returns the stages of a seed. The driver installs the newest version after them.
pub(super) fn stages(seed: u64) -> &'static [Stage] {
    use Stage::{Canary, Exclude, Faulty, Release};
    let all: [&[Stage]; 10] = [
        &[Release(2), Release(3)],
        &[Release(3)],
        &[Canary(2), Release(1), Release(3)],
        &[Canary(3), Release(2), Release(3)],
        &[Release(2), Canary(3), Release(2)],
        &[Faulty, Release(1), Release(2)],
        &[Faulty, Release(1), Release(3)],
        &[Faulty, Release(2), Release(3)],
        &[Faulty, Exclude, Canary(2)],
        &[Faulty, Exclude, Release(3)],
    ];
    one_of(&mut Rng::with_seed(derive(seed, "stages")), &all)
}

/// Draws the plan of a seed.
#[must_use]
pub fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::with_seed(derive(seed, "upgrades"));
    let mut settings = draw_settings(rng);
    let timeout = settings.election_timeout_ms;
    settings.nodes = one_of(rng, &[1, 3, 3, 3, 4, 4, 4, 4, 4, 5]);
    // A core without a fixed shard would get no created ones either. A second one stays unused.
    settings.shards = settings.cores[0].into();
    settings.cores = vec![settings.cores[0]; settings.nodes as usize];
    settings.chaos_ms = timeout * u64::from(STAGE_TIME) * (stages(seed).len() as u64 + 1);
    // The clients work until the faults end.
    (settings.think_ms_max, settings.operations) = (timeout / 2, 1000);
    settings.tiers.snapshot_log_bytes = log_uniform(rng, 1000, 10_000);
    let mut faults = draw_faults(rng, &settings);
    rng.shuffle(&mut faults);
    faults.truncate(rng.usize(..=OTHER_FAULTS_MAX));
    let mut at_ms = rng.u64(8 * timeout..16 * timeout);
    while at_ms < settings.chaos_ms {
        let who = Who::Node(rng.u32(..settings.nodes));
        faults.push(Timed { at_ms, fault: draw_fault(rng, &settings, who) });
        // The barrier opens only while all nodes are up.
        at_ms += rng.u64(timeout..20 * timeout);
    }
    faults.sort_by_key(|timed| timed.at_ms);
    fit(Plan { seed, settings, faults })
}

/// Removes the settings and faults that are not covered.
pub(super) fn fit(mut plan: Plan) -> Plan {
    let settings = &mut plan.settings;
    (settings.shards, settings.joiners) = (settings.shards.max(1), 0);
    (settings.tiers.disk_bytes_max, settings.fills_up) = (0, false);
    plan.faults.retain(|timed| match timed.fault {
        Fault::Program { .. } => false,
        // All timers must fire within the run.
        Fault::WallClock { jump_ms, .. } => jump_ms <= 10_000,
        _ => true,
    });
    plan
}
