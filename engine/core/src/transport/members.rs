//! The member table: the members of a cluster and their addresses.
//!
//! # The table is only a hint
//!
//! The table is not subject to consensus. Each shard's log determines which nodes vote and which
//! store the shard, and safety depends only on that. The table only says where to find a node. An
//! outdated or wrong address can break a connection, but never loses data.
//!
//! # Records and merging
//!
//! The table has one [`MemberRecord`] per node id, with a version that each change increments.
//! Nodes exchange their whole tables. Of two records with the same id, the greater one wins: the
//! higher version, or the greater content if the versions are equal, so that all nodes keep the
//! same record. Merging in any order and any number of times converges to the same table.
//!
//! Records from a node's configuration have version 0. They are local to that node, because nodes
//! may reach each other at different addresses. A version 0 record from another node is therefore
//! accepted only for a node that is not in the table yet. Any record that was ever changed is newer
//! and is the same on all nodes. A node's admin port and data directory id are always taken from
//! that node's own report, since only it has them. A removed member stays in the table as a
//! tombstone, so that an older record cannot bring it back. Adding it again creates a newer record.
//!
//! # Limits
//!
//! At most [`MEMBERS_MAX`] members can be added, and a table has at most [`MEMBER_RECORDS_MAX`]
//! records. Beyond that, it drops tombstones, lowest id first. A node that was offline for the
//! whole time may then bring a removed member back, which must be removed again. Records from other
//! nodes are validated with [`MemberRecord::flaw`].

use std::collections::BTreeMap;
use std::fmt;

use coracle_base::NodeId;

use crate::identity::ClusterIdentity;
use crate::limits::{HOST_BYTES_MAX, MEMBER_RECORDS_MAX, MEMBER_VERSION_MAX, MEMBERS_MAX};

/// The addresses of one member. Of two records with the same id, the greater one is newer. See the
/// [module](self) documentation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberRecord {
    /// The node id, at least 1.
    pub id: NodeId,
    /// Incremented with each change of the record. At most [`MEMBER_VERSION_MAX`].
    pub version: u64,
    /// Whether the node has been removed from the cluster.
    pub removed: bool,
    /// The host that clients connect to: a name or an IP address, with IPv6 addresses in brackets.
    pub client_host: String,
    /// The client port of core 0. Core *i* listens on this port + *i*.
    pub client_port: u16,
    /// The host that other nodes connect to.
    pub peer_host: String,
    /// The peer port of core 0. Core *i* listens on this port + *i*.
    pub peer_port: u16,
    /// `HOST:PORT` of the admin port, for tools. `None` if the node has none or it is not reachable
    /// from other hosts.
    pub admin: Option<String>,
    /// The id of the node's data directory, once the node has reported it. A different value for
    /// the same node id means that the node's data was lost or replaced.
    pub incarnation: Option<u128>,
}

impl MemberRecord {
    /// Creates a version 0 record without an admin address or incarnation.
    #[must_use]
    pub fn new(id: NodeId, client: (&str, u16), peer: (&str, u16)) -> Self {
        Self {
            id,
            version: 0,
            removed: false,
            client_host: client.0.to_owned(),
            client_port: client.1,
            peer_host: peer.0.to_owned(),
            peer_port: peer.1,
            admin: None,
            incarnation: None,
        }
    }

    /// Like [`new`](Self::new), for a member without a [client address](Self::client_address).
    #[must_use]
    pub fn at(id: NodeId, host: &str, port: u16) -> Self {
        Self::new(id, (host, port), (host, port))
    }

    /// Returns the host and the first port of the member's service, if it has an address for one.
    ///
    /// Otherwise the client fields repeat the peer address. No service could listen there, and all
    /// releases can store and forward such a record.
    #[must_use]
    pub fn client_address(&self) -> Option<(&str, u16)> {
        let client = (self.client_host.as_str(), self.client_port);
        (client != (self.peer_host.as_str(), self.peer_port)).then_some(client)
    }

