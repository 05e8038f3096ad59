//! A node's data directory: whose it is, who uses it, and where each core's log lives in it.
//!
//! ```text
//! DIR/coracle.toml    whose data this is, and its format
//! DIR/cluster.toml    which cluster the node belongs to
//! DIR/members.toml    where the members of the cluster are reached, as last known
//! DIR/layers.toml     which layers the state machines of the shards have
//! DIR/last-start.toml the --member and --join flags of the last start
//! DIR/MOVING          present until all members have accepted a new address of this node
//! DIR/FENCED          if present, why the directory must not be used
//! DIR/*.copy          the second copies of these files
//! DIR/LOCK            locked by the process that uses the directory
//! DIR/core-000/       log of core 0
//! DIR/core-001/       ...
//! ```
//! Whose the data is, the log says for sure: each of its segments bears the number of the directory. So if
//! `coracle.toml` is damaged, missing or from elsewhere, its place is taken by whatever agrees with the log: its copy, or
//! the seal of another file (`sealed.rs`).
//!
//! Opened before any core runs, so blocking file operations are fine here.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use coracle_wal::limits::BLOCK_BYTES;
use serde::Deserialize;
use thiserror::Error;

use crate::sealed::{self, Identity, Seal, Text, Unusable};
use crate::uring::LOCKS_NEEDED;
use crate::{Config, CoreId};

/// The newest format of a data directory; a larger one is refused. Format 2 has the layout of format 1, but its logs and
/// snapshots may hold what only programs with version 7 of the peer protocol apply correctly.
pub const FORMAT: u32 = 2;

/// The format of a directory until all members of its cluster have been upgraded. Older releases can open it.
pub(crate) const REVERSIBLE_FORMAT: u32 = 1;

pub(crate) const IDENTITY_FILE: &str = "coracle.toml";
pub(crate) const CLUSTER_FILE: &str = "cluster.toml";
pub(crate) const MEMBERS_FILE: &str = "members.toml";
pub(crate) const FENCE_FILE: &str = "FENCED";
pub(crate) const LOCK_FILE: &str = "LOCK";
pub(crate) const CORE_PREFIX: &str = "core-";

/// Largest identity file that is read.
const IDENTITY_BYTES_MAX: u64 = 64 << 10;

/// Segments that are asked whose log it is, until one can be read.
const SEGMENTS_ASKED_MAX: usize = 64;

/// Why a data directory cannot be used. Nothing in it was changed.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// The system refused an operation.
    #[error("data directory {}: cannot {what}: {source}", path.display())]
    Io {
        /// File or directory.
        path: PathBuf,
        /// What was tried.
        what: &'static str,
        /// What the system said.
        source: io::Error,
    },
    /// Another process has it.
    #[error("data directory {} is in use by another process: stop that one first", .0.display())]
    InUse(PathBuf),
    /// It belongs to something else.
    #[error(
        "data directory {} belongs to {what} {theirs}, not {ours}: use another directory, or start \
         with the settings it was made with", path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// What differs.
        what: &'static str,
        /// What the directory says.
        theirs: String,
        /// What the configuration says.
        ours: String,
    },
    /// It was written by a newer version.
    #[error(
        "data directory {} has format {found}, this version knows up to {FORMAT}: use the newer \
         version of Coracle that wrote it", path.display()
    )]
    Newer {
        /// The directory.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// Its identity file cannot be read.
    #[error(
        "{} is damaged ({reason}), and so is all else that says whose data this is: restore it from a backup of this \
         node. Without one, if other nodes have its shards, start it with an empty directory", path.display()
    )]
    Damaged {
        /// The identity file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The file with the members of the cluster cannot be used.
    #[error(
        "{} is damaged ({reason}): restore it from a backup of this node; without one, remove it and start the node \
         with all present members in --member, and in --voter those who voted when the cluster was new (--join, if \
         this node joined it)", path.display()
    )]
    Members {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The log of a core is gone. Starting without it would forget entries that were acknowledged
    /// and votes that were given.
    #[error(
        "{} is missing, although this node has run before: mount or restore it; without it, the node \
         would forget what it has promised", .0.display()
    )]
    CoreMissing(PathBuf),
    /// There is data, but no identity file.
    #[error(
        "data directory {} is not empty and has no {IDENTITY_FILE}: name an empty directory, or \
         restore the file", .0.display()
    )]
    NotOurs(PathBuf),
}

