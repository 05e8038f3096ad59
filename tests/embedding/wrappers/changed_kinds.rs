//! Tests of kinds that gain or lose the `Timers` wrapper while they have shards.

use bytes::Bytes;
use coracle::Kind;
use coracle::shards::ShardSpec;
use coracle::timers::{self, Timers};

use crate::embedding::cluster::open;
use crate::embedding::created_shards::changed_kinds::{
    assert_changes_refused, assert_new_replica_needs, assert_refused, create_and_add, durable,
    on_disk, program, remove_record,
};
use crate::embedding::created_shards::{count, create, started};
use crate::embedding::machines::{Counter, counter};

fn strict_timers() -> Kind {
    Kind::bytes(|_| Timers::new(Counter::default()))
}

fn added_timers() -> Kind {
    Kind::bytes(|_| Timers::over_old_log(Counter::default()))
}

#[test]
fn a_kind_gains_no_timers_that_would_drop_its_entries() {
    assert_changes_refused(&counter(), &[strict_timers()]);
    assert_changes_refused(&on_disk(), &[Kind::from(durable().with_timers())]);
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
fn a_node_that_lost_its_disk_runs_no_replica_with_other_layers() {
    assert_new_replica_needs(&added_timers(), &strict_timers());
}

#[test]
fn founders_begin_a_shard_only_with_compatible_layers() {
    let mut cluster = started(2, program(&counter()));
    cluster.start(1, program(&strict_timers()));
    let error = cluster.client().create::<Bytes>("a", "counter").wait().unwrap_err();
    assert!(error.to_string().contains("but the replica on node"), "{error}");
    assert!(error.to_string().contains("in memory, wrapped in `Timers`, with sessions"), "{error}");

    // Each node is the first founder of one shard.
    let cluster = started(2, |config| {
        program(&if config.id.0 == 1 { counter() } else { added_timers() })(config)
    });
    let client = cluster.client();
    for name in ["a", "b"] {
        client.create::<Bytes>(name, "counter").wait().unwrap().write("+1").wait().unwrap();
    }
}