    /// Validates the record, which may come from an untrusted source. Returns the problem, if any.
    #[must_use]
    pub fn flaw(&self) -> Option<&'static str> {
        let hosts = [&self.client_host, &self.peer_host];
        if self.id.0 == 0 {
            Some("node ids start at 1")
        } else if self.version > MEMBER_VERSION_MAX {
            Some("its version is out of range")
        } else if hosts.into_iter().chain(&self.admin).any(|host| !is_host(host)) {
            Some(
                "a host is empty, too long, or contains characters that are invalid in a host name",
            )
        } else if self.client_port == 0 || self.peer_port == 0 {
            Some("a port is 0")
        } else {
            None
        }
    }

    /// Returns `true` if both records have the same peer address.
    #[must_use]
    pub fn has_peer_address_of(&self, other: &Self) -> bool {
        (&self.peer_host, self.peer_port) == (&other.peer_host, other.peer_port)
    }

    /// Returns whether both have the same client and peer addresses.
    #[must_use]
    pub fn has_addresses_of(&self, other: &Self) -> bool {
        self.has_peer_address_of(other)
            && (&self.client_host, self.client_port) == (&other.client_host, other.client_port)
    }

    /// Returns `true` if the records are equal except for their versions.
    #[must_use]
    pub fn says_the_same(&self, other: &Self) -> bool {
        Self { version: other.version, ..self.clone() } == *other
    }
}

/// Formats the record as on the command line: `ID=[CLIENT_HOST:PORT,]PEER_HOST:PORT`. `{:#}` always
/// writes both addresses, which is the only form that nodes of earlier releases parse.
impl fmt::Display for MemberRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, client_host, client_port, peer_host, peer_port, .. } = self;
        if self.client_address().is_none() && !f.alternate() {
            return write!(f, "{id}={peer_host}:{peer_port}");
        }
        write!(f, "{id}={client_host}:{client_port},{peer_host}:{peer_port}")
    }
}

/// Returns `true` if `text` is acceptable as a host, with or without a port. Hosts are written to
/// logs and joined with ports.
fn is_host(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:[]%".contains(c);
    (1..=HOST_BYTES_MAX).contains(&text.len()) && text.chars().all(allowed)
}

/// An error from adding a record to a member table. The table is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberTableError {
    /// The table already has [`MEMBERS_MAX`] members.
    Full,
    /// The record is invalid. See [`MemberRecord::flaw`].
    Flaw(&'static str),
}

/// A member table as sent from one node to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    /// The cluster that the members belong to. `None` if the sender has no cluster yet.
    pub identity: Option<ClusterIdentity>,
    /// One record per node, ordered by id.
    pub records: Vec<MemberRecord>,
}

/// The records of all current and removed members. The table also holds this node's version floor,
/// the known starts and any reason why the node must not serve, which all control whether it talks to the
/// members. Merging changes only the records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberTable {
    records: BTreeMap<NodeId, MemberRecord>,
    floor: Floor,
    fence: Option<Fence>,
    starts: Starts,
}

impl MemberTable {
    /// Returns this node's version floor.
    #[must_use]
    pub fn floor(&self) -> Floor {
        self.floor
    }

    /// Sets this node's version floor. Cores must only be given a floor that has been persisted.
    pub fn set_floor(&mut self, floor: Floor) {
        self.floor = floor;
    }

    /// Returns the reason why this node must not serve, if any.
    #[must_use]
    pub fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// Returns the starts of this node and of its peers.
    #[must_use]
    pub fn starts(&self) -> &Starts {
        &self.starts
    }

    /// Sets the starts. Those of this node must have been persisted.
    pub fn set_starts(&mut self, starts: Starts) {
        self.starts = starts;
    }

