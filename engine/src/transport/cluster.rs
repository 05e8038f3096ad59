//! [`Cluster`]: one core's view of the cluster's members, leaders and identity, shared by its event loop, connections and handles.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use crate::identity::{ClusterIdentity, Phase};
use crate::transport::members::{MemberTable, Observed, PeerReport, UpgradeStage};
use crate::transport::membership_queue::{MembershipEvent, MembershipQueue};
use crate::transport::view::ClusterView;
use crate::transport::wire::{Hello, MemberList};
use crate::{CoreId, NodeId};

/// A core's shared cluster state. It never leaves the core's thread.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) view: RefCell<ClusterView>,
    /// The latest member table received.
    pub(crate) book: RefCell<Arc<MemberTable>>,
    /// The latest known identity of this node's cluster.
    pub(crate) identity: Cell<Option<ClusterIdentity>>,
    /// The queue to the membership service, which owns the member table and the identity.
    news: Option<MembershipQueue>,
}

impl Cluster {
    /// Creates the state with an empty member table.
    pub(crate) fn new(view: ClusterView, identity: Option<ClusterIdentity>) -> Self {
        Self {
            view: RefCell::new(view),
            book: RefCell::default(),
            identity: Cell::new(identity),
            news: None,
        }
    }

    /// Sets the member table and the queue to the membership service.
    pub(crate) fn with_book(
        mut self,
        book: Arc<MemberTable>,
        news: Option<MembershipQueue>,
    ) -> Self {
        self.book.replace(book);
        self.news = news;
        self.publish_stage();
        self
    }

    /// Returns this node's persisted upgrade stage.
    pub(crate) fn stage(&self) -> UpgradeStage {
        self.book.borrow().stage()
    }

    /// Updates the view with the upgrade stage. Without a membership service there is no stage, and
    /// the view relies on handshakes alone.
    pub(crate) fn publish_stage(&self) {
        if self.has_keeper() {
            self.view.borrow_mut().note_stage(self.stage());
        }
    }

    /// Passes an observation about node `from` to the membership service.
    pub(crate) fn report(&self, from: NodeId, observed: Observed) {
        if let Some(news) = &self.news {
            news.report(PeerReport { from, observed });
        }
    }

    /// Returns `true` if a membership service maintains the member table and accepts updates from
    /// peers.
    pub(crate) fn has_keeper(&self) -> bool {
        self.news.is_some()
    }

    /// Forwards another node's member list to the membership service, if it contains new
    /// information. Returns `false` if the queue is full.
    pub(crate) fn hear_members(&self, from: NodeId, protocol: u8, list: MemberList) -> bool {
        let Some(news) = self.news.as_ref() else { return true };
        self.is_content() && self.book.borrow().covers(from, &list.records)
            || news.post(MembershipEvent::Heard { from, protocol, list })
    }

    /// Returns whether the identity and the upgrade stage are final, so that other nodes can add
    /// nothing to them.
    fn is_content(&self) -> bool {
        self.identity.get().is_some_and(|own| own.settled && own.phase == Phase::Formed)
            && self.stage() == UpgradeStage::Complete
    }

    /// Forwards another node's cluster identity while this node's identity or upgrade stage is not
    /// final.
    pub(crate) fn hear_identity(&self, hello: &Hello) {
        if !self.is_content() {
            let list = MemberList { identity: hello.identity, records: Vec::new() };
            // If the queue is full, the next handshake repeats the information.
            let _ = self.hear_members(hello.node, hello.protocol, list);
        }
    }

    /// Reports that the replicas of `core` have participated in the cluster. Returns `false` if the
    /// queue is full.
    pub(crate) fn tell_formed(&self, core: CoreId) -> bool {
        self.news.as_ref().is_none_or(|news| news.post(MembershipEvent::Formed(core)))
    }
}
