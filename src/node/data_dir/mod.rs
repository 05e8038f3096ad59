//! A node's data directory: its identity, its lock and its layout.
//!
//! ```text
//! DIR/coracle.toml    whose data this is, and its format
//! DIR/cluster.toml    which cluster the node belongs to
//! DIR/members.toml    where the members of the cluster are reached, as last known
//! DIR/balancer.toml   the settings of the balancer, once it has been configured
//! DIR/catalog         the shards that were created at run time, if there can be any
//! DIR/kinds           what a later release of the application must keep
//! DIR/layers.toml     which layers the state machines of the fixed shards have
//! DIR/created-layers  the same for the replicas of created shards
//! DIR/last-start.toml the --member and --join flags of the last start
//! DIR/starts          the recent starts of the node, and the latest one of each peer
//! DIR/MOVING          present until all members have accepted a new address of this node
//! DIR/FENCED          if present, why the directory must not be used
//! DIR/*.copy          the second copies of these files
//! DIR/LOCK            locked by the process that uses the directory; lists its addresses
//! DIR/core-000/       log of core 0, and the position of its scrub
//! DIR/core-001/       ...
//! DIR/new-cores*/     present while the number of cores changes
//! ```
//!
//! The log is the authority on the directory's identity, because every segment carries the
//! directory's *incarnation*, a random number chosen when the directory is created. If
//! `coracle.toml` is damaged, missing or from another directory, it is restored from a source that
//! agrees with the log: its copy, or the seal of another file (`sealed.rs`).
//!
//! The directory is opened before any core runs, so blocking file operations are fine here.

pub(super) mod access;
pub(super) mod balancer_record;
pub(super) mod catalog_copy;
mod jobs;
pub(super) mod kind_record;
pub(super) mod lock_file;
pub(super) mod new_cores;
mod record_file;
pub(super) mod scrub_record;
pub(super) mod sealed;
pub(super) mod start_record;

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_base::CoreId;
use coracle_engine::transport::wire::{VERSION, VERSION_MIN};
use coracle_io::fork::LockedFile;
use coracle_io::private;
use coracle_wal::limits::BLOCK_BYTES;
use thiserror::Error;

use self::lock_file::Holder;
pub(crate) use self::lock_file::lock;
use self::sealed::{Found, Identity, Seal, Text};
use crate::durable::STATE_DIR;
use crate::node::config::Config;

/// The newest supported data directory format. Later formats are rejected. All formats have the same
/// layout, but logs and snapshots may contain data that older releases would misapply: format 2
/// needs peer protocol version 7, format 3 needs version 8, and so on.
pub const FORMAT: u32 = format_for(VERSION);

/// The oldest format in which a node runs, and that of a new directory. An older directory is raised
/// to it once the node has accepted its data.
pub(crate) const FORMAT_MIN: u32 = format_for(VERSION_MIN);

/// The format of Coracle 0.1.
const FIRST_FORMAT: u32 = 1;

/// Returns the format of a node that has committed this version of the peer protocol.
pub(crate) const fn format_for(committed: u8) -> u32 {
    committed as u32 - 5
}

pub(crate) const IDENTITY_FILE: &str = "coracle.toml";
pub(crate) const CLUSTER_FILE: &str = "cluster.toml";
pub(crate) const MEMBERS_FILE: &str = "members.toml";
pub(crate) const FENCE_FILE: &str = "FENCED";
pub(crate) const LOCK_FILE: &str = "LOCK";
/// Describes the recovery that has written the directory, until a node starts on it.
pub const RECOVERY_FILE: &str = "recovery.json";
pub(crate) const CORE_PREFIX: &str = "core-";

/// Maximum size of the identity file.
const IDENTITY_BYTES_MAX: u64 = 64 << 10;

/// Maximum number of segments to try when reading the log's ID.
const SEGMENTS_ASKED_MAX: usize = 64;

