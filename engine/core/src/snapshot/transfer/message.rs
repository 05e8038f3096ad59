//! Requests and responses of a snapshot transfer. Both have fixed-size headers, and lengths are
//! validated before memory is allocated for them.
//!
//! ```text
//! request, 32 bytes
//!  0       2         3      4       8       16     24      28          32
//!  | C0 AD | version | kind | shard | index | term | chunk | head crc  |
//!
//! answer, 24 bytes, and the body
//!  0       2         3      4        5      8       12       16         20         24
//!  | C0 AE | version | kind | status | zero | chunk | length | body crc | head crc | body ...
//! ```
//!
//! All numbers are little-endian and both checksums are CRC-32 (IEEE). The header checksum covers
//! all preceding bytes. A header is valid if and only if the magic, version and checksum match, the
//! kind and status are known, fields that must be zero are zero, and the length is within the limit
//! for its kind. After an invalid header, the connection cannot be trusted. See
//! `docs/wire-format.md` for details.

use bytes::Bytes;
use coracle_base::{LogIndex, ShardId, Term, numbered};
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use thiserror::Error;

use crate::limits::{SNAPSHOT_MANIFEST_BYTES_MAX, TERM_MAX};
use crate::snapshot::SnapshotId;
use crate::snapshot::manifest::{u32_at, u64_at};

/// Length of a request.
pub const REQUEST_BYTES: usize = 32;

/// Length of a response header.
pub const ANSWER_BYTES: usize = 24;

/// Version of the transfer protocol.
pub const TRANSFER_VERSION: u8 = 1;

const REQUEST_MAGIC: [u8; 2] = [0xC0, 0xAD];
const ANSWER_MAGIC: [u8; 2] = [0xC0, 0xAE];

/// The requested part of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The manifest.
    Manifest,
    /// The chunk with this number.
    Chunk(u32),
}

impl Part {
    fn numbers(self) -> (u8, u32) {
        match self {
            Self::Manifest => (1, 0),
            Self::Chunk(number) => (2, number),
        }
    }

    fn from_numbers(kind: u8, chunk: u32) -> Result<Self, MessageError> {
        match (kind, chunk) {
            (1, 0) => Ok(Self::Manifest),
            (1, _) => Err(MessageError::Malformed("a manifest has no chunk number")),
            (2, number) => Ok(Self::Chunk(number)),
            _ => Err(MessageError::Malformed("unknown kind")),
        }
    }

    /// Returns the maximum body length for this part.
    fn bytes_max(self) -> usize {
        match self {
            Self::Manifest => SNAPSHOT_MANIFEST_BYTES_MAX,
            Self::Chunk(_) => SNAPSHOT_CHUNK_BYTES_MAX,
        }
    }
}

/// A request for one part of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The requested part.
    pub part: Part,
}

numbered! {
    /// The outcome of a request. The numeric values are part of the wire format.
    pub enum Status: u8 {
        /// The body follows.
        Ok = 0,
        /// There is no such snapshot, or no such chunk in it.
        Unknown = 1,
        /// The chunk is corrupt or unreadable on the sender's disk.
        Damaged = 2,
        /// The sender is temporarily unavailable or has too many connections. Disconnect and retry
        /// later.
        Busy = 3,
    }
}

/// The header of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The requested part.
    pub part: Part,
    /// The outcome of the request.
    pub status: Status,
    /// Length of the body. 0 unless the status is [`Status::Ok`].
    pub bytes: u32,
    /// CRC-32 of the body. 0 unless the status is [`Status::Ok`].
    pub checksum: u32,
}

/// An error for an invalid header. The connection must be closed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum MessageError {
    /// The header starts with the wrong magic bytes.
    #[error("transfer header starts with {found:02x?} instead of {expected:02x?}")]
    Magic {
        /// The received bytes.
        found: [u8; 2],
        /// The expected bytes.
        expected: [u8; 2],
    },
    /// The peer uses a different protocol version.
    #[error(
        "the peer uses version {0} of the snapshot transfer protocol, but this node uses \
         {TRANSFER_VERSION}"
    )]
    Version(u8),
    /// The header was corrupted in transit.
    #[error("damaged transfer header: checksum {found:08x}, computed {computed:08x}")]
    Checksum {
        /// The checksum in the header.
        found: u32,
        /// The checksum computed from the received bytes.
        computed: u32,
    },
    /// A field has an invalid value.
    #[error("malformed transfer header: {0}")]
    Malformed(&'static str),
    /// The body length exceeds the limit for its kind.
    #[error("a body of {bytes} bytes for {part:?}, at most {max} are allowed")]
    TooLong {
        /// The part that the body belongs to.
        part: Part,
        /// The length in the header.
        bytes: u32,
        /// The maximum length for this kind.
        max: usize,
    },
}

