//! [`Router`] knows the members of the cluster, and keeps one connection to each core in use.
//!
//! A connection belongs to the core that its handshake names, whichever address was dialed. The
//! router first dials the address that a node advertises. If that fails, is slow or leads to another
//! core, it searches in the background behind the *seeds*, the addresses that the client was given.
//! A request does not wait for the search, so it leaves a dead node at once.
//!
//! | a seed has answered as | a search dials it |
//! |---|---|
//! | the connected core that advertises it | never |
//! | one core, as a forwarded port does, or not at all | twice, in case it is a load balancer |
//! | several cores, as a load balancer does | a few times per member |
//!
//! Core *i* is also sought *i* ports above a seed that can lead to core 0 of its node. A second
//! connection to a core is closed, and searches that end with such duplicates become rarer. If its own
//! port cannot be reached at all, the connection is *relayed* by core 0.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_base::{CoreId, NodeId, ShardId};
use coracle_engine::identity::{self, ClusterIdentity, ClusterUuid, Comparison};
use coracle_engine::transport::members::MemberTable;
use coracle_engine::transport::wire::client::{Description, Request, Response};
use coracle_io::runtime::connector_of;
use coracle_io::tls::Connector;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{Either, LocalBoxFuture, Shared, select, select_ok};

use super::ClientError;
use super::connection::Connection;
use super::env::{ClientEnv, before};
use super::route::Backoff;
use super::strangers::Strangers;
use crate::catalog::messages::{Question, ReplicaReport, decode, encode};
use crate::limits::{
    CLIENT_PAUSE_MAX, CLIENT_RELAY_DELAY, CLIENT_SEARCH_DELAY, CLIENT_SEARCH_DIALS_MAX,
    CLIENT_SEARCH_DIALS_MIN, CLIENT_SEARCH_DIALS_PER_MEMBER, CLIENT_SEARCH_PAUSE_MAX, SHARDS_MAX,
};

/// Host and port.
type Address = (String, u16);
/// A core of a node.
type Peer = (NodeId, CoreId);
/// A connection, or the reason that there is none.
type Reached<E> = Result<Rc<Connection<E>>, String>;
/// A connection attempt, shared by all requests that need it.
type Dial<E> = Shared<LocalBoxFuture<'static, Reached<E>>>;

/// The history of a seed, or of a port above one.
#[derive(Clone, Copy, Default)]
struct Entrance {
    /// The core that answered last.
    peer: Option<Peer>,
    /// Whether different cores have answered.
    is_balanced: bool,
    is_searching: bool,
    /// The end of the last search, on the clock of `Env::now`.
    searched_at: Duration,
    /// The time that must pass before the next search.
    pause: Duration,
}

/// The peer address of each node, and the settings for connecting to it.
#[derive(Debug)]
pub(crate) struct Contacts {
    pub(crate) addresses: BTreeMap<u64, String>,
    pub(crate) cluster: Option<ClusterUuid>,
    pub(crate) tls: Option<Connector>,
}

/// The members of the cluster, and the connections to their cores.
pub(super) struct Router<E: ClientEnv> {
    env: E,
    seeds: Vec<Address>,
    entrances: RefCell<BTreeMap<Address, Entrance>>,
    pub(super) identity: Cell<Option<ClusterIdentity>>,
    strangers: RefCell<Strangers>,
    members: RefCell<MemberTable>,
    /// The node that responded first. Each shard's first request goes to this node.
    pub(super) nearest: Cell<NodeId>,
    /// The attempts that are under way or have just ended.
    dials: RefCell<BTreeMap<Address, Dial<E>>>,
    /// The connections that are open or have just closed.
    connections: RefCell<BTreeMap<Peer, Rc<Connection<E>>>>,
    /// The cores for which a relay is being set up.
    relaying: RefCell<BTreeSet<Peer>>,
    /// The number of fixed shards.
    pub(super) shards: Cell<u32>,
    /// The highest id that a shard is known to have had. Ids are assigned in order.
    newest: Cell<ShardId>,
    /// The election timeout of the node that responded last.
    election_timeout: Cell<Duration>,
    /// The shards that are known to be deleted, and whose routes are not dropped yet.
    pub(super) deleted: RefCell<Vec<ShardId>>,
}