/// The reason that a data directory cannot be used. The directory was not modified.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// A file system operation failed.
    #[error("data directory {}: cannot {what}: {source}", path.display())]
    Io {
        /// File or directory.
        path: PathBuf,
        /// The operation that failed.
        what: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the directory's lock.
    #[error("data directory {} is in use by another process: stop that process \
        first", .0.display())]
    InUse(PathBuf),
    /// The directory's identity does not match the configuration.
    #[error(
        "data directory {} belongs to {what} {theirs}, not {ours}: use another directory, or start \
         with the settings it was created with", path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The setting that differs.
        what: &'static str,
        /// The value stored in the directory.
        theirs: String,
        /// The configured value.
        ours: String,
    },
    /// The directory was written by a newer version.
    #[error(
        "data directory {} has format {found}, but this version supports up to {FORMAT}: use the \
         newer version of Coracle that wrote it", path.display()
    )]
    Newer {
        /// The directory.
        path: PathBuf,
        /// The directory's format.
        found: u32,
    },
    /// The identity file is damaged.
    #[error(
        "{} is damaged ({reason}), and no other file identifies the owner of the data: restore it \
         from a backup of this node. If there is no backup and other nodes have the shards, start \
         this node with an empty directory", path.display()
    )]
    Damaged {
        /// The identity file.
        path: PathBuf,
        /// A description of the damage.
        reason: String,
    },
    /// The file that lists the cluster's members is unusable.
    #[error(
        "{} is damaged ({reason}): restore it from a backup of this node. If there is no backup, \
         remove the file and start the node with all current members in --member and the initial \
         voters in --voter (or with --join, if this node joined the cluster)", path.display()
    )]
    Members {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The log of a core is missing. Starting without it would lose acknowledged entries and
    /// granted votes.
    #[error(
        "{} is missing, although this node has run before: mount or restore it; without it, the \
         node would lose its votes and acknowledged writes", .0.display()
    )]
    CoreMissing(PathBuf),
    /// The directory is not empty but has no identity file.
    #[error(
        "data directory {} is not empty and has no {IDENTITY_FILE}: specify an empty directory, or \
         restore the file", .0.display()
    )]
    NotOurs(PathBuf),
}

/// Returns a function that wraps the I/O error of the operation `what` on `path`.
pub(crate) fn io_error(
    path: impl Into<PathBuf>,
    what: &'static str,
) -> impl FnOnce(io::Error) -> DataDirError {
    move |source| DataDirError::Io { path: path.into(), what, source }
}

/// An open, locked data directory. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    incarnation: u128,
    lock: LockedFile,
    /// Each unfinished [job](Self::run_job) holds a clone.
    jobs: Arc<()>,
}

impl DataDir {
    /// Creates or validates the data directory of `config`, and locks it.
    ///
    /// # Errors
    /// [`DataDirError`]. On error nothing is modified, except that missing directories and the lock
    /// file may have been created.
    pub fn open(config: &Config) -> Result<Self, DataDirError> {
        let dir = Self::open_as_stored(config)?;
        check_cores(&dir.path, &dir.identity, config)?;
        Ok(dir)
    }

    /// Like [`DataDir::open`], but accepts another number of cores if that number can be changed.
    /// Completes or discards a change that was interrupted.
    pub(super) fn open_as_stored(config: &Config) -> Result<Self, DataDirError> {
        let path = absolute_path(config);
        let fail = |what| io_error(path.clone(), what);
        fs::create_dir_all(&path).map_err(fail("create it"))?;
        let lock = lock(&path)?;
        coracle_io::directory::sync_parents(&path).map_err(fail("sync its parent directories"))?;
        let identity = match read_identity(&path)? {
            Some((identity, is_whole)) => {
                // Repair the files only if the directory belongs to this node.
                if !is_whole
                    && check(&path, &identity, config).is_ok()
                    && let Err(error) = write_identity(&path, &identity)
                {
                    coracle_wal::log_warn!(
                        "cannot repair {IDENTITY_FILE} or its copy yet: {error}"
                    );
                }
                identity
            }
            None => {
                let identity = new_identity(config).map_err(fail("generate random numbers"))?;
                for dir in core_dirs(&path, config) {
                    fs::create_dir_all(&dir).map_err(fail("create the directory of a core"))?;
                }
                // Write the identity last, so that its presence proves that the core directories
                // were created.
                write_identity(&path, &identity).map_err(fail("write its identity file"))?;
                identity
            }
        };
        let incarnation = verify(&path, &identity, config)?;
        make_private(&path);
        let mut dir = Self { path, identity, incarnation, lock, jobs: Arc::default() };
        dir.settle_cores()?;
        require_core_dirs(&dir.path, &dir.identity)?;
        if fs::remove_file(dir.path.join(RECOVERY_FILE)).is_ok() {
            let synced = File::open(&dir.path).and_then(|it| it.sync_all());
            synced.map_err(io_error(&dir.path, "sync it"))?;
        }
        Ok(dir)
    }

