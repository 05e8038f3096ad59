//! [`Receiver`]: stores a snapshot of another replica, chunk by chunk in any order.

use std::rc::Rc;

use coracle_base::opaque_debug;
use coracle_base::task::fifo_lock::Turn;
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{AlignedBuf, Disk, OpenMode, sometimes};

use crate::identity::ClusterUuid;
use crate::snapshot::error::{ChunkError, ReadError, WriteError};
use crate::snapshot::manifest::{padded, position};
use crate::snapshot::name::{FileKind, FileName};
use crate::snapshot::pipe::Pipe;
use crate::snapshot::reader::{Ahead, Source};
use crate::snapshot::store::{Shared, SnapshotStore};
use crate::snapshot::{Manifest, ManifestError, SnapshotId, label};

/// A sink for a snapshot offered by another replica. The snapshot exists once [`Receiver::finish`]
/// succeeds. If the receiver is dropped earlier, its chunks are kept, and
/// [`SnapshotStore::receive`] with the same manifest resumes from them, even after a restart.
///
/// It uses at most [`SNAPSHOT_WRITES_IN_FLIGHT_MAX`](crate::limits::SNAPSHOT_WRITES_IN_FLIGHT_MAX)
/// in-flight buffers of [`Manifest::buffer_bytes`], the buffers that the caller is filling, and 4
/// bytes plus one bit per chunk.
pub struct Receiver<D: Disk> {
    pipe: Pipe<D::File>,
    manifest: Rc<Manifest>,
    places: Vec<u32>,
    present: Present,
    claim: Claim<D>,
}

/// The set of chunks that are written or being written. In-flight writes count because a failed
/// write aborts the download.
struct Present {
    words: Vec<u64>,
    missing: usize,
    chunks: u32,
}

impl Present {
    fn none(chunks: usize) -> Self {
        Self { words: vec![0; chunks.div_ceil(64)], missing: chunks, chunks: chunks as u32 }
    }

    fn has(&self, number: u32) -> bool {
        self.words[number as usize / 64] & (1 << (number % 64)) != 0
    }

    fn insert(&mut self, number: u32) {
        if !self.has(number) {
            self.words[number as usize / 64] |= 1 << (number % 64);
            self.missing -= 1;
        }
    }
}

/// A guard that marks a shard as having an active receiver.
struct Claim<D: Disk> {
    shared: Rc<Shared<D>>,
    id: SnapshotId,
    /// Whether the offer file (the manifest of the download) is durable. Until it is, the
    /// snapshot's files are garbage.
    begun: bool,
}

impl<D: Disk> Drop for Claim<D> {
    fn drop(&mut self) {
        let mut state = self.shared.state.borrow_mut();
        state.receiving.remove(&self.id.shard);
        if !self.begun {
            state.give_up(self.id);
        }
    }
}

