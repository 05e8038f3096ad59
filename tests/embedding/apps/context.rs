//! Tests of a typed machine's context, in memory and on disk.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use coracle::error::ClientError;
use coracle::logs::WhenFull;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Context, Emits, Error, Kind, Machine, Retention, Shard, Start, Table, TableList, Tables,
    tables,
};
use serde::{Deserialize, Serialize};

use crate::embedding::cluster::until;

type Key = (i8, String);
const ROWS: Table<Key, String> = Table::new("rows");
/// Its rows must never appear among those of `ROWS`.
const NEIGHBOUR: Table<Key, String> = Table::new("rowt");

/// Counts the commands that succeed.
#[derive(Default, Serialize, Deserialize)]
struct Script(u64);

#[derive(Clone, Serialize, Deserialize)]
enum Step {
    /// Inserts a value of this length.
    Insert(Key, usize),
    Remove(Key),
    /// Emits an event of this length.
    Emit(usize),
    Later(Vec<Step>),
    Fail,
}

impl Emits for Script {
    type Event = String;
}

impl Machine for Script {
    const TABLES: TableList = tables![ROWS, NEIGHBOUR];
    type Command = Vec<Step>;
    type Query = (Bound<Key>, Bound<Key>);
    type Reply = (u64, Vec<(Key, usize)>);
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, steps: Vec<Step>) -> Result<Self::Reply, String> {
        self.0 += 1;
        for step in steps {
            match step {
                Step::Insert(key, length) => {
                    cx.insert(ROWS, &key, &"x".repeat(length))?;
                    cx.insert(NEIGHBOUR, &key, &String::new())?;
                }
                Step::Remove(key) => _ = cx.remove(ROWS, &key)?,
                Step::Emit(length) => cx.emit(&"x".repeat(length))?,
                Step::Later(steps) => _ = cx.after(Duration::from_secs(60), &steps)?,
                Step::Fail => return Err("failed".into()),
            }
        }
        let rows = (-1..3).flat_map(|first| cx.prefixed(ROWS, &first));
        Ok((self.0, rows.map(|(key, value)| (key, value.len())).collect()))
    }

    fn query(&self, tables: &Tables, range: Self::Query) -> Result<Self::Reply, String> {
        let rows = Vec::from_iter(tables.range(ROWS, range.clone()));
        assert!(tables.range_rev(ROWS, range).eq(rows.iter().rev().cloned()));
        Ok((self.0, rows.into_iter().map(|(key, value)| (key, value.len())).collect()))
    }
}

const ALL: (Bound<Key>, Bound<Key>) = (Bound::Unbounded, Bound::Unbounded);

fn in_memory_and_on_disk(test: impl Fn(&MemoryCluster, Shard<Script>)) {
    for kind in [Kind::of::<Script>(), Kind::on_disk::<Script>()] {
        let app = App::new().fixed("script", kind, 1);
        let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
        cluster.pause_time().unwrap();
        test(&cluster, cluster.client().shard(0).wait().unwrap());
    }
}

fn restart_from_snapshot(cluster: &MemoryCluster, shard: &Shard<Script>) {
    cluster.snapshot(shard.id()).unwrap();
    cluster.restart(cluster.nodes()[0]).unwrap();
}

#[test]
fn tables_behave_like_a_map_whose_failed_commands_are_undone() {
    in_memory_and_on_disk(|cluster, shard| {
        let (random, mut model) = (&mut fastrand::Rng::with_seed(7), BTreeMap::new());
        let key = |it: &mut fastrand::Rng| {
            (it.i8(-1..2), ["", "\0", "a", "ab"][it.usize(..4)].to_owned())
        };
        let mut succeeded = 0;
        for count in 1..=120 {
            let (inserted, removed, fails) = (key(random), key(random), random.u8(..3) == 0);
            let steps = [Step::Insert(inserted.clone(), count), Step::Remove(removed.clone())];
            let reply =
                shard.write(&steps.into_iter().chain(fails.then_some(Step::Fail)).collect()).wait();
            if !fails {
                model.insert(inserted, count);
                model.remove(&removed);
                succeeded += 1;
            }
            assert_eq!(reply.ok().map(|it| it.1), (!fails).then(|| Vec::from_iter(model.clone())));
            if count % 50 == 0 {
                restart_from_snapshot(cluster, &shard);
            }
            let mut bound = || [Bound::Included, Bound::Excluded][random.usize(..2)](key(random));
            let range = (bound(), bound());
            let expected = model.clone().into_iter().filter(|(key, _)| range.contains(key));
            assert_eq!(shard.read(&range).wait(), Ok((succeeded, expected.collect())));
        }
    });
}

