//! Finds the data that a new backup need not copy: that of the newest backup, and that of the
//! interrupted attempts since. Also finds older copies of the shards that it cannot copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_engine::ShardId;

use super::BackupError;
use super::format::{Chunk, Missing, PackId, State};
use super::limits::{SPARSE_PACK_BYTES_MIN, SPARSE_PACK_PARTS};
use super::progress::Meter;
use super::repository::{Backup, Place, Repository};

/// The data that a directory has of one shard.
#[derive(Default)]
pub(super) struct Stored {
    pub(super) newest: Option<(State, Place)>,
    pub(super) chunks: Vec<Chunk>,
    /// All chunks of its copy in the newest backup, which may be in packs that are not usable.
    pub(super) previous: Vec<Chunk>,
}

/// The data that a new backup may refer to.
pub(super) struct Base {
    pub(super) shards: BTreeMap<u32, Stored>,
    pub(super) usable: BTreeSet<PackId>,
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

/// Returns the reusable data for the backup `number` of this cluster.
pub(super) fn find(
    repository: &Repository,
    previous: Option<Backup>,
    (number, cluster_uuid): (u32, &str),
) -> Result<Base, BackupError> {
    let (mut all, mut usable) = (BTreeMap::<u32, Stored>::new(), BTreeSet::new());
    if let Some(Backup { manifest, shards, places }) = previous {
        let mut used = BTreeMap::<PackId, u64>::new();
        for state in shards {
            state.pieces().for_each(|it| *used.entry(it.pack).or_default() += u64::from(it.len));
            let shard = state.head.shard;
            let stored = all.entry(shard).or_default();
            stored.previous.clone_from(&state.chunks);
            stored.add(state, places[&shard]);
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
    let usable = &usable - &repository.damaged_packs()?;
    all.values_mut().for_each(|stored| stored.restrict(&usable));
    Ok(Base { shards: all, usable })
}

/// Returns the newest intact copy of each `missing` shard that has one, and notes its time there.
pub(super) fn last_good_copies(
    repository: &Repository,
    missing: &mut BTreeMap<u32, Missing>,
    meter: &Meter,
) -> Result<Vec<(State, Place)>, BackupError> {
    let mut wanted = BTreeSet::from_iter(missing.keys().copied());
    wanted.remove(&ShardId::CATALOG.0);
    let (mut copies, mut numbers) = (Vec::new(), repository.numbers()?);
    while let Some(number) = numbers.pop().filter(|_| !wanted.is_empty()) {
        let Some(Backup { manifest, shards, places }) = unless_damaged(repository.load(number))?
        else {
            continue;
        };
        wanted.retain(|id| ShardId(*id).is_fixed() || *id < manifest.next_shard);
        for state in shards {
            let id = state.head.shard;
            let Some(entry) = missing.get_mut(&id).filter(|_| wanted.contains(&id)) else {
                continue;
            };
            let intact =
                |chunk: &Chunk| is_intact(repository, chunk, &mut vec![0; chunk.len()], meter);
            if state
                .chunks
                .iter()
                .map(intact)
                .find(|it| !matches!(it, Ok(true)))
                .unwrap_or(Ok(true))?
            {
                let older = manifest.missing.get(&id).and_then(|it| it.copied_unix_ms);
                entry.copied_unix_ms = older.or(Some(manifest.began_unix_ms));
                wanted.remove(&id);
                copies.push((state, places[&id]));
            }
        }
    }
    Ok(copies)
}

/// Reads an old chunk into `buffer`. Returns false if it is damaged.
pub(super) fn is_intact(
    repository: &Repository,
    chunk: &Chunk,
    buffer: &mut [u8],
    meter: &Meter,
) -> Result<bool, BackupError> {
    meter.pause(Duration::ZERO)?;
    Ok(unless_damaged(repository.read_chunk(chunk, buffer))?.is_some())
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
