//! The fixed-size header of every frame.

use coracle_base::{ShardId, numbered};

use crate::limits::{FRAME_BYTES_MAX, HELLO_BYTES_MAX, MEMBERS_BYTES_MAX};
use crate::transport::members::Floor;
use crate::transport::version::{VERSION, VERSION_MIN};
use crate::transport::wire::announcement::ANNOUNCEMENT_BYTES_MAX;
use crate::transport::wire::clocks::CLOCKS_SINCE;
use crate::transport::wire::error::WireError;
use crate::transport::wire::fingerprint::FINGERPRINT_BYTES_MAX;
use crate::transport::wire::leaders::{QUERY_BYTES, REPORT_BYTES_MAX};
use crate::transport::wire::machines::NOTES_BYTES_MAX;

/// Maximum body length of a node heartbeat.
const NODE_HEARTBEAT_BYTES: usize = 38;

/// Length of a frame header in bytes.
pub const HEADER_BYTES: usize = 24;

const MAGIC: [u8; 2] = [0xC0, 0xAC];

/// Bytes that the header checksum covers.
const CHECKED_BYTES: usize = 20;

/// The flags of a handshake hold the two versions of its sender's floor, less this number.
const FLOOR_OFFSET: u8 = 6;

numbered! {
    /// The frame type. The numeric values are part of the wire format. Values from 34 up are
    /// reserved for snapshot extensions, and 4 was used by earlier versions.
    pub(crate) enum FrameKind: u8 {
        Hello = 1,
        HelloReply = 2,
        NodeHeartbeat = 3,
        Introduction = 5,
        Members = 6,
        LeaderQuery = 7,
        LeaderReport = 8,
        Bundle = 9,
        LeaderAnnouncement = 10,
        MachineNotes = 11,
        ClockQuery = 14,
        ClockReply = 15,
        PreVote = 16,
        PreVoteReply = 17,
        Vote = 18,
        VoteReply = 19,
        Append = 20,
        AppendReply = 21,
        Heartbeat = 22,
        HeartbeatReply = 23,
        TimeoutNow = 24,
        SnapshotOffer = 25,
        BootstrapProbe = 26,
        BootstrapProbeReply = 27,
        Quiesce = 28,
        Quiesced = 29,
        ReadIndex = 30,
        ReadIndexReply = 31,
        SnapshotHello = 32,
        SnapshotHelloReply = 33,
    }
}

impl FrameKind {
    #[inline]
    pub(super) fn from_number(number: u8, version: u8) -> Option<Self> {
        match Self::from_repr(number)? {
            Self::ClockQuery | Self::ClockReply if version < CLOCKS_SINCE => None,
            kind => Some(kind),
        }
    }

    fn carries_floor(self) -> bool {
        matches!(self, Self::Hello | Self::HelloReply | Self::Introduction)
    }