    /// Returns all records, ordered by id.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &MemberRecord> {
        self.records.values()
    }

    /// Returns the records of the current members, ordered by id.
    pub fn members(&self) -> impl Iterator<Item = &MemberRecord> {
        self.records().filter(|record| !record.removed)
    }

    /// Returns the record of `id`, even if the node was removed.
    #[must_use]
    pub fn get(&self, id: NodeId) -> Option<&MemberRecord> {
        self.records.get(&id)
    }

    /// Returns `true` if there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns `true` if [`MemberTable::hear`] would change nothing.
    #[must_use]
    pub fn covers(&self, from: NodeId, records: &[MemberRecord]) -> bool {
        let own_word = |record: &MemberRecord| self.own_word(from, record).is_some();
        records.iter().all(|record| !self.is_newer(record) && !own_word(record))
    }

    /// Merges the newer records from the table of node `from`, and the fields that this sender
    /// reports about itself. The records must be valid. Returns the ids whose records changed.
    pub fn hear(&mut self, from: NodeId, records: Vec<MemberRecord>) -> Vec<NodeId> {
        let own_word = records.iter().find_map(|record| self.own_word(from, record));
        let mut changed = self.merge(records);
        if let Some(record) = own_word {
            self.records.insert(from, record);
            changed.push(from);
        }
        changed
    }

    /// Returns the stored record of node `from`, updated with the admin address and data directory
    /// id that the node reports about itself in `record`. Applies only to version 0 records, and
    /// only if those fields differ.
    fn own_word(&self, from: NodeId, record: &MemberRecord) -> Option<MemberRecord> {
        let known = self.get(from).filter(|known| record.id == from && known.version == 0)?;
        let MemberRecord { admin, incarnation, .. } = record.clone();
        let told = MemberRecord { admin, incarnation, ..known.clone() };
        (record.version == 0 && told != *known).then_some(told)
    }

    fn is_newer(&self, record: &MemberRecord) -> bool {
        match self.get(record.id) {
            Some(known) => record.version > 0 && record > known,
            None => true,
        }
    }

    /// Merges the newer records from `records`, which must be valid. Returns the ids whose records
    /// changed.
    pub fn merge(&mut self, records: impl IntoIterator<Item = MemberRecord>) -> Vec<NodeId> {
        let mut newer = Vec::new();
        for record in records {
            if self.is_newer(&record) {
                let id = record.id;
                newer.push((id, self.records.insert(id, record)));
            }
        }
        self.forget_surplus();
        let changed =
            |(id, before): &(NodeId, Option<MemberRecord>)| self.get(*id) != before.as_ref();
        let mut changed: Vec<NodeId> = newer.iter().filter(|n| changed(n)).map(|n| n.0).collect();
        changed.dedup();
        changed
    }

    /// Stores `record` with the next version for its id, and returns the stored record. A record
    /// with unchanged content has no effect.
    ///
    /// # Errors
    ///
    /// Returns a [`MemberTableError`] if the record is invalid or would exceed the member limit.
    pub fn put(&mut self, record: MemberRecord) -> Result<&MemberRecord, MemberTableError> {
        let id = record.id;
        let known = self.get(id);
        let is_member = known.is_some_and(|known| !known.removed);
        if !record.removed && !is_member && self.members().count() >= MEMBERS_MAX {
            return Err(MemberTableError::Full);
        }
        let version = match known {
            Some(known) if known.says_the_same(&record) => known.version,
            Some(known) => known.version + 1,
            None => 1,
        };
        let record = MemberRecord { version, ..record };
        if let Some(flaw) = record.flaw() {
            return Err(MemberTableError::Flaw(flaw));
        }
        self.records.insert(id, record);
        self.forget_surplus();
        self.get(id).ok_or(MemberTableError::Full)
    }

    /// Drops records beyond the size limit, removed members first.
    fn forget_surplus(&mut self) {
        while self.records.len() > MEMBER_RECORDS_MAX {
            let removed = self.records().find(|record| record.removed).map(|record| record.id);
            let last = || self.records.keys().next_back().copied();
            let Some(id) = removed.or_else(last) else { return };
            self.records.remove(&id);
        }
    }
}

mod fence;
mod service;
mod starts;
#[cfg(test)]
mod tests;
mod upgrade;

pub use fence::Fence;
pub(crate) use service::Observed;
pub use service::{Alone, Knowledge, MembershipService, PeerReport, Start, Waiting};
pub(crate) use starts::STARTS_SINCE;
pub use starts::{KnownStart, StartHistory, Starts};
pub use upgrade::Floor;
pub(crate) use upgrade::Greeting;
