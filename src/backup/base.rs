//! Finds the data that a new backup need not copy: that of the newest backup, and that of the
//! interrupted attempts since. Also finds older copies of the shards that it cannot copy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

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
///
/// It searches the packs instead of the backups, because damage elsewhere in a backup must not hide a copy.
pub(super) fn last_good_copies(
    repository: &Repository,
    missing: &mut BTreeMap<u32, Missing>,
    cluster_uuid: &str,
    meter: &Meter,
) -> Result<Vec<(State, Place)>, BackupError> {
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let (mut candidates, mut readable) = (Vec::new(), BTreeSet::new());
    for pack in repository.pack_ids()? {
        let found = unless_damaged(repository.index(pack))?;
        let Some((index, _)) = found.filter(|it| it.0.cluster_uuid == cluster_uuid) else {
            continue;
        };
        readable.insert(pack);
        let states = index.states.into_iter().zip((0..).map(|at| (pack, at)));
        candidates.extend(states.filter(|(state, _)| {
            missing.get(&state.head.shard).is_some_and(|it| it.created == state.created)
        }));
    }
    candidates.sort_by_key(|(state, place)| Reverse((state.head.index, *place)));
    let manifests =
        repository.numbers()?.into_iter().map(|it| unless_damaged(repository.manifest(it)));
    let manifests: Vec<_> = manifests.filter_map(Result::transpose).collect::<Result<_, _>>()?;

    let mut copies = Vec::new();
    'candidates: for (state, place) in candidates {
        let shard = state.head.shard;
        let entry = missing.get_mut(&shard).expect("only missing shards have candidates");
        if entry.copied_unix_ms.is_some() || !state.pieces().all(|it| readable.contains(&it.pack)) {
            continue;
        }
        for chunk in &state.chunks {
            if !is_intact(repository, chunk, &mut vec![0; chunk.len()], meter)? {
                continue 'candidates;
            }
        }
        let listed = manifests.iter().rev().find_map(|it| it.time_of(shard, place));
        entry.copied_unix_ms = Some(listed.unwrap_or_else(|| repository.written_unix_ms(place.0)));
        copies.push((state, place));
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
            coracle_wal::log_warn!("{}: {reason}; the new backup does not use it", path.display());
            Ok(None)
        }
        result => result.map(Some),
    }
}
