//! Tests of state machines that panic or reject their snapshots, on in-process nodes: which shards
//! stop, which continue, and that a fixed program recovers all data.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use coracle::{
    Apply, BufferedSnapshot, Config, Consistency, LocalClusterConfig, Node, NodeHandle,
    ProposeError, QueryError, Restore, ShardId, SnapshotBuffer, SnapshotError,
    SnapshotRequestError, SnapshotStream, StateMachine,
};
use futures_executor::block_on;

/// The shard that fails, and an unrelated one.
const SHARD: ShardId = ShardId(1);
const OTHER: ShardId = ShardId(0);
/// Timeout of every wait.
const BOUND: Duration = Duration::from_secs(60);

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

fn start(config: Config, program: Program) -> Node {
    let machine = move |_| {
        let image = SnapshotBuffer::new(program.image_bytes_max);
        Box::new(Journal { lines: Vec::new(), program, image }) as Box<dyn StateMachine>
    };
    Node::builder(config, machine).start().unwrap()
}

fn cluster(dir: &Path, nodes: u16) -> LocalClusterConfig {
    let free = LocalClusterConfig::on_free_ports(dir).unwrap();
    LocalClusterConfig { nodes, shards: 2, ..free }
}

fn start_all(config: &LocalClusterConfig, program: Program) -> Vec<Node> {
    config.nodes().into_iter().map(|node| start(node, program)).collect()
}

/// Stops all nodes concurrently, because a node stopped on its own would wait for a quorum that is
/// disappearing.
fn stop_all(nodes: Vec<Node>) {
    std::thread::scope(|scope| {
        nodes.into_iter().for_each(|node| drop(scope.spawn(|| node.stop())))
    });
}

/// Polls `look` until it returns a value.
pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let since = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(since.elapsed() < BOUND, "{what}: not within {BOUND:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Proposes to the current leader.
fn propose(nodes: &[Node], shard: ShardId, payload: &str) -> Bytes {
    until(payload, || {
        let mut handles = nodes.iter().map(Node::handle);
        handles.find_map(|node| block_on(node.propose(shard, payload.to_owned())).ok())
    })
    .reply
}

/// Returns the lines of a shard, deduplicated because a proposal with an unknown outcome is retried
/// and may be applied twice.
fn read(nodes: &[Node], shard: ShardId) -> String {
    let lines = until("a read", || {
        let mut handles = nodes.iter().map(Node::handle);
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
        let dir = tempfile::tempdir().unwrap();
        let config = cluster(dir.path(), nodes);
        let careless = Program { image_bytes_max: 1000, is_careful: false, ..MENDED };
        let running = start_all(&config, careless);
        let long = "x".repeat(2000);
        propose(&running, SHARD, &long);
        propose(&running, OTHER, "short");
        for node in &running {
            let taken = || block_on(node.handle().snapshot(SHARD)).ok().filter(|at| at.0 >= 2);
            until("a snapshot of the oversized state", taken);
        }
        propose(&running, SHARD, "behind the snapshot");
        stop_all(running);
        let stored = snapshots(dir.path(), SHARD);
        assert!(stored.len() >= 2 * usize::from(nodes), "{:?}", stored.keys());

        for round in 0..2 {
            let running = start_all(&config, careless);
            for node in &running {
                let reason = halted(&node.handle(), SHARD).unwrap();
                let told =
                    ["refuses the snapshot of shard 1", "more than 1000 bytes", "is damaged or"];
                assert!(told.iter().all(|part| reason.contains(part)), "{reason}");
                let refused = match block_on(node.handle().propose(SHARD, "lost")) {
                    // Suspended replicas still elect a leader.
                    Err(ProposeError::NotLeader { leader: Some(_), .. }) if nodes > 1 => continue,
                    other => other,
                };
                let stopped = ProposeError::Stopped { shard: SHARD, reason, in_log: false };
                assert_eq!(refused.unwrap_err(), stopped);
            }
            propose(&running, OTHER, &format!("round {round}"));
            stop_all(running);
            assert_eq!(snapshots(dir.path(), SHARD), stored, "they stay as they are");
        }

        let running = start_all(&config, MENDED);
        assert_eq!(read(&running, SHARD), format!("{long}\nbehind the snapshot\n"));
        assert_eq!(read(&running, OTHER), "short\nround 0\nround 1\n");
        propose(&running, SHARD, "and on");
        stop_all(running);
    }
}

#[test]
fn a_state_beyond_its_bound_is_noticed_when_the_snapshot_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let config = cluster(dir.path(), 1);
    let small = Program { image_bytes_max: 1000, ..MENDED };
    let running = start_all(&config, small);
    let long = "x".repeat(2000);
    propose(&running, SHARD, &long);
    let refused = block_on(running[0].handle().snapshot(SHARD)).unwrap_err();
    let SnapshotRequestError::Abandoned { reason, .. } = refused else { panic!("{refused}") };
    assert!(reason.contains("the state has 2001 bytes"), "{reason}");
    propose(&running, SHARD, "and on");
    stop_all(running);
    let running = start_all(&config, small);
    assert_eq!(read(&running, SHARD), format!("{long}\nand on\n"), "the log has everything");
    stop_all(running);
}

#[test]
fn a_panic_stops_one_shard_until_the_program_is_mended() {
    let dir = tempfile::tempdir().unwrap();
    let config = cluster(dir.path(), 3);
    let fragile = Program { digests_stones: false, ..MENDED };
    let running = start_all(&config, fragile);
    propose(&running, SHARD, "before");
    let told = "while it applied entry ";
    // The leader halts, and so does the next one. After that, there is no quorum to inform the
    // third replica.
    let refusal = until("a leader that stops", || {
        running.iter().find_map(|node| match block_on(node.handle().propose(SHARD, "stone")) {
            Err(ProposeError::Stopped { in_log: true, reason, .. }) => Some(reason),
            other => other.is_ok().then(|| panic!("{other:?}")),
        })
    });
    assert!(refusal.contains(told) && refusal.contains("can't digest a stone"), "{refusal}");
    let stopped = |nodes: &[Node]| {
        let reasons = nodes.iter().filter_map(|node| halted(&node.handle(), SHARD));
        reasons.filter(|reason| reason.contains(told)).count()
    };
    until("two replicas that have stopped", || (stopped(&running) >= 2).then_some(()));
    propose(&running, OTHER, "meanwhile");
    stop_all(running);

    let running = start_all(&config, fragile);
    propose(&running, OTHER, "again");
    until("two replicas that stop again", || (stopped(&running) >= 2).then_some(()));
    assert_eq!(read(&running, OTHER), "meanwhile\nagain\n");
    stop_all(running);

    let running = start_all(&config, MENDED);
    propose(&running, SHARD, "after");
    assert_eq!(read(&running, SHARD), "before\nafter\n");
    stop_all(running);
}

#[test]
fn a_replica_that_stops_gives_up_leadership_and_answers_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let config = cluster(dir.path(), 3);
    let fragile = Program { digests_stones: false, ..MENDED };
    let programs = [MENDED, MENDED, fragile];
    let start_mixed =
        || config.nodes().into_iter().zip(programs).map(|(node, program)| start(node, program));
    let running: Vec<Node> = start_mixed().collect();
    let (third, id) = (running[2].handle(), running[2].handle().id());
    propose(&running, SHARD, "before");
    until("the fragile one leads", || {
        let handles = running.iter().map(Node::handle);
        let leader = block_on(third.leader(SHARD));
        if leader != Some(id) {
            handles.for_each(|node| drop(block_on(node.transfer_leadership(SHARD, Some(id)))));
        }
        (leader == Some(id)).then_some(())
    });
    propose(&running, SHARD, "stone");
    let reason = until("it stops", || halted(&third, SHARD));
    assert!(reason.contains("can't digest a stone"), "{reason}");
    propose(&running, SHARD, "after");
    assert_eq!(read(&running, SHARD), "before\nafter\n");
    let consistencies =
        [Consistency::Stale, Consistency::Linearizable, Consistency::Bounded { staleness: BOUND }];
    for consistency in consistencies {
        let refused = block_on(third.query(SHARD, "", consistency)).unwrap_err();
        let elsewhere =
            matches!(refused, QueryError::NotLeader { leader: Some(leader), .. } if leader != id);
        assert!(elsewhere || matches!(refused, QueryError::Stopped { .. }), "{refused}");
    }
    assert_eq!(block_on(third.query(OTHER, "", Consistency::Stale)).unwrap(), "");
    stop_all(running);
}

