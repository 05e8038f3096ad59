//! The fixed shards: a store that is placed by range, with one prefix in each shard.

use std::collections::BTreeMap;
use std::time::SystemTime;

use coracle::Client;
use coracle::store::{Change, KeyRange, StoreClient, WatchPosition, WriteBatch};

use super::{Cluster, LOCAL, Notes, Outcome, Part, SOON, numbers, same, text, value};

pub struct Keys;

impl Keys {
    const PREFIXES: [&str; 4] = ["c", "j", "r", "w"];

    fn watched() -> KeyRange {
        KeyRange::all().at_or_after("b").before("x")
    }

    /// The puts and deletes of a round, in the order of the shards.
    fn changes(round: u64) -> Vec<(String, Option<String>)> {
        let mut all = Vec::new();
        for prefix in Self::PREFIXES {
            let key = |i: u64| format!("{prefix}/{i:05}");
            all.extend(numbers(round).map(|i| (key(i), Some(value(i)))));
            all.extend([(key(round), Some(String::new())), (key(round + 10), None)]);
            for name in ["due", "far", "range"] {
                all.push((format!("{prefix}/{name}/{round}"), Some(name.into())));
            }
            all.push((format!("{prefix}/range/{round}"), None));
        }
        all
    }

    /// Reads `count` changes from the start of a round on, and orders them by shard.
    fn watch(store: &StoreClient, notes: &Notes, round: u64, count: usize) -> Outcome<Vec<Change>> {
        let position = WatchPosition::from_bytes(&notes.get::<Vec<u8>>(&format!("watch {round}")))?;
        let mut watch = store.resume_watch(position).wait()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let mut changes = Vec::new();
        while changes.len() < count {
            let next = async { tokio::time::timeout(2 * SOON, watch.next()).await };
            changes.push(runtime.block_on(next).ok().flatten().ok_or("changes are missing")??);
        }
        changes.sort_by_key(|change| change.key[0]);
        Ok(changes)
    }
}

impl Part for Keys {
    fn read(&self, client: &Client, notes: &Notes, rounds: u64) -> Outcome {
        let store = StoreClient::open(client.clone()).wait()?.with_consistency(LOCAL);
        same("placement", ["g", "h", "p", "u"].map(|key| store.shard_of(key).0), [0, 1, 2, 3])?;
        // Each change has its key, value and revision. An expiry is noted without a revision.
        let mut changes = Vec::new();
        for round in 0..rounds {
            let revisions: Vec<u64> = notes.get(&format!("revisions {round}"));
            let both = Self::changes(round).into_iter().zip(revisions);
            changes.extend(both.map(|((key, value), revision)| (key, value, Some(revision))));
        }
        let due = changes.clone().into_iter().filter(|it| it.0.contains("due"));
        changes.extend(due.map(|(key, ..)| (key, None, None)));
        for round in 0..rounds {
            let mut wanted = changes[round as usize * Self::changes(0).len()..].to_vec();
            wanted.sort_by_key(|it| it.0.as_bytes()[0]);
            let found = Self::watch(&store, notes, round, wanted.len())?.into_iter().map(|it| {
                let revision = (!it.is_expired).then_some(it.revision);
                (text(&it.key), it.value.as_deref().map(text), revision)
            });
            same(&format!("changes since round {round}"), found.collect(), wanted)?;
        }
        let mut items = BTreeMap::<String, Option<(String, u64)>>::new();
        items.extend(Self::PREFIXES.map(|key| (key.into(), Some(("before revisions".into(), 1)))));
        items.extend(changes.into_iter().map(|(key, value, revision)| (key, value.zip(revision))));
        // Unlike a scan, a get depends on the filters of the tables.
        for (get, (key, item)) in Vec::from_iter(items.iter().map(|it| (store.get_item(it.0), it)))
        {
            let deadline = key.contains("far").then(|| notes.get::<SystemTime>(key));
            let found = get.wait()?.map(|it| ((text(&it.value), it.revision), it.expires_at));
            same(key, found, item.clone().map(|item| (item, deadline)))?;
        }
        let pairs = items.into_iter().filter_map(|(key, item)| Some((key.into(), item?.0.into())));
        same("scan", store.scan(Self::watched(), 10_000).wait()?, pairs.collect())
    }

    fn write(&self, cluster: &Cluster, notes: &Notes, rounds: u64) -> Outcome {
        let store = StoreClient::open(cluster.client()).wait()?;
        let revisions: Vec<u64> = notes.get(&format!("revisions {}", rounds - 1));
        let batch = WriteBatch::new().if_revision("w", 1).put("w", "new");
        same("revisions rise", store.commit(batch).wait()? > revisions.last().copied(), true)
    }
}
