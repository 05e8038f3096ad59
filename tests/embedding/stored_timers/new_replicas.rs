//! Every new replica and second instance of a machine must get the timers of its shard, although its
//! kind does not mention them. Otherwise the machine would get the header of each entry.

use std::fs;

use bytes::Bytes;
use coracle::backup::{Backups, NewCluster};
use coracle::durable::Durable;
use coracle::internals::{layers_of, layers_on};
use coracle::{App, Client, Kind, Node, ShardId};
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::layers::timers::Entry;
use coracle_shard::wrappers::Timers;

use super::{record_alone, write_record};
use crate::embedding::cluster::{Cluster, open, quick_elections};
use crate::embedding::created_shards::changed_kinds::{assert_refused, program, remove_record};
use crate::embedding::created_shards::{create, started};
use crate::embedding::released::LOCAL;
use crate::embedding::released::bytes::Lines;
use crate::support::wait::{self, SOON};

const FIXED: [ShardId; 2] = [ShardId(0), ShardId(1)];

/// Returns the kind of a program of 0.4.
fn wrapped() -> Kind {
    Kind::bytes(|_| Timers::new(Lines::default()))
}

fn plain() -> Kind {
    Kind::bytes(|_| Lines::default())
}

fn on_disk() -> Kind {
    Durable::in_memory(|_| Lines::default()).into()
}

fn app(kind: Kind) -> App {
    App::new().fixed("fixed", kind.clone(), 2).kind("created", kind)
}

fn write(client: &Client, shard: ShardId, line: &'static str) {
    open::<Bytes>(client, shard).write(line).wait().unwrap();
}

/// Waits until the replica on the node `at` has exactly this text.
#[track_caller]
fn assert_text(cluster: &Cluster, at: usize, shard: ShardId, expected: &str) {
    let client = cluster.node(at).client().timeout(SOON).connect().wait().unwrap();
    wait::until("the text of the replica", SOON, || {
        let replicas = futures_executor::block_on(cluster.node(at).status());
        let mut replicas = replicas.into_iter().flat_map(|core| core.shards);
        let replica = replicas.find(|it| it.shard == shard).ok_or("no replica")?;
        if replica.halted.is_some() || replica.applied.0 == 0 {
            return Err(format!("{replica:?}"));
        }
        let text = client.query(shard, "", LOCAL).wait().map_err(|error| error.to_string())?;
        (text == expected).then_some(()).ok_or(format!("{text:?}"))
    });
}

/// Returns nodes with two cores that run the plain kind, and their shards. Each has the line "old".
fn upgraded(nodes: u16) -> (Cluster, Vec<ShardId>) {
    let mut cluster = Cluster::with_cores(nodes, 2, 2).with(quick_elections);
    record_alone(&mut cluster, &app(wrapped()));
    let client = cluster.start_app(&app(wrapped()));
    let shards = vec![FIXED[0], FIXED[1], create(&client, "old", "created")];
    for &shard in &shards {
        write(&client, shard, "old");
        for at in 0..usize::from(nodes) {
            assert_text(&cluster, at, shard, "old\n");
        }
    }
    cluster.start_app(&app(plain()));
    (cluster, shards)
}

fn lose_disk(cluster: &mut Cluster, at: usize) {
    cluster.stop(at);
    fs::remove_dir_all(&cluster.configs[at].data_dir).unwrap();
}

#[test]
fn a_node_that_lost_its_disk_learns_of_the_timers_and_records_them() {
    let (mut cluster, shards) = upgraded(3);
    lose_disk(&mut cluster, 2);
    cluster.configs[2].cores = 1;
    cluster.start(2, |config| Node::for_app(config, &app(plain())));
    for &shard in &shards {
        write(&cluster.client(), shard, "new");
        assert_text(&cluster, 2, shard, "old\nnew\n");
    }
    // No member responds to the first node that starts.
    cluster.stop_all();
    for at in [2, 1, 0] {
        cluster.start(at, |config| Node::for_app(config, &app(plain())));
    }
    for &shard in &shards {
        assert_text(&cluster, 2, shard, "old\nnew\n");
    }
}

#[test]
fn a_node_that_could_ask_no_member_is_refused_until_it_starts_anew() {
    let (mut cluster, _) = upgraded(3);
    cluster.stop_all();
    lose_disk(&mut cluster, 2);
    for at in [2, 1, 0] {
        cluster.start(at, |config| Node::for_app(config, &app(plain())));
    }
    assert_eq!(layers_on(&cluster.node(2), FIXED[0]), Some(&[Layer::Sessions][..]));
    let client = cluster.client();
    for shard in FIXED {
        write(&client, shard, "new");
        assert_text(&cluster, 1, shard, "old\nnew\n");
    }
    for core in futures_executor::block_on(cluster.node(2).status()) {
        assert!(core.shards.iter().all(|replica| replica.applied.0 == 0), "{core:?}");
    }

    lose_disk(&mut cluster, 2);
    cluster.start(2, |config| Node::for_app(config, &app(plain())));
    assert_text(&cluster, 2, FIXED[0], "old\nnew\n");
}

