//! Tests of state machines that panic or reject their snapshots, on in-process nodes: which shards
//! stop, which continue, and that a fixed program recovers all data. Also has the machines that
//! other tests share.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::error::{AdminError, ProposeError, QueryError};
use coracle::snapshot::{BufferedSnapshot, Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{
    App, Apply, Config, Consistency, Context, Kind, Machine, Node, NodeBuilder, NodeHandle,
    ShardId, StateMachine, Tables,
};
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, until};
use crate::support::wait::{self, SOON};

/// Counts its commands, and replies with the count.
#[derive(Default)]
pub struct Counter {
    total: u64,
    buffer: SnapshotBuffer,
}

impl StateMachine for Counter {
    fn apply(&mut self, _: Apply<'_>, reply: &mut BytesMut) {
        self.total += 1;
        reply.put_u64(self.total);
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.put_u64(self.total);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.buffer.stream(self.total.to_be_bytes().to_vec())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(bytes) = self.buffer.take(part)? {
            let total = (&bytes[..]).try_get_u64();
            self.total = total.map_err(|error| SnapshotError::Damaged(error.to_string()))?;
        }
        Ok(())
    }
}

pub fn counter() -> Kind {
    Kind::bytes(|_| Counter::default())
}

/// Returns a [`Counter`] for plain proposals and batches.
pub fn plain_counter() -> Kind {
    counter().without_sessions()
}

/// Adds up its commands, and replies with the sum.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Sum(u64);

impl Machine for Sum {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, ()> {
        self.0 += amount;
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, ()> {
        Ok(self.0)
    }
}

/// The shard that fails, and an unrelated one.
const SHARD: ShardId = ShardId(1);
const OTHER: ShardId = ShardId(0);

/// The behavior that differs between a faulty program and a fixed one.
#[derive(Clone, Copy, Debug)]
struct Program {
    /// Size of the largest snapshot that the machine restores.
    image_bytes_max: usize,
    /// Whether the machine checks `image_bytes_max` when it takes a snapshot.
    is_careful: bool,
    /// Whether the machine rejects the payload "stone" instead of panicking.
    digests_stones: bool,
}

const MENDED: Program =
    Program { image_bytes_max: 1 << 20, is_careful: true, digests_stones: true };

/// Stores every payload as a line, except those that start with "noise".
struct Journal {
    lines: Vec<u8>,
    program: Program,
    image: SnapshotBuffer,
}

impl StateMachine for Journal {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        if entry.payload == "stone" {
            assert!(self.program.digests_stones, "can't digest a stone");
            return reply.put_slice(b"refused");
        }
        if !entry.payload.starts_with(b"noise") {
            self.lines.put_slice(entry.payload);
            self.lines.push(b'\n');
        }
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.put_slice(&self.lines);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        match self.program.is_careful {
            true => self.image.stream(self.lines.clone()),
            false => Ok(Box::new(BufferedSnapshot::new(self.lines.clone()))),
        }
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(lines) = self.image.take(part)? {
            self.lines = lines;
        }
        Ok(())
    }
}

fn running(program: Program) -> impl Fn(Config) -> NodeBuilder {
    let journal = Kind::bytes(move |_| {
        let image = SnapshotBuffer::new(program.image_bytes_max);
        Journal { lines: Vec::new(), program, image }
    });
    let app = App::new().fixed("journal", journal.without_sessions(), 2);
    move |config| Node::for_app(config, &app)
}

/// Proposes to the current leader.
fn propose(cluster: &Cluster, shard: ShardId, payload: &str) -> Bytes {
    until(payload, || {
        let mut handles = cluster.handles().into_iter();
        handles.find_map(|node| block_on(node.propose(shard, payload.to_owned())).ok())
    })
    .reply
}

/// Returns the lines of a shard, deduplicated because a proposal with an unknown outcome is retried
/// and may be applied twice.
fn read(cluster: &Cluster, shard: ShardId) -> String {
    let lines = until("a read", || {
        let mut handles = cluster.handles().into_iter();
        handles.find_map(|node| block_on(node.query(shard, "", Consistency::Linearizable)).ok())
    });
    let text = String::from_utf8(lines.to_vec()).unwrap();
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    lines.dedup();
    lines.concat()
}

/// Returns the reason that this node's replica of `shard` has halted, if it has.
fn halted(node: &NodeHandle, shard: ShardId) -> Option<String> {
    let cores = block_on(node.status());
    let mut shards = cores.into_iter().flat_map(|core| core.shards);
    shards.find(|status| status.shard == shard).unwrap().halted
}

