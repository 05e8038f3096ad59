//! Errors of proposals, queries and administrative requests.

use coracle_base::{NodeId, ShardId};
use coracle_raft::{ReconfigureRefusal, TransferRefusal};
use coracle_shard::machine::versions::Refusal;
use thiserror::Error;

use crate::limits::MEMBERS_MAX;

/// Why a replica of a deleted shard takes no requests.
pub const DELETED: &str = "the shard was deleted";

/// Why a proposal fails with [`ProposeError::OutOfMemory`].
pub(crate) const MEMORY_IS_FULL: &str = "out of memory: a replica of the shard has reached its \
    memory limit; delete data or raise the limit";

/// An error from a proposal.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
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
    /// The proposal adds data, and a replica of the shard has reached its [memory
    /// limit](coracle_shard::MemoryLimit). The proposal is not in the log.
    #[error("overloaded: {MEMORY_IS_FULL}; try again later")]
    OutOfMemory,
    /// The shard's log has reached the size at which its retention refuses proposals. The proposal is
    /// not in the log.
    #[error(
        "overloaded: the log of this shard has reached its retention limit; trim it or raise the \
         limit; try again later"
    )]
    LogFull,
    /// The leader's [check](coracle_shard::machine::versions::Schema::check) kept the command out of the log, the
    /// state machine dropped it as malformed, or [`read`](coracle_shard::StateMachine::read) panicked. The
    /// request had no effect, and the replica keeps serving.
    #[error("shard {shard} rejected the request: {reason}")]
    #[non_exhaustive]
    Rejected {
        /// The requested shard.
        shard: ShardId,
        /// The cause and the suggested remedy.
        reason: String,
        /// The verdict of the leader's check, if that was the cause.
        refusal: Option<Box<Refusal>>,
    },
    /// The payload is larger than [`PAYLOAD_BYTES_MAX`](coracle_base::limits::PAYLOAD_BYTES_MAX).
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
    /// The shard was deleted.
    #[error("{}", stopped(.shard, DELETED))]
    Deleted {
        /// The requested shard.
        shard: ShardId,
        /// Whether the proposal was already in the log. If so, it may have been applied.
        in_log: bool,
    },
    /// The node is stopping; the proposal was not accepted.
    #[error("{}", coracle_base::task::origin::shutting_down())]
    ShuttingDown,
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
}

/// An error from a query. Queries have no side effects, so retrying is always safe.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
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
    /// The state machine panicked on this query, or the shard cannot answer queries of its sort. The
    /// replica keeps serving.
    #[error("shard {shard} rejected the request: {reason}")]
    #[non_exhaustive]
    Rejected {
        /// The requested shard.
        shard: ShardId,
        /// The cause.
        reason: String,
    },
    /// The shard was deleted.
    #[error("{}", stopped(.0, DELETED))]
    Deleted(ShardId),
    /// The local replica has stopped, and no other leader is known.
    #[error("{}", stopped(.shard, .reason))]
    Stopped {
        /// The requested shard.
        shard: ShardId,
        /// The cause and the suggested remedy.
        reason: String,
    },
    /// The node is stopping.
    #[error("{}", coracle_base::task::origin::shutting_down())]
    ShuttingDown,
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
}

