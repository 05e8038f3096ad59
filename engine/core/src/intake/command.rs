//! [`Command`]: a request to a core from its own tasks, other threads or other cores, together with
//! its reply channel.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::limits::CONFIGURATION_BYTES_MAX;
use coracle_raft::membership::{NodeSet, Reconfiguration};
use coracle_shard::directory::Update;
use coracle_shard::machine::digests::Verification;
use futures_channel::{mpsc, oneshot};

use crate::call::batch::{BatchError, CommittedBatch, SealedBatch};
pub use crate::call::committed::Committed;
use crate::call::gate::Pass;
use crate::call::round::Responder;
use crate::error::{AdminError, ProposeError, QueryError};
use crate::intake::backup::{Import, ImportAnswer, Part};
use crate::intake::balancer::{BalancerCall, CorePlacement};
use crate::intake::created::{Capacity, Presence};
use crate::intake::events::Source;
use crate::intake::gather::Gathered;
use crate::intake::metrics::CoreMetrics;
use crate::intake::settings::Setting;
use crate::intake::status::{DrainReport, PartialStatus, ShardLocation, ShardStatus};
use crate::intake::trace::Trace;
use crate::transport::view::{MemberStatus, MemberUpdate};
use crate::transport::wire::Stages;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Reads the state at some moment between the call and its response. Only the leader can serve
    /// it.
    Linearizable,
    /// Reads a state that includes at least everything committed `staleness` before the call. Any
    /// replica can serve it, including learners. Each replica uses only its own clock, so clock
    /// skew is harmless. A replica that cannot determine how fresh its state is first asks the
    /// leader, which takes a round trip, and then waits until it has applied enough entries. Reads
    /// that arrive meanwhile share the wait. If freshness cannot be confirmed within two election
    /// timeouts, the read fails with [`QueryError::TooStale`].
    ///
    /// With zero staleness, this is a linearizable read served by a follower, and every read
    /// contacts the leader. With a larger bound, a replica that contacted the leader within that
    /// time responds immediately. A read may return older state than an earlier read on another
    /// replica. Time during which the machine is suspended is not counted.
    Bounded {
        /// Maximum age of the state.
        staleness: Duration,
    },
    /// Reads the state that this replica has applied, which may be arbitrarily stale.
    Stale,
}

/// The log position of a proposal that has been accepted but is not necessarily committed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Term of the proposal's log entry.
    pub term: Term,
    /// Index of the proposal's log entry. Another entry may take this index if leadership is lost.
    pub index: LogIndex,
}

pub(crate) type VerifyAnswer = oneshot::Sender<Result<Verification, AdminError>>;
pub(crate) type TransferAnswer = oneshot::Sender<Result<NodeId, AdminError>>;

/// The reason why a core did not accept a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Refused {
    Overloaded(&'static str),
    Stopping,
}

macro_rules! from_refused {
    ($($error:ty),*) => {$(
        impl From<Refused> for $error {
            fn from(refused: Refused) -> Self {
                match refused {
                    Refused::Overloaded(what) => Self::Overloaded(what),
                    Refused::Stopping => Self::ShuttingDown,
                }
            }
        }
    )*};
}

from_refused!(ProposeError, QueryError, AdminError);

impl From<Refused> for BatchError {
    fn from(refused: Refused) -> Self {
        Self::Failed(refused.into())
    }
}

