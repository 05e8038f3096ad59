//! Scenarios in which nodes get the processor only now and then.

use coracle_tools::sim::plan::{Fault, Who};
use coracle_tools::sim::script::Script;

use super::back_off::SETTINGS;

/// Starts a cluster whose shards never quiesce, and lets its leaders settle.
fn start(settings: &str) -> Script {
    let settings = format!("{SETTINGS}sleepless = true\n{settings}");
    let mut cluster = Script::start(toml::from_str(&settings).unwrap());
    cluster.wait(8).unwrap();
    cluster
}

/// Pauses `nodes` for `ms` out of every three seconds. The election timeout is one second.
fn starve(cluster: &mut Script, nodes: &[u32], ms: u64, rounds: usize) {
    for _ in 0..rounds {
        nodes.iter().for_each(|at| cluster.inflict(Fault::Pause { who: Who::Node(*at), ms }));
        cluster.wait(3).unwrap();
    }
}

#[test]
fn a_cluster_that_is_short_of_processor_time_holds_no_elections() {
    let mut cluster = start("");
    let terms = cluster.terms(0);
    starve(&mut cluster, &[0, 1, 2], 2400, 4);
    assert_eq!(cluster.terms(0), terms);
}

#[test]
fn a_fast_leader_learns_to_wait_for_a_slow_majority() {
    let mut cluster = start("priorities = [1, 0, 0]");
    starve(&mut cluster, &[1, 2], 1200, 4);
    let terms = cluster.terms(0);
    starve(&mut cluster, &[1, 2], 1200, 4);
    assert_eq!((cluster.led_by(0), cluster.terms(0)), (6, terms));
}

#[test]
fn a_slow_leader_loses_its_shards_to_faster_nodes() {
    let mut cluster = start("spread_leaders = true");
    assert_eq!(cluster.led_by(2), 2);
    starve(&mut cluster, &[2], 2600, 3);
    assert_eq!(cluster.led_by(2), 0);
}
