//! Tests of a tree on a disk that fails or misreports.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::*;
use crate::store::bulk::Bulk;
use crate::store::shard::ShardKeys;

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn files_in(dir: &Path) -> Files {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect()
}

fn failed_sync() -> lsm_tree::Result<()> {
    Err(io::Error::from_raw_os_error(libc::EIO).into())
}

fn keys_in(dir: &Path) -> Result<usize, StorageError> {
    let shard = ShardKeys::new(Arc::new(Database::without_threads(dir, ROOMY)?), ShardId(0));
    Ok(shard.database.tables().range(&([0].into()..[255].into())).map(Result::unwrap).count())
}

#[test]
fn a_flush_that_waits_behind_a_failed_update_writes_no_list() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let (tree, lists) = (&shard.database, files_in(dir.path()));
    set(&shard, 0..5, Some(b"value"));
    thread::scope(|scope| {
        let update = || {
            let flush = scope.spawn(|| assert!(tree.store(tree.seal()).is_err()));
            let is_written =
                || files_in(&dir.path().join("tables")).values().any(|it| !it.is_empty());
            while !is_written() && !flush.is_finished() {
                thread::yield_now();
            }
            failed_sync()
        };
        tree.gate.update(update).unwrap_err();
    });
    assert_eq!((files_in(dir.path()), tree.state().flushed), (lists, 0));
}

#[test]
fn a_running_compaction_writes_no_list_after_a_failed_sync() {
    // Tombstones bypass the filter, so their merge runs to its end.
    for value in [Some(&b"value"[..]), None] {
        let dir = tempfile::tempdir().unwrap();
        let shard = shard_without_threads(dir.path());
        set(&shard, 0..5, value);
        store(&shard);
        let (tree, lists) = (&shard.database, files_in(dir.path()));
        let compacted = tree.gate.update(|| {
            tree.gate.write(failed_sync).unwrap_err();
            tree.lsm.major_compact(u64::MAX, u64::MAX)
        });
        assert!(tree.error(compacted.unwrap_err()).to_string().contains("os error 5"));
        assert_eq!(files_in(dir.path()), lists);
    }
}

#[test]
fn no_table_is_written_or_removed_between_a_failed_sync_and_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let (shard, tables) = (shard_without_threads(dir.path()), dir.path().join("tables"));
    let (tree, mut before) = (&shard.database, Files::new());
    let load = || Bulk::write(tree, [Ok(("key".into(), "value".into()))].into_iter());
    tree.state().has_ample_room = true;
    set(&shard, 0..5, Some(b"value"));
    store(&shard);
    tree.obsolete.keep_during(|| {
        let view = tree.freeze(&([0].into()..[255].into()));
        for _ in 0..2 {
            tree.update_list(|lsm| lsm.major_compact(u64::MAX, u64::MAX)).unwrap();
        }
        let loaded = load().unwrap();
        before = files_in(&tables);
        tree.fail(tree.error(failed_sync().unwrap_err()));
        assert!(load().is_err() && shard.drop_tables(&keys::contents()).is_err());
        tree.obsolete.remove_in_parts(|_| true);
        tree.obsolete.remove_now();
        drop((view, loaded));
    });
    drop(shard);
    assert_eq!((files_in(&tables), 4), (before.clone(), before.len()));
    assert_eq!((keys_in(dir.path()).unwrap(), files_in(&tables).len()), (5, 1));
}

/// Returns a tree with one key in the list `v1`, whose update to two keys in `v2` has not finished.
fn unfinished(is_overwritten: bool) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    set(&shard, 0..1, Some(b"value"));
    store(&shard);
    let previous = fs::read(dir.path().join("v1")).unwrap();
    set(&shard, 1..2, Some(b"value"));
    store(&shard);
    fs::write(dir.path().join("v1"), previous).unwrap();
    if is_overwritten {
        fs::write(dir.path().join("current"), [&[2][..], &[0; 24]].concat()).unwrap();
    }
    dir
}

#[test]
fn a_start_repeats_an_unfinished_update_instead_of_its_sync() {
    let dir = unfinished(false);
    let old = fs::File::open(dir.path().join("current")).unwrap();
    assert_eq!(keys_in(dir.path()).unwrap(), 2);
    assert_eq!(old.metadata().unwrap().nlink(), 0);
}

#[test]
fn a_list_that_an_earlier_release_has_overwritten_is_recovered() {
    let (whole, truncated) = (unfinished(true), unfinished(true));
    fs::write(truncated.path().join("v2"), "").unwrap();
    for _start in 0..2 {
        assert_eq!([&whole, &truncated].map(|dir| keys_in(dir.path()).unwrap()), [2, 1]);
    }
}

#[test]
fn a_corrupt_list_is_not_taken_for_an_overwritten_one() {
    let dir = unfinished(false);
    let (path, files) = (dir.path().join("v2"), files_in(dir.path()));
    for at in 0..files[&path].len() {
        files.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
        let mut list = files[&path].clone();
        list[at] ^= 0x42;
        fs::write(&path, list).unwrap();
        // A few bytes have no meaning.
        assert!(keys_in(dir.path()).map_or_else(|it| it.is_damage(), |keys| keys == 2), "{at}");
        assert_eq!(files_in(&dir.path().join("tables")).len(), 2, "{at}");
    }
}

#[test]
fn a_file_system_that_reports_no_size_is_not_full() {
    assert_eq!(files::free_bytes(Path::new("/proc")).unwrap(), u64::MAX);
}
