//! Tests of the checkpoints and exports of a durable replica, without a core loop.

#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::env::{Env, Listener, StreamReader, StreamWriter};
use coracle_base::task::cancel::Cancel;
use coracle_base::{CoreId, LogIndex, ShardId, Term};
use coracle_raft::membership::Configuration;
use coracle_raft::{
    AppendOutcome, AppendReply, Config, HardState, Heartbeat, Message, Raft, RaftLog, VotingStatus,
};
use coracle_wal::mem::{MemDisk, run_to_end};
use futures_util::future::LocalBoxFuture;

use crate::core::event_queue::EventQueue;
use crate::core::replicas::{FailedReplicas, ReplicaSet};
use crate::core::storage::snapshots::Snapshots;
use crate::durable::tests::open_worker;
use crate::intake::command_queue::CommandQueue;
use crate::limits::Limits;
use crate::log::config::TierConfig;
use crate::replica::tests::{FRIEND, OWN, elect, store};
use crate::replica::{Replica, Scratch};
use crate::snapshot::{SnapshotId, SnapshotStore};
use crate::transport::cluster::Cluster;
use crate::transport::connection::Endpoint;
use crate::transport::manager::ConnectionManager;
use crate::transport::view::{ClusterView, Replicas};
use crate::transport::wire::{Hello, VERSION};

const SHARD: ShardId = ShardId(0);
const CHECKPOINT: SnapshotId = SnapshotId { shard: SHARD, index: LogIndex(5), term: Term(1) };