/// An opened and locked data directory. The lock goes with this value.
#[derive(Debug)]
#[cfg_attr(not(feature = "internals"), deprecated = "internal to Coracle; see the upgrade notes")]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    incarnation: u128,
    _lock: crate::fork::CloseOnFork<File>,
}

impl DataDir {
    /// Creates or checks the directory of `config`, and locks it.
    ///
    /// # Errors
    /// [`DataDirError`]; nothing is changed then, except that missing directories and the lock file may
    /// be there.
    pub fn open(config: &Config) -> Result<Self, DataDirError> {
        // The program may change its working directory later.
        let path =
            std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
        let fail = |what| {
            let path = path.clone();
            move |source| DataDirError::Io { path, what, source }
        };
        fs::create_dir_all(&path).map_err(fail("create it"))?;
        let lock = crate::fork::CloseOnFork::new(lock(&path)?);
        let cores = (0..config.cores).map(|core| core_dir(&path, CoreId(core)));
        let identity = match read_identity(&path)? {
            Some((identity, is_whole)) => {
                // Not before it is known to be ours: the files of others stay as they are.
                if !is_whole
                    && check(&path, &identity, config).is_ok()
                    && let Err(error) = write_identity(&path, &identity)
                {
                    tracing::warn!("{IDENTITY_FILE} and its copy are not both whole yet: {error}");
                }
                identity
            }
            None => {
                let identity = new_identity(config).map_err(fail("draw random numbers"))?;
                for dir in cores.clone() {
                    fs::create_dir_all(&dir).map_err(fail("create the directory of a core"))?;
                }
                // Last: from then on, the cores' directories are known to have been there.
                write_identity(&path, &identity).map_err(fail("write its identity file"))?;
                identity
            }
        };
        check(&path, &identity, config)?;
        if let Ok(reason) = fs::read_to_string(path.join(FENCE_FILE)) {
            let text = format!("{}. If that is wrong, delete the file {FENCE_FILE}", reason.trim());
            return Err(fail("use it")(io::Error::other(text)));
        }
        let number = identity.number();
        let incarnation = number
            .map_err(|reason| DataDirError::Damaged { path: path.join(IDENTITY_FILE), reason })?;
        if let Some(missing) = cores.into_iter().find(|dir| !dir.is_dir()) {
            return Err(DataDirError::CoreMissing(missing));
        }
        Ok(Self { path, identity, incarnation, _lock: lock })
    }

    /// The directory of a core's log.
    pub fn core_dir(&self, core: CoreId) -> PathBuf {
        core_dir(&self.path, core)
    }

    /// Where it is.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whose it is.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// A random number that no other data directory has.
    pub fn incarnation(&self) -> u128 {
        self.incarnation
    }

    /// The identity of a core's log: no other log has it.
    pub fn log_id(&self, core: CoreId) -> [u8; 16] {
        (self.incarnation ^ u128::from(core.0)).to_be_bytes()
    }
}

pub(crate) fn core_dir(path: &Path, core: CoreId) -> PathBuf {
    path.join(format!("{CORE_PREFIX}{:03}", core.0))
}

/// Whether this is a directory with nothing in it, such as a first start leaves that was cut short.
fn is_empty(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

pub(crate) fn lock(path: &Path) -> Result<File, DataDirError> {
    let fail = |source| DataDirError::Io { path: path.to_owned(), what: "create its lock", source };
    let denied = |error| {
        let source = io::Error::other(format!("{error}: {LOCKS_NEEDED}"));
        DataDirError::Io { path: path.to_owned(), what: "lock it", source }
    };
    let file = File::create(path.join(LOCK_FILE)).map_err(fail)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::InUse(path.to_owned())),
        Err(TryLockError::Error(error)) => Err(denied(error)),
    }
}

