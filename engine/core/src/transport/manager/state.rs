//! [`ConnectionManager`]: the connections of a core, and the rules for accepting a peer.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use coracle_base::env::{Env, StreamReader};
use coracle_base::task::cancel::Cancel;
use coracle_base::{CoreId, NodeId, ShardId};
use coracle_shard::machine::layers::LayerMap;
use coracle_wal::{Notifier, sometimes};

use super::warnings::Warnings;
use crate::identity::{self, ClusterIdentity, Comparison};
use crate::limits::{
    REFUSALS_REMEMBERED_MAX, ROUND_TRIPS_MIN, ROUND_TRIPS_WANTED, SILENCE_TIMEOUTS,
};
use crate::transport::connection::{self, Endpoint, PeerConnection, PeerCore};
use crate::transport::handshake::DialError;
use crate::transport::members::{Floor, Greeting, Observed};
use crate::transport::snapshot_dial::{self, ConnectError};
use crate::transport::wire::{
    EncodeError, Fingerprint, Hello, HelloReply, OutBuf, Property, RefuseReason, VERSION,
    VERSION_MIN, WireError,
};

/// State shared by all connection tasks of a core.
pub(crate) struct ConnectionManager {
    pub(super) endpoint: Endpoint,
    /// Set when the core begins to shut down.
    stop: Cancel,
    /// This core's HELLO, except for the cluster identity, which may still change.
    pub(super) own: Hello,
    /// The properties of the application that peers must not contradict.
    pub(super) properties: Vec<Property>,
    /// The layers of this core's fixed shards.
    pub(super) fixed_layers: LayerMap,
    pub(super) connections: RefCell<BTreeMap<PeerCore, Rc<PeerConnection>>>,
    /// All members except this node.
    pub(super) peers: RefCell<BTreeMap<NodeId, Rc<Peer>>>,
    /// Removed members, and when to close their connections. The delay lets them learn of their
    /// removal over those connections.
    pub(super) leaving: RefCell<BTreeMap<NodeId, Duration>>,
    /// Rejections that were already logged. A rejected node keeps retrying, but is logged only
    /// once.
    pub(super) refused: RefCell<BTreeSet<String>>,
    pub(super) warnings: Warnings,
    pub(super) handshakes: Cell<usize>,
    silence_max: Duration,
    /// Set when the core stops communicating with peers.
    pub(super) closing: Cancel,
}

/// Per-member state shared by the tasks that dial the member.
#[derive(Default)]
pub(super) struct Peer {
    /// Notified when dialing may succeed: the member contacted this node, or the member's address
    /// or this node's cluster identity changed.
    pub(super) dial: Notifier,
    /// Notified when this core may need to introduce itself (exchange HELLO) again: a connection to
    /// the member ended, or the member's address or this node's cluster identity changed. An
    /// introduction from the member does not trigger it, because two nodes without a cluster would
    /// then answer each other forever.
    pub(super) meet: Notifier,
    /// Set when the member is removed, which ends the tasks that dial it.
    pub(super) gone: Cell<bool>,
    /// Whether the member has reported the same cluster identity.
    pub(super) agrees: Cell<bool>,
    acceptance: Cell<Acceptance>,
}

impl ConnectionManager {
    pub(crate) fn new(
        endpoint: Endpoint,
        stop: Cancel,
        own: Hello,
        properties: Vec<Property>,
        fixed_layers: LayerMap,
        silence_max: Duration,
    ) -> Rc<Self> {
        let members: Vec<NodeId> =
            endpoint.cluster.view.borrow().members.iter().map(|m| m.id).collect();
        let others = members.into_iter().filter(|id| *id != own.node);
        let peers = others.map(|id| (id, Rc::default())).collect();
        Rc::new(Self {
            endpoint,
            stop,
            own,
            properties,
            fixed_layers,
            connections: RefCell::default(),
            peers: RefCell::new(peers),
            leaving: RefCell::default(),
            refused: RefCell::default(),
            warnings: Warnings::default(),
            handshakes: Cell::new(0),
            silence_max,
            closing: Cancel::default(),
        })
    }

    /// Returns this core's current HELLO.
    pub(super) fn hello(&self) -> Hello {
        Hello { identity: self.endpoint.cluster.identity.get(), ..self.own.clone() }
    }

    /// Announces a changed cluster identity to all members.
    pub(crate) fn identity_changed(&self) {
        self.refused.borrow_mut().clear();
        for peer in self.peers.borrow().values() {
            peer.agrees.set(false);
            peer.dial.notify();
            peer.meet.notify();
        }
    }

