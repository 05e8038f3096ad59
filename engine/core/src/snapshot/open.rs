//! Opens the store: classifies each file, detects damage and removes leftovers.
//!
//! All files are inspected first ([`Found`]), then each shard's files are classified without I/O
//! ([`classify`]), and finally leftovers are removed. The files of one snapshot are classified as
//! follows:
//!
//! | manifest | offer | chunks | verdict |
//! |---|---|---|---|
//! | valid | | of the expected length, in their file or inline | a snapshot; an offer next to it is a leftover |
//! | valid | | missing, too short, unreadable or from another snapshot | a problem |
//! | damaged, newer, unreadable, or from another snapshot or log | | | a problem; no file is removed |
//! | | valid | | a partial download, kept if it is the shard's newest and newer than its snapshots |
//! | | anything else | | a leftover; removed |
//! | | | present | a leftover; removed |
//!
//! A `.part` file is always a leftover. A problem persists until a newer snapshot of the shard is
//! durable.
//!
//! Transient I/O errors are retried. A block that the disk still cannot read counts as damage to
//! that snapshot. Any other error says nothing about the snapshot's state, so opening the store
//! fails.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;

use coracle_base::task::fifo_lock::FifoLock;
use coracle_wal::limits::{BLOCK_BYTES, READ_BYTES_MAX};
use coracle_wal::{
    AlignedBuf, Disk, DiskFile, OpenMode, is_unreadable, patiently, sometimes, transfer,
};
use futures_util::stream::{self, StreamExt};

use crate::limits::{SNAPSHOT_MANIFEST_BYTES_MAX, SNAPSHOTS_OPENED_AT_ONCE_MAX};
use crate::snapshot::error::OpenError;
use crate::snapshot::manifest::{HEAD_BYTES, INLINE_CHUNKS_OFFSET};
use crate::snapshot::name::{FileKind, FileName};
use crate::snapshot::problem::{Problem, ProblemKind};
use crate::snapshot::store::{FileSizes, Shared, SnapshotStore, State};
use crate::snapshot::{Manifest, SnapshotId, label};

/// The snapshots and problems that [`SnapshotStore::open`] found.
#[derive(Debug, Default)]
pub struct Inventory {
    /// All complete snapshots, ordered by shard and index. Their chunks are verified only when they
    /// are read.
    pub snapshots: Vec<Rc<Manifest>>,
    /// Partially received snapshots, at most one per shard.
    pub unfinished: Vec<Rc<Manifest>>,
    /// Names of files that were left over from a crash and were removed.
    pub removed: Vec<String>,
    /// The problems found, ordered by shard and index.
    pub problems: Vec<Problem>,
}

/// The result of reading a file that should contain a manifest.
#[derive(Debug)]
pub(super) enum Sheet {
    Good(Rc<Manifest>),
    Bad(ProblemKind),
}

/// The files of one snapshot.
#[derive(Debug, Default)]
struct Found {
    manifest: Option<Sheet>,
    offer: Option<Sheet>,
    /// Size of the chunk file in bytes, or else of complete inline chunks.
    chunks: Option<u64>,
    /// The problem, if any, with the label that identifies the chunk file's snapshot. Checked only
    /// if the manifest is valid.
    label: Option<ProblemKind>,
}

/// The classification of all files.
#[derive(Debug, Default)]
struct Verdict {
    good: Vec<Rc<Manifest>>,
    offers: Vec<Rc<Manifest>>,
    problems: Vec<Problem>,
    left_over: Vec<FileName>,
}

/// Classifies all files according to the table in the module documentation.
fn classify(found: BTreeMap<SnapshotId, Found>) -> Verdict {
    let mut verdict = Verdict::default();
    // Ordered by shard and ascending index.
    for (id, files) in found {
        let name = |kind| FileName::new(id, kind);
        if let Some(sheet) = files.manifest {
            match judge(id, sheet, files.chunks, files.label) {
                Ok(manifest) => verdict.good.push(manifest),
                Err(problem) => verdict.problems.push(problem),
            }
            if files.offer.is_some() {
                verdict.left_over.push(name(FileKind::Offer));
            }
            continue;
        }
        match (files.offer, &files.chunks) {
            (Some(Sheet::Good(manifest)), _) => {
                verdict.offers.push(manifest);
                continue;
            }
            (Some(Sheet::Bad(_)), _) => verdict.left_over.push(name(FileKind::Offer)),
            (None, _) => {}
        }
        if files.chunks.is_some() {
            verdict.left_over.push(name(FileKind::Chunks));
        }
    }
    let newer_than = |id: SnapshotId, others: &[Rc<Manifest>]| {
        !others.iter().any(|other| other.id.shard == id.shard && other.id.index >= id.index)
    };
    // Keep only each shard's newest partial download, which is its last in this sorted list, and
    // only if it is newer than the shard's complete snapshots.
    for place in (0..verdict.offers.len()).rev() {
        let id = verdict.offers[place].id;
        let newest = !verdict.offers[place + 1..].iter().any(|other| other.id.shard == id.shard);
        if !newest || !newer_than(id, &verdict.good) {
            verdict.offers.remove(place);
            verdict.left_over.push(FileName::new(id, FileKind::Offer));
            verdict.left_over.push(FileName::new(id, FileKind::Chunks));
        }
    }
    verdict
}

