//! The logic by which a node learns its cluster and the members. It uses no files, clocks or
//! threads.
//!
//! The owner feeds [`MembershipService`] with messages from other nodes and requests from
//! operators. Whenever the [`Knowledge`] changes, the owner persists it before notifying the cores.
//! A node that acted on an identity that is not on disk could serve writes and then restart as a
//! blank node.
//!
//! # Founding a cluster
//!
//! A blank node must not found a cluster if one already exists: its old peers may be down, and it
//! would acknowledge writes in a second history. It therefore starts without an identity, and its
//! replicas wait.
//!
//! | observation | action |
//! |---|---|
//! | a node with an identity lists this node as a member | adopts the identity: this node lost its data or is joining |
//! | the same, while that cluster is being founded | takes part in the founding, unless it is the only initial voter, in which case it lost its data |
//! | all nodes in the startup configuration are blank too | the initial voter with the lowest id founds the cluster |
//! | no contact, and no other node is configured | depends on [`Alone`] |
//!
//! A node waits briefly before founding a cluster, so that nodes missing from its configuration can
//! reach it. Only reports received after that delay count.
//!
//! # Fencing
//!
//! An operator can still order a node that lost its disk to found a cluster. The node
//! [fences](Fence) itself when a member of its old cluster makes contact. To prevent an unrelated
//! node from stopping an established cluster, all of the following must hold:
//!
//! - This process founded the cluster, or was again ordered to found one.
//! - The cluster has never had another member.
//! - The caller has the same cluster name and shard count, and lists this node's id at this node's
//!   peer address with a different data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use coracle_base::NodeId;

use crate::identity::{ClusterIdentity, ClusterUuid, Comparison, Phase, compare};
use crate::transport::members::upgrade::{Greeting, Greetings};
use crate::transport::members::{
    Fence, MemberList, MemberRecord, MemberTable, MemberTableError, StartHistory, Starts,
};

/// The membership state that a node persists across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Knowledge {
    /// The identity of the node's cluster, or `None` if the node has no cluster yet.
    pub identity: Option<ClusterIdentity>,
    /// The initial voters of every shard, as configured at the first start.
    pub voters: Vec<NodeId>,
    /// The address from which to request the member table, until another member is known.
    pub join: Option<String>,
    /// The member table.
    pub book: MemberTable,
}

impl Knowledge {
    /// Creates the state from its parts.
    #[must_use]
    pub fn new(
        identity: Option<ClusterIdentity>,
        voters: Vec<NodeId>,
        join: Option<String>,
        table: MemberTable,
    ) -> Self {
        Self { identity, voters, join, ..Self::default() }.with_member_table(table)
    }

    /// Returns the member table.
    #[must_use]
    pub fn member_table(&self) -> &MemberTable {
        &self.book
    }

    /// Returns the member table for modification.
    pub fn member_table_mut(&mut self) -> &mut MemberTable {
        &mut self.book
    }

    /// Replaces the member table.
    #[must_use]
    pub fn with_member_table(mut self, table: MemberTable) -> Self {
        *self.member_table_mut() = table;
        self
    }
}

/// Whether a node without data may create its own cluster when no other node is configured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Alone {
    /// Wait, because unreachable nodes may have the cluster's data.
    #[default]
    Waits,
    /// Create a cluster, because no other nodes can exist.
    Founds,
    /// Create a cluster, because the operator states that no other node has data. The node then
    /// does not wait for other configured nodes either, unless they are initial voters.
    Ordered,
}

/// A node's startup configuration.
#[derive(Clone, Debug)]
pub struct Start {
    /// The node's own record.
    pub own: MemberRecord,
    /// The members in the node's configuration, including itself.
    pub named: Vec<MemberRecord>,
    /// Whether the node may found a cluster on its own.
    pub alone: Alone,
    /// The earliest time to found a cluster, on the clock of [`MembershipService::look`].
    pub found_after: Duration,
}

