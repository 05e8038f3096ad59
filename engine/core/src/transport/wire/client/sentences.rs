//! The causes that the client protocol can carry only in the message of a failure.
//!
//! A client closes the connection on an unknown [`Cause`](super::Cause), so finer causes are sent as
//! sentences. Only this file reads them. Other releases do too, so they must never change.

use std::fmt;

use coracle_shard::machine::versions::{Refusal, needs_version};

const DELETED: &str = "the shard was deleted";
const NEVER_CREATED: &str = "the shard was never created";
const OUT_OF_MEMORY: &str = "out of memory";
const LOG_FULL: &str = "log full";

// These are parts of the messages of errors.
const STOPPED: &str = "on this node has stopped";
const NO_LEADER: &str = "no leader is known";
const UNREADABLE: &str = "the command cannot be read: ";
const NEEDS: &str = "the command needs machine version ";
const IN_EFFECT: &str = ", but the version in effect is ";

/// A refinement of a [`Cause`](super::Cause).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// The shard was deleted.
    Deleted,
    /// The shard was never created. No node sends this: the client learns it from the catalog.
    NeverCreated,
    /// A replica has reached its memory limit.
    OutOfMemory,
    /// The log has reached its retention limit.
    LogFull,
    /// The node's replica has stopped.
    Stopped,
    /// The node knows no leader of the shard.
    NoLeader,
}

impl Detail {
    /// Returns the detail that the message of a failed response stands for, if any.
    #[must_use]
    pub fn decode(text: &str) -> Option<Self> {
        match text {
            DELETED => Some(Self::Deleted),
            NEVER_CREATED => Some(Self::NeverCreated),
            OUT_OF_MEMORY => Some(Self::OutOfMemory),
            LOG_FULL => Some(Self::LogFull),
            _ if text.contains(STOPPED) => Some(Self::Stopped),
            _ if text.contains(NO_LEADER) => Some(Self::NoLeader),
            _ => None,
        }
    }
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deleted => f.write_str(DELETED),
            Self::NeverCreated => f.write_str(NEVER_CREATED),
            Self::OutOfMemory => f.write_str(OUT_OF_MEMORY),
            Self::LogFull => f.write_str(LOG_FULL),
            Self::Stopped => write!(f, "the replica {STOPPED}"),
            Self::NoLeader => f.write_str(NO_LEADER),
        }
    }
}

/// Returns the refusal that the message of a rejection reports, or `None` if it has another cause.
#[must_use]
pub fn decode_refusal(text: &str) -> Option<Refusal> {
    if let Some((_, cause)) = text.split_once(UNREADABLE) {
        return Some(Refusal::Unreadable(cause.to_owned()));
    }
    let (_, rest) = text.split_once(NEEDS)?;
    let (versions, _) = rest.split_once(';')?;
    let (needed, in_effect) = versions.split_once(IN_EFFECT)?;
    Some(needs_version(needed.parse().ok()?, in_effect.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use coracle_base::{NodeId, ShardId};

    use super::*;
    use crate::error::{ProposeError, QueryError};

    #[test]
    fn details_keep_their_released_texts() {
        for (detail, text) in [
            (Detail::Deleted, "the shard was deleted"),
            (Detail::OutOfMemory, "out of memory"),
            (Detail::LogFull, "log full"),
        ] {
            assert_eq!(detail.to_string(), text);
            assert_eq!(Detail::decode(text), Some(detail));
            assert_eq!(Detail::decode(&format!("panicked: {text}")), None);
        }
    }

    #[test]
    fn the_messages_of_errors_carry_their_details() {
        let shard = ShardId(0);
        let sent = |error: QueryError| Detail::decode(&error.to_string());
        let stopped = QueryError::Stopped { shard, reason: "damage".to_owned() };
        assert_eq!(sent(stopped), Some(Detail::Stopped));
        assert_eq!(sent(QueryError::NotLeader { shard, leader: None }), Some(Detail::NoLeader));
        assert_eq!(sent(QueryError::NotLeader { shard, leader: Some(NodeId(3)) }), None);
    }

    #[test]
    fn a_refusal_survives_even_if_it_quotes_another() {
        let early = needs_version(3, 2);
        for refusal in [Refusal::Unreadable(early.to_string()), early] {
            let error = ProposeError::refused(ShardId(1), refusal.clone(), None);
            assert_eq!(decode_refusal(&error.to_string()).as_ref(), Some(&refusal));
            assert_eq!(error.refusal(), Some(refusal));
        }
    }
}
