//! Tests of state machines that keep their state on disk: restarts, slow and failing machines, and
//! lost files.

mod tally;

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use std::{fs, io};

use bytes::{Buf, Bytes};
use coracle::durable::{Durable, MachineError};
use coracle::logs::Log;
use coracle::membership::Change;
use coracle::sessions::{Entry, RequestId, SessionReply};
use coracle::{
    App, Apply, Client, Config, Consistency, Kind, LogIndex, Node, NodeBuilder, NodeHandle, NodeId,
    ShardId,
};
use futures_executor::block_on;

use self::tally::tallies;
use crate::embedding::cluster::{Cluster, open};
use crate::embedding::machines::counter;
use crate::support::wait::{self, SOON};

const SHARD: ShardId = ShardId(1);
const OTHER: ShardId = ShardId(0);

fn prepare(nodes: u16) -> Cluster {
    Cluster::new(nodes, 2).with(|config| config.keep_log_mib = 0)
}

fn on_disk(machines: impl Fn(NodeId) -> Durable) -> impl Fn(Config) -> NodeBuilder {
    move |config| {
        let app = App::new().fixed("tally", machines(config.id), 2);
        Node::for_app(config, &app)
    }
}

fn state(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.configs[at].data_dir.join("state")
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
    open::<Bytes>(client, shard).write("one").wait().unwrap().get_u64()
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
    let mut cluster = prepare(1);
    let client = cluster.start_all(on_disk(plain));
    let SessionReply::Opened { session, .. } = send(&client, &Entry::Open) else { panic!() };
    let (request, first, payload) = (RequestId(1), RequestId(1), Bytes::from("one"));
    let request = Entry::Request { session, request, first, payload };
    let original = Bytes::copy_from_slice(&1_u64.to_be_bytes());
    assert_eq!(send(&client, &request), SessionReply::Applied(original.clone()));
    let covered = checkpoint(&cluster.node(0));
    assert_eq!(add(&client, SHARD), 2);
    cluster.stop_all();

    let applied = Arc::default();
    let client = cluster.start_all(on_disk(|_| recording(&applied)));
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
    let mut cluster = prepare(1);
    let client = cluster.start_all(on_disk(|_| blocking.clone()));
    // If the test fails, this is dropped before the cluster, which waits for the machine.
    let release = release;

    let blocked = open::<Bytes>(&client, SHARD).write("one");
    has_entered.recv_timeout(SOON).unwrap();
    assert_eq!([add(&client, OTHER), add(&client, OTHER)], [1, 2]);
    drop(release);
    assert_eq!(blocked.wait().unwrap().get_u64(), 1);
}

/// Returns machines that fail with `error` in [`SHARD`] while `fails` is set.
fn failing(fails: &Arc<AtomicBool>, error: fn() -> MachineError) -> Durable {
    let fails = fails.clone();
    tallies(move |entry: &Apply<'_>| match entry.shard {
        SHARD if fails.load(SeqCst) => Err(error()),
        _ => Ok(()),
    })
}

fn wrong_checksum() -> MachineError {
    MachineError::damaged("page 7 has a wrong checksum")
}

