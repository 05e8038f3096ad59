//! Runs a few seeds. `CORACLE_SEEDS` runs more, and `CORACLE_SEED` starts at another one.

use super::{draw, run};
use crate::Campaign;

/// The counters under `balancer.` that the seeds must reach.
const STEPS: &[&str] = &[
    "configured",
    "added",
    "replaced",
    "removed",
    "placed",
    "tenants.created",
    "tenants.deleted",
    "tenants.refused",
    "tenants.moved",
    "tenants.settled",
];

#[test]
fn seeds_pass_and_reach_every_step() {
    Campaign::assert_reaches(&[5, 1, 3, 4, 8], (&draw, &run), "balancer", STEPS);
}
