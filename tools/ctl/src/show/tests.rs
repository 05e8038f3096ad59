//! Compares the output for a sample cluster with the golden files in `testdata/`. Set
//! `UPDATE_GOLDEN=1` to regenerate them.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use coracle::admin::protocol::{
    CoreInfo, FollowerInfo, FollowerState, MemberInfo, NodeStatus, ReplicaInfo, Role,
};

use super::*;
use crate::cluster::Heard;

fn status_of(node: u64) -> NodeStatus {
    let core = CoreInfo {
        core: 0,
        shards: 4,
        led: if node == 1 { 2 } else { 1 },
        returning: u64::from(node == 2),
        halted: 0,
        proposals: 1234 * node,
        log_memory_bytes: 3 << 20,
        disk_bytes: 192 << 20,
        storage_failure: (node == 2).then(|| "a write of segment 7 failed: EIO".to_owned()),
    };
    NodeStatus {
        cluster_uuid: Some("00112233-4455-4677-8899-aabbccddeeff".to_owned()),
        waits_for: None,
        cluster: "coracle".to_owned(),
        node,
        version: "0.1.0".to_owned(),
        shards: 5,
        election_timeout_ms: 500,
        drained: node == 2,
        stalled: false,
        settings: [("priority".to_owned(), (node - 1).to_string())].into(),
        cores: vec![core],
    }
}

fn replica(shard: u32, leads: bool, leader: Option<u64>) -> ReplicaInfo {
    let follower = |node, matched, state| FollowerInfo { node, matched, state };
    ReplicaInfo {
        shard,
        core: 0,
        role: if leads { Role::Leader } else { Role::Follower },
        term: 7,
        leader,
        commit: 10_000,
        applied: 9_998,
        last: 10_001,
        voters: vec![1, 2],
        outgoing: Vec::new(),
        learners: vec![3],
        learners_next: Vec::new(),
        auto_leave: false,
        settled: true,
        followers: match leads {
            true => vec![
                follower(2, 10_000, FollowerState::Replicating),
                follower(3, 12, FollowerState::Snapshot),
            ],
            false => Vec::new(),
        },
        halted: None,
    }
}

fn cluster() -> Cluster {
    let member = |id: u64| MemberInfo {
        version: 0,
        removed: false,
        id,
        client: format!("10.0.0.{id}:7001"),
        peer: format!("10.0.0.{id}:8001"),
        admin: (id != 2).then(|| "127.0.0.1:9001".to_owned()),
        cores: (id != 3).then_some(1),
        up: id != 3,
    };
    let mut joint = replica(1, true, Some(1));
    joint.outgoing = vec![1, 3];
    joint.learners = Vec::new();
    joint.settled = false;
    let mut halted = replica(2, false, None);
    halted.halted = Some("its log contradicts that of the leader".to_owned());
    let said = [
        Ok(vec![
            replica(0, true, Some(1)),
            joint,
            replica(2, false, None),
            replica(3, false, Some(3)),
        ]),
        Ok(vec![replica(0, false, Some(1)), halted]),
        Err("127.0.0.1:9001: Connection refused".to_owned()),
    ];
    let nodes = said.into_iter().zip(1..).map(|(said, id): (Result<_, String>, u64)| {
        let heard =
            said.map(|replicas| Heard { status: status_of(id), replicas, members: Vec::new() });
        (NodeId(id), Node { member: member(id), heard })
    });
    Cluster::new(&status_of(1), nodes.collect())
}

#[track_caller]
fn is_golden(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        return std::fs::write(&path, text).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    assert_eq!(text, golden, "{} differs; UPDATE_GOLDEN=1 writes it", path.display());
}

#[test]
fn tables_are_readable() {
    let cluster = cluster();
    is_golden("status.txt", &status(&cluster));
    is_golden("members.txt", &members(&cluster));
    is_golden("shards.txt", &shards(&cluster, &|_| true));
}

#[test]
fn documents_have_what_programs_need() {
    let cluster = cluster();
    is_golden("status.json", &format!("{:#}\n", status_json(&cluster)));
    is_golden("members.json", &format!("{:#}\n", members_json(&cluster)));
    is_golden("shards.json", &format!("{:#}\n", shards_json(&cluster, &|id| id.0 < 2)));
}

/// Reports a node without a cluster, and a node that has left the cluster but not its shards.
#[test]
fn what_belongs_together_and_does_not_is_said() {
    let mut cluster = cluster();
    let said = |cluster: &Cluster, what: &str| {
        let (lines, members) = (problems(cluster), members(cluster));
        (lines.iter().any(|line| line.contains(what)), members.contains(what))
    };
    assert_eq!(said(&cluster, ": for node 1"), (false, false));
    assert_eq!(said(&cluster, "is not a member"), (false, false));
    let heard = cluster.nodes.get_mut(&NodeId(2)).unwrap().heard.as_mut().unwrap();
    (heard.status.cluster_uuid, heard.status.waits_for) = (None, Some("for node 1".to_owned()));
    assert_eq!(said(&cluster, ": for node 1"), (true, true));
    cluster.nodes.remove(&NodeId(3));
    assert_eq!(said(&cluster, "Node 3 is not a member, but is still a voter"), (true, false));
}

#[test]
fn a_failed_link_is_reported_once_and_a_dead_node_is_no_failed_link() {
    let mut cluster = cluster();
    let down: Vec<_> = cluster
        .nodes
        .values()
        .map(|node| MemberInfo { up: false, ..node.member.clone() })
        .collect();
    for (id, node) in &mut cluster.nodes {
        if let Ok(heard) = &mut node.heard {
            heard.status.cores[0].storage_failure = None;
            heard.members = down.iter().filter(|member| member.id != id.0).cloned().collect();
        }
    }
    let mut lines = problems(&cluster);
    lines.retain(|line| line.contains(" link"));
    assert!(
        matches!(&lines[..], [line] if line.starts_with("The link between nodes 1 and 2 ")),
        "{lines:?}"
    );
}

#[test]
fn large_numbers_are_grouped() {
    let grouped = [0, 999, 1000, 1_234_567, u64::MAX].map(thousands);
    assert_eq!(grouped, ["0", "999", "1,000", "1,234,567", "18,446,744,073,709,551,615"]);
}

#[test]
fn lists_of_shards_are_short() {
    assert_eq!(shard_list([0, 1, 2, 3, 7, 9, 10].map(ShardId)), "0-3,7,9-10");
    assert_eq!(shard_list((0..20).map(|n| ShardId(2 * n))), "0,2,4,6,8,10,12,14,...");
    assert_eq!(shard_list([]), "");
}

#[test]
fn a_node_holds_only_the_shards_that_it_is_a_member_of() {
    let mut cluster = cluster();
    cluster.shards.get_mut(&ShardId(0)).unwrap().voters.remove(&NodeId(2));
    let text = status(&cluster);
    let table = text.lines().skip_while(|line| !line.starts_with("node")).take(3);
    let column: Vec<_> = table.filter_map(|line| line.split_whitespace().nth(4)).collect();
    assert_eq!(column, ["holds", "4", "3"]);
}
