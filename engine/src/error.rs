//! Errors of proposals, queries and administrative requests.

use thiserror::Error;

use crate::limits::MEMBERS_MAX;
use crate::raft::{ReconfigureRefusal, TransferRefusal};
use crate::{NodeId, ShardId};

/// An error from a proposal.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ProposeError {
    /// This replica is not the shard's leader. The proposal is not in the log, so it is safe to
    /// send it to `leader`, or to retry if no leader is known.
    #[error("not the leader of shard {shard}: {}", hint(.leader))]
    NotLeader {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// A limit was reached; the proposal was refused before it entered the log. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The payload is larger than [`PAYLOAD_BYTES_MAX`](crate::limits::PAYLOAD_BYTES_MAX).
    #[error("the payload has {bytes} bytes, at most {max} are allowed")]
    TooLarge {
        /// The payload size in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The proposal was in the log when leadership was lost: it may or may not be applied.
    #[error(
        "outcome unknown: leadership of shard {shard} was lost while the proposal was in flight"
    )]
    OutcomeUnknown {
        /// The requested shard.
        shard: ShardId,
    },
    /// The local disk is full, or no majority of the shard's nodes has space. Nothing was written.
    /// Reads still work.
    #[error(
        "no space: the disk of this core's log is full, or too few of the shard's nodes have space; \
         writes are refused until space returns"
    )]
    NoSpace,
    /// The core's log failed; the core acknowledges nothing more until it is restarted.
    #[error("the log of this core failed: {0}; repair the disk, then restart the node")]
    StorageFailed(String),
    /// The local replica has stopped, and no other leader is known. Its state machine panicked or
    /// rejected its snapshot, or its stored data cannot be trusted.
    ///
    /// Also returned if only this request failed and the replica keeps serving. See
    /// [`ProposeError::rejection`].
    #[error("{}", stopped(.shard, .reason))]
    Stopped {
        /// The requested shard.
        shard: ShardId,
        /// The cause and the suggested remedy.
        reason: String,
        /// Whether the proposal was already in the log. If so, it may or may not be applied, as
        /// with [`OutcomeUnknown`](Self::OutcomeUnknown). Otherwise it is safe to resend.
        in_log: bool,
    },
    /// The node is stopping; the proposal was not accepted.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
}

/// An error from a query. Queries have no side effects, so retrying is always safe.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum QueryError {
    /// This replica could not confirm in time that its state meets the staleness bound. It cannot
    /// reach a leader, has not applied enough entries, or is damaged.
    #[error("the local replica of shard {shard} may be too stale for this read: {}", hint(.leader))]
    TooStale {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if it is known and is another node.
        leader: Option<NodeId>,
    },
    /// This replica is not the shard's leader, or lost leadership before the read was confirmed.
    #[error("not the leader of shard {shard}: {}", hint(.leader))]
    NotLeader {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The local replica has stopped, and no other leader is known.
    ///
    /// Also returned if only this query failed and the replica keeps serving. See
    /// [`QueryError::rejection`].
    #[error("{}", stopped(.shard, .reason))]
    Stopped {
        /// The requested shard.
        shard: ShardId,
        /// The cause and the suggested remedy.
        reason: String,
    },
    /// The node is stopping.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
}

/// An error from a snapshot request. The state and the log are unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SnapshotRequestError {
    /// The shard's state machine does not support snapshots.
    #[error("the state machine of shard {0} takes no snapshots")]
    Unsupported(ShardId),
    /// The snapshot was abandoned. Try again later.
    #[error("the snapshot of shard {shard} was abandoned: {reason}; try again later")]
    Abandoned {
        /// The requested shard.
        shard: ShardId,
        /// The cause.
        reason: String,
    },
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The disk has no room for another snapshot.
    #[error("no space: the disk of this core has no room for a snapshot of shard {0}")]
    NoSpace(ShardId),
    /// The core's log or directory failed; the core does nothing more until it is restarted.
    #[error("the storage of this core failed: {0}; repair the disk, then restart the node")]
    StorageFailed(String),
    /// The node is stopping.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
}

