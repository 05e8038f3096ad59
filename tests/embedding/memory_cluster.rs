//! Tests of the cluster in memory: crashes, partitions, snapshots, panics and invalid calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use coracle::bytes::{Buf, Bytes, BytesMut};
use coracle::error::AdminError;
use coracle::limits::PAYLOAD_BYTES_MAX;
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::testing::{Error, MemoryCluster};
use coracle::{App, Apply, Batch, Client, Consistency, Kind, NodeId, ShardId, StateMachine};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::open;
use crate::embedding::machines::{Counter, Sum, counter, plain_counter};
use crate::support::wait::SOON;

const CAUGHT_UP: Consistency = Consistency::Bounded { staleness: Duration::ZERO };
/// The timeout of requests that must fail.
const BRIEFLY: Duration = Duration::from_millis(200);

fn app(kind: Kind) -> App {
    App::new().fixed("counter", kind, 1)
}

fn count(client: &Client, consistency: Consistency) -> u64 {
    open::<Bytes>(client, SHARD).with_consistency(consistency).read("").wait().unwrap().get_u64()
}

#[track_caller]
fn assert_all_count(cluster: &MemoryCluster, wanted: u64) {
    for node in cluster.nodes() {
        assert_eq!(count(&cluster.client_of(node).unwrap(), CAUGHT_UP), wanted, "node {node}");
    }
}

/// Counts commands. It panics on the command "panic", and is slow on "slow".
#[derive(Default)]
struct Probe {
    count: u64,
    /// Counts the calls of `apply` on all replicas.
    applied: Arc<AtomicU64>,
    rejects_snapshots: bool,
    buffer: SnapshotBuffer,
}

impl StateMachine for Probe {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        match &entry.payload[..] {
            b"panic" => panic!("a deliberate bug"),
            b"slow" => std::thread::sleep(Duration::from_millis(500)),
            _ => {}
        }
        self.count += 1;
        self.applied.fetch_add(1, Ordering::Relaxed);
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.count.to_be_bytes());
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.buffer.stream(self.count.to_be_bytes().to_vec())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if self.rejects_snapshots {
            return Err(SnapshotError::Damaged("a deliberate bug".into()));
        }
        if let Some(bytes) = self.buffer.take(part)? {
            self.count = (&bytes[..]).get_u64();
        }
        Ok(())
    }
}

/// Starts a cluster of [`Probe`]s, and returns their shared counter of `apply` calls.
fn start_probes() -> (MemoryCluster, Arc<AtomicU64>) {
    let applied = Arc::<AtomicU64>::default();
    let shared = applied.clone();
    let probe = Kind::bytes(move |_| Probe { applied: shared.clone(), ..Probe::default() });
    (MemoryCluster::for_app(&app(probe.without_sessions())).unwrap(), applied)
}

#[test]
fn acknowledged_writes_survive_a_crash_of_the_leader_and_of_all_nodes() {
    let cluster = MemoryCluster::for_app(&app(plain_counter())).unwrap();
    let client = cluster.client();
    client.propose(SHARD, "").wait().unwrap();
    let leader = cluster.leader(SHARD).unwrap();
    cluster.stop(leader).unwrap();
    assert_ne!(cluster.leader(SHARD).unwrap(), leader);
    assert_eq!(count(&client, Consistency::Linearizable), 1);
    client.propose(SHARD, vec![1; PAYLOAD_BYTES_MAX]).wait().unwrap();

    cluster.nodes().into_iter().for_each(|node| cluster.stop(node).unwrap());
    assert_eq!(cluster.leader(SHARD), Err(Error::NoLeader(SHARD)));
    cluster.nodes().into_iter().for_each(|node| cluster.restart(node).unwrap());
    assert_eq!(count(&client, Consistency::Linearizable), 2);
    assert_all_count(&cluster, 2);
}

#[test]
fn a_minority_cannot_commit() {
    let cluster = MemoryCluster::builder().nodes(5).start_app(&app(plain_counter())).unwrap();
    cluster.client().propose(SHARD, "").wait().unwrap();
    assert_all_count(&cluster, 1);
    let leader = cluster.leader(SHARD).unwrap();
    let minority = [leader, NodeId(leader.0 % 5 + 1)];
    cluster.partition(&minority).unwrap();
    assert!(!minority.contains(&cluster.leader(SHARD).unwrap()));
    cluster.client().propose(SHARD, "").wait().unwrap();
    for node in minority {
        let client = cluster.client_of(node).unwrap();
        client.with_timeout(BRIEFLY).propose(SHARD, "").wait().unwrap_err();
        assert_eq!(count(&client, Consistency::Stale), 1);
    }

    cluster.isolate(cluster.leader(SHARD).unwrap()).unwrap();
    assert_eq!(cluster.leader(SHARD), Err(Error::NoLeader(SHARD)));
    cluster.heal().unwrap();
    assert_all_count(&cluster, 2);
}