/// Returns the paths and contents of a shard's snapshot files.
fn snapshots(dir: &Path, shard: ShardId) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let path = entry.path();
            let name = entry.file_name().into_string().unwrap();
            if path.is_dir() {
                dirs.push(path);
            } else if name.starts_with(&format!("snap-{:08x}-", shard.0)) {
                found.insert(path.display().to_string(), std::fs::read(path).unwrap());
            }
        }
    }
    found
}

/// A snapshot that exceeds the limit of its `SnapshotBuffer` must not be marked as permanently
/// damaged at the next start.
#[test]
fn a_refused_snapshot_stops_its_shard_until_the_program_is_mended() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::new(nodes, 2);
        let careless = Program { image_bytes_max: 1000, is_careful: false, ..MENDED };
        cluster.start_all(running(careless));
        let long = "x".repeat(2000);
        propose(&cluster, SHARD, &long);
        propose(&cluster, OTHER, "short");
        for node in cluster.handles() {
            let lines = || node.query(SHARD, "", Consistency::Stale).wait().ok();
            until("the long line", || lines().filter(|lines| !lines.is_empty()));
            let taken = || node.snapshot(SHARD).wait().ok();
            until("a snapshot of the oversized state", taken);
        }
        propose(&cluster, SHARD, "behind the snapshot");
        cluster.stop_all();
        let stored = snapshots(cluster.dir.path(), SHARD);
        assert!(stored.len() >= 2 * usize::from(nodes), "{:?}", stored.keys());

        for round in 0..2 {
            cluster.start_all(running(careless));
            for node in cluster.handles() {
                let reason = halted(&node, SHARD).unwrap();
                let told =
                    ["refuses the snapshot of shard 1", "more than 1000 bytes", "is damaged or"];
                assert!(told.iter().all(|part| reason.contains(part)), "{reason}");
                let stopped = ProposeError::Stopped { shard: SHARD, reason, in_log: false };
                // Suspended replicas still elect a leader, and only the leader gives the reason.
                wait::until("an election", SOON, || {
                    match node.propose(SHARD, "lost").wait().unwrap_err() {
                        ProposeError::NotLeader { leader: None, .. } => {
                            return Err("no leader".into());
                        }
                        ProposeError::NotLeader { .. } if nodes > 1 => {}
                        refused => assert_eq!(refused, stopped),
                    }
                    Ok(())
                });
            }
            propose(&cluster, OTHER, &format!("round {round}"));
            cluster.stop_all();
            assert_eq!(snapshots(cluster.dir.path(), SHARD), stored, "they stay as they are");
        }

        cluster.start_all(running(MENDED));
        assert_eq!(read(&cluster, SHARD), format!("{long}\nbehind the snapshot\n"));
        assert_eq!(read(&cluster, OTHER), "short\nround 0\nround 1\n");
        propose(&cluster, SHARD, "and on");
    }
}

#[test]
fn a_state_beyond_its_bound_is_noticed_when_the_snapshot_is_taken() {
    let mut cluster = Cluster::new(1, 2);
    let small = Program { image_bytes_max: 1000, ..MENDED };
    cluster.start_all(running(small));
    let long = "x".repeat(2000);
    propose(&cluster, SHARD, &long);
    let refused = block_on(cluster.node(0).snapshot(SHARD)).unwrap_err();
    let AdminError::SnapshotAbandoned { reason, .. } = refused else { panic!("{refused}") };
    assert!(reason.contains("the state has 2001 bytes"), "{reason}");
    propose(&cluster, SHARD, "and on");
    cluster.start_all(running(small));
    assert_eq!(read(&cluster, SHARD), format!("{long}\nand on\n"), "the log has everything");
}

