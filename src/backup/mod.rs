//! Online backups of a cluster, and ways to restore them.
//!
//! A directory holds any number of backups of one cluster, which share their unchanged data. Each
//! shard is copied at one point in time, with every write that was acknowledged before the backup
//! began. Different shards are copied at different times, but no [message](crate::Context::send) between
//! them is lost or repeated.
//!
//! ```no_run
//! use coracle::backup::{BackupError, Backups, NewCluster};
//!
//! # fn nightly(client: &coracle::Client) -> Result<(), BackupError> {
//! let backups = Backups::new("backups").rate_limit(50 << 20);
//! client.backup(&backups).wait()?;
//! backups.prune(7)?;
//!
//! client.restore_shard(&backups, "tenant-42", "tenant-42-restored").wait()?;
//! backups.restore(&NewCluster::new("restored", 3))?;
//! # Ok(())
//! # }
//! ```

// `format` and `protocol` define the bytes, `repository` and `pack` handle the files, and
// `connection` and `fetch` talk to the nodes. Everything here blocks, and runs on threads of its own.
// The node's side is `node/backup.rs`, and `node/restore.rs` writes new data directories.

mod base;
mod calls;
pub(crate) mod connection;
mod cut;
mod delta;
mod error;
pub(crate) mod fetch;
pub(crate) mod files;
pub(crate) mod format;
pub(crate) mod limits;
mod new_cluster;
pub(crate) mod one_shard;
mod pack;
pub(crate) mod progress;
pub(crate) mod protocol;
pub(crate) mod repository;
pub(crate) mod take;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_io::credentials::Secret;

pub use self::error::BackupError;
pub use self::new_cluster::NewCluster;
pub use self::progress::Progress;
use self::progress::{Meter, Observer};
use self::repository::Repository;
pub(crate) use self::take::unix_ms;

/// A directory of backups, and the options for working with it.
///
/// [`Client::backup`](crate::Client::backup) adds a backup. The methods here need no cluster, and
/// block.
#[derive(Clone)]
#[must_use]
pub struct Backups {
    dir: PathBuf,
    number: Option<u32>,
    bytes_per_s: u64,
    is_full: bool,
    allows_incomplete: bool,
    token: Option<Secret>,
    observer: Option<Observer>,
}

