//! The directories of durable state machines, and how damaged ones are set aside.
//!
//! | in `DATA_DIR/state/` | meaning |
//! |---|---|
//! | `NAME/` | the files of one shard, or of all shards if they share a directory |
//! | `log-N/` | the commands that shard N keeps for readers (`log_files.rs`) |
//! | `events-N/` | the events of shard N, in the same format |
//! | `keys-N` | an empty file, which says that the created shard N may have keys in `store/` |
//! | `NAME.rebuild` | damage was found, and the next start sets the directory aside |
//! | `NAME.damaged/` | the files that were last set aside; they are never read |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, ScopedJoinHandle};
use std::{fmt, io, mem, panic};

use coracle_engine::ShardId;
use coracle_engine::durable::{DurableMachine, MachineError, MachineFiles};

use crate::limits::RECORD_CHECKS_AT_ONCE;

/// The directory, within a data directory, of the machines' files.
pub(crate) const STATE_DIR: &str = "state";

/// The directory, within [`STATE_DIR`], that stores and tables share.
pub(crate) const STORE_DIR: &str = "store";

/// The extension of a directory that was set aside.
const DAMAGED: &str = "damaged";

pub(super) type Opened = Result<Box<dyn DurableMachine>, MachineError>;

/// The application's function that opens a shard's machine in a directory.
type Open = Arc<dyn Fn(ShardId, &Path) -> Opened + Send + Sync>;

/// The files of a node's machines.
pub(super) struct Files {
    open: Open,
    /// Opens the other shards of a shared directory, which may be of other kinds.
    open_other: Open,
    /// `DATA_DIR/state`.
    root: PathBuf,
    shared_directory: Option<&'static str>,
    shards: u32,
    has_peers: bool,
    /// Whether a shard has tried to open the shared directory. Locked during that first attempt.
    is_tried: Arc<Mutex<bool>>,
}

impl Files {
    pub(super) fn new(
        open: Open,
        data_dir: &Path,
        shared_directory: Option<&'static str>,
        shards: u32,
        has_peers: bool,
    ) -> Self {
        let root = data_dir.join(STATE_DIR);
        let open_other = open.clone();
        Self {
            open,
            open_other,
            root,
            shared_directory,
            shards,
            has_peers,
            is_tried: Arc::default(),
        }
    }

    /// Shares the directory with the other `Files` that have this flag.
    pub(super) fn sharing(self, is_tried: Arc<Mutex<bool>>, open_other: Open) -> Self {
        Self { is_tried, open_other, ..self }
    }

    /// Records that a created shard uses the shared directory. Fails if the shard's state is in the
    /// other place, where it would seem to be lost.
    fn claim(&self, shard: ShardId) -> Result<(), MachineError> {
        let (own, keys) =
            (self.root.join(format!("shard-{}", shard.0)), keys_file(&self.root, shard));
        let exists = |path: &Path| path.try_exists().map_err(cannot("read", &self.root));
        let is_shared = self.shared_directory.is_some();
        if exists(if is_shared { &own } else { &keys })? {
            return Err(MachineError::failed(
                "its kind has changed between the store and files of its own: start this node with \
                 the previous program",
            ));
        }
        if is_shared && !shard.is_fixed() && !exists(&keys)? {
            let created = create(&self.root).and_then(|()| File::create(&keys));
            created.and_then(|_| sync_name(&keys)).map_err(cannot("create", &keys))?;
        }
        Ok(())
    }

    fn directory(&self, shard: ShardId) -> PathBuf {
        match self.shared_directory {
            Some(name) => self.root.join(name),
            None => self.root.join(format!("shard-{}", shard.0)),
        }
    }

    /// Opens a directory that no machine uses yet, and that can therefore be set aside.
    fn open_unused(&self, shard: ShardId, dir: &Path) -> Opened {
        create(&self.root).map_err(cannot("create", &self.root))?;
        if marker(dir).try_exists().map_err(cannot("read", &self.root))? {
            if self.has_peers {
                set_aside(dir, &"the damage was found before this start")?;
            }
            // Without peers, the files are the only copy. Any damage that remains is found again.
            let removed = fs::remove_file(marker(dir)).and_then(|()| sync_name(dir));
            removed.map_err(cannot("remove", &marker(dir)))?;
        }
        create(dir).map_err(cannot("create", dir))?;
        match self.open_and_check(shard, dir) {
            Err(error) if error.is_damage() && self.has_peers => {
                set_aside(dir, &error)?;
                create(dir).map_err(cannot("create", dir))?;
                (self.open)(shard, dir)
            }
            Err(error) if error.is_damage() => Err(only_copy(dir, &error)),
            opened => opened,
        }
    }

