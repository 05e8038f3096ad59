//! Tests of bounded logs and streaming snapshots with real processes. Memory and disk stay within
//! their budgets, a node that was down or lost its data recovers, a restart loses nothing, and
//! damage is reported and contained. The sizes are scaled down; `coracle-bench scenario` uses
//! realistic ones.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::Reply;
use crate::support::client::Outcome;
use crate::support::cluster::{Cluster, NODES, SHARDS};
use crate::support::ledger::{Ledger, key_of};
use crate::support::probe::{catches_up, catches_up_in, writes_go_on};
use crate::support::snapshots::{
    Files, damage, damage_all, disk_bytes, info_number, listing, manifests, name_of, save,
    segments, swap, try_to_damage,
};
use crate::support::traffic::replicas;
use crate::support::wait::{self, SOON};

/// Small budgets, frequent snapshots, and no log retention.
const SMALL: &str =
    "--log-memory-mib 1 --log-disk-mib 128 --snapshot-log-mib 4 --keep-log-mib 0 --keep-log-s 0";

/// Settings with a 4 MiB in-memory log that keep the whole log on disk.
const LONG_LOG: &str =
    "--log-memory-mib 4 --snapshot-log-mib 1000000 --keep-log-mib 1000000 --keep-log-s 3600";

const MIB: u64 = 1 << 20;

/// Value size in most tests. One value in every shard makes 2 MiB.
const VALUE_BYTES: usize = 256 << 10;

/// The smallest disk budget that a node accepts.
const BUDGET_MIB: u64 = 128;

/// Returns settings with a disk budget, frequent snapshots, and short log retention.
fn with_budget(mib: u64) -> String {
    format!(
        "--log-memory-mib 16 --snapshot-log-mib 4 --keep-log-mib 1 --keep-log-s 1 \
         --log-disk-mib {mib}"
    )
}

/// Starts a cluster and writes `rounds` versions of `per_shard` keys in every shard.
#[track_caller]
fn filled(settings: &str, per_shard: u64, rounds: u64) -> (Cluster, Ledger) {
    let cluster = Cluster::start_with(settings);
    let mut ledger = Ledger::new(VALUE_BYTES);
    ledger.write_rounds(&cluster, per_shard, rounds);
    (cluster, ledger)
}

/// Waits until no replica of node `id` is recovering, so that all of them vote and count toward
/// quorums.
#[track_caller]
fn counts_again(cluster: &Cluster, id: u64) {
    wait::until(&format!("node {id} to count again"), SOON, || {
        match info_number(cluster, id, "shards_returning")? {
            0 => Ok(()),
            returning => Err(format!("{returning} of its replicas are recovering")),
        }
    });
}

/// Waits until the log of node `id` contains all `fragments`.
#[track_caller]
fn says(cluster: &Cluster, id: u64, fragments: &[&str]) {
    for fragment in fragments {
        cluster.wait_for_output(id, fragment);
    }
}

/// Starts node 3 and waits until it has caught up in every shard.
#[track_caller]
fn bring_back_node_3(cluster: &mut Cluster) {
    cluster.start_node(3);
    writes_go_on(cluster, "with-3");
    catches_up(cluster, 3, "with-3");
}

#[track_caller]
fn replicas_become_equal(cluster: &Cluster) {
    let differences = replicas::compare(cluster);
    assert!(differences.is_empty(), "replicas differ: {differences:#?}");
}

/// Writes 144 MiB through a log with a 4 MiB memory budget. Other memory use has separate bounds:
/// values (8 MiB), messages and batches in flight, and log read-ahead for each of the follower's
/// shards, in batches of up to 4 MiB.
#[test]
fn memory_stays_near_its_budget_while_a_follower_catches_up_from_the_log() {
    const GROWTH_MAX: u64 = (4 + 8 + 112) * MIB;
    let mut cluster = Cluster::start_with(LONG_LOG);
    let baseline: BTreeMap<u64, u64> =
        (1..=NODES).map(|id| (id, cluster.node(id).peak_rss_bytes())).collect();
    cluster.kill(3);
    writes_go_on(&cluster, "without-3");

    let mut ledger = Ledger::new(1 << 20);
    ledger.write_rounds(&cluster, 1, 18);
    assert_eq!(ledger.acknowledged(), 144);
    bring_back_node_3(&mut cluster);

    for (id, baseline) in baseline {
        let growth = cluster.node(id).peak_rss_bytes().saturating_sub(baseline);
        println!("node {id} grew by {} MiB", growth / MIB);
        assert!(growth <= GROWTH_MAX, "node {id} grew by {} MiB", growth / MIB);
    }
    ledger.verify(&cluster);
    replicas_become_equal(&cluster);
}