/// Derives a node's cluster identity and member table from the reports of other nodes.
#[derive(Debug)]
pub struct MembershipService {
    knowledge: Knowledge,
    start: Start,
    /// Nodes that reported having no cluster, and the time of each report.
    blank: BTreeMap<NodeId, Duration>,
    /// Members that have the same identity.
    agreeing: BTreeSet<NodeId>,
    greetings: Greetings,
    /// Whether this process founded the cluster.
    founded: bool,
    /// Whether the version floor of the new cluster is still undecided.
    just_founded: bool,
    /// Whether the data directory was previously used at another peer address, which requires all
    /// members to accept the new one.
    moved: bool,
    accepted_by: BTreeSet<NodeId>,
    /// For each member whose configured addresses override its stored record, the version of the
    /// overridden record.
    replaced: BTreeMap<NodeId, u64>,
    /// Whether the stored member table was lost, so that this node cannot tell whether its cluster
    /// has other members.
    table_lost: bool,
}

/// An observation from a handshake, for [`MembershipService::report`].
#[derive(Debug)]
pub struct PeerReport {
    pub(crate) from: NodeId,
    pub(crate) observed: Observed,
}

#[derive(Debug)]
pub(crate) enum Observed {
    /// The peer's handshake was accepted.
    Greeting(Greeting),
    /// The peer belongs to another cluster, which has this record for this node's id.
    Claim(MemberRecord),
    /// The peer has accepted this node's handshake.
    Accepted,
    /// The peer keeps rejecting this node because it is connected to another process with the same
    /// node id.
    Duplicate,
    /// The starts in the peer's accepted handshake.
    Started(StartHistory),
    /// The peer knows a start of this node that this data directory lacks.
    Outdated,
}

/// The reason why a blank node has not founded a cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waiting {
    /// The node is joining a cluster and has not been added yet.
    ForJoin,
    /// Another node is responsible for founding the cluster.
    ForFounder(NodeId),
    /// These nodes have not yet reported that they have no cluster either.
    ForOthers(Vec<NodeId>),
    /// No other node is configured, so the node cannot tell whether a cluster exists.
    ForOrder,
    /// The node is waiting briefly for contact from nodes that are missing from its configuration.
    ForCallers,
}

/// Formats the wait reason and the operator's remedy, to follow "node N has found no cluster yet:
/// ".
impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForJoin => write!(
                f,
                "it is joining one, and must be added on a member of that cluster: coraclectl add \
                 ID=[CLIENT_HOST:PORT,]PEER_HOST:PORT"
            ),
            Self::ForFounder(node) => write!(
                f,
                "it is waiting for node {node} to create a new one, or for a node of an existing \
                 cluster"
            ),
            Self::ForOthers(nodes) => {
                let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
                write!(
                    f,
                    "it will create a new one once all known nodes have reported that they have no \
                     data; still missing: {}",
                    nodes.join(", ")
                )
            }
            Self::ForOrder => write!(
                f,
                "it has no data and knows no other node; start it once with --new-cluster to \
                 create a cluster, or with --join HOST:PORT to join one"
            ),
            Self::ForCallers => {
                write!(
                    f,
                    "it will create a new one shortly, unless a node of an existing cluster \
                     connects"
                )
            }
        }
    }
}

impl MembershipService {
    /// Creates the service from the persisted state. `found` is `None` for a blank disk.
    #[must_use]
    pub fn new(found: Option<Knowledge>, voters: Vec<NodeId>, start: Start) -> Self {
        let mut found = found.unwrap_or_default();
        let table = std::mem::take(found.member_table_mut());
        let Knowledge { identity, join, .. } = found;
        let moved = identity.is_some()
            && table.get(start.own.id).is_some_and(|last| !last.has_peer_address_of(&start.own));
        let table_lost = identity.is_some() && table.is_empty();
        let mut table = configured(table, &start);
        announce(&mut table, &start.own);
        let knowledge = Knowledge::new(identity, voters, join, table);
        let mut service = Self {
            knowledge,
            start,
            blank: BTreeMap::new(),
            agreeing: BTreeSet::new(),
            greetings: Greetings::default(),
            founded: false,
            just_founded: false,
            moved,
            accepted_by: BTreeSet::new(),
            replaced: BTreeMap::new(),
            table_lost,
        };
        service.settle();
        service
    }

    /// Returns the state to persist and then pass to the cores.
    #[must_use]
    pub fn knowledge(&self) -> &Knowledge {
        &self.knowledge
    }

