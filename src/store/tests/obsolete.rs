//! Tests of the removal of obsolete tables.

use std::fs::File;
use std::path::PathBuf;

use super::*;
use crate::store::limits::FREED_PART_BYTES;
use crate::store::shard::ShardKeys;

/// Returns a shard with one table of three parts, and the path of that table.
fn shard_with_table(path: &Path) -> (ShardKeys, PathBuf) {
    let shard = shard_without_threads(path);
    shard.database.state().has_ample_room = true;
    set(&shard, 0..5, Some(&vec![7; FREED_PART_BYTES as usize / 2]));
    store(&shard);
    let table = shard.database.tables().iter().next().unwrap().path.to_path_buf();
    (shard, table)
}

fn compact(shard: &ShardKeys) {
    shard.database.lsm.major_compact(u64::MAX, u64::MAX).unwrap();
    shard.database.note_tables();
}

#[test]
fn an_obsolete_table_shrinks_in_parts_until_there_is_no_time_to_rest() {
    let dir = tempfile::tempdir().unwrap();
    let (shard, table) = shard_with_table(dir.path());
    let (file, mut sizes) = (File::open(&table).unwrap(), Vec::new());
    shard.database.obsolete.keep_during(|| {
        compact(&shard);
        shard.database.obsolete.remove_in_parts(|_| {
            sizes.push(file.metadata().unwrap().len());
            sizes.len() < 2
        });
        assert!(!table.exists());
    });
    assert_eq!(sizes, [2 * FREED_PART_BYTES, FREED_PART_BYTES]);
}

#[test]
fn an_obsolete_table_stays_whole_for_its_reader() {
    let dir = tempfile::tempdir().unwrap();
    let (shard, table) = shard_with_table(dir.path());
    let held = shard.database.tables();
    shard.database.obsolete.keep_during(|| {
        compact(&shard);
        shard.database.obsolete.remove_in_parts(|_| true);
    });
    let all = keys::range_in_tree(shard.id, &keys::contents());
    assert_eq!(held.items(&all).filter(Result::is_ok).count(), 5);
    drop(held);
    assert!(!table.exists());
}

#[test]
fn obsolete_tables_are_kept_only_with_ample_room_and_until_the_tree_stops() {
    for has_ample_room in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (shard, table) = shard_with_table(dir.path());
        shard.database.state().has_ample_room = has_ample_room;
        shard.database.obsolete.keep_during(|| {
            compact(&shard);
            assert_eq!(table.exists(), has_ample_room);
        });
        compact(&shard);
        assert_eq!(fs::read_dir(table.parent().unwrap()).unwrap().count(), 1);
    }
}

#[test]
fn obsolete_tables_are_removed_at_once_if_their_space_is_needed() {
    let dir = tempfile::tempdir().unwrap();
    let (shard, table) = shard_with_table(dir.path());
    shard.database.obsolete.keep_during(|| {
        compact(&shard);
        assert!(shard.database.make_room(0).unwrap() && table.exists());
        assert!(!shard.database.make_room(1 << 62).unwrap() && !table.exists());
    });
}
