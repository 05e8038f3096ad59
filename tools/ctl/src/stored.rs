//! [`Stored`]: the contents of a node's data directory across all cores, for `inspect` and `recover`.

use std::collections::BTreeSet;
use std::path::Path;

use coracle::internals::stored_node::{CatalogReplay, Listing, StoredNode, StoredNodeError};
use coracle::{CoreId, LogIndex, ShardId};
use coracle_engine::stored::{Depth, StoredCore, StoredError, StoredShard};
use coracle_raft::EntryKind;
use coracle_wal::mem::run_to_end;
use coracle_wal::recovery::Label;

use super::disk::FileDisk;

/// Maximum attempts to read a core's directory that keeps changing.
const LOOKS_MAX: usize = 10;

/// Number of attempts that may read a core's files in full. Later attempts use a quick read, to
/// finish before a running node changes the directory again.
const WHOLE_LOOKS_MAX: usize = 3;

/// The stored data of one core.
pub struct StoredLogs {
    /// The core.
    pub core: CoreId,
    /// The result of reading the core's directory.
    pub found: Result<StoredCore<FileDisk>, StoredError>,
    /// Whether a running node removed files during every attempt, so that reported damage may be
    /// spurious.
    pub unsteady: bool,
}

/// The contents of a data directory.
pub struct Stored {
    /// The node that owns the directory.
    pub node: StoredNode,
    /// The stored data, indexed by core.
    pub logs: Vec<StoredLogs>,
}

impl Stored {
    /// Reads the data directory `dir`.
    ///
    /// # Errors
    /// `dir` is not a data directory. Damaged content is not an error.
    pub fn read(dir: &Path, depth: Depth) -> Result<Self, StoredNodeError> {
        let node = StoredNode::read(dir)?;
        let logs = (0..node.cores()).map(CoreId).map(|core| read_core(&node, core, depth));
        let logs = logs.collect();
        Ok(Self { node, logs })
    }

    /// Returns all shards that have stored data, each with its core.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, CoreId, &StoredShard)> {
        self.logs.iter().flat_map(|logs| {
            let shards = logs.found.iter().flat_map(|found| &found.shards);
            shards.map(|(shard, stored)| (*shard, logs.core, stored))
        })
    }

    /// Replays the replica of the catalog, including the entries that may not be committed.
    pub(super) fn catalog(&self) -> Result<Listing, Box<dyn std::error::Error>> {
        let (shard, mut replay, mut restored) =
            (ShardId::CATALOG, CatalogReplay::default(), Ok(()));
        if let Some(core) = self.core_of(shard).and_then(|logs| logs.found.as_ref().ok())
            && let Some(stored) = core.shards.get(&shard)
        {
            run_to_end(core.chunks(shard, &mut |chunk| {
                if restored.is_ok() {
                    restored = replay.restore(chunk);
                }
            }))?;
            let first = stored.snapshot.as_ref().map_or(LogIndex(1), |it| it.id.index.next());
            run_to_end(core.entries(shard, (first, stored.last().0), &mut |entry| {
                if entry.kind == EntryKind::Normal {
                    replay.apply(entry.payload);
                }
                true
            }))?;
        }
        Ok(restored.map(|()| replay.finish())?)
    }

    /// Returns the core that hosts `shard`, or `None` if the cluster has no such shard.
    #[must_use]
    pub fn core_of(&self, shard: ShardId) -> Option<&StoredLogs> {
        if shard.0 >= self.node.shards() && shard.is_fixed() {
            return None;
        }
        let core = CoreId::hosting(shard, self.node.shards(), self.node.cores());
        self.logs.get(usize::from(core.0))
    }
}

fn read_core(node: &StoredNode, core: CoreId, depth: Depth) -> StoredLogs {
    let dir = node.core_dir(core);
    let names = || {
        let entries = std::fs::read_dir(&dir).into_iter().flatten().filter_map(Result::ok);
        entries.map(|entry| entry.file_name()).collect::<BTreeSet<_>>()
    };
    let mut look = 0;
    loop {
        look += 1;
        let depth = if look <= WHOLE_LOOKS_MAX { depth } else { Depth::Quick };
        let before = names();
        let disk = FileDisk::reading(&dir);
        let mut found = run_to_end(StoredCore::read(disk, node.log_id(core), node.shards(), depth));
        // The log keeps some records of a deleted shard until their segments are freed.
        found.iter_mut().for_each(|it| it.shards.retain(|id, _| !node.directory().is_deleted(*id)));
        // A running node reuses files only under a new name, so comparing the names detects both
        // removal and reuse.
        let changed = !is_sound(&found) && names() != before;
        if !changed || look == LOOKS_MAX {
            return StoredLogs { core, found, unsteady: changed };
        }
    }
}

/// Returns whether the result is free of problems that a concurrent file removal could have caused.
fn is_sound(found: &Result<StoredCore<FileDisk>, StoredError>) -> bool {
    let sound = |shard: &StoredShard| shard.replica.is_ok() && shard.problems.is_empty();
    found.as_ref().is_ok_and(|found| {
        found.log().recovery().label != Label::Damage && found.shards.values().all(sound)
    })
}
