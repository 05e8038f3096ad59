//! [`Manifest`]: the description of a snapshot, and its encoding on disk and on the wire.
//!
//! The layout is specified in `docs/snapshot-format.md`, and `engine/core/testdata/snapshot/` has one
//! manifest of each version. Decoding is strict: a manifest is accepted or rejected as a whole, and
//! every length is checked against the input before memory is allocated for it.

use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::membership::{Configuration, NodeSet, Parts};
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::sink::Chunk;
use coracle_wal::limits::BLOCK_BYTES;
use thiserror::Error;

use crate::identity::ClusterUuid;
use crate::limits::{SNAPSHOT_CHUNKS_MAX, SNAPSHOT_MANIFEST_BYTES_MAX};
use crate::snapshot::SnapshotId;

/// The format version whose configuration has only voters.
const VERSION_PLAIN: u32 = 1;
/// The format version with full configurations.
const VERSION_WHOLE: u32 = 2;
/// The format version that identifies the cluster. This is the newest supported version.
const VERSION: u32 = 3;
const MAGIC: [u8; 8] = *b"CORACLES";
/// Length of the fixed header, which precedes the cluster identity, if present, and the voters.
const HEADER_BYTES: usize = 80;
/// Length of the cluster identity.
const CLUSTER_BYTES: usize = 16;
/// Length of the prefix that [`Manifest::encoded_bytes`] needs to determine a manifest's length.
pub(super) const HEAD_BYTES: usize = 20;

/// The position of the chunks in the manifest's file, if the snapshot has no chunk file. Only small
/// snapshots of shards that are not fixed are stored in this way.
pub const INLINE_CHUNKS_OFFSET: u64 = BLOCK_BYTES as u64;

/// The description of a snapshot and its chunks. [`Manifest::new`] and [`Manifest::decode`]
/// guarantee that its fields are consistent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The snapshot's id.
    pub id: SnapshotId,
    /// The shard's membership at the snapshot's index. It has at least one voter.
    pub configuration: Configuration,
    /// The chunks in order, at most [`SNAPSHOT_CHUNKS_MAX`].
    pub chunks: Vec<Chunk>,
    /// Total length of all chunks, in bytes.
    pub bytes: u64,
    /// CRC-32 over the id and the length and checksum of each chunk. Two manifests with the same id
    /// and checksum describe the same bytes in the same chunks.
    pub checksum: u32,
    /// The cluster that the snapshot belongs to. `None` if the snapshot was written before all
    /// members had agreed on the cluster's identity, or by a version without cluster identities.
    pub cluster: Option<ClusterUuid>,
}

/// An error from decoding or constructing a manifest.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ManifestError {
    /// The input is truncated or has trailing bytes.
    #[error("it has {found} bytes instead of {expected}")]
    Length {
        /// The actual length in bytes.
        found: u64,
        /// The expected length in bytes. This is a minimum if the length field could not be read.
        expected: u64,
    },
    /// The input does not start with the manifest's magic bytes.
    #[error("it does not start with a manifest header")]
    Magic,
    /// The checksum is wrong.
    #[error("its checksum is {found:#010x} instead of {expected:#010x}")]
    Checksum {
        /// The computed checksum.
        found: u32,
        /// The stored checksum.
        expected: u32,
    },
    /// The manifest was written in a newer format version.
    #[error(
        "it has format version {version}, but this program supports version {VERSION}; use a newer \
         program"
    )]
    Newer {
        /// The manifest's format version.
        version: u32,
    },
    /// A field has an invalid value.
    #[error("{0}")]
    Field(String),
}

fn field<T>(what: String) -> Result<T, ManifestError> {
    Err(ManifestError::Field(what))
}