    /// Puts committed new cores in place, and removes those that are not committed.
    pub(super) fn settle_cores(&mut self) -> Result<(), DataDirError> {
        let settled = new_cores::settle(&self.path, &mut self.identity);
        settled.map_err(io_error(&self.path, "finish changing its number of cores"))
    }

    /// Records the addresses that the node listens on, for [`inspect`].
    pub(crate) fn record_addresses(&self, addresses: impl Iterator<Item = SocketAddr>) {
        lock_file::record_addresses(&self.lock.file, addresses);
    }

    /// Returns the directory of a core's log.
    pub fn core_dir(&self, core: CoreId) -> PathBuf {
        core_dir(&self.path, core)
    }

    /// Returns the directory's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory's identity.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the random number that uniquely identifies this data directory.
    pub fn incarnation(&self) -> u128 {
        self.incarnation
    }

    /// Returns the unique ID of a core's log.
    pub fn log_id(&self, core: CoreId) -> [u8; 16] {
        log_id(self.incarnation, core)
    }
}

/// Closes the entries of `dir` that an operator or an earlier release may have left open to other
/// users. The directory itself keeps its mode.
pub(super) fn make_private(dir: &Path) {
    let names = [
        STATE_DIR,
        LOCK_FILE,
        RECOVERY_FILE,
        catalog_copy::FILE,
        kind_record::created_layers::FILE,
        kind_record::commitments::FILE,
    ];
    let is_wanted = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(CORE_PREFIX) || names.contains(&name.trim_end_matches(".new"))
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for path in entries.map(|entry| entry.path()).filter(is_wanted) {
        // Some file systems have no modes, and a mount point may belong to another user.
        if let Err(error) = private::restrict(&path) {
            coracle_wal::log_warn!(
                "cannot change the mode of {}, so other users may read it: {error}",
                path.display()
            );
        }
    }
}

/// A data directory as [`DataDir::open`] would find or create it.
pub(super) struct Inspected {
    pub(super) path: PathBuf,
    pub(super) identity: Identity,
    pub(super) incarnation: u128,
    /// The process that uses the directory now, if any.
    pub(super) holder: Option<Holder>,
}

/// Runs the checks of [`DataDir::open`] without changing anything. The directory may be in use.
pub(super) fn inspect(config: &Config) -> Result<Inspected, DataDirError> {
    let path = absolute_path(config);
    let fail = |what| io_error(path.clone(), what);
    access::may_create_dir(&path).map_err(fail("create it"))?;
    let exists = path.is_dir();
    let holder = if exists { lock_file::holder(&path)? } else { None };
    let found = if exists { read_identity(&path)? } else { None };
    let is_new = found.is_none();
    let identity = match found {
        Some((identity, _)) => identity,
        None => {
            for dir in core_dirs(&path, config) {
                access::may_create_dir(&dir).map_err(fail("create the directory of a core"))?;
            }
            new_identity(config).map_err(fail("generate random numbers"))?
        }
    };
    let incarnation = verify(&path, &identity, config)?;
    if !is_new && new_cores::committed(&path).map_err(fail("list it"))?.is_none() {
        require_core_dirs(&path, &identity)?;
        if identity.cores != config.cores {
            let replaceable = new_cores::check_replaceable(&path, identity.cores);
            replaceable.map_err(fail("change its number of cores"))?;
        }
    }
    Ok(Inspected { path, identity, incarnation, holder })
}

