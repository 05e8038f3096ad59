//! The errors that end a load early.

use coracle::ShardId;
use thiserror::Error;

use super::leaders::LEADERS_WITHIN;

/// The run ended early.
#[derive(Debug, Error)]
pub enum DriveError {
    /// A shard did not elect a leader in time.
    #[error("shard {shard} accepted no proposal within {LEADERS_WITHIN:?}: {last}")]
    NoLeader {
        /// The shard.
        shard: ShardId,
        /// The error of the last attempt.
        last: String,
    },
    /// The first command of a shard failed, and a retry would not help.
    #[error("shard {shard} refuses the commands: {reason}")]
    Refused {
        /// The shard.
        shard: ShardId,
        /// The error.
        reason: String,
    },
    /// The cluster shut down.
    #[error("the cluster stopped during the run")]
    ShutDown,
}
