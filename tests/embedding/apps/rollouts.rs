//! Tests of a new program's clients while the old version is still in effect.

use coracle::testing::MemoryCluster;
use coracle::{App, Context, Error, Kind, Machine, NodeId, Tables};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Old(Vec<u32>);

impl Machine for Old {
    const IDENTITY: Option<&'static str> = Some("payments");
    type Command = u32;
    type Query = ();
    type Reply = Vec<u32>;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, amount: u32) -> Result<Vec<u32>, ()> {
        self.0.push(amount);
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<u32>, ()> {
        Ok(self.0.clone())
    }
}

#[derive(Default, Serialize, Deserialize)]
struct New {
    #[serde(alias = "0")]
    amounts: Vec<u32>,
    #[serde(default)]
    fees: u32,
}

#[derive(Serialize, Deserialize)]
struct Pay {
    #[serde(alias = "0")]
    amount: u32,
    #[serde(default)]
    fee: u32,
}

#[derive(Serialize, Deserialize)]
struct List {
    limit: Option<usize>,
}

impl Machine for New {
    const VERSION: u32 = 2;
    const IDENTITY: Option<&'static str> = Old::IDENTITY;
    type Command = Pay;
    type Query = List;
    type Reply = Vec<u32>;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, pay: Pay) -> Result<Vec<u32>, ()> {
        self.amounts.push(pay.amount);
        self.fees += pay.fee;
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, list: List) -> Result<Vec<u32>, ()> {
        Ok(self.amounts.iter().copied().take(list.limit.unwrap_or(usize::MAX)).collect())
    }
}

#[test]
fn a_new_client_works_at_every_stage_of_a_rollout() {
    let [old, new] = [Kind::of::<Old>(), Kind::of::<New>()].map(|it| App::new().kind("pay", it));
    let cluster = MemoryCluster::for_app(&old).unwrap();
    let old_shard = cluster.client().create::<Old>("shard", "pay").wait().unwrap();
    old_shard.write(&0).wait().unwrap();
    let shard = cluster.client().shard::<New>("shard").wait().unwrap();
    let (mut producer, pay) = (shard.producer(), |amount| Pay { amount, fee: 0 });
    for (node, first) in [(1, 1), (2, 4), (3, 7)] {
        let commands = [pay(first), Pay { amount: 99, fee: 1 }, pay(first + 1)];
        let results = commands.map(|it| shard.write(&it)).map(|it| it.wait());
        assert!(matches!(results, [Ok(_), Err(Error::NotApplied(_)), Ok(_)]), "{results:?}");
        producer.blocking_write(&pay(first + 2)).unwrap();
        producer.blocking_flush().unwrap();
        assert_eq!(shard.read(&List { limit: None }).wait(), Ok((0..first + 3).collect()));
        cluster.upgrade(NodeId(node), &new).unwrap();
        if node == 2 {
            // Only the new program can lead now.
            cluster.stop(NodeId(3)).unwrap();
        }
    }
    assert_eq!(cluster.version_in_effect(shard.id()), Ok(2));
    shard.write(&Pay { amount: 10, fee: 1 }).wait().unwrap();
    shard.write(&pay(11)).wait().unwrap();
    old_shard.write(&12).wait().unwrap();
    assert_eq!(shard.read(&List { limit: Some(2) }).wait(), Ok(vec![0, 1]));
    assert_eq!(old_shard.read(&()).wait(), Ok((0..=12).collect()));
}