/// Returns the data directory as an absolute path, since the program may change its working
/// directory later.
fn absolute_path(config: &Config) -> PathBuf {
    std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone())
}

/// Checks that the node of `config` may use the directory, and returns its incarnation number.
fn verify(path: &Path, identity: &Identity, config: &Config) -> Result<u128, DataDirError> {
    check(path, identity, config)?;
    if let Ok(reason) = fs::read_to_string(path.join(FENCE_FILE)) {
        let text = format!("{}. If that is wrong, delete the file {FENCE_FILE}", reason.trim());
        return Err(io_error(path, "use it")(io::Error::other(text)));
    }
    let damaged = |reason| DataDirError::Damaged { path: path.join(IDENTITY_FILE), reason };
    identity.number().map_err(damaged)
}

fn require_core_dirs(path: &Path, identity: &Identity) -> Result<(), DataDirError> {
    let missing =
        (0..identity.cores).map(|core| core_dir(path, CoreId(core))).find(|dir| !dir.is_dir());
    missing.map_or(Ok(()), |dir| Err(DataDirError::CoreMissing(dir)))
}

fn core_dirs(path: &Path, config: &Config) -> impl Iterator<Item = PathBuf> {
    (0..config.cores).map(|core| core_dir(path, CoreId(core)))
}

/// Returns the unique ID of a core's log in the directory with this incarnation number.
pub(super) fn log_id(incarnation: u128, core: CoreId) -> [u8; 16] {
    (incarnation ^ u128::from(core.0)).to_be_bytes()
}

pub(crate) fn core_dir(path: &Path, core: CoreId) -> PathBuf {
    path.join(format!("{CORE_PREFIX}{:03}", core.0))
}

/// Returns true if `path` is an empty directory. An interrupted first start leaves empty core
/// directories behind.
fn is_empty(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

/// Reads the identity, and returns it with a flag that is false if the identity file or its copy
/// needs repair. Returns `None` for an empty directory.
pub(crate) fn read_identity(path: &Path) -> Result<Option<(Identity, bool)>, DataDirError> {
    let log = log_number(path);
    let agrees = |identity: &Identity| log.is_none_or(|log| identity.number() == Ok(log));
    let parse = |text: &Text| match parse_identity(&text.body)? {
        Ok(ours) if !agrees(&ours) => {
            Err(format!("it belongs to {}, but the log does not", ours.name()))
        }
        identity => Ok(identity),
    };
    let error = match sealed::read(path, IDENTITY_FILE, IDENTITY_BYTES_MAX, parse) {
        Ok(Some(Found { value: Ok(identity), whole, .. })) => return Ok(Some((identity, whole))),
        Ok(Some(Found { value: Err(found), .. })) => {
            return Err(DataDirError::Newer { path: path.to_owned(), found });
        }
        Ok(None) => None,
        Err(error) => Some(error),
    };
    let others = sealed::seals(path, &[CLUSTER_FILE, MEMBERS_FILE], u64::MAX - 1);
    if let Some(seal) = others.into_iter().find(|seal| agrees(&seal.owner)) {
        coracle_wal::log_warn!(
            "{} and its copy are missing, damaged or from another node, and will be rewritten: the \
             data belongs to {}",
            path.join(IDENTITY_FILE).display(),
            seal.owner.name()
        );
        return Ok(Some((seal.owner, false)));
    }
    // No file agrees with the log, so the log came from another directory. Accept the identity file
    // here; opening the log reports the mismatch.
    let any = |text: &Text| parse_identity(&text.body)?.map_err(|_| String::new());
    if let Ok(Some(found)) = sealed::read(path, IDENTITY_FILE, IDENTITY_BYTES_MAX, any) {
        return Ok(Some((found.value, true)));
    }
    match error {
        Some(error) => Err(error),
        None if has_strays(path)? => Err(DataDirError::NotOurs(path.to_owned())),
        None => Ok(None),
    }
}

/// Returns true if `path` contains anything that an interrupted first start would not have left.
fn has_strays(path: &Path) -> Result<bool, DataDirError> {
    let mut entries = fs::read_dir(path).map_err(io_error(path, "list it"))?.filter_map(Result::ok);
    let ours = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        name == LOCK_FILE
            || name == "lost+found" // the root of a file system of its own
            || name.to_string_lossy().starts_with(".tmp")
            || name.to_string_lossy().starts_with(CORE_PREFIX) && is_empty(&entry.path())
    };
    Ok(entries.any(|entry| !ours(&entry)))
}

