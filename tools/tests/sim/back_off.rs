//! Scenarios in which one node keeps failing, or all nodes restart in turn, while leadership is
//! placed automatically.

use std::time::Duration;

use coracle_engine::limits::{BACK_OFF_TIMEOUTS_MAX, BACK_OFF_TIMEOUTS_MIN};
use coracle_tools::sim::Settings;
use coracle_tools::sim::plan::{Fault, Who};
use coracle_tools::sim::script::Script;

/// Three nodes with six idle shards, and no random faults. The election timeout is one second.
pub(super) const SETTINGS: &str = "
    nodes = 3
    cores = [1, 1, 1]
    shards = 6
    election_timeout_ms = 1000
    heartbeat_interval_ms = 200
    segment_bytes = 131072
    spares = 1
    writes_in_flight = 2
    wal_buffer_bytes_max = 131072
    batch_bytes_max = 65536
    mailbox_letters = 64
    tight_limits = false
    shuffle_tasks = false
    clients = 0
    operations = 0
    think_ms_max = 1
    burst_ms = 0
    keys = 1
    value_bytes_max = 16
    chaos_ms = 0
    frame_faults = false
    net_weather = false
    disk_weather = false
    flush_ms_max = 0
";

/// The node that fails, counted from 0.
const VICTIM: usize = 2;
const WHO: Who = Who::Node(VICTIM as u32);
const CRASH: Fault = Fault::Crash { who: WHO, down_ms: 3000 };

/// Election timeouts in which a node returns from an outage of three and regains its leaders. Less
/// than the shortest back-off.
const RETURN_TIMEOUTS: u32 = BACK_OFF_TIMEOUTS_MIN - 2;

/// Starts a cluster with additional `settings`, and lets its leaders settle.
fn start(settings: &str) -> Script {
    let mut cluster = Script::start(Settings {
        // The longest valid interval, because heartbeats are most of an idle cluster's work.
        heartbeat_interval_ms: 333,
        ..toml::from_str(&format!("{SETTINGS}{settings}")).unwrap()
    });
    cluster.wait(RETURN_TIMEOUTS).unwrap();
    cluster
}

/// Injects a fault, and gives the node time to return and regain its leaders.
fn survive(cluster: &mut Script, fault: Fault) {
    cluster.inflict(fault);
    cluster.wait(RETURN_TIMEOUTS).unwrap();
}

#[test]
fn a_node_that_keeps_failing_leads_nothing_until_it_is_stable() {
    let isolate = Fault::Isolate { who: WHO, inbound: true, outbound: true, ms: 3000 };
    for (settings, fault, share) in [
        ("spread_leaders = true", CRASH, 2),
        ("spread_leaders = true", Fault::Pause { who: WHO, ms: 3000 }, 2),
        ("spread_leaders = true", isolate, 2),
        ("priorities = [0, 0, 1]", CRASH, 6),
    ] {
        let case = format!("{settings}, {fault:?}");
        let mut cluster = start(settings);
        survive(&mut cluster, fault);
        assert_eq!(cluster.led_by(VICTIM), share, "one failure causes no delay: {case}");
        for failure in 2..=3 {
            survive(&mut cluster, fault);
            assert_eq!(cluster.led_by(VICTIM), 0, "after failure {failure}: {case}");
        }
        cluster.wait(BACK_OFF_TIMEOUTS_MIN).unwrap();
        assert_eq!(cluster.led_by(VICTIM), 0, "the back-off has doubled: {case}");
        cluster.wait(BACK_OFF_TIMEOUTS_MIN).unwrap();
        assert_eq!(cluster.led_by(VICTIM), share, "the node is stable: {case}");
        let blamed = [0, 1, VICTIM].map(|at| cluster.kept_failing(at));
        assert_eq!(blamed, [false, false, true], "{case}");
    }
}

#[test]
fn an_operator_can_move_leadership_to_a_node_that_keeps_failing() {
    let mut cluster = start("spread_leaders = true");
    (0..3).for_each(|_| survive(&mut cluster, CRASH));
    survive(
        &mut cluster,
        Fault::Transfer { who: Who::LeaderOf(0), shard: 0, to: Some(VICTIM as u32) },
    );
    assert_eq!(cluster.led_by(VICTIM), 1);
}

#[test]
fn repeated_rolling_restarts_cause_no_back_off() {
    let mut cluster = start("spread_leaders = true");
    for at in [0, 1, 2].repeat(3) {
        survive(&mut cluster, Fault::Drain { who: Who::Node(at as u32), down_ms: 0 });
        assert_eq!(cluster.led_by(at), 2);
        assert!(!cluster.kept_failing(at));
    }
}

#[test]
fn the_check_for_balanced_leaders_waits_for_the_longest_back_off() {
    let mut cluster = start("spread_leaders = true");
    for _ in 0..8 {
        cluster.inflict(CRASH);
        cluster.wait(6).unwrap();
    }
    let longest = Duration::from_secs(BACK_OFF_TIMEOUTS_MAX.into());
    assert!(cluster.wait_for_balance().unwrap() > longest);
    assert_eq!(cluster.led_by(VICTIM), 2);
}
