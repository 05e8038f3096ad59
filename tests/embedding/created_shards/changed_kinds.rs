//! A release that changed the layers of a kind used to drop the writes of its shards, or erase their
//! files as damaged.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the layer of timers")]

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use coracle::durable::Durable;
use coracle::logs::Log;
use coracle::shards::ShardSpec;
use coracle::timers::{self, Timers};
use coracle::{Config, Kind, Node, NodeBuilder, ShardId};
use futures_executor::block_on;

use super::{Cluster, count, create, fixed_shards, started};
use crate::embedding::cluster::open;
use crate::embedding::machines::{Counter, counter, plain_counter};
use crate::support::wait::{self, SOON};

fn durable() -> Durable {
    Durable::in_memory(|_| Counter::default())
}

fn on_disk() -> Kind {
    durable().into()
}

fn strict_timers() -> Kind {
    Kind::bytes(|_| Timers::new(Counter::default()))
}

fn added_timers() -> Kind {
    Kind::bytes(|_| Timers::over_old_log(Counter::default()))
}

fn with_log() -> Kind {
    Log::around(durable()).into()
}

fn program(kind: &Kind) -> impl Fn(Config) -> NodeBuilder {
    |config| Node::for_app(config, &fixed_shards().kind("counter", kind.clone()))
}

/// Creates a shard whose count is 1.
fn create_and_add(cluster: &Cluster, name: &str, spec: ShardSpec) -> ShardId {
    let shard = cluster.client().create::<Bytes>(name, spec).wait().unwrap();
    shard.write("+1").wait().unwrap();
    shard.id()
}

/// Stops the first node, and makes its directory look like one from a release without the record.
fn remove_record(cluster: &mut Cluster) {
    cluster.stop(0);
    fs::remove_file(cluster.configs[0].data_dir.join("created-layers")).unwrap();
}

/// Checks that the first node does not start with `kind`, and leaves no record or directory behind.
#[track_caller]
fn assert_refused(cluster: &mut Cluster, kind: &Kind) {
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
    assert_eq!(traces(), before);
}

/// Tries each of the `changes` with a record, without one, and without one after a snapshot.
fn assert_changes_refused(old: &Kind, changes: &[Kind]) {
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
fn a_kind_in_memory_keeps_its_layers_and_stays_in_memory() {
    let changes = [strict_timers(), plain_counter(), on_disk()];
    assert_changes_refused(&counter(), &changes);
}

#[test]
fn a_durable_kind_keeps_its_layers_and_gains_no_log() {
    let timers = Kind::from(durable().with_timers());
    let changes = [with_log(), timers, on_disk().without_sessions(), counter()];
    assert_changes_refused(&on_disk(), &changes);
}

#[test]
fn a_kind_keeps_its_log() {
    assert_changes_refused(&with_log(), &[on_disk(), counter()]);
}

#[test]
fn the_files_of_a_durable_shard_show_that_it_had_timers() {
    let old = Kind::from(durable().with_timers());
    let mut cluster = started(1, program(&old));
    let shard = create(&cluster.client(), "visits", "counter");
    let payload = timers::Entry::Plain("+1".into()).encode();
    open::<Bytes>(&cluster.client(), shard).write(payload).wait().unwrap();
    cluster.node(0).snapshot(shard).wait().unwrap();
    remove_record(&mut cluster);
    assert_refused(&mut cluster, &on_disk());
    cluster.start(0, program(&old));
    assert_eq!(count(&cluster.client(), shard), Ok(1));
}

#[test]
fn a_compatible_change_is_recorded_only_if_all_cores_accept_their_shards() {
    let mut cluster = started(1, program(&counter()));
    let spec = |name| ShardSpec::new("counter").parameters(name);
    let shards = ["a", "b", "c", "d"].map(|name| create_and_add(&cluster, name, spec(name)));
    cluster.configs[0].cores = 2;
    cluster.start(0, program(&counter()));
    let mixed = Kind::try_bytes(|_, parameters| {
        let timers = if parameters == b"d" { Timers::new } else { Timers::over_old_log };
        Ok(timers(Counter::default()))
    });
    assert_refused(&mut cluster, &mixed);
    for kind in [counter(), added_timers()] {
        cluster.start(0, program(&kind));
        shards.iter().for_each(|shard| assert_eq!(count(&cluster.client(), *shard), Ok(1)));
    }
    assert_refused(&mut cluster, &counter());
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

#[test]
fn a_node_that_lost_its_disk_runs_no_replica_with_other_layers() {
    let mut cluster = started(3, program(&counter()));
    let shard = create_and_add(&cluster, "visits", ShardSpec::new("counter"));
    (0..3).for_each(|at| cluster.wait_until_held(at, &[shard]));
    cluster.stop(2);
    fs::remove_dir_all(&cluster.configs[2].data_dir).unwrap();
    for kind in [strict_timers(), with_log()] {
        cluster.start(2, program(&kind));
        let reason = wait::until("the refusal", SOON, || {
            let replicas = block_on(cluster.node(2).status()).swap_remove(0).shards;
            let replica = replicas.into_iter().find(|it| it.shard == shard);
            replica.and_then(|it| it.halted).ok_or_else(String::new)
        });
        assert!(reason.contains("has the layers [sessions]"), "{reason}");
    }
    assert!(!cluster.configs[2].data_dir.join("state").exists());
    cluster.start(2, program(&added_timers()));
    cluster.wait_until_held(2, &[shard]);
}

#[test]
fn founders_begin_a_shard_only_with_compatible_layers() {
    let mut cluster = started(2, program(&counter()));
    cluster.start(1, program(&strict_timers()));
    let error = cluster.client().create::<Bytes>("a", "counter").wait().unwrap_err();
    assert!(error.to_string().contains("but the replica on node"), "{error}");

    // Each node is the first founder of one shard.
    let cluster = started(2, |config| {
        program(&if config.id.0 == 1 { counter() } else { added_timers() })(config)
    });
    let client = cluster.client();
    for name in ["a", "b"] {
        client.create::<Bytes>(name, "counter").wait().unwrap().write("+1").wait().unwrap();
    }
}
