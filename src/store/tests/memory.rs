//! Tests of the memory that the write buffers borrow from the caches.

use super::*;
use crate::store::limits::LOADING_TREE_TABLES_MIN;
use crate::store::shard::ShardKeys;
use crate::store::survey;

const VALUE: Option<&[u8]> = Some(&[7; 1 << 10]);

/// Returns a shard whose tree is being loaded.
fn loading(path: &Path) -> ShardKeys {
    let database = Database::without_threads(path, TINY).unwrap();
    let shard = ShardKeys::new(Arc::new(database), ShardId(0));
    shard.database.state().has_ample_room = true;
    let keys = (LOADING_TREE_TABLES_MIN * TINY.generation_bytes()) as u32 >> 10;
    until(|| {
        set(&shard, 0..keys, VALUE);
        store(&shard);
        shard.database.state().borrowed_bytes > 0
    });
    shard
}

#[test]
fn a_generation_grows_beyond_its_usual_size_until_the_tree_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let shard = loading(dir.path());
    let tree = &shard.database;
    set(&shard, 0..16, VALUE);
    assert!(tree.state().active_bytes > TINY.generation_bytes());
    assert!(!tree.is_full(&tree.state()));
    tree.get(b"beyond all tables").unwrap();
    assert!(!tree.plan(&tree.state()).has_reads);
    // A read counts only while it is recent.
    until(|| {
        tree.get(&keys::in_tree(shard.id, &numbered(0))).unwrap();
        set(&shard, 0..1, Some(&[]));
        tree.is_full(&tree.state())
    });
    assert_eq!(tree.state().borrowed_bytes, 0);
}

#[test]
fn a_generation_keeps_its_usual_size_if_room_has_run_short_since_the_last_flush() {
    let dir = tempfile::tempdir().unwrap();
    let shard = loading(dir.path());
    shard.database.state().has_ample_room = false;
    set(&shard, 0..16, VALUE);
    assert!(shard.database.is_full(&shard.database.state()));
}

#[test]
fn a_survey_does_not_fill_the_cache_with_its_samples() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    set(&shard, 0..1000, None);
    store(&shard);
    let (tables, cache) = (shard.database.tables(), &shard.database.lsm.tree_config().cache);
    let before = cache.size();
    assert!(survey::garbage_bytes(tables.iter().next().unwrap(), &tables, false).unwrap() > 0);
    assert_eq!(cache.size(), before);
}

#[test]
fn the_disk_reserve_covers_level_0_of_a_load() {
    let dir = tempfile::tempdir().unwrap();
    let tree = loading(dir.path()).database;
    let needed = tree.tables().level_bytes(0) + tree.generation_bytes() + limits::ROOM_MARGIN_BYTES;
    assert!(tree.disk_use().reserve_bytes >= needed);
}

#[test]
fn a_large_generation_may_grow_older_unless_room_is_short() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let ages = [(0, true), (3, true), (3, false)].map(|(size, has_ample_room)| {
        let mut state = shard.database.state();
        state.active_bytes = size * limits::GENERATION_BYTES_PER_AGE;
        state.has_ample_room = has_ample_room;
        state.age_max()
    });
    assert_eq!(ages, [1, 3, 1].map(|factor| factor * limits::GENERATION_AGE_MAX));
}
