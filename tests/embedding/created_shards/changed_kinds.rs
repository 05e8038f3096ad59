//! A release that changed a kind used to drop the writes of its shards, or erase their files as
//! damaged.

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use coracle::durable::Durable;
use coracle::logs::Log;
use coracle::shards::ShardSpec;
use coracle::{Config, Kind, Node, NodeBuilder, ShardId};
use futures_executor::block_on;

use super::{Cluster, count, create, fixed_shards, started};
use crate::embedding::machines::{Counter, counter, plain_counter};
use crate::support::wait::{self, SOON};

pub fn durable() -> Durable {
    Durable::in_memory(|_| Counter::default())
}

pub fn on_disk() -> Kind {
    durable().into()
}

fn with_log() -> Kind {
    Log::around(durable()).into()
}

pub fn program(kind: &Kind) -> impl Fn(Config) -> NodeBuilder {
    |config| Node::for_app(config, &fixed_shards().kind("counter", kind.clone()))
}

/// Creates a shard whose count is 1.
pub fn create_and_add(cluster: &Cluster, name: &str, spec: ShardSpec) -> ShardId {
    let shard = cluster.client().create::<Bytes>(name, spec).wait().unwrap();
    shard.write("+1").wait().unwrap();
    shard.id()
}

/// Stops the first node, and makes its directory look like one from a release without the record.
pub fn remove_record(cluster: &mut Cluster) {
    cluster.stop(0);
    fs::remove_file(cluster.configs[0].data_dir.join("created-layers")).unwrap();
}

/// Checks that the first node does not start with `kind`, and leaves no record or directory behind.
#[track_caller]
pub fn assert_refused(cluster: &mut Cluster, kind: &Kind) {
    cluster.stop(0);
    let dir = &cluster.configs[0].data_dir;
    let traces = || {
        let state = fs::read_dir(dir.join("state")).into_iter().flatten().flatten();
        let records = ["created-layers", "layers.toml"].map(|it| fs::read(dir.join(it)).ok());
        (state.map(|entry| entry.path()).collect::<BTreeSet<_>>(), records)
    };
    let before = traces();
    let error = program(kind)(cluster.configs[0].clone()).start().err().unwrap().to_string();
    assert!(error.contains(r#"the kind "counter" gives this shard"#), "{error}");
    assert!(!error.to_lowercase().contains("layer"), "{error}");
    assert_eq!(traces(), before);
}

/// Tries each of the `changes` with a record, without one, and without one after a snapshot.
pub fn assert_changes_refused(old: &Kind, changes: &[Kind]) {
    let mut cluster = started(1, program(old));
    let shard = create_and_add(&cluster, "visits", ShardSpec::new("counter"));
    for (has_record, has_snapshot) in [(true, false), (false, false), (false, true)] {
        if has_snapshot {
            cluster.node(0).snapshot(shard).wait().unwrap();
        }
        if !has_record {
            remove_record(&mut cluster);
        }
        changes.iter().for_each(|kind| assert_refused(&mut cluster, kind));
        cluster.start(0, program(old));
        assert_eq!(count(&cluster.client(), shard), Ok(1));
    }
}

#[test]
fn a_kind_in_memory_keeps_its_sessions_and_stays_in_memory() {
    let changes = [plain_counter(), on_disk()];
    assert_changes_refused(&counter(), &changes);
}

#[test]
fn a_durable_kind_keeps_its_sessions_and_gains_no_log() {
    let changes = [with_log(), on_disk().without_sessions(), counter()];
    assert_changes_refused(&on_disk(), &changes);
}

#[test]
fn a_kind_keeps_its_log() {
    assert_changes_refused(&with_log(), &[on_disk(), counter()]);
}

#[test]
fn a_shard_of_malformed_payloads_is_vouched_for_by_the_operator_or_by_similar_shards() {
    let mut cluster = started(1, program(&counter()));
    let odd = create(&cluster.client(), "odd", "counter");
    cluster.node(0).propose(odd, "not a session entry").wait().unwrap_err();
    remove_record(&mut cluster);
    assert_refused(&mut cluster, &counter());

    let dir = &cluster.configs[0].data_dir;
    let record =
        format!("format = 1\nshards = [{{first = {odd}, last = {odd}, layers = ['sessions']}}]");
    fs::remove_file(dir.join("layers.copy")).unwrap();
    fs::write(dir.join("layers.toml"), record).unwrap();
    (0..2).for_each(|_| cluster.start(0, program(&counter())));

    for name in ["a", "b"] {
        create_and_add(&cluster, name, ShardSpec::new("counter"));
    }
    remove_record(&mut cluster);
    cluster.start(0, program(&counter()));
}

/// Checks that a node that lost its disk refuses the `wrong` kind, and accepts the `right` one.
pub fn assert_new_replica_needs(right: &Kind, wrong: &Kind) {
    let mut cluster = started(3, program(&counter()));
    let shard = create_and_add(&cluster, "visits", ShardSpec::new("counter"));
    (0..3).for_each(|at| cluster.wait_until_held(at, &[shard]));
    cluster.stop(2);
    fs::remove_dir_all(&cluster.configs[2].data_dir).unwrap();
    cluster.start(2, program(wrong));
    let reason = wait::until("the refusal", SOON, || {
        let replicas = block_on(cluster.node(2).status()).swap_remove(0).shards;
        let replica = replicas.into_iter().find(|it| it.shard == shard);
        replica.and_then(|it| it.halted).ok_or_else(String::new)
    });
    assert!(reason.contains("has a machine in memory, with sessions:"), "{reason}");
    assert!(!cluster.configs[2].data_dir.join("state").exists());
    cluster.start(2, program(right));
    cluster.wait_until_held(2, &[shard]);
}

#[test]
fn a_node_that_lost_its_disk_runs_no_replica_of_a_changed_kind() {
    assert_new_replica_needs(&counter(), &with_log());
}
