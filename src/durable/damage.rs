//! Sets damaged directories aside, so that their shards are rebuilt from the other replicas.
//!
//! | file | meaning |
//! |---|---|
//! | `NAME.rebuild` | damage was found, and the directory is set aside before it is opened again; if shards share it, this lists those that found it |
//! | `NAME.damaged/` | the files that were last set aside; they are never read |

use std::fmt;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use coracle_shard::machine::durable::MachineError;

use super::files::{cannot, create, sync_name, unless_missing};

/// The extension of a directory that was set aside.
pub(crate) const DAMAGED: &str = "damaged";

/// Creates `dir` if necessary, and calls `open`. If the files are damaged and the node `can_rebuild`
/// them, it calls `open` with an empty directory instead. Nothing else may be using the files.
pub(crate) fn open<T>(
    dir: &Path,
    can_rebuild: impl Fn() -> bool,
    open: impl Fn() -> Result<T, MachineError>,
) -> Result<T, MachineError> {
    open_with(dir, can_rebuild, |cause| set_aside(dir, cause).map(|()| true), open)
}

/// Like [`open`], for files that shards share. If they are damaged, `copy` fills the empty directory
/// that it is given with what is intact, durably, and that takes their place.
///
/// `copy` must fail unless it keeps each shard that has no other replica. After a failure, the files
/// are left as they are if they `must_stay`, whose argument is true for a full disk.
#[cfg(feature = "store")]
pub(crate) fn open_shared<T>(
    dir: &Path,
    can_rebuild: impl Fn() -> bool,
    must_stay: impl Fn(bool) -> bool,
    copy: impl Fn(&Path) -> Result<(), MachineError>,
    open: impl Fn() -> Result<T, MachineError>,
) -> Result<T, MachineError> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    let aside = dir.with_added_extension(DAMAGED);
    let fill = || {
        unless_missing(fs::remove_dir_all(&aside)).and_then(|()| create(&aside))?;
        copy(&aside)
    };
    let replace = |cause: &dyn fmt::Display| {
        // A start that crashed may have set it aside already.
        if !dir.try_exists().map_err(cannot("read", dir))? {
            return Ok(true);
        }
        let keep = |why: &dyn fmt::Display| {
            coracle_wal::log_error!(
                "the damaged files in {} stay in place, because shards that this node must keep \
                 cannot be moved to new files: {why}",
                dir.display()
            );
            unless_missing(fs::remove_dir_all(&aside)).map_err(cannot("remove", &aside))?;
            Ok(false)
        };
        match fill() {
            Err(error) if must_stay(error.is_disk_full()) => return keep(&error),
            Err(error) if error.is_damage() || error.is_disk_full() => {
                coracle_wal::log_warn!(
                    "none of the shards in {} can be kept: {error}",
                    dir.display()
                );
                return set_aside(dir, cause).map(|()| true);
            }
            copied => copied?,
        }
        // After a crash, the mark would be taken for that of the copy.
        unmark(dir)?;
        match renameat_with(CWD, dir, CWD, &aside, RenameFlags::EXCHANGE) {
            Ok(()) => {}
            Err(error) if must_stay(false) => {
                return keep(&format_args!("directories cannot be swapped atomically: {error}"));
            }
            Err(_) => swap_in_steps(dir, &aside).map_err(cannot("rename", dir))?,
        }
        report(dir, &aside, cause);
        sync_name(dir).map(|()| true).map_err(cannot("rename", dir))
    };
    open_with(dir, can_rebuild, replace, open)
}

/// Swaps two directories. A crash may leave `dir` missing, and it is then rebuilt.
#[cfg(feature = "store")]
fn swap_in_steps(dir: &Path, other: &Path) -> std::io::Result<()> {
    let between = other.with_added_extension(DAMAGED);
    unless_missing(fs::remove_dir_all(&between))?;
    fs::rename(dir, &between)?;
    fs::rename(other, dir)?;
    fs::rename(between, other)
}

/// `replace` returns false if it has left the files in place.
fn open_with<T>(
    dir: &Path,
    can_rebuild: impl Fn() -> bool,
    replace: impl Fn(&dyn fmt::Display) -> Result<bool, MachineError>,
    open: impl Fn() -> Result<T, MachineError>,
) -> Result<T, MachineError> {
    dir.parent().map_or(Ok(()), |root| create(root).map_err(cannot("create", root)))?;
    if marker(dir).try_exists().map_err(cannot("read", dir))? {
        if can_rebuild() {
            replace(&"the damage was found while they were in use")?;
        }
        // Otherwise the files are the only copy. Any damage that remains is found again.
        unmark(dir)?;
    }
    create(dir).map_err(cannot("create", dir))?;
    match open() {
        Err(error) if error.is_damage() && can_rebuild() && replace(&error)? => {
            create(dir).map_err(cannot("create", dir))?;
            open()
        }
        Err(error) if error.is_damage() => Err(only_copy(dir, &error)),
        opened => opened,
    }
}

pub(super) fn marker(dir: &Path) -> PathBuf {
    dir.with_added_extension("rebuild")
}

