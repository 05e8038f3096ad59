//! Tests that a lagging snapshot delays applying its shard's entries, and that both make progress.

use std::cell::Cell;
use std::rc::{Rc, Weak};

use bytes::{Bytes, BytesMut};
use coracle::snapshot::{ChunkSink, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Kind, ShardId, StateMachine};
use futures_executor::block_on;
use futures_util::FutureExt;
use futures_util::future::join_all;

use crate::embedding::cluster::Cluster;
use crate::support::wait::{self, SOON};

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
        Ok(Box::new(Stream { holds_value, values_left: 500 }))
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
    let mut cluster = Cluster::new(1, 1);
    let kind = Kind::bytes(|_| Machine::default()).without_sessions();
    let client = cluster.start_app(&App::new().fixed("values", kind, 1));
    client.propose(ShardId(0), "first").wait().unwrap();
    let handle = cluster.node(0);
    let mut snapshot = Box::pin(handle.snapshot(ShardId(0)));
    let taken = wait::until("the snapshot", 2 * SOON, || {
        let proposals = (0..100).map(|_| handle.propose(ShardId(0), "write"));
        block_on(join_all(proposals)).into_iter().for_each(|outcome| drop(outcome.unwrap()));
        snapshot.as_mut().now_or_never().ok_or_else(String::new)
    });
    taken.unwrap();
}
