//! The node that bootstrapped a cluster loses its disk and is restarted with `--new-cluster` while
//! the other nodes are down.

use std::time::Duration;

use crate::nodes::Nodes;
use crate::support::client::Outcome;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

const SHARDS: usize = 2;

const REASON: &str = "it must have lost its disk";

/// `flags` returns the arguments of a node, without `--new-cluster`.
fn stops_serving_and_heals(flags: fn(&Nodes, u64) -> Vec<String>) {
    let mut nodes = Nodes::prepare(SHARDS);
    nodes.keep_apart();
    let founding = [flags(&nodes, 1), vec!["--new-cluster".to_owned()]].concat();
    let start_others =
        |nodes: &mut Nodes| (2..=3).for_each(|id| nodes.start_with(id, &flags(nodes, id)));
    nodes.start_with(1, &founding);
    nodes.wait_for_a_write(1);
    start_others(&mut nodes);
    nodes.ctl(&format!("add {} {} --promote", nodes.member(2), nodes.member(3)));
    nodes.client_of(1..=3).store("key", "old");
    (1..=3).for_each(|id| nodes.kill(id));

    nodes.wipe(1);
    nodes.start_with(1, &founding);
    nodes.wait_for_a_write(1);
    nodes.wait_for_output(1, "remove --new-cluster");
    start_others(&mut nodes);
    nodes.wait_for_output(1, REASON);
    wait::until("the founder to refuse reads", SOON, || {
        let mut connection = Connection::open(nodes.address(1), SOON).unwrap();
        let reply = connection.command("GET key").unwrap();
        reply.error().map(drop).ok_or_else(|| reply.to_string())
    });
    let write = nodes.client_of(1..=1).set("key", "new", Duration::ZERO);
    assert!(!matches!(write, Outcome::Done(_)), "{write:?}");
    nodes.stop(1);
    nodes.refuses_to_start(1, &founding, REASON);

    nodes.wipe(1);
    let back =
        if flags(&nodes, 1) == nodes.alone(1) { nodes.joining(1, 2) } else { flags(&nodes, 1) };
    nodes.start_with(1, &back);
    nodes.wait_until_whole(3);
    assert_eq!(nodes.client_of(1..=1).get("key", SOON).unwrap(), Reply::Bulk(b"old".into()));
}

#[test]
fn a_founder_that_others_joined_stops_serving_when_they_return() {
    stops_serving_and_heals(
        |nodes, id| if id == 1 { nodes.alone(1) } else { nodes.joining(id, 1) },
    );
}

#[test]
fn a_founder_with_listed_members_stops_serving_when_they_return() {
    stops_serving_and_heals(|nodes, _| {
        [nodes.naming(3), vec!["--voter".to_owned(), "1".to_owned()]].concat()
    });
}