impl Backups {
    /// Refers to the directory `dir`. The first backup creates it.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        let (number, bytes_per_s, is_full, allows_incomplete, token, observer) = Default::default();
        Self { dir: dir.into(), number, bytes_per_s, is_full, allows_incomplete, token, observer }
    }

    /// Selects the backup to verify or restore. The default is the newest.
    pub fn number(mut self, number: impl Into<Option<u32>>) -> Self {
        self.number = number.into();
        self
    }

    /// Limits the rate at which data is read. The lowest limit is 64 KiB/s, and 0 means none.
    pub fn rate_limit(mut self, bytes_per_s: u64) -> Self {
        self.bytes_per_s = bytes_per_s;
        self
    }

    /// Sets whether a new backup copies everything, so that it shares no file with earlier backups.
    pub fn full(mut self, is_full: bool) -> Self {
        self.is_full = is_full;
        self
    }

    /// Sets whether a restore accepts a backup that has [missing](BackupInfo::missing) shards. Each
    /// gets its last good copy. Without one, a created shard is left out, and a fixed one starts empty.
    pub fn allow_incomplete(mut self, is_allowed: bool) -> Self {
        self.allows_incomplete = is_allowed;
        self
    }

    /// Sets the admin token, for nodes that have one.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into().into());
        self
    }

    /// Calls `report` after each chunk and each shard, on any thread. The work waits for the call.
    pub fn on_progress(mut self, report: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.observer = Some(Arc::new(report));
        self
    }

    /// Describes the finished backups, oldest first.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or the description of a backup is damaged. That error
    /// also names the other backups.
    pub fn list(&self) -> Result<Vec<BackupInfo>, BackupError> {
        let repository = Repository::read(&self.dir)?;
        let all =
            Vec::from_iter(repository.numbers()?.into_iter().map(|it| repository.manifest(it)));
        let others =
            Vec::from_iter(all.iter().flatten().map(|it| it.number.to_string())).join(", ");
        let describe = |manifest: Result<format::Manifest, _>| match manifest {
            Err(BackupError::Damaged { path, reason }) if !others.is_empty() => {
                Err(BackupError::Damaged {
                    path,
                    reason: format!("{reason} (other backups: {others})"),
                })
            }
            manifest => Ok(manifest?.info()),
        };
        all.into_iter().map(describe).collect()
    }

    /// Reads all data of a backup, and compares it with its checksums.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] names the first file that is damaged or missing. Later backups do not
    /// use such files, unless the directory was read-only for this call.
    pub fn verify(&self) -> Result<BackupInfo, BackupError> {
        let (repository, backup) = self.open()?;
        repository.verify(&backup.shards, &Meter::new(self))?;
        Ok(backup.manifest.info())
    }

    /// Removes all backups except the newest `keep`, and the files that only those used.
    ///
    /// # Errors
    /// Fails without removing anything if `keep` is 0, if the newest backup does not pass
    /// [`verify`](Self::verify), or if another backup to keep lacks a file.
    pub fn prune(&self, keep: usize) -> Result<Pruned, BackupError> {
        Repository::prune(&self.dir, keep, &Meter::new(self))
    }

    /// Reads the list of shards of the selected backup.
    pub(crate) fn open(&self) -> Result<(Repository, repository::Backup), BackupError> {
        let repository = Repository::read(&self.dir)?;
        let backup = repository.load(repository.select(self.number)?)?;
        Ok((repository, backup))
    }

    /// Fails if a backup could not copy a shard that `is_needed`, unless the caller accepts that.
    pub(crate) fn check_complete(
        &self,
        manifest: &format::Manifest,
        is_needed: impl Fn(&MissingShard) -> bool,
    ) -> Result<(), BackupError> {
        let mut info = manifest.info();
        info.missing.retain(is_needed);
        match self.allows_incomplete || info.missing.is_empty() {
            true => Ok(()),
            false => Err(BackupError::Incomplete(info.into())),
        }
    }
}

impl<P: AsRef<Path>> From<P> for Backups {
    fn from(dir: P) -> Self {
        Self::new(dir.as_ref())
    }
}

impl From<&Backups> for Backups {
    fn from(backups: &Backups) -> Self {
        backups.clone()
    }
}

coracle_base::opaque_debug!(Backups, dir);

/// The description of a finished backup.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct BackupInfo {
    /// Its number in the directory, from 1.
    pub number: u32,
    /// The name of the cluster.
    pub cluster: String,
    /// The UUID of the cluster.
    pub cluster_uuid: String,
    /// When it began, in milliseconds since the Unix epoch.
    pub began_unix_ms: u64,
    /// The number of fixed and created shards.
    pub shards: usize,
    /// The size of their states.
    pub bytes: u64,
    /// The size of its data files that no earlier backup has.
    pub added_bytes: u64,
    /// The shards that it could not copy.
    pub missing: Vec<MissingShard>,
}

/// A shard that a backup could not copy.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct MissingShard {
    /// Its id. For that of the catalog, the backup has the shards that the previous one had.
    pub id: u32,
    /// The name of a created shard.
    pub name: Option<String>,
    /// Why it could not be copied.
    pub reason: String,
    /// If the backup has an older copy instead: when that was taken, in milliseconds since the Unix epoch.
    pub copied_unix_ms: Option<u64>,
}

impl fmt::Display for MissingShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "shard {name:?}")?,
            None if self.id == coracle_base::ShardId::CATALOG.0 => write!(f, "the list of shards")?,
            None => write!(f, "shard {}", self.id)?,
        }
        let copy = if self.copied_unix_ms.is_some() { "is an older copy" } else { "is missing" };
        write!(f, " {copy} ({})", self.reason)
    }
}

/// The result of [`Backups::prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Pruned {
    /// The number of backups that were removed.
    pub backups: usize,
    /// The size of the data files that were removed.
    pub bytes: u64,
}
