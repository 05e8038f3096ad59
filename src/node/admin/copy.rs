//! Sends a new snapshot of a shard over the admin port, for the backups of `coraclectl` 0.2 and
//! earlier. Later releases use `node/backup.rs`.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write};
use std::time::Instant;

use coracle_engine::core::RemoteCore;
use coracle_engine::snapshot::{INLINE_CHUNKS_OFFSET, Manifest, SnapshotId};
use coracle_engine::{CoreId, QueryError, ShardId};

use super::answer::{Administered, not_yet, refused, within};
use super::protocol::{Answer, Failure};

/// The open files of a snapshot. They stay readable when the core deletes them.
pub(super) struct SnapshotCopy {
    manifest: Manifest,
    chunks: File,
    /// The position of the first chunk in its file.
    start: u64,
    core: RemoteCore,
}

impl Administered {
    /// Takes and opens a snapshot that includes every write acknowledged before the call.
    pub(super) fn copy(&self, shard: ShardId, deadline: Instant) -> Result<SnapshotCopy, Failure> {
        let confirmed =
            within(deadline, self.handle.shard_status(shard))?.map_err(|error| match error {
                QueryError::NotLeader { leader, .. } => {
                    self.not_leader(leader, error.to_string(), deadline)
                }
                QueryError::UnknownShard(_) => refused(error),
                _ => not_yet(error),
            })?;
        let index = within(deadline, self.handle.snapshot(shard))?
            .map_err(|error| self.failure(&error, deadline))?;
        let again = |reason: String| not_yet(format!("the snapshot of shard {shard}: {reason}"));
        if index < confirmed.applied {
            return Err(again("an older snapshot was in progress".to_owned()));
        }
        // A leader that a quorum has confirmed has applied an entry of its own term, so the
        // snapshot has that term. If the leader has changed since, no files exist under this ID and
        // opening them fails.
        let id = SnapshotId { shard, index, term: confirmed.term };
        let [manifest, chunks] = id.file_names();
        let cores = self.handle.cores();
        let core = CoreId::hosting(shard, self.handle.shards(), cores.len() as u16);
        let core = &cores[usize::from(core.0)];
        let invalid = |error| io::Error::new(ErrorKind::InvalidData, error);
        let dir = self.handle.dir_of(shard);
        let open = || -> io::Result<SnapshotCopy> {
            let (chunks, start) = match File::open(dir.join(chunks)) {
                Err(error) if error.kind() == ErrorKind::NotFound && !shard.is_fixed() => {
                    (File::open(dir.join(&manifest))?, INLINE_CHUNKS_OFFSET)
                }
                opened => (opened?, 0),
            };
            let mut bytes = std::fs::read(dir.join(manifest))?;
            bytes.truncate(Manifest::encoded_bytes(&bytes).map_err(invalid)?);
            let (manifest, _) = Manifest::decode(&bytes).map_err(invalid)?;
            Ok(SnapshotCopy { manifest, chunks, start, core: core.clone() })
        };
        open()
            .inspect_err(|error| report_if_damaged(core, id, error))
            .map_err(|error| again(error.to_string()))
    }
}

/// Asks the core to replace a snapshot whose files are damaged, so that the next attempt succeeds.
fn report_if_damaged(core: &RemoteCore, id: SnapshotId, error: &io::Error) {
    let is_damage = matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        || coracle_wal::is_unreadable(error);
    if is_damage {
        crate::log_error!("{id} is damaged and will be replaced: {error}");
    }
    // The files are also missing if the core has dropped the snapshot, in which case the core
    // ignores the report.
    if is_damage || error.kind() == ErrorKind::NotFound {
        core.report_damaged_snapshot(id);
    }
}

impl SnapshotCopy {
    pub(super) fn answer(&self) -> Answer {
        let Manifest { id, chunks, .. } = &self.manifest;
        Answer::Copy {
            index: id.index.0,
            chunks: chunks.iter().map(|chunk| (chunk.bytes, chunk.checksum)).collect(),
        }
    }

    pub(super) fn send(mut self, out: &mut impl Write) -> io::Result<()> {
        let mut bytes = Vec::new();
        for (offset, chunk) in self.manifest.offsets().zip(&self.manifest.chunks) {
            bytes.resize(chunk.bytes as usize, 0);
            self.chunks.seek(SeekFrom::Start(self.start + offset))?;
            let report = |error: &io::Error| report_if_damaged(&self.core, self.manifest.id, error);
            self.chunks.read_exact(&mut bytes).inspect_err(report)?;
            if crc32fast::hash(&bytes) != chunk.checksum {
                let text = format!("checksum mismatch in the chunk at byte {offset}");
                let error = io::Error::new(ErrorKind::InvalidData, text);
                report(&error);
                return Err(error);
            }
            out.write_all(&bytes)?;
        }
        out.flush()
    }
}