impl Manifest {
    /// Creates a manifest for `chunks`, without a cluster identity.
    ///
    /// # Errors
    ///
    /// Returns [`ManifestError::Field`] if the id or a chunk is out of bounds, there are too many
    /// chunks, or the configuration has no voters.
    pub fn new(
        id: SnapshotId,
        configuration: Configuration,
        chunks: Vec<Chunk>,
    ) -> Result<Self, ManifestError> {
        if let Some(flaw) = id.flaw() {
            return field(flaw);
        }
        if configuration.incoming().is_empty() {
            return field("it lists no voters".to_owned());
        }
        if chunks.len() > SNAPSHOT_CHUNKS_MAX {
            return field(format!(
                "it lists {} chunks; at most {SNAPSHOT_CHUNKS_MAX} are allowed",
                chunks.len()
            ));
        }
        let range = 1..=SNAPSHOT_CHUNK_BYTES_MAX;
        let wrong = chunks.iter().position(|chunk| !range.contains(&(chunk.bytes as usize)));
        if let Some(number) = wrong {
            let bytes = chunks[number].bytes;
            return field(format!(
                "chunk {number} has {bytes} bytes; it must have 1 to {}",
                range.end()
            ));
        }
        let bytes = chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum();
        let checksum = whole_checksum(&id, &chunks);
        Ok(Self { id, configuration, chunks, bytes, checksum, cluster: None })
    }

    /// Returns an error message if the manifest belongs to a cluster other than `own`. Returns
    /// `None` if either cluster is unknown.
    pub(super) fn foreign(&self, own: Option<ClusterUuid>) -> Option<String> {
        let (own, found) = own.zip(self.cluster).filter(|(own, found)| own != found)?;
        Some(format!(
            "it belongs to cluster {found}, but this node belongs to cluster {own}; their data \
             cannot be mixed"
        ))
    }

    /// Encodes the manifest for storage or transfer, tagged with `log_id`.
    #[must_use]
    pub fn encode(&self, log_id: &[u8; 16]) -> Vec<u8> {
        let cluster = self.cluster;
        let sets = sets_of(&self.configuration);
        let nodes: usize = sets.iter().map(|set| set.len()).sum();
        let head = HEADER_BYTES + cluster.map_or(0, |_| CLUSTER_BYTES);
        let len = head + 8 * nodes + 8 * self.chunks.len();
        assert!(len <= SNAPSHOT_MANIFEST_BYTES_MAX, "a manifest of {len} bytes");
        let mut out = Vec::with_capacity(len);
        out.extend_from_slice(&[0; 4]);
        let version = match cluster {
            Some(_) => VERSION,
            None if nodes == sets[0].len() => VERSION_PLAIN,
            None => VERSION_WHOLE,
        };
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&(len as u32).to_le_bytes());
        out.extend_from_slice(&self.id.shard.0.to_le_bytes());
        out.extend_from_slice(log_id);
        out.extend_from_slice(&self.id.index.0.to_le_bytes());
        out.extend_from_slice(&self.id.term.0.to_le_bytes());
        out.extend_from_slice(&self.bytes.to_le_bytes());
        out.extend_from_slice(&self.checksum.to_le_bytes());
        out.extend_from_slice(&(self.chunks.len() as u32).to_le_bytes());
        out.extend_from_slice(&(sets[0].len() as u32).to_le_bytes());
        out.extend(sets[1..].iter().map(|set| set.len() as u8)); // bounded at construction
        out.push(u8::from(self.configuration.auto_leave()));
        out.extend(cluster.iter().flat_map(|cluster| cluster.to_bits().to_le_bytes()));
        for node in sets.iter().flat_map(|set| set.iter()) {
            out.extend_from_slice(&node.0.to_le_bytes());
        }
        for chunk in &self.chunks {
            out.extend_from_slice(&chunk.bytes.to_le_bytes());
            out.extend_from_slice(&chunk.checksum.to_le_bytes());
        }
        assert_eq!(out.len(), len);
        let checksum = crc32fast::hash(&out[4..]);
        out[..4].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Returns the unpadded length of the manifest that starts with `head`.
    ///
    /// # Errors
    ///
    /// Fails if `head` is too short, is not the start of a manifest, or specifies an invalid
    /// length.
    pub fn encoded_bytes(head: &[u8]) -> Result<usize, ManifestError> {
        if head.len() < HEAD_BYTES {
            let expected = HEAD_BYTES as u64;
            return Err(ManifestError::Length { found: head.len() as u64, expected });
        }
        if head[8..16] != MAGIC {
            return Err(ManifestError::Magic);
        }
        let len = u32_at(head, 16) as usize;
        if !(HEADER_BYTES..=SNAPSHOT_MANIFEST_BYTES_MAX).contains(&len) {
            return field(format!(
                "it claims to have {len} bytes; it must have {HEADER_BYTES} to \
                 {SNAPSHOT_MANIFEST_BYTES_MAX}"
            ));
        }
        Ok(len)
    }

