//! Tests of gets in compacted tables, below the cache of values.

use coracle_shard::machine::durable::{ID_ROWS, RowChange, rows_of_mut};
use coracle_shard::machine::stored_files::{Cursor, StoredFiles};
use lsm_tree::compaction::PullDown;

use super::*;
use crate::store::check::ShardTables;
use crate::store::limits::{BLOCK_BYTES, HITS_WITHOUT_FILTER};
use crate::store::shard::ShardKeys;

/// Enough keys for several parts of an index and of a filter.
const KEYS: u32 = 8000;

fn get(shard: &ShardKeys, number: u32) -> Result<Option<lsm_tree::Slice>, StorageError> {
    shard.database.get(&keys::in_tree(shard.id, &numbered(number)))
}

/// Moves the writes into a `level`, and keeps all versions of their keys.
fn compact(shard: &ShardKeys, level: u8) {
    store(shard);
    shard.database.lsm.compact(Arc::new(PullDown(0, level)), 0).unwrap();
    shard.database.note_tables();
}

/// Overwrites a region of each table with zeros.
fn erase(shard: &ShardKeys, region: fn(&lsm_tree::Table) -> lsm_tree::table::BlockHandle) {
    for table in shard.database.tables().iter() {
        let file = fs::File::options().write(true).open(&*table.path).unwrap();
        file.write_all_at(&vec![0; region(table).size() as usize], *region(table).offset())
            .unwrap();
    }
}

/// Returns a shard whose last level has all keys but those from 100 to 199.
fn compacted(path: &Path) -> ShardKeys {
    let shard = shard_without_threads(path);
    set(&shard, 0..100, Some(&[1; 300]));
    set(&shard, 200..KEYS, Some(&[1; 300]));
    compact(&shard, 6);
    shard
}

#[test]
fn a_get_finds_the_newest_version_in_any_level() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let (mut model, mut random) = (BTreeMap::new(), fastrand::Rng::with_seed(1));
    for (round, level) in (0..).zip([0, 6, 0, 5, 0]) {
        for number in 1..KEYS {
            if random.bool() {
                let value = (random.u8(..4) > 0).then_some([round; 300]);
                set(&shard, number..number + 1, value.as_ref().map(|it| &it[..]));
                model.insert(number, value.map(lsm_tree::Slice::from));
            }
        }
        if level == 0 { store(&shard) } else { compact(&shard, level) }
    }
    for number in 0..=KEYS {
        assert_eq!(get(&shard, number).unwrap(), model.remove(&number).flatten(), "{number}");
    }
}

#[test]
fn the_filter_of_recent_ids_hides_no_row_and_spares_new_ids_the_latest_runs() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
    let database = Arc::new(Database::without_threads(dir.path(), TINY).unwrap());
    let shard = ShardKeys::new(Arc::clone(&database), ShardId(0));
    let mut machine = <StoreMachine>::new(Arc::clone(&database), shard.id, Arc::new(Commands));
    let (rows, mut model) = (machine.reserved_rows().unwrap(), BTreeMap::new());
    let key = |id: u16| [&[ID_ROWS][..], &id.to_be_bytes()].concat();
    let mut sealed = None;
    for round in 0..60_u8 {
        let mut change = || (key(random.u16(..4000)), (random.u8(..4) > 0).then(|| vec![round]));
        let changes = BTreeMap::from_iter(std::iter::repeat_with(&mut change).take(60));
        if round % 3 == 0 {
            // The state of another replica arrives like this.
            let item = |(key, value): (&Vec<u8>, &Option<Vec<u8>>)| {
                (Space::Reserved.key(key), value.as_deref().map(Into::into))
            };
            shard.write(changes.iter().map(item).collect()).unwrap();
        } else {
            let mut batch = Commit::new(LogIndex(1), Vec::new());
            rows_of_mut(&mut batch)
                .extend(changes.iter().map(|(key, it)| RowChange::new(key, it.as_deref())));
            machine.commit(&batch).unwrap();
        }
        model.extend(changes);
        for (key, value) in model.iter().skip(round.into()).step_by(7) {
            let mut found = None;
            rows.get(key, &mut |it| found = Some(it.to_vec())).unwrap();
            assert_eq!(found, *value, "round {round}");
        }
        sealed.into_iter().for_each(|it| database.store(it).unwrap());
        if round % 20 == 5 {
            database.update_list(|it| it.compact(Arc::new(PullDown(0, 6)), u64::MAX)).unwrap();
        }
        sealed = Some(database.seal());
    }
    let runs =
        |id: u16| database.recent_ids.narrow(shard.id, &id.to_be_bytes(), |it| it.level_0_runs());
    assert_eq!(database.tables().level_0_runs(), 14);
    assert!((4000..5000).filter_map(runs).filter(|runs| *runs <= 3).count() > 900);
}

