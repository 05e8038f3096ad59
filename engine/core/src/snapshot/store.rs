//! [`SnapshotStore`]: tracks the existing snapshots, their users and their removal.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::task::fifo_lock::{FifoLock, Turn};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::membership::Configuration;
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode, patiently, sometimes, transfer};
use futures_channel::oneshot;

use crate::identity::ClusterUuid;
use crate::snapshot::error::{OpenError, WriteError};
use crate::snapshot::name::{FileKind, FileName};
use crate::snapshot::pipe::Pipe;
use crate::snapshot::{Manifest, SnapshotId};

/// The snapshots of a core's shards. Clones share the same store, which belongs to one thread.
pub struct SnapshotStore<D: Disk>(pub(super) Rc<Shared<D>>);

impl<D: Disk> Clone for SnapshotStore<D> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<D: Disk> std::fmt::Debug for SnapshotStore<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotStore").field("state", &self.0.state.borrow()).finish()
    }
}

/// A small snapshot that waits in memory to be stored. See `small.rs`.
pub(super) struct Waiting {
    pub(super) id: SnapshotId,
    pub(super) configuration: Configuration,
    pub(super) chunks: Vec<(AlignedBuf, usize)>,
    pub(super) answer: oneshot::Sender<Result<Rc<Manifest>, WriteError>>,
}

pub(super) struct Shared<D: Disk> {
    pub(super) disk: D,
    pub(super) log_id: [u8; 16],
    pub(super) state: Rc<RefCell<State>>,
    pub(super) gate: FifoLock,
    pub(super) dir_syncs: DirSyncs,
    /// The small snapshots that wait for the next group, oldest first.
    pub(super) small: RefCell<VecDeque<Waiting>>,
    /// Writes that were in flight when a receiver was dropped, by shard.
    pub(super) left: RefCell<BTreeMap<ShardId, Pipe<D::File>>>,
    pub(super) quota: RefCell<Option<Quota>>,
    /// The cluster identity recorded in new snapshots. Received snapshots must not name a different
    /// one.
    pub(super) cluster: Cell<Option<ClusterUuid>>,
}

/// Lets concurrent callers share a sync of the directory.
#[derive(Default)]
pub(super) struct DirSyncs {
    in_progress: FifoLock,
    begun: Cell<u64>,
    /// The value of `begun` for the last sync that succeeded.
    done: Cell<u64>,
}

/// A callback that decides whether a store may grow. It receives the current and the proposed total
/// size of the snapshots in bytes, and is called before the space is allocated.
pub type Quota = Box<dyn Fn(u64, u64) -> bool>;

/// A complete, durable snapshot.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) manifest: Rc<Manifest>,
    /// Number of live [`Pin`]s.
    pins: usize,
    /// Set by [`SnapshotStore::discard`]. The snapshot is retained only because it is pinned.
    discarded: bool,
}

/// The in-memory view of the directory. Never borrowed across an await.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) held: BTreeMap<SnapshotId, Held>,
    /// Snapshots whose files exist but are unusable.
    pub(super) damaged: BTreeSet<SnapshotId>,
    /// Complete snapshots in which a reader found a damaged chunk, until the store's owner collects
    /// them.
    pub(super) rotten: BTreeSet<SnapshotId>,
    /// Partially received snapshots.
    pub(super) offers: BTreeMap<ShardId, Rc<Manifest>>,
    /// Shards whose partial download was started by an earlier process, so the outcome of its
    /// writes is unknown.
    pub(super) unobserved: BTreeSet<ShardId>,
    /// The snapshot that a `Writer` is writing, at most one per shard.
    pub(super) writing: BTreeMap<ShardId, SnapshotId>,
    /// The snapshot that a `Receiver` is receiving, at most one per shard.
    pub(super) receiving: BTreeMap<ShardId, SnapshotId>,
    /// Shards for which a call of [`SnapshotStore::remove_older`] is waiting.
    pub(super) superseded: BTreeSet<ShardId>,
    /// Unused files that are waiting to be removed.
    pub(super) garbage: BTreeSet<FileName>,
    /// The size of each file.
    pub(super) files: FileSizes,
    /// The size of the files of durable state machines, which share the disk budget.
    pub(super) machine_bytes: u64,
    /// Whether files were removed since the last completed directory sync.
    pub(super) unsynced_removals: bool,
    /// The first directory failure. Once it is set, the store no longer modifies the directory.
    pub(super) latched: Option<WriteError>,
}

