//! Tests of state machines that keep their state on disk: restarts, slow and failing machines, and
//! lost files.

mod tally;

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::{Buf, Bytes};
use coracle::durable::{Durable, MachineError};
use coracle::error::StartError;
use coracle::logs::Log;
use coracle::sessions::{Entry, RequestId, SessionReply};
use coracle::{
    Apply, Client, Config, Consistency, LocalCluster, LocalClusterConfig, LogIndex, Node,
    NodeHandle, NodeId, ShardId,
};
use futures_executor::block_on;
use tempfile::TempDir;

use self::tally::tallies;
use crate::counter;
use crate::support::ports::Ports;
use crate::support::wait::{self, SOON};

const SHARD: ShardId = ShardId(1);
const OTHER: ShardId = ShardId(0);

/// The ports and directories of a cluster, which outlive its restarts.
struct Place {
    config: LocalClusterConfig,
    _held: (Ports, TempDir),
}

impl Place {
    fn new(nodes: u16) -> Self {
        let (ports, dir) = (Ports::reserve(), tempfile::tempdir().unwrap());
        let (port, data_dir) = (ports.base, dir.path().into());
        let config = LocalClusterConfig { nodes, cores: 1, shards: 2, port, data_dir };
        Self { config, _held: (ports, dir) }
    }

    fn try_start(&self, machines: impl Fn(NodeId) -> Durable) -> Result<LocalCluster, StartError> {
        LocalCluster::start_with(&self.config, |config| {
            let machines = machines(config.id);
            Node::durable_builder(small(config), machines)
        })
    }

    fn start(&self, machines: impl Fn(NodeId) -> Durable) -> (LocalCluster, Client) {
        with_client(self.try_start(machines).unwrap())
    }

    fn start_in_memory(&self) -> Result<LocalCluster, StartError> {
        LocalCluster::start_with(&self.config, |config| {
            Node::builder(small(config), counter::machine)
        })
    }

    fn state(&self, node: u64) -> PathBuf {
        self.config.data_dir.join(format!("node-{node}/state"))
    }
}

fn small(mut config: Config) -> Config {
    (config.segment_mib, config.keep_log_mib) = (16, 0);
    config
}

fn with_client(cluster: LocalCluster) -> (LocalCluster, Client) {
    let client = cluster.client().timeout(SOON).connect().wait().unwrap();
    (cluster, client)
}

fn plain(_: NodeId) -> Durable {
    tallies(|_| Ok(()))
}

/// Returns machines that record the index of each entry that they apply.
fn recording(applied: &Arc<Mutex<Vec<LogIndex>>>) -> Durable {
    let applied = applied.clone();
    tallies(move |entry| {
        applied.lock().unwrap().push(entry.index);
        Ok(())
    })
}

/// Adds an entry to `shard`, and returns the count.
fn add(client: &Client, shard: ShardId) -> u64 {
    client.propose_once(shard, "one").wait().unwrap().reply.unwrap().get_u64()
}

