//! Discovery and validation between the cores of different nodes: handshakes, dialing and
//! accepting.
//!
//! Core *i* of a node listens on its peer port + *i*. Of two nodes, the one with the lower id
//! dials. Each of its cores dials the other node's cores with which it shares shards. That requires
//! the other node's core count, so every core first **introduces** itself to core 0 of every other
//! member, using a short-lived connection that only exchanges HELLO. An introduction from a member
//! that this node dials also signals that the member is back, which ends the reconnect backoff.
//!
//! HELLO carries the cluster name and identity, the node, the core, the core count, the shard count
//! and a process identifier (`instance`), in the newest protocol version that both sides support. A
//! mismatch is rejected with a reason that both sides log:
//!
//! | condition | reason for rejection |
//! |---|---|
//! | different cluster name, identity or shard count | it is a different cluster |
//! | a regular connection while either node has no cluster yet, or the two have not agreed on its identity | temporary |
//! | an older protocol version, once all members are known to support a newer one | it would misapply new entries |
//! | a connection from a node that may write new kinds of entries, while this node can still be downgraded | temporary |
//! | any connection during an upgrade, until this node's start has succeeded | temporary |
//! | a node id that is not a member, or is this node's own | it has not been added yet, or the configurations differ |
//! | a removed member | it is no longer a member |
//! | any connection while the core is stopping or after its log has failed | the core no longer participates |
//! | another live process with the same node id | each node id may be used by only one process |
//!
//! **Membership changes** at runtime: [`ConnectionManager::take_members`] is called for each change
//! of the member table. The core introduces itself to new members and immediately dials members at
//! their new addresses. Removed members are no longer dialed or accepted, and their connections are
//! closed. A node that has only one address also [joins](joining) through an introduction, because
//! the reply to every introduction is followed by the member table.
//!
//! **Blank nodes** have no cluster identity and may have only part of the member list. Core 0
//! therefore introduces itself to every member that it has no connection to, even if that member is
//! the dialing side, so that a node that lost its disk learns its identity from the others. A node
//! without a cluster exchanges only introductions, which carry the member tables that it needs
//! (`engine/src/transport/members/service.rs`).
//!
//! A connection for **snapshots** starts with its own handshake, `SnapshotHello`, which has the
//! same content and is validated the same way. The connection is then passed to the
//! [`SnapshotService`].
mod dialling;
mod fencing;
mod joining;
mod upgrade;
mod warnings;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use coracle_wal::Notifier;
use futures_util::future::{join, select};

use crate::env::{Env, Listener, StreamReader, StreamWriter};
use crate::identity::{self, ClusterIdentity, Comparison, IDENTITY_SINCE};
use crate::limits::{
    CONNECT_TIMEOUT, DIAL_PAUSE_MAX, GOODBYE_TIME, MEMBERS_BYTES_MAX, REFUSALS_REMEMBERED_MAX,
    ROUND_TRIPS_MIN, ROUND_TRIPS_WANTED, SILENCE_TIMEOUTS,
};
use crate::task::cancel::Cancel;
use crate::transport::connection::{self, Endpoint, PeerConnection, PeerCore};
use crate::transport::handshake::{DialError, read_frame, read_frame_within, read_greeting, write};
use crate::transport::manager::fencing::Acceptance;
use crate::transport::manager::warnings::{Cause, Warnings};
use crate::transport::snapshot_dial::{self, ConnectError};
use crate::transport::wire::{
    EncodeError, Frame, HEADER_BYTES, Hello, HelloReply, MemberList, OutBuf, RefuseReason, VERSION,
    WireError,
};
use crate::{CoreId, NodeId, ShardId};

/// Serves snapshots to peers on request.
pub(crate) trait ServeSnapshots<E: Env>: 'static {
    /// Serves requests until the connection ends. `peer` is the peer's name and protocol version.
    /// `received` holds bytes that arrived with the handshake.
    fn serve(
        self: Rc<Self>,
        env: E,
        stream: (E::Reader, E::Writer),
        received: BytesMut,
        peer: (String, u8),
    ) -> impl Future<Output = ()>;
}

/// Serves remote clients, which share the port with peers.
pub(crate) trait ServeClients<E: Env>: 'static {
    /// Serves one connection until it ends. `received` holds its first bytes.
    fn serve(
        &self,
        env: E,
        stream: (E::Reader, E::Writer),
        received: BytesMut,
    ) -> impl Future<Output = ()>;
}