impl<E: ClientEnv> Router<E> {
    pub(super) fn new(env: E, seeds: Vec<Address>) -> Rc<Self> {
        let (identity, members, dials) = Default::default();
        let entrances = seeds.iter().map(|seed| (seed.clone(), Entrance::default())).collect();
        Rc::new(Self {
            env,
            seeds,
            entrances: RefCell::new(entrances),
            connections: RefCell::default(),
            relaying: RefCell::default(),
            shards: Cell::new(0),
            newest: Cell::new(ShardId::CATALOG),
            deleted: RefCell::default(),
            identity,
            strangers: RefCell::default(),
            members,
            nearest: Cell::new(NodeId(0)),
            dials,
            election_timeout: Cell::default(),
        })
    }

    pub(super) fn env(&self) -> &E {
        &self.env
    }

    pub(super) fn contacts(&self) -> Option<Contacts> {
        let (members, entrances) = (self.members.borrow(), self.entrances.borrow());
        let listed = members.members().map(|it| (it.id, &it.peer_host, it.peer_port));
        // A seed may be the only way to reach its node.
        let seeds = entrances.iter().filter(|(_, entrance)| !entrance.is_balanced);
        let seeds = seeds.filter_map(|((host, port), it)| Some((it.peer?.0, host, *port)));
        let addresses =
            listed.chain(seeds).map(|(id, host, port)| (id.0, format!("{host}:{port}")));
        let cluster = self.identity.get().filter(|own| own.settled).map(|own| own.uuid);
        Some(Contacts {
            addresses: addresses.collect(),
            cluster,
            tls: connector_of(self.env.real()?),
        })
    }

    /// Waits until one of the seeds answers, and returns the connection to it.
    pub(super) async fn bootstrap(
        self: &Rc<Self>,
        deadline: Instant,
    ) -> Result<Rc<Connection<E>>, ClientError> {
        let failure = RefCell::new("no node has answered".to_owned());
        let insist = async |seed: &Address| {
            let mut backoff = Backoff::default();
            loop {
                match before(&self.env, deadline, self.dial(seed.clone())).await.ok_or(())? {
                    Ok(connection) => return Ok(connection),
                    Err(text) => failure.replace(text),
                };
                backoff.pause(&self.env, deadline).await;
            }
        };
        let first = select_ok(self.seeds.iter().map(|seed| Box::pin(insist(seed)))).await;
        let (connection, _) = first.map_err(|()| ClientError::Unavailable(failure.take()))?;
        self.nearest.set(connection.peer.node);
        Ok(connection)
    }

    fn dial(self: &Rc<Self>, address: Address) -> Dial<E> {
        let mut dials = self.dials.borrow_mut();
        let dial = dials.entry(address).or_insert_with_key(|address| {
            let (sender, outcome) = oneshot::channel::<Reached<E>>();
            let (router, address) = (self.clone(), address.clone());
            self.env.spawn(async move {
                drop(sender.send(router.connect(&address).await));
                // Keep the outcome for a while, so that requests do not each redial a node that is
                // down.
                router.env.sleep(CLIENT_PAUSE_MAX).await;
                router.dials.borrow_mut().remove(&address);
            });
            let outcome = outcome
                .map(|sent| sent.unwrap_or_else(|_| Err("the client has stopped".to_owned())));
            outcome.boxed_local().shared()
        });
        dial.clone()
    }

    /// Returns the connection to whichever core answers at `address`.
    async fn connect(self: &Rc<Self>, address: &Address) -> Reached<E> {
        let (host, port) = address;
        let failed = |text: String| format!("{host}:{port}: {text}");
        let opened = Connection::open(&self.env, host, *port, None).await;
        let connection = opened.map_err(|error| failed(error.to_string()))?;
        self.note_stranger(address, &connection.peer);
        self.learn(&connection.peer).map_err(failed)?;
        let peer = (connection.peer.node, connection.peer.core);
        if let Some(entrance) = self.entrances.borrow_mut().get_mut(address) {
            entrance.is_balanced |= entrance.peer.is_some_and(|last| last != peer);
            entrance.peer = Some(peer);
        }
        Ok(self.adopt(connection))
    }

    /// Starts to use a new connection, unless its core has one.
    fn adopt(self: &Rc<Self>, connection: Connection<E>) -> Rc<Connection<E>> {
        let peer = (connection.peer.node, connection.peer.core);
        if let Some(existing) = self.connection(peer).filter(|existing| existing.is_open()) {
            return existing;
        }
        let connection = Rc::new(connection);
        self.connections.borrow_mut().insert(peer, connection.clone());
        self.env.spawn(self.clone().maintain(peer, connection.clone()));
        connection
    }