/// Waits until the replica on `node` has counted `count` entries.
fn reaches(node: &NodeHandle, shard: ShardId, count: u64) {
    let recent = Consistency::Bounded { staleness: Duration::from_secs(1) };
    wait::until("the count", SOON, || match node.query(shard, "", recent).wait() {
        Ok(reply) if reply[..] == count.to_be_bytes() => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

fn checkpoint(node: &NodeHandle) -> LogIndex {
    wait::until("a checkpoint", SOON, || node.snapshot(SHARD).wait().map_err(|e| e.to_string()))
}

fn log_bytes(node: &NodeHandle) -> u64 {
    let mut shards = block_on(node.metrics()).into_iter().flat_map(|core| core.shards);
    shards.find(|metrics| metrics.shard == SHARD).unwrap().log_bytes.unwrap()
}

fn halted(node: &NodeHandle, shard: ShardId) -> Option<String> {
    let mut shards = block_on(node.status()).into_iter().flat_map(|core| core.shards);
    shards.find(|status| status.shard == shard).unwrap().halted
}

#[test]
fn a_restart_replays_only_later_entries_and_keeps_the_replies_of_sessions() {
    let send = |client: &Client, entry: &Entry| {
        SessionReply::decode(&client.propose(SHARD, entry.encode()).wait().unwrap().reply).unwrap()
    };
    let place = Place::new(1);
    let (cluster, client) = place.start(plain);
    let SessionReply::Opened { session, .. } = send(&client, &Entry::Open) else { panic!() };
    let (request, first, payload) = (RequestId(1), RequestId(1), Bytes::from("one"));
    let request = Entry::Request { session, request, first, payload };
    let original = Bytes::copy_from_slice(&1_u64.to_be_bytes());
    assert_eq!(send(&client, &request), SessionReply::Applied(original.clone()));
    let covered = checkpoint(&cluster.handles()[0]);
    assert_eq!(add(&client, SHARD), 2);
    cluster.stop();

    let applied = Arc::default();
    let (_cluster, client) = place.start(|_| recording(&applied));
    assert_eq!(send(&client, &request), SessionReply::Duplicate(original));
    assert_eq!(add(&client, SHARD), 3);
    let applied = applied.lock().unwrap();
    assert!(applied.iter().all(|index| *index > covered), "{applied:?} after {covered}");
}

#[test]
fn a_blocked_machine_delays_only_its_own_shard() {
    let (entered, has_entered) = mpsc::channel();
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let blocking = tallies(move |entry| {
        if entry.shard == SHARD {
            let _ = entered.send(());
            let _ = released.recv();
        }
        Ok(())
    });
    let place = Place::new(1);
    let (_cluster, client) = place.start(|_| blocking.clone());
    // If the test fails, this is dropped before the cluster, which waits for the machine.
    let release = release;

    let blocked = client.propose_once(SHARD, "one");
    has_entered.recv_timeout(SOON).unwrap();
    assert_eq!([add(&client, OTHER), add(&client, OTHER)], [1, 2]);
    drop(release);
    assert_eq!(blocked.wait().unwrap().reply.unwrap().get_u64(), 1);
}

#[test]
fn an_error_halts_only_its_replica_and_damage_is_rebuilt_by_a_restart() {
    let failing = |node| {
        tallies(move |entry: &Apply<'_>| match (node, entry.shard) {
            (NodeId(3), SHARD) => Err(MachineError::damaged("page 7 has a wrong checksum")),
            _ => Ok(()),
        })
    };
    let place = Place::new(3);
    let (cluster, client) = place.start(failing);
    let nodes = cluster.handles();
    assert_eq!(add(&client, SHARD), 1);
    let cause = wait::until("a halt", SOON, || halted(&nodes[2], SHARD).ok_or_else(String::new));
    assert!(cause.contains("page 7 has a wrong checksum"), "{cause}");
    assert_eq!([add(&client, SHARD), add(&client, OTHER)], [2, 1]);
    reaches(&nodes[2], OTHER, 1);
    cluster.stop();

    let (cluster, _) = place.start(plain);
    reaches(&cluster.handles()[2], SHARD, 2);
    let is_set_aside = |name: &str| place.state(3).join(format!("{name}.damaged")).is_dir();
    assert!(is_set_aside("shard-1") && !is_set_aside("shard-0"));
}

#[test]
fn a_failing_open_fails_the_start_with_its_cause() {
    let place = Place::new(1);
    let file = place.state(1).join("shard-1/tally.json");
    let fails_with = |cause: &str| {
        let error = place.try_start(plain).err().unwrap().to_string();
        assert!(error.contains(cause), "{error}");
    };
    place.try_start(plain).unwrap().stop();
    fs::write(&file, "not JSON").unwrap();
    fails_with("no other member");

    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    fails_with("Is a directory");

    // The failed starts have released the data directory.
    fs::remove_dir(&file).unwrap();
    assert_eq!(add(&place.start(plain).1, SHARD), 1);
}

#[test]
fn a_shard_cannot_move_between_memory_and_disk() {
    let refused = |start: Result<LocalCluster, StartError>| {
        let error = start.err().unwrap().to_string();
        assert!(error.contains("[sessions, durable]"), "{error}");
    };
    let in_memory = Place::new(1);
    let (cluster, client) = with_client(in_memory.start_in_memory().unwrap());
    add(&client, SHARD);
    cluster.stop();
    refused(in_memory.try_start(plain));

    let on_disk = Place::new(1);
    let (cluster, client) = on_disk.start(plain);
    add(&client, SHARD);
    cluster.stop();
    refused(on_disk.start_in_memory());
}

#[test]
fn a_log_that_is_added_without_a_record_of_the_layers_erases_nothing() {
    let place = Place::new(1);
    let (cluster, client) = place.start(plain);
    add(&client, SHARD);
    checkpoint(&cluster.handles()[0]);
    cluster.stop();
    for name in ["layers.toml", "layers.copy"] {
        fs::remove_file(place.state(1).with_file_name(name)).unwrap();
    }
    let error = place.try_start(|node| Log::around(plain(node)).into()).err().unwrap().to_string();
    assert!(error.contains("written without a log"), "{error}");
    let (_cluster, client) = place.start(plain);
    assert_eq!(add(&client, SHARD), 2);
}

/// A checkpoint that a crash had left behind outlived the newer one, and blocked the rebuild.
#[test]
fn a_replica_that_lost_its_files_keeps_none_of_its_checkpoints() {
    let place = Place::new(1);
    let checkpoints = || {
        let files = fs::read_dir(place.state(1).with_file_name("core-000")).unwrap().flatten();
        let own = files.filter(|it| it.file_name().to_string_lossy().starts_with("snap-00000001"));
        own.map(|file| file.path()).collect::<Vec<_>>()
    };
    let mut saved = Vec::new();
    for _ in 0..2 {
        let (cluster, client) = place.start(plain);
        add(&client, SHARD);
        checkpoint(&cluster.handles()[0]);
        cluster.stop();
        saved.extend(checkpoints().into_iter().map(|path| (fs::read(&path).unwrap(), path)));
    }
    saved.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
    assert!(checkpoints().len() >= 2);
    fs::remove_dir_all(place.state(1)).unwrap();

    let (_cluster, client) = place.start(plain);
    wait::until("the checkpoints to be removed", SOON, || {
        let left = checkpoints();
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    });
    assert_eq!(add(&client, SHARD), 3);
}

#[test]
fn deleted_files_are_rebuilt_from_the_state_of_another_replica() {
    let place = Place::new(3);
    let (cluster, client) = place.start(plain);
    let (nodes, large) = (cluster.handles(), Bytes::from(vec![0; 1 << 20]));
    let mut count = 0;
    wait::until("every log to be compacted", SOON, || {
        // More than a segment, because only older segments are compacted.
        for _ in 0..17 {
            client.propose_once(SHARD, large.clone()).wait().unwrap();
            count += 1;
        }
        for node in &nodes {
            reaches(node, SHARD, count);
            checkpoint(node);
        }
        let sizes: Vec<u64> = nodes.iter().map(log_bytes).collect();
        let written = count * large.len() as u64;
        sizes.iter().all(|size| *size < written).then_some(()).ok_or(format!("{sizes:?}"))
    });
    cluster.stop();
    fs::remove_dir_all(place.state(3)).unwrap();

    let applied = Arc::default();
    let (cluster, client) =
        place.start(|node| if node == NodeId(3) { recording(&applied) } else { plain(node) });
    let rebuilt = &cluster.handles()[2];
    reaches(rebuilt, SHARD, count);
    assert_eq!(*applied.lock().unwrap(), [], "the state came from a view, not from the log");
    assert_eq!(add(&client, SHARD), count + 1);
    reaches(rebuilt, SHARD, count + 1);
}
