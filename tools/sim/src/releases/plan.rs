//! Adds rolling restarts and membership changes to a plan.

use fastrand::Rng;

use super::ONE_IN;
use crate::plan::{Fault, Plan, Timed, Who, change_members};
use crate::settings::{log_uniform, one_of};
use crate::world::derive;

/// When versions 2 and 3 are released, in election timeouts.
pub(super) const RELEASE_TIMES: [u32; 2] = [5, 15];

/// The length of the chaos phase, in election timeouts.
const CHAOS_TIME: u64 = 28;

/// Maximum number of faults that are added for membership changes.
const MEMBER_FAULTS_MAX: usize = 5;

/// Stretches the plan of a seed that has several releases, and restarts all nodes after each one.
pub(crate) fn with_restarts(mut plan: Plan) -> Plan {
    if !plan.seed.is_multiple_of(ONE_IN) {
        return plan;
    }
    let rng = &mut Rng::with_seed(derive(plan.seed, "restarts"));
    let Plan { settings, faults, .. } = &mut plan;
    let timeout = settings.election_timeout_ms;
    let chaos_ms = CHAOS_TIME * timeout;
    let stretch =
        |timed: Timed, from_ms| Timed { at_ms: timed.at_ms * chaos_ms / from_ms, ..timed };
    faults.iter_mut().for_each(|timed| *timed = stretch(*timed, settings.chaos_ms));
    settings.operations = (u64::from(settings.operations) * chaos_ms / settings.chaos_ms) as u32;
    settings.chaos_ms = chaos_ms;
    if settings.joiners == 0 && rng.u8(..3) == 0 {
        settings.draw_joiners(rng);
        let mut longer = settings.clone();
        let changes = change_members(rng, &mut longer).into_iter().take(MEMBER_FAULTS_MAX);
        faults.extend(changes.map(|timed| stretch(timed, longer.chaos_ms)));
    }
    for released in RELEASE_TIMES {
        for who in (0..settings.nodes).map(Who::Node) {
            let at_ms = u64::from(released) * timeout + rng.u64(..6 * timeout);
            let down_ms = log_uniform(rng, 1, timeout);
            let cut = Fault::PowerCut { who, down_ms, mid_write: false };
            faults.push(Timed { at_ms, fault: one_of(rng, &[Fault::Crash { who, down_ms }, cut]) });
        }
    }
    faults.sort_by_key(|timed| timed.at_ms);
    plan
}