#[test]
fn commands_are_applied_exactly_once_across_failovers() {
    let cluster = MemoryCluster::for_app(&app(Kind::of::<Sum>())).unwrap();
    let sum = open::<Sum>(&cluster.client(), SHARD).with_timeout(SOON);
    let mut total = 0;
    for fail in [MemoryCluster::stop, MemoryCluster::isolate].repeat(5) {
        let leader = cluster.leader(SHARD).unwrap();
        let pending: Vec<_> = (0..200).map(|_| sum.write(&1)).collect();
        fail(&cluster, leader).unwrap();
        for reply in pending {
            total += 1;
            assert_eq!(reply.wait().unwrap(), total);
        }
        cluster.heal().unwrap();
        cluster.restart(leader).unwrap();
    }
    assert_eq!(sum.read(&()).wait().unwrap(), total);
}

#[test]
fn a_command_whose_reply_is_lost_with_the_leader_is_not_applied_again() {
    // Only the leader panics: it applies the committed command first, and halts before it replies.
    struct PanicsOnce(Counter, Arc<AtomicBool>);
    impl StateMachine for PanicsOnce {
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
            assert!(self.1.swap(true, Ordering::Relaxed), "a deliberate bug");
            self.0.apply(entry, reply);
        }
        fn query(&self, request: &Bytes, reply: &mut BytesMut) {
            self.0.query(request, reply);
        }
    }
    let has_panicked = Arc::<AtomicBool>::default();
    let once = Kind::bytes(move |_| PanicsOnce(Counter::default(), has_panicked.clone()));
    let cluster = MemoryCluster::for_app(&app(once)).unwrap();
    let leader = cluster.leader(SHARD).unwrap();
    let shard = open::<Bytes>(&cluster.client(), SHARD).with_timeout(SOON);
    assert_eq!(shard.write("").wait().unwrap().get_u64(), 1);
    assert!(cluster.status(leader, SHARD).unwrap().halted.is_some());
    cluster.restart(leader).unwrap();
    assert_all_count(&cluster, 1);
}

#[test]
fn a_request_outlasts_the_time_that_the_cluster_skips() {
    let cluster = MemoryCluster::for_app(&app(counter())).unwrap();
    cluster.partition(&[NodeId(1)]).unwrap();
    cluster.partition(&[NodeId(2)]).unwrap();
    let pending = open::<Bytes>(&cluster.client(), SHARD).with_timeout(SOON).write("");
    // Each call advances the cluster's clock by 10 s while it waits for a leader.
    (0..4).for_each(|_| assert_eq!(cluster.leader(SHARD), Err(Error::NoLeader(SHARD))));
    cluster.heal().unwrap();
    pending.wait().unwrap();
}

#[test]
fn batches_and_producers_work() {
    let cluster = MemoryCluster::for_app(&app(plain_counter())).unwrap();
    let mut batch = Batch::new();
    (0..3).for_each(|_| batch.push(vec![1; 1 << 20]));
    cluster.client().propose_batch(SHARD, batch).wait().unwrap();
    assert_all_count(&cluster, 3);

    let cluster = MemoryCluster::for_app(&app(counter())).unwrap();
    let mut producer = open::<Bytes>(&cluster.client(), SHARD).producer();
    for sent in 0..5000 {
        producer.blocking_send(b"").unwrap();
        if sent == 2500 {
            cluster.restart(cluster.leader(SHARD).unwrap()).unwrap();
        }
    }
    producer.blocking_flush().unwrap();
    assert_all_count(&cluster, 5000);
}

#[test]
fn a_restart_restores_the_snapshot_and_replays_only_later_commands() {
    let (cluster, applied) = start_probes();
    let write = || cluster.client().propose(SHARD, "").wait().unwrap();
    cluster.snapshot(SHARD).unwrap();
    (0..10).for_each(|_| drop(write()));
    (0..2).for_each(|_| cluster.snapshot(SHARD).unwrap());
    write();
    assert_all_count(&cluster, 11);
    applied.store(0, Ordering::Relaxed);
    cluster.nodes().into_iter().for_each(|node| cluster.restart(node).unwrap());
    assert_all_count(&cluster, 11);
    assert_eq!(applied.load(Ordering::Relaxed), 3);
}

