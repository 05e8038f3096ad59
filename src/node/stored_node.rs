//! [`StoredNode`] gives offline access to a node's data directory, for tools that inspect it or
//! derive a new one from it.

#[cfg(feature = "store")]
mod state;

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_base::{CoreId, NodeId};
use coracle_engine::identity::{ClusterIdentity, ClusterUuid, Phase};
use coracle_engine::transport::members::{Floor, Knowledge, MemberRecord, MemberTable};
use coracle_io::fork::LockedFile;
use coracle_io::private;
use coracle_shard::directory::Directory;
use coracle_shard::machine::layers::Layer;
use thiserror::Error;

#[cfg(feature = "store")]
pub use self::state::{Inherited, StateFiles, StoredState};
#[cfg(feature = "store")]
pub use crate::catalog::salvage::{CatalogReplay, Listed, Listing};
use crate::durable::{STATE_DIR, copy_state};
use crate::node::data_dir::sealed::Identity;
use crate::node::data_dir::{
    CORE_PREFIX, DataDirError, FORMAT, IDENTITY_FILE, LOCK_FILE, catalog_copy, core_dir, io_error,
    kind_record, lock, new_cores, random_u128, read_identity, write_identity,
};
use crate::node::members::stored as members;

/// Maximum time to wait for the kernel to finish the writes of a killed process.
const WRITES_TIMEOUT: Duration = Duration::from_secs(10);
const WRITES_PAUSE: Duration = Duration::from_millis(20);

/// Maximum number of data directories to suggest when the user names their parent.
const NAMED_MAX: usize = 8;

/// The reason that a path is not a readable data directory.
#[derive(Debug, Error)]
pub enum StoredNodeError {
    /// The path does not exist.
    #[error("{} does not exist", .0.display())]
    NotThere(PathBuf),
    /// The path is a file.
    #[error("{} is a file: specify the data directory of a node (serve --data-dir)", .0.display())]
    File(PathBuf),
    /// The directory is empty.
    #[error("{} is empty: no node has stored anything there yet", .0.display())]
    Empty(PathBuf),
    /// The path is the directory of a single core.
    #[error(
        "{} is the directory of one core: specify the data directory that contains it", .0.display()
    )]
    Core(PathBuf),
    /// The path is the parent of one or more data directories.
    #[error(
        "{} is not a data directory, but has some in it: {}", path.display(), found.join(", ")
    )]
    Above {
        /// The path.
        path: PathBuf,
        /// Names of some of the data directories.
        found: Vec<String>,
    },
    /// The path is an unrelated directory.
    #[error("{} is not a data directory: it has no {IDENTITY_FILE}", .0.display())]
    NotOurs(PathBuf),
    /// The directory's files are unusable.
    #[error(transparent)]
    Unusable(#[from] DataDirError),
}

/// The node metadata stored in a data directory.
#[derive(Clone, Debug)]
pub struct StoredNode {
    path: PathBuf,
    identity: Identity,
    incarnation: u128,
    knowledge: Knowledge,
    is_durable: bool,
    directory: Directory,
}

