//! Runs a few seeds. `CORACLE_SEEDS` runs more, and `CORACLE_SEED` starts at another one.

use super::{draw, run};
use crate::Campaign;

/// The seeds to try first.
const SEEDS: &[u64] = &[1, 8, 11, 3, 7, 9, 13, 10];

/// The counters under `durable.` that the seeds must reach.
const STEPS: &[&str] = &[
    "flushed",
    "commits_lost",
    "resumed",
    "exported",
    "installed",
    "rebuilt_from_peer",
    "returned_to_flush",
    "log.writes_lost",
    "log.name_lost",
    "log.file_returned",
    "log.segment_removed",
    "log.long_segment_read",
    "log.from_first",
    "log.from_index",
    "log.from_end",
    "log.from_stored",
    "log.read_from_leader",
    "log.read_from_any",
    "log.trimmed",
    "log.retention_set",
    "log.dropped_by_trim",
    "log.dropped_by_size",
    "log.dropped_by_age",
    "log.gone",
    "log.end_reached",
];

#[test]
fn seeds_pass_and_reach_every_step() {
    Campaign::assert_reaches(SEEDS, (&draw, &run), "durable", STEPS);
}
