//! [`Writer`]: stores a snapshot of the local state.

use std::rc::Rc;

use coracle_base::task::fifo_lock::Turn;
use coracle_raft::membership::Configuration;
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::sink::Chunk;
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{AlignedBuf, Disk, sometimes};
use futures_util::future::join;

use crate::limits::{SNAPSHOT_ALLOCATION_BYTES_MAX, SNAPSHOT_CHUNKS_MAX};
use crate::snapshot::error::WriteError;
use crate::snapshot::manifest::{INLINE_CHUNKS_OFFSET, padded};
use crate::snapshot::name::{FileKind, FileName};
use crate::snapshot::pipe::Pipe;
use crate::snapshot::store::{Shared, SnapshotStore, Unsynced};
use crate::snapshot::{Manifest, ManifestError, SnapshotId, label};

/// A sink that stores a snapshot chunk by chunk. The snapshot exists once [`Writer::finish`]
/// succeeds. If the writer is dropped earlier, its files are removed by the next modification of
/// the store or at the next start.
///
/// It uses at most [`SNAPSHOT_WRITES_IN_FLIGHT_MAX`](crate::limits::SNAPSHOT_WRITES_IN_FLIGHT_MAX)
/// in-flight or free buffers of [`SNAPSHOT_CHUNK_BYTES_MAX`] (8 MiB in total), the buffer that the
/// caller is filling, and 8 bytes per chunk.
pub struct Writer<D: Disk> {
    pipe: Pipe<D::File>,
    chunks: Vec<Chunk>,
    /// File offset of the next chunk.
    position: u64,
    /// Bytes of disk space allocated to the file.
    allocated: u64,
    claim: Claim<D>,
}

/// A guard that marks a snapshot as being written. When it is dropped, the files become garbage
/// unless `leave` is set.
pub(super) struct Claim<D: Disk> {
    shared: Rc<Shared<D>>,
    id: SnapshotId,
    /// Whether the files must be kept, because the store now owns them or their state is uncertain.
    leave: bool,
}

impl<D: Disk> Drop for Claim<D> {
    fn drop(&mut self) {
        let mut state = self.shared.state.borrow_mut();
        state.writing.remove(&self.id.shard);
        if !self.leave {
            state.give_up(self.id);
        }
    }
}

impl<D: Disk> SnapshotStore<D> {
    /// Starts writing a snapshot. A partial download of the same snapshot is discarded.
    ///
    /// # Errors
    ///
    /// Returns any [`WriteError`] except [`WriteError::Incomplete`].
    pub async fn create(&self, id: SnapshotId) -> Result<Writer<D>, WriteError> {
        let turn = self.0.gate.enter().await;
        let claim = self.claim(id, &turn)?;
        self.0.clear(id, &turn).await?;
        let name = FileName::new(id, FileKind::Chunks);
        let pipe = Pipe::new(self.0.create(name, &turn).await?, name, SNAPSHOT_CHUNK_BYTES_MAX);
        Ok(Writer { pipe, chunks: Vec::new(), position: 0, allocated: 0, claim })
    }

    /// Reserves `id` for a writer, and marks any leftover files of that snapshot as garbage.
    pub(super) fn claim(&self, id: SnapshotId, _turn: &Turn<'_>) -> Result<Claim<D>, WriteError> {
        if let Some(flaw) = id.flaw() {
            return Err(WriteError::Impossible { id, flaw: ManifestError::Field(flaw) });
        }
        let state = &mut *self.0.state.borrow_mut();
        state.check_new(id)?;
        let receiving = state.receiving.get(&id.shard).filter(|busy| **busy == id);
        if let Some(busy) = state.writing.get(&id.shard).or(receiving) {
            return Err(WriteError::Busy { id, busy: *busy });
        }
        if state.offers.get(&id.shard).is_some_and(|offer| offer.id == id) {
            sometimes!(snapshot_offer_overtaken);
            state.give_up_offer(id.shard);
        }
        state.give_up(id);
        state.writing.insert(id.shard, id);
        Ok(Claim { shared: self.0.clone(), id, leave: false })
    }
}