    /// Closes the connections of removed members. Called on every tick.
    pub(crate) fn close_removed(&self, now: Duration) {
        self.leaving.borrow_mut().retain(|id, close_at| {
            if now < *close_at {
                return true;
            }
            let connections = self.connections.borrow();
            connections
                .values()
                .filter(|connection| connection.peer.node == *id)
                .for_each(|connection| connection.close());
            false
        });
    }

    /// Returns `true` if no rejection with this text has been logged recently.
    pub(super) fn is_new_refusal(&self, text: &str) -> bool {
        let mut refused = self.refused.borrow_mut();
        if refused.len() >= REFUSALS_REMEMBERED_MAX {
            refused.clear();
        }
        refused.insert(text.to_owned())
    }

    /// Closes all connections and prevents new ones.
    pub(crate) fn close(&self) {
        self.closing.cancel();
        self.connections.borrow().values().for_each(|connection| connection.close());
    }

    /// Returns the reason to reject `hello`, if any.
    pub(super) fn refusal(
        &self,
        hello: &Hello,
        purpose: Purpose,
        now: Duration,
    ) -> Option<(RefuseReason, String)> {
        let ours = &self.own;
        if self.closing.is_cancelled() {
            sometimes!(peer_refused_stopping);
            let text = "this core is no longer serving: it is stopping, or its log has failed";
            return Some((RefuseReason::Busy, text.to_owned()));
        }
        if let Some(text) = self.still_starting() {
            return Some((RefuseReason::Busy, text));
        }
        if hello.cluster_id != ours.cluster_id {
            let text = format!(
                "this is cluster '{}', not '{}'; check --cluster-id on both nodes",
                ours.cluster_id, hello.cluster_id
            );
            return Some((RefuseReason::Cluster, text));
        }
        if hello.shards != ours.shards {
            let text = format!(
                "this cluster has {} shards, not {}; --shards must be the same on all nodes",
                ours.shards, hello.shards
            );
            return Some((RefuseReason::Shards, text));
        }
        if hello.node == ours.node {
            let text =
                format!("node id {} is this node's id; every node needs a unique id", ours.node);
            return Some((RefuseReason::UnknownNode, text));
        }
        let refused = self.outdated(hello).or_else(|| self.other_cluster(hello, purpose));
        if refused.is_some() {
            return refused;
        }
        // A node without a cluster does not know the members yet, so it accepts an unknown peer
        // that has a cluster and can supply them.
        let may_teach = self.endpoint.cluster.identity.get().is_none() && hello.identity.is_some();
        if !may_teach && !self.peers.borrow().contains_key(&hello.node) {
            return Some(self.stranger(hello.node));
        }
        let old_copy = || self.old_copy(hello).map(|text| (RefuseReason::OldCopy, text));
        self.duplicate(hello, now).or_else(old_copy)
    }

    /// Returns an error message if the peer lacks a start that this node has seen.
    pub(super) fn old_copy(&self, hello: &Hello) -> Option<String> {
        let table = self.endpoint.cluster.member_table.borrow();
        table.starts().is_old_copy(hello.node, &hello.starts).then(|| {
            format!(
                "node {} runs on an old copy of its data directory, which lacks a start that node {} \
                 has seen; start it with its current directory, or with an empty one",
                hello.node, self.own.node
            )
        })
    }

    /// Compares cluster identities with a node that has the same cluster name, and returns the
    /// reason to reject it, if any.
    fn other_cluster(&self, hello: &Hello, purpose: Purpose) -> Option<(RefuseReason, String)> {
        let ours = self.endpoint.cluster.identity.get();
        match identity::compare(ours, hello.identity) {
            Comparison::Same => None,
            Comparison::Foreign => {
                sometimes!(foreign_cluster_refused);
                Some((RefuseReason::Cluster, foreign_text(&self.own, ours, hello)))
            }
            Comparison::Unsettled if purpose == Purpose::Introduction => None,
            Comparison::Unsettled => {
                let text = format!(
                    "nodes {} and {} do not know yet that they belong to the same cluster",
                    self.own.node, hello.node
                );
                Some((RefuseReason::Busy, text))
            }
        }
    }

    /// Returns a rejection if the program of `node` would give the shards' data another meaning.
    pub(super) fn other_application(
        &self,
        node: NodeId,
        theirs: &Fingerprint,
    ) -> Option<(RefuseReason, String)> {
        let (own, (name, value)) = (self.own.node, theirs.conflict(&self.properties)?);
        let text = format!(
            "nodes {own} and {node} have different kinds of shards; start the one that is new with \
             the cluster's application and an empty data directory. Only node {own} has {name} {value}"
        );
        Some((RefuseReason::Cluster, text))
    }