    /// Runs a connection and removes it after it closes.
    async fn maintain(self: Rc<Self>, peer: Peer, connection: Rc<Connection<E>>) {
        connection.run(|description| self.learn(description)).await;
        if let Some(entrance) = self.entrances.borrow_mut().get_mut(&connection.address) {
            entrance.pause = Duration::ZERO;
        }
        // Until it is removed, requests move on to another node without waiting for a dial.
        self.env.sleep(CLIENT_PAUSE_MAX).await;
        if self.connection(peer).is_some_and(|current| Rc::ptr_eq(&current, &connection)) {
            self.connections.borrow_mut().remove(&peer);
        }
    }

    fn connection(&self, peer: Peer) -> Option<Rc<Connection<E>>> {
        self.connections.borrow().get(&peer).cloned()
    }

    fn is_connected(&self, peer: Peer) -> bool {
        self.connection(peer).is_some_and(|connection| connection.is_open())
    }

    fn advertised(&self, (node, core): Peer) -> Option<Address> {
        let members = self.members.borrow();
        let member = members.get(node)?;
        Some((member.peer_host.clone(), member.peer_port.saturating_add(core.0)))
    }

    /// Records `peer` if it belongs to another cluster, and `address` used to lead to a member.
    fn note_stranger(&self, address: &Address, peer: &Description) {
        if identity::compare(self.identity.get(), peer.members.identity) != Comparison::Foreign {
            return;
        }
        let is_at = |node: &NodeId| self.advertised((*node, CoreId(0))).as_ref() == Some(address);
        let behind_seed = || Some(self.entrances.borrow().get(address)?.peer?.0);
        if let Some(member) = self.members().into_iter().find(is_at).or_else(behind_seed)
            && let Some(theirs) = peer.members.identity
        {
            self.strangers.borrow_mut().note(member, (theirs.uuid, peer.node), self.env.now());
        }
    }

    /// Returns the cluster that has taken the place of this one.
    pub(super) fn successor(&self) -> Option<ClusterUuid> {
        self.strangers.borrow().successor(&self.members())
    }

    /// Returns the error for a request that has timed out after `failure`. It is final if the cluster
    /// was replaced, so that the caller does not retry forever.
    pub(super) fn unavailable(&self, failure: String) -> ClientError {
        self.successor().map_or(ClientError::Unavailable(failure), |cluster| {
            ClientError::Rejected(format!(
                "the nodes now belong to another cluster, {cluster}, as after a restore or a \
                 recovery; connect again, and resume any reader at a saved position"
            ))
        })
    }

    fn learn(&self, peer: &Description) -> Result<(), String> {
        let theirs = peer.members.identity.ok_or("this node has not discovered a cluster yet")?;
        if identity::compare(self.identity.get(), Some(theirs)) == Comparison::Foreign {
            return Err(format!("this node belongs to another cluster, {}", theirs.uuid));
        }
        if peer.shards > SHARDS_MAX {
            return Err(format!("this node has more than {SHARDS_MAX} shards"));
        }
        self.identity.set(Some(ClusterIdentity::adopt(self.identity.get(), theirs)));
        self.strangers.borrow_mut().note_member(peer.node);
        self.shards.set(peer.shards);
        self.election_timeout.set(peer.election_timeout);
        self.members.borrow_mut().merge(peer.members.records.iter().cloned());
        Ok(())
    }

    /// Returns the connection to the core of `node` that hosts `shard`. Contacts core 0 first to
    /// get the number of cores.
    pub(super) async fn reach(self: &Rc<Self>, node: NodeId, shard: ShardId) -> Reached<E> {
        let first = self.reach_core((node, CoreId(0))).await?;
        let core = hosting(&first.peer, shard);
        let core = core.ok_or_else(|| format!("node {node} has no shard {shard}"))?;
        self.reach_core((node, core)).await
    }

    async fn reach_core(self: &Rc<Self>, peer: Peer) -> Reached<E> {
        if let Some(connection) = self.connection(peer) {
            return Ok(connection);
        }
        let unknown = || format!("the address of node {} is not known yet", peer.0);
        let (host, port) = self.advertised(peer).ok_or_else(unknown)?;
        let mut dial = self.dial((host.clone(), port));
        loop {
            let delay = pin!(self.env.sleep(CLIENT_SEARCH_DELAY));
            let first = select(&mut dial, delay).await;
            if let Some(connection) = self.connection(peer) {
                return Ok(connection);
            }
            self.search(peer);
            self.relay(peer);
            if let Either::Left((outcome, _)) = first {
                let other = outcome?;
                let (node, core) = (other.peer.node, other.peer.core.0);
                return Err(format!("{host}:{port} leads to core {core} of node {node}"));
            }
        }
    }

