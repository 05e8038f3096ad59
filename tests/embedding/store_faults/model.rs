//! Compares all calls of the store with a model, while nodes are killed and replicas are moved.
//!
//! The model's keys lie between `b` and `y`. Keys outside that range expire at once, at a moment that
//! the model cannot know, so only the watcher checks them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use coracle::ShardId;
use coracle::store::{Change, KeyRange, StoreClient, Watch, WatchPosition, WriteBatch};
use fastrand::Rng;
use futures_util::FutureExt;

use super::cluster::{Cluster, NODES, TRANSFER_DONE};
use super::node::{Commands, Request, Role, SEGMENT_MIB, SHARDS};
use crate::support::child;
use crate::support::wait::{self, SOON};

const SHORT: Duration = Duration::from_millis(30);
const LONG: Duration = Duration::from_secs(365 * 86_400);

#[derive(Clone)]
struct Write {
    key: Bytes,
    value: Option<Bytes>,
    expires: bool,
    /// The number of the step that made it.
    step: u64,
}

struct Model {
    store: StoreClient,
    random: Rng,
    step: u64,
    keys: BTreeMap<Bytes, Write>,
    history: Vec<Write>,
    /// The revisions that calls have returned for a key, and the steps that wrote them.
    revisions: BTreeMap<Bytes, (u64, u64)>,
    by_step: BTreeMap<(ShardId, u64), u64>,
    short_lived: BTreeSet<Bytes>,
    watch: Watch,
    seen: Vec<Change>,
}

impl Model {
    fn key(&mut self) -> Bytes {
        let first = b"clmx"[self.random.usize(..4)];
        let rest = (0..self.random.usize(..3)).map(|_| [0, 255][self.random.usize(..2)]);
        [first].into_iter().chain(rest).collect()
    }

    fn value(&mut self) -> Bytes {
        (0..self.random.usize(..40)).map(|_| self.random.u8(..)).collect()
    }

    fn get(&self, key: &Bytes) -> Option<Bytes> {
        self.keys.get(key)?.value.clone()
    }

    /// Returns a range, and the model's pairs in it.
    fn range(&mut self) -> (KeyRange, Vec<(Bytes, Bytes)>) {
        let (start, end, is_prefix) = (self.key(), self.key(), self.random.u8(..3) == 0);
        let has = |key: &&Bytes| {
            if is_prefix { key.starts_with(&start) } else { (&start..&end).contains(key) }
        };
        let pairs = self.keys.keys().filter(has).map(|key| (key.clone(), self.get(key).unwrap()));
        let between = KeyRange::all().at_or_after(&start).before(&end);
        (if is_prefix { KeyRange::prefix(&start) } else { between }, pairs.collect())
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>, expires: bool) {
        let write = Write { key, value, expires, step: self.step };
        if write.value.is_some() {
            self.keys.insert(write.key.clone(), write.clone());
        } else if self.keys.remove(&write.key).is_none() {
            return;
        }
        self.history.push(write);
    }

    fn note_revision(&mut self, key: Bytes, step: u64, revision: u64) {
        let known = self.by_step.entry((self.store.shard_of(&key), step)).or_insert(revision);
        assert_eq!(*known, revision, "the revision of {key:?}");
        self.revisions.insert(key, (revision, step));
    }

    fn take_step(&mut self) {
        self.step += 1;
        let (store, key, value) = (self.store.clone(), self.key(), self.value());
        match self.random.u8(..16) {
            0 => assert_eq!(store.get(&key).wait().unwrap(), self.get(&key)),
            1 => {
                let keys = Vec::from_iter((0..self.random.u8(..9)).map(|_| self.key()));
                let expected = Vec::from_iter(keys.iter().map(|key| self.get(key)));
                assert_eq!(store.get_many(&keys).wait().unwrap(), expected);
            }
            2 | 3 => {
                let item = store.get_item(&key).wait().unwrap();
                assert_eq!(item.clone().map(|item| item.value), self.get(&key));
                if let Some(item) = item {
                    let Write { expires, step, .. } = self.keys[&key];
                    assert_eq!(item.expires_at.is_some(), expires);
                    self.note_revision(key, step, item.revision);
                }
            }
            4 | 5 => self.scan(),
            6 => {
                let (range, pairs) = self.range();
                assert_eq!(store.delete_range(range).wait(), Ok(pairs.len() as u64));
                pairs.into_iter().for_each(|(key, _)| self.set(key, None, false));
            }
            7 => {
                let expected = self.get(&key).filter(|_| self.random.bool());
                let holds = expected == self.get(&key);
                assert_eq!(
                    store.compare_and_set(&key, expected.as_deref(), Some(&value)).wait(),
                    Ok(holds.into())
                );
                if holds {
                    self.set(key, Some(value), false);
                }
            }
            8 => {
                let key =
                    Bytes::from(format!("{}{}", ["a", "z"][self.random.usize(..2)], self.step));
                store.put_expiring(&key, &value, SHORT).wait().unwrap();
                self.short_lived.insert(key.clone());
                self.history.push(Write {
                    key,
                    value: Some(value),
                    expires: true,
                    step: self.step,
                });
            }
            9 => {
                let position = WatchPosition::from_bytes(&self.watch.position().to_bytes());
                self.watch = store.resume_watch(position.unwrap()).wait().unwrap();
            }
            10 | 11 => self.write_concurrently(),
            _ => self.write_batch(store.shard_of(key)),
        }
        let count = self.random.usize(..12);
        self.read_changes(count);
    }