#[test]
fn a_block_is_cached_at_its_second_read() {
    let dir = tempfile::tempdir().unwrap();
    let shard = compacted(dir.path());
    let [first, second, third] = [0, 1, 2].map(|number| {
        assert!(get(&shard, number).unwrap().is_some());
        shard.database.lsm.tree_config().cache.size()
    });
    assert!(second > first + u64::from(BLOCK_BYTES / 2) && third == second);
}

#[test]
fn filters_are_skipped_only_until_a_key_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let shard = compacted(dir.path());
    (0..HITS_WITHOUT_FILTER).for_each(|number| assert!(get(&shard, number).unwrap().is_some()));
    // The last part of the filter has not been read yet.
    erase(&shard, |table| table.regions.filter.unwrap());
    assert!(get(&shard, KEYS - 1).unwrap().is_some());
    assert_eq!(get(&shard, 150).unwrap(), None);
    assert!(get(&shard, KEYS - 1).unwrap_err().is_damage());
}

#[test]
fn the_top_of_an_index_of_long_keys_is_not_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let key = |byte| Space::Data.key(&[byte; KEY_BYTES_MAX]);
    shard.write((0..100).map(|byte| (key(byte), Some("value".into()))).collect()).unwrap();
    compact(&shard, 6);
    erase(&shard, |table| table.regions.tli);
    assert!(shard.get(&key(50)).unwrap().is_some());
}

#[test]
fn the_caches_do_not_hide_damage_from_a_check_of_the_files() {
    let regions: [fn(&lsm_tree::Table) -> _; 4] = [
        |table| blocks::all(table).unwrap().pop().unwrap().into_inner(),
        |table| table.regions.index.unwrap_or(table.regions.tli),
        |table| table.regions.filter.unwrap(),
        |table| table.regions.metadata,
    ];
    for (region, level) in regions.into_iter().flat_map(|it| [(it, 0), (it, 6)]) {
        let dir = tempfile::tempdir().unwrap();
        let shard = shard_without_threads(dir.path());
        set(&shard, 0..100, Some(&[1; 300]));
        if level == 0 {
            store(&shard)
        } else {
            compact(&shard, level)
        }
        (0..100).for_each(|number| assert!(get(&shard, number).unwrap().is_some()));
        check(&shard, &mut Cursor::default()).unwrap();
        erase(&shard, region);
        let version = shard.database.tables().version;
        match check(&shard, &mut Cursor::default()) {
            Ok(_) => assert!(shard.database.tables().version > version, "it was not replaced"),
            Err(error) => assert!(error.is_damage()),
        }
    }
}

#[test]
fn compressed_tables_are_read_and_never_written() {
    use lsm_tree::CompressionType;
    let dir = tempfile::tempdir().unwrap();
    // Earlier releases left the compression to these defaults.
    let old = lsm_tree::Config::new(dir.path(), Default::default(), Default::default())
        .index_block_partitioning_policy(lsm_tree::config::PinningPolicy::all(true))
        .filter_block_partitioning_policy(lsm_tree::config::PinningPolicy::all(true));
    let old = old.open().unwrap();
    for number in 0..500 {
        old.insert(keys::in_tree(ShardId(0), &numbered(number)), [7; 100], 0);
    }
    old.flush_active_memtable(0).and_then(|()| old.major_compact(u64::MAX, 0)).unwrap();
    drop(old);
    for compression in [CompressionType::Lz4, CompressionType::None] {
        let shard = shard_without_threads(dir.path());
        let (tables, all) =
            (shard.database.tables(), keys::range_in_tree(shard.id, &keys::contents()));
        assert!(tables.iter().all(|it| it.metadata.data_block_compression == compression));
        assert_eq!(shard.get(&numbered(300)).unwrap().unwrap(), [7; 100]);
        assert_eq!(shard.range(&keys::contents()).map(Result::unwrap).count(), 500);
        assert_eq!(tables.range(&all).map(Result::unwrap).count(), 500);
        check(&shard, &mut Cursor::default()).unwrap();
        shard.database.update_list(|lsm| lsm.major_compact(u64::MAX, u64::MAX)).unwrap();
    }
}

/// Finishes a check, and returns the bytes that it has read.
fn check(
    shard: &ShardKeys,
    cursor: &mut Cursor,
) -> Result<u64, coracle_shard::machine::durable::MachineError> {
    while ShardTables(shard.clone()).check(cursor)? {}
    cursor.seek(None);
    Ok(std::mem::take(&mut cursor.bytes))
}

