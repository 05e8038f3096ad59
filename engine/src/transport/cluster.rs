//! [`Cluster`]: members, leaders and identity of the cluster, as one core sees them. The loop, the
//! connections and the handles of the core share it.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use crate::identity::{ClusterIdentity, Phase};
use crate::transport::members::{MemberTable, Observed, PeerReport, UpgradeStage};
use crate::transport::membership_queue::{MembershipEvent, MembershipQueue};
use crate::transport::view::ClusterView;
use crate::transport::wire::{Hello, MemberList};
use crate::{CoreId, NodeId};

/// Never leaves its core's thread.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) view: RefCell<ClusterView>,
    /// The address book as it was told last.
    pub(crate) book: RefCell<Arc<MemberTable>>,
    /// The cluster that this node belongs to, as it was told last.
    pub(crate) identity: Cell<Option<ClusterIdentity>>,
    /// Who keeps both.
    news: Option<MembershipQueue>,
}

impl Cluster {
    /// One without an address book.
    pub(crate) fn new(view: ClusterView, identity: Option<ClusterIdentity>) -> Self {
        Self {
            view: RefCell::new(view),
            book: RefCell::default(),
            identity: Cell::new(identity),
            news: None,
        }
    }

    /// The same with an address book, and with who keeps it.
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

    /// Returns this node's upgrade stage, which is on disk.
    pub(crate) fn stage(&self) -> UpgradeStage {
        self.book.borrow().stage()
    }

    /// Updates the view with the upgrade stage. Without a membership service there is no stage, and the view goes by
    /// greetings alone.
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

    /// Whether somebody keeps the address book, and takes what others say of it.
    pub(crate) fn has_keeper(&self) -> bool {
        self.news.is_some()
    }

    /// Passes on what another node's address book says, if it is news. `false` if there is no room for it.
    pub(crate) fn hear_members(&self, from: NodeId, protocol: u8, list: MemberList) -> bool {
        let Some(news) = self.news.as_ref() else { return true };
        self.is_content() && self.book.borrow().covers(from, &list.records)
            || news.post(MembershipEvent::Heard { from, protocol, list })
    }

    /// Returns whether the identity and the upgrade stage are final, so that other nodes can add nothing to them.
    fn is_content(&self) -> bool {
        self.identity.get().is_some_and(|own| own.settled && own.phase == Phase::Formed)
            && self.stage() == UpgradeStage::Complete
    }

    /// Passes on to which cluster another node belongs, while that of this node is not settled.
    pub(crate) fn hear_identity(&self, hello: &Hello) {
        if !self.is_content() {
            let list = MemberList { identity: hello.identity, records: Vec::new() };
            // Without room for it: the next greeting says it again.
            let _ = self.hear_members(hello.node, hello.protocol, list);
        }
    }

    /// The replicas of `core` have been part of the cluster. `false` if there is no room for that news.
    pub(crate) fn tell_formed(&self, core: CoreId) -> bool {
        self.news.as_ref().is_none_or(|news| news.post(MembershipEvent::Formed(core)))
    }
}