/// An error from adding a member or changing its addresses. The member table is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AddMemberError {
    /// The cluster already has [`MEMBERS_MAX`] members.
    #[error("the cluster already has {MEMBERS_MAX} members: remove one that is not needed")]
    Full,
    /// The member record is invalid.
    #[error("member {id} was not added: {flaw}")]
    Flaw {
        /// The member.
        id: NodeId,
        /// The problem with the record.
        flaw: &'static str,
    },
    /// The member table could not be stored.
    #[error("member {id} was not added: {reason}")]
    Storage {
        /// The member.
        id: NodeId,
        /// The file and the operating system's error.
        reason: String,
    },
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The node is stopping.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
}

/// An error from removing a member. The member table is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum RemoveMemberError {
    /// There is no such member.
    #[error("node {0} is not a member")]
    Unknown(NodeId),
    /// According to this node, the member still belongs to shards.
    #[error(
        "node {id} still belongs to {shards} shard(s), including {example}: remove it from them \
         first, or they will no longer be able to reach it"
    )]
    InUse {
        /// The member.
        id: NodeId,
        /// The number of shards that the member still belongs to.
        shards: usize,
        /// One of the shards.
        example: ShardId,
    },
    /// The member table could not be stored.
    #[error("member {id} was not removed: {reason}")]
    Storage {
        /// The member.
        id: NodeId,
        /// The file and the operating system's error.
        reason: String,
    },
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The node is stopping.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
}

/// An error from changing a shard's membership. The change failed, or its outcome is unknown.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ReconfigureError {
    /// This replica does not lead the shard; nothing was changed.
    #[error("this node does not lead shard {shard}; {}", hint(leader))]
    NotLeader {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The leader refused the change, and nothing was changed. `refusal` says what to do.
    #[error("shard {shard} was not changed: {refusal}")]
    Refused {
        /// The requested shard.
        shard: ShardId,
        /// The reason.
        refusal: ReconfigureRefusal,
    },
    /// Leadership was lost while the change was in flight, or the leader has begun to roll it back
    /// because the new majority does not respond. It may or may not take effect, so check the
    /// shard's status on the current leader. The same change may be requested again.
    #[error(
        "shard {shard}: outcome of the configuration change unknown: leadership was lost while it \
         was in flight, or the new majority did not respond"
    )]
    OutcomeUnknown {
        /// The requested shard.
        shard: ShardId,
    },
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The core's log failed; the core does nothing more until it is restarted.
    #[error("the storage of this core failed: {0}; repair the disk, then restart the node")]
    StorageFailed(String),
    /// The node is stopping.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
}

impl From<ProposeError> for ReconfigureError {
    /// Converts the errors that can affect any log entry.
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { shard, leader } => Self::NotLeader { shard, leader },
            ProposeError::OutcomeUnknown { shard }
            | ProposeError::Stopped { shard, in_log: true, .. } => Self::OutcomeUnknown { shard },
            ProposeError::Stopped { shard, .. } => Self::NotLeader { shard, leader: None },
            ProposeError::Overloaded(what) => Self::Overloaded(what),
            ProposeError::StorageFailed(reason) => Self::StorageFailed(reason),
            ProposeError::ShuttingDown => Self::ShuttingDown,
            ProposeError::UnknownShard(shard) => Self::UnknownShard(shard),
            ProposeError::NoSpace | ProposeError::TooLarge { .. } => {
                Self::Overloaded("the log of this core has no room for the change")
            }
        }
    }
}

/// An error from a leadership transfer.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum TransferError {
    /// This replica is not the shard's leader. Only the leader can transfer leadership.
    #[error("not the leader of shard {shard}: {}", hint(.leader))]
    NotLeader {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// Leadership cannot be transferred now, or not to the chosen node.
    #[error("leadership of shard {shard} was not transferred: {reason}")]
    Refused {
        /// The requested shard.
        shard: ShardId,
        /// The reason.
        reason: TransferRefusal,
    },
    /// The chosen node did not take over within an election timeout. This node remains leader.
    #[error(
        "node {to} did not take over shard {shard} within an election timeout; check that it is \
         up, connected and not far behind, then try again"
    )]
    TimedOut {
        /// The requested shard.
        shard: ShardId,
        /// The chosen node.
        to: NodeId,
    },
    /// This node is no longer leader, and the chosen node is not known to have taken over.
    #[error("leadership of shard {shard} was lost: {}", hint(.leader))]
    Lost {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The replica has stopped.
    #[error("the replica of this shard has stopped: {0}")]
    Stopped(String),
    /// The node is stopping.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
}

