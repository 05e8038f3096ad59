//! Copies of data directories that are outdated, or started at new addresses, never affect the cluster.

use std::process::Command;

use crate::nodes::Nodes;
use crate::support::Reply;
use crate::support::wait::SOON;

const SHARDS: usize = 1;

/// Returns a running cluster that grew to three nodes, and stopped copies of its first `count`
/// nodes on different ports.
fn cluster_and_copies(count: u64) -> (Nodes, Nodes) {
    let (mut real, copies) = (Nodes::with_first(SHARDS), Nodes::prepare(SHARDS));
    real.start(2, 1);
    real.start(3, 1);
    real.ctl(&format!("add {} {} --promote", real.member(2), real.member(3)));
    real.client_of(1..=3).store("owner", "real");
    real.wait_until_whole(3);
    for id in 1..=count {
        real.stop(id);
        let (from, to) = (real.data_dir(id), copies.data_dir(id));
        assert!(Command::new("cp").arg("-r").args([from, to]).status().unwrap().success());
        real.start_with(id, &real.alone(id));
        real.wait_until_whole(3);
    }
    (real, copies)
}

/// Checks that `copies` serves the copied data, and that its writes do not reach `real`.
#[track_caller]
fn assert_separate(real: &Nodes, copies: &Nodes) {
    let mut client = copies.client_of(1..=3);
    assert_eq!(client.get("owner", SOON).unwrap(), Reply::Bulk(b"real".into()));
    client.store("owner", "copy");
    assert_eq!(real.client_of(1..=3).get("owner", SOON).unwrap(), Reply::Bulk(b"real".into()));
    let members = real.ctl("members --json");
    assert!((1..=3).all(|id| members.contains(&real.peer_address(id).to_string())), "{members}");
}

#[test]
fn copies_obey_the_addresses_they_are_given() {
    let (mut real, mut copies) = cluster_and_copies(3);
    // With the original node stopped, only the addresses keep its copy out of the cluster.
    real.stop(1);
    for id in 1..=3 {
        copies.start_with(id, &copies.naming(3));
    }
    assert_separate(&real, &copies);
    copies.wait_for_output(1, "replaces the stored addresses");
}

#[test]
fn a_copy_that_calls_the_original_cluster_stops_and_recover_makes_a_clone_of_it() {
    let (mut real, mut copies) = cluster_and_copies(2);
    copies.refuses_to_start(2, &copies.joining(2, 1), "coraclectl recover");

    copies.start_with(1, &copies.alone(1));
    copies.wait_for_output(1, "this data directory is a copy");
    copies.kill(1);
    real.stop(1);
    copies.refuses_to_start(1, &copies.alone(1), "this data directory is a copy");

    // Cloning also works from a majority, which includes the case of a single-node cluster.
    let mut clone = Nodes::prepare(SHARDS);
    let [one, two, to] = [copies.data_dir(1), copies.data_dir(2), clone.data_dir(1)];
    real.ctl(&format!("recover {} {} --to {} --yes", one.display(), two.display(), to.display()));
    clone.start_with(1, &clone.alone(1));
    assert_separate(&real, &clone);
    assert_ne!(real.cluster_uuid(2), clone.cluster_uuid(1));
}

#[test]
fn copies_stop_although_they_were_restarted_and_reach_each_other() {
    let (real, mut copies) = cluster_and_copies(2);
    // The first start stores the new address and then fails.
    let taken = std::net::TcpListener::bind(copies.address(1)).unwrap();
    let members = [copies.member(1), copies.member(2), real.member(3)];
    let flags: Vec<_> = members.iter().flat_map(|it| ["--member".to_owned(), it.clone()]).collect();
    copies.refuses_to_start(1, &flags, "in use");
    drop(taken);
    for id in [1, 2] {
        copies.start_with(id, &flags);
    }
    for id in [1, 2] {
        copies.wait_for_output(id, "this data directory is a copy");
    }
}

#[test]
fn a_node_on_an_old_copy_stops_and_the_writes_that_it_forgot_remain() {
    // The node with the lower id dials, so the copy is noticed on both sides of a handshake.
    for (copied, witness) in [(1, 3), (3, 1)] {
        let (mut real, copies) = cluster_and_copies(copied);
        real.stop(witness);
        real.client_of(1..=3).store("owner", "changed");
        real.stop(2);
        real.stop(copied);
        std::fs::remove_dir_all(real.data_dir(copied)).unwrap();
        std::fs::rename(copies.data_dir(copied), real.data_dir(copied)).unwrap();
        for id in [witness, copied] {
            real.start_with(id, &real.alone(id));
        }
        real.wait_for_output(copied, "from a later state of this data directory");
        real.kill(copied);
        real.refuses_to_start(
            copied,
            &real.alone(copied),
            "from a later state of this data directory",
        );

        real.start_with(2, &real.alone(2));
        let owner = real.client_of(1..=3).get("owner", SOON).unwrap();
        assert_eq!(owner, Reply::Bulk(b"changed".into()));
    }
}

#[test]
fn a_leftover_member_flag_is_reported_and_does_not_undo_a_move() {
    let mut nodes = Nodes::prepare(SHARDS);
    let first = nodes.naming(2);
    for id in [1, 2] {
        nodes.start_with(id, &first);
    }
    nodes.wait_for_a_write(1);
    nodes.stop(2);
    let moved = format!("2={},{}", nodes.address(3), nodes.peer_address(3));
    nodes.start_with(2, &["--member".to_owned(), moved.clone()]);
    nodes.wait_for_output(1, &moved);
    nodes.stop(1);
    nodes.start_with(1, &first);
    nodes.wait_for_output(1, "is out of date");
    nodes.wait_for_a_write(1);
}
