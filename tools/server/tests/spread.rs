//! Tests automatic leader balancing with real processes, one of which is killed and restarted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, SHARDS, key_in_shard};
use crate::support::wait;

/// Timeout for rebalancing leaders. Balancing is checked every second, starting only after an
/// election.
const SPREAD: Duration = Duration::from_secs(120);

/// Returns the number of shards that each node leads, according to node `asked`. Fails if any shard
/// has no leader.
fn led(cluster: &Cluster, asked: u64) -> Result<BTreeMap<u64, usize>, String> {
    let mut led = BTreeMap::new();
    for shard in 0..SHARDS {
        let leader = cluster.leader_of(&key_in_shard("spread", shard), asked);
        *led.entry(leader.ok_or(format!("shard {shard} has no leader"))?).or_default() += 1;
    }
    Ok(led)
}

/// Waits until `nodes` nodes each lead about the same number of shards.
fn wait_spread(cluster: &Cluster, nodes: usize, asked: u64) -> BTreeMap<u64, usize> {
    wait::until("leaders to spread", SPREAD, || {
        let led = led(cluster, asked)?;
        let (least, most) = (led.values().min().copied(), led.values().max().copied());
        match led.len() == nodes && most <= least.map(|least| least + 1) {
            true => Ok(led),
            false => Err(format!("{led:?}")),
        }
    })
}

#[test]
fn a_node_that_comes_back_leads_its_share_again_without_an_operator() {
    let mut cluster = Cluster::start_with("--spread-leaders");
    println!("at first {:?}", wait_spread(&cluster, 3, 1));
    cluster.kill(2);
    println!("without node 2 {:?}", wait_spread(&cluster, 2, 1));
    let begun = Instant::now();
    cluster.start_node(2);
    let led_now = wait_spread(&cluster, 3, 1);
    println!("{:?} after it was started again {led_now:?}", begun.elapsed());
    cluster.assert_running();
}