    /// Returns the rejection for a node that is not a member.
    fn stranger(&self, node: NodeId) -> (RefuseReason, String) {
        if self
            .endpoint
            .cluster
            .member_table
            .borrow()
            .get(node)
            .is_some_and(|record| record.removed)
        {
            let text = format!("node {node} was removed from the cluster; it may be added again");
            return (RefuseReason::Removed, text);
        }
        let text = format!(
            "node {node} is not a member of the cluster; add it, or check --id and --member on \
             both nodes"
        );
        (RefuseReason::UnknownNode, text)
    }

    /// Returns a rejection if a member's certificate is not valid for its registered host.
    pub(super) fn impostor(
        &self,
        node: NodeId,
        reader: &impl StreamReader,
    ) -> Option<(RefuseReason, String)> {
        let host = self.endpoint.cluster.member_table.borrow().get(node)?.peer_host.clone();
        let text = format!(
            "the certificate of node {node} is not valid for the host {host}; if the node has moved, \
             give its new addresses to coraclectl add"
        );
        (!reader.peer_may_be(&host)).then_some((RefuseReason::Cluster, text))
    }

    /// Returns a rejection if another live process is connected with the same node id.
    fn duplicate(&self, hello: &Hello, now: Duration) -> Option<(RefuseReason, String)> {
        let connections = self.connections.borrow();
        let live = connections.values().find(|connection| {
            connection.peer.node == hello.node
                && connection.instance != hello.instance
                && !connection.is_closed()
                && now.saturating_sub(connection.heard_at.get()) < self.silence_max / 2
        })?;
        sometimes!(duplicate_node_refused);
        let text = format!(
            "node id {} is in use by another running process (connected as {}); every process \
             needs a unique id",
            hello.node, live.peer
        );
        Some((RefuseReason::DuplicateNode, text))
    }

    /// Returns an error message if the handshake reply comes from a different cluster.
    pub(super) fn foreign_answer(&self, theirs: &Hello) -> Option<String> {
        let ours = self.endpoint.cluster.identity.get();
        let foreign = identity::compare(ours, theirs.identity) == Comparison::Foreign;
        foreign.then(|| foreign_text(&self.own, ours, theirs))
    }

    /// Records a member's core count, protocol version, cluster identity and start from its HELLO.
    pub(super) fn note_member(&self, hello: &Hello, purpose: Purpose) {
        let mut view = self.endpoint.cluster.view.borrow_mut();
        if let Some(member) = view.members.iter_mut().find(|member| member.id == hello.node) {
            (member.cores, member.protocol) = (Some(hello.cores), Some(hello.protocol));
        }
        drop(view);
        self.endpoint.cluster.publish_floor(); // it may have been raised during the handshake
        let ours = self.endpoint.cluster.identity.get();
        let same = identity::compare(ours, hello.identity) == Comparison::Same;
        if let Some(peer) = self.peers.borrow().get(&hello.node) {
            // Keep repeating the handshake until all members have committed the same version as
            // this node.
            let floor = self.endpoint.cluster.floor();
            peer.agrees.set(same && floor.complete() == floor.committed());
        }
        self.endpoint.cluster.hear_identity(hello);
        let table = self.endpoint.cluster.member_table.borrow();
        // A copy that has only introduced itself has promised nothing, and must not displace its original.
        let takes_part = same && purpose == Purpose::PeerConnection;
        if takes_part && !table.starts().covers(hello.node, &hello.starts) {
            self.endpoint.cluster.report(hello.node, Observed::Started(hello.starts.clone()));
        }
    }

    /// Returns `true` if there is a connection to any core of `node`.
    pub(super) fn has_link(&self, node: NodeId) -> bool {
        self.connections.borrow().keys().any(|peer| peer.node == node)
    }

    pub(crate) fn address(&self, member: NodeId, core: CoreId) -> Option<String> {
        self.endpoint.cluster.address(member, core)
    }

    /// Opens a snapshot connection to the core that hosts `shard` on `node`.
    pub(crate) async fn connect_for_snapshots<E: Env>(
        &self,
        env: &E,
        node: NodeId,
        shard: ShardId,
    ) -> Result<snapshot_dial::Greeted<E>, ConnectError> {
        let core = self.endpoint.cluster.view.borrow().core_of(node, shard);
        let known = core.and_then(|core| Some((core, self.address(node, core)?)));
        let Some((core, address)) = known else {
            let reason = format!("node {node} is not known yet");
            return Err(ConnectError::Refused(reason));
        };
        // The snapshot was offered by a leader that is already connected, so reuse that
        // connection's protocol version.
        let connection = self.connections.borrow().get(&PeerCore { node, core }).cloned();
        let version = connection.map_or(VERSION, |connection| connection.protocol);
        snapshot_dial::connect(env, &address, (&self.hello(), version), (node, core)).await
    }