impl<D: Disk> Claim<D> {
    /// Writes the files of a small snapshot. The caller must sync them and
    /// [publish](Self::publish) the manifest within the same `turn`.
    pub(super) async fn write(
        &self,
        chunks: Vec<(AlignedBuf, usize)>,
        configuration: Configuration,
        is_first: bool,
        turn: &Turn<'_>,
    ) -> Result<(Manifest, Vec<Unsynced<D::File>>), WriteError> {
        let (id, shared) = (self.id, &self.shared);
        let (mut table, mut bytes) = (Vec::new(), Vec::new());
        for (buf, len) in chunks {
            table.push(Chunk { bytes: len as u32, checksum: crc32fast::hash(&buf[..len]) });
            bytes.extend_from_slice(&buf[..len]);
            bytes.resize(padded(bytes.len()), 0);
        }
        let manifest = self.manifest(configuration, table)?;
        // Released versions read the snapshots of fixed shards, and need two files.
        if !id.shard.is_fixed() {
            let file = self.write_inline(&manifest, &bytes, turn).await?;
            return Ok((manifest, vec![file]));
        }
        bytes.extend_from_slice(&label::encode(
            id,
            &shared.log_id,
            AlignedBuf::zeroed(BLOCK_BYTES),
        ));
        let name = FileName::new(id, FileKind::Chunks);
        shared.reserve(name, bytes.len() as u64)?;
        // The disk budget has a margin for a few manifests, but not for those of a whole group.
        if !is_first {
            shared.reserve(FileName::new(id, FileKind::Part), BLOCK_BYTES as u64)?;
        }
        // Wait for both, because a file must not be removed while writes are in flight.
        let written =
            join(shared.write_unsynced(name, &bytes, turn), self.write_manifest(&manifest, turn))
                .await;
        Ok((manifest, vec![written.0?, written.1?]))
    }

    /// Writes the manifest under its temporary name, followed by the padded `chunks`.
    async fn write_inline(
        &self,
        manifest: &Manifest,
        chunks: &[u8],
        turn: &Turn<'_>,
    ) -> Result<Unsynced<D::File>, WriteError> {
        let Self { shared, id, .. } = self;
        shared.state.borrow().check_new(*id)?;
        let mut bytes = manifest.encode(&shared.log_id);
        assert!(bytes.len() as u64 <= INLINE_CHUNKS_OFFSET, "{id} is not small");
        bytes.resize(INLINE_CHUNKS_OFFSET as usize, 0);
        bytes.extend_from_slice(chunks);
        let name = FileName::new(*id, FileKind::Part);
        shared.reserve(name, bytes.len() as u64)?;
        shared.write_unsynced(name, &bytes, turn).await
    }

    fn manifest(
        &self,
        configuration: Configuration,
        chunks: Vec<Chunk>,
    ) -> Result<Manifest, WriteError> {
        let manifest = Manifest::new(self.id, configuration, chunks);
        let manifest = manifest.map_err(|flaw| WriteError::Impossible { id: self.id, flaw })?;
        Ok(Manifest { cluster: self.shared.cluster.get(), ..manifest })
    }

    /// Writes the manifest under its temporary name.
    async fn write_manifest(
        &self,
        manifest: &Manifest,
        turn: &Turn<'_>,
    ) -> Result<Unsynced<D::File>, WriteError> {
        let Self { shared, id, .. } = self;
        shared.state.borrow().check_new(*id)?;
        let bytes = manifest.encode(&shared.log_id);
        shared.write_unsynced(FileName::new(*id, FileKind::Part), &bytes, turn).await
    }

    /// Renames the manifest, which completes the snapshot. Its files must be durable.
    pub(super) async fn publish(
        &mut self,
        manifest: Manifest,
        turn: &Turn<'_>,
    ) -> Result<Rc<Manifest>, WriteError> {
        let [part, name] =
            [FileKind::Part, FileKind::Manifest].map(|kind| FileName::new(self.id, kind));
        // The names of the chunk file and the temporary manifest must be durable before the rename
        // marks the snapshot as complete.
        self.shared.sync_dir(turn).await?;
        self.leave = true;
        self.shared.put_in_place(part, name, turn).await?;
        let manifest = Rc::new(manifest);
        self.shared.state.borrow_mut().hold(manifest.clone());
        Ok(manifest)
    }
}

impl<D: Disk> Writer<D> {
    /// Returns the snapshot's id.
    #[must_use]
    pub fn id(&self) -> SnapshotId {
        self.claim.id
    }