    /// Returns the node's own record.
    #[must_use]
    pub fn own(&self) -> &MemberRecord {
        &self.start.own
    }

    /// Reverts to an earlier state after the new one could not be persisted.
    pub fn restore(&mut self, knowledge: Knowledge) {
        self.founded &= knowledge.identity.is_some();
        self.knowledge = knowledge;
    }

    /// Processes another node's cluster identity and its member table, if included.
    pub fn hear(&mut self, now: Duration, (from, protocol): (NodeId, u8), list: MemberList) {
        self.greetings.note_protocol(from, protocol, self.knowledge.member_table());
        match self.knowledge.identity {
            None => self.find_cluster(now, from, list),
            Some(own) => {
                match (compare(Some(own), list.identity), list.identity) {
                    (Comparison::Same, theirs) => {
                        self.agreeing.insert(from);
                        // An initial voter must not copy the `Formed` phase from a peer, because
                        // its own replicas may still be bootstrapping after the peer's have
                        // finished.
                        let voters = &self.knowledge.voters;
                        if theirs.is_some_and(|theirs| theirs.phase == Phase::Formed)
                            && !voters.contains(&self.start.own.id)
                        {
                            self.note_formed();
                        }
                    }
                    (Comparison::Foreign, _) => return,
                    (Comparison::Unsettled, Some(theirs)) if self.is_member(from) => {
                        let agreed = ClusterIdentity::adopt(Some(own), theirs);
                        if agreed.uuid != own.uuid {
                            self.agreeing.clear(); // all members must confirm the new identity
                        }
                        self.knowledge.identity = Some(agreed);
                    }
                    (Comparison::Unsettled, _) => return,
                }
                self.merge_table(from, list.records);
            }
        }
        self.settle();
    }

    /// Records an observation from a handshake.
    pub fn report(&mut self, PeerReport { from, observed }: PeerReport) {
        let fence = match observed {
            Observed::Greeting(greeting) => {
                return self.greetings.insert(from, greeting, self.knowledge.member_table());
            }
            Observed::Accepted => {
                self.accepted_by.insert(from);
                None
            }
            Observed::Claim(record) => {
                self.was_refounded(&record).then_some(Fence::Refounded { witness: from })
            }
            Observed::Started(history) => return self.record_start(from, &history),
            Observed::Outdated => Some(Fence::Outdated { witness: from }),
            Observed::Duplicate => {
                self.is_move_unconfirmed().then_some(Fence::Copied { witness: from })
            }
        };
        let table = self.knowledge.member_table_mut();
        table.fence = table.fence.or(fence);
    }

    /// Sets the stored starts. Call it before any core runs.
    pub fn set_starts(&mut self, starts: Starts) {
        self.knowledge.member_table_mut().set_starts(starts);
    }

    fn record_start(&mut self, from: NodeId, history: &StartHistory) {
        let MemberTable { records, starts, .. } = self.knowledge.member_table_mut();
        starts.record(from, history);
        starts.seen.retain(|node, _| records.contains_key(node));
    }

    /// Returns `true` if this node has a new address that not all members have accepted yet. The
    /// node may then be running on a copy of a live node's data directory.
    #[must_use]
    pub fn is_move_unconfirmed(&self) -> bool {
        let mut members = self.knowledge.member_table().members().map(|record| record.id);
        self.moved && members.any(|id| id != self.start.own.id && !self.accepted_by.contains(&id))
    }

    /// Restores the state of an address change that was still
    /// [unconfirmed](Self::is_move_unconfirmed) when the previous process ended.
    pub fn resume_move(&mut self) {
        self.moved = true;
    }

    /// Keeps the configured addresses of `member` in preference to other nodes' records up to
    /// `version`.
    pub fn prefer_configured(&mut self, member: NodeId, version: u64) {
        self.replaced.insert(member, version);
    }

    /// Merges the member table of a node of this cluster.
    fn merge_table(&mut self, from: NodeId, mut records: Vec<MemberRecord>) {
        let is_table = !records.is_empty();
        records.retain(|it| self.replaced.get(&it.id).is_none_or(|version| it.version > *version));
        self.knowledge.member_table_mut().hear(from, records);
        if is_table && self.is_member(from) {
            self.greetings.note_table(from);
        }
    }

