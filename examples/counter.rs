//! A replicated counter as a state machine on bytes.
//!
//! ```text
//! counter demo DIR                  three nodes and a client in this process
//! counter node ID DIR MEMBER...     one node of a cluster
//! counter add COUNT PEER...         a client that increments COUNT times
//! ```

use std::error::Error;

use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Client, Config, Kind, LocalCluster, Node, NodeId, StateMachine};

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

fn app() -> App {
    App::new().fixed("counter", Kind::bytes(|_shard| Counter::default()), 16)
}

/// Returns the counter inside its sessions, for tests that start a node without an `App`.
#[cfg(test)]
pub fn machine(_shard: coracle::ShardId) -> Box<dyn StateMachine> {
    Box::new(coracle::sessions::Sessions::new(Counter::default()))
}

fn add(client: &Client, count: u64) -> Result<(), Box<dyn Error>> {
    let counter = client.shard::<Bytes>(0).wait()?;
    for done in (0..count).step_by(500) {
        // Requests that are in flight together share their durable writes.
        let batch = (done..count).take(500).map(|_| counter.write("+1"));
        for pending in batch.collect::<Vec<_>>() {
            pending.wait()?;
        }
    }
    let mut total = counter.read("").wait()?;
    println!("the counter is {}", total.try_get_u64()?);
    Ok(())
}

/// Runs one command line.
pub fn run(arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    match arguments {
        ["demo", dir] => {
            let cluster = LocalCluster::for_app(dir, &app())?;
            add(&cluster.client().connect().wait()?, 1000)
        }
        ["node", id, dir, members @ ..] => {
            let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
            let config = Config::new(NodeId(id.parse()?), dir, members);
            let _node = Node::for_app(config, &app()).start()?;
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
