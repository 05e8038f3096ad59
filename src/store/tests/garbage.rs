//! Tests of freeing space. They take each step themselves, without the tree's threads.

use lsm_tree::Slice;

use super::*;
use crate::store::garbage::{Collector, Urgency, evacuate};
use crate::store::levels::{Step, balance, drain};
use crate::store::limits::{LEVEL_0_RUNS_WHILE_LOADING, ROOM_MARGIN_BYTES};
use crate::store::shard::ShardKeys;

fn shard(path: &Path, options: Options) -> ShardKeys {
    ShardKeys::new(Arc::new(Database::without_threads(path, options).unwrap()), ShardId(0))
}

fn file_bytes(path: &Path) -> u64 {
    let tables = fs::read_dir(path.join("tables")).unwrap();
    tables.map(|table| table.unwrap().metadata().unwrap().len()).sum()
}

/// Writes one generation, and compacts as the tree's threads would.
fn flush(shard: &ShardKeys, numbers: impl Iterator<Item = u32>, value: Option<&[u8]>) {
    shard.write(numbers.map(|number| (numbered(number), value.map(Into::into))).collect()).unwrap();
    store(shard);
    while balance(&shard.database).unwrap() == Step::Taken {}
}

fn collect_all(tree: &Database, urgency: Urgency) {
    let (mut collector, mut surveyed) = (Collector::default(), None);
    while surveyed.replace(tree.tables().version) != surveyed {
        collector.survey(tree, urgency, drop);
        while collector.collect(tree, urgency).unwrap() {
            while balance(tree).unwrap() == Step::Taken {}
        }
    }
}

fn keys(shard: &ShardKeys) -> Vec<Slice> {
    shard.range(&Space::Data.range(&KeyRange::all())).map(|pair| pair.unwrap().0).collect()
}

#[test]
fn evacuating_any_range_changes_no_read() {
    const SMALL: Options = Options { memory_bytes: 16 << 10, ..TINY };
    let (dir, seed) = (tempfile::tempdir().unwrap(), fastrand::u64(..));
    let (mut random, mut model) = (fastrand::Rng::with_seed(seed), BTreeMap::new());
    let mut shard = shard(dir.path(), SMALL);
    for round in 0..120_u8 {
        let first = random.u32(200..300);
        let numbers = (first..first + random.u32(1..40)).step_by(random.usize(1..4));
        let value = (random.u8(..3) > 0).then_some([round; 300]);
        model.extend(numbers.clone().map(|number| (numbered(number), value.map(Slice::from))));
        flush(&shard, numbers, value.as_ref().map(|value| &value[..]));
        let spans = Vec::from_iter(shard.database.tables().iter().map(tables::span));
        match (random.u8(..10), random.choice(spans)) {
            (0..5, Some(span)) => assert_eq!(evacuate(&shard.database, span).unwrap(), Step::Taken),
            (5 | 6, _) => drop(drain(&shard.database).unwrap()),
            (7, _) => {
                drop(shard);
                shard = self::shard(dir.path(), SMALL);
            }
            _ => {}
        }
        while balance(&shard.database).unwrap() == Step::Taken {}
        let live = model.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
        let found = shard.range(&Space::Data.range(&KeyRange::all())).map(Result::unwrap);
        assert!(found.eq(live), "seed {seed}");
        assert!(model.iter().all(|(key, value)| shard.get(key).unwrap() == *value), "seed {seed}");
    }
}

#[test]
fn the_needed_items_are_found_beside_sparse_and_dense_runs() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    for (step, value) in [(1, Some(&b"old"[..])), (50, None), (100, Some(b"new"))] {
        shard
            .write(
                (0..2000).step_by(step).map(|it| (numbered(it), value.map(Into::into))).collect(),
            )
            .unwrap();
        store(&shard);
    }
    let all = shard.database.tables();
    let needed = |id| {
        let [own, others] = [true, false].map(|is| all.filter(|it| (it.id() == id) == is));
        survey::needed_items(&own, &tables::span(own.iter().next().unwrap()), &others)
            .map(Result::unwrap)
            .count()
    };
    assert_eq!([0, 1, 2].map(needed), [1960, 20, 20]);
}