/// The sizes of files, and their sum. Every allocation needs the sum, and a core may have tens of
/// thousands of files.
#[derive(Debug, Default)]
pub(super) struct FileSizes {
    sizes: BTreeMap<FileName, u64>,
    total: u64,
}

impl FileSizes {
    pub(super) fn new(sizes: BTreeMap<FileName, u64>) -> Self {
        Self { total: sizes.values().sum(), sizes }
    }

    fn insert(&mut self, name: FileName, bytes: u64) {
        self.total = self.total + bytes - self.sizes.insert(name, bytes).unwrap_or(0);
    }

    fn remove(&mut self, name: &FileName) -> Option<u64> {
        self.sizes.remove(name).inspect(|bytes| self.total -= bytes)
    }
}

impl std::ops::Deref for FileSizes {
    type Target = BTreeMap<FileName, u64>;

    fn deref(&self) -> &Self::Target {
        &self.sizes
    }
}

/// Returns the range of all possible snapshot ids of a shard.
fn ids_of(shard: ShardId) -> RangeInclusive<SnapshotId> {
    let id = |index, term| SnapshotId { shard, index: LogIndex(index), term: Term(term) };
    id(0, 0)..=id(u64::MAX, u64::MAX)
}

impl State {
    pub(super) fn hold(&mut self, manifest: Rc<Manifest>) {
        let held = Held { manifest, pins: 0, discarded: false };
        self.held.insert(held.manifest.id, held);
    }

    pub(super) fn newest(&self, shard: ShardId) -> Option<&Rc<Manifest>> {
        let mut of_shard = self.held.range(ids_of(shard)).rev();
        of_shard.find(|(_, held)| !held.discarded).map(|(_, held)| &held.manifest)
    }

    /// Checks whether a snapshot with this id may be added.
    pub(super) fn check_new(&self, id: SnapshotId) -> Result<(), WriteError> {
        if let Some(latched) = &self.latched {
            return Err(latched.clone());
        }
        match self.newest(id.shard).map(|manifest| manifest.id) {
            Some(newest) if newest == id => Err(WriteError::Exists { id }),
            Some(newest) if newest.index >= id.index => Err(WriteError::Outdated { id, newest }),
            _ if self.held.contains_key(&id) => {
                // This snapshot was discarded, but a transfer is still reading it, so its files
                // cannot be replaced yet.
                Err(WriteError::Busy { id, busy: id })
            }
            _ => Ok(()),
        }
    }

    /// Marks all files of `id` as garbage.
    pub(super) fn give_up(&mut self, id: SnapshotId) {
        self.damaged.remove(&id);
        let files = [FileKind::Manifest, FileKind::Offer, FileKind::Part, FileKind::Chunks];
        let there = files.map(|kind| FileName::new(id, kind));
        self.garbage.extend(there.iter().filter(|name| self.files.contains_key(name)));
    }

    /// Marks the files that a shard's newest snapshot supersedes as garbage.
    fn give_up_older(&mut self, shard: ShardId) {
        let Some(newest) = self.newest(shard).map(|manifest| manifest.id) else { return };
        let old = |id: &SnapshotId| id.shard == shard && id.index <= newest.index;
        let useless = |(id, held): (&SnapshotId, &Held)| {
            sometimes!(snapshot_pinned, *id != newest && old(id) && held.pins > 0);
            (*id != newest && old(id) && held.pins == 0).then_some(*id)
        };
        let useless: Vec<SnapshotId> = self.held.range(ids_of(shard)).filter_map(useless).collect();
        for id in &useless {
            self.held.remove(id);
        }
        let damaged: Vec<SnapshotId> = self.damaged.iter().copied().filter(old).collect();
        for id in useless.into_iter().chain(damaged) {
            self.give_up(id);
        }
        if self.offers.get(&shard).is_some_and(|offer| old(&offer.id)) {
            self.give_up_offer(shard);
        }
    }

