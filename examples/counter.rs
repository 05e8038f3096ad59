//! A replicated counter: three nodes and a client in one process.

use coracle::{App, Context, Kind, LocalCluster, Machine, Tables};

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Counter(u64);

impl Machine for Counter {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, String> {
        self.0 = self.0.checked_add(amount).ok_or("overflow")?;
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let app = App::new().fixed("counter", Kind::of::<Counter>(), 16);
    let cluster = LocalCluster::for_app("data/counter", &app)?;
    let counter = cluster.client().connect().wait()?.shard::<Counter>(0).wait()?;
    println!("the counter is {}", counter.write(&5).wait()?);
    Ok(())
}