#[test]
fn a_nearly_full_disk_gets_back_the_space_of_scattered_deletes_and_overwrites() {
    static DISK: AtomicU64 = AtomicU64::new(u64::MAX);
    let free_bytes =
        |path: &Path| Ok(DISK.load(Ordering::Relaxed).checked_sub(file_bytes(path)).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let shard = shard(dir.path(), Options { memory_bytes: 256 << 10, free_bytes, ..TINY });
    // Each generation spans all keys.
    (0..60).for_each(|first| flush(&shard, (first..900).step_by(60), Some(&[1; 4000])));
    let before = file_bytes(dir.path());
    let counted = shard.database.disk_use().shared_bytes;
    assert!(counted.abs_diff(before) < before / 100, "{counted} of {before}");

    DISK.store(before + before / 3 + ROOM_MARGIN_BYTES, Ordering::Relaxed);
    flush(&shard, (0..900).step_by(7), None);
    flush(&shard, (1..900).step_by(7), Some(b"short"));
    collect_all(&shard.database, Urgency::Tight);
    let after = file_bytes(dir.path());
    assert!(after < before * 4 / 5, "from {before} to {after}");
    assert!(keys(&shard).into_iter().eq((0..900).filter(|it| it % 7 > 0).map(numbered)));

    // Tables without live data need no room at all.
    flush(&shard, 0..900, None);
    DISK.store(file_bytes(dir.path()), Ordering::Relaxed);
    collect_all(&shard.database, Urgency::Tight);
    assert_eq!((file_bytes(dir.path()), keys(&shard)), (0, vec![]));
}

#[test]
fn level_1_shrinks_if_there_is_no_room_to_merge_level_0_with_all_of_it() {
    static FREE: AtomicU64 = AtomicU64::new(u64::MAX);
    let free_bytes = |_: &Path| Ok(FREE.load(Ordering::Relaxed));
    let dir = tempfile::tempdir().unwrap();
    let shard = shard(dir.path(), Options { memory_bytes: 256 << 10, free_bytes, ..TINY });
    let load = |first| flush(&shard, (first..900).step_by(60), Some(&[1; 4000]));
    (0..40).for_each(load);
    FREE.store(0, Ordering::Relaxed);
    (40..50).for_each(load);
    assert_eq!(balance(&shard.database).unwrap(), Step::NoRoom);

    let plan = shard.database.plan(&shard.database.state());
    let room = plan.level_0_bytes + plan.level_1_bytes * 3 / 4;
    FREE.store(room + ROOM_MARGIN_BYTES, Ordering::Relaxed);
    while balance(&shard.database).unwrap() == Step::Taken {}
    assert_eq!(shard.database.tables().level_0_runs(), 0, "{plan:?}");
    assert!(keys(&shard).into_iter().eq((0..900).filter(|it| it % 60 < 50).map(numbered)));
}

#[test]
fn a_tree_that_stops_with_the_full_level_0_of_a_load_takes_writes_at_its_start() {
    let dir = tempfile::tempdir().unwrap();
    let loaded = shard(dir.path(), TINY);
    let item = |_| lsm_tree::InternalValue::new_tombstone("key", 0);
    for item in (0..LEVEL_0_RUNS_WHILE_LOADING).map(item) {
        loaded.database.add_run([Ok(item)].into_iter()).unwrap();
    }
    assert!(loaded.database.state().is_level_0_at_limit());
    drop(loaded);
    assert!(!shard(dir.path(), TINY).database.state().is_level_0_at_limit());
}

#[test]
fn a_busy_tree_frees_a_deleted_range_and_leaves_the_rest_alone() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard(dir.path(), TINY);
    (0..30).for_each(|nth| flush(&shard, 4 * nth..4 * nth + 4, Some(&[1; 4000])));
    flush(&shard, (40..60).chain([100]), None);
    collect_all(&shard.database, Urgency::Busy);
    let ids = Vec::from_iter(shard.database.tables().iter().map(lsm_tree::Table::id));
    assert!((0..30).all(|id| ids.contains(&id) != (10..15).contains(&id)), "{ids:?}");
}