/// Whose data this is, and whether the identity file and its copy both say so. `None` in an empty directory.
pub(crate) fn read_identity(path: &Path) -> Result<Option<(Identity, bool)>, DataDirError> {
    let log = log_number(path);
    let agrees = |identity: &Identity| log.is_none_or(|log| identity.number() == Ok(log));
    let parse = |text: &Text| {
        let identity = parse_identity(&text.body)?;
        match identity {
            Ok(ref ours) if !agrees(ours) => {
                Err(format!("it is that of {}, which the log is not", ours.name()))
            }
            identity => Ok(identity),
        }
    };
    let error = match sealed::read(path, IDENTITY_FILE, IDENTITY_BYTES_MAX, parse) {
        Ok(Some(sealed::Found { value: Ok(identity), whole, .. })) => {
            return Ok(Some((identity, whole)));
        }
        Ok(Some(sealed::Found { value: Err(found), .. })) => {
            return Err(DataDirError::Newer { path: path.to_owned(), found });
        }
        Ok(None) => None,
        Err(error) => Some(error),
    };
    let others = sealed::seals(path, &[CLUSTER_FILE, MEMBERS_FILE], u64::MAX - 1);
    if let Some(seal) = others.into_iter().find(|seal| agrees(&seal.owner)) {
        tracing::warn!(
            "{} and its copy are missing, damaged or not of this node, and are written anew: this is the data of {}",
            path.join(IDENTITY_FILE).display(),
            seal.owner.name()
        );
        return Ok(Some((seal.owner, false)));
    }
    // What all files say and the log does not: it came from elsewhere, and says so when it is opened.
    let any = |text: &Text| parse_identity(&text.body)?.map_err(|_| String::new());
    if let Ok(Some(found)) = sealed::read(path, IDENTITY_FILE, IDENTITY_BYTES_MAX, any) {
        return Ok(Some((found.value, true)));
    }
    match error {
        Some(Unusable::Io { path, source }) => {
            Err(DataDirError::Io { path, what: "read it", source })
        }
        Some(Unusable::Damaged { path, reason }) => Err(DataDirError::Damaged { path, reason }),
        None if has_strays(path)? => Err(DataDirError::NotOurs(path.to_owned())),
        None => Ok(None),
    }
}

/// Whether there is anything in `path` that a first start which was cut short does not leave.
fn has_strays(path: &Path) -> Result<bool, DataDirError> {
    let fail = |source| DataDirError::Io { path: path.to_owned(), what: "list it", source };
    let mut entries = fs::read_dir(path).map_err(fail)?.filter_map(Result::ok);
    let ours = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        name == LOCK_FILE
            || name == "lost+found" // the root of a file system of its own
            || name.to_string_lossy().starts_with(".tmp")
            || name.to_string_lossy().starts_with(CORE_PREFIX) && is_empty(&entry.path())
    };
    Ok(entries.any(|entry| !ours(&entry)))
}

/// The identity that a file holds, or its format if that is a newer one.
fn parse_identity(text: &str) -> Result<Result<Identity, u32>, String> {
    // The format comes first: a newer one may have keys that this version does not know.
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let describe = |error: toml::de::Error| error.message().to_owned();
    let Format { format } = toml::from_str(text).map_err(describe)?;
    if format > FORMAT {
        return Ok(Err(format));
    }
    let identity: Identity = toml::from_str(text).map_err(describe)?;
    identity.number()?;
    Ok(Ok(identity))
}

/// The number of the directory that the log of core 0 was written in, if there is a log that says it.
fn log_number(path: &Path) -> Option<u128> {
    let entries = fs::read_dir(core_dir(path, CoreId(0))).ok()?.filter_map(Result::ok);
    let segments = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("seg-"));
    let log_id = |entry: fs::DirEntry| {
        let mut block = vec![0; BLOCK_BYTES];
        io::Read::read_exact(&mut File::open(entry.path()).ok()?, &mut block).ok()?;
        coracle_wal::log_id_of(&block)
    };
    segments.take(SEGMENTS_ASKED_MAX).find_map(log_id).map(u128::from_be_bytes)
}

