//! The child process that runs one node with a kind of shard.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::snapshot::{BufferedSnapshot, Restore, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Config, Kind, Node, NodeBuilder, StateMachine};

/// The name of the kind.
pub const KIND: &str = "counter";

/// Counts the entries of its shard.
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
        self.0 += 1;
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.put_u64(self.0);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(BufferedSnapshot::new(self.0.to_be_bytes().into())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Restore::Chunk(mut chunk) = part {
            let count = chunk.try_get_u64();
            self.0 = count.map_err(|error| SnapshotError::Damaged(error.to_string()))?;
        }
        Ok(())
    }
}

pub fn build(config: Config) -> NodeBuilder {
    let kind = Kind::bytes(|_| Counter(0)).without_sessions();
    let app = App::new().fixed(KIND, kind.clone(), config.shards).kind(KIND, kind);
    Node::for_app(config, &app)
}