/// The meaning of a `Stopped` error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop<'a> {
    /// A single request was rejected for this reason, and the replica keeps running.
    Rejected(&'a str),
    /// The shard was deleted.
    Deleted,
    /// The replica has stopped for another reason.
    Halted,
}

impl ProposeError {
    /// Returns the reason if the state machine rejected this request: it dropped the payload
    /// as malformed, or [`read`](crate::StateMachine::read) panicked. The request had no effect,
    /// and repeating it does not help.
    #[must_use]
    pub fn rejection(&self) -> Option<&str> {
        let Stop::Rejected(why) = self.stop()? else { return None };
        Some(why)
    }

    /// The proposal adds data, and a replica of the shard has reached its [memory
    /// limit](crate::MemoryLimit). The proposal is not in the log. This is a kind of
    /// [`Overloaded`](Self::Overloaded), and can be used as a pattern.
    pub const OUT_OF_MEMORY: Self = Self::Overloaded(
        "out of memory: a replica of the shard has reached its memory limit; delete data or raise the limit",
    );

    /// The shard's log has reached the size at which its retention refuses proposals. The proposal is
    /// not in the log. This is a kind of [`Overloaded`](Self::Overloaded), and can be used as a
    /// pattern.
    pub const LOG_FULL: Self = Self::Overloaded(
        "the log of this shard has reached its retention limit; trim it or raise the limit",
    );

    /// Returns true if a retry, later or on another node, may succeed and cannot apply the proposal
    /// twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Stopped { in_log: false, .. } => self.rejection().is_none(),
            Self::NotLeader { .. }
            | Self::Overloaded(_)
            | Self::NoSpace
            | Self::StorageFailed(_)
            | Self::ShuttingDown => true,
            Self::OutcomeUnknown { .. }
            | Self::Stopped { in_log: true, .. }
            | Self::TooLarge { .. }
            | Self::UnknownShard(_) => false,
        }
    }

    /// Returns true if the proposal may have been applied or may still be applied. Check with a
    /// read before resending it, or use [sessions](crate::layers::session).
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown { .. } | Self::Stopped { in_log: true, .. })
    }
}

impl QueryError {
    /// Returns the reason if the state machine panicked on this query. The replica keeps serving
    /// other requests.
    #[must_use]
    pub fn rejection(&self) -> Option<&str> {
        let Stop::Rejected(why) = self.stop()? else { return None };
        Some(why)
    }

    /// Returns true if the same query may succeed later or on another node. Repeating a query is
    /// always safe.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::UnknownShard(_)) && self.rejection().is_none()
    }
}

impl ReconfigureError {
    /// Returns true if nothing was changed and the same request may succeed later or on another
    /// node. If the leader refused the change, first take the action that the refusal names.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::Overloaded(_)
            | Self::StorageFailed(_)
            | Self::ShuttingDown => true,
            Self::Refused { .. } | Self::OutcomeUnknown { .. } | Self::UnknownShard(_) => false,
        }
    }

    /// Returns true if the change may have taken effect. Check the shard's status to find out.
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown { .. })
    }
}

fn stopped(shard: &ShardId, reason: &str) -> String {
    match Stop::decode(reason) {
        Stop::Rejected(why) => format!("shard {shard} rejected the request: {why}"),
        Stop::Deleted | Stop::Halted => {
            format!("the replica of shard {shard} on this node has stopped: {reason}")
        }
    }
}

fn hint(leader: &Option<NodeId>) -> String {
    match leader {
        Some(node) => format!("node {node} leads it"),
        None => "no leader is known, try again".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A proposal that may already be applied must not appear safe to resend.
    #[test]
    fn nothing_with_an_unknown_outcome_is_retryable() {
        let shard = ShardId(1);
        let stopped = |in_log| ProposeError::Stopped { shard, reason: String::new(), in_log };
        for unknown in [ProposeError::OutcomeUnknown { shard }, stopped(true)] {
            assert!(unknown.outcome_is_unknown() && !unknown.is_retryable(), "{unknown}");
            let change = ReconfigureError::from(unknown);
            assert!(change.outcome_is_unknown() && !change.is_retryable(), "{change}");
        }
        for refused in [stopped(false), ProposeError::NoSpace, ProposeError::ShuttingDown] {
            assert!(refused.is_retryable() && !refused.outcome_is_unknown(), "{refused}");
        }
        assert!(!ProposeError::TooLarge { bytes: 2, max: 1 }.is_retryable());
    }
}
