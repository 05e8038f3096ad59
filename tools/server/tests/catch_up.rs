//! Tests of nodes that are new, replaced, lagging or partly partitioned.

use std::collections::BTreeMap;

use crate::monitoring::{page, port};
use crate::support::Reply;
use crate::support::cluster::{Cluster, NODES, SHARDS, key_in_shard};
use crate::support::confine::Confinement;
use crate::support::http;
use crate::support::network::rule::Rule;
use crate::support::probe::{catches_up, writes_go_on};
use crate::support::snapshots::{damage, manifests, save};
use crate::support::wait::{self, SOON};

/// Slow transfers, a small in-memory log, and snapshots only on request.
const SETTINGS: &str = "--log-memory-mib 1 --snapshot-log-mib 1000000 --keep-log-mib 0 \
                        --keep-log-s 0 --transfer-mib-per-s 1";

/// Settings with which a stall of a few seconds causes no election.
const PATIENT: &str = "--election-timeout-ms 5000 --failure-detector fixed";

/// Number of 100 kB values at which a snapshot of shard 0 takes three seconds to send.
const KEYS: u32 = 30;

fn start_node(cluster: &mut Cluster, id: u64) {
    start_node_with(cluster, id, "");
}

fn start_node_with(cluster: &mut Cluster, id: u64, more: &str) {
    cluster.configure(&format!("{SETTINGS} {more} --metrics 127.0.0.1:{}", port(cluster, id)));
    cluster.start_node(id);
}

fn wait_until_ready(cluster: &Cluster, id: u64) {
    page(port(cluster, id), "/readyz", 200, "ok");
}

fn start(mut cluster: Cluster) -> Cluster {
    (1..=NODES).for_each(|id| start_node(&mut cluster, id));
    cluster.wait_ready();
    (1..=NODES).for_each(|id| wait_until_ready(&cluster, id));
    cluster
}

/// Returns a cluster in which node 3 is down and the leaders stay, because a new leader may send a
/// second snapshot. To avoid waiting for the long timeout, node 3 wins the first elections with its
/// normal one, and hands over its shards when it stops.
fn steady_without_node_3() -> Cluster {
    let mut cluster = Cluster::prepare();
    for (id, more) in [(1, PATIENT), (2, PATIENT), (3, "")] {
        start_node_with(&mut cluster, id, more);
    }
    cluster.wait_ready();
    (1..=NODES).for_each(|id| wait_until_ready(&cluster, id));
    cluster.stop(3);
    cluster
}

/// Writes large values to the first `keys` keys of shard 0.
fn write(cluster: &Cluster, keys: u32) {
    let (mut client, value) = (cluster.client(), "v".repeat(100_000));
    for key in (0..keys).map(|nth| key_in_shard(&format!("large-{nth}"), 0)) {
        client.store(&key, &value);
    }
}

/// Makes nodes 1 and 2 take snapshots, and returns the last value written to all shards.
fn save_both(cluster: &Cluster, mark: &str) -> String {
    save(cluster, 1, &format!("{mark}-1"));
    save(cluster, 2, &format!("{mark}-2"));
    format!("{mark}-2")
}

/// Waits for lines in a node's log that contain `text` and concern shard 0, and counts them.
#[track_caller]
fn wait_logged(cluster: &Cluster, id: u64, text: &str) -> usize {
    wait::until(&format!("node {id} to log {text:?}"), SOON, || {
        let output = cluster.node(id).output();
        let lines = output.lines().filter(|line| line.contains(text) && line.contains("shard=0"));
        let count = lines.count();
        if count > 0 { Ok(count) } else { Err(output) }
    })
}

#[test]
fn a_replacement_with_fewer_or_more_cores_gets_all_its_replicas() {
    let cluster = Cluster::prepare();
    let start = |id: u64, cores: u16| {
        let mut arguments = cluster.arguments(id);
        let at = arguments.iter().position(|word| word == "--cores").unwrap();
        arguments[at + 1] = cores.to_string();
        let more = format!("--metrics 127.0.0.1:{}", port(&cluster, id));
        arguments.extend(more.split(' ').map(str::to_owned));
        cluster.spawn(&format!("node {id}"), &arguments, Confinement::default())
    };
    let mut nodes = BTreeMap::from_iter((1..=NODES).map(|id| (id, start(id, 2))));
    (1..=NODES).for_each(|id| wait_until_ready(&cluster, id));
    // Replace node 3, whose peer connections are dialed by the other nodes.
    for cores in [1, 3] {
        drop(nodes.remove(&3));
        std::fs::remove_dir_all(cluster.data_dir(3)).unwrap();
        nodes.insert(3, start(3, cores));
        wait_until_ready(&cluster, 3);
    }
}

#[test]
fn a_new_replica_continues_from_the_log_after_one_snapshot() {
    let mut cluster = steady_without_node_3();
    cluster.wipe(3);
    write(&cluster, KEYS);
    save_both(&cluster, "first");
    start_node(&mut cluster, 3);
    wait_logged(&cluster, 3, "installing a snapshot");
    // Keep writing, so that the snapshot is outdated when it arrives.
    write(&cluster, KEYS / 2);
    let last = save_both(&cluster, "second");
    catches_up(&cluster, 3, &last);
    assert_eq!(wait_logged(&cluster, 3, "snapshot installed"), 1);
}