/// An error from an administrative call. Unless the variant says otherwise, nothing was changed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminError {
    // Any call.
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The node is stopping.
    #[error("{}", coracle_base::task::origin::shutting_down())]
    ShuttingDown,
    /// A value is out of range, or the request cannot be met.
    #[error("{0}")]
    Invalid(String),

    // Calls on a shard.
    /// There is no such shard on this core or node.
    #[error("there is no shard {0} here")]
    UnknownShard(ShardId),
    /// The call needs the shard's leader, and this replica does not lead.
    #[error("{}", not_leader(.shard, .leader, .is_change))]
    NotLeader {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if known.
        leader: Option<NodeId>,
        /// Whether the call was a change of the shard's membership.
        is_change: bool,
    },
    /// The replica has stopped.
    #[error("the replica of this shard has stopped: {0}")]
    Stopped(String),
    /// The core's log or directory failed; the core does nothing more until it is restarted.
    #[error("the storage of this core failed: {0}; repair the disk, then restart the node")]
    StorageFailed(String),

    // Changes of a shard's membership.
    /// The leader refused to change the shard's membership. `refusal` says what to do.
    #[error("shard {shard} was not changed: {refusal}")]
    ChangeRefused {
        /// The requested shard.
        shard: ShardId,
        /// The reason.
        refusal: ReconfigureRefusal,
    },
    /// Leadership was lost while a change of membership was in flight, or the leader has begun to
    /// roll it back because the new majority does not respond. It may or may not take effect, so
    /// check the shard's status on the current leader. The same change may be requested again.
    #[error(
        "shard {shard}: outcome of the configuration change unknown: leadership was lost while it \
         was in flight, or the new majority did not respond"
    )]
    OutcomeUnknown {
        /// The requested shard.
        shard: ShardId,
    },

    // Transfers of leadership.
    /// Leadership cannot be transferred now, or not to the chosen node.
    #[error("leadership of shard {shard} was not transferred: {reason}")]
    TransferRefused {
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
    TransferTimedOut {
        /// The requested shard.
        shard: ShardId,
        /// The chosen node.
        to: NodeId,
    },
    /// This node is no longer leader, and the chosen node is not known to have taken over.
    #[error("leadership of shard {shard} was lost: {}", hint(.leader))]
    LeadershipLost {
        /// The requested shard.
        shard: ShardId,
        /// The current leader, if known.
        leader: Option<NodeId>,
    },

    // Snapshots.
    /// The shard's state machine does not support snapshots.
    #[error("the state machine of shard {0} takes no snapshots")]
    NoSnapshots(ShardId),
    /// The snapshot was abandoned. Try again later.
    #[error("the snapshot of shard {shard} was abandoned: {reason}; try again later")]
    SnapshotAbandoned {
        /// The requested shard.
        shard: ShardId,
        /// The cause.
        reason: String,
    },
    /// The disk has no room for another snapshot.
    #[error("no space: the disk of this core has no room for a snapshot of shard {0}")]
    NoSpace(ShardId),

    // Comparisons of replicas.
    /// The shard's state machine does not provide a digest.
    #[error("the state machine of shard {0} provides no digest of its state; implement `digest`")]
    NoDigest(ShardId),
    /// The leader cannot append the entry at which the replicas compare their states.
    #[error(transparent)]
    NotCompared(ProposeError),

    // Changes of the member table.
    /// The cluster already has [`MEMBERS_MAX`] members.
    #[error("the cluster already has {MEMBERS_MAX} members: remove one that is not needed")]
    TooManyMembers,
    /// The member record is invalid.
    #[error("member {id} was not added: {flaw}")]
    InvalidMember {
        /// The member.
        id: NodeId,
        /// The problem with the record.
        flaw: &'static str,
    },
    /// The member table could not be stored with a new member or address.
    #[error("member {id} was not added: {reason}")]
    MemberNotAdded {
        /// The member.
        id: NodeId,
        /// The file and the operating system's error.
        reason: String,
    },
    /// The member table could not be stored without a member.
    #[error("member {id} was not removed: {reason}")]
    MemberNotRemoved {
        /// The member.
        id: NodeId,
        /// The file and the operating system's error.
        reason: String,
    },
    /// The node to remove is not a member.
    #[error("node {0} is not a member")]
    UnknownMember(NodeId),
    /// According to this node, the member still belongs to shards.
    #[error(
        "node {id} still belongs to {shards} shard(s), including {example}: remove it from them \
         first, or they will no longer be able to reach it"
    )]
    MemberInUse {
        /// The member.
        id: NodeId,
        /// The number of shards that the member still belongs to.
        shards: usize,
        /// One of the shards.
        example: ShardId,
    },

    // The balancer.
    /// The replication factor has never been set.
    #[error(
        "the cluster has no replication factor yet: set it with --replicas or Change::replicas"
    )]
    NoReplicationFactor,
    /// A request to the balancer names a node that is not in the member table.
    #[error("node {0} is not a member of the cluster")]
    UnknownNode(NodeId),
    /// The request needs the balancer, which is off.
    #[error("the balancer is off: switch it on first")]
    BalancerOff,
    /// This node does not belong to a cluster yet.
    #[error("the balancer is not available until the cluster has formed")]
    BalancerUnavailable,
    /// No majority of the members responded.
    #[error(
        "only {reached} of {members} members respond, and a change needs a majority; start the \
         others, or remove those that are lost permanently"
    )]
    NoMajority {
        /// The number of members that responded.
        reached: usize,
        /// The number of members.
        members: usize,
    },
    /// A member that was to leave is still needed for a majority, or that cannot be ruled out.
    #[error("{0}")]
    MemberNeeded(&'static str),
    /// A change of the balancer's settings may take effect, but no majority has stored it. It is safe
    /// to repeat.
    #[error("only {stored} of {members} members have stored the change; repeat it")]
    PartlyStored {
        /// The number of members that have stored the change.
        stored: usize,
        /// The number of members.
        members: usize,
    },
}