impl<D: Disk> SnapshotStore<D> {
    /// Starts or resumes receiving a snapshot.
    ///
    /// Existing chunks are read and verified. If an earlier process wrote them, they are also
    /// rewritten (see the snapshot module's documentation). A partial download of the shard with a
    /// different manifest is discarded.
    ///
    /// When this returns, the offer is durable and disk space is reserved for all chunks. Verifying
    /// existing chunks uses
    /// [`SNAPSHOT_READS_IN_FLIGHT_MAX`](crate::limits::SNAPSHOT_READS_IN_FLIGHT_MAX) additional
    /// buffers.
    ///
    /// # Errors
    ///
    /// Returns any [`WriteError`] except [`WriteError::Incomplete`].
    pub async fn receive(&self, manifest: Manifest) -> Result<Receiver<D>, WriteError> {
        let id = manifest.id;
        let own = self.0.cluster.get();
        let manifest =
            checked(manifest, own).map_err(|flaw| WriteError::Impossible { id, flaw })?;
        let shared = self.0.clone();
        let turn = shared.gate.enter().await;
        let left = shared.left.borrow_mut().remove(&id.shard);
        let sound = match left {
            Some(mut pipe) => {
                sometimes!(snapshot_writes_left);
                pipe.drain().await.is_ok()
            }
            None => true,
        };
        let (mut claim, known) = {
            let state = &mut *shared.state.borrow_mut();
            state.check_new(id)?;
            let writing = state.writing.get(&id.shard).filter(|busy| **busy == id);
            if let Some(busy) = state.receiving.get(&id.shard).or(writing) {
                return Err(WriteError::Busy { id, busy: *busy });
            }
            let known = state.offers.get(&id.shard).filter(|offer| sound && ***offer == manifest);
            let known = known.cloned();
            if known.is_none() {
                sometimes!(snapshot_offer_replaced, state.offers.contains_key(&id.shard));
                state.give_up_offer(id.shard);
                // Mark any leftover files of this snapshot as garbage.
                state.give_up(id);
            }
            state.receiving.insert(id.shard, id);
            (Claim { shared: self.0.clone(), id, begun: known.is_some() }, known)
        };
        shared.clear(id, &turn).await?;
        let result = match &known {
            Some(_) => {
                // Return without discarding the download if the chunk file cannot be opened,
                // because its contents may still be good.
                let file = reopen(&shared, id).await?;
                go_on(&shared, file, &manifest, &turn).await
            }
            None => begin(&shared, &manifest, &turn).await,
        };
        let file = match result {
            Ok(file) => file,
            Err(error) => {
                sometimes!(snapshot_no_room, matches!(error, WriteError::NoRoom { .. }));
                shared.state.borrow_mut().offers.remove(&id.shard);
                shared.state.borrow_mut().give_up(id);
                // Ignore a failed removal: `sweep` logs it, and a later sweep retries.
                let _ = shared.sweep(&turn).await;
                return Err(error);
            }
        };
        claim.begun = true;
        drop(turn);
        let resumed = known.is_some();
        let manifest = known.unwrap_or_else(|| Rc::new(manifest));
        shared.state.borrow_mut().offers.insert(id.shard, manifest.clone());
        let pipe = Pipe::new(file, FileName::new(id, FileKind::Chunks), manifest.buffer_bytes());
        let present = Present::none(manifest.chunks.len());
        let places = manifest.places();
        let mut receiver = Receiver { pipe, manifest, places, present, claim };
        if resumed {
            sometimes!(snapshot_reception_resumed);
            receiver.find().await?;
        }
        shared.state.borrow_mut().unobserved.remove(&id.shard);
        Ok(receiver)
    }
}

/// Validates a manifest by rebuilding it from its fields, which the caller may have modified.
fn checked(manifest: Manifest, own: Option<ClusterUuid>) -> Result<Manifest, ManifestError> {
    if let Some(why) = manifest.foreign(own) {
        sometimes!(foreign_snapshot_refused);
        return Err(ManifestError::Field(why));
    }
    let (bytes, checksum, cluster) = (manifest.bytes, manifest.checksum, manifest.cluster);
    let made = Manifest::new(manifest.id, manifest.configuration, manifest.chunks)?;
    if (made.bytes, made.checksum) != (bytes, checksum) {
        let flaw = "its total size or checksum does not match its chunks".to_owned();
        return Err(ManifestError::Field(flaw));
    }
    Ok(Manifest { cluster, ..made })
}

/// Stores the manifest as an offer file, which marks a download in progress, and creates the chunk
/// file.
async fn begin<D: Disk>(
    shared: &Shared<D>,
    manifest: &Manifest,
    turn: &Turn<'_>,
) -> Result<D::File, WriteError> {
    let offer = FileName::new(manifest.id, FileKind::Offer);
    shared.write_file(offer, &manifest.encode(&shared.log_id), turn).await?;
    let file = new_chunks(shared, manifest, turn).await?;
    shared.sync_dir(turn).await?;
    Ok(file)
}

/// Creates the chunk file at its full size, so that a full disk is noticed before the download.
async fn new_chunks<D: Disk>(
    shared: &Shared<D>,
    manifest: &Manifest,
    turn: &Turn<'_>,
) -> Result<D::File, WriteError> {
    let name = FileName::new(manifest.id, FileKind::Chunks);
    let file = shared.create(name, turn).await?;
    reserve(shared, &file, manifest).await?;
    Ok(file)
}

async fn reserve<D: Disk>(
    shared: &Shared<D>,
    file: &D::File,
    manifest: &Manifest,
) -> Result<(), WriteError> {
    let name = FileName::new(manifest.id, FileKind::Chunks);
    shared.allocate(file, name, manifest.file_bytes() + BLOCK_BYTES as u64).await
}

/// Opens the chunk file left by an earlier receiver, if there is one.
async fn reopen<D: Disk>(
    shared: &Shared<D>,
    id: SnapshotId,
) -> Result<Option<D::File>, WriteError> {
    let name = FileName::new(id, FileKind::Chunks);
    if !shared.state.borrow().files.contains_key(&name) {
        return Ok(None);
    }
    let file = shared.disk.open(&name.text(), OpenMode::Existing).await;
    file.map(Some).map_err(|error| WriteError::io("opening", name, &error))
}

