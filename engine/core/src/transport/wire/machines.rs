//! The frame in which replicas exchange the versions and digests of their state machines.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_shard::machine::digests::{Digest, Sample};
use coracle_shard::machine::versions::Marker;

use crate::limits::MACHINE_NOTES_PER_FRAME_MAX;
use crate::transport::wire::body::{Problem, get_u16, get_u32, get_u64};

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
    /// The digests of what an entry has done.
    Sample(LogIndex, Sample),
    /// The digest of the whole state at an entry, if the machine provides one.
    State(LogIndex, Option<Digest>),
    /// All members had the same state at an entry.
    Verified(LogIndex),
    /// This node was found to differ at an entry.
    Odd(LogIndex, NodeId),
    /// Asks the leader whether the sender may give up its vote in order to be rebuilt.
    RebuildRequest,
    RebuildPermit,
    /// The sender has applied a step of an upgrade, and all entries up to this one.
    StepApplied(LogIndex),
    /// Asks how far the receiver's whole node is from a switch. The note's shard and version are 0.
    BarrierQuery {
        poll: u32,
        repeats_trials: bool,
    },
    /// One of the `count` facts of the reply. It is about the note's version of the kind with this
    /// hash, and the note's shard is an example.
    BarrierFact {
        poll: u32,
        count: u16,
        kind: u64,
        stage: Stage,
    },
    /// Like `VersionReply`, from a replica whose rehearsal has not ended.
    RehearsingReply {
        round: u64,
    },
}

/// A node's report on one version of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// Every node with the same program has this version.
    Declared = 0,
    /// The way back from this version has ended.
    Final = 1,
    /// A replica has no data to rehearse with.
    Unused = 2,
    /// A replica has passed, or is excluded.
    Passed = 3,
    /// A replica has passed, and is repeating its trial.
    Stale = 4,
    Rehearsing = 5,
    Failed = 6,
    /// A replica is suspended or stopped, or did not start.
    Unusable = 7,
    /// The program is ahead, and has this fingerprint in place of a version.
    Built = 8,
}

/// The facts of a core or a node: the hash of a kind's name, a version and its stage, each with a
/// shard as an example. Version 0 stands for a replica that holds up the switches of all kinds.
pub(crate) type Stages = BTreeMap<(u64, u32, Stage), ShardId>;

impl Stage {
    const ALL: [Self; 9] = [
        Self::Declared,
        Self::Final,
        Self::Unused,
        Self::Passed,
        Self::Stale,
        Self::Rehearsing,
        Self::Failed,
        Self::Unusable,
        Self::Built,
    ];
}

impl Topic {
    /// Returns true if a peer with this `protocol` knows the topic.
    pub(crate) fn is_known_to(self, protocol: u8) -> bool {
        match self {
            Self::Sample(_, Sample::Outcome { .. }) => protocol >= Marker::RULES_SINCE,
            _ => true,
        }
    }
}

