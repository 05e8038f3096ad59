//! [`Command`]: a request to a core, from its own tasks, other threads or other cores, with the way for the answer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;

use crate::client::events::Source;
use crate::client::metrics::CoreMetrics;
use crate::client::settings::{Setting, SettingError};
use crate::client::status::{CoreStatus, DrainReport, ShardStatus};
use crate::client::trace::Trace;
use crate::limits::{CONFIGURATION_BYTES_MAX, PAYLOAD_BYTES_MAX};
use crate::pending::Pending;
use crate::raft::membership::{NodeSet, Reconfiguration};
use crate::snapshot::SnapshotId;
use crate::transport::view::{MemberStatus, MemberUpdate};
use crate::{
    BatchError, CommittedBatch, LogIndex, NodeId, ProposeError, QueryError, ReconfigureError,
    SealedBatch, ShardId, SnapshotRequestError, Term, TransferError,
};

/// What a read may return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The state at some moment between call and answer; only the leader can give it.
    Linearizable,
    /// A state that has everything which was committed `staleness` before the call, or more; any replica can give it,
    /// learners included. Each goes by its own clock, so that clocks which differ do no harm. One that can't tell how
    /// new its state is asks the leader first, which takes a round trip, and then waits until it has applied
    /// enough; reads that come meanwhile wait together. What can't be shown within two election timeouts is refused
    /// with [`QueryError::TooStale`].
    ///
    /// With zero this is a linearizable read that a follower answers; every such read has the leader asked. With
    /// more, a replica that was asked within that time answers at once. One read may go back behind another one
    /// that another replica has answered. A machine that is suspended does not count the time.
    Bounded {
        /// How old the state may be at most.
        staleness: Duration,
    },
    /// Whatever this replica has applied; may be old without bound.
    Stale,
}

/// A proposal that is committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Term of its entry.
    pub term: Term,
    /// Index of its entry.
    pub index: LogIndex,
    /// What the state machine replied.
    pub reply: Bytes,
}

/// Where a proposal stands in its shard's log once it has been accepted, before it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Term of its entry.
    pub term: Term,
    /// Index of its entry. Another entry may end up there if leadership is lost.
    pub index: LogIndex,
}

pub(crate) type TransferAnswer = oneshot::Sender<Result<NodeId, TransferError>>;

/// What a core can be asked to do, by its own tasks, by other threads and by the node's other cores. `answer` is where the
/// outcome goes.
#[derive(Debug)]
pub(crate) enum Command {
    // Of one shard.
    Propose {
        shard: ShardId,
        payload: Bytes,
        accepted: Option<oneshot::Sender<Result<Position, ProposeError>>>,
        answer: oneshot::Sender<Result<Committed, ProposeError>>,
    },
    ProposeBatch {
        shard: ShardId,
        batch: SealedBatch,
        answer: oneshot::Sender<Result<CommittedBatch, BatchError>>,
    },
    Query {
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
        answer: oneshot::Sender<Result<Bytes, QueryError>>,
    },
    /// How the shard is, as its leader knows it.
    Status { shard: ShardId, answer: oneshot::Sender<Result<ShardStatus, QueryError>> },
    /// Somebody wants to change who belongs to the shard.
    Reconfigure {
        shard: ShardId,
        change: Reconfiguration,
        answer: oneshot::Sender<Result<Position, ReconfigureError>>,
    },
    /// A snapshot of the shard's state is wanted, as of now or later; its index is the answer.
    Snapshot { shard: ShardId, answer: oneshot::Sender<Result<LogIndex, SnapshotRequestError>> },
    /// The files of a snapshot were found damaged.
    SnapshotDamaged(SnapshotId),
    /// Leadership is to go to this node, or to anybody; who leads is the answer.
    Transfer { shard: ShardId, to: Option<NodeId>, answer: TransferAnswer },
    // Of the whole core.
    /// How the core is.
    CoreStatus(oneshot::Sender<CoreStatus>),
    /// The measurements of the core.
    Metrics { with_sizes: bool, answer: oneshot::Sender<CoreMetrics> },
    /// End the trace, and begin another one if `shortest` is given.
    Trace { shortest: Option<Duration>, answer: oneshot::Sender<Trace> },
    /// The member table, and who is up.
    Members(oneshot::Sender<Vec<MemberStatus>>),
    /// Send what changes from now on.
    Subscribe(Source),
    /// Change a setting.
    Set { setting: Setting, answer: oneshot::Sender<Result<(), SettingError>> },
    /// Hand over all leadership and report; without anybody who wants to know, stop then.
    Drain(Option<oneshot::Sender<DrainReport>>),
    /// Finish what is in flight, make the log durable, end.
    Stop,
    // From the rest of the node.
    /// Another core learned who leads one of its shards.
    NoteLeader { shard: ShardId, term: Term, leader: Option<NodeId> },
    /// Another core learned that these nodes belong to one of its shards.
    NoteReplicas { shard: ShardId, nodes: NodeSet },
    /// The member table has changed.
    UpdateMembers(Arc<MemberUpdate>),
}

