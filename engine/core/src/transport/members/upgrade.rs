//! The version floor, which determines when a cluster may write log entries and snapshots that
//! older releases would misapply.
//!
//! A node raises its [`Floor`] in two steps, because a follower must lock out older programs before
//! a leader sends it a new kind of entry. It persists each step before acting on it, and reports
//! its floor in every handshake.
//!
//! | version *v* becomes | when every other member's last handshake | or when any member |
//! |---|---|---|
//! | committed | used at least *v* | has committed *v* |
//! | complete | reported *v* as committed | has completed *v* |
//!
//! A handshake counts for the middle column only together with that member's table, which may list
//! members that this node has missed.
//!
//! A node that joins later or has lost its disk starts with the lowest floor. It opens no connection
//! to a node that has completed a version until it has committed that version too.
//!
//! The floor rises from [`VERSION_MIN`] to [`VERSION`], so a release raises it by changing that
//! constant. The lowest floor needs no agreement, because no node with an older protocol can connect.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::NodeId;

use crate::identity::ClusterUuid;
use crate::limits::MEMBER_RECORDS_MAX;
use crate::transport::members::MemberTable;
use crate::transport::version::{VERSION, VERSION_MIN};

/// A node's progress in dropping compatibility with older releases, as two peer protocol versions.
/// Neither ever decreases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floor {
    committed: u8,
    complete: u8,
}

impl Floor {
    /// The floor of a cluster that has finished its upgrade to this release.
    pub const NEWEST: Self = Self { committed: VERSION, complete: VERSION };

    /// Creates a floor, limited to the versions that this release supports. A complete version also
    /// counts as committed.
    #[must_use]
    pub fn new(committed: u8, complete: u8) -> Self {
        let complete = complete.clamp(VERSION_MIN, VERSION);
        Self { committed: committed.clamp(complete, VERSION), complete }
    }

    /// Returns the version that this node requires of its peers, and of programs that open its data
    /// directory.
    #[must_use]
    pub fn committed(self) -> u8 {
        self.committed
    }

    /// Returns the version that all members have committed, whose entries and snapshots may be
    /// written.
    #[must_use]
    pub fn complete(self) -> u8 {
        self.complete
    }

    pub(super) fn raised_to(self, other: Self) -> Self {
        Self::new(self.committed.max(other.committed), self.complete.max(other.complete))
    }
}

impl Default for Floor {
    fn default() -> Self {
        Self { committed: VERSION_MIN, complete: VERSION_MIN }
    }
}

/// The parts of a handshake that matter for the upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) cluster: Option<ClusterUuid>,
    pub(crate) protocol: u8,
    pub(crate) floor: Floor,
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

    /// Records that a node uses `protocol`. An older release holds the floor down even if its
    /// handshake has not been reported.
    pub(super) fn note_protocol(&mut self, from: NodeId, protocol: u8, table: &MemberTable) {
        if protocol < self.last.get(&from).map_or(VERSION, |last| last.protocol) {
            self.insert(from, Greeting { cluster: None, protocol, floor: Floor::default() }, table);
        }
    }

    pub(super) fn note_table(&mut self, from: NodeId) {
        self.tables.insert(from);
    }

    /// Returns the floor that these handshakes justify for node `own` of `cluster`. `is_new` means
    /// that the cluster is being founded now, so no member has data or connections yet.
    pub(super) fn floor(
        &self,
        (own, cluster): (NodeId, ClusterUuid),
        table: &MemberTable,
        is_new: bool,
    ) -> Floor {
        let others = || table.members().map(|member| member.id).filter(|id| *id != own);
        let greetings = || others().filter_map(|id| self.last.get(&id));
        let spoken = greetings().map(|it| it.protocol).fold(VERSION, Ord::min);
        if is_new {
            return Floor::new(spoken, spoken);
        }
        let floors = || greetings().filter(|it| it.cluster == Some(cluster)).map(|it| it.floor);
        let knows_all =
            floors().count() == others().count() && others().all(|id| self.tables.contains(&id));
        let committed = floors().map(Floor::committed).fold(spoken, Ord::min);
        let by_all = if knows_all { Floor::new(spoken, committed) } else { Floor::default() };
        floors().fold(by_all, Floor::raised_to)
    }
}
