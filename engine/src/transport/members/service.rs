//! How a node comes to know its cluster and who belongs to it: decisions only, no files, clocks or threads.
//!
//! The owner feeds [`MembershipService`] with what other nodes say and what operators want. It stores
//! [`Knowledge`] durably whenever that has changed, and tells the cores afterwards. A node that acted on an identity that
//! is not on its disk could serve writes and come back as a blank one.
//!
//! # Founding a cluster
//! A blank node must not found a cluster when there is one: its old peers may be down, and it would acknowledge writes in
//! a second history. So it starts without an identity, and its replicas wait.
//!
//! | what it hears | what it does |
//! |---|---|
//! | a node that has an identity, in whose address book it is a member | takes over the identity: it lost its data, or joins |
//! | the same, while that cluster is being founded | takes part in the founding, unless it is the only first voter: then it lost its data |
//! | a node of version 5, which knows no identities | draws a provisional one ([`identity`](crate::identity)) |
//! | all nodes that were named at the start are as blank as itself | the first voter with the lowest id founds the cluster |
//! | nobody, and nobody else was named | what [`Alone`] says |
//!
//! It waits a little before it founds a cluster, so that nodes that it does not know can reach it, and counts only what
//! the others say after that.
//!
//! # Fencing
//! An operator can still order a node that lost its disk to found a cluster. The node [fences](Fence) itself when a member
//! of its old cluster makes contact. So that a stranger cannot stop an established cluster, all of this must hold:
//!
//! - this process founded the cluster, or was again ordered to found one;
//! - the cluster has never had another member;
//! - the caller has the same cluster name and shard count, and lists this node's id at this node's peer address with
//!   another data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::NodeId;
use crate::identity::{ClusterIdentity, ClusterUuid, Comparison, IDENTITY_SINCE, Phase, compare};
use crate::transport::members::upgrade::{FLOOR_VERSION, Greeting, Greetings, UpgradeStage};
use crate::transport::members::{BookError, Fence, MemberList, MemberRecord, MemberTable};

/// What a node has to know after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Knowledge {
    /// The cluster that it belongs to. `None` while it has found none.
    pub identity: Option<ClusterIdentity>,
    /// Voters of every shard before its first entry, as of the first start.
    pub voters: Vec<NodeId>,
    /// Where it asks for the members, until it knows another one.
    pub join: Option<String>,
    /// The members and how they are reached.
    pub book: MemberTable,
}

/// Whether a blank node may found a cluster of its own when no other node was named.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Alone {
    /// Others that it can't reach may have the cluster's data.
    #[default]
    Waits,
    /// There can be no others.
    Founds,
    /// The operator says that there are none. This holds for others that were named, too, if they have no vote at first.
    Ordered,
}

/// What a node is told at its start.
#[derive(Clone, Debug)]
pub struct Start {
    /// What it says of itself.
    pub own: MemberRecord,
    /// The members that its configuration names, itself included.
    pub named: Vec<MemberRecord>,
    /// Whether it may found a cluster without others.
    pub alone: Alone,
    /// Not before this time, on the clock of [`MembershipService::look`].
    pub found_after: Duration,
}

/// What a node makes of what it hears about its cluster.
#[derive(Debug)]
pub struct MembershipService {
    knowledge: Knowledge,
    start: Start,
    /// Nodes that know no cluster either, and when they said so.
    blank: BTreeMap<NodeId, Duration>,
    /// Members that have the same identity.
    agreeing: BTreeSet<NodeId>,
    greetings: Greetings,
    /// This process founded the cluster.
    founded: bool,
    /// The upgrade stage of the new cluster has not been decided yet.
    just_founded: bool,
    /// The data directory was used at another peer address, and not all members have accepted the new one.
    moved: bool,
    accepted_by: BTreeSet<NodeId>,
    /// For each member whose configured addresses take precedence, the version of the record that they replaced.
    replaced: BTreeMap<NodeId, u64>,
    /// The stored member table was lost, so that this node cannot tell whether it is alone.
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
    /// The peer's greeting was accepted.
    Greeting(Greeting),
    /// The peer belongs to another cluster, which has this record under our node id.
    Claim(MemberRecord),
    /// The peer has accepted our greeting.
    Accepted,
    /// The peer keeps refusing us because it is connected to another process with our node id.
    Duplicate,
}