    /// Opens a machine. If its directory is shared, also reads the records of every shard, because
    /// damage that a later shard finds in them would take another start to repair.
    fn open_and_check(&self, shard: ShardId, dir: &Path) -> Opened {
        let machine = (self.open)(shard, dir)?;
        if self.shared_directory.is_some() && self.has_peers {
            self.check_records(dir)?;
        }
        Ok(machine)
    }

    /// Reads the records of all shards, on several threads because each mostly waits for the disk.
    fn check_records(&self, dir: &Path) -> Result<(), MachineError> {
        let check = |first| {
            let mut shards = (first..self.shards).step_by(RECORD_CHECKS_AT_ONCE).map(ShardId);
            shards.try_for_each(|shard| (self.open_other)(shard, dir)?.records().map(drop))
        };
        thread::scope(|scope| {
            let start = |first| thread::Builder::new().spawn_scoped(scope, move || check(first));
            let firsts = (0..self.shards).take(RECORD_CHECKS_AT_ONCE);
            let threads = firsts.map(start).collect::<io::Result<Vec<_>>>()?;
            let mut results = threads.into_iter().map(ScopedJoinHandle::join);
            results.try_for_each(|result| result.unwrap_or_else(|it| panic::resume_unwind(it)))
        })
    }

    /// Opens a directory that other machines may use already.
    fn open_used(&self, shard: ShardId, dir: &Path) -> Opened {
        match (self.open)(shard, dir) {
            Err(error) if error.is_damage() && self.has_peers => {
                mark(dir).map_err(cannot("write", &marker(dir)))?;
                Err(MachineError::damaged(format!(
                    "the files in {} are damaged ({error}): start the node again to rebuild them \
                     from the other replicas",
                    dir.display()
                )))
            }
            Err(error) if error.is_damage() => Err(only_copy(dir, &error)),
            opened => opened,
        }
    }
}

impl MachineFiles for Files {
    fn open(&self, shard: ShardId) -> Opened {
        self.claim(shard)?;
        let dir = self.directory(shard);
        if self.shared_directory.is_none() {
            return self.open_unused(shard, &dir);
        }
        let mut is_tried = self.is_tried.lock().unwrap_or_else(PoisonError::into_inner);
        if !mem::replace(&mut *is_tried, true) {
            return self.open_unused(shard, &dir);
        }
        drop(is_tried);
        self.open_used(shard, &dir)
    }

    fn mark_damaged(&self, shard: ShardId) {
        let dir = self.directory(shard);
        if let Err(error) = mark(&dir) {
            tracing::error!(
                "cannot record that the files in {} are damaged: {error}; to rebuild them from the \
                 other replicas, stop the node and move that directory away",
                dir.display()
            );
        }
    }
}

/// Removes all files of `shards` from `data_dir`, durably.
pub(super) fn remove_shards(data_dir: &Path, shards: Vec<ShardId>) -> io::Result<()> {
    let root = data_dir.join(STATE_DIR);
    if !root.try_exists()? {
        return Ok(());
    }
    for shard in shards {
        let dir = root.join(format!("shard-{}", shard.0));
        // Rename the directory first, so that a crash leaves no partial state under its name.
        let aside = dir.with_added_extension(DAMAGED);
        unless_missing(fs::remove_dir_all(&aside))?;
        unless_missing(fs::rename(&dir, &aside))?;
        let [log, events] = ["log", "events"].map(|name| root.join(format!("{name}-{}", shard.0)));
        for dir in [aside, log, events] {
            unless_missing(fs::remove_dir_all(dir))?;
        }
        unless_missing(fs::remove_file(marker(&dir)))?;
        unless_missing(fs::remove_file(keys_file(&root, shard)))?;
    }
    File::open(root)?.sync_all()
}

