//! A store with keys that expire, and a saved position of a watch.

use std::ops::Range;
use std::time::SystemTime;

use coracle::store::{KeyRange, WatchPosition, WriteBatch};
use coracle::{Client, Shard, Store};

use super::{AT_ONCE, LOCAL, Outcome, Part, Stage, all, eventually, lines, next, same, text};

pub struct Keys;

impl Keys {
    fn keys(prefix: &str, rounds: Range<u64>) -> impl Iterator<Item = String> {
        rounds.flat_map(move |round| (0..40).map(move |i| format!("{prefix}/round {round}/{i:02}")))
    }

    /// Lists the keys that never expire at a check, with their revisions and deadlines.
    fn items(store: &Shard<Store>, rounds: Range<u64>) -> Outcome<Vec<String>> {
        let keys = Self::keys("far", rounds.clone()).chain(Self::keys("saved", rounds));
        let items = all(keys.chain(["first".into()]).map(|key| store.get_item(key)))?;
        let ms =
            |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis();
        Ok(lines(items.into_iter().map(|it| it.map(|it| (it.revision, it.expires_at.map(ms))))))
    }
}

impl Part for Keys {
    fn read(&self, client: &Client, Stage { notes, rounds, .. }: Stage) -> Outcome {
        let store = client.shard::<Store>("keys").wait()?.with_consistency(LOCAL);
        let position = WatchPosition::from_bytes(&notes.get::<Vec<u8>>("watch"))?;
        let (mut watch, mut expired) = (store.resume_watch(position).wait()?, Vec::new());
        // A round has six puts, a delete and two expiries for each of its numbers.
        for _ in 0..rounds * 40 * 9 {
            let change = next(watch.next())??;
            expired.extend(change.is_expired.then(|| text(&change.key)));
        }
        expired.sort();
        let wanted = Self::keys("due", 0..rounds).chain(Self::keys("soon", 0..rounds));
        same("expired keys", expired, wanted.collect())?;
        let wanted = Self::keys("far", 0..rounds)
            .chain(["first".into()])
            .chain(Self::keys("saved", 0..rounds));
        let wanted = wanted.map(|key| (key.clone().into(), key.into())).collect();
        same("keys", store.scan(KeyRange::all(), 1000).wait()?, wanted)?;
        (0..rounds).try_for_each(|round| {
            same(
                "items",
                Self::items(&store, round..round + 1)?,
                notes.get(&format!("items {round}")),
            )
        })
    }

    fn write(&self, client: &Client, stage: Stage) -> Outcome {
        let store = client.shard::<Store>("keys").wait()?;
        let key = Self::keys("saved", 0..stage.rounds).last().unwrap();
        let old = store.get_item(&key).wait()?.ok_or("no key")?.revision;
        let batch = WriteBatch::new().if_revision(&key, old).if_absent("due/round 0/00");
        let new = store.commit(batch.put_expiring(&key, "", AT_ONCE)).wait()?;
        same("revisions rise", new > Some(old), true)?;
        eventually(|| same("a new key expires", store.get(&key).wait()?, None));
        Ok(())
    }
}
