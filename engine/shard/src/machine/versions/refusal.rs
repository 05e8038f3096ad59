//! [`Refusal`]: why a command does not fit the version in effect.

use thiserror::Error;

/// Why a leader kept a command out of the log. The command was not applied.
///
/// The `refusal` method of a proposal's error returns it.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The leader's program cannot read the command.
    #[error("the command cannot be read: {0}")]
    Unreadable(String),
    /// The command needs a version that is not in effect yet.
    #[error(
        "the command needs machine version {needed}, but the version in effect is {in_effect}; it \
         switches once all members of the shard are up and upgraded"
    )]
    #[non_exhaustive]
    NeedsVersion {
        /// The version that the command needs.
        needed: u32,
        /// The shard's version.
        in_effect: u32,
    },
}

/// Creates a [`Refusal::NeedsVersion`] that was received from another process.
#[must_use]
pub fn needs_version(needed: u32, in_effect: u32) -> Refusal {
    Refusal::NeedsVersion { needed, in_effect }
}
