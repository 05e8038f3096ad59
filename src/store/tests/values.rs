//! Tests of the cache of values.

use super::*;
use crate::store::shard::ShardKeys;

fn get(shard: &ShardKeys, number: u32) -> Option<Vec<u8>> {
    shard.get(&numbered(number)).unwrap().map(|value| value.to_vec())
}

#[test]
fn a_value_that_is_read_twice_outlives_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    set(&shard, 0..2, Some(b"value"));
    store(&shard);
    for number in [0, 0, 1] {
        get(&shard, number);
    }
    shard.database.lsm.major_compact(u64::MAX, u64::MAX).unwrap();
    shard.database.note_tables();
    shard.database.tables().iter().for_each(|table| fs::write(&*table.path, "").unwrap());
    assert_eq!(get(&shard, 0).unwrap(), b"value");
    assert!(shard.get(&numbered(1)).is_err());
}

#[test]
fn a_cached_value_is_never_stale_or_from_another_shard() {
    let dir = tempfile::tempdir().unwrap();
    let first = shard_without_threads(dir.path());
    let second = ShardKeys::new(Arc::clone(&first.database), ShardId(1));
    set(&second, 0..1, Some(b"other"));
    store(&second);
    for value in [Some(&b"old"[..]), Some(b"new"), None, Some(b"last")] {
        set(&first, 0..1, value);
        assert_eq!(get(&first, 0).as_deref(), value);
        // Only the second flush takes the value out of the buffers.
        for _ in 0..2 {
            store(&first);
            assert_eq!([get(&first, 0).as_deref(), get(&first, 0).as_deref()], [value; 2]);
        }
        assert_eq!(get(&second, 0).unwrap(), b"other");
    }
    set(&first, 1..2, Some(b"buffered"));
    get(&first, 1);
    store(&first);
    first.drop_tables(&keys::contents()).unwrap();
    assert_eq!((get(&first, 0), get(&first, 1)), (None, None));
}

#[test]
fn a_key_that_is_read_and_written_takes_memory_once_and_stays_there_after_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let sizes = [b"1", b"2", b"3"].map(|value| {
        set(&shard, 0..100, Some(value));
        get(&shard, 0);
        shard.database.state().active_bytes
    });
    assert!(sizes[2] < sizes[1] + 100, "{sizes:?}");
    store(&shard);
    assert!(shard.is_in_memory(&numbered(7)));
    store(&shard);
    assert!(!shard.is_in_memory(&numbered(7)));
}
