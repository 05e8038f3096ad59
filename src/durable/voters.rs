//! [`Voters`]: remembers whether this node is the only voter of a shard.
//!
//! Such a replica's files must not be set aside after damage, and they are opened before the log is
//! read. A shard that differs in this from its creation therefore has an empty file
//! `state/voters/SHARD.one` or `state/voters/SHARD.many`. If a crash leaves both, the first counts.
//! The replicas that were removed from the shard keep their data until the first is durable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use coracle_base::ShardId;

use super::files::{create, sync_name, unless_missing};

const DIR: &str = "voters";

/// All methods block.
pub(crate) struct Voters {
    root: PathBuf,
    is_alone: Mutex<BTreeMap<ShardId, bool>>,
    /// Why the records could not be read.
    failure: Option<io::Error>,
}

impl Voters {
    pub(crate) fn read(root: PathBuf) -> Self {
        let parse = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let (shard, count) = name.to_str()?.split_once('.')?;
            Some((ShardId(shard.parse().ok()?), count != "many"))
        };
        let mut is_alone = BTreeMap::new();
        let read = fs::read_dir(root.join(DIR)).and_then(|mut entries| {
            entries.try_for_each(|entry| {
                parse(entry?).inspect(|(id, is)| *is_alone.entry(*id).or_default() |= *is);
                Ok(())
            })
        });
        Self { root, is_alone: is_alone.into(), failure: unless_missing(read).err() }
    }

    /// Fails unless all records are known. No files may be opened without them.
    pub(super) fn check(&self) -> io::Result<()> {
        let Some(error) = &self.failure else { return Ok(()) };
        Err(io::Error::other(format!("cannot read {}: {error}", self.root.join(DIR).display())))
    }

    /// Returns the shards that have a record, and whether this node is the only voter of each.
    pub(super) fn records(&self) -> MutexGuard<'_, BTreeMap<ShardId, bool>> {
        self.is_alone.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets or removes the record of `shard`, durably. After an error, it holds until the node stops.
    pub(crate) fn set(&self, shard: ShardId, is_alone: Option<bool>) -> io::Result<()> {
        match is_alone {
            Some(is_alone) => self.records().insert(shard, is_alone),
            None => self.records().remove(&shard),
        };
        if let Some(new) = is_alone.map(|it| path(&self.root, shard, it)) {
            let is_new = !new.try_exists()?;
            if is_new {
                create(&self.root.join(DIR))?;
                fs::File::create(&new)?;
            }
            // After a failure, the next call must not take the file for durable.
            sync_name(&new).inspect_err(|_| drop(is_new.then(|| fs::remove_file(&new))))?;
        }
        for outdated in [false, true].into_iter().filter(|it| Some(*it) != is_alone) {
            let old = path(&self.root, shard, outdated);
            if old.try_exists()? {
                fs::remove_file(&old)?;
                // A failed sync is never repeated, so the next call must remove the file again.
                sync_name(&old).inspect_err(|_| drop(fs::File::create(&old)))?;
            }
        }
        // An earlier call may have been interrupted before its sync.
        unless_missing(sync_name(&path(&self.root, shard, true)))
    }
}

fn path(root: &Path, shard: ShardId, is_alone: bool) -> PathBuf {
    root.join(DIR).join(format!("{}.{}", shard.0, if is_alone { "one" } else { "many" }))
}
