//! Starts three nodes, commits a million commands, and stops the leader halfway, without a
//! handover. Then checks that each command was applied exactly once.
//!
//! Run it with `cargo run --release --example failover`.

use std::collections::VecDeque;
use std::error::Error;
use std::time::{Duration, Instant};

use coracle::{App, Context, Kind, LocalClusterConfig, Machine, Node, Tables};

/// Commands that are in flight together share their disk flushes and network packets.
const IN_FLIGHT: usize = 4096;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl Machine for Sum {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, number: u64) -> Result<u64, String> {
        self.0 = self.0.checked_add(number).ok_or("overflow")?;
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

/// Adds the numbers from 1 to `commands`.
pub fn run(commands: u64) -> Result<(), Box<dyn Error>> {
    // Not in /tmp, which may be in memory.
    let dir = tempfile::TempDir::with_prefix_in("data-", ".")?;
    let cluster = LocalClusterConfig::on_free_ports(dir.path())?;
    let app = App::new().fixed("sum", Kind::of::<Sum>(), 1);
    let start = |config| Node::for_app(config, &app).start();
    let mut nodes = cluster.nodes().into_iter().map(start).collect::<Result<Vec<_>, _>>()?;
    let client = nodes[0].handle().client().timeout(Duration::from_secs(60)).connect().wait()?;
    let shard = client.shard::<Sum>(0).wait()?;
    let sum = || shard.read(&()).wait();
    println!("three nodes are running; the sum is {}", sum()?);

    let (started, mut in_flight) = (Instant::now(), VecDeque::new());
    for number in 1..=commands {
        in_flight.push_back(shard.write(&number));
        if in_flight.len() == IN_FLIGHT
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.wait()?;
        }
        while number == commands / 2 && nodes.len() == 3 {
            // Only the leader has the status of the whole shard.
            let leads = |node: &Node| node.handle().shard_status(shard.id()).wait().is_ok();
            if let Some(leader) = nodes.iter().position(leads) {
                println!(
                    "stopping the leader, node {}, without a handover",
                    nodes[leader].handle().id()
                );
                let stopped = Instant::now();
                // Unlike `Node::stop`, this leaves the others to notice and to hold an election.
                drop(nodes.remove(leader));
                shard.write(&0).wait()?;
                let pause = stopped.elapsed().as_secs_f64();
                println!("a new leader was elected; writes paused for {pause:.1} s");
            } else {
                // A query waits for the election.
                sum()?;
            }
        }
    }
    for call in in_flight {
        call.wait()?;
    }
    let seconds = started.elapsed().as_secs_f64();

    let expected = commands * (commands + 1) / 2;
    assert_eq!(sum()?, expected, "a command was lost or repeated");
    println!("the sum is {expected}, as expected");
    let rate = commands as f64 / seconds;
    println!(
        "{commands} durable commands in {seconds:.1} s, including the pause: {rate:.0} per second"
    );
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    run(1_000_000)
}