impl ProposeError {
    pub(crate) fn rejected(shard: ShardId, reason: &str) -> Self {
        Self::Rejected { shard, reason: reason.to_owned(), refusal: None }
    }

    /// Returns the error for a command that has failed the leader's check. `position` is its place in
    /// a batch.
    pub(crate) fn refused(shard: ShardId, refusal: Refusal, position: Option<usize>) -> Self {
        let reason = match position {
            Some(at) => format!("{refusal} (command {at} of its batch)"),
            None => refusal.to_string(),
        };
        Self::Rejected { shard, reason, refusal: Some(Box::new(refusal)) }
    }

    /// Returns the reason if the state machine rejected this request: it dropped the payload
    /// as malformed, or [`read`](coracle_shard::StateMachine::read) panicked. The request had no effect,
    /// and repeating it does not help.
    #[must_use]
    pub fn rejection(&self) -> Option<&str> {
        let Self::Rejected { reason, .. } = self else { return None };
        Some(reason)
    }

    /// Returns the reason if the leader's [check](coracle_shard::machine::versions::Schema::check) kept the command
    /// out of the log.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        let Self::Rejected { refusal, .. } = self else { return None };
        refusal.as_deref().cloned()
    }

    /// Returns true if a retry, later or on another node, may succeed and cannot apply the proposal
    /// twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::Stopped { in_log: false, .. }
            | Self::Deleted { in_log: false, .. }
            | Self::Overloaded(_)
            | Self::OutOfMemory
            | Self::LogFull
            | Self::NoSpace
            | Self::StorageFailed(_)
            | Self::ShuttingDown => true,
            Self::OutcomeUnknown { .. }
            | Self::Stopped { in_log: true, .. }
            | Self::Deleted { in_log: true, .. }
            | Self::Rejected { .. }
            | Self::TooLarge { .. }
            | Self::UnknownShard(_) => false,
        }
    }

    /// Returns true if the proposal may have been applied or may still be applied. Check with a
    /// read before resending it, or use [sessions](coracle_shard::machine::layers::session).
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        matches!(
            self,
            Self::OutcomeUnknown { .. }
                | Self::Stopped { in_log: true, .. }
                | Self::Deleted { in_log: true, .. }
        )
    }
}

impl QueryError {
    pub(crate) fn rejected(shard: ShardId, reason: &str) -> Self {
        Self::Rejected { shard, reason: reason.to_owned() }
    }

    /// Returns the reason if the state machine panicked on this query. The replica keeps serving
    /// other requests.
    #[must_use]
    pub fn rejection(&self) -> Option<&str> {
        let Self::Rejected { reason, .. } = self else { return None };
        Some(reason)
    }

