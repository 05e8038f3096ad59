//! [`ClientError`], the error type of client calls.

use std::borrow::Cow;

use coracle_base::ShardId;
use coracle_codec::format;
use coracle_engine::limits::{CREATED_SHARDS_MAX, REMOTE_REPLY_BYTES_MAX};
use coracle_engine::transport::wire::client::decode_refusal;
use coracle_shard::machine::versions::Refusal;
use thiserror::Error;

use crate::shards::ShardSpec;

/// An error from a [`Client`](crate::Client) call. Unless the variant says otherwise, the proposal
/// was not applied.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientError {
    /// An address is malformed, or no address was given.
    #[error("{0:?} is not an address: specify the peer address of at least one node, as HOST:PORT")]
    Address(String),
    /// The client could not obtain a thread or file descriptor.
    #[error("cannot start the client: {0}")]
    Start(String),
    /// The client was inherited through `fork`, and its thread exists only in the parent process.
    #[error("this client belongs to the parent process: connect only after forking")]
    Inherited,
    /// No node served the request within the timeout. The text describes the last failure.
    #[error("the cluster was unavailable until the timeout: {0}")]
    Unavailable(String),
    /// The proposal **may or may not** be applied.
    #[error("outcome unknown, read the state before you retry the proposal: {0}")]
    OutcomeUnknown(Cow<'static, str>),
    /// The client's request queue is full.
    #[error(
        "this client has too many requests in flight: wait for some to complete, then try again"
    )]
    Overloaded,
    /// The disk is full on the leader or on a majority of the replicas.
    #[error("no space: the shard refuses writes until its disks have room again")]
    NoSpace,
    /// The proposal adds data, and a replica of the shard has reached its [memory
    /// limit](crate::memory::MemoryLimit).
    #[error(
        "out of memory: a replica of the shard has reached its memory limit; delete data or raise the limit"
    )]
    OutOfMemory,
    /// The payload is too large.
    #[error("the payload has {bytes} bytes, at most {max} are allowed")]
    TooLarge {
        /// The payload size in bytes.
        bytes: usize,
        /// The maximum size in bytes.
        max: usize,
    },
    /// The request **was** executed, but its reply is too large to send.
    #[error("the request was executed, but its reply exceeds {REMOTE_REPLY_BYTES_MAX} bytes")]
    ReplyTooLarge,
    /// There is no such fixed shard, and no shard was ever created with this id.
    #[error(
        "there is no shard {shard}: the cluster has {shards} with fixed numbers, which start at 0, and any created ones"
    )]
    UnknownShard {
        /// The requested shard.
        shard: ShardId,
        /// Number of shards in the cluster.
        shards: u32,
    },
    /// The state machine does not use sessions.
    #[error(
        "shard {0} has no sessions: replace `without_sessions` with `Kind::sessions_since`, or use \
         `propose` or `propose_batch`"
    )]
    NoSessions(ShardId),
    /// The state machine panicked on this command or query, or the payload is not in the format of the shard's
    /// sessions or timers. The shard keeps serving, and retrying does not help.
    ///
    /// It is also the error once another cluster has replaced the client's, as after a restore.
    #[error("{0}")]
    Rejected(String),
    /// The shard's feed has reached the size at which its [retention](crate::logs::Retention) refuses
    /// proposals, or a stored position holds too many events.
    #[error(
        "the log of the shard has reached its retention limit; let its readers catch up, trim it or \
         raise the limit"
    )]
    LogFull,
    /// The shard keeps no [log](crate::logs) for readers.
    #[error(
        "shard {0} keeps no log for readers: it must be a `coracle::Log`, or a \
         `Kind` that emits events"
    )]
    NoLog(ShardId),
    /// The shard was deleted. A shard that is created with the same name has another id.
    #[error("shard {0} was deleted")]
    Deleted(ShardId),
    /// The name or the settings of a shard exceed a limit.
    #[error("{0}")]
    InvalidShard(String),
    /// No responding node has registered a [kind](crate::Kind) of shard, and most nodes respond.
    #[error(
        "this cluster has only fixed shards: to create others, start every node with \
         an application that has kinds (`App::kind`)"
    )]
    NoKinds,
    /// No responding node has registered the kind of a new shard.
    #[error("no node has the kind {kind:?}; the registered kinds are {known:?}")]
    #[non_exhaustive]
    UnknownKind {
        /// The requested kind.
        kind: String,
        /// The kinds of the nodes that responded.
        known: Vec<String>,
    },
    /// A shard of this name exists with other settings.
    #[error("shard {name:?} already exists, with {existing}: delete it or choose another name")]
    #[non_exhaustive]
    NameInUse {
        /// The name.
        name: String,
        /// The settings of the existing shard.
        existing: Box<ShardSpec>,
    },
    /// A deletion by name was repeated after an unknown outcome. Its shard is gone, and a new one has the name.
    #[error(
        "shard {deleted}, named {name:?}, is already deleted, and shard {successor} has taken its name: to \
         delete that one too, pass its id"
    )]
    #[non_exhaustive]
    NameReused {
        /// The name.
        name: String,
        /// The shard that the earlier call was meant for.
        deleted: ShardId,
        /// The shard that has the name now.
        successor: ShardId,
    },
    /// A new shard needs more nodes than can hold it.
    #[error(
        "the shard needs {replicas} nodes, but only {nodes} are active and have its kind: add \
         nodes or lower its replication factor, or finish the rollout of a new kind"
    )]
    #[non_exhaustive]
    TooFewNodes {
        /// The replication factor.
        replicas: usize,
        /// The number of nodes that can hold a replica.
        nodes: usize,
    },
    /// The cluster has reached its [limit](crate::shards::CREATED_SHARDS_MAX) of shards.
    #[error("the cluster has reached its limit of {CREATED_SHARDS_MAX} created shards")]
    TooManyShards,
    /// A replica of a new shard could not start, so the shard was not created.
    #[error("the shard was not created, because a replica could not start: {0}")]
    ReplicaFailed(String),
    /// No shard has this name.
    #[error("there is no shard named {0:?}: create it first")]
    NoSuchShard(String),
    /// A typed request could not be encoded, so it was not sent.
    #[error("cannot encode the request: {0}")]
    Unencodable(String),
    /// The node could not decode a typed request, or a row that a query needs.
    #[error("the node's types do not fit the request, or a row that it needs: {0}")]
    Undecodable(String),
    /// The request **was** executed, but its reply cannot be decoded, or the session could not keep it.
    #[error("the request was carried out, but its reply cannot be read: {0}")]
    UnreadableReply(String),
    /// A request id is empty or too long, or its lifetime is out of range.
    #[error("{0}")]
    InvalidId(String),
    /// The shard has applied another command with this request id, and has not applied this one.
    #[error(
        "another command was applied with this request id: if both stand for the same request, it is done, so repeat the first command to get its result"
    )]
    IdInUse,
    /// The shard remembers as many request ids as it can.
    #[error(
        "the shard has reached its limit of request ids: wait until some expire, or give them a shorter lifetime"
    )]
    TooManyIds,
    /// A command with a request id has failed because its shard cannot send a message now. The id is not
    /// used up.
    #[error("the shard's outbox is full, or closed for a deletion: repeat the request later")]
    CannotSend,
    /// The machine has run all commands of a [`Producer`](crate::Producer), and returned an error for some.
    /// The others **are** applied.
    #[error(
        "the machine has refused {count} of the producer's commands so far, the first one at index \
         {first_index} with {first_error}"
    )]
    #[non_exhaustive]
    CommandsRefused {
        /// The number of refused commands since the producer was created.
        count: u64,
        /// The [log index](crate::Producer::index_of) of the first one.
        first_index: u64,
        /// Its error as text. [`Producer::refusals`](crate::Producer::refusals) returns the value.
        first_error: String,
    },
    /// A shard was not deleted, because that might lose its messages to other shards.
    #[error("shard {name:?} was not deleted, because {reason}: wait, or force the deletion")]
    #[non_exhaustive]
    HasMessages {
        /// The name.
        name: String,
        /// The state of its outbox, as far as it is known.
        reason: String,
    },
}