/// Writes twice the disk budget through a node's log.
#[test]
fn disk_stays_within_its_budget_over_many_overwrites() {
    let mut cluster = Cluster::prepare_alone();
    cluster.configure(&with_budget(BUDGET_MIB));
    cluster.start_all();
    let mut ledger = Ledger::new(1 << 20);
    let mut most = 0;
    while ledger.acknowledged() < 2 * BUDGET_MIB {
        ledger.write_rounds(&cluster, 1, 2);
        most = most.max(disk_bytes(&cluster, 1));
    }
    assert!(most <= BUDGET_MIB * MIB, "{} MiB on disk", most / MIB);
    cluster.assert_running();
    ledger.verify(&cluster);
    cluster.kill_all();
    cluster.start_all();
    ledger.verify(&cluster);
}

#[test]
fn a_restart_from_snapshots_and_the_rest_of_the_log_keeps_all() {
    let (mut cluster, mut ledger) = filled(SMALL, 2, 1);
    for id in 1..=NODES {
        save(&cluster, id, &format!("saved-{id}"));
        assert_eq!(manifests(&cluster, id).len(), usize::from(SHARDS), "node {id}");
    }
    // Some keys are only in the snapshots, some only in the log after them, and some in both.
    ledger.write_rounds(&cluster, 1, 1);
    let mut client = cluster.client();
    for shard in 0..SHARDS {
        let key = key_of(99, shard);
        wait::until("a write", SOON, || ledger.write(&mut client, &key, SOON).done());
    }
    for _ in 0..2 {
        cluster.kill_all();
        cluster.start_all();
        ledger.verify(&cluster);
    }
    replicas_become_equal(&cluster);
}

#[test]
fn a_follower_that_was_down_while_the_log_was_compacted_comes_back_by_a_snapshot() {
    let (mut cluster, mut ledger) = filled(SMALL, 1, 1);
    cluster.kill(3);
    writes_go_on(&cluster, "without-3");
    // Exceed the in-memory log, then take snapshots.
    ledger.write_rounds(&cluster, 1, 4);
    for id in [1, 2] {
        save(&cluster, id, &format!("saved-{id}"));
    }
    ledger.write_rounds(&cluster, 1, 1);
    bring_back_node_3(&mut cluster);
    let received = wait::until("INFO", SOON, || info_number(&cluster, 3, "snapshots_received"));
    assert!(received > 0, "node 3 got no snapshot");
    replicas_become_equal(&cluster);
    // The received data survives a restart of node 3, and the node counts toward quorums.
    cluster.kill(3);
    cluster.start_node(3);
    cluster.kill(1);
    writes_go_on(&cluster, "without-1");
    ledger.verify(&cluster);
}

/// A node that is repeatedly killed while receiving snapshots resumes from the data that it already
/// has.
#[test]
fn a_node_that_is_killed_while_it_receives_snapshots_comes_back_all_the_same() {
    let mut cluster = Cluster::prepare_proxied(1);
    cluster.configure(SMALL);
    cluster.start_all();
    let mut ledger = Ledger::new(VALUE_BYTES);
    ledger.write_rounds(&cluster, 1, 3);
    for id in [1, 2] {
        save(&cluster, id, &format!("saved-{id}"));
    }
    cluster.kill(3);
    cluster.wipe(3);
    writes_go_on(&cluster, "without-3");
    for shards in [2, 4] {
        // Hold back the other transfers, so that even a late kill interrupts them.
        cluster.network.proxy().unwrap().limit_transfers(Some(shards));
        let before = manifests(&cluster, 3).len();
        assert!(before < usize::from(SHARDS), "the kill came after the last transfer");
        cluster.start_node(3);
        wait::until("another snapshot to be received", SOON, || {
            let now = manifests(&cluster, 3).len();
            if now > before { Ok(()) } else { Err(format!("{now} of {SHARDS}")) }
        });
        cluster.kill(3);
    }
    cluster.network.proxy().unwrap().limit_transfers(None);
    bring_back_node_3(&mut cluster);
    counts_again(&cluster, 3);
    replicas_become_equal(&cluster);
    // From here on, a majority requires node 3.
    cluster.kill(1);
    writes_go_on(&cluster, "without-1");
    ledger.verify(&cluster);
}

