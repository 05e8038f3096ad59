//! Finds the data that a new backup need not copy: that of the newest backup, and that of the
//! interrupted attempts since.

use std::collections::{BTreeMap, BTreeSet};

use super::BackupError;
use super::format::{Chunk, PackId, State};
use super::limits::{SPARSE_PACK_BYTES_MIN, SPARSE_PACK_PARTS};
use super::repository::{Backup, Place, Repository};

/// The data that a directory has of one shard.
#[derive(Default)]
pub(super) struct Stored {
    pub(super) newest: Option<(State, Place)>,
    pub(super) chunks: Vec<Chunk>,
}

impl Stored {
    fn add(&mut self, state: State, place: Place) {
        self.chunks.extend_from_slice(&state.chunks);
        if self.newest.as_ref().is_none_or(|(old, _)| old.head.index < state.head.index) {
            self.newest = Some((state, place));
        }
    }

    /// Forgets repeated chunks, and the data that needs other packs than the `usable` ones.
    fn restrict(&mut self, usable: &BTreeSet<PackId>) {
        let is_usable = |chunk: &Chunk| chunk.1.iter().all(|piece| usable.contains(&piece.pack));
        let mut seen = BTreeSet::new();
        self.chunks.retain(|chunk| is_usable(chunk) && seen.insert(chunk.0));
        self.newest.take_if(|(state, (pack, _))| {
            !usable.contains(pack) || !state.chunks.iter().all(is_usable)
        });
    }
}

/// Returns the reusable data of each shard, for the backup `number` of this cluster.
pub(super) fn find(
    repository: &Repository,
    previous: Option<Backup>,
    (number, cluster_uuid): (u32, &str),
) -> Result<BTreeMap<u32, Stored>, BackupError> {
    let (mut all, mut usable) = (BTreeMap::<u32, Stored>::new(), BTreeSet::new());
    if let Some(Backup { manifest, shards, places }) = previous {
        let mut used = BTreeMap::<PackId, u64>::new();
        for state in shards {
            state.pieces().for_each(|it| *used.entry(it.pack).or_default() += u64::from(it.len));
            let shard = state.head.shard;
            all.entry(shard).or_default().add(state, places[&shard]);
        }
        for (id, pack) in manifest.packs {
            let worth = SPARSE_PACK_BYTES_MIN.max(used.get(&id).unwrap_or(&0) * SPARSE_PACK_PARTS);
            // The index does not count, because it is most of a pack of small shards.
            if pack.bytes <= worth || repository.index(id)?.1 <= worth {
                usable.insert(id);
            }
        }
    }
    for id in repository.pack_ids()?.into_iter().filter(|id| id.0 == number) {
        let found = unless_damaged(repository.index(id))?;
        let Some((index, _)) = found.filter(|it| it.0.cluster_uuid == cluster_uuid) else {
            continue;
        };
        usable.insert(id);
        for (at, state) in index.states.into_iter().enumerate() {
            all.entry(state.head.shard).or_default().add(state, (id, at));
        }
        for (shard, chunks) in index.loose {
            all.entry(shard).or_default().chunks.extend(chunks);
        }
    }
    all.values_mut().for_each(|stored| stored.restrict(&usable));
    Ok(all)
}

/// Turns damage into `None`, because it must not prevent a new backup.
pub(super) fn unless_damaged<T>(result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match result {
        Err(BackupError::Damaged { path, reason }) => {
            tracing::warn!("{}: {reason}; the new backup does not use it", path.display());
            Ok(None)
        }
        result => result.map(Some),
    }
}