    /// Starts to connect to `wanted` through the address that leads to core 0 of its node.
    fn relay(self: &Rc<Self>, wanted @ (node, core): Peer) {
        let first = self.connection((node, CoreId(0))).filter(|it| it.is_open());
        let Some((host, port)) = first.map(|it| it.address.clone()) else { return };
        if !self.relaying.borrow_mut().insert(wanted) {
            return;
        }
        let router = self.clone();
        self.env.spawn(async move {
            router.env.sleep(CLIENT_RELAY_DELAY).await;
            // A load balancer may choose another node.
            let is_balanced = router.entrances.borrow().values().any(|it| it.is_balanced);
            for _ in 0..if is_balanced { router.dials_max() } else { 1 } {
                if !router.is_connected(wanted)
                    && let Ok(found) = Connection::open(&router.env, &host, port, Some(core)).await
                    && (found.peer.node, found.peer.core) == wanted
                    && router.learn(&found.peer).is_ok()
                {
                    router.adopt_unless_direct(found).await;
                }
            }
            if !router.is_connected(wanted) {
                router.env.sleep(CLIENT_SEARCH_PAUSE_MAX).await;
            }
            router.relaying.borrow_mut().remove(&wanted);
        });
    }

    /// Tries the advertised address again, because its core may only have been slow to start.
    async fn adopt_unless_direct(self: &Rc<Self>, relayed: Connection<E>) {
        if let Some(address) = self.advertised((relayed.peer.node, relayed.peer.core)) {
            before(&self.env, self.env.instant() + CLIENT_RELAY_DELAY, self.connect(&address))
                .await;
        }
        self.adopt(relayed);
    }

    fn dials_max(&self) -> usize {
        CLIENT_SEARCH_DIALS_MAX.min(self.member_count() * CLIENT_SEARCH_DIALS_PER_MEMBER)
    }

    /// Starts to look for `wanted` behind the seeds. This also finds members that have all changed
    /// address, if the host name of a seed resolves to a new one.
    fn search(self: &Rc<Self>, wanted: Peer) {
        let (node, core) = wanted;
        for seed in &self.seeds {
            let Entrance { peer, is_balanced, .. } = self.entrances.borrow()[seed];
            if (is_balanced || peer == Some((node, CoreId(0))))
                && let Some(port) = seed.1.checked_add(core.0)
            {
                self.search_at((seed.0.clone(), port), wanted);
            }
            self.search_at(seed.clone(), wanted);
        }
    }

    /// Starts a search at `address`, unless it would be pointless or too early.
    fn search_at(self: &Rc<Self>, address: Address, wanted: Peer) {
        let mut entrances = self.entrances.borrow_mut();
        let entrance = entrances.entry(address.clone()).or_default();
        if entrance.is_searching || self.env.now() < entrance.searched_at + entrance.pause {
            return;
        }
        let advertises = |peer: Peer| self.advertised(peer).as_ref() == Some(&address);
        let is_direct = advertises(wanted)
            || entrance.peer.is_some_and(|peer| advertises(peer) && self.is_connected(peer));
        if is_direct && !entrance.is_balanced {
            return;
        }
        entrance.is_searching = true;
        let router = self.clone();
        self.env.spawn(async move {
            let has_answered = router.redial(&address, wanted).await;
            let mut entrances = router.entrances.borrow_mut();
            let entrance = entrances.entry(address).or_default();
            entrance.is_searching = false;
            entrance.searched_at = router.env.now();
            entrance.pause = match has_answered && !router.is_connected(wanted) {
                true => (entrance.pause * 2).clamp(CLIENT_PAUSE_MAX, CLIENT_SEARCH_PAUSE_MAX),
                false => Duration::ZERO,
            };
        });
    }