/// Returns the shards that have files of their own in `data_dir`, and whether each has a log.
pub(crate) fn shards_with_files(data_dir: &Path) -> BTreeMap<ShardId, bool> {
    let shard_of = |entry: fs::DirEntry| {
        let path = entry.path();
        let (name, id) = path.file_stem()?.to_str()?.split_once('-')?;
        Some((ShardId(id.parse().ok()?), name == "log"))
    };
    let entries = fs::read_dir(data_dir.join(STATE_DIR)).into_iter().flatten().flatten();
    let mut shards = BTreeMap::new();
    entries.filter_map(shard_of).for_each(|(id, is_log)| *shards.entry(id).or_default() |= is_log);
    shards
}

/// Returns false if the created `shard` is known to have no keys in the store of `data_dir`.
pub(crate) fn is_in_store(data_dir: &Path, shard: ShardId) -> bool {
    keys_file(&data_dir.join(STATE_DIR), shard).try_exists().unwrap_or(true)
}

fn keys_file(root: &Path, shard: ShardId) -> PathBuf {
    root.join(format!("keys-{}", shard.0))
}

fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    removed
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Copies the machines' files from the data directory of a stopped node to a new one, durably.
/// Leaves out those that were set aside.
pub(crate) fn copy_state(from: &Path, to: &Path) -> io::Result<()> {
    let is_current = |path: &Path| path.extension().is_none_or(|extension| extension != DAMAGED);
    copy(&from.join(STATE_DIR), &to.join(STATE_DIR), is_current)?;
    sync_name(&to.join(STATE_DIR))
}

