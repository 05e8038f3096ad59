//! [`BalancerError`]: why a request to the balancer failed.

use thiserror::Error;

use crate::NodeId;

/// Why a request to the balancer failed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum BalancerError {
    /// A value is out of range, or the request cannot be met. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// The replication factor has never been set. Nothing was changed.
    #[error(
        "the cluster has no replication factor yet: set it with --replicas or Change::replicas"
    )]
    NoReplicationFactor,
    /// The node is not in the member table. Nothing was changed.
    #[error("node {0} is not a member of the cluster")]
    UnknownNode(NodeId),
    /// The request needs the balancer, which is off.
    #[error("the balancer is off: switch it on first")]
    Disabled,
    /// Not all members are known to support the balancer. Nothing was changed.
    #[error(
        "the balancer is not available until the cluster has formed and all of its members have \
         been upgraded"
    )]
    NotUpgraded,
    /// No majority of the members responded. Nothing was changed.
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
    /// The change may take effect, but no majority has stored it. It is safe to repeat.
    #[error("only {stored} of {members} members have stored the change; repeat it")]
    OutcomeUnknown {
        /// The number of members that have stored the change.
        stored: usize,
        /// The number of members.
        members: usize,
    },
    /// The member table could not be changed.
    #[error("{0}")]
    Membership(String),
    /// The node is busy. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The node is stopping.
    #[error("{}", crate::task::origin::shutting_down())]
    ShuttingDown,
}

impl BalancerError {
    /// Returns true if the same request may succeed later on this node.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::NotUpgraded
                | Self::NoMajority { .. }
                | Self::OutcomeUnknown { .. }
                | Self::Overloaded(_)
        )
    }
}