/// A request to a core from its own tasks, other threads or the node's other cores. The result is
/// sent to `answer`.
#[derive(Debug)]
pub(crate) enum Command {
    /// Compares the whole states of the replicas.
    Verify { shard: ShardId, timeout: Duration, answer: VerifyAnswer },
    // Commands for one shard.
    Propose {
        shard: ShardId,
        payload: Bytes,
        answer: oneshot::Sender<Result<Committed, ProposeError>>,
    },
    ProposeBatch {
        shard: ShardId,
        batch: SealedBatch,
        pass: Option<Pass>,
        answer: oneshot::Sender<Result<CommittedBatch, BatchError>>,
    },
    /// A round that callers can join until the core closes it.
    ProposeRound { shard: ShardId, calls: Arc<Gathered>, responder: Responder<ProposeError> },
    Query {
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
        answer: oneshot::Sender<Result<Bytes, QueryError>>,
    },
    /// Returns the shard's status as seen by its leader.
    Status { shard: ShardId, answer: oneshot::Sender<Result<ShardStatus, QueryError>> },
    /// Changes the shard's membership.
    Reconfigure {
        shard: ShardId,
        change: Reconfiguration,
        answer: oneshot::Sender<Result<Position, AdminError>>,
    },
    /// Takes a snapshot of the shard's current or a later state, and returns its index.
    Snapshot { shard: ShardId, answer: oneshot::Sender<Result<LogIndex, AdminError>> },
    /// Sends the shard's current or a later state.
    Copy { shard: ShardId, parts: mpsc::Sender<Part> },
    /// Transfers leadership to node `to`, or to any node if `None`, and returns the new leader.
    Transfer { shard: ShardId, to: Option<NodeId>, answer: TransferAnswer },
    // Commands for the whole core.
    /// Makes all durable state machines check their files, because one on this node has failed.
    CheckMachines,
    /// Tells a leader the name of its shard.
    Label { shard: ShardId, name: String },
    /// Returns the core's status, with all replicas or `only` those of these sorted shards.
    CoreStatus { only: Option<Vec<ShardId>>, answer: oneshot::Sender<PartialStatus> },
    /// Returns the core's metrics.
    Metrics { with_sizes: bool, answer: oneshot::Sender<CoreMetrics> },
    /// Ends the current trace, and starts a new one if `shortest` is given.
    Trace { shortest: Option<Duration>, answer: oneshot::Sender<Trace> },
    /// Returns the member table and the liveness of each member.
    Members(oneshot::Sender<Vec<MemberStatus>>),
    /// Returns what the balancer needs to know about the core.
    Placement(oneshot::Sender<CorePlacement>),
    /// Passes a request to the balancer, which runs on the first core.
    Balancer(Box<BalancerCall>),
    /// Returns the leaders and members of those of `shards` that the core hosts.
    Locate { shards: Range<u32>, answer: oneshot::Sender<Vec<ShardLocation>> },
    /// Returns how far the core's replicas are from a switch.
    Stages { repeats_trials: bool, answer: oneshot::Sender<Stages> },
    /// Excludes shards from the barrier of this machine version, or of none.
    Exclude {
        shards: Vec<ShardId>,
        version: Option<u32>,
        answer: oneshot::Sender<Result<(), AdminError>>,
    },
    /// Subscribes to future events.
    Subscribe(Source),
    /// Changes a setting.
    Set { setting: Setting, answer: oneshot::Sender<Result<(), AdminError>> },
    /// Transfers all leadership away and sends a report. Without a reply channel, the core stops
    /// afterwards.
    Drain(Option<oneshot::Sender<DrainReport>>),
    /// Ends a drain. Answers `false` if the core is about to stop.
    Undrain(oneshot::Sender<bool>),
    /// Finishes in-flight work, makes the log durable and stops.
    Stop,
    /// A command about the shards that are created at run time.
    Created(CreatedCommand),
    // Notifications from the rest of the node.
    /// Another core has learned the leader of one of its shards.
    NoteLeader { shard: ShardId, term: Term, leader: Option<NodeId> },
    /// Another core has learned that these nodes hold replicas of one of its shards.
    NoteReplicas { shard: ShardId, nodes: NodeSet },
    /// The member table has changed.
    UpdateMembers(Arc<MemberUpdate>),
}

/// A command about the shards that are created at run time.
#[derive(Debug)]
pub(crate) enum CreatedCommand {
    Known(oneshot::Sender<(Vec<ShardId>, Option<usize>)>),
    /// Starts and drops replicas as the node's directory has changed.
    Update(Arc<Update>, oneshot::Sender<()>),
    /// Begins the catalog, with this node as its only voter.
    FoundCatalog(oneshot::Sender<()>),
    Import(Box<Import>, ImportAnswer),
    Presence(ShardId, oneshot::Sender<Presence>),
    Capacity(oneshot::Sender<Capacity>),
    HasUsedMail(oneshot::Sender<bool>),
}

impl Command {
    /// Returns the payload bytes that the command holds in memory.
    pub(crate) fn payload_bytes(&self) -> usize {
        match self {
            Self::Propose { payload, .. } | Self::Query { payload, .. } => payload.len(),
            Self::ProposeBatch { batch, .. } => payloads::cost(&batch.commands),
            Self::ProposeRound { calls, .. } => calls.cost(),
            Self::Reconfigure { .. } => CONFIGURATION_BYTES_MAX,
            _ => 0,
        }
    }

    /// Replies with an error. Only for commands that the core has not started to process.
    pub(crate) fn refuse(self, refused: Refused) {
        match self {
            Self::Propose { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::ProposeBatch { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::ProposeRound { calls, mut responder, .. } => {
                responder.fail(0, calls.close().len(), refused.into());
            }
            Self::Query { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::Status { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::Reconfigure { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::Verify { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::Snapshot { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::Transfer { answer, .. } => drop(answer.send(Err(refused.into()))),
            Self::Balancer(call) => call.refuse(refused.into()),
            // Dropping the reply channel signals that the core has stopped.
            Self::CoreStatus { .. }
            | Self::Metrics { .. }
            | Self::Trace { .. }
            | Self::Copy { .. }
            | Self::CheckMachines
            | Self::Label { .. }
            | Self::Members(_)
            | Self::Placement(_)
            | Self::Locate { .. }
            | Self::Stages { .. }
            | Self::Exclude { .. }
            | Self::Subscribe(_)
            | Self::Set { .. }
            | Self::Drain(_)
            | Self::Undrain(_)
            | Self::Stop
            | Self::Created(_)
            | Self::NoteLeader { .. }
            | Self::NoteReplicas { .. }
            | Self::UpdateMembers(_) => {}
        }
    }
}

/// Fails if a proposal's payload exceeds the highest limit that a core can have.
#[inline]
pub(crate) fn check_size(payload: &Bytes) -> Result<(), ProposeError> {
    let (bytes, max) = (payload.len(), PAYLOAD_BYTES_MAX);
    if bytes > max { Err(ProposeError::TooLarge { bytes, max }) } else { Ok(()) }
}