pub(super) fn encode(notes: &[Note], out: &mut BytesMut) {
    for note in notes {
        let (kind, number, digest) = match note.topic {
            Topic::VersionQuery { round } => (1, round, 0),
            Topic::VersionReply { round } => (2, round, 0),
            Topic::Sample(index, Sample::Result(digest)) => (3, index.0, digest.into()),
            Topic::Sample(index, Sample::Outcome { outcome, result }) => {
                (14, index.0, u64::from(outcome) | u64::from(result) << 32)
            }
            Topic::State(index, Some(digest)) => (4, index.0, digest.into()),
            Topic::State(index, None) => (5, index.0, 0),
            Topic::Verified(index) => (6, index.0, 0),
            Topic::Odd(index, node) => (7, index.0, node.0),
            Topic::RebuildRequest => (8, 0, 0),
            Topic::RebuildPermit => (9, 0, 0),
            Topic::StepApplied(index) => (10, index.0, 0),
            Topic::RehearsingReply { round } => (13, round, 0),
            Topic::BarrierQuery { poll, repeats_trials } => {
                (11, poll.into(), repeats_trials.into())
            }
            Topic::BarrierFact { poll, count, kind, stage } => {
                (12, u64::from(poll) | u64::from(count) << 32 | (stage as u64) << 48, kind)
            }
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
            (3, index, digest) => {
                Topic::Sample(LogIndex(index), Sample::Result(Digest::from(digest)))
            }
            (14, index, digests) => {
                let (outcome, result) = (digests as u32, (digests >> 32) as u32);
                Topic::Sample(LogIndex(index), Sample::Outcome { outcome, result })
            }
            (4, index, digest) => Topic::State(LogIndex(index), Some(Digest::from(digest))),
            (5, index, 0) => Topic::State(LogIndex(index), None),
            (6, index, 0) => Topic::Verified(LogIndex(index)),
            (7, index, node) => Topic::Odd(LogIndex(index), NodeId(node)),
            (8, 0, 0) => Topic::RebuildRequest,
            (9, 0, 0) => Topic::RebuildPermit,
            (10, index, 0) => Topic::StepApplied(LogIndex(index)),
            (13, round, 0) => Topic::RehearsingReply { round },
            (11, poll @ ..=0xFFFF_FFFF, repeats @ (0 | 1)) => {
                Topic::BarrierQuery { poll: poll as u32, repeats_trials: repeats == 1 }
            }
            (12, number, kind) if number >> 48 < Stage::ALL.len() as u64 => {
                let (poll, count) = (number as u32, (number >> 32) as u16);
                let stage = Stage::ALL[(number >> 48) as usize];
                Topic::BarrierFact { poll, count, kind, stage }
            }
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
    fn the_notes_match_the_golden_file() {
        let (index, digest) = (LogIndex(0x0304), Digest::from(0x0506));
        let topics = [
            Topic::VersionQuery { round: 9 },
            Topic::VersionReply { round: 9 },
            Topic::Sample(index, Sample::Result(digest)),
            Topic::State(index, Some(digest)),
            Topic::State(index, None),
            Topic::Verified(index),
            Topic::Odd(index, NodeId(3)),
            Topic::RebuildRequest,
            Topic::RebuildPermit,
        ];
        assert_encoding(topics, include_str!("../../../testdata/wire/v9-machines.txt"));
    }

    #[test]
    fn the_notes_of_upgrades_match_the_golden_file() {
        let topics = [
            Topic::StepApplied(LogIndex(0x0304)),
            Topic::BarrierQuery { poll: 9, repeats_trials: true },
            Topic::BarrierFact { poll: 9, count: 3, kind: 0x0506, stage: Stage::Failed },
            Topic::RehearsingReply { round: 9 },
        ];
        assert_encoding(topics, include_str!("../../../testdata/wire/v9-upgrades.txt"));
        assert_eq!(Stage::ALL.map(|it| it as u8), [0, 1, 2, 3, 4, 5, 6, 7, 8]);
    }

    #[test]
    fn an_outcome_matches_the_golden_file() {
        let topic = Topic::Sample(LogIndex(0x0304), Sample::Outcome { outcome: 5, result: 6 });
        assert_encoding([topic], include_str!("../../../testdata/wire/v10-outcomes.txt"));
    }

    fn assert_encoding<const N: usize>(topics: [Topic; N], golden: &str) {
        let notes = topics.map(|topic| Note { shard: ShardId(0x0A0B), version: 2, topic });
        let mut bytes = BytesMut::new();
        encode(&notes, &mut bytes);
        assert_eq!(format!("{bytes:x}"), golden.split_whitespace().collect::<String>());
        let bytes = bytes.freeze();
        assert!(decode(bytes.slice(..bytes.len() - 1)).is_err());
        assert_eq!(decode(bytes).ok(), Some(MachineNotes(notes.into())));
    }
}