/// Validates a snapshot from its manifest and its chunk file.
fn judge(
    id: SnapshotId,
    sheet: Sheet,
    chunks: Option<u64>,
    label: Option<ProblemKind>,
) -> Result<Rc<Manifest>, Problem> {
    let problem = |file, kind| {
        let file = FileName::new(id, file).text();
        Err(Problem { id, file, kind })
    };
    let manifest = match sheet {
        Sheet::Good(manifest) => manifest,
        Sheet::Bad(kind) => return problem(FileKind::Manifest, kind),
    };
    let expected = manifest.file_bytes();
    match chunks {
        None => problem(FileKind::Chunks, ProblemKind::ChunksMissing),
        Some(found) if found < expected => {
            problem(FileKind::Chunks, ProblemKind::ChunksShort { found, expected })
        }
        Some(_) => match label {
            Some(kind) => problem(FileKind::Chunks, kind),
            None => Ok(manifest),
        },
    }
}

impl<D: Disk> SnapshotStore<D> {
    /// Opens the snapshots in a directory that is shared with the log `log_id`. Other files are
    /// ignored.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed, or if the directory or a file in it cannot be
    /// opened or synced. Damage is reported in the [`Inventory`] instead.
    pub async fn open(disk: D, log_id: [u8; 16]) -> Result<(Self, Inventory), OpenError> {
        // Sync the directory first. Its entries may exist only in a cache, and a snapshot must not
        // be reported unless it is durable.
        let synced = disk.sync_dir().await;
        let directory =
            |action| move |source| OpenError { action, what: "the directory".into(), source };
        synced.map_err(directory("syncing"))?;
        let names = patiently(&disk, async || disk.list().await).await;
        let names = names.map_err(directory("listing"))?;
        let names: BTreeSet<_> = names.iter().filter_map(|name| FileName::parse(name)).collect();
        let (found, files) = look(&disk, &log_id, &names).await?;
        let verdict = classify(found);

        let mut state = State { files: FileSizes::new(files), ..State::default() };
        state.garbage.extend(names.iter().filter(|name| name.kind == FileKind::Part));
        state.garbage.extend(verdict.left_over.iter().filter(|name| names.contains(name)));
        state.damaged.extend(verdict.problems.iter().map(|problem| problem.id));
        verdict.good.iter().for_each(|manifest| state.hold(manifest.clone()));
        state.offers.extend(verdict.offers.iter().map(|offer| (offer.id.shard, offer.clone())));
        state.unobserved.extend(verdict.offers.iter().map(|offer| offer.id.shard));
        sometimes!(snapshot_leftover_removed, !state.garbage.is_empty());
        sometimes!(snapshot_unfinished_kept, !state.offers.is_empty());

        let garbage = state.garbage.clone();
        let state = Rc::new(RefCell::new(state));
        let left = RefCell::default();
        let (gate, quota, cluster) = (FifoLock::default(), RefCell::default(), Cell::default());
        let (dir_syncs, small) = Default::default();
        let shared = Shared { disk, log_id, state, gate, dir_syncs, small, left, quota, cluster };
        let store = Self(Rc::new(shared));
        let mut inventory = Inventory {
            snapshots: verdict.good,
            unfinished: verdict.offers,
            removed: Vec::new(),
            problems: verdict.problems,
        };
        let swept = {
            let turn = store.0.gate.enter().await;
            store.0.sweep(&turn).await
        };
        for name in garbage {
            if !store.0.state.borrow().garbage.contains(&name) {
                inventory.removed.push(name.text());
                continue;
            }
            let error = swept.as_ref().map_or_else(ToString::to_string, |_| String::new());
            let kind = ProblemKind::NotRemoved(error);
            inventory.problems.push(Problem { id: name.id, file: name.text(), kind });
        }
        inventory.problems.sort_by_key(|problem| problem.id);
        Ok((store, inventory))
    }
}

/// Inspects the files of all snapshots, several snapshots concurrently. Also returns the file
/// sizes.
async fn look<D: Disk>(
    disk: &D,
    log_id: &[u8; 16],
    names: &BTreeSet<FileName>,
) -> Result<(BTreeMap<SnapshotId, Found>, BTreeMap<FileName, u64>), OpenError> {
    let mut of_ids: BTreeMap<SnapshotId, Vec<FileName>> = BTreeMap::new();
    names.iter().for_each(|name| of_ids.entry(name.id).or_default().push(*name));
    let (mut found, mut sizes) = (BTreeMap::new(), BTreeMap::new());
    let looks = stream::iter(of_ids).map(|(id, names)| async move {
        look_at(disk, log_id, &names).await.map(|(found, sizes)| (id, found, sizes))
    });
    let mut looks = std::pin::pin!(looks.buffer_unordered(SNAPSHOTS_OPENED_AT_ONCE_MAX));
    while let Some(looked) = looks.next().await {
        let (id, of_id, sizes_of_id) = looked?;
        found.insert(id, of_id);
        sizes.extend(sizes_of_id);
    }
    Ok((found, sizes))
}

