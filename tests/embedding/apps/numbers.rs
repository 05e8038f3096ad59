//! Tests of the numbers and names that outlive a restore or a deletion.

use std::assert_matches;
use std::time::Duration;

use coracle::backup::{BackupError, Backups, NewCluster};
use coracle::internals::backup::{Meter, Nodes, Port, take};
use coracle::store::WriteBatch;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Client, Context, Kind, Log, Machine, ShardRef, Store, TableList, Tables, tables,
};

use crate::embedding::cluster::{Cluster, until};

/// Replies with the index of each command.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Tickets {}

#[derive(serde::Serialize, serde::Deserialize)]
enum Command {
    Draw,
    Stop,
}

impl Machine for Tickets {
    const TABLES: TableList = tables![];
    type Command = Command;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, String> {
        match command {
            Command::Draw => Ok(cx.index().0),
            Command::Stop => panic!("the test stops this shard"),
        }
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(0)
    }
}

fn app() -> App {
    App::new()
        .fixed("fixed", Kind::of::<Tickets>(), 1)
        .kind("memory", Kind::of::<Tickets>())
        .kind("disk", Kind::on_disk::<Tickets>())
        .kind("store", Store::new())
        .kind("log", Log::new())
        // A panic stops a shard only if its kind is replayed.
        .group("gates", Kind::of::<Tickets>().replayed(), 2)
}

/// Starts the only node of `cluster` on the data in the directory `name`.
fn start(cluster: &mut Cluster, name: &str) -> Client {
    cluster.configs[0].data_dir = cluster.dir.path().join(name).join("node-1");
    cluster.start_app(&app())
}

fn backups(cluster: &Cluster) -> Backups {
    Backups::new(cluster.dir.path().join("backups"))
}

/// Stops the node, restores the last backup into the directory `name`, and starts the node there.
fn restore(cluster: &mut Cluster, name: &str) -> Client {
    cluster.stop_all();
    let new = NewCluster::new(cluster.dir.path().join(name), 1);
    backups(cluster).allow_incomplete(true).restore(&new).unwrap();
    start(cluster, name)
}

/// Returns the first and the last of some numbers, which are more than a new leader adds entries.
fn draw(client: &Client, shard: impl Into<ShardRef>) -> [u64; 2] {
    let tickets = client.shard::<Tickets>(shard).wait().unwrap();
    let calls = Vec::from_iter((0..300).map(|_| tickets.write(&Command::Draw)));
    let numbers = Vec::from_iter(calls.into_iter().map(|call| call.wait().unwrap()));
    assert!(numbers.is_sorted_by(|earlier, later| earlier < later));
    [numbers[0], numbers[299]]
}

#[test]
fn no_index_repeats_after_a_restore() {
    let mut cluster = Cluster::new(1, 1);
    let client = start(&mut cluster, "old");
    for kind in ["memory", "disk"] {
        client.create::<Tickets>(kind, kind).wait().unwrap();
    }
    let draw_all =
        |client: &Client| [draw(client, 0), draw(client, "memory"), draw(client, "disk")];
    let assert_later = |new: [[u64; 2]; 3], old: [[u64; 2]; 3]| {
        assert!(new.iter().zip(old).all(|(new, old)| new[0] > old[1]), "{new:?} after {old:?}");
    };
    assert!(draw_all(&client)[0][1] < 1000, "a new fixed shard counts from 0");
    client.backup(backups(&cluster)).wait().unwrap();
    let lost = draw_all(&client);
    client.restore_shard(backups(&cluster), "disk", "copy").wait().unwrap();
    assert!(draw(&client, "copy")[0] > lost[2][1]);
    drop(client);

    let client = restore(&mut cluster, "new");
    let restored = draw_all(&client);
    assert_later(restored, lost);
    drop(client);
    let client = start(&mut cluster, "new");
    let restarted = draw_all(&client);
    assert_later(restarted, restored);
    assert!(restarted[0][0] < restored[0][1] + 1000, "a restart is no restore");
}