#[test]
fn a_busy_tree_leaves_a_few_tables_of_garbage_to_its_compactions_unless_room_is_short() {
    for has_ample_room in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (shard, mut collector) = (shard(dir.path(), TINY), Collector::default());
        for _ in 0..3 {
            set(&shard, 0..12, Some(&[1; 1000]));
            store(&shard);
        }
        shard.database.state().has_ample_room = has_ample_room;
        collector.survey(&shard.database, Urgency::Busy, drop);
        assert_eq!(collector.collect(&shard.database, Urgency::Busy).unwrap(), !has_ample_room);
    }
}

#[test]
fn small_flushes_do_not_rewrite_the_next_level() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard(dir.path(), Options { memory_bytes: 256 << 10, ..TINY });
    flush(&shard, 0..100, Some(&[1; 4000]));
    (0..25).for_each(|round| flush(&shard, 50..51, Some(&[round])));
    let tables = shard.database.tables();
    assert!(tables.level_0_runs() < 10 && tables.iter().any(|table| table.id() == 0));
    assert_eq!(shard.get(&numbered(50)).unwrap().unwrap(), [24]);
}

#[test]
fn frequent_scans_merge_the_runs_of_level_0() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard(dir.path(), Options { memory_bytes: 1 << 20, ..TINY });
    (0..5).for_each(|round| flush(&shard, 0..3, Some(&[round])));
    let runs = [1, 20].map(|scans| {
        (0..scans).for_each(|_| assert_eq!(keys(&shard).len(), 3));
        balance(&shard.database).unwrap();
        shard.database.tables().level_0_runs()
    });
    assert_eq!(runs, [4, 1]);
    assert_eq!(shard.get(&numbered(1)).unwrap().unwrap(), [4]);
}

#[test]
fn scans_merge_a_large_level_0_into_the_next_level() {
    let (dir, options) =
        (tempfile::tempdir().unwrap(), Options { memory_bytes: 256 << 10, ..TINY });
    let writer = shard(dir.path(), options);
    flush(&writer, 0..30, Some(&[0; 4000]));
    (1..=2).for_each(|round| flush(&writer, 0..12, Some(&[round; 4000])));
    flush(&writer, 20..30, None);
    // A tree that is opened again has no recent writes to wait for.
    drop(writer);
    let shard = shard(dir.path(), options);
    let runs = [1, 20, 1].map(|scans| {
        (0..scans).for_each(|_| assert_eq!(keys(&shard).len(), 20));
        balance(&shard.database).unwrap();
        shard.database.tables().level_0_runs()
    });
    assert_eq!(runs, [2, 0, 0]);
    assert_eq!([11, 12].map(|key| shard.get(&numbered(key)).unwrap().unwrap()[0]), [2, 0]);
}

#[test]
fn a_rough_survey_is_repeated_once_the_writers_are_quiet() {
    let dir = tempfile::tempdir().unwrap();
    let (shard, mut collector) = (shard(dir.path(), TINY), Collector::default());
    collector.survey(&shard.database, Urgency::Busy, drop);
    let began = Instant::now();
    while !collector.is_survey_due(&shard.database, Urgency::Quiet) {
        assert!(began.elapsed() < WAIT_MAX);
        thread::yield_now();
    }
    assert!(!collector.is_survey_due(&shard.database, Urgency::Busy));
}

#[test]
fn the_estimate_of_garbage_holds_for_values_of_mixed_sizes() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard(dir.path(), ROOMY);
    // Each block has 6,000 bytes of small pairs, and ends with one of 3,000.
    set(&shard, 0..1010, Some(&[1; 51]));
    flush(&shard, (100..1010).step_by(101), Some(&[1; 2991]));
    flush(&shard, (0..1010).filter(|it| it % 101 < 100), None);
    let all = shard.database.tables();
    let table = all.iter().find(|table| table.id() == 0).unwrap();
    let percent = 100 * survey::garbage_bytes(table, &all, false).unwrap() / tables::bytes(table);
    assert!((60..72).contains(&percent), "{percent}");
}