/// Cluster name and node of the data directory `path`, if it is one that can be read.
pub(crate) fn owner(path: &Path) -> Option<(String, crate::NodeId)> {
    if !path.join(IDENTITY_FILE).is_file() {
        return None;
    }
    let (identity, _) = read_identity(path).ok()??;
    Some((identity.cluster_id, crate::NodeId(identity.node)))
}

fn new_identity(config: &Config) -> io::Result<Identity> {
    Ok(Identity {
        format: REVERSIBLE_FORMAT,
        cluster_id: config.cluster_id.clone(),
        node: config.id.0,
        cores: config.cores,
        shards: config.shards,
        incarnation: format!("{:032x}", random_u128()?),
    })
}

/// A number that no other process draws.
pub(crate) fn random_u128() -> io::Result<u128> {
    let mut bytes = [0; 16];
    io::Read::read_exact(&mut File::open("/dev/urandom")?, &mut bytes)?;
    Ok(u128::from_be_bytes(bytes))
}

pub(crate) fn write_identity(path: &Path, identity: &Identity) -> io::Result<()> {
    let text = toml::to_string(identity).map_err(io::Error::other)?;
    let comment = "# Whose data this is. Do not edit.";
    let seal = Seal { owner: identity.clone(), voters: None, cluster: None };
    sealed::write(path, IDENTITY_FILE, &seal, &format!("{comment}\n{text}"))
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
    if identity.cores != config.cores {
        return Err(foreign("a node whose core count is", &identity.cores, &config.cores));
    }
    if identity.shards != config.shards {
        return Err(foreign("a cluster whose shard count is", &identity.shards, &config.shards));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::NodeId;

    fn config(dir: &Path) -> Config {
        Config::new(NodeId(1), dir, vec!["1=a:1,a:100".parse().unwrap()])
    }

    fn refused(config: &Config) -> DataDirError {
        DataDir::open(config).unwrap_err()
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
        other(|c| c.cores = 2);
        other(|c| c.shards = 4);

        let (identity, copy) = files(temp.path());
        let text = by_hand(&fs::read_to_string(&identity).unwrap());
        fs::write(&identity, text.replace("format = 1", "format = 3\nnew = 1")).unwrap();
        assert!(matches!(refused(&ours), DataDirError::Newer { found: 3, .. }));
        fs::write(&identity, "format = ").unwrap();
        fs::remove_file(&copy).unwrap();
        assert!(matches!(refused(&ours), DataDirError::Damaged { .. }));
        fs::remove_file(&identity).unwrap();
        fs::write(temp.path().join("letter.txt"), "mine").unwrap();
        assert!(matches!(refused(&ours), DataDirError::NotOurs(_)));
    }

    /// The identity file and its copy.
    fn files(dir: &Path) -> (PathBuf, PathBuf) {
        (dir.join(IDENTITY_FILE), dir.join("coracle.copy"))
    }

    /// A file as an operator leaves it who has followed the hint in it.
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
        let mended = |what: &str| {
            let opened = DataDir::open(&ours).unwrap_or_else(|error| panic!("{what}: {error}"));
            assert_eq!(opened.log_id(CoreId(0)), log_id, "{what}");
        };
        for at in (0..whole.len()).step_by(23) {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(&identity, flipped).unwrap();
            mended(&format!("a bit of byte {at}"));
            fs::write(&identity, &whole[..at]).unwrap();
            mended(&format!("cut at {at}"));
            // A missing line end is none.
            assert!(at + 1 == whole.len() || fs::read(&identity).unwrap() == whole, "{at}");
        }
        fs::write(&identity, &whole).unwrap();
        fs::write(&copy, "").unwrap();
        mended("an empty copy");
        assert_eq!(fs::read(&copy).unwrap(), whole);

        // The log knows whose it is. Here that is all of a segment that there is.
        let mut block = vec![0; BLOCK_BYTES];
        block[4..16].copy_from_slice(b"\x01\0\0\0CORACLEW");
        block[16..32].copy_from_slice(&log_id);
        let checksum = crc32fast::hash(&block[4..]);
        block[..4].copy_from_slice(&checksum.to_le_bytes());
        fs::write(dir.join("core-000/seg-0000000000000001"), block).unwrap();
        fs::copy(files(&other).0, &identity).unwrap();
        mended("the file of another directory");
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
