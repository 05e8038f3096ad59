//! Superseded names, and the encoding of new error causes in released types.
//!
//! Other modules name this one only to re-export an item at its released path. The exception is
//! the check of kinds, which needs `detect` for the data of earlier releases.

pub(crate) mod detect;
mod errors;
pub(crate) mod layers;
pub(crate) mod limits;
mod open;
pub(crate) mod read_ahead;

use crate::raft::{BootstrapProbe, BootstrapProbeReply, Raft, Ready, VotingStatus};
use crate::transport::members::MemberTable;
use crate::transport::membership_queue::{MembershipEvent, MembershipEvents, MembershipQueue};
use crate::transport::wire::{EncodeError, NodeHeartbeat, OutBuf};
use crate::{BufferedSnapshot, SnapshotBuffer};

/// Modules that existing programs import from the crate root.
#[doc(hidden)]
pub(crate) mod root {
    pub use crate::log as tier;
    pub use crate::machine::layers::{session, timers};
    pub use crate::snapshot::transfer;
    pub use crate::transport::{members, wire};
}

/// Former name of [`BufferedSnapshot`].
#[deprecated = "renamed to BufferedSnapshot"]
pub type WholeImage = BufferedSnapshot;

/// Former name of [`SnapshotBuffer`].
#[deprecated = "renamed to SnapshotBuffer"]
pub type ImageBuffer = SnapshotBuffer;

/// Former name of [`VotingStatus`].
#[deprecated = "renamed to VotingStatus"]
pub type Standing = VotingStatus;

/// Former name of [`BootstrapProbe`].
#[deprecated = "renamed to BootstrapProbe"]
pub type Census = BootstrapProbe;

/// Former name of [`BootstrapProbeReply`].
#[deprecated = "renamed to BootstrapProbeReply"]
pub type CensusReply = BootstrapProbeReply;

/// Former name of [`Ready`].
#[deprecated = "renamed to Ready"]
pub type Effects = Ready;

/// Former name of [`MemberTable`].
#[deprecated = "renamed to MemberTable"]
pub type Book = MemberTable;

/// Former name of [`MembershipEvent`].
#[deprecated = "renamed to MembershipEvent"]
pub type MemberNews = MembershipEvent;

/// Former name of [`MembershipQueue`].
#[deprecated = "renamed to MembershipQueue"]
pub type NewsQueue = MembershipQueue;

/// Former name of [`MembershipEvents`].
#[deprecated = "renamed to MembershipEvents"]
pub type NewsReceiver = MembershipEvents;

/// Former name of [`NodeHeartbeat`].
#[deprecated = "renamed to NodeHeartbeat"]
pub type Pulse = NodeHeartbeat;

/// Former name of `MemberTableError`.
// This is a re-export because, although a type alias could be marked as deprecated, enum variants
// cannot be imported through an alias.
#[doc(hidden)]
pub use crate::transport::members::MemberTableError as BookError;

impl Raft {
    /// Former name of [`Raft::voting_status`].
    #[deprecated = "renamed to voting_status"]
    #[doc(hidden)]
    #[must_use]
    pub fn standing(&self) -> Option<VotingStatus> {
        self.voting_status()
    }
}

impl OutBuf {
    /// Former name of [`OutBuf::push_node_heartbeat`].
    #[deprecated = "renamed to push_node_heartbeat"]
    #[doc(hidden)]
    pub fn push_pulse(&mut self, heartbeat: &NodeHeartbeat) -> Result<(), EncodeError> {
        self.push_node_heartbeat(heartbeat)
    }
}
