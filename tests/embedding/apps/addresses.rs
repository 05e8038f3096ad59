//! Tests of members without a client address.

use coracle::membership::{Change, MemberRecord};
use coracle::{App, Config, Log, Member, Node, NodeBuilder, NodeId, ShardId, Start};
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, until};

fn build(config: Config) -> NodeBuilder {
    Node::for_app(config, &App::new().fixed("log", Log::new(), 1))
}

fn shorten(config: &mut Config) {
    for member in &mut config.members {
        *member = Member::at(member.id, &member.peer_host, member.peer_port);
    }
}

/// Waits until every node reaches all members, and knows no client address.
fn await_short_members(cluster: &Cluster) {
    for node in cluster.handles() {
        until("members without client addresses", || {
            let members = block_on(node.members());
            let short = members.iter().filter(|it| it.up && it.record.client_address().is_none());
            (short.count() == cluster.configs.len()).then_some(())
        });
    }
}

#[test]
fn a_cluster_drops_its_client_addresses_node_by_node() {
    let mut cluster = Cluster::new(3, 1);
    let log = cluster.start_all(build).shard::<Log>(0).wait().unwrap();
    let mut written = vec![log.write("before").wait().unwrap()];
    for at in 0..3 {
        shorten(&mut cluster.configs[at]);
        cluster.start(at, build);
        written.push(log.write("after").wait().unwrap());
    }
    await_short_members(&cluster);
    let log = cluster.start_all(build).shard::<Log>(0).wait().unwrap();
    let events = log.follow(Start::First).wait().unwrap().blocking();
    assert_eq!(Vec::from_iter(events.take(4).map(|it| it.unwrap().number)), written);
}

#[test]
fn a_node_joins_without_a_client_address() {
    let mut cluster = Cluster::new(2, 1).with(shorten);
    let second = cluster.configs[0].members.remove(1);
    let first = cluster.configs[1].members.remove(0);
    cluster.configs[0].new_cluster = true;
    cluster.configs[1].join = Some(format!("{}:{}", first.peer_host, first.peer_port));
    let log = cluster.start_all(build).shard::<Log>(0).wait().unwrap();
    log.write("alone").wait().unwrap();
    let record = MemberRecord::at(second.id, &second.peer_host, second.peer_port);
    cluster.node(0).add_member(record).wait().unwrap();
    await_short_members(&cluster);
    cluster.reconfigure(ShardId(0), Change::AddLearner(NodeId(2)));
    cluster.reconfigure(ShardId(0), Change::AddVoter(NodeId(2)));
    log.write("together").wait().unwrap();
}

#[test]
fn a_service_needs_a_client_address() {
    let mut cluster = Cluster::new(1, 1).with(shorten);
    let error = cluster.try_start(0, |it| build(it).service(|_| async {})).unwrap_err().to_string();
    assert!(error.contains("member 1") && error.contains("needs a client address"), "{error}");
}
