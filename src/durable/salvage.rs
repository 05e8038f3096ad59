//! Examines and copies the files that one shard has in the `state/` of a stopped node. All functions
//! block.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use coracle_engine::ShardId;
use coracle_engine::durable::MachineError;

use super::damage::marker;
use super::files::{copy, directory};
use super::in_memory::{CHECKPOINT, Checkpoint};

/// The contents of a shard's own directory.
pub(crate) enum OwnFiles {
    Missing,
    /// Only the application can read them.
    Opaque,
    /// An intact checkpoint with these records.
    Records(Vec<(u64, Vec<u8>)>),
}

pub(crate) fn examine(root: &Path, shard: ShardId) -> Result<OwnFiles, MachineError> {
    let dir = directory(root, shard);
    if marker(&dir).try_exists()? {
        return Err(MachineError::damaged("its node has marked them as damaged"));
    }
    if !dir.try_exists()? || fs::read_dir(&dir)?.next().is_none() {
        return Ok(OwnFiles::Missing);
    }
    let path = dir.join(CHECKPOINT);
    if !Checkpoint::is_at(&path) {
        return Ok(OwnFiles::Opaque);
    }
    let mut checkpoint = Checkpoint::new(File::open(&path)?, &path);
    let (_, records) = checkpoint.head()?;
    while !checkpoint.item()?.is_empty() {}
    Ok(OwnFiles::Records(records.into_iter().collect()))
}

/// Copies all files of `shard` except its keys in the store. The caller must sync `to`.
pub(crate) fn copy_shard(from: &Path, to: &Path, shard: ShardId) -> io::Result<()> {
    for name in ["shard", "log", "events", "keys"].map(|name| format!("{name}-{}", shard.0)) {
        if from.join(&name).try_exists()? {
            copy(&from.join(&name), &to.join(name), |_| true)?;
        }
    }
    Ok(())
}
