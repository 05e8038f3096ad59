//! Backs up every kind of shard while the cluster changes, and restores it.

use std::assert_matches;
use std::sync::mpsc;
use std::time::Duration;

use coracle::backup::{BackupError, Backups, NewCluster};
use coracle::bytes::Bytes;
use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::store::StoreClient;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Client, Config, ConfigFile, Context, Error, Kind, Log, Machine, Node, NodeBuilder, NodeId,
    ShardId, ShardSpec, Start, Store, Tables,
};
use serde::{Deserialize, Serialize};

use super::{Calls, MIGRATED, Row, Typed, TypedV1, app};
use crate::embedding::cluster::{Cluster, run_until_killed, until};
use crate::support::child;
use crate::support::process::Process;
use crate::support::wait::{self, SOON};

/// Counts its timers, each of which sets the next.
#[derive(Default, Serialize, Deserialize)]
struct Clock(u64);

impl Machine for Clock {
    type Command = ();
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, (): ()) -> Result<u64, String> {
        self.0 += 1;
        Ok(cx.after(Duration::from_millis(300), &()).map(|_| self.0)?)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

const CLOCKS: [&str; 2] = ["clock", "../clock on disk"];
/// More than the buffers of a connection hold.
const LARGE_MIB: u64 = 12;

fn build(config: Config) -> NodeBuilder {
    let app = app(1).kind(CLOCKS[0], Kind::of::<Clock>()).kind(CLOCKS[1], Kind::on_disk::<Clock>());
    Node::for_app(config, &app)
}

/// Gives every shard a version, a timer, events and a stored position, as far as it can have them.
fn fill(client: &Client) -> Vec<Row> {
    let mut rows = Row::all(client);
    for row in &mut rows {
        if row.has_machine() {
            row.timer = wait::until("version 2", SOON, || row.write("later")());
            row.total = row.stored_total();
            assert_eq!(row.total, MIGRATED);
        }
        [row.add(), row.add()].into_iter().for_each(|write| write());
        if row.calls != Calls::Store {
            let second = row.follow(Start::First).0[1];
            row.shard::<Bytes>().store_position("reader", second).wait().unwrap();
            row.feed.remove(0);
        }
    }
    for name in CLOCKS {
        client.create::<Clock>(name, name).wait().unwrap().write(&()).wait().unwrap();
    }
    rows
}

/// Checks that shard `id` is `old` as it was at some time since it had the total `least`, and goes on.
fn check_restored(old: &Row, least: u64, client: &Client, id: ShardId) -> Row {
    let mut row = Row { id, client: client.clone(), feed: old.feed.clone(), ..*old };
    row.total = row.stored_total();
    assert!((least..=old.total).contains(&row.total), "{row:?} had {least}");
    row.feed.retain(|value| *value <= row.total);
    row.add()();
    assert_eq!(row.follow(Start::Stored("reader".into())).1, row.feed, "{row:?}");
    row.assert_has_timer();
    row
}

/// Replaces the leader's replica of a shard with one on another node.
fn move_replica(cluster: &Cluster, id: ShardId) {
    let leader = || cluster.node(cluster.leader(id));
    let members = || until("a status", || leader().shard_status(id).wait().ok()).configuration;
    let new = (1..5).map(NodeId).find(|node| !members().is_member(*node)).unwrap();
    for change in [Change::AddLearner(new), Change::AddVoter(new), Change::Remove(leader().id())] {
        let change =
            Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
        until("a change", || leader().reconfigure(id, change.clone()).wait().ok());
    }
}

#[test]
fn five_busy_nodes_are_restored_onto_three() {
    child::main(|config: String| {
        run_until_killed(build(ConfigFile::parse(&config).unwrap().config));
    });
    let mut old = Cluster::new(5, 0);
    let command = child::command(&toml::to_string(&old.configs[4]).unwrap());
    let victim = Process::start_command("node 5", command, &old.dir.path().join("5.log"));
    (0..4).for_each(|at| old.start(at, build));
    let client = old.client();
    let large = client.create::<Log>("large", ShardSpec::new("log").replicas(5)).wait().unwrap();
    (0..2 * LARGE_MIB).for_each(|nth| _ = large.write(vec![nth as u8; 1 << 19]).wait().unwrap());
    let mut rows = fill(&client);
    client.create::<Log>("deleted", "log").wait().unwrap();
    until("node 5 to lead", || {
        for node in old.handles() {
            drop(node.transfer_leadership(large.id(), Some(NodeId(5))).wait());
        }
        futures_executor::block_on(old.node(0).leader(large.id())).filter(|node| node.0 == 5)
    });

    // The backup advances only as this thread takes its reports.
    let (before, dir) = (Vec::from_iter(rows.iter().map(|it| it.total)), old.dir.path().join("b"));
    let (report, reports) = mpsc::sync_channel(0);
    let backup = client.backup(Backups::new(&dir).on_progress(move |now| _ = report.send(now)));
    reports.iter().find(|now| now.shards > 0).unwrap();
    client.delete_shard("deleted").wait().unwrap();
    client.create::<Log>("late", "log").wait().unwrap();
    let (mut victim, mut writes) = (Some(victim), Vec::new());
    for (now, at) in reports.into_iter().zip((0..rows.len()).cycle()) {
        writes.push(rows[at].add());
        if let Some(victim) = victim.take_if(|_| now.bytes >= 1 << 19) {
            victim.kill();
            move_replica(&old, rows[rows.len() - 1].id);
        }
    }
    writes.into_iter().for_each(|write| write());
    // The killed node may have sent a message, so the backup begins again, and then has "late" too.
    assert_eq!(backup.wait().unwrap().shards, rows.len() + CLOCKS.len() + 2);
    let large = large.feed_info().wait().unwrap();
    old.stop_all();

    let mut new = Cluster::new(3, 0).with(|config| config.cores = config.id.0.min(2) as u16);
    Backups::new(&dir).restore(&NewCluster::new(new.dir.path(), 3).cores(2)).unwrap();
    let client = new.start_all(build);
    assert_eq!(
        client.shard::<Log>("large").wait().unwrap().feed_info().wait().unwrap().bytes >> 20,
        large.bytes >> 20
    );
    for name in CLOCKS {
        let clock = client.shard::<Clock>(name).wait().unwrap();
        let first = clock.read(&()).wait().unwrap();
        until("a timer", || clock.read(&()).wait().ok().filter(|count| *count > first));
    }
    let mut restored = Vec::new();
    for (row, least) in rows.iter().zip(before) {
        restored.push(check_restored(row, least, &client, row.id));
        if !row.id.is_fixed() {
            let id = client.restore_shard(&dir, row.name, format!("{} again", row.name));
            restored.push(check_restored(row, least, &client, id.wait().unwrap()));
        }
    }
    let client = new.start_all(build);
    for row in restored {
        let row = Row { client: client.clone(), ..row };
        assert_eq!(row.stored_total(), row.total, "{row:?}");
        until("equal replicas", || {
            client.verify(row.id).wait().ok().filter(|it| it.is_consistent())
        });
    }
}

#[test]
fn a_backup_copies_only_what_the_directory_lacks() {
    let app = App::new().fixed("keys", Store::new(), 3).kind("log", Log::new());
    let build = |config| Node::for_app(config, &app);
    let mut cluster = Cluster::new(1, 0);
    let (client, dir) = (cluster.start_all(build), cluster.dir.path().join("backups"));
    let keys = StoreClient::create_ranged(client.clone(), ["h", "p"]).wait().unwrap();
    keys.put("zebra", "striped").wait().unwrap();
    let log = client.create::<Log>("log", "log").wait().unwrap();
    (0..30).for_each(|nth| _ = log.write(vec![nth; 100_000]).wait().unwrap());
    let start = |backups: Backups| {
        let (report, reports) = mpsc::channel();
        (client.backup(backups.on_progress(move |now| _ = report.send(now.bytes))), reports)
    };
    let copied = |backups| {
        let (backup, reports) = start(backups);
        backup.wait().map(|_| reports.iter().last().unwrap()).unwrap()
    };

    // At this rate, the backup pauses for 16 s after the log's first chunk.
    let (interrupted, reports) = start(Backups::new(&dir).rate_limit(1));
    reports.iter().find(|bytes| *bytes > 500_000).unwrap();
    drop(interrupted);
    reports.iter().for_each(drop);
    assert_eq!(Backups::new(&dir).list().unwrap(), []);
    assert!(copied(Backups::new(&dir)) < 2_500_000);
    log.write([7; 5000]).wait().unwrap();
    assert!((5000..10_000).contains(&copied(Backups::new(&dir))));
    until("an idle cluster", || {
        (client.backup(&dir).wait().unwrap().added_bytes == 0).then_some(())
    });

    let kept = log.feed_end().wait().unwrap();
    log.write("lost").wait().unwrap();
    let lost = log.feed_end().wait().unwrap();
    let check_readers = |client: &Client, name: &str| {
        let log = client.shard::<Log>(name).wait().unwrap();
        log.write("new").wait().unwrap();
        assert_eq!(log.read_feed(kept).wait().unwrap()[0].value, "new");
        assert!(matches!(log.read_feed(lost).wait(), Err(Error::RolledBack { .. })));
    };
    client.restore_shard(&dir, "log", "again").wait().unwrap();
    check_readers(&client, "again");
    client.delete_shard("again").wait().unwrap();
    let create_late = |client: &Client| {
        let late = client.create::<Log>("late", "log").wait().unwrap();
        late.write("event").wait().map(|_| late).unwrap()
    };
    let in_late = create_late(&client).feed_end().wait().unwrap();

    let mut new = Cluster::new(1, 0);
    Backups::new(&dir).prune(1).unwrap();
    Backups::new(&dir).restore(&NewCluster::new(new.dir.path(), 1)).unwrap();
    assert!(copied(Backups::new(&dir).full(true)) > 3_000_000);
    let other = App::new().fixed("keys", Log::new(), 3);
    new.try_start(0, |config| Node::for_app(config, &other)).unwrap_err();
    let client = new.start_all(build);
    let events = client.shard::<Log>("log").wait().unwrap().follow(Start::First).wait().unwrap();
    assert!(events.blocking().take(31).map(|it| it.unwrap().value[0]).eq((0..30).chain([7])));
    check_readers(&client, "log");
    let resumed = create_late(&client).read_feed(in_late).wait();
    assert_matches!(resumed, Err(Error::RolledBack { from: 1, .. }));
    let keys = StoreClient::open(client.clone()).wait().unwrap();
    assert_eq!(["a", "h", "p"].map(|key| keys.shard_of(key).0), [0, 1, 2]);
    assert_eq!(keys.get("zebra").wait().unwrap().unwrap(), "striped");
    assert!(client.backup(&dir).wait().unwrap_err().to_string().contains("another cluster"));

    let in_memory = MemoryCluster::for_app(&app).unwrap();
    assert!(matches!(in_memory.client().backup(&dir).wait(), Err(BackupError::Refused(_))));
}

#[test]
fn a_shard_that_exceeds_the_buffers_of_sockets_is_restored_on_several_nodes() {
    let app = App::new().kind("store", Store::new());
    let mut cluster = Cluster::new(2, 0);
    let client = cluster.start_all(|config| Node::for_app(config, &app));
    let (old, dir) =
        (client.create::<Store>("old", "store").wait().unwrap(), cluster.dir.path().join("b"));
    (0..24).for_each(|nth| old.put([nth], vec![nth; 1 << 20]).wait().unwrap());
    client.backup(&dir).wait().unwrap();
    client.restore_shard(&dir, "old", "new").wait().unwrap();
    let pairs =
        client.shard::<Store>("new").wait().unwrap().scan(coracle::store::KeyRange::all(), 99);
    let expected = (0..24).map(|nth| (vec![nth].into(), vec![nth; 1 << 20].into()));
    assert!(pairs.wait().unwrap().into_iter().eq(expected));
}

/// A restored replica once counted as committed as soon as it had loaded its state.
#[test]
fn a_shard_that_only_a_minority_can_load_is_not_restored() {
    let mut cluster = Cluster::new(2, 0);
    let with =
        |kind: Kind| move |config| Node::for_app(config, &App::new().kind("it", kind.clone()));
    let (client, dir) =
        (cluster.start_all(with(Kind::of::<Typed>())), cluster.dir.path().join("b"));
    let shard = client.create::<Typed>("old", "it").wait().unwrap();
    until("version 2", || shard.write(&"later".into()).wait().ok());
    client.backup(&dir).wait().unwrap();
    cluster.start(1, with(Kind::of::<TypedV1>()));
    let error = cluster.client().restore_shard(&dir, "old", "new").wait().unwrap_err();
    assert!(error.to_string().contains("cannot be restored on node 2"), "{error}");
    assert_eq!(client.find_shard("new").wait(), Ok(None));
}
