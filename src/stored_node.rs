//! [`StoredNode`]: a node's data directory without the node, for tools that look at it or make another one of it.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_engine::identity::{ClusterIdentity, ClusterUuid, Phase};
use coracle_engine::members::{Knowledge, MemberRecord, MemberTable};
use coracle_engine::{CoreId, NodeId};
use thiserror::Error;

use crate::data_dir::{
    CORE_PREFIX, DataDirError, IDENTITY_FILE, LOCK_FILE, core_dir, lock, random_u128,
    read_identity, write_identity,
};
use crate::members::stored as members;
use crate::sealed::Identity;

/// How long the last writes of a process that was killed are waited for.
const WRITES_PATIENCE: Duration = Duration::from_secs(10);
const WRITES_PAUSE: Duration = Duration::from_millis(20);

/// Directories that are named to somebody who has named the one above them.
const NAMED_MAX: usize = 8;

/// Why a path is no data directory that can be read.
#[derive(Debug, Error)]
pub enum StoredNodeError {
    /// There is nothing.
    #[error("{} does not exist", .0.display())]
    NotThere(PathBuf),
    /// It is a file.
    #[error("{} is a file: name the data directory of a node (serve --data-dir)", .0.display())]
    File(PathBuf),
    /// It has no data.
    #[error("{} is empty: no node has stored anything there yet", .0.display())]
    Empty(PathBuf),
    /// It is the directory of a core.
    #[error(
        "{} is the directory of one core: name the data directory that it is in", .0.display()
    )]
    Core(PathBuf),
    /// It has data directories in it.
    #[error(
        "{} is no data directory of a node, but has some in it: {}", path.display(), found.join(", ")
    )]
    Above {
        /// The path.
        path: PathBuf,
        /// Names of some of them.
        found: Vec<String>,
    },
    /// It is something else.
    #[error("{} is no data directory of a node: it has no {IDENTITY_FILE}", .0.display())]
    NotOurs(PathBuf),
    /// Its files can't be used.
    #[error(transparent)]
    Unusable(#[from] DataDirError),
}

/// What a data directory says of its node.
#[derive(Clone, Debug)]
pub struct StoredNode {
    path: PathBuf,
    identity: Identity,
    incarnation: u128,
    knowledge: Knowledge,
}