    /// Returns the size of the chunks so far, including padding.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.position
    }

    /// Returns a buffer of [`SNAPSHOT_CHUNK_BYTES_MAX`] for the next chunk. Its content is
    /// arbitrary.
    pub fn buffer(&self) -> AlignedBuf {
        self.pipe.buffer()
    }

    /// Appends the first `len` bytes of `buf` as a chunk. Returns once the write is submitted,
    /// which may require waiting for an earlier write. This method yields only when it has to wait,
    /// so the caller should yield between chunks.
    ///
    /// # Errors
    ///
    /// Returns [`WriteError::NoRoom`], [`WriteError::Io`], or [`WriteError::Impossible`] if there
    /// are too many chunks. The snapshot is then aborted and its files are removed.
    ///
    /// # Panics
    ///
    /// Panics if `len` is 0, or exceeds [`SNAPSHOT_CHUNK_BYTES_MAX`] or the length of `buf`.
    pub async fn put(&mut self, buf: AlignedBuf, len: usize) -> Result<(), WriteError> {
        self.pipe.check()?;
        match self.try_put(buf, len).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.fail(error).await),
        }
    }

    async fn try_put(&mut self, mut buf: AlignedBuf, len: usize) -> Result<(), WriteError> {
        let range = 1..=SNAPSHOT_CHUNK_BYTES_MAX.min(buf.len());
        assert!(range.contains(&len), "a chunk of {len} bytes in a buffer of {}", buf.len());
        if self.chunks.len() == SNAPSHOT_CHUNKS_MAX {
            let flaw = format!("it has more than {SNAPSHOT_CHUNKS_MAX} chunks");
            return Err(WriteError::Impossible { id: self.id(), flaw: ManifestError::Field(flaw) });
        }
        let checksum = crc32fast::hash(&buf[..len]);
        let padded = padded(len);
        buf[len..padded].fill(0);
        self.pipe.room().await?;
        self.allocate(self.position + padded as u64).await?;
        self.chunks.push(Chunk { bytes: len as u32, checksum });
        let position = self.position;
        self.position += padded as u64;
        self.pipe.submit(position, buf, padded).await;
        Ok(())
    }

    /// Ensures that the file has space for `needed` bytes. The file grows by an eighth, capped at
    /// [`SNAPSHOT_ALLOCATION_BYTES_MAX`]. Writes then never extend the file, so they can run
    /// concurrently, and a full disk is detected between writes.
    async fn allocate(&mut self, needed: u64) -> Result<(), WriteError> {
        if needed <= self.allocated {
            return Ok(());
        }
        let step = (self.allocated / 8).min(SNAPSHOT_ALLOCATION_BYTES_MAX);
        let size = needed.max(padded((self.allocated + step) as usize) as u64);
        let name = FileName::new(self.id(), FileKind::Chunks);
        let Self { pipe, claim, .. } = self;
        match claim.shared.allocate(&pipe.file, name, size).await {
            Err(WriteError::NoRoom { .. }) if size > needed => {
                claim.shared.allocate(&pipe.file, name, needed).await?;
                self.allocated = needed;
            }
            allocated => {
                allocated?;
                self.allocated = size;
            }
        }
        Ok(())
    }

    /// Makes the snapshot durable and the shard's newest. `configuration` is the shard's membership
    /// at the snapshot's index.
    ///
    /// Await this to completion, because the store latches if the future is dropped midway.
    ///
    /// # Errors
    ///
    /// After any [`WriteError`], the snapshot is aborted and its files are removed. After
    /// [`WriteError::Latched`], it may or may not exist at the next start.
    pub async fn finish(
        mut self,
        configuration: Configuration,
    ) -> Result<Rc<Manifest>, WriteError> {
        match self.try_finish(configuration).await {
            Ok(manifest) => Ok(manifest),
            Err(error) => Err(self.fail(error).await),
        }
    }

    async fn try_finish(
        &mut self,
        configuration: Configuration,
    ) -> Result<Rc<Manifest>, WriteError> {
        let manifest = self.seal(configuration).await?;
        let shared = self.claim.shared.clone();
        let turn = shared.gate.enter().await;
        self.claim.write_manifest(&manifest, &turn).await?.sync().await?;
        self.claim.publish(manifest, &turn).await
    }

    /// Writes the label, makes the chunk file durable, and returns its manifest.
    async fn seal(&mut self, configuration: Configuration) -> Result<Manifest, WriteError> {
        let (id, block) = (self.id(), AlignedBuf::zeroed(BLOCK_BYTES));
        self.pipe.room().await?;
        self.allocate(self.position + BLOCK_BYTES as u64).await?;
        let label = label::encode(id, &self.claim.shared.log_id, block);
        self.pipe.submit(self.position, label, BLOCK_BYTES).await;
        self.pipe.sync().await?;
        self.claim.manifest(configuration, std::mem::take(&mut self.chunks))
    }

    /// Aborts the snapshot and removes its files.
    pub async fn abandon(mut self) {
        sometimes!(snapshot_abandoned);
        self.remove().await;
    }

    async fn fail(&mut self, error: WriteError) -> WriteError {
        sometimes!(snapshot_no_room, matches!(error, WriteError::NoRoom { .. }));
        sometimes!(snapshot_write_failed, matches!(error, WriteError::Io { .. }));
        let error = self.pipe.fail(error);
        self.remove().await;
        error
    }

    async fn remove(&mut self) {
        // Wait for in-flight writes before removing the file, so that they cannot land in space
        // that has been reassigned.
        let _ = self.pipe.drain().await;
        if self.claim.leave {
            return;
        }
        let shared = self.claim.shared.clone();
        let turn = shared.gate.enter().await;
        shared.state.borrow_mut().give_up(self.id());
        // Ignore a failed removal: `sweep` logs it, and a later sweep retries.
        let _ = shared.sweep(&turn).await;
    }
}

impl<D: Disk> std::fmt::Debug for Writer<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer")
            .field("id", &self.claim.id)
            .field("chunks", &self.chunks.len())
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}
