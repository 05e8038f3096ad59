//! Reads a stored snapshot in steps, in search of damage that would prevent a start.

use std::io;

use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::stored_files::Cursor;
use coracle_wal::{Disk, DiskFile, OpenMode};

use crate::snapshot::name::{FileKind, FileName};
use crate::snapshot::open::{Sheet, sheet};
use crate::snapshot::problem::Problem;
use crate::snapshot::{Manifest, ReadError, SnapshotId, SnapshotStore, label};

impl<D: Disk> SnapshotStore<D> {
    /// Verifies the next chunks, and the manifest with the first of them. The cursor's file is the
    /// number of a chunk. Returns true if chunks are left.
    pub(crate) async fn check(
        &self,
        id: SnapshotId,
        cursor: &mut Cursor,
    ) -> Result<bool, MachineError> {
        let convert = |error| match error {
            ReadError::Damaged { .. } => MachineError::damaged(error),
            _ => MachineError::failed(error),
        };
        let reader = self.reader(id).await.map_err(convert)?;
        if cursor.file.is_none() {
            self.check_manifest(reader.manifest()).await?;
        }
        let (next, end) = (cursor.file.get_or_insert(0), cursor.bytes + Cursor::STEP_BYTES as u64);
        while (*next as usize) < reader.manifest().chunks.len() {
            if cursor.bytes >= end {
                return Ok(true);
            }
            cursor.bytes += reader.chunk(*next as u32).await.map_err(convert)?.len() as u64;
            *next += 1;
        }
        Ok(false)
    }

    /// Verifies the file of `manifest`, and the label of its chunks.
    async fn check_manifest(&self, manifest: &Manifest) -> Result<(), MachineError> {
        let (disk, log_id, id) = (&self.0.disk, &self.0.log_id, manifest.id);
        let open = async |name: FileName| {
            disk.open(&name.text(), OpenMode::Existing).await.map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => MachineError::damaged(format!("{name} is missing")),
                _ => error.into(),
            })
        };
        let damaged = |name: FileName, kind| {
            Err(MachineError::damaged(Problem { id, file: name.text(), kind }.to_string()))
        };
        let name = FileName::new(id, FileKind::Manifest);
        let file = open(name).await?;
        let found = sheet(disk, &file, file.size().await?, log_id, name).await;
        if let Sheet::Bad(kind) = found.map_err(MachineError::failed)? {
            return damaged(name, kind);
        }
        let name = FileName::new(id, FileKind::Chunks);
        if !self.0.state.borrow().files.contains_key(&name) {
            return Ok(());
        }
        let problem = label::check(disk, &open(name).await?, manifest, log_id).await?;
        problem.map_or(Ok(()), |kind| damaged(name, kind))
    }
}