impl StoredNode {
    /// Reads the directory `path`, and changes nothing. The node may run. Blocking.
    ///
    /// # Errors
    /// [`StoredNodeError`] with the reason.
    pub fn read(path: &Path) -> Result<Self, StoredNodeError> {
        let fail = |path: PathBuf, source| DataDirError::Io { path, what: "read it", source };
        match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(StoredNodeError::NotThere(path.to_owned()));
            }
            Err(error) => return Err(fail(path.to_owned(), error).into()),
            Ok(found) if !found.is_dir() => return Err(StoredNodeError::File(path.to_owned())),
            Ok(_) => {}
        }
        let identity = match read_identity(path) {
            Ok(Some((identity, _))) => identity,
            Ok(None) | Err(DataDirError::NotOurs(_)) => return Err(no_identity(path)),
            Err(error) => return Err(error.into()),
        };
        let file = path.join(IDENTITY_FILE);
        let damaged = |reason: String| DataDirError::Damaged { path: file.clone(), reason };
        let incarnation = u128::from_str_radix(&identity.incarnation, 16)
            .map_err(|error| damaged(format!("incarnation: {error}")))?;
        let in_range = |count: u64, max: u64| (1..=max).contains(&count);
        if !in_range(identity.cores.into(), crate::limits::CORES_MAX.into())
            || !in_range(identity.shards.into(), crate::limits::SHARDS_MAX.into())
        {
            return Err(damaged("its numbers of cores and shards can't be".to_owned()).into());
        }
        let knowledge = members::read(path, &identity)?.unwrap_or_default();
        Ok(Self { path: path.to_owned(), identity, incarnation, knowledge })
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Version of the directory's layout.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.identity.format
    }

    /// The name of the cluster.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.identity.cluster_id
    }

    /// The cluster that the node belongs to. `None` if it has found none, or if only a version that knows no identities has
    /// run on this directory.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterIdentity> {
        self.knowledge.identity
    }

    /// The node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.identity.node)
    }

    /// Its cores.
    #[must_use]
    pub fn cores(&self) -> u16 {
        self.identity.cores
    }

    /// Shards of the cluster.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.identity.shards
    }

    /// The members of the cluster and those that were removed, as the node heard last.
    #[must_use]
    pub fn book(&self) -> &MemberTable {
        &self.knowledge.book
    }

    /// The voters of every shard before its first entry.
    #[must_use]
    pub fn first_voters(&self) -> &[NodeId] {
        &self.knowledge.voters
    }

    /// The directory of a core's log.
    #[must_use]
    pub fn core_dir(&self, core: CoreId) -> PathBuf {
        core_dir(&self.path, core)
    }

    /// The identity of a core's log.
    #[must_use]
    pub fn log_id(&self, core: CoreId) -> [u8; 16] {
        (self.incarnation ^ u128::from(core.0)).to_be_bytes()
    }

    /// Keeps nodes from using the directory as long as the result lives. Waits for the last writes of one that was killed.
    /// Blocking.
    ///
    /// # Errors
    /// [`DataDirError::InUse`] if a node runs there.
    pub fn lock(&self) -> Result<StoredNodeLock, DataDirError> {
        let fail = |source| DataDirError::Io { path: self.path.clone(), what: "lock it", source };
        let in_use = || DataDirError::InUse(self.path.clone());
        let own = match File::open(self.path.join(LOCK_FILE)) {
            Ok(file) => match file.try_lock() {
                Ok(()) => file,
                Err(TryLockError::WouldBlock) => return Err(in_use()),
                Err(TryLockError::Error(source)) => return Err(fail(source)),
            },
            // A copy that was made without it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => lock(&self.path)?,
            Err(error) => return Err(fail(error)),
        };
        let mut files = vec![own];
        let began = Instant::now();
        for core in (0..self.cores()).map(CoreId) {
            let dir = self.core_dir(core);
            let opened = File::open(&dir);
            let file = opened.map_err(|_| DataDirError::CoreMissing(dir))?;
            loop {
                match file.try_lock() {
                    Ok(()) => break,
                    Err(TryLockError::WouldBlock) if began.elapsed() < WRITES_PATIENCE => {
                        std::thread::sleep(WRITES_PAUSE);
                    }
                    Err(TryLockError::WouldBlock) => return Err(in_use()),
                    Err(TryLockError::Error(source)) => return Err(fail(source)),
                }
            }
            files.push(file);
        }
        Ok(StoredNodeLock { _files: files })
    }

    /// Begins a data directory of the same node in the empty directory `path`: alone in the new cluster `cluster`, whose name
    /// is the old one. All other nodes that it knows count as removed there. Blocking.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn begin_successor(
        &self,
        path: &Path,
        cluster: ClusterUuid,
    ) -> Result<Successor, DataDirError> {
        let fail = |what| move |source| DataDirError::Io { path: path.to_owned(), what, source };
        let incarnation = random_u128().map_err(fail("draw random numbers"))?;
        let identity =
            Identity { incarnation: format!("{incarnation:032x}"), ..self.identity.clone() };
        let mut book = self.book().clone();
        let others: Vec<MemberRecord> =
            book.members().filter(|record| record.id != self.node()).cloned().collect();
        for record in others {
            // A flaw or a full book is no matter: it was in there before.
            let _ = book.put(MemberRecord { removed: true, ..record });
        }
        let own = ClusterIdentity { uuid: cluster, phase: Phase::Formed, settled: true };
        let voters = self.knowledge.voters.clone();
        let knowledge = Knowledge { identity: Some(own), voters, join: None, book };
        let node = Self { path: path.to_owned(), identity, incarnation, knowledge };
        for core in (0..self.cores()).map(CoreId) {
            fs::create_dir(node.core_dir(core))
                .map_err(fail("create the directory of a core in it"))?;
        }
        Ok(Successor { node, model: self.path.clone() })
    }
}