pub(crate) fn unmark(dir: &Path) -> Result<(), MachineError> {
    let removed = unless_missing(fs::remove_file(marker(dir))).and_then(|()| sync_name(dir));
    removed.map_err(cannot("remove", &marker(dir)))
}

/// Records that the files in `dir` are damaged.
pub(crate) fn mark(dir: &Path) {
    append_to_marker(dir, "");
}

/// Like [`mark`], for shared files in which `shard` has found the damage.
#[cfg(feature = "store")]
pub(crate) fn mark_shard(dir: &Path, shard: coracle_base::ShardId) {
    if !marked(dir).contains(&shard) {
        append_to_marker(dir, &format!("{}\n", shard.0));
    }
}

pub(crate) fn is_marked(dir: &Path) -> bool {
    marker(dir).exists()
}

/// Returns the shards that were passed to [`mark_shard`].
#[cfg(feature = "store")]
pub(crate) fn marked(dir: &Path) -> Vec<coracle_base::ShardId> {
    let lines = fs::read_to_string(marker(dir)).unwrap_or_default();
    lines.lines().filter_map(|line| line.parse().ok().map(coracle_base::ShardId)).collect()
}

fn append_to_marker(dir: &Path, text: &str) {
    let file = File::options().create(true).append(true).open(marker(dir));
    let marked =
        file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    if let Err(error) = marked.and_then(|()| sync_name(dir)) {
        coracle_wal::log_error!(
            "cannot record that the files in {} are damaged: {error}; to rebuild them from the other \
             replicas, stop the node and move that directory away",
            dir.display()
        );
    }
}

/// Renames `dir` to `NAME.damaged`, in place of any older one.
pub(crate) fn set_aside(dir: &Path, cause: &dyn fmt::Display) -> Result<(), MachineError> {
    // A start that crashed may have renamed it already.
    if !dir.try_exists().map_err(cannot("read", dir))? {
        return Ok(());
    }
    let aside = dir.with_added_extension(DAMAGED);
    unless_missing(fs::remove_dir_all(&aside)).map_err(cannot("remove", &aside))?;
    fs::rename(dir, &aside).and_then(|()| sync_name(dir)).map_err(cannot("rename", dir))?;
    report(dir, &aside, cause);
    Ok(())
}

fn report(dir: &Path, aside: &Path, cause: &dyn fmt::Display) {
    coracle_wal::log_error!(
        "the files in {} are damaged ({cause}), and were moved to {}; delete that once any shards \
         that have lost their state are rebuilt from the other replicas",
        dir.display(),
        aside.display()
    );
}

fn only_copy(dir: &Path, error: &MachineError) -> MachineError {
    MachineError::damaged(format!(
        "the files in {} are damaged ({error}), and there is no other replica to rebuild \
         them from: repair them, or restore a backup",
        dir.display()
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tempfile::tempdir;

    use super::*;

    /// Opens `root/name`, which is damaged if it has the file `bad`.
    fn open(root: &Path, name: &str, has_peers: bool) -> Result<(), MachineError> {
        let dir = root.join(name);
        let check = || match dir.join("bad").exists() {
            true => Err(MachineError::damaged("wrong checksum")),
            false => Ok(fs::write(dir.join("opened"), "")?),
        };
        super::open(&dir, || has_peers, check)
    }

    fn put(root: &Path, files: &[&str]) {
        for path in files.iter().map(|file| root.join(file)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
    }

    fn list(root: &Path, name: &str) -> Vec<String> {
        let entries = fs::read_dir(root.join(name)).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn damaged_and_marked_directories_are_set_aside() {
        let dir = tempdir().unwrap();
        let root = dir.path();
        put(root, &["a/bad", "a.damaged/older", "b/data", "c/data"]);
        mark(&root.join("b"));
        ["a", "b", "c"].iter().for_each(|name| open(root, name, true).unwrap());
        assert_eq!(list(root, ""), ["a", "a.damaged", "b", "b.damaged", "c"]);
        assert_eq!(list(root, "a.damaged"), ["bad"]);
        assert_eq!(list(root, "b"), ["opened"]);
        assert_eq!(list(root, "c"), ["data", "opened"]);
    }

    #[test]
    fn a_crash_after_the_rename_keeps_the_damaged_files() {
        let dir = tempdir().unwrap();
        let root = dir.path();
        put(root, &["a.damaged/data", "a.rebuild"]);
        open(root, "a", true).unwrap();
        assert_eq!(list(root, ""), ["a", "a.damaged"]);
        assert_eq!(list(root, "a.damaged"), ["data"]);
    }

    #[test]
    fn the_only_copy_is_never_set_aside() {
        let dir = tempdir().unwrap();
        let root = dir.path();
        put(root, &["a/bad", "b/data"]);
        mark(&root.join("b"));
        let error = open(root, "a", false).unwrap_err().to_string();
        assert!(error.contains("wrong checksum") && error.contains("backup"), "{error}");
        open(root, "b", false).unwrap();
        assert_eq!(list(root, ""), ["a", "b"]);
        assert_eq!(list(root, "b"), ["data", "opened"]);
    }
}