#[test]
fn a_new_shard_has_no_timers_and_takes_the_same_calls() {
    let (cluster, shards) = upgraded(1);
    let client = cluster.client();
    let new = create(&client, "new", "created");
    assert_eq!(layers_of(&client, new).wait(), Ok(Some(vec![Layer::Sessions])));
    for (shard, before) in [(shards[2], "old\n"), (new, "")] {
        let handle = open::<Bytes>(&client, shard);
        let calls = ["a", "b", "c"].map(|line| handle.write(line));
        for call in calls {
            assert_eq!(call.wait().unwrap(), "");
        }
        let mut producer = handle.producer();
        for line in ["d", "e"] {
            producer.blocking_send(line).unwrap();
        }
        producer.blocking_flush().unwrap();
        assert_text(&cluster, 0, shard, &format!("{before}a\nb\nc\nd\ne\n"));
    }
}

#[test]
fn a_backup_keeps_the_timers() {
    let (mut cluster, shards) = upgraded(1);
    let (client, backups) = (cluster.client(), cluster.dir.path().join("backups"));
    client.backup(&backups).wait().unwrap();
    client.restore_shard(&backups, "old", "copy").wait().unwrap();
    let copy = client.shard::<Bytes>("copy").wait().unwrap().id();
    write(&client, copy, "new");
    cluster.start_app(&app(plain()));
    assert_text(&cluster, 0, copy, "old\nnew\n");

    lose_disk(&mut cluster, 0);
    let restored = cluster.dir.path().join("restored");
    Backups::new(&backups).restore(&NewCluster::new(&restored, 1)).unwrap();
    let config = &mut cluster.configs[0];
    config.data_dir = restored.join(config.data_dir.file_name().unwrap());
    let client = cluster.start_app(&app(plain()));
    for shard in shards {
        write(&client, shard, "new");
        assert_text(&cluster, 0, shard, "old\nnew\n");
    }
}

#[test]
fn a_folded_snapshot_keeps_the_timers() {
    let (mut cluster, _) = upgraded(1);
    let client = cluster.start_all(|config| Node::for_app(config, &app(plain())).fold_snapshots());
    for line in ["a", "b"] {
        write(&client, FIXED[0], line);
        cluster.node(0).snapshot(FIXED[0]).wait().unwrap();
    }
    cluster.start_app(&app(plain()));
    assert_text(&cluster, 0, FIXED[0], "old\na\nb\n");
}

#[test]
fn a_replica_on_disk_learns_of_the_timers() {
    let mut cluster = started(3, program(&on_disk()));
    let shard = create(&cluster.client(), "old", "counter");
    (0..3).for_each(|at| assert_text(&cluster, at, shard, ""));
    cluster.stop_all();
    for config in &cluster.configs {
        write_record(config, &[shard], &["sessions", "timers-over-old-log", "durable"]);
    }
    let handle = open::<Bytes>(&cluster.start_all(program(&on_disk())), shard);
    for entry in [Entry::Plain("old".into()), Entry::Set { at_ms: 1 << 50, payload: "far".into() }]
    {
        handle.write(entry.encode()).wait().unwrap();
    }
    lose_disk(&mut cluster, 2);
    cluster.start(2, program(&on_disk()));
    assert_text(&cluster, 2, shard, "old\n");

    cluster.node(0).snapshot(shard).wait().unwrap();
    remove_record(&mut cluster);
    assert_refused(&mut cluster, &on_disk());
}

#[test]
fn data_with_timers_and_no_record_opens_once_it_is_listed() {
    for has_snapshot in [false, true] {
        let mut cluster = started(1, program(&wrapped()));
        let shard = create(&cluster.client(), "old", "counter");
        write(&cluster.client(), shard, "old");
        if has_snapshot {
            cluster.node(0).snapshot(shard).wait().unwrap();
        }
        remove_record(&mut cluster);
        assert_refused(&mut cluster, &plain());
        write_record(&cluster.configs[0], &[shard], &["sessions", "timers"]);
        for _ in 0..2 {
            cluster.start(0, program(&plain()));
            assert_text(&cluster, 0, shard, "old\n");
        }
    }
}

#[test]
fn founders_agree_on_the_timers_during_an_upgrade() {
    let mut founded = 0;
    for upgraded in 0..2 {
        let mut cluster = started(2, program(&wrapped()));
        cluster.start(upgraded, program(&plain()));
        let client = cluster.client();
        // The first founder decides. The old program refuses a shard without timers.
        for name in ["a", "b", "c"] {
            match client.create::<Bytes>(name, "counter").wait() {
                Ok(shard) => {
                    shard.write("new").wait().unwrap();
                    assert_text(&cluster, upgraded, shard.id(), "new\n");
                    founded += 1;
                }
                Err(error) => {
                    assert!(error.to_string().contains("but the replica on node"), "{error}");
                }
            }
        }
    }
    assert!(founded > 0);
}