    /// Discards complete snapshots. Pinned ones become garbage when they are unpinned.
    fn discard_held(&mut self, ids: RangeInclusive<SnapshotId>) {
        let mut unused = Vec::new();
        for (id, held) in self.held.range_mut(ids) {
            held.discarded = true;
            unused.extend((held.pins == 0).then_some(*id));
        }
        for id in unused {
            self.held.remove(&id);
            self.give_up(id);
        }
    }

    /// Discards all snapshots of a shard.
    fn discard_all(&mut self, shard: ShardId) {
        let damaged: Vec<SnapshotId> = self.damaged.range(ids_of(shard)).copied().collect();
        damaged.into_iter().for_each(|id| self.give_up(id));
        self.discard_held(ids_of(shard));
        self.rotten.retain(|id| id.shard != shard);
        self.give_up_offer(shard);
    }

    /// Discards a shard's partial download, unless a receiver is active.
    pub(super) fn give_up_offer(&mut self, shard: ShardId) {
        if self.receiving.contains_key(&shard) {
            return;
        }
        if let Some(offer) = self.offers.remove(&shard) {
            self.give_up(offer.id);
        }
    }
}

impl<D: Disk> SnapshotStore<D> {
    /// Returns the newest complete snapshot of a shard.
    #[must_use]
    pub fn newest(&self, shard: ShardId) -> Option<Rc<Manifest>> {
        self.0.state.borrow().newest(shard).cloned()
    }

    /// Returns the snapshot's manifest, if the snapshot is complete and not discarded.
    #[must_use]
    pub fn manifest(&self, id: SnapshotId) -> Option<Rc<Manifest>> {
        let state = self.0.state.borrow();
        state.held.get(&id).filter(|held| !held.discarded).map(|held| held.manifest.clone())
    }

    /// Returns whether the store has this snapshot, including one that was discarded and is still
    /// pinned.
    pub(crate) fn holds(&self, id: SnapshotId) -> bool {
        self.0.state.borrow().held.contains_key(&id)
    }

    /// Records that a damaged chunk was found while serving this snapshot.
    pub fn note_rot(&self, id: SnapshotId) {
        self.0.state.borrow_mut().rotten.insert(id);
    }

    /// Returns the snapshots reported to [`SnapshotStore::note_rot`] since the last call.
    #[must_use]
    pub fn take_rotten(&self) -> BTreeSet<SnapshotId> {
        std::mem::take(&mut self.0.state.borrow_mut().rotten)
    }

    /// Returns the id of the log that shares the directory. Manifests are tagged with it.
    #[must_use]
    pub fn log_id(&self) -> [u8; 16] {
        self.0.log_id
    }

    /// Sets the cluster that the snapshots belong to, once its identity is final. New snapshots
    /// record it, and snapshots from other clusters are rejected.
    ///
    /// # Errors
    ///
    /// Fails if an existing snapshot belongs to another cluster, which means that its files were
    /// copied from elsewhere.
    pub fn set_cluster(&self, cluster: Option<ClusterUuid>) -> Result<(), OpenError> {
        self.0.cluster.set(cluster);
        let state = self.0.state.borrow();
        let all = state.held.values().map(|held| &held.manifest).chain(state.offers.values());
        let foreign = |manifest: &Rc<Manifest>| Some((manifest.id, manifest.foreign(cluster)?));
        match all.filter_map(foreign).next() {
            Some((id, why)) => Err(OpenError {
                action: "using",
                what: id.to_string(),
                source: io::Error::other(format!(
                    "{why}: check who copied files into the data directory"
                )),
            }),
            None => Ok(()),
        }
    }

