//! A replicated event stream, with nodes, producers and consumers in separate processes.
//!
//! ```text
//! members="1=127.0.0.1:8001 2=127.0.0.1:8002 3=127.0.0.1:8003"
//! for id in 1 2 3; do stream node $id data/stream-$id $members & done
//!
//! stream produce shop 1000 127.0.0.1:8001     appends 1,000 events
//! stream consume billing 127.0.0.1:8001       prints them, and waits for more
//! ```
//!
//! Kill any one node while the producer runs: each event is still appended exactly once. Restart the
//! consumer: it continues at the position that it has stored under its name.

use std::error::Error;

use coracle::{App, Client, Config, Log, Node, NodeId, Retention, ShardId, Start};

const USAGE: &str =
    "usage: node ID DIR MEMBER... | produce NAME COUNT PEER... | consume NAME PEER...";

/// Each shard is a stream of its own. This example needs only one.
const EVENTS: ShardId = ShardId(0);

fn node(id: NodeId, dir: &str, members: &[&str]) -> Result<(), Box<dyn Error>> {
    let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let config = Config::new(id, dir, members);
    let log = Log::new().retention(Retention::new().max_bytes(1 << 30));
    let _node = Node::for_app(config, &App::new().fixed("events", log, 1)).start()?;
    loop {
        std::thread::park();
    }
}

fn produce(client: &Client, name: &str, count: u64) -> Result<(), Box<dyn Error>> {
    // The producer sends batches, and retries them without creating duplicates.
    let mut producer = client.shard::<Log>(EVENTS).wait()?.producer();
    for number in 1..=count {
        producer.blocking_send(format!("event {number} from {name}"))?;
    }
    producer.blocking_flush()?;
    println!("appended {count} events");
    Ok(())
}

fn consume(client: &Client, name: &str) -> Result<(), Box<dyn Error>> {
    let log = client.shard::<Log>(EVENTS).wait()?;
    let mut events = log.follow(Start::Stored(name.to_owned())).wait()?;
    while let Some(batch) = events.blocking_next_batch() {
        let batch = batch?;
        for (number, event) in batch.slices() {
            println!("{number}: {}", event.escape_ascii());
        }
        // The position is stored last, so a crash may repeat this batch but never skips it.
        log.store_position(name, batch.end().next).wait()?;
    }
    Ok(())
}

/// Runs one command line.
pub fn run(arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    match arguments {
        ["node", id, dir, members @ ..] => node(NodeId(id.parse()?), dir, members),
        ["produce", name, count, peers @ ..] => {
            produce(&Client::connect(peers).wait()?, name, count.parse()?)
        }
        ["consume", name, peers @ ..] => consume(&Client::connect(peers).wait()?, name),
        _ => Err(USAGE.into()),
    }
}

fn main() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    run(&arguments).map_err(|error| error.to_string())
}
