//! [`Export`]: the whole state of a durable machine, served like a snapshot but never stored.
//!
//! A transfer starts with a manifest that lists the checksum of every chunk. The state is therefore
//! read twice: once for the manifest, and again as the follower asks for each chunk. The chunks are
//! a header, those of the layers, and those of the machine.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::sink::Chunk;
use coracle_shard::on_disk::{Frozen, Progress, describe};
use coracle_wal::AlignedBuf;
use futures_util::future::{FutureExt, LocalBoxFuture};

use super::worker::{FilesInUse, Worker};
use crate::identity::ClusterUuid;
use crate::limits::{JOB_CHUNKS_MAX, SNAPSHOT_CHUNKS_MAX};
use crate::snapshot::transfer::serve::ChunkSource;
use crate::snapshot::{Manifest, ReadError, SnapshotId};

/// Reads a [`Frozen`] state on other threads, and drops it there.
pub(super) struct Reader {
    worker: Rc<Worker>,
    /// `None` only while it is dropped.
    frozen: Option<Arc<Frozen>>,
    _files: FilesInUse,
    /// Whether damage is only recorded, so that the replica keeps serving.
    pub(super) is_check: bool,
}

impl Reader {
    pub(super) fn new(worker: Rc<Worker>, frozen: Frozen) -> Self {
        Self { _files: worker.use_files(), worker, frozen: Some(Arc::new(frozen)), is_check: false }
    }

    /// Runs `code` on another thread. An error stops the replica.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        code: impl FnOnce(&Frozen) -> Result<T, MachineError> + Send + 'static,
    ) -> Option<T> {
        self.worker.machine().check_running().ok()?;
        let frozen = self.frozen.clone()?;
        let is_check = self.is_check;
        let result = self.worker.run(move || match code(&frozen) {
            Err(error) if is_check && error.is_damage() => Ok(Err(error)),
            result => result.map(Ok),
        });
        let result = result.await.map_err(|error| self.worker.stop(&error)).ok()?;
        result.inspect_err(|error| self.worker.note_damage(error)).ok()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.worker.drop_elsewhere(self.frozen.take());
    }
}

/// A state that followers can download.
pub(crate) struct Export {
    reader: Reader,
    manifest: Rc<Manifest>,
    /// The position of each of the machine's chunks in its view.
    positions: Vec<Vec<u8>>,
    /// Whether a follower has begun to download it.
    pub(crate) is_requested: Cell<bool>,
}

impl Export {
    /// Reads the whole state in order to make the manifest. Returns `None` if `is_wanted` turns
    /// false, or if the replica stops.
    pub(crate) async fn prepare(
        worker: Rc<Worker>,
        frozen: Frozen,
        cluster: Option<ClusterUuid>,
        is_wanted: impl Fn() -> bool,
    ) -> Option<Self> {
        let Progress { index, term, configuration, .. } = frozen.progress.clone();
        let id = SnapshotId { shard: worker.shard(), index, term };
        let reader = Reader::new(worker, frozen);
        let leading = |it: &Frozen| Ok(it.leading.iter().map(|bytes| describe(bytes)).collect());
        let mut chunks: Vec<Chunk> = reader.read(leading).await?;
        let (mut positions, mut next) = (Vec::new(), Some(Vec::new()));
        while let Some(from) = next.filter(|_| chunks.len() <= SNAPSHOT_CHUNKS_MAX) {
            if !is_wanted() {
                return None;
            }
            let found;
            (found, next) = reader.read(move |frozen| survey(frozen, from)).await?;
            for (position, chunk) in found.into_iter().filter(|(_, chunk)| chunk.bytes > 0) {
                chunks.push(chunk);
                positions.push(position);
            }
        }
        let manifest = Manifest::new(id, configuration, chunks).map_err(|flaw| {
            reader.worker.stop(&MachineError::failed(format!("its state cannot be sent: {flaw}")))
        });
        let manifest = Rc::new(Manifest { cluster, ..manifest.ok()? });
        Some(Self { reader, manifest, positions, is_requested: Cell::new(false) })
    }

    async fn read(&self, number: usize) -> Option<AlignedBuf> {
        let expected = *self.manifest.chunks.get(number)?;
        let leading = self.manifest.chunks.len() - self.positions.len();
        let from = number.checked_sub(leading).map(|own| self.positions[own].clone());
        let read = move |frozen: &Frozen| {
            let Some(from) = from else {
                let bytes = &frozen.leading[number];
                let mut buf = AlignedBuf::arbitrary(bytes.len());
                buf[..bytes.len()].copy_from_slice(bytes);
                return Ok(buf);
            };
            let (buf, found, _) = frozen.read(&from)?;
            let changed = || MachineError::failed("its view gave different data for one position");
            (found == expected).then_some(buf).ok_or_else(changed)
        };
        self.reader.read(read).await
    }
}

/// Some chunks with their positions, and the position of the next one.
type Survey = (Vec<(Vec<u8>, Chunk)>, Option<Vec<u8>>);

/// Describes as many chunks as one job may read.
fn survey(frozen: &Frozen, from: Vec<u8>) -> Result<Survey, MachineError> {
    let (mut found, mut next) = (Vec::new(), Some(from));
    while let Some(position) = next.take_if(|_| found.len() < JOB_CHUNKS_MAX) {
        let chunk;
        (_, chunk, next) = frozen.read(&position)?;
        found.push((position, chunk));
    }
    Ok((found, next))
}

impl ChunkSource for Export {
    fn manifest(&self) -> &Rc<Manifest> {
        &self.manifest
    }

    fn note_request(&self) {
        self.is_requested.set(true);
    }

    fn chunk(&self, number: u32) -> LocalBoxFuture<'_, Result<AlignedBuf, ReadError>> {
        let missing = ReadError::Missing { id: self.manifest.id };
        self.read(number as usize).map(|buf| buf.ok_or(missing)).boxed_local()
    }
}