fn flip(path: &Path, offset: u64) {
    let byte = fs::read(path).unwrap()[offset as usize] ^ 1;
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[byte], offset).unwrap();
}

#[test]
fn a_check_covers_a_table_to_its_last_byte_and_replaces_it_if_the_items_are_intact() {
    for from_end in (1..).step_by(19) {
        let dir = tempfile::tempdir().unwrap();
        let shard = shard_without_threads(dir.path());
        set(&shard, 0..3, Some(&[1; 30]));
        compact(&shard, 6);
        let only_table = || shard.database.tables().iter().next().cloned().unwrap();
        let table = only_table();
        let Some(offset) = fs::metadata(&*table.path).unwrap().len().checked_sub(from_end) else {
            break;
        };
        flip(&table.path, offset);
        match check(&shard, &mut Cursor::default()) {
            Err(error) => assert!(error.is_damage() && offset < *table.regions.metadata.offset()),
            Ok(_) => {
                assert_ne!(only_table().id(), table.id(), "{offset}");
                let values = only_table().iter().filter(|it| !it.as_ref().unwrap().is_tombstone());
                assert_eq!(values.count(), 3);
            }
        }
    }
}

#[test]
fn the_scrub_reads_a_shared_table_once_and_blames_only_the_damaged_shard() {
    let dir = tempfile::tempdir().unwrap();
    let first = shard_without_threads(dir.path());
    let second = ShardKeys::new(Arc::clone(&first.database), ShardId(first.id.0 + 1));
    [&first, &second].into_iter().for_each(|it| set(it, 0..100, Some(&[1; 300])));
    store(&first);
    let pass = || {
        let mut cursor = Cursor::default();
        cursor.shared = Some(BTreeMap::new());
        [&first, &second].map(|shard| check(shard, &mut cursor).ok())
    };
    let path = first.database.tables().iter().next().unwrap().path.clone();
    let bytes = fs::metadata(&*path).unwrap().len();
    assert_eq!(pass(), [Some(bytes), Some(0)]);
    flip(&path, bytes * 7 / 8);
    assert!(matches!(pass(), [Some(_), None]));
}

#[test]
fn a_check_takes_large_blocks_and_outlasts_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let (shard, mut cursor) = (shard_without_threads(dir.path()), Cursor::default());
    set(&shard, 0..3, Some(&vec![1; Cursor::STEP_BYTES + 1]));
    store(&shard);
    assert!(ShardTables(shard.clone()).check(&mut cursor).unwrap());
    assert_eq!(cursor.bytes / Cursor::STEP_BYTES as u64, 1);
    compact(&shard, 6);
    check(&shard, &mut cursor).unwrap();
    assert_eq!(check(&shard, &mut cursor).unwrap() / Cursor::STEP_BYTES as u64, 3);
}

#[test]
fn a_prefetch_requests_the_blocks_that_gets_need() {
    let dir = tempfile::tempdir().unwrap();
    let shard = compacted(dir.path());
    set(&shard, 1000..2000, Some(&[2; 300]));
    store(&shard);
    let numbers = [0, 150, 1500, 5000, KEYS];
    let keys = numbers.map(|number| keys::in_tree(shard.id, &numbered(number)));
    let prefetch = || shard.database.lookup.prefetch(&shard.database.tables(), keys.to_vec());
    assert!(prefetch() > 3, "the filters are not cached yet");
    assert_eq!(prefetch(), 3);
    numbers.repeat(2).into_iter().for_each(|number| drop(get(&shard, number)));
    assert_eq!(prefetch(), 0);
}

#[test]
fn the_prefetching_thread_caches_filters_and_leaves_damage_to_the_gets() {
    let dir = tempfile::tempdir().unwrap();
    drop(compacted(dir.path()));
    let shard = ShardKeys::new(Arc::new(Database::open(dir.path(), ROOMY).unwrap()), ShardId(0));
    let prefetch = |number| {
        shard.database.prefetch_in_background(vec![keys::in_tree(shard.id, &numbered(number))]);
        // The thread takes this batch only after it has finished the first.
        shard.database.prefetch_in_background(Vec::new());
    };
    prefetch(0);
    erase(&shard, |table| table.regions.filter.unwrap());
    prefetch(KEYS - 1);
    shard.database.check().unwrap();
    assert!(get(&shard, 0).unwrap().is_some());
    assert!(get(&shard, KEYS - 1).unwrap_err().is_damage());
}