#[test]
fn a_rejected_snapshot_fails_the_restart() {
    let rejecting = Kind::bytes(|_| Probe { rejects_snapshots: true, ..Probe::default() });
    let cluster = MemoryCluster::for_app(&app(rejecting.without_sessions())).unwrap();
    cluster.client().propose(SHARD, "").wait().unwrap();
    cluster.snapshot(SHARD).unwrap();
    let error = cluster.restart(NodeId(2)).unwrap_err();
    assert!(matches!(error, Error::Halted { node: NodeId(2), shard: SHARD, .. }), "{error}");
    assert!(error.to_string().contains("a deliberate bug"), "{error}");
}

#[test]
fn a_panic_halts_only_its_shard_and_is_reported() {
    let probe = Kind::bytes(|_| Probe::default()).without_sessions();
    let cluster = MemoryCluster::for_app(&App::new().fixed("probe", probe, 2)).unwrap();
    cluster.client().propose(SHARD, "panic").wait().unwrap_err();
    let Err(Error::Halted { node, shard: SHARD, reason }) = cluster.leader(SHARD) else {
        panic!("the shard has not halted");
    };
    assert!(reason.contains("a deliberate bug"), "{reason}");
    assert_eq!(cluster.status(node, SHARD).unwrap().halted, Some(reason));
    cluster.client().propose(ShardId(1), "").wait().unwrap();
}

#[test]
fn a_slow_state_machine_causes_no_election() {
    let (cluster, _) = start_probes();
    let term = || cluster.status(cluster.leader(SHARD).unwrap(), SHARD).unwrap().term;
    let before = term();
    cluster.client().with_timeout(SOON).propose(SHARD, "slow").wait().unwrap();
    assert_all_count(&cluster, 1);
    assert_eq!(term(), before);
}

#[test]
fn clusters_of_any_size_work_in_an_async_runtime() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        for (nodes, shards) in [(1, 1), (2, 3), (9, 16)] {
            let app = App::new().fixed("sum", Kind::of::<Sum>(), shards);
            let cluster = MemoryCluster::builder().nodes(nodes).start_app(&app).unwrap();
            cluster.restart(NodeId(1)).unwrap();
            for shard in (0..shards).map(ShardId) {
                let sum = cluster.client().shard::<Sum>(shard).await.unwrap();
                assert_eq!(sum.write(&5).await.unwrap(), 5);
            }
        }
    });
}

#[test]
fn invalid_calls_return_errors() {
    struct Nothing;
    impl StateMachine for Nothing {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }
    for (nodes, shards) in [(0, 1), (10, 1), (3, 0)] {
        let app = App::new().fixed("counter", counter(), shards);
        let invalid = MemoryCluster::builder().nodes(nodes).start_app(&app);
        assert!(matches!(invalid, Err(Error::OutOfRange { .. })));
    }
    let panicking = Kind::bytes(|_| -> Nothing { panic!("a deliberate bug") });
    let error = MemoryCluster::for_app(&app(panicking)).unwrap_err();
    assert!(matches!(&error, Error::Start { reason, .. } if reason.contains("a deliberate bug")));

    let cluster =
        MemoryCluster::for_app(&app(Kind::bytes(|_| Nothing).without_sessions())).unwrap();
    let (first, node, shard) = (NodeId(1), NodeId(4), ShardId(1));
    let client = cluster.client_of(node).map(drop);
    for result in [cluster.stop(node), cluster.restart(node), cluster.isolate(node), client] {
        assert_eq!(result, Err(Error::UnknownNode(node)));
    }
    let status = cluster.status(first, shard).map(drop);
    for result in [cluster.leader(shard).map(drop), cluster.snapshot(shard), status] {
        assert_eq!(result, Err(Error::UnknownShard(shard)));
    }
    cluster.client().propose(SHARD, "").wait().unwrap();
    let source = AdminError::NoSnapshots(SHARD);
    assert_eq!(cluster.snapshot(SHARD), Err(Error::Snapshot { node: first, source }));
    cluster.stop(first).unwrap();
    cluster.stop(first).unwrap();
    assert_eq!(cluster.status(first, SHARD), Err(Error::Stopped(first)));
    assert_eq!(cluster.client_of(first).map(drop), Err(Error::Stopped(first)));
}

#[test]
fn dropping_the_cluster_drops_the_state_machines_and_fails_requests() {
    let (cluster, applied) = start_probes();
    let client = cluster.client().with_timeout(Duration::MAX);
    cluster.restart(NodeId(3)).unwrap();
    cluster.stop(NodeId(1)).unwrap();
    cluster.stop(NodeId(2)).unwrap();
    let pending = client.propose(SHARD, "");
    drop(cluster);
    assert_eq!(Arc::strong_count(&applied), 1);
    pending.wait().unwrap_err();
    client.propose(SHARD, "").wait().unwrap_err();
}
