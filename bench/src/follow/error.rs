//! The errors of `coracle-bench follow`.

use std::io;
use std::path::PathBuf;

use coracle::ShardId;
use thiserror::Error;

use crate::interrupt::Interrupted;
use crate::nodes::ClusterError;
use crate::report::JsonError;
use crate::scratch::ScratchError;

/// The reason that a run has no valid result.
#[derive(Debug, Error)]
pub enum FollowError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("cannot connect: {0}")]
    Connect(#[from] coracle::ClientError),
    #[error("a producer failed: {0}")]
    Producer(#[from] coracle::error::ProducerError),
    #[error("a request to a log failed: {0}")]
    Log(#[from] coracle::logs::Error),
    #[error("a reader of shard {0} got a message that was not appended to it")]
    WrongMessage(ShardId),
    #[error("a reader of shard {shard} got message {found} instead of message {expected}")]
    WrongOrder { shard: ShardId, expected: u64, found: u64 },
    #[error("the readers got {found} messages instead of {expected}")]
    WrongCount { expected: u64, found: u64 },
    #[error("cannot read or evict the files in {}: {source}", dir.display())]
    Files { dir: PathBuf, source: io::Error },
    #[error(transparent)]
    Dir(#[from] ScratchError),
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
}
