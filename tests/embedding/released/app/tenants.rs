//! Created stores with 1, 2 and 3 replicas. Each name first belonged to a shard that was deleted.

use coracle::store::KeyRange;
use coracle::{Client, Log, ShardSpec, Store};

use super::{Cluster, LOCAL, Notes, Outcome, Part, same, value};

pub struct Created;

impl Created {
    fn spec(round: u64) -> ShardSpec {
        ShardSpec::new("store").parameters(value(round)).replicas((round + 1) as _)
    }
}

impl Part for Created {
    fn read(&self, client: &Client, notes: &Notes, rounds: u64) -> Outcome {
        let all = client.list_shards().wait()?;
        let names = Vec::from_iter(all.iter().map(|it| &*it.name)).join(", ");
        same("catalog", &*names, "disk, memory, tape, tenant 0, tenant 1, tenant 2, topic")?;
        for (round, it) in (0..rounds).zip(&all[3..]) {
            same(&it.name, (it.id.0, &it.spec), (notes.get(&it.name), &Self::spec(round)))?;
            let store = client.shard::<Store>(&it.name).wait()?.with_consistency(LOCAL);
            let wanted = vec![("new".into(), value(round).into())];
            same(&it.name, store.scan(KeyRange::all(), 10).wait()?, wanted)?;
        }
        Ok(())
    }

    fn write(&self, cluster: &Cluster, notes: &Notes, rounds: u64) -> Outcome {
        let new = cluster.client().create::<Log>("last", "topic").wait()?.id().0;
        same("a new shard has a new id", new > notes.get(&format!("last {}", rounds - 1)), true)
    }
}
