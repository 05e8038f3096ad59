//! The child process that runs one node with a kind of shard.

use std::error::Error;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::{io, thread};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::shards::Kind;
use coracle::snapshot::{BufferedSnapshot, Restore, SnapshotError, SnapshotStream};
use coracle::{Apply, Node, NodeHandle, StateMachine};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::nodes::{ChildArgs, finish};

/// The hidden subcommand that runs a node.
pub const SUBCOMMAND: &str = "shards-node";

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

/// Runs the node until the process is killed. A connection to the port after its client port makes
/// it take a snapshot of every shard, and gets the result as text.
///
/// # Errors
/// The node cannot start.
pub fn run(args: &ChildArgs) -> Result<(), Box<dyn Error + Send + Sync>> {
    args.run_with(|config| {
        let port = config.own_member().ok_or("no such node")?.client_port + 1;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        let kind = Kind::in_memory(|_, _| Ok(Box::new(Counter(0))));
        let node = Node::builder(config, |_| Box::new(Counter(0))).kind(KIND, kind).start()?;
        let handle = node.handle();
        thread::spawn(move || {
            let answer = |stream: io::Result<_>| {
                let error = snapshot_all(&handle).err().map(|error| error.to_string());
                Write::write_all(&mut stream?, error.unwrap_or_default().as_bytes())
            };
            listener.incoming().try_for_each(answer)
        });
        Ok(node)
    })
}

fn snapshot_all(node: &NodeHandle) -> Result<(), Box<dyn Error + Send + Sync>> {
    let shards = finish(node.status())?.into_iter().flat_map(|core| core.shards);
    let snapshots = stream::iter(shards).map(|status| node.snapshot(status.shard));
    Ok(finish(snapshots.buffer_unordered(super::IN_FLIGHT).try_for_each(async |_| Ok(())))??)
}
