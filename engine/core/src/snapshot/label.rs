//! The label of a chunk file: a block after the last chunk that identifies the snapshot.
//!
//! Checksums alone cannot identify it. Many state machines end their snapshot with its own CRC-32,
//! and all such snapshots of the same length have the same overall CRC-32. Without the label, a
//! chunk file stored under another snapshot's name could be served.

use coracle_base::{LogIndex, ShardId, Term};
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::{AlignedBuf, Disk, is_unreadable, patiently, transfer};

use crate::snapshot::problem::ProblemKind;
use crate::snapshot::{Manifest, SnapshotId};

const MAGIC: [u8; 8] = *b"CORACLEL";
/// Length of the label. The rest of the block is zeros.
const BYTES: usize = 48;

/// Encodes the label for a snapshot of the log `log_id`, as a block to write at
/// [`Manifest::file_bytes`].
pub(super) fn encode(id: SnapshotId, log_id: &[u8; 16], mut block: AlignedBuf) -> AlignedBuf {
    let mut label = [0; BYTES];
    label[4..12].copy_from_slice(&MAGIC);
    label[12..16].copy_from_slice(&id.shard.0.to_le_bytes());
    label[16..24].copy_from_slice(&id.index.0.to_le_bytes());
    label[24..32].copy_from_slice(&id.term.0.to_le_bytes());
    label[32..].copy_from_slice(log_id);
    let checksum = crc32fast::hash(&label[4..]);
    label[..4].copy_from_slice(&checksum.to_le_bytes());
    block[..BLOCK_BYTES].fill(0);
    block[..BYTES].copy_from_slice(&label);
    block
}

/// Decodes the snapshot id and the log id. Returns `None` if the block is not a valid label.
pub(crate) fn decode(block: &[u8]) -> Option<(SnapshotId, [u8; 16])> {
    let label = block.first_chunk::<BYTES>()?;
    let u64_at =
        |at: usize| label[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let u32_at =
        |at: usize| label[at..].first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    if label[4..12] != MAGIC || u32_at(0) != crc32fast::hash(&label[4..]) {
        return None;
    }
    let (shard, index, term) = (ShardId(u32_at(12)), LogIndex(u64_at(16)), Term(u64_at(24)));
    Some((SnapshotId { shard, index, term }, *label.last_chunk()?))
}

/// Checks the label of a chunk file and returns the problem, if any. The label may be missing if
/// the manifest names no cluster, because such manifests come from versions that predate labels.
///
/// # Errors
///
/// Fails if the file is temporarily unreadable.
pub(super) async fn check<D: Disk>(
    disk: &D,
    file: &D::File,
    manifest: &Manifest,
    log_id: &[u8; 16],
) -> std::io::Result<Option<ProblemKind>> {
    let read = async || {
        let block = AlignedBuf::zeroed(BLOCK_BYTES);
        let (got, block) = transfer::read(file, manifest.file_bytes(), block, BLOCK_BYTES).await;
        got.map(|_| block)
    };
    let block = match patiently(disk, read).await {
        Ok(block) => block,
        Err(error) if is_unreadable(&error) => {
            return Ok(Some(ProblemKind::Unreadable(error.to_string())));
        }
        Err(error) => return Err(error),
    };
    Ok(match decode(&block) {
        Some(found) if found == (manifest.id, *log_id) => None,
        Some((other, _)) => Some(ProblemKind::OtherChunks(Some(other))),
        None => manifest.cluster.map(|_| ProblemKind::OtherChunks(None)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_says_whose_chunks_they_are_and_no_changed_bit_passes() {
        let id = SnapshotId { shard: ShardId(7), index: LogIndex(1 << 40), term: Term(3) };
        let block = encode(id, &[9; 16], AlignedBuf::arbitrary(BLOCK_BYTES));
        assert_eq!(decode(&block), Some((id, [9; 16])));
        for bit in 0..8 * BYTES {
            let mut changed = block.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&changed), None, "bit {bit}");
        }
        assert_eq!(decode(&[0; BLOCK_BYTES]), None);
    }
}