#[test]
fn two_restores_of_one_backup_give_out_different_shard_ids() {
    let mut cluster = Cluster::new(1, 1);
    let create = |client: &Client, name| client.create::<Log>(name, "log").wait().unwrap().id();
    let client = start(&mut cluster, "old");
    create(&client, "kept");
    client.backup(backups(&cluster)).wait().unwrap();
    let lost = create(&client, "lost");
    drop(client);

    let [first, second] = ["first", "second"].map(|name| {
        let client = restore(&mut cluster, name);
        create(&client, name)
    });
    assert!(first != second && first.min(second) > lost, "{first} and {second} after {lost}");
}

#[test]
fn a_shard_that_replaces_a_deleted_one_continues_above_its_numbers() {
    let cluster = MemoryCluster::for_app(&app()).unwrap();
    let client = cluster.client();
    let [old, new] = [(); 2].map(|()| {
        client.create::<Tickets>("tickets", "memory").wait().unwrap();
        let store = client.create::<Store>("store", "store").wait().unwrap();
        let commit = || store.commit(WriteBatch::new().put("key", "")).wait().unwrap().unwrap();
        let numbers = [draw(&client, "tickets"), [commit(), commit()]];
        for name in ["tickets", "store"] {
            client.delete_shard(name).wait().unwrap();
        }
        numbers
    });
    assert!(new[0][0] > old[0][1] && new[1][0] > old[1][1], "{new:?} after {old:?}");
}

#[test]
fn a_group_that_a_restore_has_left_out_is_not_made_anew() {
    let mut cluster = Cluster::new(1, 1);
    let client = start(&mut cluster, "old");
    for gate in client.create_group::<Tickets>("gates").wait().unwrap().shards() {
        drop(gate.write(&Command::Stop));
        until("the shard to stop", || {
            let status = cluster.node(0).shard_status(gate.id()).wait();
            status.err().filter(|error| error.to_string().contains("stops this shard"))
        });
    }
    // A client would wait a minute for the stopped shards.
    let own = futures_executor::block_on(cluster.node(0).members()).remove(0).record;
    let nodes = Nodes {
        port: Port::Peer,
        addresses: [(1, format!("{}:{}", own.peer_host, own.peer_port))].into(),
        cluster_uuid: None,
        tls: None,
        token: None,
        timeout: Duration::from_secs(5),
    };
    let backup = take(nodes, &backups(&cluster), &Meter::new(&backups(&cluster)));
    assert_matches!(backup, Err(BackupError::Incomplete(_)));
    drop(client);

    let client = restore(&mut cluster, "new");
    let error = client.create_group::<Tickets>("gates").wait().unwrap_err();
    assert!(error.to_string().contains("has left it out"), "{error}");
    for name in ["gates/0-of-2", "gates/1-of-2"] {
        client.delete_shard(name).wait().unwrap();
    }
    client.create_group::<Tickets>("gates").wait().unwrap();
}

/// Earlier releases have let any client take these names. An operator still can, by a restore.
#[test]
fn a_stored_shard_with_a_reserved_name_neither_blocks_a_group_nor_joins_it() {
    let mut cluster = Cluster::new(1, 1);
    let client = start(&mut cluster, "old");
    client.create::<Log>("log", "log").wait().unwrap();
    client.backup(backups(&cluster)).wait().unwrap();
    for name in ["gates/0-of-1", "gates/1-of-2"] {
        let stored = client.restore_shard(backups(&cluster), "log", name).wait().unwrap();
        assert_eq!(client.create::<Log>(name, "log").wait().unwrap().id(), stored);
    }
    let error = client.create_group::<Tickets>("gates").wait().unwrap_err();
    assert!(error.to_string().contains(r#"with kind "log""#), "{error}");
    client.delete_shard("gates/1-of-2").wait().unwrap();
    client.create_group::<Tickets>("gates").wait().unwrap();
    client.group::<Tickets>("gates").wait().unwrap();
}