    /// Decodes the output of [`Manifest::encode`], which must fill all of `bytes`. Also returns the
    /// id of the log that it was written for.
    ///
    /// # Errors
    ///
    /// Fails if the manifest is invalid in any way. [`ManifestError::Newer`] is returned only if
    /// the checksum is correct.
    pub fn decode(bytes: &[u8]) -> Result<(Self, [u8; 16]), ManifestError> {
        let len = Self::encoded_bytes(bytes)?;
        if bytes.len() != len {
            return Err(ManifestError::Length { found: bytes.len() as u64, expected: len as u64 });
        }
        let (found, expected) = (crc32fast::hash(&bytes[4..]), u32_at(bytes, 0));
        if found != expected {
            return Err(ManifestError::Checksum { found, expected });
        }
        let version = u32_at(bytes, 4);
        let head = match version {
            0 => return field("it has format version 0".to_owned()),
            VERSION_PLAIN | VERSION_WHOLE => HEADER_BYTES,
            VERSION => HEADER_BYTES + CLUSTER_BYTES,
            _ => return Err(ManifestError::Newer { version }),
        };
        let (chunk_count, voter_count) = (u32_at(bytes, 68) as usize, u32_at(bytes, 72) as usize);
        let others = [bytes[76], bytes[77], bytes[78]].map(usize::from);
        // All counts were read from 32 or 8 bits, so these sums cannot overflow.
        let nodes = voter_count as u64 + others.iter().sum::<usize>() as u64;
        let needed = head as u64 + 8 * (chunk_count as u64 + nodes);
        if needed != len as u64 {
            return field(format!(
                "{chunk_count} chunks and {nodes} nodes need {needed} bytes, but it has {len}"
            ));
        }
        let fits = version == VERSION || (version == VERSION_PLAIN) == (others == [0; 3]);
        if !fits || bytes[79] > 1 {
            return field("its configuration is not valid for its format version".to_owned());
        }
        let id = SnapshotId {
            shard: ShardId(u32_at(bytes, 20)),
            index: LogIndex(u64_at(bytes, 40)),
            term: Term(u64_at(bytes, 48)),
        };
        let (cluster, rest) = bytes[HEADER_BYTES..].split_at(head - HEADER_BYTES);
        let cluster = <[u8; CLUSTER_BYTES]>::try_from(cluster).ok().map(u128::from_le_bytes);
        let (nodes, chunks) = rest.split_at(8 * nodes as usize);
        let [outgoing, learners, learners_next] = others;
        let counts = [voter_count, outgoing, learners, learners_next];
        let configuration = configuration(nodes, counts, bytes[79] == 1)?;
        let chunks = chunks
            .as_chunks::<8>()
            .0
            .iter()
            .map(|chunk| Chunk { bytes: u32_at(chunk, 0), checksum: u32_at(chunk, 4) })
            .collect();
        let cluster = cluster.map(ClusterUuid::from_bits);
        let manifest = Self { cluster, ..Self::new(id, configuration, chunks)? };
        if manifest.bytes != u64_at(bytes, 56) {
            let claimed = u64_at(bytes, 56);
            return field(format!(
                "its chunks total {} bytes, but it claims {claimed}",
                manifest.bytes
            ));
        }
        if manifest.checksum != u32_at(bytes, 64) {
            return field("the checksum over its chunks is wrong".to_owned());
        }
        let mut log_id = [0; 16];
        log_id.copy_from_slice(&bytes[24..40]);
        Ok((manifest, log_id))
    }

    /// Returns the total size of the chunks in their file, with each chunk padded to whole blocks.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| padded(chunk.bytes as usize) as u64).sum()
    }

    /// Returns the buffer size that fits any chunk: the padded size of the largest one, and at
    /// least one block.
    #[must_use]
    pub fn buffer_bytes(&self) -> usize {
        let largest = self.chunks.iter().map(|chunk| chunk.bytes).max().unwrap_or(0);
        padded(largest.max(1) as usize)
    }

    /// Returns the byte offset of each chunk in the chunk file.
    pub fn offsets(&self) -> impl Iterator<Item = u64> {
        self.places().into_iter().map(|blocks| u64::from(blocks) * padded(1) as u64)
    }

    /// Returns the offset of each chunk, counted in blocks so that it fits in a `u32`.
    pub(super) fn places(&self) -> Vec<u32> {
        let mut place = 0;
        let block = |chunk: &Chunk| {
            let here = place;
            // Cannot overflow: an assertion on the chunk limits ensures that the block count fits
            // in a `u32`.
            place += (padded(chunk.bytes as usize) / BLOCK_BYTES) as u32;
            here
        };
        self.chunks.iter().map(block).collect()
    }
}