/// Copies a file, or a directory with those of its direct entries that are `wanted`.
fn copy(from: &Path, to: &Path, wanted: fn(&Path) -> bool) -> io::Result<()> {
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

fn marker(dir: &Path) -> PathBuf {
    dir.with_added_extension("rebuild")
}

fn mark(dir: &Path) -> io::Result<()> {
    File::create(marker(dir))?.sync_all()?;
    sync_name(dir)
}

/// Renames `dir` to `NAME.damaged`, in place of any older one.
fn set_aside(dir: &Path, cause: &dyn fmt::Display) -> Result<(), MachineError> {
    // A start that crashed may have renamed it already.
    if !dir.try_exists().map_err(cannot("read", dir))? {
        return Ok(());
    }
    let aside = dir.with_added_extension(DAMAGED);
    unless_missing(fs::remove_dir_all(&aside)).map_err(cannot("remove", &aside))?;
    fs::rename(dir, &aside).and_then(|()| sync_name(dir)).map_err(cannot("rename", dir))?;
    tracing::error!(
        "the files in {} are damaged ({cause}), and will be rebuilt from the other replicas; they \
         were moved to {}, which can be deleted after the rebuild",
        dir.display(),
        aside.display()
    );
    Ok(())
}

/// Creates `dir` unless it exists, and makes its name durable.
pub(super) fn create(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    sync_name(dir)
}

/// Syncs the directory that contains `path`.
pub(super) fn sync_name(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

pub(super) fn cannot(what: &str, path: &Path) -> impl FnOnce(io::Error) -> MachineError {
    move |error| MachineError::failed(format!("cannot {what} {}: {error}", path.display()))
}

fn only_copy(dir: &Path, error: &MachineError) -> MachineError {
    MachineError::damaged(format!(
        "the files in {} are damaged ({error}), and the cluster has no other member to rebuild \
         them from: repair them, or restore the whole data directory from a backup",
        dir.display()
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::{Bytes, BytesMut};
    use coracle_engine::Apply;
    use coracle_engine::durable::{Commit, DiskUse, StateView};
    use tempfile::{TempDir, tempdir};

    use super::*;

    struct Unused {
        has_bad_records: bool,
    }

    impl DurableMachine for Unused {
        fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
            match self.has_bad_records {
                true => Err(MachineError::damaged("wrong checksum")),
                false => Ok(Vec::new()),
            }
        }
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) -> Result<(), MachineError> {
            unreachable!()
        }
        fn commit(&mut self, _: &Commit) -> Result<(), MachineError> {
            unreachable!()
        }
        fn query(&self, _: &Bytes, _: &mut BytesMut) -> Result<(), MachineError> {
            unreachable!()
        }
        fn flush(&mut self) -> Result<(), MachineError> {
            unreachable!()
        }
        fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
            unreachable!()
        }
        fn clear(&mut self) -> Result<(), MachineError> {
            unreachable!()
        }
        fn load(&mut self, _: &[u8]) -> Result<(), MachineError> {
            unreachable!()
        }
        fn disk_use(&self) -> DiskUse {
            unreachable!()
        }
    }

    /// Returns files in which shard N is damaged if its directory has the file `bad-N`, and its
    /// records are if it has `bad-records-N`.
    fn files(dir: &TempDir, shared: Option<&'static str>, has_peers: bool) -> Files {
        let open = |shard: ShardId, dir: &Path| -> Opened {
            if dir.join(format!("bad-{}", shard.0)).exists() {
                return Err(MachineError::damaged("wrong checksum"));
            }
            fs::write(dir.join(format!("opened-{}", shard.0)), "")?;
            let has_bad_records = dir.join(format!("bad-records-{}", shard.0)).exists();
            Ok(Box::new(Unused { has_bad_records }))
        };
        Files::new(Arc::new(open), dir.path(), shared, 3, has_peers)
    }

    fn put(dir: &TempDir, file: &str) {
        let path = dir.path().join("state").join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    fn list(dir: &TempDir, name: &str) -> Vec<String> {
        let entries = fs::read_dir(dir.path().join("state").join(name)).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn damaged_and_marked_directories_are_set_aside() {
        let dir = tempdir().unwrap();
        put(&dir, "shard-0/bad-0");
        put(&dir, "shard-0.damaged/older");
        put(&dir, "shard-1/data");
        put(&dir, "shard-2/data");
        let files = files(&dir, None, true);
        files.mark_damaged(ShardId(1));
        assert!((0..3).all(|shard| files.open(ShardId(shard)).is_ok()));
        let all = ["shard-0", "shard-0.damaged", "shard-1", "shard-1.damaged", "shard-2"];
        assert_eq!(list(&dir, ""), all);
        assert_eq!(list(&dir, "shard-0.damaged"), ["bad-0"]);
        assert_eq!(list(&dir, "shard-1"), ["opened-1"]);
        assert_eq!(list(&dir, "shard-2"), ["data", "opened-2"]);
    }

    #[test]
    fn a_crash_after_the_rename_keeps_the_damaged_files() {
        let dir = tempdir().unwrap();
        put(&dir, "shard-0.damaged/data");
        put(&dir, "shard-0.rebuild");
        files(&dir, None, true).open(ShardId(0)).unwrap();
        assert_eq!(list(&dir, ""), ["shard-0", "shard-0.damaged"]);
        assert_eq!(list(&dir, "shard-0.damaged"), ["data"]);
    }

    #[test]
    fn the_only_copy_is_never_set_aside() {
        let dir = tempdir().unwrap();
        put(&dir, "shard-0/bad-0");
        put(&dir, "shard-1/data");
        let files = files(&dir, None, false);
        files.mark_damaged(ShardId(1));
        let error = files.open(ShardId(0)).err().unwrap().to_string();
        assert!(error.contains("wrong checksum") && error.contains("backup"), "{error}");
        files.open(ShardId(1)).unwrap();
        assert_eq!(list(&dir, ""), ["shard-0", "shard-1"]);
        assert_eq!(list(&dir, "shard-1"), ["data", "opened-1"]);
    }

    #[test]
    fn a_shared_directory_is_set_aside_once_and_never_while_it_is_in_use() {
        let dir = tempdir().unwrap();
        let first = files(&dir, Some("all"), true);
        first.open(ShardId(0)).unwrap();
        put(&dir, "all/bad-1");
        let error = first.open(ShardId(1)).err().unwrap().to_string();
        assert!(error.contains("start the node again"), "{error}");
        assert_eq!(list(&dir, ""), ["all", "all.rebuild"]);

        let second = &files(&dir, Some("all"), true);
        std::thread::scope(|scope| {
            for shard in 0..3 {
                scope.spawn(move || second.open(ShardId(shard)).unwrap());
            }
        });
        assert_eq!(list(&dir, "all"), ["opened-0", "opened-1", "opened-2"]);
        assert_eq!(list(&dir, "all.damaged"), ["bad-1", "opened-0", "opened-1", "opened-2"]);
    }

    #[test]
    fn damaged_records_of_any_shard_set_a_shared_directory_aside_before_its_first_use() {
        let dir = tempdir().unwrap();
        put(&dir, "all/bad-records-2");
        let files = files(&dir, Some("all"), true);
        assert!((0..3).all(|shard| files.open(ShardId(shard)).unwrap().records().is_ok()));
        assert_eq!(list(&dir, ""), ["all", "all.damaged"]);
    }
}