#[test]
fn a_snapshot_of_the_leader_that_is_refused_is_taken_by_a_mended_program() {
    let dir = tempfile::tempdir().unwrap();
    let config = cluster(dir.path(), 3);
    let mut running = start_all(&config, MENDED);
    let long = "x".repeat(2000);
    propose(&running, SHARD, &long);
    // Write enough log that a replica without data is sent a snapshot.
    let noise = format!("noise{}", "z".repeat(256 << 10));
    (0..12).for_each(|_| drop(propose(&running, SHARD, &noise)));
    for node in &running[..2] {
        until("a snapshot", || block_on(node.handle().snapshot(SHARD)).ok());
    }
    // Wait for quiescence, which evicts the entries from memory. Otherwise the leader would send
    // them instead of the snapshot.
    until("sleep", || {
        let cores = running.iter().flat_map(|node| block_on(node.handle().status()));
        (cores.map(|core| core.counters.shards_awake).sum::<u64>() == 0).then_some(())
    });
    running.pop().unwrap().stop();
    let third = config.nodes().pop().unwrap();
    std::fs::remove_dir_all(&third.data_dir).unwrap();

    let small = Program { image_bytes_max: 1000, ..MENDED };
    running.push(start(third.clone(), small));
    let reason = until("a refusal", || halted(&running[2].handle(), SHARD));
    assert!(reason.contains("more than 1000 bytes"), "{reason}");
    assert!(block_on(running[2].handle().query(SHARD, "", Consistency::Stale)).is_err());
    propose(&running, SHARD, "meanwhile");
    running.pop().unwrap().stop();

    running.push(start(third, MENDED));
    let expected = format!("{long}\nmeanwhile\n");
    until("the state on the third node", || {
        let there = block_on(running[2].handle().query(SHARD, "", Consistency::Stale)).ok()?;
        (there == expected).then_some(())
    });
    assert_eq!(halted(&running[2].handle(), SHARD), None);
    stop_all(running);
}