fn sets_of(configuration: &Configuration) -> [&NodeSet; 4] {
    [
        configuration.incoming(),
        configuration.outgoing(),
        configuration.learners(),
        configuration.learners_next(),
    ]
}

/// Decodes a configuration whose sets have the sizes in `counts`. The nodes of a set may be in any
/// order, because earlier versions did not sort them.
fn configuration(
    mut nodes: &[u8],
    counts: [usize; 4],
    auto_leave: bool,
) -> Result<Configuration, ManifestError> {
    let mut sets = [(); 4].map(|()| NodeSet::default());
    for (set, count) in sets.iter_mut().zip(counts) {
        let (own, rest) = nodes.split_at(8 * count);
        nodes = rest;
        *set = own.as_chunks().0.iter().map(|node| NodeId(u64::from_le_bytes(*node))).collect();
        if set.len() != count {
            return field(format!("a node is listed twice in {set}"));
        }
    }
    let [incoming, outgoing, learners, learners_next] = sets;
    let parts = Parts { incoming, outgoing, learners, learners_next, auto_leave };
    Configuration::from_parts(parts).map_err(|error| ManifestError::Field(error.to_string()))
}

/// Rounds `bytes` up to whole blocks.
pub(super) fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(BLOCK_BYTES)
}

/// Converts a block number to a byte offset.
pub(super) fn position(place: u32) -> u64 {
    u64::from(place) * BLOCK_BYTES as u64
}

fn whole_checksum(id: &SnapshotId, chunks: &[Chunk]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&id.shard.0.to_le_bytes());
    hasher.update(&id.index.0.to_le_bytes());
    hasher.update(&id.term.0.to_le_bytes());
    for chunk in chunks {
        let mut both = [0; 8];
        both[..4].copy_from_slice(&chunk.bytes.to_le_bytes());
        both[4..].copy_from_slice(&chunk.checksum.to_le_bytes());
        hasher.update(&both);
    }
    hasher.finalize()
}

/// Reads the number at offset `at`, which must be within `bytes`.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