    /// Returns whether another cluster's record of this node shows that this node founded its
    /// cluster by mistake.
    fn was_refounded(&self, claim: &MemberRecord) -> bool {
        let own = &self.start.own;
        let mut others =
            self.knowledge.member_table().records().filter(|record| record.id != own.id);
        let had_others = others.any(|record| record.removed || record.incarnation.is_some());
        (self.founded || self.start.alone == Alone::Ordered)
            && !had_others
            && !claim.removed
            && claim.has_peer_address_of(own)
            && claim.incarnation.is_some_and(|theirs| Some(theirs) != own.incarnation)
    }

    /// Raises the version floor as far as the handshakes so far allow. Call it at startup and
    /// after every other change, before the state is persisted.
    pub fn advance_upgrade(&mut self) {
        let Some(identity) = self.knowledge.identity else { return };
        let was_founder = self.knowledge.voters.contains(&self.start.own.id);
        let table = self.knowledge.member_table_mut();
        if table.records().len() <= 1 && (self.table_lost || !was_founder) {
            return; // there may be unknown members
        }
        let is_new = std::mem::take(&mut self.just_founded);
        let floor = self.greetings.floor((self.start.own.id, identity.uuid), table, is_new);
        table.floor = table.floor.raised_to(floor);
    }

    /// Processes another node's report while this node has no identity.
    fn find_cluster(&mut self, now: Duration, from: NodeId, list: MemberList) {
        let Some(theirs) = list.identity else {
            self.blank.insert(from, now);
            return;
        };
        let own = self.start.own.id;
        let known = list.records.iter().find(|record| record.id == own);
        if known.is_none_or(|record| record.removed) {
            return; // the sender sent no table, or does not list this node as a member
        }
        // A node that is the only initial voter always founds the cluster itself. If it learns the
        // cluster's identity from another node, it must have lost its data.
        let has_lost_data = self.knowledge.voters == [own];
        let phase = if has_lost_data { Phase::Formed } else { theirs.phase };
        self.knowledge.identity = Some(ClusterIdentity { phase, ..theirs });
        self.merge_table(from, list.records);
    }

    /// Founds a cluster if this node should do so now. `random` returns 128 random bits.
    pub fn look(&mut self, now: Duration, random: impl FnOnce() -> u128) {
        if self.knowledge.identity.is_none() && self.waits_for(now).is_none() {
            let uuid = ClusterUuid::from_random(random());
            self.knowledge.identity = Some(ClusterIdentity::founded(uuid));
            (self.founded, self.just_founded) = (true, true);
        }
    }

    /// Returns the reason why this node, which has no identity, cannot found a cluster at `now`, or
    /// `None` if it can.
    #[must_use]
    pub fn waits_for(&self, now: Duration) -> Option<Waiting> {
        let (own, voters) = (self.start.own.id, &self.knowledge.voters);
        let Some(founder) = voters.iter().min() else { return Some(Waiting::ForJoin) };
        if *founder != own {
            return Some(Waiting::ForFounder(*founder));
        }
        let named = self.start.named.iter().map(|record| record.id);
        let others: Vec<NodeId> = named.filter(|id| *id != own).collect();
        if others.is_empty() && self.start.alone == Alone::Waits {
            return Some(Waiting::ForOrder);
        }
        let ordered = self.start.alone == Alone::Ordered && voters.len() == 1;
        let heard =
            |id: &NodeId| self.blank.get(id).is_some_and(|said| *said >= self.start.found_after);
        let missing: Vec<NodeId> = others.into_iter().filter(|id| !ordered && !heard(id)).collect();
        if !missing.is_empty() {
            return Some(Waiting::ForOthers(missing));
        }
        (now < self.start.found_after).then_some(Waiting::ForCallers)
    }

    /// Records that all replicas of this node have finished bootstrapping. From now on, a replica
    /// without stored state indicates data loss.
    pub fn note_formed(&mut self) {
        if let Some(own) = &mut self.knowledge.identity {
            own.phase = Phase::Formed;
        }
    }