    /// Returns true if the same query may succeed later or on another node. Repeating a query is
    /// always safe.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::UnknownShard(_) | Self::Rejected { .. })
    }
}

impl AdminError {
    /// Returns the error of a change of membership whose log entry has failed with `error`.
    pub(crate) fn of_change(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { shard, leader } => {
                Self::NotLeader { shard, leader, is_change: true }
            }
            ProposeError::OutcomeUnknown { shard }
            | ProposeError::Stopped { shard, in_log: true, .. }
            | ProposeError::Deleted { shard, in_log: true } => Self::OutcomeUnknown { shard },
            ProposeError::Stopped { shard, .. }
            | ProposeError::Deleted { shard, .. }
            | ProposeError::Rejected { shard, .. } => {
                Self::NotLeader { shard, leader: None, is_change: true }
            }
            ProposeError::Overloaded(what) => Self::Overloaded(what),
            ProposeError::StorageFailed(reason) => Self::StorageFailed(reason),
            ProposeError::ShuttingDown => Self::ShuttingDown,
            ProposeError::UnknownShard(shard) => Self::UnknownShard(shard),
            ProposeError::OutOfMemory => Self::Overloaded(MEMORY_IS_FULL),
            ProposeError::NoSpace | ProposeError::LogFull | ProposeError::TooLarge { .. } => {
                Self::Overloaded("the log of this core has no room for the change")
            }
        }
    }

    /// Returns the error of a comparison of replicas whose log entry has failed with `error`.
    pub(crate) fn of_comparison(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { shard, leader } => {
                Self::NotLeader { shard, leader, is_change: false }
            }
            ProposeError::Overloaded(what) => Self::Overloaded(what),
            ProposeError::ShuttingDown => Self::ShuttingDown,
            ProposeError::UnknownShard(shard) => Self::UnknownShard(shard),
            error => Self::NotCompared(error),
        }
    }

    /// Returns true if the same call is safe to repeat, and may succeed later or on another node. If
    /// the leader refused the call, first take the action that the refusal names.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Overloaded(_)
            | Self::ShuttingDown
            | Self::NotLeader { .. }
            | Self::Stopped(_)
            | Self::StorageFailed(_)
            | Self::TransferTimedOut { .. }
            | Self::SnapshotAbandoned { .. }
            | Self::BalancerUnavailable
            | Self::NoMajority { .. }
            | Self::PartlyStored { .. } => true,
            Self::NotCompared(cause) => cause.is_retryable(),
            _ => false,
        }
    }

    /// Returns true if the call may have taken effect. Check the status to find out. A change of the
    /// balancer's settings may also take effect after `ShuttingDown`.
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        matches!(
            self,
            Self::OutcomeUnknown { .. } | Self::LeadershipLost { .. } | Self::PartlyStored { .. }
        )
    }
}

fn not_leader(shard: &ShardId, leader: &Option<NodeId>, is_change: &bool) -> String {
    match is_change {
        true => format!("this node does not lead shard {shard}; {}", hint(leader)),
        false => format!("not the leader of shard {shard}: {}", hint(leader)),
    }
}

fn stopped(shard: &ShardId, reason: &str) -> String {
    format!("the replica of shard {shard} on this node has stopped: {reason}")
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
        let deleted = ProposeError::Deleted { shard, in_log: true };
        for unknown in [ProposeError::OutcomeUnknown { shard }, stopped(true), deleted] {
            assert!(unknown.outcome_is_unknown() && !unknown.is_retryable(), "{unknown}");
            let change = AdminError::of_change(unknown);
            assert!(change.outcome_is_unknown() && !change.is_retryable(), "{change}");
        }
        for refused in [stopped(false), ProposeError::NoSpace, ProposeError::ShuttingDown] {
            assert!(refused.is_retryable() && !refused.outcome_is_unknown(), "{refused}");
        }
        assert!(!ProposeError::TooLarge { bytes: 2, max: 1 }.is_retryable());
    }
}