impl StoredNode {
    /// Reads the directory `path` without modifying it. The node may be running. Blocking.
    ///
    /// # Errors
    /// [`StoredNodeError`] with the reason.
    pub fn read(path: &Path) -> Result<Self, StoredNodeError> {
        match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(StoredNodeError::NotThere(path.to_owned()));
            }
            Err(error) => return Err(io_error(path, "read it")(error).into()),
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
        let incarnation = identity.number().map_err(damaged)?;
        if !(1..=crate::limits::CORES_MAX).contains(&identity.cores)
            || identity.shards > crate::limits::SHARDS_MAX
        {
            return Err(damaged("its core or shard count is out of range".to_owned()).into());
        }
        if new_cores::committed(path).map_err(io_error(path, "list it"))?.is_some() {
            let advice = "a change of its number of cores is not finished: start its node first";
            return Err(io_error(path, "read it")(io::Error::other(advice)).into());
        }
        let knowledge = members::read(path, &identity)?.unwrap_or_default();
        let is_durable = match kind_record::fixed_layers::read(path) {
            Ok((map, _)) if !map.runs().is_empty() => {
                map.runs().iter().any(|(_, layers)| layers.contains(&Layer::Durable))
            }
            _ => path.join(STATE_DIR).is_dir(),
        };
        let (path, directory) = (path.to_owned(), catalog_copy::read(path)?);
        Ok(Self { path, identity, incarnation, knowledge, is_durable, directory })
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory's format version.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.identity.format
    }

    /// Returns the cluster name.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.identity.cluster_id
    }

    /// Returns the identity of the node's cluster. Returns `None` if the node has no cluster yet,
    /// or if only versions without cluster identities have used this directory.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterIdentity> {
        self.knowledge.identity
    }

    /// Returns the node ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.identity.node)
    }

    /// Returns the node's number of cores.
    #[must_use]
    pub fn cores(&self) -> u16 {
        self.identity.cores
    }

    /// Returns the number of shards in the cluster.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.identity.shards
    }

    /// Returns the node's copy of the list of shards that were created at run time.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Returns true if the node's state machines keep their state [on disk](crate::durable).
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.is_durable
    }

    /// Returns the node's last known member table, including removed members.
    #[must_use]
    pub fn member_table(&self) -> &MemberTable {
        self.knowledge.member_table()
    }

    /// Returns the voters of every shard before its first entry.
    #[must_use]
    pub fn first_voters(&self) -> &[NodeId] {
        &self.knowledge.voters
    }

    /// Returns the directory of a core's log.
    #[must_use]
    pub fn core_dir(&self, core: CoreId) -> PathBuf {
        core_dir(&self.path, core)
    }

    /// Returns the unique ID of a core's log.
    #[must_use]
    pub fn log_id(&self, core: CoreId) -> [u8; 16] {
        (self.incarnation ^ u128::from(core.0)).to_be_bytes()
    }

    /// Locks the directory against use by a node until the result is dropped. Waits for the last
    /// writes of a killed node. Blocking.
    ///
    /// # Errors
    /// [`DataDirError::InUse`] if a node is running in the directory.
    pub fn lock(&self) -> Result<StoredNodeLock, DataDirError> {
        let fail = |source| DataDirError::Io { path: self.path.clone(), what: "lock it", source };
        let lock_by = |file: File, deadline: Instant| loop {
            match file.try_lock() {
                Ok(()) => return Ok(LockedFile::new(file)),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    std::thread::sleep(WRITES_PAUSE)
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(DataDirError::InUse(self.path.clone()));
                }
                Err(TryLockError::Error(source)) => return Err(fail(source)),
            }
        };
        let own = match File::open(self.path.join(LOCK_FILE)) {
            Ok(file) => lock_by(file, Instant::now())?,
            // The directory is a copy that was made without the lock file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => lock(&self.path)?,
            Err(error) => return Err(fail(error)),
        };
        let mut files = vec![own];
        let deadline = Instant::now() + WRITES_TIMEOUT;
        for core in (0..self.cores()).map(CoreId) {
            let dir = self.core_dir(core);
            let file = File::open(&dir).map_err(|_| DataDirError::CoreMissing(dir))?;
            files.push(lock_by(file, deadline)?);
        }
        Ok(StoredNodeLock { _files: files })
    }

    /// Starts creating a data directory for the same node in the empty directory `path`. The node
    /// becomes the only member of the new cluster `cluster`, which keeps the old name. All other
    /// known nodes are marked as removed. Blocking.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn begin_successor(
        &self,
        path: &Path,
        cluster: ClusterUuid,
    ) -> Result<Successor, DataDirError> {
        self.begin_successor_among(path, cluster, &[self.node()])
    }

    /// Like [`begin_successor`](Self::begin_successor), for a cluster with these `members`.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn begin_successor_among(
        &self,
        path: &Path,
        cluster: ClusterUuid,
        members: &[NodeId],
    ) -> Result<Successor, DataDirError> {
        let fail = |what| io_error(path, what);
        let incarnation = random_u128().map_err(fail("generate random numbers"))?;
        // Use the newest format, because the directory may receive entries from nodes with a newer
        // format than this one.
        let identity = Identity {
            format: FORMAT,
            incarnation: format!("{incarnation:032x}"),
            ..self.identity.clone()
        };
        // All members get new directories, and a node discards a table that names its old one.
        let renew = |record: &MemberRecord| MemberRecord { incarnation: None, ..record.clone() };
        let mut table = MemberTable::default();
        table.merge(self.member_table().records().map(renew));
        table.set_floor(Floor::NEWEST);
        for record in self.member_table().members().filter(|it| !members.contains(&it.id)) {
            // Ignore the result: the record is already in the table, so it is valid and needs no
            // extra room.
            let _ = table.put(MemberRecord { removed: true, ..renew(record) });
        }
        let own = ClusterIdentity { uuid: cluster, phase: Phase::Formed, settled: true };
        let voters = self.knowledge.voters.clone();
        let knowledge = Knowledge::new(Some(own), voters, None, table);
        let (path, directory) = (path.to_owned(), Directory::default());
        let node = Self { path, identity, incarnation, knowledge, directory, ..*self };
        for core in (0..self.cores()).map(CoreId) {
            fs::create_dir(node.core_dir(core))
                .map_err(fail("create the directory of a core in it"))?;
        }
        Ok(Successor { node, model: self.path.clone() })
    }
}

/// Generates a UUID for a new cluster.
///
/// # Errors
/// Fails if the system provides no random numbers.
pub fn random_cluster_uuid() -> io::Result<ClusterUuid> {
    random_u128().map(ClusterUuid::from_random)
}

/// Returns the error that best explains why the directory `path` has no identity file.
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

/// A lock that keeps nodes from using a data directory until it is dropped.
#[derive(Debug)]
pub struct StoredNodeLock {
    _files: Vec<LockedFile>,
}

/// A data directory under construction; see [`StoredNode::begin_successor`]. No node can start on
/// it until it is finished.
#[derive(Debug)]
pub struct Successor {
    node: StoredNode,
    /// The directory whose owner the new files inherit.
    model: PathBuf,
}

impl Successor {
    /// Returns the metadata that the finished directory will have.
    #[must_use]
    pub fn node(&self) -> &StoredNode {
        &self.node
    }

    /// Copies the files of any durable state machines, and writes the metadata files that complete
    /// the data directory. Call it once the core directories are complete and durable. Blocking.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn finish(self) -> Result<StoredNode, DataDirError> {
        let path = &self.node.path;
        if self.node.is_durable {
            copy_state(&self.model, path)
                .map_err(io_error(path, "copy `state/` into it from the old directory"))?;
        }
        self.seal()
    }

    /// Writes the metadata files, and the identity last.
    fn seal(self) -> Result<StoredNode, DataDirError> {
        let path = &self.node.path;
        let fail = |what| io_error(path, what);
        members::write((path, &self.node.identity), None, &self.node.knowledge)?;
        kind_record::copy(&self.model, path, &self.node.identity)?;
        write_identity(path, &self.node.identity).map_err(fail("write its identity file"))?;
        super::data_dir::make_private(path);
        private::inherit(path, &self.model)
            .map_err(fail("change the owner of its files to match the old directory"))?;
        Ok(self.node)
    }
}
