//! Reasons for a node to stop using its data directory permanently.

use std::fmt;

use coracle_base::NodeId;

/// Evidence that a node's data directory must not be used. A fenced node halts all replicas and
/// does not communicate with peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fence {
    /// The node created a new cluster after losing its disk, and a member of its old cluster made
    /// contact.
    Refounded {
        /// The member of the old cluster.
        witness: NodeId,
    },
    /// A copy of the data directory was started at a new address while the original node is still
    /// running.
    Copied {
        /// The member that is connected to the original.
        witness: NodeId,
    },
    /// The data directory lacks a start of the node, and so whatever the node has acknowledged since.
    Outdated {
        /// The member that has seen that start.
        witness: NodeId,
    },
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refounded { witness } => write!(
                f,
                "this node created a new cluster, but node {witness} knows it as a member of an older one, so it \
                 must have lost its disk. Move the data directory away and start the node without --new-cluster; it \
                 then gets its data from the older cluster"
            ),
            Self::Copied { witness } => write!(
                f,
                "this data directory is a copy: it was started at a new address, but node {witness} is still \
                 connected to the original. To make a separate cluster of it, run `coraclectl recover DIR --to \
                 NEW_DIR`. To move the node, stop the original and start with an empty data directory"
            ),
            Self::Outdated { witness } => write!(
                f,
                "node {witness} has seen this node start from a later state of this data directory, or from \
                 another copy of it, so it may lack acknowledged writes. Start the node with the directory that \
                 it has used last, or with an empty one. If a majority of the nodes has lost its data, use `coraclectl recover`"
            ),
        }
    }
}
