//! Tests of the cache of values.

use super::*;
use crate::store::shard::ShardKeys;

fn get(shard: &ShardKeys, number: u32) -> Option<Vec<u8>> {
    shard.get(&numbered(number)).unwrap().map(|value| value.to_vec())
}

#[test]
fn a_cached_value_outlives_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    set(&shard, 0..2, Some(b"value"));
    store(&shard);
    get(&shard, 0);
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
        store(&first);
        assert_eq!(get(&first, 0).as_deref(), value);
        assert_eq!(get(&second, 0).unwrap(), b"other");
    }
    first.drop_tables(&keys::contents()).unwrap();
    assert_eq!(get(&first, 0), None);
}