    fn scan(&mut self) {
        let (range, mut expected) = self.range();
        let mut scan = self.store.range(range.clone());
        if self.random.bool() {
            scan = scan.descending();
            expected.reverse();
        }
        if self.random.bool() {
            let limit = self.random.usize(..10);
            scan = scan.limit(limit);
            expected.truncate(limit);
        }
        assert_eq!(Vec::from_iter(scan.blocking().map(Result::unwrap)), expected, "{range:?}");
    }

    fn write_concurrently(&mut self) {
        let start = |_| {
            self.step += 1;
            let (key, value, kind) = (self.key(), self.value(), self.random.u8(..4));
            self.set(key.clone(), (kind != 0).then(|| value.clone()), kind == 1);
            match kind {
                0 => self.store.delete(key),
                1 => self.store.put_expiring(key, value, LONG),
                _ => self.store.put(key, value),
            }
        };
        Vec::from_iter((0..8).map(start)).into_iter().for_each(|call| call.wait().unwrap());
    }

    fn write_batch(&mut self, shard: ShardId) {
        let (mut batch, mut holds, mut writes) = (WriteBatch::new(), true, Vec::new());
        for _ in 0..6 {
            let (key, value) = (self.key(), self.value());
            let step = self.keys.get(&key).map_or(0, |write| write.step);
            batch = match self.random.u8(..9) {
                _ if self.store.shard_of(&key) != shard => batch,
                0 => {
                    holds &= step == 0;
                    batch.if_absent(key)
                }
                1 => {
                    holds &= step != 0;
                    batch.if_equal(&key, self.get(&key).unwrap_or(value))
                }
                2 | 3 => {
                    let (revision, seen_step) =
                        self.revisions.get(&key).copied().unwrap_or_default();
                    holds &= step == seen_step;
                    batch.if_revision(key, revision)
                }
                4 => {
                    writes.push((key.clone(), None, false));
                    batch.delete(key)
                }
                // The second write must cancel the deadline of the first.
                kind => {
                    writes.push((key.clone(), Some(Bytes::new()), true));
                    writes.push((key.clone(), Some(value.clone()), kind == 5));
                    let batch = batch.put_expiring(&key, "", SHORT);
                    if kind == 5 {
                        batch.put_expiring(key, value, LONG)
                    } else {
                        batch.put(key, value)
                    }
                }
            };
        }
        let revision = self.store.commit(batch).wait().unwrap();
        assert_eq!(revision.is_some(), holds);
        for (key, value, expires) in writes.into_iter().filter(|_| holds) {
            if value.is_some() {
                self.note_revision(key.clone(), self.step, revision.unwrap());
            }
            self.set(key, value, expires);
        }
    }

    /// Takes up to `count` changes that have arrived.
    fn read_changes(&mut self, count: usize) {
        let arrived = std::iter::from_fn(|| self.watch.next().now_or_never());
        self.seen.extend(arrived.take(count).map(|change| change.unwrap().unwrap()));
    }