/// Why a blank node does not found a cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waiting {
    /// It joins a cluster, and was not added yet.
    ForJoin,
    /// Another node founds the cluster.
    ForFounder(NodeId),
    /// These have not said that they are blank.
    ForOthers(Vec<NodeId>),
    /// It knows nobody, and can't know whether there is a cluster.
    ForOrder,
    /// Nodes that it does not know have a little time to reach it.
    ForCallers,
}

/// What the node waits for and how an operator helps it, after "node N has found no cluster yet: ".
impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForJoin => write!(
                f,
                "it joins one, and has to be added on a member of that: coraclectl add ID=CLIENT_HOST:PORT,PEER_HOST:PORT"
            ),
            Self::ForFounder(node) => write!(
                f,
                "it waits for node {node}, which founds a new one, or for a node of an existing one"
            ),
            Self::ForOthers(nodes) => {
                let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
                write!(
                    f,
                    "it founds a new one when all nodes that it knows have said that they have no data; still missing: {}",
                    nodes.join(", ")
                )
            }
            Self::ForOrder => write!(
                f,
                "it has no data and knows no other node; start it once with --new-cluster to found one, or with --join \
                 HOST:PORT to join one"
            ),
            Self::ForCallers => {
                write!(f, "it founds a new one shortly, unless a node of an existing one calls")
            }
        }
    }
}

impl MembershipService {
    /// Begins with what was found on disk; `None` on a blank one.
    #[must_use]
    pub fn new(found: Option<Knowledge>, voters: Vec<NodeId>, start: Start) -> Self {
        let Knowledge { identity, join, book, .. } = found.unwrap_or_default();
        let moved = identity.is_some()
            && book.get(start.own.id).is_some_and(|last| !last.has_peer_address_of(&start.own));
        let table_lost = identity.is_some() && book.is_empty();
        let mut book = configured(book, &start);
        announce(&mut book, &start.own);
        let knowledge = Knowledge { identity, voters, join, book };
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

    /// What is to be stored, and to be told to the cores.
    #[must_use]
    pub fn knowledge(&self) -> &Knowledge {
        &self.knowledge
    }

    /// What the node says of itself.
    #[must_use]
    pub fn own(&self) -> &MemberRecord {
        &self.start.own
    }

    /// Goes back to earlier knowledge, because the new one could not be stored.
    pub fn restore(&mut self, knowledge: Knowledge) {
        self.founded &= knowledge.identity.is_some();
        self.knowledge = knowledge;
    }

    /// Another node says which cluster it belongs to, and perhaps who its members are. `random` gives 128 random bits.
    pub fn hear(
        &mut self,
        now: Duration,
        (from, protocol): (NodeId, u8),
        list: MemberList,
        random: impl FnOnce() -> u128,
    ) {
        if protocol < FLOOR_VERSION {
            let greeting = Greeting { cluster: None, protocol, stage: UpgradeStage::Reversible };
            self.greetings.insert(from, greeting, &self.knowledge.book);
        }
        match self.knowledge.identity {
            None => self.find_cluster(now, (from, protocol), list, random),
            Some(own) => {
                let old = protocol < IDENTITY_SINCE;
                match (compare(Some(own), list.identity), list.identity) {
                    (Comparison::Same, theirs) => {
                        self.agreeing.insert(from);
                        // A first voter finds out by itself: the others may be ahead of it.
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
                            self.agreeing.clear(); // all are told the new one, and answer
                        }
                        self.knowledge.identity = Some(agreed);
                    }
                    (Comparison::Unsettled, None) if old && !own.settled => {}
                    (Comparison::Unsettled, _) => return,
                }
                self.merge_table(from, list.records);
            }
        }
        self.settle();
    }

    /// Takes note of an observation from a handshake.
    pub fn report(&mut self, PeerReport { from, observed }: PeerReport) {
        let fence = match observed {
            Observed::Greeting(greeting) => {
                return self.greetings.insert(from, greeting, &self.knowledge.book);
            }
            Observed::Accepted => {
                self.accepted_by.insert(from);
                None
            }
            Observed::Claim(record) => {
                self.was_refounded(&record).then_some(Fence::Refounded { witness: from })
            }
            Observed::Duplicate => {
                self.is_move_unconfirmed().then_some(Fence::Copied { witness: from })
            }
        };
        self.knowledge.book.fence = self.knowledge.book.fence.or(fence);
    }

