//! [`Scan`]: reads the whole state of a durable machine once, for a backup or a check.

use std::rc::Rc;

use bytes::Bytes;
use coracle_shard::on_disk::Frozen;

use super::export::Reader;
use super::worker::Worker;
use crate::limits::SMALL_SNAPSHOT_BYTES_MAX;
use crate::snapshot::SnapshotId;

/// Returns the chunks that an [`Export`](super::Export) would serve, in order. Damage ends only the
/// scan, and not the replica's service.
pub(crate) struct Scan {
    pub(crate) id: SnapshotId,
    leading: std::vec::IntoIter<Vec<u8>>,
    reader: Reader,
    /// The position of the machine's next chunk, if one is left.
    next: Option<Vec<u8>>,
}

impl Scan {
    pub(crate) fn new(worker: Rc<Worker>, mut frozen: Frozen) -> Self {
        let (index, term) = (frozen.progress.index, frozen.progress.term);
        let id = SnapshotId { shard: worker.shard(), index, term };
        let leading = std::mem::take(&mut frozen.leading).into_iter();
        let mut reader = Reader::new(worker, frozen);
        reader.is_check = true;
        Self { id, leading, reader, next: Some(Vec::new()) }
    }

    /// Returns the next chunk with its checksum.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, u32)>, &'static str> {
        if let Some(bytes) = self.leading.next() {
            let checksum = crc32fast::hash(&bytes);
            return Ok(Some((bytes.into(), checksum)));
        }
        while let Some(from) = self.next.take() {
            let read = self.reader.read(move |frozen| {
                let (buf, chunk, next) = frozen.read(&from)?;
                let bytes = match chunk.bytes as usize {
                    // This thread can then use the buffer again.
                    len @ ..=SMALL_SNAPSHOT_BYTES_MAX => Bytes::copy_from_slice(&buf[..len]),
                    len => Bytes::from_owner(buf).slice(..len),
                };
                Ok((bytes, chunk.checksum, next))
            });
            let (bytes, checksum, next) =
                read.await.ok_or("its files are damaged, or its state machine has stopped")?;
            self.next = next;
            if !bytes.is_empty() {
                return Ok(Some((bytes, checksum)));
            }
        }
        Ok(None)
    }
}