/// Prepares to resume a download: ensures that the offer file (the manifest of the download) is
/// durable and that space is reserved for all chunks.
async fn go_on<D: Disk>(
    shared: &Shared<D>,
    file: Option<D::File>,
    manifest: &Manifest,
    turn: &Turn<'_>,
) -> Result<D::File, WriteError> {
    let unobserved = shared.state.borrow().unobserved.contains(&manifest.id.shard);
    if unobserved {
        // Rewrite the offer file, which later becomes the manifest. Like the chunks, it may exist
        // only in a cache: see `Receiver::find`.
        let name = |kind| FileName::new(manifest.id, kind);
        let (part, offer) = (name(FileKind::Part), name(FileKind::Offer));
        shared.write_file(part, &manifest.encode(&shared.log_id), turn).await?;
        shared.sync_dir(turn).await?;
        shared.put_in_place(part, offer, turn).await?;
    }
    let Some(file) = file else {
        // A crash happened before the chunk file's name was durable.
        sometimes!(snapshot_offer_without_chunks);
        let file = new_chunks(shared, manifest, turn).await?;
        shared.sync_dir(turn).await?;
        return Ok(file);
    };
    reserve(shared, &file, manifest).await?;
    Ok(file)
}

impl<D: Disk> Receiver<D> {
    /// Determines which chunks are already present. An unreadable chunk counts as missing and is
    /// downloaded again.
    ///
    /// Chunks written by an earlier process are rewritten. A write whose failure that process never
    /// observed may have left its bytes in a cache, where no later sync makes them durable.
    async fn find(&mut self) -> Result<(), WriteError> {
        let unobserved = {
            let state = self.claim.shared.state.borrow();
            state.unobserved.contains(&self.manifest.id.shard)
        };
        let disk = self.claim.shared.disk.clone();
        let source = Rc::new(Source::new(
            disk,
            self.pipe.file.clone(),
            FileKind::Chunks,
            self.manifest.clone(),
        ));
        let mut ahead = Ahead::new(source, 0);
        while let Some((number, result, mut buf)) = ahead.next().await {
            match result {
                Ok(len) if unobserved => {
                    let padded = padded(len);
                    buf[len..padded].fill(0);
                    if let Err(error) = self.pipe.room().await {
                        return Err(self.fail(error).await);
                    }
                    self.present.insert(number);
                    let position = position(self.places[number as usize]);
                    self.pipe.submit(position, buf, padded).await;
                }
                Ok(_) => self.present.insert(number),
                Err(ReadError::Damaged { .. }) => {}
                Err(error) => coracle_wal::log_warn!("{error}; fetching the chunk again"),
            }
        }
        sometimes!(snapshot_chunks_found, self.present.missing < self.manifest.chunks.len());
        Ok(())
    }

    /// Returns the manifest of the snapshot being received.
    #[must_use]
    pub fn manifest(&self) -> &Rc<Manifest> {
        &self.manifest
    }

