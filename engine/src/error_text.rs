//! Error causes that travel as text, because the error types and the client protocol have
//! no other place for them.
//!
//! Only this file decodes such text. Other releases read it too, so it must never change.

use std::fmt;

use crate::client::created::DELETED;
use crate::error::Stop;
use crate::machine::versions::Refusal;
use crate::transport::wire::client::{Detail, LOG_FULL_TEXT, OUT_OF_MEMORY_TEXT};
use crate::{ProposeError, QueryError, ShardId};

/// The prefix of `reason` that marks a `Stopped` error as the rejection of a single request. A
/// separate variant would break programs that match the error enums exhaustively.
const REJECTED: &str = "rejected: ";

const UNREADABLE: &str = "the command cannot be read: ";
const NEEDS: &str = "the command needs machine version ";
const IN_EFFECT: &str = ", but the version in effect is ";

impl<'a> Stop<'a> {
    pub(crate) fn decode(reason: &'a str) -> Self {
        match reason.strip_prefix(REJECTED) {
            Some(why) => Self::Rejected(why),
            None if reason == DELETED => Self::Deleted,
            None => Self::Halted,
        }
    }
}

impl ProposeError {
    pub(crate) fn rejected(shard: ShardId, why: &str) -> Self {
        Self::Stopped { shard, reason: format!("{REJECTED}{why}"), in_log: false }
    }

    pub(crate) fn stop(&self) -> Option<Stop<'_>> {
        let Self::Stopped { reason, .. } = self else { return None };
        Some(Stop::decode(reason))
    }

    /// Returns the reason if the leader's [check](crate::versions::Schema::check) kept the command
    /// out of the log.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        self.rejection().and_then(Refusal::parse)
    }
}

impl QueryError {
    pub(crate) fn rejected(shard: ShardId, why: &str) -> Self {
        Self::Stopped { shard, reason: format!("{REJECTED}{why}") }
    }

    pub(crate) fn stop(&self) -> Option<Stop<'_>> {
        let Self::Stopped { reason, .. } = self else { return None };
        Some(Stop::decode(reason))
    }
}

impl Detail {
    /// Returns the detail that the text of a failed response stands for, if any.
    #[must_use]
    pub fn decode(text: &str) -> Option<Self> {
        match text {
            DELETED => Some(Self::Deleted),
            OUT_OF_MEMORY_TEXT => Some(Self::OutOfMemory),
            LOG_FULL_TEXT => Some(Self::LogFull),
            _ => None,
        }
    }
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deleted => DELETED,
            Self::OutOfMemory => OUT_OF_MEMORY_TEXT,
            Self::LogFull => LOG_FULL_TEXT,
        })
    }
}

impl Refusal {
    /// Parses the reason of a rejected proposal. Returns `None` if it has another cause.
    #[doc(hidden)]
    #[must_use]
    pub fn parse(reason: &str) -> Option<Self> {
        if let Some((_, cause)) = reason.split_once(UNREADABLE) {
            return Some(Self::Unreadable(cause.to_owned()));
        }
        let (versions, _) = reason.split_once(NEEDS)?.1.split_once(';')?;
        let (needed, in_effect) = versions.split_once(IN_EFFECT)?;
        Some(Self::NeedsVersion {
            needed: needed.parse().ok()?,
            in_effect: in_effect.parse().ok()?,
        })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(cause) => write!(f, "{UNREADABLE}{cause}"),
            Self::NeedsVersion { needed, in_effect } => write!(
                f,
                "{NEEDS}{needed}{IN_EFFECT}{in_effect}; it switches once all members of the shard \
                 are up and upgraded"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn a_cause_survives_even_if_it_quotes_another() {
        let early = Refusal::NeedsVersion { needed: 3, in_effect: 2 };
        for refusal in [Refusal::Unreadable(early.to_string()), early] {
            let error = ProposeError::rejected(ShardId(1), &refusal.to_string());
            assert_eq!(Refusal::parse(&error.to_string()).as_ref(), Some(&refusal));
            assert_eq!(error.refusal(), Some(refusal));
        }
        assert_eq!(QueryError::rejected(ShardId(1), DELETED).stop(), Some(Stop::Rejected(DELETED)));
    }
}