impl ClientError {
    /// Returns the reason if the leader's [check](crate::versions::Schema::check) kept the command
    /// out of the log.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        let Self::Rejected(reason) = self else { return None };
        decode_refusal(reason)
    }

    /// Returns true if a retry may succeed and cannot apply a proposal twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_)
                | Self::Overloaded
                | Self::NoSpace
                | Self::OutOfMemory
                | Self::LogFull
                | Self::TooManyIds
                | Self::CannotSend
        )
    }

    /// Returns true if the proposal may have been applied, or may still be.
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown(_))
    }
}

impl From<format::Unencodable> for ClientError {
    fn from(format::Unencodable(reason): format::Unencodable) -> Self {
        Self::Unencodable(reason)
    }
}

impl From<format::NoResult> for ClientError {
    fn from(error: format::NoResult) -> Self {
        match error {
            format::NoResult::Undecodable(reason) => Self::Undecodable(reason),
            format::NoResult::Failed(format::Failure::Fault, reason) => Self::Rejected(reason),
            format::NoResult::Failed(format::Failure::NoMemory, _) => Self::OutOfMemory,
            format::NoResult::Failed(format::Failure::NoSpace, _) => Self::NoSpace,
            format::NoResult::UnreadableReply(reason) => Self::UnreadableReply(reason),
        }
    }
}