/// Damages a chunk of shard 0 and the manifest of shard 1, deletes the chunks of shard 2, and swaps
/// the manifests of shards 3 and 4. Shards 5 to 7 stay intact.
fn harm(files: &BTreeMap<u16, Files>) -> Vec<String> {
    damage(&files[&0].chunks, 4096 + 100);
    damage(&files[&1].manifest, 60);
    std::fs::remove_file(&files[&2].chunks).unwrap();
    swap(&files[&3].manifest, &files[&4].manifest);
    [&files[&0].chunks, &files[&1].manifest, &files[&2].chunks]
        .into_iter()
        .chain([&files[&3].manifest, &files[&4].manifest])
        .map(|path| name_of(path))
        .collect()
}

#[test]
fn damaged_snapshots_are_named_cost_nothing_and_leave_the_other_shards_alone() {
    let (mut cluster, mut ledger) = filled(SMALL, 1, 4);
    for id in 1..=NODES {
        save(&cluster, id, &format!("saved-{id}"));
    }
    writes_go_on(&cluster, "before");
    cluster.kill(3);
    let harmed = harm(&manifests(&cluster, 3));
    cluster.start_node(3);
    let fragments: Vec<&str> = harmed.iter().map(String::as_str).collect();
    says(&cluster, 3, &fragments);
    cluster.assert_running();

    // The cluster still works. In its intact shards, node 3 serves reads and counts toward the
    // quorum.
    let value = "harmed";
    writes_go_on(&cluster, value);
    catches_up_in(&cluster, 3, value, 5..SHARDS);
    ledger.verify(&cluster);
    cluster.kill(2);
    let mut client = cluster.client();
    for shard in 5..SHARDS {
        wait::until(&format!("a write to shard {shard}, by nodes 1 and 3"), SOON, || {
            ledger.write(&mut client, &key_of(0, shard), Duration::from_millis(200)).done()
        });
    }
    cluster.start_node(2);
    // The other nodes repair the damaged replicas.
    writes_go_on(&cluster, "healed");
    catches_up(&cluster, 3, "healed");
    ledger.verify(&cluster);
    replicas_become_equal(&cluster);
    cluster.assert_running();
}

/// A follower that was down needs the damaged entries, which exist only in the log.
#[test]
fn a_damaged_sealed_segment_is_named_and_the_follower_gets_what_it_lacks_all_the_same() {
    let mut cluster = Cluster::start_with(LONG_LOG);
    let mut ledger = Ledger::new(VALUE_BYTES);
    cluster.kill(3);
    writes_go_on(&cluster, "without-3");
    // Write 24 MiB, so that the first segment is sealed and evicted from memory.
    ledger.write_rounds(&cluster, 1, 12);
    let harmed: Vec<(u64, String)> = [1, 2]
        .into_iter()
        .map(|id| {
            let first = segments(&cluster, id).remove(0);
            for eighth in 1..8 {
                damage(&first, eighth * 2 * MIB);
            }
            (id, name_of(&first))
        })
        .collect();
    bring_back_node_3(&mut cluster);
    ledger.verify(&cluster);
    cluster.assert_running();
    replicas_become_equal(&cluster);
    // The leaders had to read the damaged segment. Usually both nodes do, each for its own shards.
    let names = |(id, name): &(u64, String)| cluster.node(*id).output().contains(name);
    assert!(harmed.iter().any(names), "no node reported the file");
}

/// A whole segment is unreadable, including its summary. The node starts anyway, and its shards
/// recover the lost entries from the other nodes.
#[test]
fn a_segment_of_which_nothing_is_left_costs_a_node_its_data_and_the_cluster_nothing() {
    for (at, rounds) in [(0, 9), (1, 17)] {
        let (mut cluster, ledger) = filled(LONG_LOG, 1, rounds);
        cluster.kill(3);
        let harmed = segments(&cluster, 3).remove(at);
        damage_all(&harmed, 4096);
        cluster.start_node(3);
        says(&cluster, 3, &[&name_of(&harmed), "this replica is damaged"]);
        writes_go_on(&cluster, "harmed");
        catches_up(&cluster, 3, "harmed");
        counts_again(&cluster, 3);
        ledger.verify(&cluster);
        replicas_become_equal(&cluster);
        // From here on, a majority requires node 3, and its data must survive a restart.
        cluster.kill(3);
        cluster.start_node(3);
        cluster.kill(1);
        writes_go_on(&cluster, "without-1");
        ledger.verify(&cluster);
        cluster.assert_running();
    }
}