    /// Returns the manifest of a shard's partial download. Pass it to `receive` to resume the
    /// download.
    #[must_use]
    pub fn unfinished(&self, shard: ShardId) -> Option<Rc<Manifest>> {
        self.0.state.borrow().offers.get(&shard).cloned()
    }

    /// Returns the total size of all snapshot files, including partial and damaged ones and garbage
    /// that is not removed yet. The files of durable state machines count too, because they hold
    /// the data of their checkpoints.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        let state = self.0.state.borrow();
        state.files.total.saturating_add(state.machine_bytes)
    }

    /// Records the total size of the files of durable state machines.
    pub(crate) fn set_machine_bytes(&self, bytes: u64) {
        self.0.state.borrow_mut().machine_bytes = bytes;
    }

    /// Returns the cluster that new snapshots name.
    pub(crate) fn cluster(&self) -> Option<ClusterUuid> {
        self.0.cluster.get()
    }

    /// Returns the size of the files of a shard's newest snapshot. This exceeds the size of the
    /// state, because chunks are block-aligned.
    #[must_use]
    pub fn newest_disk_bytes(&self, shard: ShardId) -> u64 {
        let Some(newest) = self.newest(shard) else { return 0 };
        let files = &self.0.state.borrow().files;
        let kinds =
            [FileKind::Manifest, FileKind::Chunks].map(|kind| FileName::new(newest.id, kind));
        kinds.iter().filter_map(|name| files.get(name)).sum()
    }

    /// Returns the size of the local snapshots that are being written.
    #[must_use]
    pub fn writing_bytes(&self) -> u64 {
        let state = self.0.state.borrow();
        let chunks = |id: &SnapshotId| state.files.get(&FileName::new(*id, FileKind::Chunks));
        state.writing.values().filter_map(chunks).sum()
    }

    /// Sets the quota that decides whether chunk files may grow. Existing files are not affected.
    /// Manifests count toward the total, but are checked against the quota only if several are
    /// written at once.
    pub fn limit(&self, quota: Quota) {
        *self.0.quota.borrow_mut() = Some(quota);
    }

    /// Keeps a snapshot's files while the pin exists, even if it is no longer the newest. Returns
    /// `None` if there is no such snapshot.
    #[must_use]
    pub fn pin(&self, id: SnapshotId) -> Option<Pin> {
        self.manifest(id)?;
        let state = self.0.state.clone();
        state.borrow_mut().held.get_mut(&id)?.pins += 1;
        Some(Pin { state, id })
    }

    /// Removes the files that a shard's newest snapshot supersedes, and returns the number of bytes
    /// freed.
    ///
    /// This removes older unpinned snapshots, as well as damaged snapshots and partial downloads up
    /// to the newest snapshot's index. It also removes the files of dropped writers. If the shard
    /// has no complete snapshot, none of its snapshots is removed. A pinned snapshot is removed by
    /// a later call.
    ///
    /// # Errors
    ///
    /// Returns [`WriteError::Io`] if some files could not be removed, in which case the next call
    /// retries. Returns [`WriteError::Latched`] if the store has failed.
    pub async fn remove_older(&self, shard: ShardId) -> Result<u64, WriteError> {
        self.0.state.borrow_mut().superseded.insert(shard);
        let turn = self.0.gate.enter().await;
        {
            // Serve all waiting calls at once, so that they share the syncs of the directory.
            let state = &mut *self.0.state.borrow_mut();
            for shard in std::mem::take(&mut state.superseded) {
                state.give_up_older(shard);
            }
        }
        self.0.sweep(&turn).await
    }

    /// Returns the shards that have any files.
    pub(crate) fn shards(&self) -> BTreeSet<ShardId> {
        self.0.state.borrow().files.keys().map(|name| name.id.shard).collect()
    }

    /// Discards all snapshots of `shards`, and removes their files. Returns true if the removal is
    /// complete and durable. Otherwise a transfer still uses a file, or the disk has failed.
    pub(crate) async fn remove_shards(&self, shards: &[ShardId]) -> bool {
        let turn = self.0.gate.enter().await;
        shards.iter().for_each(|shard| self.0.state.borrow_mut().discard_all(*shard));
        let _ = self.0.sweep(&turn).await; // it logs its errors
        let state = self.0.state.borrow();
        let unremoved: BTreeSet<ShardId> = state.garbage.iter().map(|it| it.id.shard).collect();
        let is_gone = |shard: &ShardId| {
            state.held.range(ids_of(*shard)).next().is_none()
                && !state.offers.contains_key(shard)
                && !unremoved.contains(shard)
        };
        state.latched.is_none() && shards.iter().all(is_gone)
    }

    /// Discards a snapshot with damaged chunks, so that an older one becomes the newest again and a
    /// new one can be written at the same index. Its files are removed once they are no longer
    /// pinned.
    ///
    /// # Errors
    ///
    /// Fails like [`SnapshotStore::remove_older`]. The snapshot is discarded regardless.
    pub async fn discard(&self, id: SnapshotId) -> Result<(), WriteError> {
        self.discard_range(id..=id).await
    }

    /// Like [`SnapshotStore::discard`], for a replica that continues without any snapshot. An older
    /// one that a crash has left would become the newest, and block those at or below its index.
    ///
    /// # Errors
    ///
    /// Fails like [`SnapshotStore::discard`].
    pub async fn discard_with_older(&self, id: SnapshotId) -> Result<(), WriteError> {
        self.discard_range(*ids_of(id.shard).start()..=id).await
    }

    async fn discard_range(&self, ids: RangeInclusive<SnapshotId>) -> Result<(), WriteError> {
        let turn = self.0.gate.enter().await;
        if self.0.state.borrow().held.range(ids.clone()).next().is_none() {
            return Ok(());
        }
        sometimes!(snapshot_discarded);
        self.0.state.borrow_mut().discard_held(ids);
        self.0.sweep(&turn).await.map(drop)
    }
}

