//! A replicated counter, the first program of the guide.
//!
//! ```text
//! counter demo DIR                  three nodes and a client in this process
//! counter node ID DIR MEMBER...     one node of a cluster
//! counter add COUNT PEER...         a client that increments COUNT times
//! ```

use std::error::Error;

use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::sessions::Sessions;
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{
    Apply, Client, Config, Consistency, LocalCluster, LocalClusterConfig, Node, NodeId, ShardId,
    StateMachine,
};

/// Counts the entries of its shard.
#[derive(Default)]
pub struct Counter {
    total: u64,
    buffer: SnapshotBuffer,
}

impl StateMachine for Counter {
    fn apply(&mut self, _entry: Apply<'_>, reply: &mut BytesMut) {
        self.total += 1;
        reply.put_u64(self.total);
    }

    fn query(&self, _request: &Bytes, reply: &mut BytesMut) {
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

/// The state machine of each shard. `Sessions` recognises requests that a client repeats.
pub fn machine(_shard: ShardId) -> Box<dyn StateMachine> {
    Box::new(Sessions::new(Counter::default()))
}

fn add(client: &Client, count: u64) -> Result<(), Box<dyn Error>> {
    let shard = ShardId(0);
    for done in (0..count).step_by(500) {
        // Requests that are in flight together share their durable writes.
        let batch = (done..count).take(500).map(|_| client.propose_once(shard, "+1"));
        for pending in batch.collect::<Vec<_>>() {
            pending.wait()?;
        }
    }
    let mut total = client.query(shard, "", Consistency::Linearizable).wait()?;
    println!("the counter is {}", total.try_get_u64()?);
    Ok(())
}

/// Runs one command line.
pub fn run(arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    match arguments {
        ["demo", dir] => {
            let cluster = LocalCluster::start(&LocalClusterConfig::on_free_ports(dir)?, machine)?;
            add(&cluster.client().connect().wait()?, 1000)
        }
        ["node", id, dir, members @ ..] => {
            let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
            let config = Config::new(NodeId(id.parse()?), dir, members);
            let _node = Node::builder(config, machine).start()?;
            loop {
                std::thread::park();
            }
        }
        ["add", count, peers @ ..] => add(&Client::connect(peers).wait()?, count.parse()?),
        _ => Err("usage: demo DIR | node ID DIR MEMBER... | add COUNT PEER...".into()),
    }
}

fn main() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    run(&arguments).map_err(|error| error.to_string())
}