/// Parses an identity file. The inner error is the format number if that is too new.
fn parse_identity(text: &str) -> Result<Result<Identity, u32>, String> {
    let identity = sealed::parse_toml::<Identity>(text, FORMAT)?;
    if let Ok(identity) = &identity {
        identity.number()?;
    }
    Ok(identity)
}

/// Returns the incarnation number recorded in the log of core 0, if a segment is readable.
fn log_number(path: &Path) -> Option<u128> {
    let entries = fs::read_dir(core_dir(path, CoreId(0))).ok()?.filter_map(Result::ok);
    let segments = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("seg-"));
    let log_id = |entry: fs::DirEntry| log_id_in(File::open(entry.path()).ok()?);
    segments.take(SEGMENTS_ASKED_MAX).find_map(log_id).map(u128::from_be_bytes)
}

/// Returns the log ID in the header of a segment, if the header is readable.
pub(super) fn log_id_in(mut segment: File) -> Option<[u8; 16]> {
    let mut block = vec![0; BLOCK_BYTES];
    io::Read::read_exact(&mut segment, &mut block).ok()?;
    coracle_wal::log_id_of(&block)
}

/// Returns the cluster name and node ID of another node's data directory, if it is readable.
pub(crate) fn owner(path: &Path) -> Option<(String, coracle_base::NodeId)> {
    if !path.join(IDENTITY_FILE).is_file() {
        return None;
    }
    let log = log_number(path);
    let parse = |text: &Text| match &text.seal {
        Some(seal) => Some(seal.owner.clone()),
        None => parse_identity(&text.body).ok()?.ok(),
    };
    let agreeing = |text: &Text| parse(text).filter(|it| log.is_none() || it.number().ok() == log);
    let peek = |name| sealed::peek(path, name, IDENTITY_BYTES_MAX, agreeing);
    let identity = [IDENTITY_FILE, CLUSTER_FILE, MEMBERS_FILE].into_iter().find_map(peek)?;
    Some((identity.cluster_id, coracle_base::NodeId(identity.node)))
}

fn new_identity(config: &Config) -> io::Result<Identity> {
    Ok(Identity {
        format: FORMAT_MIN,
        cluster_id: config.cluster_id.clone(),
        node: config.id.0,
        cores: config.cores,
        shards: config.shards,
        incarnation: format!("{:032x}", random_u128()?),
    })
}

/// Returns a random number that is unique in practice.
pub(crate) fn random_u128() -> io::Result<u128> {
    let mut bytes = [0; 16];
    io::Read::read_exact(&mut File::open("/dev/urandom")?, &mut bytes)?;
    Ok(u128::from_be_bytes(bytes))
}

pub(crate) fn write_identity(path: &Path, identity: &Identity) -> io::Result<()> {
    let comment = "# Whose data this is. Do not edit.\n";
    let seal = Seal { owner: identity.clone(), voters: None, cluster: None };
    sealed::write(path, IDENTITY_FILE, &seal, comment, identity)
}

