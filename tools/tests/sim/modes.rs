//! Runs a few seeds in each special mode of the simulator, and checks that they reach its rare steps.

use coracle_testkit::seeds::{assert_reached_soon, seeds};
use coracle_tools::sim::campaign::{Runner, run_seed};
use coracle_tools::sim::{
    Failed, Plan, SEEDS_PER_UPGRADE, World, balancer, batches, durable, full_log, messages, once,
    services, upgrades,
};

const DURABLE_STEPS: &[&str] = &[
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

const BALANCER_STEPS: &[&str] = &[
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

const SERVICE_STEPS: &[&str] = &[
    "rang",
    "cancelled",
    "refused",
    "followed",
    "resumed",
    "trimmed",
    "gone",
    "bytes",
    "store",
    "log",
];

const ONCE_STEPS: &[&str] = &[
    "refused",
    "panicked",
    "fired",
    "received",
    "returned_refused",
    "returned_panicked",
    "repeated",
    "produced",
    "followed",
    "large",
    "first_rules",
    "second_rules",
    "run_after_deposition",
];

const RELEASE_STEPS: &[&str] = &[
    "newer",
    "older",
    "switch_under_faults",
    "refused_unreadable",
    "refused_early",
    "suspended_at_command",
    "suspended_at_switch",
    "suspended_at_snapshot",
    "suspended_leader",
    "suspended_read_refused",
    "suspended_in_quorum",
    "verified",
];

const TABLE_STEPS: &[&str] = &[
    "older_after_failure",
    "rehearsal_failed",
    "switch_beside_excluded",
    "created_in_rollout",
    "jump",
    "fill_resumed",
    "cleanup_resumed",
    "write_in_fill",
    "write_in_cleanup",
    "move_between_steps",
    "opened_between_steps",
    "restored_between_steps",
];

/// Runs seeds, the `promising` ones first, until they have counted each of `steps` under `prefix`.
/// Asserts that they pass.
fn assert_reaches(
    promising: &[u64],
    (draw, run): (&(dyn Fn(u64) -> Plan + Sync), &Runner<'_>),
    prefix: &str,
    steps: &[&str],
) {
    assert_reached_soon(promising, steps, &|seed| {
        let plan = draw(seed);
        let (report, _) = run_seed(&plan, run);
        if let Some(failure) = report.failure {
            panic!("{}", Failed { seed: plan.seed, failure });
        }
        let names = report.faults.into_keys();
        names.filter_map(|name| name.strip_prefix(prefix)?.strip_prefix('.')).collect()
    });
}

#[test]
fn durable_machines() {
    let promising = [1, 8, 11, 3, 7, 9, 13, 10];
    assert_reaches(&promising, (&durable::draw, &durable::run), "durable", DURABLE_STEPS);
}

#[test]
fn a_replica_is_rebuilt_while_the_disk_of_its_log_stalls() {
    let (report, _) = run_seed(&durable::draw(590_100_011), &durable::run);
    assert!(report.failure.is_none(), "{:?}", report.failure);
}

#[test]
fn the_balancer() {
    assert_reaches(&[5, 1, 3, 4, 8], (&balancer::draw, &balancer::run), "balancer", BALANCER_STEPS);
}

#[test]
fn tables_timers_and_feeds() {
    assert_reaches(&[4, 1, 2], (&services::draw, &services::run), "services", SERVICE_STEPS);
}

#[test]
fn upgrades_of_machines_in_memory() {
    let draw = |nth| batches::draw(nth * SEEDS_PER_UPGRADE);
    assert_reaches(&[5, 17, 2, 7, 8], (&draw, &batches::run), "release", RELEASE_STEPS);
}

#[test]
fn upgrades_of_durable_machines() {
    let draw = |nth| durable::draw(nth * SEEDS_PER_UPGRADE);
    let steps = [RELEASE_STEPS, &["suspended_at_files"]].concat();
    assert_reaches(&[36, 5, 2, 6, 7, 8, 17], (&draw, &durable::run), "release", &steps);
}

#[test]
fn messages_and_request_ids() {
    let steps = [
        "received",
        "refused",
        "no_such_shard",
        "target_deleted",
        "moved",
        "id_repeated",
        "id_in_use",
        "id_postponed",
        "received_after_switch",
        "received_with_stamp",
        "cut_with_letters",
    ];
    assert_reaches(&[1, 2, 3], (&messages::draw, &messages::run), "messages", &steps);
}

#[test]
fn a_command_runs_once() {
    assert_reaches(&[1, 2, 3], (&once::draw, &once::run), "once", ONCE_STEPS);
    for probe in ["outcome_in_parts", "entry_withdrawn", "outcomes_dropped"] {
        let is_hit = coracle_engine::probes().any(|(name, hits)| name == probe && hits > 0);
        assert!(is_hit, "{probe} was never hit");
    }
}

/// Every other append finds the link full. Dropping those cost two heartbeats for each letter.
#[test]
fn letters_return_in_time_over_a_link_that_is_often_full() {
    let (report, _) = run_seed(&messages::draw(1_799_169_492), &messages::run);
    assert!(report.failure.is_none(), "{:?}", report.failure);
}

#[test]
fn upgrades_that_change_tables() {
    assert_reaches(&[37, 28, 29, 2], (&upgrades::draw, &upgrades::run), "release", TABLE_STEPS);
}

#[test]
fn a_shard_without_commands_starts_at_the_version_of_its_kind_after_a_restart() {
    let (report, _) = run_seed(&upgrades::draw(1_799_063_954), &upgrades::run);
    assert!(report.failure.is_none(), "{:?}", report.failure);
}

#[test]
fn an_unused_shard_whose_log_leaves_memory_does_not_hold_up_the_switch() {
    let (report, _) = run_seed(&upgrades::draw(1_799_065_314), &upgrades::run);
    assert!(report.failure.is_none(), "{:?}", report.failure);
}

#[test]
fn a_replica_that_is_being_refilled_does_not_vouch_for_its_faulty_build() {
    let (report, _) = run_seed(&upgrades::draw(1_799_450_021), &upgrades::run);
    assert!(report.failure.is_none(), "{:?}", report.failure);
}

#[test]
fn a_full_log_goes_on_by_itself_and_loses_nothing() {
    for seed in seeds(0..3) {
        let world = World::new(seed);
        let outcome = full_log::run(&world);
        world.end();
        assert_eq!(outcome, Ok(()), "seed {seed}");
    }
}