impl Request {
    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> [u8; REQUEST_BYTES] {
        let (kind, chunk) = self.part.numbers();
        let mut bytes = [0; REQUEST_BYTES];
        bytes[0..2].copy_from_slice(&REQUEST_MAGIC);
        bytes[2] = TRANSFER_VERSION;
        bytes[3] = kind;
        bytes[4..8].copy_from_slice(&self.snapshot.shard.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.snapshot.index.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.snapshot.term.0.to_le_bytes());
        bytes[24..28].copy_from_slice(&chunk.to_le_bytes());
        seal(&mut bytes);
        bytes
    }

    /// Decodes a request.
    ///
    /// # Errors
    ///
    /// Returns a [`MessageError`] if the request is invalid.
    pub fn decode(bytes: &[u8; REQUEST_BYTES]) -> Result<Self, MessageError> {
        check(bytes, REQUEST_MAGIC)?;
        let snapshot = SnapshotId {
            shard: ShardId(u32_at(bytes, 4)),
            index: LogIndex(u64_at(bytes, 8)),
            term: Term(u64_at(bytes, 16)),
        };
        if snapshot.term.0 > TERM_MAX {
            return Err(MessageError::Malformed("the term is out of range"));
        }
        let part = Part::from_numbers(bytes[3], u32_at(bytes, 24))?;
        Ok(Self { snapshot, part })
    }
}

impl Answer {
    /// Creates a response header for `body`, whose checksum is already known.
    #[must_use]
    pub fn with_body(part: Part, body: &Bytes, checksum: u32) -> Self {
        let bytes = u32::try_from(body.len()).expect("bodies are limited by their store");
        Self { part, status: Status::Ok, bytes, checksum }
    }

    /// Creates a response header without a body.
    #[must_use]
    pub fn without(part: Part, status: Status) -> Self {
        assert!(status != Status::Ok, "a successful response must have a body");
        Self { part, status, bytes: 0, checksum: 0 }
    }

    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; ANSWER_BYTES] {
        let (kind, chunk) = self.part.numbers();
        let mut bytes = [0; ANSWER_BYTES];
        bytes[0..2].copy_from_slice(&ANSWER_MAGIC);
        bytes[2] = TRANSFER_VERSION;
        bytes[3] = kind;
        bytes[4] = self.status as u8;
        bytes[8..12].copy_from_slice(&chunk.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.bytes.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.checksum.to_le_bytes());
        seal(&mut bytes);
        bytes
    }

    /// Decodes a response header.
    ///
    /// # Errors
    ///
    /// Returns a [`MessageError`] if the header is invalid.
    pub fn decode(bytes: &[u8; ANSWER_BYTES]) -> Result<Self, MessageError> {
        check(bytes, ANSWER_MAGIC)?;
        let status =
            Status::from_repr(bytes[4]).ok_or(MessageError::Malformed("unknown status"))?;
        if bytes[5..8] != [0; 3] {
            return Err(MessageError::Malformed("reserved bytes are set"));
        }
        let part = Part::from_numbers(bytes[3], u32_at(bytes, 8))?;
        let answer = Self { part, status, bytes: u32_at(bytes, 12), checksum: u32_at(bytes, 16) };
        let max = part.bytes_max();
        match status {
            Status::Ok if answer.bytes == 0 => Err(MessageError::Malformed("an empty body")),
            Status::Ok if answer.bytes as usize > max => {
                Err(MessageError::TooLong { part, bytes: answer.bytes, max })
            }
            Status::Ok => Ok(answer),
            _ if (answer.bytes, answer.checksum) != (0, 0) => {
                Err(MessageError::Malformed("unexpected body"))
            }
            _ => Ok(answer),
        }
    }
}

/// Writes the checksum at the end of a header.
fn seal<const N: usize>(bytes: &mut [u8; N]) {
    let checksum = crc32fast::hash(&bytes[..N - 4]);
    bytes[N - 4..].copy_from_slice(&checksum.to_le_bytes());
}