fn check(path: &Path, identity: &Identity, config: &Config) -> Result<(), DataDirError> {
    let foreign = |what, theirs: &dyn ToString, ours: &dyn ToString| DataDirError::Foreign {
        path: path.to_owned(),
        what,
        theirs: theirs.to_string(),
        ours: ours.to_string(),
    };
    if identity.cluster_id != config.cluster_id {
        return Err(foreign("cluster", &identity.cluster_id, &config.cluster_id));
    }
    if identity.node != config.id.0 {
        return Err(foreign("node", &identity.node, &config.id));
    }
    // Older releases would not notice a change of the number of cores that was interrupted.
    if identity.format == FIRST_FORMAT {
        check_cores(path, identity, config)?;
    }
    if identity.shards != config.shards {
        return Err(foreign("a cluster whose shard count is", &identity.shards, &config.shards));
    }
    Ok(())
}

fn check_cores(path: &Path, identity: &Identity, config: &Config) -> Result<(), DataDirError> {
    if identity.cores == config.cores {
        return Ok(());
    }
    Err(DataDirError::Foreign {
        path: path.to_owned(),
        what: "a node whose core count is",
        theirs: identity.cores.to_string(),
        ours: config.cores.to_string(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::NodeId;

    use super::*;

    fn config(dir: &Path) -> Config {
        Config::new(NodeId(1), dir, vec!["1=a:1,a:100".parse().unwrap()])
    }

    fn refused(config: &Config) -> DataDirError {
        let foreseen = inspect(config).err().map(|error| error.to_string());
        let error = DataDir::open(config).unwrap_err();
        let is_in_use = matches!(error, DataDirError::InUse(_));
        assert_eq!(foreseen, (!is_in_use).then(|| error.to_string()));
        error
    }

    #[test]
    fn a_directory_is_made_once_and_recognised() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("deep/er");
        let first = DataDir::open(&config(&dir)).unwrap().log_id(CoreId(0));
        let second = DataDir::open(&config(&dir)).unwrap();
        assert_eq!(first, second.log_id(CoreId(0)));
        assert!(second.core_dir(CoreId(0)).is_dir());
    }

    #[test]
    fn a_child_that_is_starting_does_not_keep_the_lock() {
        let temp = tempfile::tempdir().unwrap();
        let held = DataDir::open(&config(temp.path())).unwrap();
        let _copy_in_child = held.lock.file.try_clone().unwrap();
        drop(held);
        DataDir::open(&config(temp.path())).unwrap();
    }

    #[test]
    fn what_does_not_belong_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let ours = config(temp.path());
        let held = DataDir::open(&ours).unwrap();
        assert!(matches!(refused(&ours), DataDirError::InUse(_)));
        drop(held);

        let other = |change: fn(&mut Config)| {
            let mut other = ours.clone();
            change(&mut other);
            let error = refused(&other);
            assert!(matches!(error, DataDirError::Foreign { .. }), "{error}");
        };
        other(|c| c.id = NodeId(2));
        other(|c| c.cluster_id = "other".into());
        other(|c| c.shards = 4);

        let (identity, copy) = files(temp.path());
        let text = by_hand(&fs::read_to_string(&identity).unwrap());
        // Only the first format fixes the number of cores.
        fs::write(&identity, text.replace("format = 4", "format = 1")).unwrap();
        other(|c| c.cores = 2);
        fs::write(&identity, text.replace("format = 4", "format = 99\nnew = 1")).unwrap();
        assert!(matches!(refused(&ours), DataDirError::Newer { found: 99, .. }));
        fs::write(&identity, "format = ").unwrap();
        fs::remove_file(&copy).unwrap();
        assert!(matches!(refused(&ours), DataDirError::Damaged { .. }));
        fs::remove_file(&identity).unwrap();
        fs::write(temp.path().join("letter.txt"), "mine").unwrap();
        assert!(matches!(refused(&ours), DataDirError::NotOurs(_)));
    }

    /// Returns the paths of the identity file and its copy.
    fn files(dir: &Path) -> (PathBuf, PathBuf) {
        (dir.join(IDENTITY_FILE), dir.join("coracle.copy"))
    }

    /// Removes the first line, as an operator does who follows the file's hint for manual edits.
    fn by_hand(text: &str) -> String {
        text.split_once('\n').unwrap().1.to_owned()
    }

    #[test]
    fn an_identity_file_is_mended_from_its_copy_whatever_became_of_it() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, other) = (temp.path().join("one"), temp.path().join("other"));
        let ours = config(&dir);
        let log_id = DataDir::open(&ours).unwrap().log_id(CoreId(0));
        DataDir::open(&config(&other)).unwrap();
        let (identity, copy) = files(&dir);
        let whole = fs::read(&identity).unwrap();
        assert_eq!(fs::read(&copy).unwrap(), whole);
        let assert_repaired = |what: &str| {
            let opened = DataDir::open(&ours).unwrap_or_else(|error| panic!("{what}: {error}"));
            assert_eq!(opened.log_id(CoreId(0)), log_id, "{what}");
        };
        for at in (0..whole.len()).step_by(23) {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(&identity, flipped).unwrap();
            assert_repaired(&format!("a bit of byte {at}"));
            fs::write(&identity, &whole[..at]).unwrap();
            assert_repaired(&format!("cut at {at}"));
            // A missing final newline does not count as damage.
            assert!(at + 1 == whole.len() || fs::read(&identity).unwrap() == whole, "{at}");
        }
        fs::write(&identity, &whole).unwrap();
        fs::write(&copy, "").unwrap();
        assert_repaired("an empty copy");
        assert_eq!(fs::read(&copy).unwrap(), whole);

        // The log decides which identity is correct. Fake a log by writing just the header block of
        // a segment.
        let mut block = vec![0; BLOCK_BYTES];
        block[4..16].copy_from_slice(b"\x01\0\0\0CORACLEW");
        block[16..32].copy_from_slice(&log_id);
        let checksum = crc32fast::hash(&block[4..]);
        block[..4].copy_from_slice(&checksum.to_le_bytes());
        fs::write(dir.join("core-000/seg-0000000000000001"), block).unwrap();
        fs::copy(files(&other).0, &identity).unwrap();
        assert_repaired("the file of another directory");
        assert_eq!(fs::read(&identity).unwrap(), whole);
    }

    #[test]
    fn files_of_older_versions_and_of_editors_are_read() {
        let temp = tempfile::tempdir().unwrap();
        let ours = config(temp.path());
        let log_id = DataDir::open(&ours).unwrap().log_id(CoreId(0));
        let (identity, copy) = files(temp.path());
        let sealed = fs::read_to_string(&identity).unwrap();
        for text in [by_hand(&sealed), sealed] {
            for text in [text.clone(), text.replace('\n', "\r\n"), format!("\u{feff}{text}\n\n")] {
                fs::write(&identity, text).unwrap();
                fs::remove_file(&copy).unwrap();
                assert_eq!(DataDir::open(&ours).unwrap().log_id(CoreId(0)), log_id);
                assert!(copy.is_file());
            }
        }
    }

    #[test]
    fn a_core_directory_that_is_gone_is_not_made_again() {
        let temp = tempfile::tempdir().unwrap();
        let core = DataDir::open(&config(temp.path())).unwrap().core_dir(CoreId(0));
        fs::remove_dir(&core).unwrap();
        assert!(
            matches!(refused(&config(temp.path())), DataDirError::CoreMissing(dir) if dir == core)
        );
        assert!(!core.exists());
    }

    #[test]
    fn a_first_start_that_was_cut_short_is_begun_again() {
        let temp = tempfile::tempdir().unwrap();
        let core = DataDir::open(&config(temp.path())).unwrap().core_dir(CoreId(0));
        let (identity, copy) = files(temp.path());
        let lose =
            || [&identity, &copy].into_iter().for_each(|file| fs::remove_file(file).unwrap());
        lose();
        DataDir::open(&config(temp.path())).unwrap();
        lose();
        fs::write(core.join("segment"), "data").unwrap();
        assert!(matches!(refused(&config(temp.path())), DataDirError::NotOurs(_)));
    }

    #[test]
    fn a_file_in_the_way_is_said() {
        let temp = tempfile::NamedTempFile::new().unwrap();
        assert!(matches!(refused(&config(temp.path())), DataDirError::Io { .. }));
    }
}