    /// Returns whether this node has a new address that not all members have accepted yet, so that it may be a copy.
    #[must_use]
    pub fn is_move_unconfirmed(&self) -> bool {
        let mut members = self.knowledge.book.members().map(|record| record.id);
        self.moved && members.any(|id| id != self.start.own.id && !self.accepted_by.contains(&id))
    }

    /// Continues a move that was still [unconfirmed](Self::is_move_unconfirmed) when the last process ended.
    pub fn resume_move(&mut self) {
        self.moved = true;
    }

    /// Keeps the configured addresses of `member` although other nodes have a record of up to this version.
    pub fn prefer_configured(&mut self, member: NodeId, version: u64) {
        self.replaced.insert(member, version);
    }

    /// Merges the member table of a node of this cluster.
    fn merge_table(&mut self, from: NodeId, mut records: Vec<MemberRecord>) {
        let is_table = !records.is_empty();
        records.retain(|it| self.replaced.get(&it.id).is_none_or(|version| it.version > *version));
        self.knowledge.book.hear(from, records);
        if is_table && self.is_member(from) {
            self.greetings.note_table(from);
        }
    }

    /// Returns whether another cluster's record of this node shows that this node founded its cluster by mistake.
    fn was_refounded(&self, claim: &MemberRecord) -> bool {
        let own = &self.start.own;
        let mut others = self.knowledge.book.records().filter(|record| record.id != own.id);
        let had_others = others.any(|record| record.removed || record.incarnation.is_some());
        (self.founded || self.start.alone == Alone::Ordered)
            && !had_others
            && !claim.removed
            && claim.has_peer_address_of(own)
            && claim.incarnation.is_some_and(|theirs| Some(theirs) != own.incarnation)
    }

    /// Raises the [`UpgradeStage`] as far as the greetings so far allow. Call it at the start and after every other
    /// change, before the knowledge is stored.
    pub fn advance_upgrade(&mut self) {
        let Some(identity) = self.knowledge.identity else { return };
        let book = &mut self.knowledge.book;
        let was_founder = self.knowledge.voters.contains(&self.start.own.id);
        if book.records().len() <= 1 && (self.table_lost || !was_founder) {
            return; // there may be members that it has not heard of
        }
        let is_new = std::mem::take(&mut self.just_founded);
        let stage = self.greetings.stage((self.start.own.id, identity.uuid), book, is_new);
        book.stage = book.stage.max(stage);
    }

    /// A node without an identity hears of another one.
    fn find_cluster(
        &mut self,
        now: Duration,
        (from, protocol): (NodeId, u8),
        list: MemberList,
        random: impl FnOnce() -> u128,
    ) {
        let own = self.start.own.id;
        let votes_first = self.knowledge.voters.contains(&own);
        let identity = match list.identity {
            Some(theirs) => {
                let known = list.records.iter().find(|record| record.id == own);
                if known.is_none_or(|record| record.removed) {
                    return; // it only greeted us, or does not count us among the members
                }
                // The only first voter founds the cluster itself: if others know one, it has lost its data.
                let lost = self.knowledge.voters == [own];
                ClusterIdentity { phase: if lost { Phase::Formed } else { theirs.phase }, ..theirs }
            }
            None if protocol >= IDENTITY_SINCE => {
                self.blank.insert(from, now);
                return;
            }
            // Its member table follows. Without that, this node would take itself for the only member.
            None if list.records.is_empty() && !self.is_member(from) => return,
            // Whether that cluster is new, only the voters of each shard can find out; one that votes alone can ask nobody.
            None => {
                let asks = votes_first && self.knowledge.voters.len() > 1;
                let phase = if asks { Phase::Founding } else { Phase::Formed };
                ClusterIdentity { uuid: ClusterUuid::from_random(random()), phase, settled: false }
            }
        };
        self.knowledge.identity = Some(identity);
        self.merge_table(from, list.records);
    }

    /// Looks whether this node is to found a cluster now. `random` gives 128 random bits.
    pub fn look(&mut self, now: Duration, random: impl FnOnce() -> u128) {
        if self.knowledge.identity.is_none() && self.waits_for(now).is_none() {
            let uuid = ClusterUuid::from_random(random());
            self.knowledge.identity = Some(ClusterIdentity::founded(uuid));
            (self.founded, self.just_founded) = (true, true);
        }
    }