/// State shared by all connection tasks of a core.
pub(crate) struct ConnectionManager {
    endpoint: Endpoint,
    /// Set when the core begins to shut down.
    stop: Cancel,
    /// This core's HELLO, except for the cluster identity, which may still change.
    own: Hello,
    connections: RefCell<BTreeMap<PeerCore, Rc<PeerConnection>>>,
    /// All members except this node.
    peers: RefCell<BTreeMap<NodeId, Rc<Peer>>>,
    /// Removed members, and when to close their connections. The delay lets them learn of their
    /// removal over those connections.
    leaving: RefCell<BTreeMap<NodeId, Duration>>,
    /// Rejections that were already logged. A rejected node keeps retrying, but is logged only
    /// once.
    refused: RefCell<BTreeSet<String>>,
    warnings: Warnings,
    handshakes: Cell<usize>,
    silence_max: Duration,
    /// Set when the core stops communicating with peers.
    closing: Cancel,
}

/// Per-member state shared by the tasks that dial the member.
#[derive(Default)]
struct Peer {
    /// Notified when dialing may succeed: the member contacted this node, or the member's address
    /// or this node's cluster identity changed.
    dial: Notifier,
    /// Notified when this core may need to introduce itself (exchange HELLO) again: a connection to
    /// the member ended, or the member's address or this node's cluster identity changed. An
    /// introduction from the member does not trigger it, because two nodes without a cluster would
    /// then answer each other forever.
    meet: Notifier,
    /// Set when the member is removed, which ends the tasks that dial it.
    gone: Cell<bool>,
    /// Whether the member has reported the same cluster identity, or uses a protocol version
    /// without identities.
    agrees: Cell<bool>,
    acceptance: Cell<Acceptance>,
}