    /// Dials an entrance a limited number of times, until `wanted` is connected. Returns whether any
    /// core has answered.
    async fn redial(self: &Rc<Self>, address: &Address, wanted: Peer) -> bool {
        let mut has_answered = false;
        for done in 0..self.dials_max() {
            let is_balanced = self.entrances.borrow()[address].is_balanced;
            if self.is_connected(wanted) || (done >= CLIENT_SEARCH_DIALS_MIN && !is_balanced) {
                break;
            }
            // Share a recent attempt, unless it has already led to another core.
            let recent = self.dials.borrow().get(address).cloned();
            let outcome = match recent {
                Some(dial) if matches!(dial.peek(), Some(Ok(_))) => self.connect(address).await,
                _ => self.dial(address.clone()).await,
            };
            match outcome {
                Ok(_) => has_answered = true,
                Err(_) => self.env.sleep(CLIENT_PAUSE_MAX).await,
            }
        }
        has_answered
    }

    /// Returns the end of an error message, with the ports of `nodes` that `shard` needs and that
    /// have no connection. It is empty if there are none.
    pub(super) fn advice(&self, nodes: impl IntoIterator<Item = NodeId>, shard: ShardId) -> String {
        let describe = |node: NodeId| {
            let first = self.connection((node, CoreId(0)));
            let core = first.map_or(Some(CoreId(0)), |first| hosting(&first.peer, shard))?;
            let (host, port) = self.advertised((node, core))?;
            let is_missing = !self.is_connected((node, core));
            is_missing.then(|| format!("{host}:{port} (core {} of node {node})", core.0))
        };
        let ports: Vec<_> = nodes.into_iter().filter_map(describe).collect();
        if ports.is_empty() {
            return String::new();
        }
        format!(
            "; there is no connection to {}: if a node is running, open its port, or forward it and \
             give the client that address too",
            ports.join(", ")
        )
    }

    /// Records that `shard` exists, or has existed.
    pub(super) fn note_shard(&self, shard: ShardId) {
        self.newest.set(self.newest.get().max(shard));
    }

    /// Returns true if `shard` is fixed, or is known to have been created.
    pub(super) fn knows_shard(&self, shard: ShardId) -> bool {
        shard <= self.newest.get()
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.borrow().members().count()
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.election_timeout.get()
    }

    /// Returns the members of the cluster, ordered by id.
    pub(super) fn members(&self) -> Vec<NodeId> {
        self.members.borrow().members().map(|member| member.id).collect()
    }

    /// Asks `node` about the shards that are created at run time. Returns `None` if it does not
    /// answer by the deadline, and an empty answer if it runs no such shards.
    pub(super) async fn ask(
        self: &Rc<Self>,
        node: NodeId,
        question: Question,
        deadline: Instant,
    ) -> Option<Bytes> {
        let connection = self.reach_node(node, deadline).await?;
        match connection.call(&Request::Catalog(encode(&question)), deadline).await {
            Response::Answer(answer) => Some(answer),
            _ => None,
        }
    }

    /// Asks `node` about its replica of a created shard. The node has an election timeout to
    /// answer. Questions wait for their turn, because thousands at once would all time out.
    pub(super) async fn inspect(
        self: &Rc<Self>,
        node: NodeId,
        shard: ShardId,
        deadline: Instant,
    ) -> Option<ReplicaReport> {
        let soon = || deadline.min(self.env.instant() + self.election_timeout());
        let connection = self.reach_node(node, soon()).await?;
        let place = &connection.inspections[shard.0 as usize % connection.inspections.len()];
        // Leave half of the time for the other members.
        let halfway = deadline - deadline.saturating_duration_since(self.env.instant()) / 2;
        let _turn = before(&self.env, soon().max(halfway), place.lock()).await?;
        let question = Request::Catalog(encode(&Question::Inspect(shard.0)));
        match connection.call(&question, soon()).await {
            Response::Answer(answer) => decode(&answer),
            other => Some(ReplicaReport::Rejected(other.rejection()?.into())),
        }
    }

    /// Returns the connection on which `node` answers questions about created shards.
    pub(super) async fn reach_node(
        self: &Rc<Self>,
        node: NodeId,
        deadline: Instant,
    ) -> Option<Rc<Connection<E>>> {
        before(&self.env, deadline, self.reach_core((node, CoreId(0)))).await?.ok()
    }

    pub(super) fn member_after(&self, node: NodeId) -> NodeId {
        let members = self.members.borrow();
        let ids = || members.members().map(|member| member.id);
        ids().find(|id| *id > node).or_else(|| ids().next()).unwrap_or(node)
    }
}

/// Returns the core that hosts `shard` on the described node, unless it has too few fixed shards.
fn hosting(node: &Description, shard: ShardId) -> Option<CoreId> {
    (shard.0 < node.shards || !shard.is_fixed())
        .then(|| CoreId::hosting(shard, node.shards, node.cores))
}
