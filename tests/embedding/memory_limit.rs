//! Tests the memory limit on a node with a custom state machine.

use bytes::{Bytes, BytesMut};
use coracle::error::{ClientError, ProposeError};
use coracle::memory::MemoryLimit;
use coracle::{App, Apply, Error, Kind, Node, ShardId, StateMachine};

use crate::embedding::cluster::{Cluster, open};

/// Appends each payload to a buffer. An empty payload clears the buffer.
#[derive(Default)]
struct Buffer(Vec<u8>);

impl StateMachine for Buffer {
    fn apply(&mut self, entry: Apply<'_>, _reply: &mut BytesMut) {
        match entry.payload.is_empty() {
            true => self.0 = Vec::new(),
            false => self.0.extend_from_slice(entry.payload),
        }
    }

    fn query(&self, _request: &Bytes, _reply: &mut BytesMut) {}

    fn frees_space(&self, payload: &Bytes) -> bool {
        payload.is_empty()
    }

    fn memory_bytes(&self) -> u64 {
        self.0.len() as u64
    }
}

#[test]
fn proposals_that_add_data_are_refused_at_the_limit() {
    let mut cluster = Cluster::new(1, 2);
    let limit = MemoryLimit::new(1000);
    let app = App::new().fixed("buffer", Kind::bytes(|_| Buffer::default()), 2);
    let client =
        cluster.start_all(|config| Node::for_app(config, &app).memory_limit(limit.clone()));
    let [full, other] = [0, 1].map(|shard| open::<Bytes>(&client, ShardId(shard)));

    full.write([0; 1000]).wait().unwrap();
    assert_eq!(other.write("x").wait(), Err(Error::NotApplied(ClientError::OutOfMemory)));
    assert!(limit.used_bytes() >= 1000);
    let plain = coracle::sessions::Entry::Plain("x".into()).encode();
    assert!(matches!(
        cluster.node(0).propose(other.id(), plain).wait(),
        Err(ProposeError::OutOfMemory)
    ));

    full.write("").wait().unwrap();
    other.write("x").wait().unwrap();
    cluster.stop(0);
    assert_eq!(limit.used_bytes(), 0);
}