/// Inspects the files of one snapshot. The manifest comes first, because it gives the position of
/// the chunk file's label.
async fn look_at<D: Disk>(
    disk: &D,
    log_id: &[u8; 16],
    names: &[FileName],
) -> Result<(Found, Vec<(FileName, u64)>), OpenError> {
    let (mut found, mut sizes) = (Found::default(), Vec::new());
    for name in names {
        let (file, bytes) = open(disk, *name).await?;
        sizes.push((*name, bytes));
        match name.kind {
            FileKind::Manifest => {
                let sheet = sheet(disk, &file, bytes, log_id, *name).await?;
                if let Sheet::Good(manifest) = &sheet
                    && !name.id.shard.is_fixed()
                {
                    let inline = bytes.checked_sub(INLINE_CHUNKS_OFFSET);
                    found.chunks = inline.filter(|bytes| *bytes >= manifest.file_bytes());
                }
                found.manifest = Some(sheet);
            }
            FileKind::Offer => found.offer = Some(sheet(disk, &file, bytes, log_id, *name).await?),
            FileKind::Part => {}
            FileKind::Chunks => {
                found.chunks = Some(bytes);
                if let Some(Sheet::Good(manifest)) = &found.manifest {
                    let checked = label::check(disk, &file, manifest, log_id).await;
                    let failed =
                        |source| OpenError { action: "reading", what: name.text(), source };
                    found.label = checked.map_err(failed)?;
                }
            }
        }
    }
    Ok((found, sizes))
}

/// Opens a file and returns its size. The file is synced first, because its contents may exist only
/// in a cache.
async fn open<D: Disk>(disk: &D, name: FileName) -> Result<(D::File, u64), OpenError> {
    let failed = |action| move |source| OpenError { action, what: name.text(), source };
    let text = name.text();
    let file = patiently(disk, async || disk.open(&text, OpenMode::Existing).await).await;
    let file = file.map_err(failed("opening"))?;
    file.sync().await.map_err(failed("syncing"))?;
    let size = patiently(disk, async || file.size().await).await.map_err(failed("measuring"))?;
    Ok((file, size))
}

/// Reads and validates a manifest.
pub(super) async fn sheet<D: Disk>(
    disk: &D,
    file: &D::File,
    size: u64,
    log_id: &[u8; 16],
    name: FileName,
) -> Result<Sheet, OpenError> {
    let bytes = match patiently(disk, async || read_sheet(file, size).await).await {
        Ok(bytes) => bytes,
        Err(error) if is_unreadable(&error) => {
            return Ok(Sheet::Bad(ProblemKind::Unreadable(error.to_string())));
        }
        Err(source) => return Err(OpenError { action: "reading", what: name.text(), source }),
    };
    let decoded = Manifest::encoded_bytes(&bytes)
        .and_then(|len| Manifest::decode(bytes.get(..len).unwrap_or(&bytes)));
    Ok(match decoded {
        Err(error) => Sheet::Bad(ProblemKind::Manifest(error)),
        Ok((_, found)) if found != *log_id => Sheet::Bad(ProblemKind::ForeignLog(found)),
        Ok((manifest, _)) if manifest.id != name.id => {
            Sheet::Bad(ProblemKind::OtherSnapshot(manifest.id))
        }
        Ok((manifest, _)) => Sheet::Good(Rc::new(manifest)),
    })
}

/// Reads a manifest file in whole blocks, up to the maximum manifest size.
async fn read_sheet<F: DiskFile>(file: &F, size: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut end = SNAPSHOT_MANIFEST_BYTES_MAX.next_multiple_of(BLOCK_BYTES).min(size as usize);
    let mut buf = AlignedBuf::zeroed(end.clamp(BLOCK_BYTES, READ_BYTES_MAX));
    while bytes.len() < end {
        let len = buf.len().min((end - bytes.len()).next_multiple_of(BLOCK_BYTES));
        let (result, returned) = transfer::read(file, bytes.len() as u64, buf, len).await;
        buf = returned;
        let got = result?;
        bytes.extend_from_slice(&buf[..got]);
        if bytes.len() >= HEAD_BYTES
            && let Ok(needed) = Manifest::encoded_bytes(&bytes)
        {
            end = end.min(needed);
        }
        if got < len {
            break;
        }
    }
    Ok(bytes)
}