    /// Returns the maximum body length for this type.
    pub(crate) fn body_bytes_max(self) -> usize {
        match self {
            Self::Hello | Self::Introduction => HELLO_BYTES_MAX + FINGERPRINT_BYTES_MAX,
            Self::HelloReply | Self::SnapshotHello | Self::SnapshotHelloReply => HELLO_BYTES_MAX,
            Self::Members => MEMBERS_BYTES_MAX,
            Self::LeaderQuery => QUERY_BYTES,
            Self::LeaderReport => REPORT_BYTES_MAX,
            Self::LeaderAnnouncement => ANNOUNCEMENT_BYTES_MAX,
            Self::MachineNotes => NOTES_BYTES_MAX,
            Self::NodeHeartbeat => NODE_HEARTBEAT_BYTES,
            Self::Append | Self::Bundle => FRAME_BYTES_MAX - HEADER_BYTES,
            _ => 64,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The protocol version of the frame.
    pub(crate) version: u8,
    pub(crate) kind: FrameKind,
    /// The sender's version floor. Only handshake frames can carry it.
    pub(crate) floor: Option<Floor>,
    pub(crate) shard: ShardId,
    pub(crate) length: usize,
    pub(crate) body_checksum: u32,
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; HEADER_BYTES] {
        let length = u32::try_from(self.length).expect("bodies are limited to FRAME_BYTES_MAX");
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..2].copy_from_slice(&MAGIC);
        bytes[2] = self.version;
        bytes[3] = self.kind as u8;
        if let Some(floor) = self.floor
            && self.kind.carries_floor()
        {
            bytes[4] = floor.committed().min(self.version) - FLOOR_OFFSET;
            bytes[5] = floor.complete().min(self.version) - FLOOR_OFFSET;
        }
        bytes[8..12].copy_from_slice(&self.shard.0.to_le_bytes());
        bytes[12..16].copy_from_slice(&length.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.body_checksum.to_le_bytes());
        let checksum = crc32fast::hash(&bytes[..CHECKED_BYTES]);
        bytes[20..24].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes a header, checking in the order that gives the most informative error: a different
    /// protocol, corruption, a different version, and then errors that only a faulty peer causes.
    /// Corruption must not be mistaken for a different version, because peers react to that by
    /// falling back to an older one.
    pub(crate) fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, WireError> {
        let found = [bytes[0], bytes[1]];
        if found != MAGIC {
            return Err(WireError::Magic { found, expected: MAGIC });
        }
        let found = number_at(bytes, 20);
        let computed = crc32fast::hash(&bytes[..CHECKED_BYTES]);
        if found != computed {
            return Err(WireError::HeaderChecksum { found, computed });
        }
        if bytes[2] < VERSION_MIN {
            return Err(WireError::Outdated(bytes[2]));
        }
        if bytes[2] > VERSION {
            return Err(WireError::Version { found: bytes[2], expected: VERSION });
        }
        let kind =
            FrameKind::from_number(bytes[3], bytes[2]).ok_or(WireError::UnknownType(bytes[3]))?;
        let floor = floor_of(bytes[2], kind, number_at(bytes, 4))?;
        let (length, max) = (number_at(bytes, 12) as usize, kind.body_bytes_max());
        if length > max {
            return Err(WireError::TooLong { kind: kind as u8, bytes: length, max });
        }
        let shard = ShardId(number_at(bytes, 8));
        let body_checksum = number_at(bytes, 16);
        Ok(Self { version: bytes[2], kind, floor, shard, length, body_checksum })
    }
}

/// Returns the floor that the flags of a header encode, if they are not zero.
fn floor_of(version: u8, kind: FrameKind, flags: u32) -> Result<Option<Floor>, WireError> {
    let highest = version - FLOOR_OFFSET;
    match flags.to_le_bytes() {
        [0, 0, 0, 0] => Ok(None),
        [committed, complete, 0, 0]
            if kind.carries_floor() && complete <= committed && committed <= highest =>
        {
            Ok(Some(Floor::new(FLOOR_OFFSET + committed, FLOOR_OFFSET + complete)))
        }
        _ => Err(WireError::Flags(flags)),
    }
}

fn number_at(bytes: &[u8; HEADER_BYTES], place: usize) -> u32 {
    u32::from_le_bytes([bytes[place], bytes[place + 1], bytes[place + 2], bytes[place + 3]])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn header() -> Header {
        Header {
            version: VERSION,
            kind: FrameKind::Append,
            floor: None,
            shard: ShardId(7),
            length: 1000,
            body_checksum: 0xDEAD_BEEF,
        }
    }

    fn resealed(mut bytes: [u8; HEADER_BYTES]) -> [u8; HEADER_BYTES] {
        let checksum = crc32fast::hash(&bytes[..CHECKED_BYTES]);
        bytes[20..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    #[test]
    fn a_header_survives_the_way() {
        assert_eq!(Header::decode(&header().encode()).unwrap(), header());
    }

    #[test]
    fn every_single_flipped_bit_is_noticed() {
        let good = header().encode();
        for bit in 0..HEADER_BYTES * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_damaged_version_is_damage_and_no_other_version() {
        let mut bytes = header().encode();
        bytes[2] = 99;
        assert!(matches!(Header::decode(&bytes), Err(WireError::HeaderChecksum { .. })));
    }

    #[test]
    fn each_rule_has_its_error() {
        let change = |place: usize, byte: u8| {
            let mut bytes = header().encode();
            bytes[place] = byte;
            Header::decode(&resealed(bytes)).unwrap_err()
        };
        assert!(matches!(change(0, b'G'), WireError::Magic { .. }));
        assert!(matches!(change(2, 99), WireError::Version { found: 99, expected: VERSION }));
        assert_eq!(change(2, VERSION_MIN - 1), WireError::Outdated(VERSION_MIN - 1));
        assert!(matches!(change(3, 99), WireError::UnknownType(99)));
        assert!(matches!(change(4, 1), WireError::Flags(1)));
        assert!(matches!(change(7, 1), WireError::Flags(0x0100_0000)));
        assert!(matches!(change(15, 0xFF), WireError::TooLong { kind: 20, .. }));
        let mut small = header();
        (small.kind, small.length) =
            (FrameKind::Hello, HELLO_BYTES_MAX + FINGERPRINT_BYTES_MAX + 1);
        assert!(matches!(Header::decode(&small.encode()), Err(WireError::TooLong { kind: 1, .. })));
    }
}