    /// Warns once per address if the round-trip time is too long for the election timeout.
    pub(super) fn judge_distance(&self, address: &str, round_trip: Duration) {
        let election_timeout = self.silence_max / SILENCE_TIMEOUTS;
        let is_far = round_trip * ROUND_TRIPS_MIN > election_timeout;
        if is_far && self.is_new_refusal(&format!("{address} is far away")) {
            coracle_wal::log_warn!(
                "{address} answers after {} ms, and the election timeout is {} ms: elections may never end. Set \
                 election_timeout_ms to {} or more on all nodes",
                round_trip.as_millis(),
                election_timeout.as_millis(),
                (round_trip * ROUND_TRIPS_WANTED).as_millis()
            );
        }
    }

    /// Registers `connection` for its peer core and closes any previous one.
    fn admit(&self, connection: &Rc<PeerConnection>) {
        if let Some(old) = self.connections.borrow_mut().insert(connection.peer, connection.clone())
        {
            old.close();
        }
    }

    fn forget(&self, connection: &Rc<PeerConnection>) {
        let mut connections = self.connections.borrow_mut();
        if connections.get(&connection.peer).is_some_and(|known| Rc::ptr_eq(known, connection)) {
            connections.remove(&connection.peer);
            drop(connections);
            if let Some(peer) = self.peers.borrow().get(&connection.peer.node) {
                peer.meet.notify();
            }
        }
    }

    pub(super) async fn run_link<E: Env>(
        &self,
        env: &E,
        hello: &Hello,
        stream: (E::Reader, E::Writer),
        received: BytesMut,
    ) {
        let peer = PeerCore { node: hello.node, core: hello.core };
        let out_bytes_max = self.endpoint.limits.link_buffer_bytes_max;
        let spoken = (hello.instance, hello.protocol);
        let connection =
            Rc::new(PeerConnection::new(peer, spoken, (env.now(), env.random()), out_bytes_max));
        if hello.protocol < self.version_min() {
            return; // the floor was raised during the handshake
        }
        self.admit(&connection);
        tracing::info!(%peer, "peer connected");
        connection::run(env.clone(), self.endpoint.clone(), connection.clone(), stream, received)
            .await;
        self.forget(&connection);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.closing.is_cancelled() || self.stop.is_cancelled()
    }
}

/// The purpose of a connection, as given by its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    PeerConnection,
    Introduction,
    Snapshots,
}

impl Purpose {
    pub(super) fn push_reply(
        self,
        out: &mut OutBuf,
        reply: &HelloReply,
    ) -> Result<(), EncodeError> {
        match self {
            Self::PeerConnection | Self::Introduction => out.push_hello_reply(reply),
            Self::Snapshots => out.push_snapshot_hello_reply(reply),
        }
    }
}

/// Returns the error message for two nodes whose clusters were founded separately.
fn foreign_text(own: &Hello, ours: Option<ClusterIdentity>, theirs: &Hello) -> String {
    let text = |identity: Option<ClusterIdentity>| {
        identity.map_or_else(|| "none".to_owned(), |known| known.uuid.to_string())
    };
    format!(
        "node {} belongs to cluster {}, node {} to cluster {}: both are called '{}', but they were \
         founded apart, and their data never mix. Check the addresses (--member, --join); to move \
         a node to another cluster, start it with an empty data directory",
        own.node,
        text(ours),
        theirs.node,
        text(theirs.identity),
        own.cluster_id
    )
}

/// How a member has responded to this core's handshakes since the core started.
#[derive(Clone, Copy, Default)]
enum Acceptance {
    #[default]
    Unknown,
    /// The member has not accepted this core, and has reported another process with this node id
    /// since this time.
    DuplicateSince(Duration),
    Accepted,
}

/// Collects evidence from failed handshakes that this node's data directory must not be used. The
/// membership service makes the decision.
impl ConnectionManager {
    /// Records that `member` has accepted a handshake.
    pub(super) fn note_acceptance(&self, member: NodeId) {
        if let Some(peer) = self.peers.borrow().get(&member)
            && !matches!(peer.acceptance.replace(Acceptance::Accepted), Acceptance::Accepted)
        {
            self.endpoint.cluster.report(member, Observed::Accepted);
        }
    }