/// A guard that keeps a snapshot's files from being removed. See [`SnapshotStore::pin`].
#[derive(Debug)]
pub struct Pin {
    state: Rc<RefCell<State>>,
    id: SnapshotId,
}

impl Pin {
    /// Returns the id of the pinned snapshot.
    #[must_use]
    pub fn id(&self) -> SnapshotId {
        self.id
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let state = &mut *self.state.borrow_mut();
        let Some(held) = state.held.get_mut(&self.id) else {
            debug_assert!(false, "{} was removed while it was pinned", self.id);
            return;
        };
        held.pins -= 1;
        if held.pins == 0 && held.discarded {
            state.held.remove(&self.id);
            state.give_up(self.id);
        }
    }
}

/// A file that is written, and not yet durable.
#[must_use]
pub(super) struct Unsynced<F> {
    name: FileName,
    file: F,
}

impl<F: DiskFile> Unsynced<F> {
    /// Makes the content durable, and closes the file.
    pub(super) async fn sync(self) -> Result<(), WriteError> {
        self.file.sync().await.map_err(|error| WriteError::io("syncing", self.name, &error))
    }
}

/// A guard that makes the store read-only if a rename is cancelled before it completes.
struct Unsettled<'a, D: Disk> {
    shared: &'a Shared<D>,
    file: FileName,
    settled: bool,
}

impl<D: Disk> Drop for Unsettled<'_, D> {
    fn drop(&mut self) {
        if !self.settled {
            // This happens when a node stops, so it is reported only if another write follows.
            let message = format!("the rename of {} was dropped before it completed", self.file);
            self.shared.latch_silently(message);
        }
    }
}