#[test]
fn a_node_is_ready_only_when_it_has_caught_up() {
    let mut cluster = steady_without_node_3();
    (0..3).for_each(|_| write(&cluster, KEYS));
    let last = save_both(&cluster, "missed");
    wait::until("the lag of the node that is down", SOON, || {
        let series = "replication_lag_entries{member=\"3\"}";
        let metrics = page(port(&cluster, 1), "/metrics", 200, series);
        (!metrics.contains(&format!("{series} 0\n"))).then_some(()).ok_or(metrics)
    });
    start_node(&mut cluster, 3);
    wait_until_ready(&cluster, 3);
    assert_eq!(wait_logged(&cluster, 3, "snapshot installed"), 1);
    let mut replica = cluster.connect(3);
    replica.command("READONLY").unwrap();
    let value = replica.command(&format!("GET {}", key_in_shard("probe", 0))).unwrap();
    assert_eq!(value, Reply::Bulk(last.into_bytes().into()));
}

/// The leader has no new entries for this node, and reads keep the shard from quiescing.
#[test]
fn a_node_that_missed_nothing_becomes_ready_under_reads() {
    let mut cluster = Cluster::prepare();
    let start = |cluster: &mut Cluster, id, priority| {
        let metrics = port(cluster, id);
        cluster.configure(&format!("--priority {priority} --metrics 127.0.0.1:{metrics}"));
        cluster.start_node(id);
    };
    [(1, 1), (2, 0), (3, 0)]
        .into_iter()
        .for_each(|(id, priority)| start(&mut cluster, id, priority));
    page(port(&cluster, 1), "/metrics", 200, &format!("coracle_leaders{{core=\"0\"}} {SHARDS}"));
    writes_go_on(&cluster, "last");
    catches_up(&cluster, 3, "last");
    cluster.kill(3);
    start(&mut cluster, 3, 0);
    let (mut client, key) = (cluster.client(), key_in_shard("probe", 0));
    wait::until("node 3 to be ready", SOON, || {
        client.get(&key, SOON).unwrap();
        let (status, body) = http::request(port(&cluster, 3), "GET /readyz", "")?;
        (status == 200).then_some(()).ok_or(body)
    });
}

#[test]
fn a_damaged_snapshot_of_an_idle_shard_is_replaced_for_a_follower() {
    let mut cluster = start(Cluster::prepare());
    cluster.kill(3);
    cluster.wipe(3);
    // Overflow the in-memory log, from which the leader could otherwise serve node 3.
    (0..10).for_each(|_| write(&cluster, 3));
    let last = save_both(&cluster, "saved");
    // Make node 1 snapshot the latest writes too.
    catches_up(&cluster, 1, &last);
    let before = manifests(&cluster, 1);
    cluster.connect(1).command("BGSAVE").unwrap();
    wait::until("a new snapshot", SOON, || {
        (manifests(&cluster, 1)[&0] != before[&0]).then_some(()).ok_or_else(String::new)
    });
    for id in [1, 2] {
        damage(&manifests(&cluster, id)[&0].chunks, 1000);
    }
    start_node(&mut cluster, 3);
    catches_up(&cluster, 3, &last);
    wait_logged(&cluster, 3, "a snapshot was not installed");
}

#[test]
fn a_node_learns_leaders_behind_a_failed_link_through_the_third_node() {
    let mut cluster = start(Cluster::prepare_proxied(1));
    let key = key_in_shard("probe", 0);
    let leader = cluster.wait_for_leader(&key, 1);
    let (cut_off, third) = (leader % NODES + 1, (leader + 1) % NODES + 1);
    cluster.network.impair(1, leader, cut_off, Rule::deaf());
    cluster.network.impair(1, cut_off, leader, Rule::deaf());
    // After a restart, the partitioned node does not even know the leader's core count.
    cluster.kill(cut_off);
    start_node(&mut cluster, cut_off);
    let (low, high) = (leader.min(cut_off), leader.max(cut_off));
    let text = format!("The link between nodes {low} and {high} is down.");
    for id in [cut_off, leader, third] {
        // Each node has the reports of all three, or it could not count the tolerated failures.
        wait::until("the link on the page", SOON, || {
            let body = page(port(&cluster, id), "/overview.json", 200, &text);
            let is_complete = body.contains(r#""failures_tolerated":0"#);
            (is_complete && !body.contains(r#""replicas":null"#)).then_some(()).ok_or(body)
        });
    }
    page(port(&cluster, leader), "/metrics", 200, "coracle_peer_links_failed{core=\"0\"} 1");
    wait::until("a warning about the link", SOON, || {
        let output = cluster.node(cut_off).output();
        output.contains(&format!("the link to node {leader} is down")).then_some(()).ok_or(output)
    });
    for key in (0..SHARDS).map(|shard| key_in_shard("probe", shard)) {
        wait::until("the same leader on all nodes", SOON, || {
            let seen = [leader, cut_off, third].map(|asked| cluster.leader_of(&key, asked));
            let agree = seen[0].is_some() && seen == [seen[0]; 3];
            agree.then_some(()).ok_or_else(|| format!("{seen:?}"))
        });
    }
    cluster.kill(third);
    wait::until("the hint to expire", SOON, || match cluster.leader_of(&key, cut_off) {
        None => Ok(()),
        Some(leader) => Err(format!("node {leader} leads")),
    });
}
