//! [`Cluster`]: one core's view of the cluster's members, leaders and identity, shared by its event loop, connections and handles.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::{CoreId, NodeId};

use crate::identity::{ClusterIdentity, Phase};
use crate::transport::clocks::ClusterClock;
use crate::transport::members::{Floor, MemberTable, Observed, PeerReport};
use crate::transport::membership_queue::{MembershipEvent, MembershipQueue};
use crate::transport::view::ClusterView;
use crate::transport::wire::{Hello, MemberList};

/// A core's shared cluster state. It never leaves the core's thread.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) view: RefCell<ClusterView>,
    /// The latest member table received.
    pub(crate) member_table: RefCell<Arc<MemberTable>>,
    /// The latest known identity of this node's cluster.
    pub(crate) identity: Cell<Option<ClusterIdentity>>,
    pub(crate) clock: Rc<ClusterClock>,
    /// The queue to the membership service, which owns the member table and the identity.
    membership_queue: Option<MembershipQueue>,
}

impl Cluster {
    /// Creates the state with an empty member table.
    pub(crate) fn new(view: ClusterView, identity: Option<ClusterIdentity>) -> Self {
        Self {
            clock: Rc::new(ClusterClock::new(view.node)),
            view: RefCell::new(view),
            member_table: RefCell::default(),
            identity: Cell::new(identity),
            membership_queue: None,
        }
    }

    /// Sets the member table and the queue to the membership service.
    pub(crate) fn with_member_table(
        mut self,
        member_table: Arc<MemberTable>,
        membership_queue: Option<MembershipQueue>,
    ) -> Self {
        self.member_table.replace(member_table);
        self.membership_queue = membership_queue;
        self.publish_floor();
        self
    }

    /// Returns this node's persisted version floor.
    pub(crate) fn floor(&self) -> Floor {
        self.member_table.borrow().floor()
    }

    /// Copies this node's version floor into the cluster view. Without a membership service there
    /// is no floor, and the view learns which versions the members support from handshakes alone.
    pub(crate) fn publish_floor(&self) {
        if self.has_membership_service() {
            self.view.borrow_mut().note_floor(self.floor());
        }
    }

    /// Returns `true` while peers must not learn which release this node runs.
    pub(crate) fn defers_handshakes(&self) -> bool {
        self.membership_queue.as_ref().is_some_and(MembershipQueue::defers_handshakes)
    }

    /// Passes an observation about node `from` to the membership service.
    pub(crate) fn report(&self, from: NodeId, observed: Observed) {
        if let Some(membership_queue) = &self.membership_queue {
            membership_queue.report(PeerReport { from, observed });
        }
    }

    /// Returns `true` if a membership service maintains the member table and accepts updates from
    /// peers.
    pub(crate) fn has_membership_service(&self) -> bool {
        self.membership_queue.is_some()
    }

    /// Forwards another node's member list to the membership service, if it contains new
    /// information. Returns `false` if the queue is full.
    pub(crate) fn hear_members(&self, from: NodeId, protocol: u8, list: MemberList) -> bool {
        let Some(membership_queue) = self.membership_queue.as_ref() else { return true };
        self.is_content() && self.member_table.borrow().covers(from, &list.records)
            || membership_queue.post(MembershipEvent::Heard { from, protocol, list })
    }

    /// Returns whether this node's cluster identity and version floor are final, so that no report
    /// from another node can change them.
    fn is_content(&self) -> bool {
        self.identity.get().is_some_and(|own| own.settled && own.phase == Phase::Formed)
            && self.floor() == Floor::NEWEST
    }

    /// Forwards another node's cluster identity to the membership service, unless this node's
    /// identity and version floor are already final.
    pub(crate) fn hear_identity(&self, hello: &Hello) {
        if !self.is_content() {
            let list = MemberList { identity: hello.identity, records: Vec::new() };
            // If the membership queue is full, the peer's next handshake delivers its identity
            // again.
            let _ = self.hear_members(hello.node, hello.protocol, list);
        }
    }

    /// Reports to the membership service that all replicas of `core` have stored their initial Raft
    /// state. Returns `false` if the service's queue is full.
    pub(crate) fn tell_formed(&self, core: CoreId) -> bool {
        self.membership_queue
            .as_ref()
            .is_none_or(|membership_queue| membership_queue.post(MembershipEvent::Formed(core)))
    }

    /// Returns the address at which to dial a core.
    pub(crate) fn address(&self, member: NodeId, core: CoreId) -> Option<String> {
        let view = self.view.borrow();
        let member = view.member(member)?;
        let port = member.peer_port.checked_add(core.0)?;
        let (ip, table) = (&member.peer_host, self.member_table.borrow());
        Some(match table.get(member.id).map(|record| &record.peer_host) {
            Some(name) if name != ip => format!("{name}/{ip}:{port}"),
            _ => format!("{ip}:{port}"),
        })
    }
}