impl<D: Disk> Shared<D> {
    /// Syncs the directory. A failure makes the store read-only, because it is then unknown which
    /// names are durable, and a retry could falsely report success.
    pub(super) async fn sync_dir(&self, _turn: &Turn<'_>) -> Result<(), WriteError> {
        let DirSyncs { in_progress, begun, done } = &self.dir_syncs;
        // A sync that has already begun may not include the caller's changes.
        let needed = begun.get() + 1;
        let _alone = in_progress.enter().await;
        if done.get() >= needed {
            sometimes!(snapshot_dir_sync_shared);
            return Ok(());
        }
        if let Some(latched) = &self.state.borrow().latched {
            return Err(latched.clone());
        }
        begun.set(begun.get() + 1);
        match self.disk.sync_dir().await {
            Ok(()) => {
                done.set(begun.get());
                self.state.borrow_mut().unsynced_removals = false;
                Ok(())
            }
            Err(error) => Err(self.latch(format!("syncing the directory failed: {error}"))),
        }
    }

    /// Renames a file durably. A failure or cancellation makes the store read-only, because the
    /// file may have either name after a crash.
    pub(super) async fn put_in_place(
        &self,
        from: FileName,
        to: FileName,
        turn: &Turn<'_>,
    ) -> Result<(), WriteError> {
        let mut unsettled = Unsettled { shared: self, file: from, settled: false };
        let renamed = self.rename(from, to, turn).await;
        unsettled.settled = true;
        renamed
    }

    async fn rename(
        &self,
        from: FileName,
        to: FileName,
        turn: &Turn<'_>,
    ) -> Result<(), WriteError> {
        let (from_text, to_text) = (from.text(), to.text());
        let rename = async || self.disk.rename(&from_text, &to_text).await;
        if let Err(error) = patiently(&self.disk, rename).await {
            return Err(self.latch(format!("renaming {from} failed: {error}")));
        }
        {
            let files = &mut self.state.borrow_mut().files;
            let bytes = files.remove(&from).unwrap_or(0);
            files.insert(to, bytes);
        }
        self.sync_dir(turn).await
    }

    pub(super) fn latch(&self, message: String) -> WriteError {
        coracle_wal::log_error!("the snapshot store has failed: {message}");
        self.latch_silently(message)
    }

    fn latch_silently(&self, message: String) -> WriteError {
        sometimes!(snapshot_store_latched);
        let error = WriteError::Latched { message: message.into() };
        self.state.borrow_mut().latched.get_or_insert(error).clone()
    }

    /// Creates a file, which must not exist yet.
    pub(super) async fn create(
        &self,
        name: FileName,
        _turn: &Turn<'_>,
    ) -> Result<D::File, WriteError> {
        // Record the file first, because this future may be dropped during the open.
        let reserved = self.state.borrow().files.get(&name).copied().unwrap_or(0);
        self.state.borrow_mut().files.insert(name, reserved);
        let file = self.disk.open(&name.text(), OpenMode::CreateNew).await;
        file.map_err(|error| WriteError::io("creating", name, &error))
    }

    /// Counts `bytes` for a file if the quota allows it, and returns the size that was counted
    /// before. The file need not exist yet.
    pub(super) fn reserve(&self, name: FileName, bytes: u64) -> Result<u64, WriteError> {
        let (used, has) = {
            let State { files, machine_bytes, .. } = &*self.state.borrow();
            (files.total + machine_bytes, files.get(&name).copied().unwrap_or(0))
        };
        let refuses = |quota: &Quota| !quota(used, used - has + bytes);
        if bytes > has && self.quota.borrow().as_ref().is_some_and(refuses) {
            sometimes!(snapshot_over_quota);
            return Err(WriteError::NoRoom { file: name.text().into() });
        }
        self.state.borrow_mut().files.insert(name, bytes.max(has));
        Ok(has)
    }

    /// Allocates `bytes` of disk space for a file. The space is counted before it is allocated,
    /// because other tasks may check the quota meanwhile.
    pub(super) async fn allocate(
        &self,
        file: &D::File,
        name: FileName,
        bytes: u64,
    ) -> Result<(), WriteError> {
        let has = self.reserve(name, bytes)?;
        let allocated = file.allocate(bytes).await;
        allocated.map_err(|error| {
            self.state.borrow_mut().files.insert(name, has);
            WriteError::io("allocating", name, &error)
        })
    }

