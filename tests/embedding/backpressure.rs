//! Tests that a lagging snapshot delays applying its shard's entries, and that both make progress.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use coracle::{
    Apply, ChunkSink, LocalClusterConfig, Node, ShardId, SnapshotError, SnapshotStream,
    StateMachine,
};
use futures_executor::block_on;
use futures_util::FutureExt;
use futures_util::future::join_all;

/// Each entry applied during a snapshot retains an old value, and the snapshot has room for only
/// one.
#[derive(Default)]
struct Machine {
    holds_value: Weak<Cell<bool>>,
}

struct Stream {
    holds_value: Rc<Cell<bool>>,
    values_left: u32,
}

impl StateMachine for Machine {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
        if let Some(holds_value) = self.holds_value.upgrade() {
            assert!(
                !holds_value.replace(true),
                "an entry was applied while the snapshot was behind"
            );
        }
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let holds_value = Rc::default();
        self.holds_value = Rc::downgrade(&holds_value);
        Ok(Box::new(Stream { holds_value, values_left: 2000 }))
    }
}

impl SnapshotStream for Stream {
    fn fill(&mut self, _: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        self.values_left -= u32::from(self.holds_value.take());
        Ok(self.values_left > 0)
    }

    fn is_behind(&self) -> bool {
        self.holds_value.get()
    }
}

#[test]
fn entries_wait_for_a_snapshot_that_is_behind() {
    let dir = tempfile::tempdir().unwrap();
    let free = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let config = LocalClusterConfig { nodes: 1, shards: 1, ..free }.nodes().remove(0);
    let machine = |_| Box::new(Machine::default()) as Box<dyn StateMachine>;
    let node = Node::builder(config, machine).start().unwrap();
    let (handle, deadline) = (node.handle(), Instant::now() + Duration::from_secs(60));
    while block_on(handle.propose(ShardId(0), "first")).is_err() {
        assert!(Instant::now() < deadline, "no leader");
        std::thread::sleep(Duration::from_millis(5));
    }
    let mut snapshot = Box::pin(handle.snapshot(ShardId(0)));
    let taken = loop {
        let proposals = (0..100).map(|_| handle.propose(ShardId(0), "write"));
        block_on(join_all(proposals)).into_iter().for_each(|outcome| drop(outcome.unwrap()));
        if let Some(taken) = snapshot.as_mut().now_or_never() {
            break taken;
        }
        assert!(Instant::now() < deadline, "the snapshot did not finish");
    };
    taken.unwrap();
    node.stop();
}
