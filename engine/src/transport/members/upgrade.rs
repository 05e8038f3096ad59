//! The version floor, which determines when a cluster may write log entries and snapshots that
//! older releases would misapply.
//!
//! Each node advances through the stages of [`UpgradeStage`]. It persists each stage before acting
//! on it, and reports its stage in every handshake. Two steps are needed because a follower must
//! lock out older programs before a leader sends it a new kind of entry.
//!
//! | a node becomes | when every other member's last handshake | or when any member |
//! |---|---|---|
//! | `Committed` | used version [`FLOOR_VERSION`] | is `Committed` |
//! | `Complete` | reported `Committed` or `Complete` | is `Complete` |
//!
//! A handshake counts for the middle column only together with that member's table, which may list
//! members that this node has missed.
//!
//! A node that joins later or has lost its disk starts as `Reversible`. It opens no connection to a
//! `Complete` node until it has persisted that stage too.

use std::collections::{BTreeMap, BTreeSet};

use crate::NodeId;
use crate::identity::ClusterUuid;
use crate::limits::MEMBER_RECORDS_MAX;
use crate::transport::members::MemberTable;

/// The peer protocol version that a node requires of its peers once its [`UpgradeStage`] is
/// `Committed`.
pub const FLOOR_VERSION: u8 = 7;

/// A node's progress in dropping compatibility with releases older than [`FLOOR_VERSION`]. It never
/// decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum UpgradeStage {
    /// The node accepts older peers, and an older program can open its data directory.
    #[default]
    Reversible,
    /// The node rejects older peers, and older programs refuse to open its data directory.
    Committed,
    /// All members have reached `Committed`, so new kinds of entries and snapshots may be written.
    Complete,
}

/// The parts of a handshake that matter for the upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) cluster: Option<ClusterUuid>,
    pub(crate) protocol: u8,
    pub(crate) stage: UpgradeStage,
}

/// The handshakes received from other nodes since this process started.
#[derive(Debug, Default)]
pub(super) struct Greetings {
    last: BTreeMap<NodeId, Greeting>,
    /// The peers whose member table has been merged into ours.
    tables: BTreeSet<NodeId>,
}

impl Greetings {
    pub(super) fn insert(&mut self, from: NodeId, greeting: Greeting, table: &MemberTable) {
        if self.last.len() >= 2 * MEMBER_RECORDS_MAX {
            self.last.retain(|id, _| table.get(*id).is_some());
            self.tables.retain(|id| table.get(*id).is_some());
        }
        self.last.insert(from, greeting);
    }

    pub(super) fn note_table(&mut self, from: NodeId) {
        self.tables.insert(from);
    }

    /// Returns the stage that these handshakes justify for node `own` of `cluster`. `is_new` means
    /// that the cluster is being founded now, so no member has data or connections yet.
    pub(super) fn stage(
        &self,
        (own, cluster): (NodeId, ClusterUuid),
        table: &MemberTable,
        is_new: bool,
    ) -> UpgradeStage {
        let others = || table.members().map(|member| member.id).filter(|id| *id != own);
        let greetings: Vec<_> = others().map(|id| self.last.get(&id)).collect();
        if is_new && greetings.iter().flatten().all(|it| it.protocol >= FLOOR_VERSION) {
            return UpgradeStage::Complete;
        }
        // Each member's upgrade stage, or `None` if the member is not known to run at least
        // `FLOOR_VERSION` in this cluster.
        let stages = greetings.iter().map(|greeting| {
            let current = |it: &&Greeting| it.protocol >= FLOOR_VERSION;
            greeting.filter(current).filter(|it| it.cluster == Some(cluster)).map(|it| it.stage)
        });
        let by_all = match stages.clone().min() {
            _ if others().any(|id| !self.tables.contains(&id)) => UpgradeStage::Reversible,
            Some(None) => UpgradeStage::Reversible,
            Some(Some(UpgradeStage::Reversible)) => UpgradeStage::Committed,
            Some(Some(_)) | None => UpgradeStage::Complete,
        };
        stages.flatten().fold(by_all, Ord::max)
    }
}
