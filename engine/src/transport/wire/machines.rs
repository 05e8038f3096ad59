//! The frame in which replicas exchange the versions and digests of their state machines.

use bytes::{BufMut, Bytes, BytesMut};

use crate::limits::MACHINE_NOTES_PER_FRAME_MAX;
use crate::machine::digests::Digest;
use crate::machine::versions::{Marker, Schema};
use crate::transport::wire::body::{Problem, get_u16, get_u32, get_u64};
use crate::{LogIndex, NodeId, ShardId};

/// Maximum size of the frame's body.
pub(super) const NOTES_BYTES_MAX: usize = MACHINE_NOTES_PER_FRAME_MAX * (2 + 4 + 4 + 8 + 8);

/// Messages about the state machines of any number of shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineNotes(pub(crate) Vec<Note>);

/// A message about the state machine of one shard. It may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Note {
    pub(crate) shard: ShardId,
    /// The newest machine version that the sender's program supports.
    pub(crate) version: u32,
    pub(crate) topic: Topic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topic {
    /// Asks for the receiver's version.
    VersionQuery {
        round: u64,
    },
    VersionReply {
        round: u64,
    },
    /// The digest of the result of an entry.
    Sample(LogIndex, Digest),
    /// The digest of the whole state at an entry, if the machine provides one.
    State(LogIndex, Option<Digest>),
    /// All members had the same state at an entry.
    Verified(LogIndex),
    /// This node was found to differ at an entry.
    Odd(LogIndex, NodeId),
    /// Asks the leader whether the sender may give up its vote in order to be rebuilt.
    RebuildRequest,
    RebuildPermit,
}

impl Topic {
    /// Drops a digest that cannot be compared over a connection with this `protocol`. Coracle 0.3
    /// hashes the rows and timers of a typed machine as bytes.
    pub(crate) fn comparable(self, schema: &Schema, protocol: u8) -> Self {
        match self {
            Self::State(index, _) if schema.is_typed() && protocol < Marker::ALL_SINCE => {
                Self::State(index, None)
            }
            _ => self,
        }
    }
}

pub(super) fn encode(notes: &[Note], out: &mut BytesMut) {
    for note in notes {
        let (kind, number, digest) = match note.topic {
            Topic::VersionQuery { round } => (1, round, 0),
            Topic::VersionReply { round } => (2, round, 0),
            Topic::Sample(index, digest) => (3, index.0, digest.0),
            Topic::State(index, Some(digest)) => (4, index.0, digest.0),
            Topic::State(index, None) => (5, index.0, 0),
            Topic::Verified(index) => (6, index.0, 0),
            Topic::Odd(index, node) => (7, index.0, node.0),
            Topic::RebuildRequest => (8, 0, 0),
            Topic::RebuildPermit => (9, 0, 0),
        };
        out.put_u16_le(kind);
        out.put_u32_le(note.shard.0);
        out.put_u32_le(note.version);
        out.put_u64_le(number);
        out.put_u64_le(digest);
    }
}

pub(super) fn decode(mut bytes: Bytes) -> Result<MachineNotes, Problem> {
    let (mut notes, rest) = (Vec::new(), &mut bytes);
    while !rest.is_empty() {
        let (kind, shard, version) = (get_u16(rest)?, ShardId(get_u32(rest)?), get_u32(rest)?);
        let topic = match (kind, get_u64(rest)?, get_u64(rest)?) {
            (1, round, 0) => Topic::VersionQuery { round },
            (2, round, 0) => Topic::VersionReply { round },
            (3, index, digest) => Topic::Sample(LogIndex(index), Digest(digest)),
            (4, index, digest) => Topic::State(LogIndex(index), Some(Digest(digest))),
            (5, index, 0) => Topic::State(LogIndex(index), None),
            (6, index, 0) => Topic::Verified(LogIndex(index)),
            (7, index, node) => Topic::Odd(LogIndex(index), NodeId(node)),
            (8, 0, 0) => Topic::RebuildRequest,
            (9, 0, 0) => Topic::RebuildPermit,
            _ => return Err(Problem("an invalid note about a state machine")),
        };
        notes.push(Note { shard, version, topic });
    }
    Ok(MachineNotes(notes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_states_are_not_compared_with_those_of_earlier_releases() {
        let (plain, typed) =
            (Schema::new(1), Schema::new(1).typed(std::sync::Arc::new(|it: &[u8]| Digest::of(it))));
        let state = Topic::State(LogIndex(1), Some(Digest(2)));
        assert_eq!([state.comparable(&plain, 8), state.comparable(&typed, 9)], [state; 2]);
        assert_eq!(state.comparable(&typed, 8), Topic::State(LogIndex(1), None));
    }

    #[test]
    fn the_notes_match_the_golden_file() {
        let (index, digest) = (LogIndex(0x0304), Digest(0x0506));
        let topics = [
            Topic::VersionQuery { round: 9 },
            Topic::VersionReply { round: 9 },
            Topic::Sample(index, digest),
            Topic::State(index, Some(digest)),
            Topic::State(index, None),
            Topic::Verified(index),
            Topic::Odd(index, NodeId(3)),
            Topic::RebuildRequest,
            Topic::RebuildPermit,
        ];
        let notes = topics.map(|topic| Note { shard: ShardId(0x0A0B), version: 2, topic });
        let mut bytes = BytesMut::new();
        encode(&notes, &mut bytes);
        let golden = include_str!("../../../testdata/wire/v8-machines.txt");
        assert_eq!(format!("{bytes:x}"), golden.split_whitespace().collect::<String>());
        let bytes = bytes.freeze();
        assert!(decode(bytes.slice(..bytes.len() - 1)).is_err());
        assert_eq!(decode(bytes).ok(), Some(MachineNotes(notes.into())));
    }
}