/// Checks the magic, version and checksum, in the order that gives the most informative error.
fn check<const N: usize>(bytes: &[u8; N], expected: [u8; 2]) -> Result<(), MessageError> {
    let found = [bytes[0], bytes[1]];
    if found != expected {
        return Err(MessageError::Magic { found, expected });
    }
    if bytes[2] != TRANSFER_VERSION {
        return Err(MessageError::Version(bytes[2]));
    }
    let (found, computed) = (u32_at(bytes, N - 4), crc32fast::hash(&bytes[..N - 4]));
    if found != computed {
        return Err(MessageError::Checksum { found, computed });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    fn request(part: Part) -> Request {
        let snapshot =
            SnapshotId { shard: ShardId(0x0A0B), index: LogIndex(0x0102_0304), term: Term(7) };
        Request { snapshot, part }
    }

    fn answer(part: Part, body: &'static [u8]) -> Answer {
        Answer::with_body(part, &Bytes::from_static(body), crc32fast::hash(body))
    }

    #[test]
    fn every_single_flipped_bit_is_noticed() {
        for bit in 0..REQUEST_BYTES * 8 {
            let mut bytes = request(Part::Chunk(3)).encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Request::decode(&bytes).is_err(), "bit {bit}");
        }
        for bit in 0..ANSWER_BYTES * 8 {
            let mut bytes = answer(Part::Chunk(3), b"x").encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Answer::decode(&bytes).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn each_rule_of_an_answer_has_its_error() {
        let change = |answer: Answer, place: usize, byte: u8| {
            let mut bytes = answer.encode();
            bytes[place] = byte;
            seal(&mut bytes);
            Answer::decode(&bytes).unwrap_err()
        };
        let chunk = answer(Part::Chunk(300), b"chunk");
        let unknown = Answer::without(Part::Chunk(300), Status::Unknown);
        assert!(matches!(change(chunk, 1, 0xAD), MessageError::Magic { .. }));
        assert_eq!(change(chunk, 2, 2), MessageError::Version(2));
        assert_eq!(change(chunk, 3, 9), MessageError::Malformed("unknown kind"));
        assert_eq!(change(chunk, 3, 1), MessageError::Malformed("a manifest has no chunk number"));
        assert_eq!(change(chunk, 4, 4), MessageError::Malformed("unknown status"));
        assert_eq!(change(chunk, 5, 1), MessageError::Malformed("reserved bytes are set"));
        assert_eq!(change(chunk, 12, 0), MessageError::Malformed("an empty body"));
        assert!(matches!(change(chunk, 15, 1), MessageError::TooLong { .. }));
        let body = MessageError::Malformed("unexpected body");
        assert_eq!(change(unknown, 12, 1), body);
        assert_eq!(change(unknown, 16, 1), body);
    }

    #[test]
    fn a_term_beyond_all_that_can_be_is_refused() {
        let mut wrong = request(Part::Manifest);
        wrong.snapshot.term = Term(TERM_MAX + 1);
        assert!(Request::decode(&wrong.encode()).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// Arbitrary bytes, with or without a valid checksum, either fail to decode or are the
        /// unique encoding of a header whose length is within its limit.
        #[test]
        fn any_bytes_are_an_error_or_the_one_way_to_write_a_header(
            mut bytes in any::<[u8; REQUEST_BYTES]>(),
            sealed in any::<bool>(),
            plain in any::<bool>(),
        ) {
            let mut head: [u8; ANSWER_BYTES] = *bytes.first_chunk().unwrap();
            if plain {
                let (kind, status) = (bytes[3] % 4, bytes[4] % 5);
                bytes[..4].copy_from_slice(&[0xC0, 0xAD, 1, kind]);
                head[..8].copy_from_slice(&[0xC0, 0xAE, 1, kind, status, 0, 0, 0]);
                head[15] = 0;
            }
            if sealed {
                seal(&mut bytes);
                seal(&mut head);
            }
            if let Ok(request) = Request::decode(&bytes) {
                prop_assert_eq!(request.encode(), bytes);
            }
            if let Ok(answer) = Answer::decode(&head) {
                prop_assert_eq!(answer.encode(), head);
                prop_assert!(answer.bytes as usize <= answer.part.bytes_max());
            }
        }
    }
}
