//! Tests of fold snapshots, which a second instance of the state machine takes on another thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, ThreadId};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Client, Consistency, Kind, Node, ShardId, StateMachine};

use crate::embedding::cluster::Cluster;
use crate::support::wait::{self, SOON};

const SHARD: ShardId = ShardId(0);

/// Lets the test observe and control the machines.
#[derive(Default)]
struct Probe {
    /// The thread of the last query, which is the core's.
    core: Mutex<Option<ThreadId>>,
    /// For each snapshot, whether the core's thread took it.
    on_core: Mutex<Vec<bool>>,
    /// The next snapshot reports that it has begun, and then waits for a message.
    gate: Mutex<Option<(mpsc::Sender<()>, mpsc::Receiver<()>)>>,
    fails_to_restore: AtomicBool,
}

/// A hash of all entries, in order.
struct Digest(u64, SnapshotBuffer, Arc<Probe>);

impl StateMachine for Digest {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        self.0 = self.0.wrapping_mul(31).wrapping_add(entry.index.0 + entry.payload.len() as u64);
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        *self.2.core.lock().unwrap() = Some(thread::current().id());
        reply.put_u64(self.0);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let is_core = *self.2.core.lock().unwrap() == Some(thread::current().id());
        self.2.on_core.lock().unwrap().push(is_core);
        if let Some((begun, go_on)) = self.2.gate.lock().unwrap().take() {
            begun.send(()).unwrap();
            go_on.recv_timeout(SOON).unwrap();
        }
        self.1.stream(self.0.to_be_bytes().to_vec())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if self.2.fails_to_restore.swap(false, Ordering::SeqCst) {
            return Err(SnapshotError::Damaged("not now".to_owned()));
        }
        if let Some(image) = self.1.take(part)? {
            self.0 = image.as_slice().get_u64();
        }
        Ok(())
    }
}

/// Proposes some entries, and returns the digest after them.
fn write(client: &Client) -> Bytes {
    let calls = Vec::from_iter((0..40).map(|n| client.propose(SHARD, vec![0; n * 2000])));
    for pending in calls {
        pending.wait().unwrap();
    }
    client.query(SHARD, "", Consistency::Linearizable).wait().unwrap()
}

#[test]
fn the_shard_serves_during_a_fold_and_restarts_from_its_result() {
    // Most entries have to be read back from disk.
    let mut cluster = Cluster::new(1, 1).with(|config| config.log_memory_mib = 1);
    let probe = Arc::new(Probe::default());
    let shared = probe.clone();
    let digest = Kind::bytes(move |_| Digest(0, SnapshotBuffer::new(8), shared.clone()));
    let app = App::new().fixed("digest", digest.without_sessions(), 1);
    let build = |config| Node::for_app(config, &app).fold_snapshots();
    let (client, node) = (cluster.start_all(build), cluster.node(0));
    write(&client);
    let ((begun, has_begun), (go_on, waits)) = (mpsc::channel(), mpsc::channel());
    *probe.gate.lock().unwrap() = Some((begun, waits));
    let first = node.snapshot(SHARD);
    has_begun.recv_timeout(SOON).unwrap();
    write(&client);
    go_on.send(()).unwrap();
    first.wait().unwrap();

    probe.fails_to_restore.store(true, Ordering::SeqCst);
    assert!(node.snapshot(SHARD).wait().unwrap_err().to_string().contains("not now"));
    wait::until("a snapshot", SOON, || node.snapshot(SHARD).wait().map_err(|it| it.to_string()));
    let digest = write(&client);
    node.snapshot(SHARD).wait().unwrap();
    assert_eq!(*probe.on_core.lock().unwrap(), [false, true, false]);

    let client = cluster.start_all(build);
    assert_eq!(client.query(SHARD, "", Consistency::Linearizable).wait().unwrap(), digest);
}
