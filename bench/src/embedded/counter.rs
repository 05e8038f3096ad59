//! The typed counter of the README, for `--via typed`.

use coracle::{Client, Consistency, ShardId, typed};

use super::tallies::Growth;

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Counter(u64);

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

/// Adds up the counters of a new cluster, if all shards answer.
pub fn growth(client: Client) -> Option<Growth> {
    let (shards, client) = (client.shards(), typed::Client::<Counter>::new(client));
    let read = |shard| client.query(ShardId(shard), &(), Consistency::Linearizable).wait().ok();
    Some(Growth { applied: (0..shards).map(read).sum::<Option<_>>()?, misplaced: 0 })
}