/// The number of a cluster that is founded now.
///
/// # Errors
/// The system gives no random numbers.
pub fn random_cluster_uuid() -> io::Result<ClusterUuid> {
    random_u128().map(ClusterUuid::from_random)
}

/// Why there is no identity file in the directory `path`.
fn no_identity(path: &Path) -> StoredNodeError {
    let entries = fs::read_dir(path).into_iter().flatten().filter_map(Result::ok);
    let (mut is_empty, mut found, mut is_core) = (true, Vec::new(), false);
    for entry in entries {
        let name = entry.file_name().to_string_lossy().into_owned();
        let ours = name == LOCK_FILE || name == "lost+found" || name.starts_with(".tmp");
        is_empty &= ours;
        is_core |= name.starts_with("seg-") || name.starts_with("tail-");
        if found.len() < NAMED_MAX && entry.path().join(IDENTITY_FILE).is_file() {
            found.push(name);
        }
    }
    let in_node = path.file_name().is_some_and(|it| it.to_string_lossy().starts_with(CORE_PREFIX));
    let path = path.to_owned();
    if !found.is_empty() {
        found.sort();
        StoredNodeError::Above { path, found }
    } else if is_core || (in_node && is_empty) {
        StoredNodeError::Core(path)
    } else if is_empty {
        StoredNodeError::Empty(path)
    } else {
        StoredNodeError::NotOurs(path)
    }
}

/// Keeps nodes away from a data directory until it is dropped.
#[derive(Debug)]
pub struct StoredNodeLock {
    _files: Vec<File>,
}

/// A data directory that is being made: see [`StoredNode::begin_successor`]. No node starts on it before it is finished.
#[derive(Debug)]
pub struct Successor {
    node: StoredNode,
    /// Whose owner the files get.
    model: PathBuf,
}

impl Successor {
    /// What it will say.
    #[must_use]
    pub fn node(&self) -> &StoredNode {
        &self.node
    }

    /// Writes what makes it a data directory, once the cores' directories are whole and durable. Blocking.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn finish(self) -> Result<StoredNode, DataDirError> {
        let path = &self.node.path;
        let fail = |what| move |source| DataDirError::Io { path: path.clone(), what, source };
        members::write(path, &self.node.identity, &self.node.knowledge)?;
        crate::layer_record::copy(&self.model, path, &self.node.identity)?;
        write_identity(path, &self.node.identity).map_err(fail("write its identity file"))?;
        like(path, &self.model).map_err(fail("give its files to the owner of the old ones"))?;
        Ok(self.node)
    }
}

/// Gives all files in `path` the owner of `model`, and the directory its permissions: whoever runs this may be another user
/// than the node.
fn like(path: &Path, model: &Path) -> io::Result<()> {
    let wanted = fs::metadata(model)?;
    let give = |path: &Path| {
        let found = fs::metadata(path)?;
        if (found.uid(), found.gid()) != (wanted.uid(), wanted.gid()) {
            chown(path, Some(wanted.uid()), Some(wanted.gid()))?;
            File::open(path)?.sync_all()?;
        }
        Ok::<_, io::Error>(found.is_dir())
    };
    for entry in fs::read_dir(path)? {
        let entry = entry?.path();
        if give(&entry)? {
            for inner in fs::read_dir(&entry)? {
                give(&inner?.path())?;
            }
        }
    }
    give(path)?;
    fs::set_permissions(path, wanted.permissions())?;
    File::open(path)?.sync_all()
}