#[test]
fn a_panic_stops_one_shard_until_the_program_is_mended() {
    let mut cluster = Cluster::new(3, 2);
    let fragile = Program { digests_stones: false, ..MENDED };
    cluster.start_all(running(fragile));
    propose(&cluster, SHARD, "before");
    let told = "while it applied entry ";
    // The leader halts, and so does the next one. After that, there is no quorum to inform the
    // third replica.
    let refusal = until("a leader that stops", || {
        cluster.handles().into_iter().find_map(|node| {
            match block_on(node.propose(SHARD, "stone")) {
                Err(ProposeError::Stopped { in_log: true, reason, .. }) => Some(reason),
                other => other.is_ok().then(|| panic!("{other:?}")),
            }
        })
    });
    assert!(refusal.contains(told) && refusal.contains("can't digest a stone"), "{refusal}");
    let stopped = |cluster: &Cluster| {
        let reasons = cluster.handles().into_iter().filter_map(|node| halted(&node, SHARD));
        reasons.filter(|reason| reason.contains(told)).count()
    };
    until("two replicas that have stopped", || (stopped(&cluster) >= 2).then_some(()));
    propose(&cluster, OTHER, "meanwhile");

    cluster.start_all(running(fragile));
    propose(&cluster, OTHER, "again");
    until("two replicas that stop again", || (stopped(&cluster) >= 2).then_some(()));
    assert_eq!(read(&cluster, OTHER), "meanwhile\nagain\n");

    cluster.start_all(running(MENDED));
    propose(&cluster, SHARD, "after");
    assert_eq!(read(&cluster, SHARD), "before\nafter\n");
}

#[test]
fn a_replica_that_stops_gives_up_leadership_and_answers_nothing() {
    let mut cluster = Cluster::new(3, 2);
    let fragile = Program { digests_stones: false, ..MENDED };
    for (at, program) in [MENDED, MENDED, fragile].into_iter().enumerate() {
        cluster.start(at, running(program));
    }
    let (third, id) = (cluster.node(2), cluster.node(2).id());
    propose(&cluster, SHARD, "before");
    until("the fragile one leads", || {
        let handles = cluster.handles().into_iter();
        let leader = block_on(third.leader(SHARD));
        if leader != Some(id) {
            handles.for_each(|node| drop(block_on(node.transfer_leadership(SHARD, Some(id)))));
        }
        (leader == Some(id)).then_some(())
    });
    propose(&cluster, SHARD, "stone");
    let reason = until("it stops", || halted(&third, SHARD));
    assert!(reason.contains("can't digest a stone"), "{reason}");
    propose(&cluster, SHARD, "after");
    assert_eq!(read(&cluster, SHARD), "before\nafter\n");
    let consistencies =
        [Consistency::Stale, Consistency::Linearizable, Consistency::Bounded { staleness: SOON }];
    for consistency in consistencies {
        let refused = block_on(third.query(SHARD, "", consistency)).unwrap_err();
        let elsewhere =
            matches!(refused, QueryError::NotLeader { leader: Some(leader), .. } if leader != id);
        assert!(elsewhere || matches!(refused, QueryError::Stopped { .. }), "{refused}");
    }
    assert_eq!(block_on(third.query(OTHER, "", Consistency::Stale)).unwrap(), "");
}

#[test]
fn a_snapshot_of_the_leader_that_is_refused_is_taken_by_a_mended_program() {
    let mut cluster = Cluster::new(3, 2);
    cluster.start_all(running(MENDED));
    let long = "x".repeat(2000);
    propose(&cluster, SHARD, &long);
    // Write enough log that a replica without data is sent a snapshot.
    let noise = format!("noise{}", "z".repeat(256 << 10));
    (0..12).for_each(|_| drop(propose(&cluster, SHARD, &noise)));
    for node in &cluster.handles()[..2] {
        until("a snapshot", || block_on(node.snapshot(SHARD)).ok());
    }
    // Wait for quiescence, which evicts the entries from memory. Otherwise the leader would send
    // them instead of the snapshot.
    until("sleep", || {
        let cores = cluster.handles().into_iter().flat_map(|node| block_on(node.status()));
        (cores.map(|core| core.counters.shards_awake).sum::<u64>() == 0).then_some(())
    });
    cluster.stop(2);
    std::fs::remove_dir_all(&cluster.configs[2].data_dir).unwrap();

    let small = Program { image_bytes_max: 1000, ..MENDED };
    cluster.start(2, running(small));
    let reason = until("a refusal", || halted(&cluster.node(2), SHARD));
    assert!(reason.contains("more than 1000 bytes"), "{reason}");
    assert!(block_on(cluster.node(2).query(SHARD, "", Consistency::Stale)).is_err());
    propose(&cluster, SHARD, "meanwhile");
    cluster.stop(2);

    cluster.start(2, running(MENDED));
    let expected = format!("{long}\nmeanwhile\n");
    until("the state on the third node", || {
        let there = block_on(cluster.node(2).query(SHARD, "", Consistency::Stale)).ok()?;
        (there == expected).then_some(())
    });
    assert_eq!(halted(&cluster.node(2), SHARD), None);
}