    /// Returns the numbers of the missing chunks in ascending order.
    pub fn missing(&self) -> impl Iterator<Item = u32> + '_ {
        (0..self.present.chunks).filter(|number| !self.present.has(*number))
    }

    /// Returns the number of missing chunks.
    #[must_use]
    pub fn missing_count(&self) -> usize {
        self.present.missing
    }

    /// Returns a buffer of [`Manifest::buffer_bytes`], which fits any chunk. Its content is
    /// arbitrary.
    pub fn buffer(&self) -> AlignedBuf {
        self.pipe.buffer()
    }

    /// Verifies and stores the first `len` bytes of `buf` as chunk `number`. The bytes may be
    /// untrusted. Returns once the write is submitted, which may require waiting for an earlier
    /// write. A chunk that is already present is ignored.
    ///
    /// # Errors
    ///
    /// After [`ChunkError::Unknown`], [`ChunkError::Length`] or [`ChunkError::Checksum`], nothing
    /// was written and the download can continue. After [`ChunkError::Write`], the download is
    /// aborted and its files are removed. It can be started again if the cause is
    /// [`WriteError::NoRoom`].
    ///
    /// # Panics
    ///
    /// Panics if `len` exceeds the length of `buf`.
    pub async fn put(
        &mut self,
        number: u32,
        mut buf: AlignedBuf,
        len: usize,
    ) -> Result<(), ChunkError> {
        self.pipe.check()?;
        let id = self.manifest.id;
        let Some(chunk) = self.manifest.chunks.get(number as usize) else {
            let chunks = self.manifest.chunks.len();
            return Err(ChunkError::Unknown { id, number, chunks });
        };
        if len != chunk.bytes as usize {
            let expected = chunk.bytes;
            return Err(ChunkError::Length { id, number, found: len, expected });
        }
        let found = crc32fast::hash(&buf[..len]);
        if found != chunk.checksum {
            sometimes!(snapshot_chunk_refused);
            return Err(ChunkError::Checksum { id, number, found, expected: chunk.checksum });
        }
        if self.present.has(number) {
            sometimes!(snapshot_chunk_again);
            return Ok(());
        }
        let padded = padded(len);
        buf[len..padded].fill(0);
        if let Err(error) = self.pipe.room().await {
            return Err(self.fail(error).await.into());
        }
        self.present.insert(number);
        self.pipe.submit(position(self.places[number as usize]), buf, padded).await;
        Ok(())
    }

    /// Makes all chunks stored so far durable, so that a later receiver can reuse them after a
    /// crash.
    ///
    /// # Errors
    ///
    /// Returns [`WriteError::NoRoom`] or [`WriteError::Io`]. The download is then aborted and its
    /// files are removed.
    pub async fn sync(&mut self) -> Result<(), WriteError> {
        match self.pipe.sync().await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.fail(error).await),
        }
    }

    /// Makes the snapshot durable and the shard's newest.
    ///
    /// Await this to completion, because the store latches if the future is dropped midway. The
    /// snapshot is already fully verified: each chunk when it was stored or found, and the chunk
    /// table by the manifest's checksum.
    ///
    /// # Errors
    ///
    /// Returns [`WriteError::Incomplete`] if chunks are missing. The existing chunks are then kept
    /// for a later receiver. After [`WriteError::Outdated`] or [`WriteError::Io`], the download is
    /// aborted and its files are removed. After [`WriteError::Latched`], the snapshot may or may
    /// not exist at the next start.
    pub async fn finish(mut self) -> Result<Rc<Manifest>, WriteError> {
        let id = self.manifest.id;
        if self.present.missing > 0 {
            return Err(WriteError::Incomplete { id, missing: self.present.missing });
        }
        let shared = self.claim.shared.clone();
        if let Err(error) = self.pipe.room().await {
            return Err(self.fail(error).await);
        }
        let label = label::encode(id, &shared.log_id, self.pipe.buffer());
        self.pipe.submit(self.manifest.file_bytes(), label, BLOCK_BYTES).await;
        self.sync().await?;
        let turn = shared.gate.enter().await;
        let outdated = shared.state.borrow().check_new(id);
        if let Err(error) = outdated {
            drop(turn);
            return Err(self.fail(error).await);
        }
        let (offer, name) =
            (FileName::new(id, FileKind::Offer), FileName::new(id, FileKind::Manifest));
        // Renaming the offer file is enough. It already holds the manifest, and both it and the
        // chunk file's name are durable.
        shared.put_in_place(offer, name, &turn).await?;
        let mut state = shared.state.borrow_mut();
        state.offers.remove(&id.shard);
        state.hold(self.manifest.clone());
        Ok(self.manifest.clone())
    }

    async fn fail(&mut self, error: WriteError) -> WriteError {
        sometimes!(snapshot_write_failed, matches!(error, WriteError::Io { .. }));
        let error = self.pipe.fail(error);
        // Wait for in-flight writes before removing the file, so that they cannot land in space
        // that has been reassigned.
        let _ = self.pipe.drain().await;
        let shared = self.claim.shared.clone();
        let turn = shared.gate.enter().await;
        {
            let state = &mut *shared.state.borrow_mut();
            if state.latched.is_none() && state.offers.remove(&self.manifest.id.shard).is_some() {
                state.give_up(self.manifest.id);
            }
        }
        // Ignore a failed removal: `sweep` logs it, and a later sweep retries.
        let _ = shared.sweep(&turn).await;
        error
    }
}

impl<D: Disk> Drop for Receiver<D> {
    fn drop(&mut self) {
        if let Some(left) = self.pipe.leave() {
            self.claim.shared.left.borrow_mut().insert(self.manifest.id.shard, left);
        }
    }
}

opaque_debug!(Receiver<D: Disk>, id in manifest, missing in present);
