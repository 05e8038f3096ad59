//! The type configuration of openraft.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use openraft::impls::{BoxedErrorSource, InlineBatch, OneshotResponder, leader_id_std};
use openraft::type_config::alias;
use openraft::vote::RaftLeaderId;
use openraft::{EmptyNode, OptionalSend, TokioRuntime};

/// Nodes in the cluster. Their ids count from 0.
pub const NODES: usize = 3;

/// The openraft type configuration, with the smallest and cheapest choice for each associated type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Types;

impl openraft::RaftTypeConfig for Types {
    type D = Command;
    type R = ();
    type NodeId = u64;
    type Node = EmptyNode;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, EmptyNode>;
    type Payload = openraft::EntryPayload<Command, Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type Responder<T: OptionalSend + 'static> = OneshotResponder<Self, T>;
    type Batch<T: OptionalSend + 'static> = InlineBatch<T>;
    type AsyncRuntime = TokioRuntime;
    type ErrorSource = BoxedErrorSource;
}

pub type Entry = alias::EntryOf<Types>;
pub type LogId = alias::LogIdOf<Types>;
pub type Vote = alias::VoteOf<Types>;
pub type Membership = openraft::Membership<u64, EmptyNode>;

/// The payload of a write.
#[derive(Clone, Debug)]
pub struct Command(pub Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Returns the voters of every group.
pub fn voters() -> BTreeSet<u64> {
    (0..NODES as u64).collect()
}

/// Returns the membership of every group, which never changes.
pub fn membership() -> Membership {
    Membership::new_with_defaults(vec![voters()], [])
}