impl ConnectionManager {
    pub(crate) fn new(
        endpoint: Endpoint,
        stop: Cancel,
        own: Hello,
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

    /// Starts the tasks that dial, introduce and accept. If `snapshots` is `None`, snapshot
    /// connections are rejected as busy.
    pub(crate) fn start<E: Env>(
        self: &Rc<Self>,
        env: &E,
        listener: E::Listener,
        snapshots: Option<Rc<impl ServeSnapshots<E>>>,
        clients: Rc<impl ServeClients<E>>,
    ) {
        env.spawn(accept_all(env.clone(), self.clone(), listener, snapshots, clients));
        for (member, peer) in self.peers.borrow().iter() {
            env.spawn(dialling::introduce(env.clone(), self.clone(), *member, peer.clone()));
        }
    }

    /// Returns this core's current HELLO.
    fn hello(&self) -> Hello {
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

    /// Starts requesting the member table from the join address `address`.
    pub(crate) fn join<E: Env>(self: &Rc<Self>, env: &E, address: String) {
        env.spawn(joining::join(env.clone(), self.clone(), address));
    }

    /// Applies a membership change in the view. `moved` lists the members whose addresses changed.
    pub(crate) fn take_members<E: Env>(self: &Rc<Self>, env: &E, moved: &[NodeId]) {
        self.refused.borrow_mut().clear();
        let view = self.endpoint.cluster.view.borrow();
        let mut peers = self.peers.borrow_mut();
        let mut leaving = self.leaving.borrow_mut();
        peers.retain(|id, peer| {
            let stays = view.member(*id).is_some();
            if !stays {
                peer.gone.set(true);
                leaving.insert(*id, env.now() + GOODBYE_TIME);
            }
            if !stays || moved.contains(id) {
                peer.dial.notify();
                peer.meet.notify();
            }
            stays
        });
        for member in view.members.iter().filter(|member| member.id != self.own.node) {
            leaving.remove(&member.id);
            peers.entry(member.id).or_insert_with(|| {
                let peer = Rc::new(Peer::default());
                env.spawn(dialling::introduce(env.clone(), self.clone(), member.id, peer.clone()));
                peer
            });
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
    fn is_new_refusal(&self, text: &str) -> bool {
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
    fn refusal(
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
        let may_teach = self.endpoint.cluster.identity.get().is_none()
            && (hello.identity.is_some() || hello.protocol < IDENTITY_SINCE);
        if !may_teach && !self.peers.borrow().contains_key(&hello.node) {
            return Some(self.stranger(hello.node));
        }
        self.duplicate(hello, now)
    }

    /// Compares cluster identities with a node that has the same cluster name, and returns the
    /// reason to reject it, if any.
    fn other_cluster(&self, hello: &Hello, purpose: Purpose) -> Option<(RefuseReason, String)> {
        let ours = self.endpoint.cluster.identity.get();
        if hello.protocol < IDENTITY_SINCE {
            let uuid = ours.filter(|ours| ours.settled)?.uuid;
            let text = format!(
                "node {} can't tell whether it belongs to this cluster ({uuid}): it runs an older \
                 version of Coracle than all members; upgrade it",
                hello.node
            );
            return Some((RefuseReason::Version, text));
        }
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
    fn impostor(&self, node: NodeId, reader: &impl StreamReader) -> Option<(RefuseReason, String)> {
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
    fn foreign_answer(&self, theirs: &Hello) -> Option<String> {
        let ours = self.endpoint.cluster.identity.get();
        let foreign = identity::compare(ours, theirs.identity) == Comparison::Foreign;
        foreign.then(|| foreign_text(&self.own, ours, theirs))
    }

    /// Records a member's core count, protocol version and cluster identity from its HELLO.
    fn note_member(&self, hello: &Hello) {
        let mut view = self.endpoint.cluster.view.borrow_mut();
        if let Some(member) = view.members.iter_mut().find(|member| member.id == hello.node) {
            (member.cores, member.protocol) = (Some(hello.cores), Some(hello.protocol));
        }
        drop(view);
        self.endpoint.cluster.publish_floor(); // it may have been raised during the handshake
        let ours = self.endpoint.cluster.identity.get();
        let same = identity::compare(ours, hello.identity) == Comparison::Same;
        let agrees = same || hello.protocol < IDENTITY_SINCE && ours.is_some();
        if let Some(peer) = self.peers.borrow().get(&hello.node) {
            // Keep repeating the handshake until all members have committed the same version as
            // this node.
            let floor = self.endpoint.cluster.floor();
            peer.agrees.set(agrees && floor.complete() == floor.committed());
        }
        self.endpoint.cluster.hear_identity(hello);
    }

    /// Returns `true` if there is a connection to any core of `node`.
    fn has_link(&self, node: NodeId) -> bool {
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
    fn judge_distance(&self, address: &str, round_trip: Duration) {
        let election_timeout = self.silence_max / SILENCE_TIMEOUTS;
        let is_far = round_trip * ROUND_TRIPS_MIN > election_timeout;
        if is_far && self.is_new_refusal(&format!("{address} is far away")) {
            tracing::warn!(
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

    async fn run_link<E: Env>(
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

    fn is_stopping(&self) -> bool {
        self.closing.is_cancelled() || self.stop.is_cancelled()
    }
}

type Greeted<E> = (Hello, <E as Env>::Reader, <E as Env>::Writer, BytesMut);

/// Connects to a core of a member, sends HELLO and validates the reply.
async fn say_hello<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    member: NodeId,
    core: CoreId,
    purpose: Purpose,
) -> Result<Greeted<E>, DialError> {
    let address = manager.address(member, core).ok_or(DialError::Closed)?;
    let greeted = exchange_hellos(env, manager, &address, purpose).await;
    let greeted = greeted.inspect_err(|error| manager.note_refusal(member, error, env.now()))?;
    let theirs = &greeted.0;
    if theirs.node != member || theirs.core != core {
        let text = format!("{address} is node {} core {}", theirs.node, theirs.core);
        return Err(DialError::Refused { peer: address, reason: RefuseReason::WrongCore, text });
    }
    manager.note_member(theirs);
    Ok(greeted)
}

/// Connects to the core at `address` and completes the handshake. Falls back to older protocol
/// versions until the peer accepts one.
async fn exchange_hellos<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    address: &str,
    purpose: Purpose,
) -> Result<Greeted<E>, DialError> {
    if let Some(text) = manager.still_starting() {
        return Err(DialError::Busy(text));
    }
    let mut version = VERSION;
    loop {
        match exchange_in(env, manager, address, purpose, version).await {
            Err(DialError::Refused { reason: RefuseReason::Version, .. })
                if version > manager.version_min() =>
            {
                version -= 1;
            }
            result => return result,
        }
    }
}

async fn exchange_in<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    address: &str,
    purpose: Purpose,
    version: u8,
) -> Result<Greeted<E>, DialError> {
    let (mut reader, mut writer) = env.connect(address, CONNECT_TIMEOUT).await?;
    let began = env.now();
    let table = manager.endpoint.cluster.member_table.borrow().clone();
    let ours = manager.hello();
    let greeting = |out: &mut OutBuf| {
        out.set_floor(table.floor());
        match purpose {
            // Include the member table: the peer may have an outdated address for this node and be
            // unable to dial it.
            Purpose::Introduction if !table.is_empty() => {
                out.push_introduction(&ours)?;
                out.push_members(ours.identity, table.records())
            }
            Purpose::Introduction => out.push_introduction(&ours),
            Purpose::PeerConnection => out.push_hello(&ours),
            Purpose::Snapshots => out.push_snapshot_hello(&ours),
        }
    };
    // Read while writing. A member table may exceed the socket buffers, so two sides that only
    // write would deadlock.
    let writing = write(env, &mut writer, version, greeting);
    let (written, read) = join(writing, read_frame(env, &mut reader)).await;
    let (frame, received, floor) = match (read, written) {
        (Err(_), Err(error)) => return Err(error.into()),
        (read, _) => read?,
    };
    manager.judge_distance(address, env.now().saturating_sub(began));
    match frame {
        Frame::HelloReply(HelloReply::Accepted(theirs)) => match manager.foreign_answer(&theirs) {
            Some(text) => {
                let (peer, reason) = (address.to_owned(), RefuseReason::Cluster);
                Err(DialError::Refused { peer, reason, text })
            }
            None => {
                manager.note_acceptance(theirs.node);
                match manager.note_floor(&theirs, floor, purpose) {
                    Some(text) => Err(DialError::Busy(text)),
                    None => Ok((theirs, reader, writer, received)),
                }
            }
        },
        Frame::HelloReply(HelloReply::Refused { reason: RefuseReason::Busy, text }) => {
            Err(DialError::Busy(text))
        }
        Frame::HelloReply(HelloReply::Refused { reason, text }) => {
            let text = manager.explain_refusal(reason, text);
            Err(DialError::Refused { peer: address.to_owned(), reason, text })
        }
        other => Err(DialError::BadFrame(format!("{other:?}"))),
    }
}

/// Accepts connections while the core runs.
async fn accept_all<E: Env>(
    env: E,
    manager: Rc<ConnectionManager>,
    listener: E::Listener,
    snapshots: Option<Rc<impl ServeSnapshots<E>>>,
    clients: Rc<impl ServeClients<E>>,
) {
    loop {
        match listener.accept().await {
            Ok((reader, writer, from))
                if manager.handshakes.get() < manager.endpoint.limits.handshakes_max =>
            {
                manager.handshakes.set(manager.handshakes.get() + 1);
                let (snapshots, clients) = (snapshots.clone(), clients.clone());
                env.spawn(greet(
                    env.clone(),
                    manager.clone(),
                    snapshots,
                    clients,
                    (reader, writer),
                    from,
                ));
            }
            Ok((_, _, from)) => {
                sometimes!(handshakes_full);
                let why = "too many handshakes are in progress";
                manager.warnings.closed(Cause::Crowded, env.now(), &from, why);
            }
            Err(error) => {
                tracing::warn!("cannot accept peer connections: {error}");
                env.sleep(DIAL_PAUSE_MAX).await;
            }
        }
    }
}

/// The purpose of a connection, as given by its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    PeerConnection,
    Introduction,
    Snapshots,
}

impl Purpose {
    fn push_reply(self, out: &mut OutBuf, reply: &HelloReply) -> Result<(), EncodeError> {
        match self {
            Self::PeerConnection | Self::Introduction => out.push_hello_reply(reply),
            Self::Snapshots => out.push_snapshot_hello_reply(reply),
        }
    }
}

/// Sends a rejection with the reason and closes the connection.
async fn refuse<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    writer: &mut E::Writer,
    from: &str,
    (purpose, version): (Purpose, u8),
    (reason, text): (RefuseReason, String),
) {
    if manager.is_new_refusal(&text) {
        match reason {
            // A `Busy` rejection is temporary, and the peer will retry.
            RefuseReason::Busy => tracing::info!(from, "refused a peer for now: {text}"),
            _ => tracing::warn!(from, "refused a peer: {text}"),
        }
    }
    let refused = HelloReply::Refused { reason, text };
    // Ignore write errors, since the reason is in the local log.
    let _ = write(env, writer, version, |out| purpose.push_reply(out, &refused)).await;
    writer.shutdown();
}

/// Handles an incoming connection's handshake. If it is accepted, runs the peer connection or
/// serves snapshots on it.
async fn greet<E: Env>(
    env: E,
    manager: Rc<ConnectionManager>,
    snapshots: Option<Rc<impl ServeSnapshots<E>>>,
    clients: Rc<impl ServeClients<E>>,
    (mut reader, mut writer): (E::Reader, E::Writer),
    from: String,
) {
    let first = read_greeting(&env, &mut reader).await;
    manager.handshakes.set(manager.handshakes.get() - 1);
    let Some(first) = first else {
        return tracing::debug!(from, "a connection to the peer port sent nothing");
    };
    let floor = first.as_ref().map(|(_, _, floor)| *floor).unwrap_or_default();
    let (hello, purpose, received) = match first {
        Ok((Frame::Hello(hello), received, _)) => (hello, Purpose::PeerConnection, received),
        Ok((Frame::Introduction(hello), received, _)) => (hello, Purpose::Introduction, received),
        Ok((Frame::SnapshotHello(hello), received, _)) => (hello, Purpose::Snapshots, received),
        Ok((other, ..)) => {
            let why = format_args!("expected HELLO, got {other:?}");
            return manager.warnings.closed(Cause::Garbage, env.now(), &from, why);
        }
        Err(DialError::Client(received)) => {
            return clients.serve(env, (reader, writer), received).await;
        }
        Err(DialError::Wire(error @ WireError::Version { .. })) => {
            // The peer's protocol version is unsupported. The rejection's header shows this node's
            // version, which the peer may be able to use instead.
            let why = (RefuseReason::Version, error.to_string());
            return refuse(
                &env,
                &manager,
                &mut writer,
                &from,
                (Purpose::PeerConnection, VERSION),
                why,
            )
            .await;
        }
        Err(error) => {
            let cause = if matches!(error, DialError::Tls) { Cause::Tls } else { Cause::Garbage };
            return manager.warnings.closed(cause, env.now(), &from, error);
        }
    };
    let spoken = (purpose, hello.protocol);
    let impostor = manager.impostor(hello.node, &reader);
    if let Some(why) = impostor.or_else(|| manager.refusal(&hello, purpose, env.now())) {
        refuse(&env, &manager, &mut writer, &from, spoken, why).await;
        if purpose == Purpose::Introduction {
            fencing::read_claim(&env, &manager, &hello, &mut reader, received).await;
        }
        return;
    }
    if let Some(text) = manager.note_floor(&hello, floor, purpose) {
        return refuse(&env, &manager, &mut writer, &from, spoken, (RefuseReason::Busy, text))
            .await;
    }
    let service = snapshots.filter(|_| purpose == Purpose::Snapshots);
    if purpose == Purpose::Snapshots && service.is_none() {
        let why = (RefuseReason::Busy, "this core has no snapshots to give now".to_owned());
        return refuse(&env, &manager, &mut writer, &from, spoken, why).await;
    }
    manager.note_member(&hello);
    let ours = manager.hello();
    let identity = ours.identity;
    let accepted = HelloReply::Accepted(ours);
    let table = manager.endpoint.cluster.member_table.borrow().clone();
    let reply = |out: &mut OutBuf| {
        out.set_floor(table.floor());
        purpose.push_reply(out, &accepted)?;
        match purpose {
            // Include the member table: this node may be the peer's only contact.
            Purpose::Introduction if !table.is_empty() => {
                out.push_members(identity, table.records())
            }
            _ => Ok(()),
        }
    };
    let replied = async {
        let written = write(&env, &mut writer, hello.protocol, reply).await;
        if let Err(error) = &written {
            tracing::info!(from, "peer left during HELLO: {error}");
        }
        written.is_ok()
    };
    if purpose == Purpose::Introduction {
        let replied = async {
            if replied.await
                && let Some(peer) = manager.peers.borrow().get(&hello.node)
            {
                peer.dial.notify();
            }
        };
        join(replied, receive_member_table(&env, &manager, &hello, &mut reader, received)).await;
        return;
    }
    if !replied.await {
        return;
    }
    if let Some(service) = service {
        let peer = PeerCore { node: hello.node, core: hello.core }.to_string();
        let serving = pin!(service.serve(env, (reader, writer), received, (peer, hello.protocol)));
        // Stop serving snapshots when the core closes its peer connections.
        select(serving, pin!(manager.closing.cancelled())).await;
        return;
    }
    manager.run_link(&env, &hello, (reader, writer), received).await;
}

/// Processes the member table that follows an introduction, if there is one.
async fn receive_member_table<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    from: &Hello,
    reader: &mut E::Reader,
    received: BytesMut,
) {
    if !manager.endpoint.cluster.has_membership_service() {
        return;
    }
    if let Ok(list) = read_member_table(env, reader, received).await {
        // If the membership queue is full, drop the table. The peer sends it again on the
        // long-lived connection.
        let _ = manager.endpoint.cluster.hear_members(from.node, from.protocol, list);
    }
}

/// Reads the member table that follows a handshake.
async fn read_member_table<E: Env>(
    env: &E,
    reader: &mut E::Reader,
    received: BytesMut,
) -> Result<MemberList, DialError> {
    let bytes_max = HEADER_BYTES + MEMBERS_BYTES_MAX;
    match read_frame_within(env, reader, received, bytes_max).await? {
        (Frame::Members(list), ..) => Ok(list),
        (other, ..) => Err(DialError::BadFrame(format!("{other:?}"))),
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