    fn check_changes(mut self) {
        let count = self.history.len() + self.short_lived.len();
        wait::until("the watcher to see all changes", 2 * SOON, || {
            self.read_changes(usize::MAX);
            (self.seen.len() >= count)
                .then_some(())
                .ok_or(format!("{} of {count}", self.seen.len()))
        });
        for shard in SHARDS {
            let mut history =
                self.history.iter().filter(|it| self.store.shard_of(&it.key) == shard);
            let (mut last_step, mut last_revision) = (0, 0);
            for change in self.seen.iter().filter(|it| self.store.shard_of(&it.key) == shard) {
                if change.is_expired {
                    assert!(
                        self.short_lived.remove(&change.key) && change.revision >= last_revision,
                        "{change:?}"
                    );
                } else {
                    let Write { key, value, step, .. } = history.next().unwrap();
                    assert_eq!((&change.key, &change.value), (key, value));
                    assert_eq!(change.revision.cmp(&last_revision), step.cmp(&last_step));
                    assert!(
                        self.by_step.get(&(shard, *step)).is_none_or(|it| *it == change.revision)
                    );
                    last_step = *step;
                }
                last_revision = change.revision;
            }
        }
        let pairs = self.keys.into_iter().map(|(key, write)| (key, write.value.unwrap()));
        assert_eq!(self.store.scan(KeyRange::all(), usize::MAX).wait(), Ok(pairs.collect()));
        println!("{} steps, {count} changes", self.step);
    }
}

/// Takes steps and counts them, until the counter is dropped.
fn run_model(store: StoreClient, random: Rng, steps: &Weak<AtomicU64>) {
    let watch = store.watch(KeyRange::all()).wait().unwrap();
    let (step, keys, history, revisions, by_step, short_lived, seen) = Default::default();
    let mut model =
        Model { store, random, step, keys, history, revisions, by_step, short_lived, watch, seen };
    while let Some(steps) = steps.upgrade() {
        model.take_step();
        steps.fetch_add(1, Ordering::Relaxed);
    }
    model.check_changes();
}

/// Removes a replica, and adds it again once it has freed its data.
fn move_away_and_back(cluster: &mut Cluster, shard: ShardId, id: u64) {
    for role in [Role::None, Role::Learner, Role::Voter] {
        cluster.wait("the members to change", |cluster| {
            let send = |to| Request::SetRole(shard.0, id, role).send(cluster.admin_address(to));
            let [first, second, third] = NODES;
            send(first).or_else(|_| send(second)).or_else(|_| send(third))
        });
        if let Role::None = role {
            for to in NODES {
                let request = if to == id { Request::IsFreed } else { Request::Checkpoint };
                cluster
                    .wait("the log to be freed", |it| request(shard.0).send(it.admin_address(to)));
            }
        }
    }
}

#[test]
fn all_calls_match_a_model_under_kills_and_moves() {
    child::main(super::node::run);
    let seed = wait::from_env("CORACLE_FAULT_SEED", fastrand::u64(..));
    println!("CORACLE_FAULT_SEED={seed}");
    let (mut random, mut cluster) = (Rng::with_seed(seed), Cluster::new(Commands::BuiltIn));
    cluster.start_all();
    let client = cluster.connect();
    let store = match seed % 2 {
        0 => StoreClient::open(client.clone()),
        _ => StoreClient::create_ranged(client.clone(), ["m"]),
    };
    let (store, steps) = (store.wait().unwrap(), Arc::new(AtomicU64::new(0)));
    let (own_store, own_random, counter) = (store.clone(), random.fork(), Arc::downgrade(&steps));
    let model = thread::spawn(move || run_model(own_store, own_random, &counter));
    let advance = |cluster: &mut Cluster| {
        let wanted = steps.load(Ordering::Relaxed) + 50;
        cluster.wait("further steps", |_| {
            assert!(!model.is_finished(), "the store differs from the model");
            (steps.load(Ordering::Relaxed) >= wanted).then_some(()).ok_or(format!("{steps:?}"))
        });
    };
    let rounds = wait::from_env("CORACLE_STORE_KILLS", 6).div_ceil(2);
    for round in 0..rounds + 20 {
        if cluster.ever_logged(TRANSFER_DONE) == 0 {
            // A replica receives the keys, instead of the log, only once a segment has been freed.
            let padding = WriteBatch::new().if_equal("", vec![0; 1 << 20]);
            (0..SEGMENT_MIB)
                .for_each(|_| assert_eq!(store.write(padding.clone()).wait(), Ok(false.into())));
        } else if round >= rounds {
            break;
        }
        let mut ids = NODES;
        random.shuffle(&mut ids);
        advance(&mut cluster);
        move_away_and_back(&mut cluster, SHARDS[random.usize(..2)], ids[random.usize(..3)]);
        advance(&mut cluster);
        ids[..=round as usize % 3].iter().for_each(|id| cluster.kill(*id));
        cluster.start_all();
    }
    advance(&mut cluster);
    drop(steps);
    model.join().unwrap();
    for shard in SHARDS {
        assert!(client.verify(shard).wait().unwrap().is_consistent());
    }
    assert!(cluster.ever_logged(TRANSFER_DONE) > 0);
}