#[test]
fn a_command_that_fails_or_exceeds_a_limit_leaves_no_row_event_or_timer() {
    in_memory_and_on_disk(|cluster, shard| {
        let (key, later) = ((0, String::new()), Step::Later(vec![Step::Emit(1)]));
        let effects = [Step::Insert(key.clone(), 1), Step::Emit(1), later];
        for (last, cause) in [
            (vec![Step::Fail], "failed"),
            (vec![Step::Insert((0, "k".repeat(5000)), 0)], "a key"),
            (vec![Step::Insert(key.clone(), 1 << 20)], "a value"),
            (vec![Step::Emit(1 << 20)], "an event"),
            (vec![Step::Later(vec![Step::Remove((0, "k".repeat(70_000)))])], "a timer's command"),
            (vec![Step::Emit(1_000_000); 9], "the sum"),
        ] {
            let error = shard.write(&[&effects[..], &last].concat()).wait().unwrap_err();
            assert!(matches!(&error, Error::Refused(it) if it.starts_with(cause)), "{error}");
        }
        cluster.advance(Duration::from_secs(60)).unwrap();
        assert_eq!(shard.read(&ALL).wait(), Ok((0, vec![])));
        assert_eq!(shard.read_feed(Start::First).wait(), Ok(vec![]));
    });
}

#[test]
fn rows_and_events_that_fill_several_chunks_come_back() {
    in_memory_and_on_disk(|cluster, shard| {
        const LARGEST: usize = (1 << 20) - 6;
        let steps = (0..3).flat_map(|it| {
            [
                Step::Insert((it, "k".repeat(4000)), LARGEST - 5000 * usize::from(it == 0)),
                Step::Emit(LARGEST),
            ]
        });
        let before = shard.write(&steps.collect()).wait().unwrap();
        restart_from_snapshot(cluster, &shard);
        assert_eq!(shard.read(&ALL).wait(), Ok(before));
        let events = shard.follow(Start::First).wait().unwrap().blocking().take(3);
        assert!(events.map(|event| event.unwrap().value.len()).eq([LARGEST; 3]));
    });
}

#[test]
fn a_feed_of_events_keeps_its_retention() {
    in_memory_and_on_disk(|cluster, shard| {
        let emit = |count| shard.write(&vec![Step::Emit(1000); count]).wait().map(drop);
        let small = Retention::new().max_bytes(10_000);
        shard.set_retention(small.when_full(WhenFull::Refuse)).wait().unwrap();
        emit(11).unwrap();
        assert_eq!(emit(1), Err(Error::NotApplied(ClientError::LogFull)));

        shard.set_retention(small.max_age(Duration::from_secs(60))).wait().unwrap();
        emit(100).unwrap();
        assert!((5000..=10_000).contains(&shard.feed_info().wait().unwrap().bytes));
        until("the events to expire", || {
            cluster.advance(Duration::from_secs(100)).unwrap();
            shard.read_feed(Start::First).wait().unwrap().is_empty().then_some(())
        });
        restart_from_snapshot(cluster, &shard);
        emit(1).unwrap();
        assert!(matches!(shard.read_feed(111).wait(), Err(Error::Gone { first: 112, .. })));
    });
}

#[test]
fn a_series_of_timers_waits_while_the_shard_has_no_room() {
    in_memory_and_on_disk(|cluster, shard| {
        let series = (0..5).fold(vec![], |rest, _| vec![Step::Emit(1000), Step::Later(rest)]);
        let end_after_a_minute = || {
            cluster.advance(Duration::from_secs(60)).unwrap();
            shard.feed_info().wait().unwrap().end.0
        };
        shard.write(&series).wait().unwrap();
        shard
            .set_retention(Retention::new().max_bytes(500).when_full(WhenFull::Refuse))
            .wait()
            .unwrap();
        // The timer that was set before still fires.
        assert_eq!((0..12).map(|_| end_after_a_minute()).max(), Some(3));
        shard.set_retention(None).wait().unwrap();
        until("the series to go on", || (end_after_a_minute() == 6).then_some(()));
    });
}

#[test]
fn a_series_of_timers_that_free_space_goes_on_while_the_shard_has_no_room() {
    in_memory_and_on_disk(|cluster, shard| {
        let key = |nth| (nth, String::new());
        let series =
            (0..3).fold(vec![], |rest, nth| vec![Step::Remove(key(nth)), Step::Later(rest)]);
        let rows = (0..3).map(|nth| Step::Insert(key(nth), 1000));
        shard.write(&rows.chain([Step::Emit(1000), Step::Later(series)]).collect()).wait().unwrap();
        let full = Retention::new().max_bytes(500).when_full(WhenFull::Refuse);
        shard.set_retention(full).wait().unwrap();
        until("three timers to fire", || {
            cluster.advance(Duration::from_secs(60)).unwrap();
            (shard.read(&ALL).wait().unwrap().0 == 4).then_some(())
        });
    });
}