fn reports(node: &NodeHandle, cause: &str) {
    wait::until(cause, SOON, || match halted(node, SHARD) {
        Some(found) if found.contains(cause) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn damage_suspends_only_its_replicas_which_are_rebuilt_one_after_the_other() {
    let fails = Arc::new(AtomicBool::new(false));
    let machines =
        |node| if node == NodeId(1) { plain(node) } else { failing(&fails, wrong_checksum) };
    let mut cluster = prepare(3);
    assert_eq!(add(&cluster.start_all(on_disk(plain)), SHARD), 1);
    // A replica that starts from a checkpoint does not replay its whole log.
    for node in &cluster.handles() {
        reaches(node, SHARD, 1);
        checkpoint(node);
    }
    cluster.stop_all();
    let client = cluster.start_all(on_disk(machines));
    let nodes = cluster.handles();
    fails.store(true, SeqCst);
    assert_eq!(add(&client, SHARD), 2);
    nodes[1..].iter().for_each(|node| reports(node, "page 7 has a wrong checksum"));
    assert_eq!([add(&client, SHARD), add(&client, OTHER)], [3, 1]);
    reaches(&nodes[2], OTHER, 1);

    fails.store(false, SeqCst);
    nodes.iter().for_each(|node| reaches(node, SHARD, 3));
    let is_set_aside = |name: &str| state(&cluster, 2).join(format!("{name}.damaged")).is_dir();
    assert!(is_set_aside("shard-1") && !is_set_aside("shard-0"));
}

#[test]
fn damaged_files_are_kept_once_the_shard_has_lost_its_other_voters() {
    let mut cluster = prepare(2);
    let client = cluster.start_all(on_disk(plain));
    add(&client, SHARD);
    let at = cluster.leader(SHARD);
    cluster.reconfigure(SHARD, Change::Remove(cluster.configs[1 - at].id));
    add(&client, SHARD);
    checkpoint(&cluster.node(at));
    cluster.stop(at);
    fs::write(state(&cluster, at).join("shard-1.rebuild"), "").unwrap();
    cluster.start(at, on_disk(plain));
    assert!(!state(&cluster, at).join("shard-1.damaged").exists());
    reaches(&cluster.node(at), SHARD, 2);
}

#[test]
fn the_only_replica_continues_when_its_disk_has_room_again() {
    let (mut cluster, fails) = (prepare(1), Arc::new(AtomicBool::new(false)));
    let full = || io::Error::from(io::ErrorKind::StorageFull).into();
    let client = cluster.start_all(on_disk(|_| failing(&fails, full)));
    add(&client, SHARD);
    checkpoint(&cluster.node(0));
    add(&client, SHARD);
    fails.store(true, SeqCst);
    let _unanswered = open::<Bytes>(&client, SHARD).write("one");
    reports(&cluster.node(0), "no disk space");
    fails.store(false, SeqCst);
    reaches(&cluster.node(0), SHARD, 3);
    assert_eq!(add(&client, SHARD), 4);
}

#[test]
fn a_failing_open_fails_the_start_with_its_cause() {
    let mut cluster = prepare(1);
    let file = state(&cluster, 0).join("shard-1/tally.json");
    cluster.start(0, on_disk(plain));
    cluster.stop(0);
    let mut fails_with = |cause: &str| {
        let error = cluster.try_start(0, on_disk(plain)).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    };
    fs::write(&file, "not JSON").unwrap();
    fails_with("no other replica");

    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    fails_with("Is a directory");

    // The failed starts have released the data directory.
    fs::remove_dir(&file).unwrap();
    assert_eq!(add(&cluster.start_all(on_disk(plain)), SHARD), 1);
}

#[test]
fn a_shard_cannot_move_between_memory_and_disk() {
    // This kind does not declare where its state is, so only the layers show the change.
    let app = App::new().fixed("tally", Kind::with_parameters(|_| Ok(counter())), 2);
    let in_memory = |config| Node::for_app(config, &app);
    let programs: [&dyn Fn(Config) -> NodeBuilder; 2] = [&in_memory, &on_disk(plain)];
    for [first, second] in [programs, [programs[1], programs[0]]] {
        let mut cluster = prepare(1);
        add(&cluster.start_all(first), SHARD);
        let error = cluster.try_start(0, second).unwrap_err().to_string();
        assert!(error.contains("a machine on disk, with sessions"), "{error}");
    }
}

#[test]
fn a_log_that_is_added_without_a_record_of_the_layers_erases_nothing() {
    let mut cluster = prepare(1);
    let client = cluster.start_all(on_disk(plain));
    add(&client, SHARD);
    checkpoint(&cluster.node(0));
    cluster.stop_all();
    for name in ["layers.toml", "layers.copy"] {
        fs::remove_file(state(&cluster, 0).with_file_name(name)).unwrap();
    }
    let error = cluster
        .try_start(0, on_disk(|node| Log::around(plain(node)).into()))
        .unwrap_err()
        .to_string();
    assert!(error.contains("written without a log"), "{error}");
    let client = cluster.start_all(on_disk(plain));
    assert_eq!(add(&client, SHARD), 2);
}

/// A checkpoint that a crash had left behind outlived the newer one, and blocked the rebuild.
#[test]
fn a_replica_that_lost_its_files_keeps_none_of_its_checkpoints() {
    let mut cluster = prepare(1);
    let core = cluster.configs[0].data_dir.join("core-000");
    let checkpoints = || {
        let files = fs::read_dir(&core).unwrap().flatten();
        let own = files.filter(|it| it.file_name().to_string_lossy().starts_with("snap-00000001"));
        own.map(|file| file.path()).collect::<Vec<_>>()
    };
    let mut saved = Vec::new();
    for _ in 0..2 {
        let client = cluster.start_all(on_disk(plain));
        add(&client, SHARD);
        checkpoint(&cluster.node(0));
        cluster.stop_all();
        saved.extend(checkpoints().into_iter().map(|path| (fs::read(&path).unwrap(), path)));
    }
    saved.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
    assert!(checkpoints().len() >= 2);
    fs::remove_dir_all(state(&cluster, 0)).unwrap();

    let client = cluster.start_all(on_disk(plain));
    wait::until("the checkpoints to be removed", SOON, || {
        let left = checkpoints();
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    });
    assert_eq!(add(&client, SHARD), 3);
}

#[test]
fn deleted_files_are_rebuilt_from_the_state_of_another_replica() {
    let mut cluster = prepare(3);
    let client = cluster.start_all(on_disk(plain));
    let (nodes, large) = (cluster.handles(), Bytes::from(vec![0; 1 << 20]));
    let mut count = 0;
    wait::until("every log to be compacted", SOON, || {
        // More than a segment, because only older segments are compacted.
        for _ in 0..17 {
            open::<Bytes>(&client, SHARD).write(&large).wait().unwrap();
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
    cluster.stop_all();
    fs::remove_dir_all(state(&cluster, 2)).unwrap();

    let applied = Arc::default();
    let client = cluster.start_all(on_disk(|node| {
        if node == NodeId(3) { recording(&applied) } else { plain(node) }
    }));
    let rebuilt = &cluster.node(2);
    reaches(rebuilt, SHARD, count);
    assert_eq!(*applied.lock().unwrap(), [], "the state came from a view, not from the log");
    assert_eq!(add(&client, SHARD), count + 1);
    reaches(rebuilt, SHARD, count + 1);
}
