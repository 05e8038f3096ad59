//! The directories of durable state machines.
//!
//! | in `DATA_DIR/state/` | meaning |
//! |---|---|
//! | `shard-N/` | the files of shard N |
//! | `store/`, `store.N/` | the keys of the shards of core 0 and of core N |
//! | `log-N/` | the commands that shard N keeps for readers (`log_files.rs`) |
//! | `events-N/` | the events of shard N, in the same format |
//! | `keys-N` | an empty file, which says that the created shard N may have keys in the store |
//! | `keys-N.rebuild` | shard N is in the store, and has found damage in its feed; it counts as empty |
//! | `voters/` | see `voters.rs` |
//! | `NAME.rebuild`, `NAME.damaged/` | see `damage.rs` |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use coracle_base::ShardId;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::extended::ExtendedMachine;

use super::damage::{DAMAGED, marker};

/// The directory, within a data directory, of the machines' files.
pub(crate) const STATE_DIR: &str = "state";

pub(super) type Opened = Result<Box<dyn ExtendedMachine>, MachineError>;

/// Records that a created shard uses the store. Fails if the shard's state is in the other place, where
/// it would seem to be lost.
pub(super) fn claim(root: &Path, shard: ShardId, is_in_store: bool) -> Result<(), MachineError> {
    let (own, keys) = (directory(root, shard), keys_file(root, shard));
    let exists = |path: &Path| path.try_exists().map_err(cannot("read", root));
    if exists(if is_in_store { &own } else { &keys })? {
        return Err(MachineError::failed(
            "its kind has changed between the store and files of its own: start this node with the \
             previous program",
        ));
    }
    if is_in_store && !shard.is_fixed() && !exists(&keys)? {
        let created = create(root).and_then(|()| File::create(&keys));
        let synced = created.and_then(|_| sync_name(&keys));
        // The next call would take the file for durable.
        synced.inspect_err(|_| drop(fs::remove_file(&keys))).map_err(cannot("create", &keys))?;
    }
    Ok(())
}

/// Returns the directory of a shard that has files of its own.
pub(super) fn directory(root: &Path, shard: ShardId) -> PathBuf {
    root.join(format!("shard-{}", shard.0))
}

/// Removes all files of `shards` from `data_dir`, durably.
pub(super) fn remove_shards(data_dir: &Path, shards: &[ShardId]) -> io::Result<()> {
    let root = data_dir.join(STATE_DIR);
    if !root.try_exists()? {
        return Ok(());
    }
    let aside = |shard| directory(&root, shard).with_added_extension(DAMAGED);
    // Rename the directories first, so that a crash leaves no partial state under their names.
    let mut has_renamed = false;
    for &shard in shards {
        unless_missing(fs::remove_dir_all(aside(shard)))?;
        let renamed = fs::rename(directory(&root, shard), aside(shard));
        unless_missing(renamed.inspect(|()| has_renamed = true))?;
    }
    if has_renamed {
        File::open(&root)?.sync_all()?;
    }
    for &shard in shards {
        let [log, events] = ["log", "events"].map(|name| root.join(format!("{name}-{}", shard.0)));
        for dir in [aside(shard), log, events] {
            unless_missing(fs::remove_dir_all(dir))?;
        }
        unless_missing(fs::remove_file(marker(&directory(&root, shard))))?;
        unless_missing(fs::remove_file(marker(&keys_file(&root, shard))))?;
        unless_missing(fs::remove_file(keys_file(&root, shard)))?;
    }
    File::open(root)?.sync_all()
}

/// Returns the shards that have files of their own in `data_dir`, and whether each has a log.
pub(crate) fn shards_with_files(data_dir: &Path) -> io::Result<BTreeMap<ShardId, bool>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    let shard_of = |entry: fs::DirEntry| {
        let path = entry.path();
        let (name, id) = path.file_stem()?.to_str()?.split_once('-')?;
        Some((ShardId(id.parse().ok()?), name == "log"))
    };
    let mut shards = BTreeMap::new();
    let entries = match fs::read_dir(data_dir.join(STATE_DIR)) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(shards),
        entries => entries?,
    };
    for entry in entries {
        if let Some((id, is_log)) = shard_of(entry?) {
            *shards.entry(id).or_default() |= is_log;
        }
    }
    Ok(shards)
}

/// Returns false if the created `shard` is known to have no keys in the store of `data_dir`.
pub(crate) fn is_in_store(data_dir: &Path, shard: ShardId) -> bool {
    keys_file(&data_dir.join(STATE_DIR), shard).try_exists().unwrap_or(true)
}

pub(super) fn keys_file(root: &Path, shard: ShardId) -> PathBuf {
    root.join(format!("keys-{}", shard.0))
}

pub(crate) fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    coracle_io::directory::if_found(removed).map(drop)
}

/// Copies the machines' files from the data directory of a stopped node to a new one, durably.
/// Leaves out those that were set aside.
pub(crate) fn copy_state(from: &Path, to: &Path) -> io::Result<()> {
    let is_current = |path: &Path| path.extension().is_none_or(|extension| extension != DAMAGED);
    copy(&from.join(STATE_DIR), &to.join(STATE_DIR), is_current)?;
    sync_name(&to.join(STATE_DIR))
}

/// Copies a file, or a directory with those of its direct entries that are `wanted`.
pub(super) fn copy(from: &Path, to: &Path, wanted: fn(&Path) -> bool) -> io::Result<()> {
    let found = fs::metadata(from)?;
    if found.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            if wanted(&entry.path()) {
                copy(&entry.path(), &to.join(entry.file_name()), |_| true)?;
            }
        }
        fs::set_permissions(to, found.permissions())?;
    } else {
        fs::copy(from, to)?;
    }
    File::open(to)?.sync_all()
}

/// Creates `dir` unless it exists, and makes its name durable.
pub(super) fn create(dir: &Path) -> io::Result<()> {
    coracle_io::private::create_dir(dir)?;
    sync_name(dir)
}

/// Syncs the directory that contains `path`.
pub(crate) fn sync_name(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

pub(super) fn cannot(what: &str, path: &Path) -> impl FnOnce(io::Error) -> MachineError {
    move |error| in_context(what, path, error).into()
}

/// Adds the operation and the path to an error, and keeps its system code.
pub(super) fn in_context(what: &str, path: &Path, source: io::Error) -> io::Error {
    #[derive(Debug, thiserror::Error)]
    #[error("cannot {operation}: {source}")]
    struct Failed {
        operation: String,
        source: io::Error,
    }
    io::Error::new(
        source.kind(),
        Failed { operation: format!("{what} {}", path.display()), source },
    )
}