/// Reads the number at offset `at`, which must be within `bytes`.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use coracle_base::limits::VOTERS_MAX;
    use coracle_raft::membership::Change;

    use super::*;

    const GOLDEN: &[u8] = include_bytes!("../../testdata/snapshot/manifest-v1.bin");
    const GOLDEN_JOINT: &[u8] = include_bytes!("../../testdata/snapshot/manifest-v2.bin");
    const GOLDEN_NAMED: &[u8] = include_bytes!("../../testdata/snapshot/manifest-v3.bin");
    const LOG_ID: [u8; 16] = *b"whose log it is.";

    fn id() -> SnapshotId {
        SnapshotId { shard: ShardId(0x0102), index: LogIndex(0x0304_0506), term: Term(7) }
    }

    fn golden() -> Manifest {
        let chunk = |bytes, checksum| Chunk { bytes, checksum };
        let chunks = vec![
            chunk(1, 0xdead_beef),
            chunk(SNAPSHOT_CHUNK_BYTES_MAX as u32, 0x0102_0304),
            chunk(4097, 0),
        ];
        Manifest::new(id(), voters([3, 1, u64::MAX]), chunks).expect("valid")
    }

    fn voters(ids: impl IntoIterator<Item = u64>) -> Configuration {
        Configuration::of_voters(ids.into_iter().map(NodeId)).expect("valid")
    }

    fn joint() -> Manifest {
        let changes = [
            Change::AddVoter(NodeId(4)),
            Change::AddLearner(NodeId(3)),
            Change::AddLearner(NodeId(9)),
        ];
        let configuration = voters([1, 2, 3]).enter_joint(&changes, true).expect("valid");
        Manifest { configuration, ..golden() }
    }

    fn named() -> Manifest {
        let cluster = "00112233-4455-4677-8899-aabbccddeeff".parse().expect("a UUID");
        Manifest { cluster: Some(cluster), ..joint() }
    }

    /// Recomputes the manifest's own checksum after a modification.
    fn sealed(mut bytes: Vec<u8>) -> Vec<u8> {
        let checksum = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn with(at: usize, field: &[u8]) -> Vec<u8> {
        let mut bytes = golden().encode(&LOG_ID);
        bytes[at..at + field.len()].copy_from_slice(field);
        bytes
    }

    #[test]
    fn the_format_is_that_of_the_golden_file() {
        assert_eq!(golden().encode(&LOG_ID), GOLDEN);
        assert_eq!(joint().encode(&LOG_ID), GOLDEN_JOINT);
        assert_eq!(named().encode(&LOG_ID), GOLDEN_NAMED);
        for (manifest, bytes) in
            [(golden(), GOLDEN), (joint(), GOLDEN_JOINT), (named(), GOLDEN_NAMED)]
        {
            assert_eq!(Manifest::decode(bytes), Ok((manifest, LOG_ID)));
            assert_eq!(Manifest::encoded_bytes(&bytes[..HEAD_BYTES]), Ok(bytes.len()));
        }
    }

    #[test]
    fn a_manifest_without_a_joint_configuration_keeps_its_cluster() {
        let plain = Manifest { cluster: named().cluster, ..golden() };
        assert_eq!(Manifest::decode(&plain.encode(&LOG_ID)), Ok((plain, LOG_ID)));
    }

    #[test]
    fn only_a_manifest_that_names_another_cluster_is_foreign() {
        let (own, other) = (ClusterUuid::from_bits(1), ClusterUuid::from_bits(2));
        let of = |cluster| Manifest { cluster, ..golden() };
        for (theirs, ours, foreign) in [
            (Some(other), Some(own), true),
            (Some(own), Some(own), false),
            (None, Some(own), false),
            (Some(other), None, false),
        ] {
            assert_eq!(of(theirs).foreign(ours).is_some(), foreign, "{theirs:?} {ours:?}");
        }
    }

    #[test]
    fn voters_of_earlier_versions_are_in_any_order() {
        let bytes = sealed(with(80, &[3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]));
        assert_eq!(Manifest::decode(&bytes), Ok((golden(), LOG_ID)));
    }

    #[test]
    fn configurations_that_cannot_be_are_refused() {
        let with = |at: usize, byte: u8| {
            let mut bytes = GOLDEN_JOINT.to_vec();
            bytes[at] = byte;
            Manifest::decode(&sealed(bytes))
        };
        for (what, at, byte) in [
            ("of the old version", 4, 1),
            ("counts", 76, 4),
            ("auto leave", 79, 2),
            ("a future learner that has no vote", 78, 2),
            ("node 0", 80, 0),
            ("a node twice", 80, 2),
        ] {
            let found = with(at, byte);
            assert!(matches!(found, Err(ManifestError::Field(_))), "{what}: {found:?}");
        }
    }

    #[test]
    fn an_empty_state_has_no_chunks() {
        let empty = Manifest::new(id(), voters([1]), Vec::new()).expect("valid");
        assert_eq!((empty.bytes, empty.file_bytes(), empty.buffer_bytes()), (0, 0, BLOCK_BYTES));
        assert_eq!(Manifest::decode(&empty.encode(&LOG_ID)), Ok((empty, LOG_ID)));
    }

    #[test]
    fn chunks_lie_one_after_the_other_in_whole_blocks() {
        assert_eq!(golden().places(), [0, 1, 513]);
        assert_eq!(golden().file_bytes(), 515 * BLOCK_BYTES as u64);
        assert_eq!(golden().buffer_bytes(), SNAPSHOT_CHUNK_BYTES_MAX);
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        for golden in [GOLDEN, GOLDEN_NAMED] {
            for bit in 0..8 * golden.len() {
                let mut bytes = golden.to_vec();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(Manifest::decode(&bytes).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn every_other_length_is_noticed() {
        for len in 0..GOLDEN.len() {
            let found = Manifest::decode(&GOLDEN[..len]);
            assert!(matches!(found, Err(ManifestError::Length { .. })), "{len}: {found:?}");
        }
        let longer = [GOLDEN, &[0]].concat();
        let (found, expected) = (longer.len() as u64, GOLDEN.len() as u64);
        assert_eq!(Manifest::decode(&longer), Err(ManifestError::Length { found, expected }));
    }

    #[test]
    fn what_is_damaged_is_told_from_what_is_newer_or_something_else() {
        let newer = sealed(with(4, &[4, 0, 0, 0]));
        assert_eq!(Manifest::decode(&newer), Err(ManifestError::Newer { version: 4 }));
        let unsealed = with(4, &[4, 0, 0, 0]);
        let found = Manifest::decode(&unsealed);
        assert_matches!(found, Err(ManifestError::Checksum { .. }));
        assert_eq!(Manifest::decode(&sealed(with(8, b"CORACLEW"))), Err(ManifestError::Magic));
        assert_eq!(Manifest::decode(&[0; 4096]), Err(ManifestError::Magic));
    }

    #[test]
    fn every_field_is_held_against_its_bounds_also_under_a_right_checksum() {
        let large = SNAPSHOT_CHUNK_BYTES_MAX as u32 + 1;
        let cases: [(&str, usize, &[u8]); 21] = [
            ("version", 4, &[0; 4]),
            ("version that names a cluster", 4, &[3, 0, 0, 0]),
            ("length", 16, &u32::MAX.to_le_bytes()),
            ("length below the header", 16, &79_u32.to_le_bytes()),
            ("shard", 20, &[9; 4]),
            ("index 0", 40, &[0; 8]),
            ("index", 40, &((1_u64 << 62) + 1).to_le_bytes()),
            ("another index", 40, &[1, 0, 0, 0, 0, 0, 0, 0]),
            ("term", 48, &u64::MAX.to_le_bytes()),
            ("another term", 48, &[1, 0, 0, 0, 0, 0, 0, 0]),
            ("bytes", 56, &u64::MAX.to_le_bytes()),
            ("whole checksum", 64, &[0; 4]),
            ("count of chunks", 68, &[2, 0, 0, 0]),
            ("huge count of chunks", 68, &u32::MAX.to_le_bytes()),
            ("counts that make up for each other", 68, &[4, 0, 0, 0, 2, 0, 0, 0]),
            ("no voters", 68, &[6, 0, 0, 0, 0, 0, 0, 0]),
            ("zero", 76, &[1]),
            ("voter 0", 80, &[0; 8]),
            ("voter twice", 80, &[3, 0, 0, 0, 0, 0, 0, 0]),
            ("chunk of no bytes", 104, &[0; 4]),
            ("chunk too large", 104, &large.to_le_bytes()),
        ];
        for (what, at, bytes) in cases {
            let found = Manifest::decode(&sealed(with(at, bytes)));
            assert!(matches!(found, Err(ManifestError::Field(_))), "{what}: {found:?}");
        }
    }

    #[test]
    fn a_claimed_length_allocates_nothing() {
        // Claim the maximum manifest length without providing the bytes.
        let mut bytes = with(16, &(SNAPSHOT_MANIFEST_BYTES_MAX as u32).to_le_bytes());
        bytes = sealed(bytes);
        let expected = SNAPSHOT_MANIFEST_BYTES_MAX as u64;
        let found = bytes.len() as u64;
        assert_eq!(Manifest::decode(&bytes), Err(ManifestError::Length { found, expected }));
    }

    #[test]
    fn what_cannot_be_is_not_made() {
        let chunk = Chunk { bytes: 1, checksum: 0 };
        let nodes = |count: u64| voters(1..=count);
        assert!(Manifest::new(id(), nodes(VOTERS_MAX as u64), vec![chunk; 10]).is_ok());
        assert!(Manifest::new(id(), Configuration::default(), vec![chunk]).is_err());
        let others = (1..=9).flat_map(|node| {
            let learner = Change::AddLearner(NodeId(200 + node));
            [Change::Remove(NodeId(node)), Change::AddVoter(NodeId(100 + node)), learner]
        });
        let crowd = nodes(9).enter_joint(&others.collect::<Vec<_>>(), true).expect("valid");
        let most = Manifest::new(id(), crowd, vec![chunk; SNAPSHOT_CHUNKS_MAX]).expect("valid");
        let most = Manifest { cluster: named().cluster, ..most };
        assert_eq!(most.encode(&LOG_ID).len(), SNAPSHOT_MANIFEST_BYTES_MAX);
        assert!(Manifest::new(id(), nodes(1), vec![chunk; SNAPSHOT_CHUNKS_MAX + 1]).is_err());
        let nowhere = SnapshotId { index: LogIndex(0), ..id() };
        assert!(Manifest::new(nowhere, nodes(1), vec![chunk]).is_err());
    }
}