impl Command {
    /// Bytes that it keeps in memory.
    pub(crate) fn payload_bytes(&self) -> usize {
        match self {
            Self::Propose { payload, .. } | Self::Query { payload, .. } => payload.len(),
            Self::ProposeBatch { batch, .. } => batch.commands.cost(),
            Self::Reconfigure { .. } => CONFIGURATION_BYTES_MAX,
            _ => 0,
        }
    }

    /// Answers that the node is stopping. Only for commands that the core has not taken.
    pub(crate) fn refuse_stopping(self) {
        match self {
            Self::Propose { accepted, answer, .. } => {
                if let Some(accepted) = accepted {
                    let _ = accepted.send(Err(ProposeError::ShuttingDown));
                }
                let _ = answer.send(Err(ProposeError::ShuttingDown));
            }
            Self::ProposeBatch { answer, .. } => {
                let _ = answer.send(Err(BatchError::Failed(ProposeError::ShuttingDown)));
            }
            Self::Query { answer, .. } => {
                let _ = answer.send(Err(QueryError::ShuttingDown));
            }
            Self::Status { answer, .. } => {
                let _ = answer.send(Err(QueryError::ShuttingDown));
            }
            Self::Reconfigure { answer, .. } => {
                let _ = answer.send(Err(ReconfigureError::ShuttingDown));
            }
            Self::Snapshot { answer, .. } => {
                let _ = answer.send(Err(SnapshotRequestError::ShuttingDown));
            }
            Self::Transfer { answer, .. } => {
                let _ = answer.send(Err(TransferError::ShuttingDown));
            }
            // A question that is dropped is answered with "gone".
            Self::CoreStatus(_)
            | Self::Metrics { .. }
            | Self::Trace { .. }
            | Self::SnapshotDamaged(_)
            | Self::Members(_)
            | Self::Subscribe(_)
            | Self::Set { .. }
            | Self::Drain(_)
            | Self::Stop
            | Self::NoteLeader { .. }
            | Self::NoteReplicas { .. }
            | Self::UpdateMembers(_) => {}
        }
    }
}

/// Makes a proposal and the future of its answer; refuses what is too large.
pub(crate) fn propose(
    shard: ShardId,
    payload: Bytes,
    accepted: Option<oneshot::Sender<Result<Position, ProposeError>>>,
) -> Result<(Command, Pending<Committed, ProposeError>), ProposeError> {
    let bytes = payload.len();
    if bytes > PAYLOAD_BYTES_MAX {
        return Err(ProposeError::TooLarge { bytes, max: PAYLOAD_BYTES_MAX });
    }
    let (answer, pending) = oneshot::channel();
    let request = Command::Propose { shard, payload, accepted, answer };
    Ok((request, Pending::waiting(pending, ProposeError::OutcomeUnknown { shard })))
}

/// Makes the proposal of a batch and the future of its answer.
pub(crate) fn propose_batch(
    shard: ShardId,
    batch: SealedBatch,
) -> (Command, Pending<CommittedBatch, BatchError>) {
    let (answer, pending) = oneshot::channel();
    let gone = BatchError::Failed(ProposeError::OutcomeUnknown { shard });
    (Command::ProposeBatch { shard, batch, answer }, Pending::waiting(pending, gone))
}

/// Makes a query and the future of its answer.
pub(crate) fn query(
    shard: ShardId,
    payload: Bytes,
    consistency: Consistency,
) -> (Command, Pending<Bytes, QueryError>) {
    let (answer, pending) = oneshot::channel();
    let request = Command::Query { shard, payload, consistency, answer };
    (request, Pending::waiting(pending, QueryError::ShuttingDown))
}

/// Makes a question how a shard is and the future of its answer.
pub(crate) fn shard_status(shard: ShardId) -> (Command, Pending<ShardStatus, QueryError>) {
    let (answer, pending) = oneshot::channel();
    (Command::Status { shard, answer }, Pending::waiting(pending, QueryError::ShuttingDown))
}

/// Makes a request to change who belongs to a shard and the future of its answer.
pub(crate) fn reconfigure(
    shard: ShardId,
    change: Reconfiguration,
) -> (Command, Pending<Position, ReconfigureError>) {
    let (answer, pending) = oneshot::channel();
    let request = Command::Reconfigure { shard, change, answer };
    (request, Pending::waiting(pending, ReconfigureError::OutcomeUnknown { shard }))
}

/// Makes a request for a snapshot and the future of its answer.
pub(crate) fn snapshot(shard: ShardId) -> (Command, Pending<LogIndex, SnapshotRequestError>) {
    let (answer, pending) = oneshot::channel();
    let request = Command::Snapshot { shard, answer };
    (request, Pending::waiting(pending, SnapshotRequestError::ShuttingDown))
}

/// Makes a request for a transfer of leadership and the future of its answer.
pub(crate) fn transfer(
    shard: ShardId,
    to: Option<NodeId>,
) -> (Command, Pending<NodeId, TransferError>) {
    let (answer, pending) = oneshot::channel();
    let request = Command::Transfer { shard, to, answer };
    (request, Pending::waiting(pending, TransferError::ShuttingDown))
}
