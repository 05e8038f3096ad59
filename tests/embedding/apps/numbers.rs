//! Tests of the numbers and names that outlive a restore or a deletion.

use std::assert_matches;
use std::time::Duration;

use coracle::backup::{BackupError, Backups, NewCluster};
use coracle::internals::backup::{Meter, Nodes, Port, take};
use coracle::store::WriteBatch;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Client, Context, Kind, LocalClusterConfig, Log, Machine, Node, ShardRef, Store, TableList,
    Tables, tables,
};
use tempfile::TempDir;

use crate::embedding::cluster::until;
use crate::support::wait::SOON;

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
        .group("gates", Kind::of::<Tickets>(), 2)
}

/// The directories of clusters with one node, and of their backups.
struct Site(TempDir);

impl Site {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn start(&self, name: &str) -> (Node, Client) {
        let layout = LocalClusterConfig::on_free_ports(self.0.path().join(name)).unwrap();
        let mut config = LocalClusterConfig { nodes: 1, ..layout }.nodes().remove(0);
        config.segment_mib = 16;
        let node = Node::for_app(config, &app()).start().unwrap();
        let client = node.handle().client().timeout(SOON).connect().wait().unwrap();
        (node, client)
    }

    fn backups(&self) -> Backups {
        Backups::new(self.0.path().join("backups"))
    }

    fn restore(&self, name: &str) -> (Node, Client) {
        let cluster = NewCluster::new(self.0.path().join(name), 1);
        self.backups().allow_incomplete(true).restore(&cluster).unwrap();
        self.start(name)
    }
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
    let site = Site::new();
    let (node, client) = site.start("old");
    for kind in ["memory", "disk"] {
        client.create::<Tickets>(kind, kind).wait().unwrap();
    }
    let draw_all =
        |client: &Client| [draw(client, 0), draw(client, "memory"), draw(client, "disk")];
    let assert_later = |new: [[u64; 2]; 3], old: [[u64; 2]; 3]| {
        assert!(new.iter().zip(old).all(|(new, old)| new[0] > old[1]), "{new:?} after {old:?}");
    };
    assert!(draw_all(&client)[0][1] < 1000, "a new fixed shard counts from 0");
    client.backup(site.backups()).wait().unwrap();
    let lost = draw_all(&client);
    client.restore_shard(site.backups(), "disk", "copy").wait().unwrap();
    assert!(draw(&client, "copy")[0] > lost[2][1]);
    drop((client, node));

    let (node, client) = site.restore("new");
    let restored = draw_all(&client);
    assert_later(restored, lost);
    drop((client, node));
    let (_node, client) = site.start("new");
    let restarted = draw_all(&client);
    assert_later(restarted, restored);
    assert!(restarted[0][0] < restored[0][1] + 1000, "a restart is no restore");
}

#[test]
fn two_restores_of_one_backup_give_out_different_shard_ids() {
    let site = Site::new();
    let create = |client: &Client, name| client.create::<Log>(name, "log").wait().unwrap().id();
    let (node, client) = site.start("old");
    create(&client, "kept");
    client.backup(site.backups()).wait().unwrap();
    let lost = create(&client, "lost");
    drop((client, node));

    let [first, second] = ["first", "second"].map(|name| {
        let (_node, client) = site.restore(name);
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
    let site = Site::new();
    let (node, client) = site.start("old");
    for gate in client.create_group::<Tickets>("gates").wait().unwrap().shards() {
        drop(gate.write(&Command::Stop));
        until("the shard to stop", || {
            let status = node.handle().shard_status(gate.id()).wait();
            status.err().filter(|error| error.to_string().contains("stops this shard"))
        });
    }
    // A client would wait a minute for the stopped shards.
    let own = futures_executor::block_on(node.handle().members()).remove(0).record;
    let nodes = Nodes {
        port: Port::Peer,
        addresses: [(1, format!("{}:{}", own.peer_host, own.peer_port))].into(),
        cluster_uuid: None,
        tls: None,
        token: None,
        timeout: Duration::from_secs(5),
    };
    let backup = take(nodes, &site.backups(), &Meter::new(&site.backups()));
    assert_matches!(backup, Err(BackupError::Incomplete(_)));
    drop((client, node));

    let (_node, client) = site.restore("new");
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
    let site = Site::new();
    let (_node, client) = site.start("old");
    client.create::<Log>("log", "log").wait().unwrap();
    client.backup(site.backups()).wait().unwrap();
    for name in ["gates/0-of-1", "gates/1-of-2"] {
        let stored = client.restore_shard(site.backups(), "log", name).wait().unwrap();
        assert_eq!(client.create::<Log>(name, "log").wait().unwrap().id(), stored);
    }
    let error = client.create_group::<Tickets>("gates").wait().unwrap_err();
    assert!(error.to_string().contains(r#"with kind "log""#), "{error}");
    client.delete_shard("gates/1-of-2").wait().unwrap();
    client.create_group::<Tickets>("gates").wait().unwrap();
    client.group::<Tickets>("gates").wait().unwrap();
}