/// An environment whose time stands still, and whose tasks run only when the test says so.
#[derive(Clone, Default)]
struct StillEnv(Rc<RefCell<Vec<LocalBoxFuture<'static, ()>>>>);

impl StillEnv {
    fn run_tasks(&self) {
        for task in self.0.take() {
            run_to_end(task);
        }
    }
}

impl Env for StillEnv {
    type Disk = MemDisk;
    type Listener = NoSocket;
    type Reader = NoSocket;
    type Writer = NoSocket;

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn unix_ms(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        0
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.borrow_mut().push(Box::pin(task));
    }

    async fn sleep(&self, _: Duration) {
        std::future::pending().await
    }

    async fn yield_now(&self) {}

    async fn connect(&self, _: &str, _: Duration) -> io::Result<(NoSocket, NoSocket)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn listen(&self, _: &str) -> io::Result<NoSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

enum NoSocket {}

impl Listener for NoSocket {
    type Reader = Self;
    type Writer = Self;

    async fn accept(&self) -> io::Result<(Self, Self, String)> {
        match *self {}
    }
}

impl StreamReader for NoSocket {
    async fn read(&mut self, _: &mut BytesMut) -> io::Result<usize> {
        match *self {}
    }
}

impl StreamWriter for NoSocket {
    async fn write_all(&mut self, _: &mut Vec<Bytes>) -> io::Result<()> {
        match *self {}
    }

    fn shutdown(&mut self) {}
}

fn cluster() -> Rc<Cluster> {
    let members = Vec::new();
    let view = ClusterView {
        cluster_id: String::new(),
        node: OWN,
        core: CoreId(0),
        shards: 1,
        leaders: Vec::new(),
        replicas: Replicas::on_all(1, &members),
        members,
    };
    Rc::new(Cluster::new(view, None))
}

/// Returns the snapshot state of a core that has stored [`CHECKPOINT`].
fn snapshots(env: &StillEnv) -> Snapshots<StillEnv> {
    let (files, _) = run_to_end(SnapshotStore::open(MemDisk::new(), [7; 16])).unwrap();
    let writer = run_to_end(files.create(CHECKPOINT)).unwrap();
    run_to_end(writer.finish(Configuration::of_voters([OWN, FRIEND]).unwrap())).unwrap();

    let events = Rc::new(EventQueue::default());
    let endpoint = Endpoint { cluster: cluster(), inbound: events.clone(), limits: Rc::default() };
    let hello = Hello {
        cluster_id: String::new(),
        node: OWN,
        core: CoreId(0),
        cores: 1,
        shards: 1,
        instance: 1,
        identity: None,
        starts: Default::default(),
        protocol: VERSION,
    };
    let (properties, layers) = Default::default();
    let (stop, silence_max) = (Cancel::default(), Duration::from_secs(1));
    let manager = ConnectionManager::new(endpoint, stop, hello, properties, layers, silence_max);
    Snapshots::new(env, &TierConfig::default(), files, BTreeMap::new(), &events, &manager)
}

/// Returns a durable follower whose log starts after [`CHECKPOINT`].
fn replica() -> Replica {
    let SnapshotId { index, term, .. } = CHECKPOINT;
    let log = RaftLog::in_memory(index, term, Vec::new()).unwrap();
    let state = HardState { term, commit: index, ..HardState::default() };
    let raft = Raft::new(Config::new(OWN, vec![OWN, FRIEND], 1), state, log, Duration::ZERO);
    let (worker, _) = open_worker();
    let machine = worker.machine().clone();
    let mut replica =
        Replica::new(SHARD, raft.unwrap(), machine, index, Scratch::default(), Rc::default());
    replica.make_durable(worker, index);
    replica
}

/// A rebuild removed its checkpoint while the log on disk still started after it.
#[test]
fn a_rebuild_keeps_its_checkpoint_until_the_new_log_is_durable() {
    let (env, limits) = (StillEnv::default(), Limits::default());
    let mut snapshots = snapshots(&env);
    let commands = Rc::new(CommandQueue::new(cluster(), limits, Rc::default()));
    let started = (vec![replica()], FailedReplicas::default(), Scratch::default());
    let mut replicas = ReplicaSet::new(env.clone(), commands, started, &limits);
    snapshots.unreadable.insert(SHARD, CHECKPOINT);
    let mut survives_repair = |replicas: &mut ReplicaSet<StillEnv>| {
        snapshots.repair(replicas);
        env.run_tasks();
        snapshots.store.holds(CHECKPOINT)
    };

    replicas[0].start_over(7);
    assert!(survives_repair(&mut replicas), "no leader has made contact");

    let heartbeat = Heartbeat { term: CHECKPOINT.term, commit: LogIndex(0), round: 1 };
    replicas[0].message(FRIEND, Message::Heartbeat(heartbeat));
    assert!(!replicas[0].raft.is_damaged());
    assert!(survives_repair(&mut replicas), "the log on disk is still the old one");

    store(&mut replicas[0]);
    assert!(!survives_repair(&mut replicas), "nothing needs the checkpoint any more");
}

/// A leader kept offering a state that it no longer served, so its follower never caught up.
#[test]
fn an_offer_ends_with_its_export_and_a_new_export_begins() {
    let mut exports = snapshots(&StillEnv::default()).exports;
    let mut leader = replica();
    let term = elect(&mut leader, Duration::from_secs(2));
    let (prev_index, hint_index, hint_term) = (CHECKPOINT.index, LogIndex(0), Term(0));
    let outcome = AppendOutcome::Rejected { prev_index, hint_index, hint_term };
    let reply = AppendReply::new(term, outcome, VotingStatus::Member);
    leader.message(FRIEND, Message::AppendReply(reply));
    assert!(leader.raft.is_offer_awaited(), "the follower has an empty log");

    exports.visit(&mut leader);
    leader.raft.offer_export(CHECKPOINT.index, CHECKPOINT.term, &mut leader.ready);
    exports.visit(&mut leader);
    assert_eq!(leader.raft.offered().next(), Some((FRIEND, CHECKPOINT.index)));

    // A suspension does this, and a single voter leads on after it.
    exports.end(SHARD);
    exports.visit(&mut leader);
    assert_eq!(leader.raft.offered().next(), None);
    assert_eq!(exports.first_needed(SHARD), Some(CHECKPOINT.index.next()), "the new export");
}
