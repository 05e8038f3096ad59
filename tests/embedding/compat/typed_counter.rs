//! The typed counter of 0.2, which must keep working.

use coracle::{LocalCluster, LocalClusterConfig, ShardId, typed};

use crate::support::child;

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Counter(u64);

impl typed::Machine for Counter {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, amount: u64) -> Result<u64, String> {
        self.0 = self.0.checked_add(amount).ok_or("overflow")?;
        Ok(self.0)
    }

    fn query(&self, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let config = LocalClusterConfig::on_free_ports("data/typed-counter")?;
    let cluster = LocalCluster::start(&config, typed::machine::<Counter>)?;
    let client = typed::Client::<Counter>::new(cluster.client().connect().wait()?);
    println!("the counter is {}", client.propose(ShardId(0), &5).wait()?);
    Ok(())
}

/// The program stores its data in the working directory, so it needs a process of its own.
#[test]
fn the_program_continues_where_it_stopped() {
    child::main(|()| main().unwrap());
    let dir = tempfile::tempdir().unwrap();
    for expected in ["the counter is 5\n", "the counter is 10\n"] {
        let printed = child::output(child::command(&()).current_dir(&dir));
        assert!(printed.contains(expected), "{printed}");
    }
}