    /// Creates the file `name` with the content `bytes`. The content is durable afterwards, but the
    /// directory entry is not.
    pub(super) async fn write_file(
        &self,
        name: FileName,
        bytes: &[u8],
        turn: &Turn<'_>,
    ) -> Result<(), WriteError> {
        self.write_unsynced(name, bytes, turn).await?.sync().await
    }

    /// Like [`Self::write_file`], but leaves it to the caller to sync the file.
    pub(super) async fn write_unsynced(
        &self,
        name: FileName,
        bytes: &[u8],
        turn: &Turn<'_>,
    ) -> Result<Unsynced<D::File>, WriteError> {
        let file = self.create(name, turn).await?;
        let mut buf = AlignedBuf::zeroed(bytes.len());
        buf[..bytes.len()].copy_from_slice(bytes);
        let len = bytes.len().next_multiple_of(BLOCK_BYTES);
        self.state.borrow_mut().files.insert(name, len as u64);
        let (result, _) = transfer::write_all(&file, 0, buf, len).await;
        result.map_err(|error| WriteError::io("writing", name, &error))?;
        Ok(Unsynced { name, file })
    }

    /// Removes garbage files and returns the number of bytes freed. Chunk files go last, so a crash
    /// can leave orphaned chunks but never a manifest without its chunks.
    pub(super) async fn sweep(&self, turn: &Turn<'_>) -> Result<u64, WriteError> {
        let (first, then) = {
            let state = self.state.borrow();
            if let Some(latched) = &state.latched {
                return Err(latched.clone());
            }
            let garbage = state.garbage.iter().copied();
            garbage.partition::<Vec<_>, _>(|name| name.kind != FileKind::Chunks)
        };
        let mut freed = 0;
        let mut failure = None;
        let mut kept = BTreeSet::new();
        for names in [first, then] {
            for name in names {
                if kept.contains(&name.id) {
                    continue;
                }
                match self.remove(name).await {
                    Ok(bytes) => freed += bytes,
                    Err(error) => {
                        sometimes!(snapshot_not_removed);
                        coracle_wal::log_warn!("{error}");
                        kept.insert(name.id);
                        failure.get_or_insert(error);
                    }
                }
            }
            // Make the removals durable, including those of an earlier call that was cancelled.
            if self.state.borrow().unsynced_removals {
                self.sync_dir(turn).await?;
            }
        }
        failure.map_or(Ok(freed), Err)
    }

    /// Removes garbage and ensures that no file of `id` remains. Other files that cannot be removed
    /// are left for a later sweep.
    pub(super) async fn clear(&self, id: SnapshotId, turn: &Turn<'_>) -> Result<(), WriteError> {
        let swept = self.sweep(turn).await;
        self.check_cleared(id, &swept)
    }

    /// Returns the error of a sweep if it has left a file of `id`, or has made the store read-only.
    pub(super) fn check_cleared(
        &self,
        id: SnapshotId,
        swept: &Result<u64, WriteError>,
    ) -> Result<(), WriteError> {
        let state = self.state.borrow();
        let in_the_way = state.garbage.iter().any(|name| name.id == id);
        if in_the_way || state.latched.is_some() { swept.clone().map(drop) } else { Ok(()) }
    }

    async fn remove(&self, name: FileName) -> Result<u64, WriteError> {
        self.state.borrow_mut().unsynced_removals = true;
        match self.disk.remove(&name.text()).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let message: Arc<str> = error.to_string().into();
                let file = name.text().into();
                return Err(WriteError::Io {
                    action: "removing",
                    file,
                    kind: error.kind(),
                    message,
                });
            }
            Ok(()) | Err(_) => {}
        }
        if name.kind == FileKind::Chunks {
            // The space is freed only once the file is closed.
            self.left.borrow_mut().retain(|_, pipe| pipe.name() != name);
        }
        let mut state = self.state.borrow_mut();
        state.garbage.remove(&name);
        Ok(state.files.remove(&name).unwrap_or(0))
    }
}