    /// Why this node, which has no identity, founds no cluster at `now`; `None` if it does.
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

    /// All replicas of this node have been part of the cluster. A blank one has lost its data from now on.
    pub fn note_formed(&mut self) {
        if let Some(own) = &mut self.knowledge.identity {
            own.phase = Phase::Formed;
        }
    }

    /// Whether the cluster's identity is provisional no more: every member has shown that it has the same.
    fn settle(&mut self) {
        let Some(own) = &mut self.knowledge.identity else { return };
        if self.knowledge.book.members().count() > 1 {
            self.knowledge.join = None; // from now on the book is enough
        }
        let others = self.knowledge.book.members().filter(|record| record.id != self.start.own.id);
        own.settled |= others.map(|record| record.id).all(|id| self.agreeing.contains(&id));
    }

    /// Whether `node` is a member of the cluster.
    fn is_member(&self, node: NodeId) -> bool {
        self.knowledge.book.get(node).is_some_and(|record| !record.removed)
    }

    /// Where to ask for the members. It is remembered until another one is known.
    pub fn join_at(&mut self, address: Option<String>) {
        if self.knowledge.book.members().count() <= 1 {
            self.knowledge.join = address.or(self.knowledge.join.take());
        }
    }

    /// Adds a member, or changes how one is reached. What `record` leaves open stays as it is known.
    ///
    /// # Errors
    /// [`BookError`]; nothing has changed then.
    pub fn add(&mut self, record: MemberRecord) -> Result<MemberRecord, BookError> {
        let record = match self.knowledge.book.get(record.id) {
            Some(known) => complete(&record, known),
            None => record,
        };
        self.knowledge.book.put(MemberRecord { removed: false, ..record }).cloned()
    }

    /// Removes a member; `None` if it is none.
    pub fn remove(&mut self, id: NodeId) -> Option<MemberRecord> {
        let known = self.knowledge.book.get(id).filter(|known| !known.removed)?;
        let removed = MemberRecord { removed: true, ..known.clone() };
        self.knowledge.book.put(removed).ok().cloned()
    }

    /// Whether others say other things of this node than it says itself.
    #[must_use]
    pub fn is_misknown(&self) -> bool {
        let known = self.knowledge.book.get(self.start.own.id);
        known.is_none_or(|known| is_misknown(known, &self.start.own))
    }

    /// Says again what this node says of itself. Gives why the others are not told, if they are not.
    pub fn announce(&mut self) -> Option<BookError> {
        announce(&mut self.knowledge.book, &self.start.own)
    }
}

/// Applies the configured addresses of other members to the stored table. They get version 0, so they are not passed on
/// to other nodes, and give way to any change that a member reports.
fn configured(mut book: MemberTable, start: &Start) -> MemberTable {
    // This node's own record is left to `announce`, which passes a change on.
    for named in start.named.iter().filter(|named| named.id != start.own.id) {
        if book.get(named.id).is_some_and(|known| !known.removed && !known.has_addresses_of(named))
        {
            book.records.remove(&named.id);
        }
        book.merge([MemberRecord { version: 0, ..named.clone() }]);
    }
    book
}

/// Puts what a record does not say from what is known.
fn complete(record: &MemberRecord, known: &MemberRecord) -> MemberRecord {
    MemberRecord {
        admin: record.admin.clone().or_else(|| known.admin.clone()),
        incarnation: record.incarnation.or(known.incarnation),
        ..record.clone()
    }
}

/// What a node says of itself beside what is known of it. Only the node knows whether it has an admin port.
fn as_of_own(own: &MemberRecord, known: &MemberRecord) -> MemberRecord {
    MemberRecord { admin: own.admin.clone(), ..complete(own, known) }
}

/// Whether a record says other things of a node than the node says itself, and is to be replaced.
fn is_misknown(known: &MemberRecord, own: &MemberRecord) -> bool {
    !known.removed && !known.says_the_same(&as_of_own(own, known))
}

/// Has the book say of this node what that says itself, unless it was removed.
fn announce(book: &mut MemberTable, own: &MemberRecord) -> Option<BookError> {
    let Some(known) = book.get(own.id) else {
        book.merge([own.clone()]); // as of version 0: others have it by their configurations, or add it
        return None;
    };
    if !is_misknown(known, own) {
        return None;
    }
    let own = as_of_own(own, known);
    book.put(own).err()
}

#[cfg(test)]
mod tests;