    /// Handles a failed handshake with `member`.
    pub(super) fn note_refusal(&self, member: NodeId, error: &DialError, now: Duration) {
        let DialError::Refused { reason, .. } = error else { return };
        let Some(peer) = self.peers.borrow().get(&member).cloned() else { return };
        match (reason, peer.acceptance.get()) {
            // The member may have lost its disk and founded a new cluster. Repeat the introductory
            // handshake, which sends it the member table that proves its mistake.
            (RefuseReason::Cluster, _) if peer.agrees.replace(false) => peer.meet.notify(),
            (RefuseReason::OldCopy, _) => self.endpoint.cluster.report(member, Observed::Outdated),
            (RefuseReason::DuplicateNode, Acceptance::Unknown) => {
                peer.acceptance.set(Acceptance::DuplicateSince(now));
            }
            // Peers consider a dead process live for at most half of `silence_max`, so the other
            // process with this node id must really be running.
            (RefuseReason::DuplicateNode, Acceptance::DuplicateSince(since))
                if now.saturating_sub(since) >= self.silence_max =>
            {
                self.endpoint.cluster.report(member, Observed::Duplicate);
            }
            _ => {}
        }
    }
}

/// Rejects peers whose protocol is too old for the version floor of `members/upgrade.rs`.
impl ConnectionManager {
    /// Returns the oldest protocol version that this node accepts.
    pub(super) fn version_min(&self) -> u8 {
        self.endpoint.cluster.floor().committed()
    }

    /// Closes connections to peers that are now too old, and repeats the handshake with all members
    /// to announce the new floor.
    pub(crate) fn floor_changed(&self) {
        let version_min = self.version_min();
        for connection in self.connections.borrow().values() {
            if connection.protocol < version_min {
                connection.close();
            }
        }
        self.identity_changed();
    }

    /// Returns the reason to put off a handshake, if this node's start may still be refused.
    pub(super) fn still_starting(&self) -> Option<String> {
        let defers = self.endpoint.cluster.defers_handshakes();
        defers.then(|| format!("node {} is still starting", self.own.node))
    }

    /// Returns a rejection if the peer's protocol version is older than this node accepts.
    fn outdated(&self, hello: &Hello) -> Option<(RefuseReason, String)> {
        let version_min = self.version_min();
        (hello.protocol < version_min).then(|| {
            let text = format!(
                "node {} runs an older version of Coracle (protocol {}), and this cluster has been upgraded to \
                 protocol {version_min}; upgrade that node",
                hello.node, hello.protocol
            );
            (RefuseReason::Version, text)
        })
    }

    /// Returns the reason to reject a greeting in a `protocol` that this release cannot read.
    pub(super) fn explain_unsupported(&self, protocol: u8) -> String {
        let version_min = self.version_min();
        if version_min == VERSION_MIN {
            return WireError::Outdated(protocol).to_string();
        }
        format!(
            "the peer runs an older version of Coracle, and this cluster has been upgraded to protocol \
             {version_min}; upgrade that node"
        )
    }

    /// Adds advice to upgrade the peer if it rejected this node's protocol version and this node
    /// can no longer fall back to an older one.
    pub(super) fn explain_refusal(&self, reason: RefuseReason, text: String) -> String {
        let version_min = self.version_min();
        if reason != RefuseReason::Version {
            return text;
        }
        format!(
            "it runs an older version of Coracle, and this cluster has been upgraded to protocol {version_min}; \
             upgrade that node ({text})"
        )
    }

    /// Reports a peer's version floor to the membership service. Returns the reason to defer the
    /// connection if the peer may send entries that this node must not store yet.
    pub(super) fn note_floor(
        &self,
        hello: &Hello,
        floor: Floor,
        purpose: Purpose,
    ) -> Option<String> {
        let cluster = &self.endpoint.cluster;
        let own = cluster.floor();
        // Only handshakes between the two nodes' cores 0 are reported. Core 0 repeats its handshake
        // with every member after each floor change, so the other cores add nothing.
        let is_first = self.own.core == CoreId(0) && hello.core == CoreId(0);
        if own != Floor::NEWEST && is_first && purpose != Purpose::Snapshots {
            let uuid = hello.identity.map(|identity| identity.uuid);
            let greeting = Greeting { cluster: uuid, protocol: hello.protocol, floor };
            cluster.report(hello.node, Observed::Greeting(greeting));
        }
        let is_behind = own.committed() < floor.complete();
        (is_behind && purpose == Purpose::PeerConnection && cluster.has_membership_service())
            .then(|| format!("node {} has not stored the new data format yet", self.own.node))
    }
}