/// The leaders' own snapshots are damaged when a follower needs them.
#[test]
fn a_snapshot_that_is_damaged_where_it_is_sent_from_is_replaced_by_another() {
    let (mut cluster, ledger) = filled(SMALL, 1, 4);
    cluster.kill(3);
    cluster.wipe(3);
    for id in [1, 2] {
        save(&cluster, id, &format!("saved-{id}"));
        for shard in manifests(&cluster, id).into_keys() {
            wait::until("a snapshot to damage", SOON, || {
                let newest = manifests(&cluster, id).remove(&shard).ok_or("none is there")?;
                try_to_damage(&newest.chunks, 4096 + 100).map_err(|error| error.to_string())
            });
        }
    }
    bring_back_node_3(&mut cluster);
    counts_again(&cluster, 3);
    let said: Vec<String> = [1, 2].map(|id| cluster.node(id).output()).into();
    assert!(said.iter().any(|output| output.contains(".chunks")), "no node reported the file");
    ledger.verify(&cluster);
    replicas_become_equal(&cluster);
}

/// After a restart, the node must name the damaged file. It then either serves requests, or refuses
/// to start while the other nodes continue.
#[test]
fn a_damaged_sealed_segment_is_named_at_a_restart_and_nothing_is_lost() {
    let (mut cluster, mut ledger) = filled(LONG_LOG, 1, 9);
    cluster.kill(3);
    let first = segments(&cluster, 3).remove(0);
    for eighth in 1..8 {
        damage(&first, eighth * 2 * MIB);
    }
    cluster.start_node(3);
    says(&cluster, 3, &[&name_of(&first)]);
    writes_go_on(&cluster, "harmed");
    ledger.verify(&cluster);
    ledger.write_rounds(&cluster, 1, 1);
    if let Some(status) = cluster.running.get_mut(&3).unwrap().ended() {
        println!("node 3 refused to start: {status}");
        assert!(status.code().is_some(), "node 3 crashed: {status}");
        // Do what an operator would: restart the node without its data.
        cluster.kill(3);
        cluster.wipe(3);
        cluster.start_node(3);
        writes_go_on(&cluster, "wiped");
    }
    writes_go_on(&cluster, "after");
    catches_up(&cluster, 3, "after");
    ledger.verify(&cluster);
    replicas_become_equal(&cluster);
}

/// The state itself is larger than the budget, so that neither compaction nor snapshots help.
#[test]
fn a_budget_that_is_used_up_refuses_writes_serves_reads_and_loses_nothing() {
    const LARGE_BYTES: usize = 512 << 10;
    let mut cluster = Cluster::start_with(&with_budget(BUDGET_MIB));
    let mut ledger = Ledger::new(LARGE_BYTES);
    let mut client = cluster.client();
    let most = BUDGET_MIB * MIB / LARGE_BYTES as u64;
    let mut refused = None;
    for number in 0..=most {
        let key = format!("unique-{number}");
        match ledger.write(&mut client, &key, Duration::from_secs(2)) {
            // A follower may run out of space just before the leader, so this write may wait for
            // space.
            Outcome::Done(_) | Outcome::Unknown(_) => {}
            // An election may take longer than the client tries.
            Outcome::Refused(error) if !error.contains("NOSPACE") => println!("{key}: {error}"),
            Outcome::Refused(error) => {
                refused = Some(error);
                break;
            }
        }
    }
    let error = refused.expect("no write was refused for lack of space");
    println!("after {} large values: {error}", ledger.acknowledged());
    cluster.assert_running();
    for id in 1..=NODES {
        let disk = disk_bytes(&cluster, id);
        let files = listing(&cluster, id);
        assert!(disk <= BUDGET_MIB * MIB, "node {id}: {} MiB on disk: {files:#?}", disk / MIB);
    }
    ledger.verify(&cluster);
    assert!(matches!(client.get("unique-0", SOON).unwrap(), Reply::Bulk(_)));

    // After a rolling restart with a larger budget, writes resume.
    cluster.configure(&with_budget(2 * BUDGET_MIB));
    for id in 1..=NODES {
        cluster.stop(id);
        cluster.start_node(id);
    }
    writes_go_on(&cluster, "roomier");
    ledger.verify(&cluster);
    for id in 1..=NODES {
        catches_up(&cluster, id, "roomier");
    }
    replicas_become_equal(&cluster);
}
