//! Lets the balancer grow, repair and shrink a cluster of real processes under load. No replica is
//! moved by hand.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::{Value, json};

use crate::nodes::{NODES, Nodes};
use crate::support::traffic::Traffic;
use crate::support::wait::{self, SOON};

/// With three copies, this divides evenly among six nodes and among four.
const SHARDS: usize = 12;

const CLIENTS: usize = 2;

/// Pause before each check of the placement, which takes seconds to change.
const LOOK: Duration = Duration::from_millis(400);

/// Nodes 1 and 4 share a zone, as do 2 and 5, and 3 and 6.
fn zone(id: u64) -> u64 {
    id % 3
}

fn start(nodes: &mut Nodes, id: u64, mut arguments: Vec<String>) {
    arguments.extend(["--zone".to_owned(), format!("zone-{}", zone(id))]);
    nodes.start_with(id, &arguments);
}

fn join(nodes: &mut Nodes, ids: &[u64], member: u64) {
    for id in ids {
        let arguments = nodes.joining(*id, member);
        start(nodes, *id, arguments);
    }
}

fn three_nodes(shards: usize) -> Nodes {
    let mut nodes = Nodes::prepare(shards);
    for id in 1..=3 {
        let arguments = nodes.naming(3);
        start(&mut nodes, id, arguments);
    }
    nodes.wait_until_whole(3);
    nodes
}

fn balancer(nodes: &Nodes, line: &str) -> Value {
    serde_json::from_str(&nodes.ctl(&format!("balancer {line} --json"))).unwrap()
}

/// Waits until every shard has three voters in `zones` zones, and each node has the given number.
#[track_caller]
fn wait_for_placement(nodes: &Nodes, zones: usize, expected: [usize; NODES as usize]) {
    wait::until("the replicas to be placed", 4 * SOON, || {
        std::thread::sleep(LOOK);
        let all: Vec<Vec<u64>> = serde_json::from_value(nodes.voters().into()).unwrap();
        let held = |id| all.iter().filter(|voters| voters.contains(&id)).count();
        let is_spread = |voters: &Vec<u64>| {
            voters.len() == 3
                && BTreeSet::from_iter(voters.iter().copied().map(zone)).len() == zones
        };
        match all.iter().all(is_spread) && (1..=NODES).map(held).eq(expected) {
            true => Ok(()),
            false => Err(format!("the voters are {all:?}")),
        }
    });
    nodes.ctl("balancer wait");
}

fn members(nodes: &Nodes, ids: RangeInclusive<u64>) -> String {
    ids.map(|id| nodes.member(id)).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_cluster_grows_loses_a_zone_and_a_node_and_shrinks_under_load() {
    let mut nodes = three_nodes(SHARDS);
    let addresses = (1..=NODES).map(|id| nodes.address(id)).collect();
    let mut traffic =
        Traffic::start_with(addresses, CLIENTS, wait::from_env("CORACLE_FAULT_SEED", 1));
    nodes.ctl("balancer on --replicas 3 --dead-after-s 3");
    let settle = |nodes: &Nodes, zones, expected| {
        traffic.wait_for_more(10);
        wait_for_placement(nodes, zones, expected);
        traffic.wait_for_more(10);
    };

    join(&mut nodes, &[4, 5, 6], 1);
    nodes.ctl(&format!("grow {}", members(&nodes, 4..=6)));
    settle(&nodes, 3, [6; 6]);

    // The zone includes the coordinator. Its replicas move to the other two, and then back.
    [1, 4].into_iter().for_each(|id| nodes.kill(id));
    settle(&nodes, 2, [0, 9, 9, 0, 9, 9]);
    join(&mut nodes, &[1, 4], 2);
    settle(&nodes, 3, [6; 6]);

    nodes.kill(2);
    settle(&nodes, 3, [6, 0, 6, 6, 12, 6]);
    nodes.ctl("shrink 1 2 3");
    [1, 3].into_iter().for_each(|id| nodes.stop(id));
    settle(&nodes, 3, [0, 0, 0, 12, 12, 12]);
    let status = balancer(&nodes, "wait");
    let leaders = status["nodes"].as_array().unwrap().iter().map(|node| node["leaders"].clone());
    assert_eq!(leaders.collect::<Value>(), json!([4, 4, 4]));

    let wrong = traffic.finish_with(nodes.client_of(4..=6));
    println!("{:?}", traffic.tally());
    assert!(wrong.is_empty(), "{:?}", Vec::from_iter(wrong.iter().map(|it| &it.text)));
    nodes.assert_running();
}

#[test]
fn operators_can_preview_pause_and_exempt_nodes() {
    let mut nodes = three_nodes(3);
    let everywhere = vec![json!([1, 2, 3]); 3];
    nodes.fails("balancer on", "no replication factor");
    nodes.fails("balancer on --replicas 0", "between 1 and 9");
    nodes.fails("shrink 3", "the balancer is off");

    let preview = balancer(&nodes, "on --replicas 2 --dry-run");
    let steps = preview["steps"].as_array().unwrap();
    assert!(steps.iter().any(|step| step["reason"] == "it has too many replicas"), "{preview}");
    let status = balancer(&nodes, "");
    assert_eq!((&status["enabled"], &status["replicas"]), (&json!(false), &Value::Null));
    assert_eq!(status["nodes"][0]["zone"], "zone-1");

    nodes.ctl("balancer on --replicas 3");
    nodes.fails("shrink 3", "only 2 would remain");
    nodes.fails("shrink 9", "node 9 is not a member");
    nodes.fails("demote 3", "balancer role manual 3");

    // The learners of a manual node stay as they are.
    join(&mut nodes, &[4], 1);
    nodes.ctl("balancer role manual 4");
    nodes.ctl(&format!("add {}", nodes.member(4)));
    assert_eq!(balancer(&nodes, "wait")["nodes"][3]["learners"], 3);
    assert_eq!(nodes.voters(), everywhere);
    nodes.fails("shrink 3 --dry-run", "only 2 would remain");

    // The settings survive a restart of all nodes.
    nodes.ctl("balancer pause");
    nodes.ctl("balancer set --replicas 1");
    (1..=4).for_each(|id| nodes.kill(id));
    join(&mut nodes, &[2, 3, 4], 1);
    join(&mut nodes, &[1], 2);
    nodes.wait_until_whole(4);
    assert_eq!(nodes.voters(), everywhere);
    nodes.ctl("balancer on");
    let status = balancer(&nodes, "wait");
    let voters = status["nodes"].as_array().unwrap().iter().map(|node| node["voters"].clone());
    assert_eq!(voters.collect::<Value>(), json!([1, 1, 1, 0]));
    wait::until("the status to include the balancer", SOON, || {
        let status = nodes.ctl("status");
        status.contains("balancer: ").then_some(()).ok_or(status)
    });
}