    /// Marks the cluster identity as final once every member has reported the same one.
    fn settle(&mut self) {
        let Some(mut own) = self.knowledge.identity else { return };
        if self.knowledge.member_table().members().count() > 1 {
            self.knowledge.join = None; // the member table is sufficient from now on
        }
        let others =
            self.knowledge.member_table().members().filter(|record| record.id != self.start.own.id);
        own.settled |= others.map(|record| record.id).all(|id| self.agreeing.contains(&id));
        self.knowledge.identity = Some(own);
    }

    /// Returns `true` if `node` is a member of the cluster.
    fn is_member(&self, node: NodeId) -> bool {
        self.knowledge.member_table().get(node).is_some_and(|record| !record.removed)
    }

    /// Sets the address from which to request the member table. It is remembered until another
    /// member is known.
    pub fn join_at(&mut self, address: Option<String>) {
        if self.knowledge.member_table().members().count() <= 1 {
            self.knowledge.join = address.or(self.knowledge.join.take());
        }
    }

    /// Adds a member or changes its addresses. Optional fields that `record` omits keep their
    /// current values.
    ///
    /// # Errors
    ///
    /// Returns a [`MemberTableError`] and leaves the table unchanged.
    pub fn add(&mut self, record: MemberRecord) -> Result<MemberRecord, MemberTableError> {
        let record = match self.knowledge.member_table().get(record.id) {
            Some(known) => complete(&record, known),
            None => record,
        };
        self.knowledge.member_table_mut().put(MemberRecord { removed: false, ..record }).cloned()
    }

    /// Removes a member. Returns `None` if `id` is not a member.
    pub fn remove(&mut self, id: NodeId) -> Option<MemberRecord> {
        let known = self.knowledge.member_table().get(id).filter(|known| !known.removed)?;
        let removed = MemberRecord { removed: true, ..known.clone() };
        self.knowledge.member_table_mut().put(removed).ok().cloned()
    }

    /// Returns `true` if this node's record in the member table is missing or differs from the
    /// node's startup configuration.
    #[must_use]
    pub fn is_misknown(&self) -> bool {
        let known = self.knowledge.member_table().get(self.start.own.id);
        known.is_none_or(|known| is_misknown(known, &self.start.own))
    }

    /// Updates this node's record in the member table. Returns the error if the update fails.
    pub fn announce(&mut self) -> Option<MemberTableError> {
        announce(self.knowledge.member_table_mut(), &self.start.own)
    }
}

/// Applies the configured addresses of other members to the stored table. They get version 0, so
/// they do not override other nodes' records, and any change that a member reports replaces them.
fn configured(mut table: MemberTable, start: &Start) -> MemberTable {
    // This node's own record is handled by `announce`, which propagates changes.
    for named in start.named.iter().filter(|named| named.id != start.own.id) {
        if table.get(named.id).is_some_and(|known| !known.removed && !known.has_addresses_of(named))
        {
            table.records.remove(&named.id);
        }
        table.merge([MemberRecord { version: 0, ..named.clone() }]);
    }
    table
}

/// Fills the optional fields that `record` omits from `known`.
fn complete(record: &MemberRecord, known: &MemberRecord) -> MemberRecord {
    MemberRecord {
        admin: record.admin.clone().or_else(|| known.admin.clone()),
        incarnation: record.incarnation.or(known.incarnation),
        ..record.clone()
    }
}

/// Combines a node's own record with the stored one. The admin address always comes from `own`,
/// since only the node itself can report it.
fn as_of_own(own: &MemberRecord, known: &MemberRecord) -> MemberRecord {
    MemberRecord { admin: own.admin.clone(), ..complete(own, known) }
}

/// Returns `true` if the stored record differs from the node's own and must be replaced.
fn is_misknown(known: &MemberRecord, own: &MemberRecord) -> bool {
    !known.removed && !known.says_the_same(&as_of_own(own, known))
}

/// Updates this node's record in the member table, unless the node was removed.
fn announce(table: &mut MemberTable, own: &MemberRecord) -> Option<MemberTableError> {
    let Some(known) = table.get(own.id) else {
        table.merge([own.clone()]); // version 0: other nodes get this record from their configuration or by adding the node
        return None;
    };
    if !is_misknown(known, own) {
        return None;
    }
    let own = as_of_own(own, known);
    table.put(own).err()
}

#[cfg(test)]
mod tests;
