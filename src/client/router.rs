//! Finds the core that serves a shard, and retries requests that are known to have had no effect.
//!
//! | attempt fails with | proposal | query |
//! |---|---|---|
//! | no connection, or a rejection | try the hinted leader, else the next member | same |
//! | overload | retry the same node later | same |
//! | lost connection or leadership | outcome unknown | try the next member |
//! | timeout after sending | outcome unknown | unavailable |

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_engine::core::{Committed, Consistency};
use coracle_engine::digests::{Verification, VerifyError};
use coracle_engine::durable::history::Read;
use coracle_engine::identity::{self, ClusterIdentity, ClusterUuid, Comparison};
use coracle_engine::layers::LayerMap;
use coracle_engine::members::MemberTable;
use coracle_engine::wire::client::{
    AnyRequest, AnyResponse, Cause, Description, Detail, Request, Response,
};
use coracle_engine::{BatchError, CommittedBatch, CoreId, NodeId, SealedBatch, ShardId};
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, select_ok};

use super::ClientError;
use super::connection::{Connection, failed};
use super::env::{ClientEnv, before};
use crate::catalog::messages::{Question, ReplicaReport, decode, encode};
use crate::limits::{CLIENT_PAUSE_MAX, CLIENT_PAUSE_MIN, SHARDS_MAX};

/// Host and port.
type Address = (String, u16);
/// A connection attempt, shared by all requests that need it.
type Dial<E> = Shared<LocalBoxFuture<'static, Result<Rc<Connection<E>>, String>>>;

/// The members of the cluster, and the connections to their cores.
pub(super) struct Router<E: ClientEnv> {
    env: E,
    seeds: Vec<Address>,
    identity: Cell<Option<ClusterIdentity>>,
    members: RefCell<MemberTable>,
    /// The node that responded first. Each shard's first request goes to this node.
    nearest: Cell<NodeId>,
    dials: RefCell<BTreeMap<Address, Dial<E>>>,
    /// UUID of the cluster, once it is known to support batches.
    has_batches: Cell<Option<ClusterUuid>>,
    /// The election timeout of the node that responded last.
    election_timeout: Cell<Duration>,
    /// The shards that are known to be deleted, and whose routes are not dropped yet.
    pub(super) deleted: RefCell<Vec<ShardId>>,
}

impl<E: ClientEnv> Router<E> {
    pub(super) fn new(env: E, seeds: Vec<Address>) -> Rc<Self> {
        let (identity, members, dials, has_batches) = Default::default();
        Rc::new(Self {
            env,
            seeds,
            deleted: RefCell::default(),
            identity,
            members,
            nearest: Cell::new(NodeId(0)),
            dials,
            has_batches,
            election_timeout: Cell::default(),
        })
    }

    pub(super) fn env(&self) -> &E {
        &self.env
    }

    /// Waits until one of the seeds answers, and returns the number of shards.
    pub(super) async fn bootstrap(self: &Rc<Self>, deadline: Instant) -> Result<u32, ClientError> {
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
        Ok(connection.peer.shards)
    }

    fn dial(self: &Rc<Self>, address: Address) -> Dial<E> {
        let mut dials = self.dials.borrow_mut();
        let dial = dials.entry(address).or_insert_with_key(|address| {
            let dial = self.connect(address.clone()).boxed_local().shared();
            self.env.spawn(self.clone().maintain(address.clone(), dial.clone()));
            dial
        });
        dial.clone()
    }

    fn connect(
        self: &Rc<Self>,
        (host, port): Address,
    ) -> impl Future<Output = Result<Rc<Connection<E>>, String>> + use<E> {
        // The router owns this future, so a strong reference would form a cycle and leak both,
        // along with their sockets.
        let (env, router) = (self.env.clone(), Rc::downgrade(self));
        async move {
            let failed = |text| format!("{host}:{port}: {text}");
            let opened = Connection::open(&env, &host, port).await;
            let connection = opened.map_err(|error| failed(error.to_string()))?;
            router
                .upgrade()
                .ok_or("the client has stopped")?
                .learn(&connection.peer)
                .map_err(failed)?;
            Ok(Rc::new(connection))
        }
    }

    /// Runs a connection and removes it after it closes.
    async fn maintain(self: Rc<Self>, address: Address, dial: Dial<E>) {
        if let Ok(connection) = dial.await {
            connection.run(|description| self.learn(description)).await;
        }
        // Keep the failure cached for a while, so that requests do not each redial a node that is
        // down.
        self.env.sleep(CLIENT_PAUSE_MAX).await;
        self.dials.borrow_mut().remove(&address);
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
        self.election_timeout.set(peer.election_timeout);
        self.members.borrow_mut().merge(peer.members.records.iter().cloned());
        Ok(())
    }

    /// Returns the connection to the core of `node` that hosts `shard`. Contacts core 0 first to
    /// get the number of cores.
    async fn reach(
        self: &Rc<Self>,
        node: NodeId,
        shard: ShardId,
    ) -> Result<Rc<Connection<E>>, String> {
        let member = self.members.borrow().get(node).cloned();
        let member =
            member.ok_or_else(|| format!("the address of node {node} is not known yet"))?;
        let dial = |core: CoreId| {
            self.dial((member.peer_host.clone(), member.peer_port.saturating_add(core.0)))
        };
        let first = dial(CoreId(0)).await.inspect_err(|_| {
            // All members may have changed address, so dial the seeds again: a seed's host name may
            // resolve to a new address.
            self.seeds.iter().for_each(|seed| drop(self.dial(seed.clone())));
        })?;
        if shard.0 >= first.peer.shards && shard.is_fixed() {
            return Err(format!("node {node} has no shard {shard}"));
        }
        dial(CoreId::hosting(shard, first.peer.shards, first.peer.cores)).await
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
        ask(&*self.reach_node(node, deadline).await?, &question, deadline).await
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
        decode(&ask(&connection, &Question::Inspect(shard.0), soon()).await?)
    }

    /// Returns the connection on which `node` answers questions about created shards.
    async fn reach_node(
        self: &Rc<Self>,
        node: NodeId,
        deadline: Instant,
    ) -> Option<Rc<Connection<E>>> {
        let connection = before(&self.env, deadline, self.reach(node, ShardId::CATALOG)).await?;
        connection.ok().filter(|connection| connection.peer.node == node)
    }

    fn member_after(&self, node: NodeId) -> NodeId {
        let members = self.members.borrow();
        let ids = || members.members().map(|member| member.id);
        ids().find(|id| *id > node).or_else(|| ids().next()).unwrap_or(node)
    }
}

async fn ask<E: ClientEnv>(
    connection: &Connection<E>,
    question: &Question,
    deadline: Instant,
) -> Option<Bytes> {
    match connection.call(&AnyRequest::Catalog(encode(question)), deadline).await {
        AnyResponse::Basic(Response::Answer(answer)) => Some(answer),
        _ => None,
    }
}

/// The node to try next for one kind of request.
pub(super) struct Target<E: ClientEnv> {
    pub(super) node: Cell<NodeId>,
    connection: RefCell<Option<Rc<Connection<E>>>>,
}

/// Routing state for one shard.
pub(super) struct Route<E: ClientEnv> {
    router: Rc<Router<E>>,
    shard: ShardId,
    pub(super) leader: Target<E>,
    pub(super) replica: Target<E>,
    /// The latest failure since the last success, reported by requests that time out.
    failure: RefCell<Option<String>>,
}

impl<E: ClientEnv> Route<E> {
    pub(super) fn new(router: Rc<Router<E>>, shard: ShardId) -> Self {
        let target = || Target { node: router.nearest.clone(), connection: RefCell::default() };
        Self { leader: target(), replica: target(), router, shard, failure: RefCell::default() }
    }

    /// Records that the shard was deleted, and returns the error for the caller.
    fn deleted(&self) -> ClientError {
        self.router.deleted.borrow_mut().push(self.shard);
        ClientError::Deleted(self.shard)
    }

    pub(super) fn env(&self) -> &E {
        &self.router.env
    }

    pub(super) fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns true if no member still runs the first release of Coracle, which does not support
    /// `RequestInTurn` entries.
    pub(super) fn is_upgraded(&self) -> bool {
        self.router.identity.get().is_some_and(|identity| identity.settled)
    }

    /// Returns the UUID of the connected cluster. It can change while the cluster's identity is
    /// provisional.
    pub(super) fn cluster(&self) -> Option<ClusterUuid> {
        self.router.identity.get().map(|identity| identity.uuid)
    }

    pub(super) async fn layers(
        &self,
        deadline: Instant,
    ) -> Result<Option<Vec<crate::Layer>>, ClientError> {
        let layers = match self.shard.is_fixed() {
            true => self.call(None, &self.leader, Request::Describe, deadline).await?.layers(),
            false => self.layers_of_created(deadline).await?,
        };
        Ok(layers.and_then(|map| map.get(self.shard).map(<[_]>::to_vec)))
    }

    /// Asks the members in turn, because only those with a replica know the layers.
    async fn layers_of_created(&self, deadline: Instant) -> Result<Option<LayerMap>, ClientError> {
        let (mut node, mut backoff) = (self.leader.node.get(), self.backoff());
        while self.env().instant() < deadline {
            match self.router.inspect(node, self.shard, deadline).await {
                Some(ReplicaReport::Running { layers, .. }) => {
                    return Ok(LayerMap::decode(&layers));
                }
                Some(ReplicaReport::Deleted) => return Err(self.deleted()),
                _ => node = self.router.member_after(node),
            }
            backoff.pause(self.env(), deadline).await;
        }
        let shard = self.shard;
        Err(ClientError::Unavailable(format!(
            "no node reported a replica of shard {shard} in time"
        )))
    }

    /// Returns the backoff for one request. A node without a replica of a created shard cannot name
    /// its leader, so each member is tried once without a pause.
    pub(super) fn backoff(&self) -> Backoff {
        let members = || self.router.members.borrow().members().count();
        Backoff {
            immediate: if self.shard.is_fixed() { 0 } else { members() },
            ..Backoff::default()
        }
    }

    pub(super) fn unavailable(&self) -> ClientError {
        let failure = self.failure.borrow().clone();
        ClientError::Unavailable(
            failure.unwrap_or_else(|| format!("shard {} was busy", self.shard)),
        )
    }

    /// Proposes a payload. If `cluster` is given, the payload is never sent to any other cluster.
    pub(super) async fn propose(
        &self,
        cluster: Option<ClusterUuid>,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Committed, ClientError> {
        let request = Request::Propose(self.shard, payload);
        match self.call(cluster, &self.leader, request, deadline).await? {
            Response::Committed(term, index, reply) => Ok(Committed { term, index, reply }),
            _ => Err(ClientError::OutcomeUnknown(MISMATCH.into())),
        }
    }

    /// Proposes a payload until its outcome is known or until the deadline. A second copy must be
    /// harmless, even after any other entries. Returns the reply, and the error of an earlier copy
    /// that may have been applied too.
    pub(super) async fn propose_repeatedly(
        &self,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(Bytes, Option<ClientError>), ClientError> {
        let (mut doubt, mut backoff) = (None, Backoff::default());
        loop {
            match self.propose(None, payload.clone(), deadline).await {
                Ok(committed) => return Ok((committed.reply, doubt)),
                Err(error) if error.outcome_is_unknown() => doubt = Some(error),
                Err(error) => return Err(doubt.unwrap_or(error)),
            }
            backoff.pause(self.env(), deadline).await;
        }
    }

    pub(super) async fn query(
        &self,
        payload: Bytes,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<Bytes, ClientError> {
        let (target, request) = match consistency {
            Consistency::Linearizable => (&self.leader, Request::Query(self.shard, payload)),
            Consistency::Bounded { staleness } => {
                (&self.replica, Request::QueryReplica(self.shard, payload, Some(staleness)))
            }
            Consistency::Stale => (&self.replica, Request::QueryReplica(self.shard, payload, None)),
        };
        match self.call(None, target, request, deadline).await? {
            Response::Answer(reply) => Ok(reply),
            _ => Err(ClientError::Unavailable(MISMATCH.into())),
        }
    }

    /// Reads the shard's log. The time that a node holds the request does not count towards the
    /// deadline.
    pub(super) async fn read_log(
        &self,
        read: Read,
        mut deadline: Instant,
    ) -> Result<Bytes, ClientError> {
        let latest = deadline + read.wait;
        let target = if read.prefers_leader { &self.leader } else { &self.replica };
        let (request, mut backoff) =
            (AnyRequest::ReadLog(self.shard, read.encode()), self.backoff());
        loop {
            let node = target.node.get();
            let connection = self.connection(target, node, deadline).await;
            let sent = self.env().instant();
            let response = match connection.ok_or_else(|| self.unavailable())? {
                Ok(connection) => connection.call(&request, deadline + read.wait).await,
                Err(text) => failed(Cause::Elsewhere, &text),
            };
            deadline = latest.min(deadline + (self.env().instant() - sent));
            match self.review(target, node, response, false)? {
                Some(AnyResponse::Basic(Response::Answer(reply))) => return Ok(reply),
                Some(_) => return Err(ClientError::Unavailable(MISMATCH.into())),
                None => backoff.pause(self.env(), deadline).await,
            }
        }
    }

    /// Asks the leader to compare the replicas.
    pub(super) async fn verify(&self, deadline: Instant) -> Result<Verification, ClientError> {
        let mut backoff = self.backoff();
        loop {
            let connection = self.connect_to_leader(deadline).await?;
            // An older node would close the connection, which other requests share.
            let mut response = connection.call(&AnyRequest::CanVerify, deadline).await;
            if response == AnyResponse::CAN_VERIFY {
                // Leave time for a result that names the slow replicas.
                let wait = deadline.saturating_duration_since(self.env().instant()) * 9 / 10;
                response = connection.call(&AnyRequest::Verify(self.shard, wait), deadline).await;
            }
            match self.review(&self.leader, connection.peer.node, response, false)? {
                Some(AnyResponse::Verified(result)) => return Ok(*result),
                Some(_) => {
                    return Err(ClientError::Unavailable(VerifyError::NotUpgraded.to_string()));
                }
                None => backoff.pause(self.env(), deadline).await,
            }
        }
    }

    /// Proposes a batch, retrying only if no part of it can be in the log.
    pub(super) async fn propose_batch(
        &self,
        batch: SealedBatch,
        deadline: Instant,
    ) -> Result<CommittedBatch, BatchError<ClientError>> {
        self.wait_for_batches(deadline).await.map_err(BatchError::Failed)?;
        let request = AnyRequest::Batch(self.shard, batch);
        match self.call_any(None, &self.leader, &request, deadline).await {
            Ok(AnyResponse::Committed(applied)) => Ok(applied),
            Ok(AnyResponse::Interrupted(applied, cause, text)) => {
                let cause = match cause {
                    Cause::OutcomeUnknown => ClientError::OutcomeUnknown(text.into()),
                    _ => ClientError::Unavailable(text),
                };
                Err(BatchError::Interrupted { applied, cause })
            }
            Ok(AnyResponse::Dropped(position, reason)) => {
                Err(BatchError::Rejected { position: position as usize, reason })
            }
            Ok(_) => Err(BatchError::Failed(ClientError::OutcomeUnknown(MISMATCH.into()))),
            Err(error) => Err(BatchError::Failed(error)),
        }
    }

    /// Returns whether all nodes support batches and ordered session entries, or `None` if the
    /// responding node's version is too old to report it. Once true, it stays true for that
    /// cluster.
    pub(super) async fn has_batches(&self, deadline: Instant) -> Result<Option<bool>, ClientError> {
        if self.cluster().is_some() && self.router.has_batches.get() == self.cluster() {
            return Ok(Some(true));
        }
        let response = self.call_any(None, &self.leader, &AnyRequest::IsUpgraded, deadline).await?;
        if response.is_upgraded() == Some(true) {
            self.router.has_batches.set(self.cluster());
        }
        Ok(response.is_upgraded())
    }

    /// Waits until [`has_batches`](Self::has_batches) is true. The nodes need a moment to agree
    /// after the last one is upgraded.
    pub(super) async fn wait_for_batches(&self, deadline: Instant) -> Result<(), ClientError> {
        let (mut answer, mut backoff) = (self.has_batches(deadline).await?, Backoff::default());
        while answer == Some(false) {
            backoff.pause(self.env(), deadline).await;
            answer = self.has_batches(deadline).await.unwrap_or(None);
        }
        answer.map(drop).ok_or(ClientError::UpgradeUnfinished)
    }

    /// Connects to the presumed leader, or to the next member that can be reached.
    pub(super) async fn connect_to_leader(
        &self,
        deadline: Instant,
    ) -> Result<Rc<Connection<E>>, ClientError> {
        let mut backoff = Backoff::default();
        loop {
            let node = self.leader.node.get();
            match self.connection(&self.leader, node, deadline).await {
                None => return Err(self.unavailable()),
                Some(Ok(connection)) if connection.is_open() => return Ok(connection),
                Some(Ok(_)) => {
                    self.review_proposal(node, failed(Cause::Elsewhere, "connection lost"))
                }
                Some(Err(text)) => self.review_proposal(node, failed(Cause::Elsewhere, &text)),
            }?;
            backoff.pause(self.env(), deadline).await;
        }
    }

    /// Calls [`review`](Self::review) for a proposal.
    pub(super) fn review_proposal(
        &self,
        node: NodeId,
        response: AnyResponse,
    ) -> Result<Option<AnyResponse>, ClientError> {
        self.review(&self.leader, node, response, true)
    }

    async fn call(
        &self,
        cluster: Option<ClusterUuid>,
        target: &Target<E>,
        request: Request,
        deadline: Instant,
    ) -> Result<Response, ClientError> {
        let request = AnyRequest::Basic(request);
        match self.call_any(cluster, target, &request, deadline).await? {
            AnyResponse::Basic(response) => Ok(response),
            _ if request.is_proposal() => Err(ClientError::OutcomeUnknown(MISMATCH.into())),
            _ => Err(ClientError::Unavailable(MISMATCH.into())),
        }
    }

    async fn call_any(
        &self,
        cluster: Option<ClusterUuid>,
        target: &Target<E>,
        request: &AnyRequest,
        deadline: Instant,
    ) -> Result<AnyResponse, ClientError> {
        let mut backoff = self.backoff();
        loop {
            let node = target.node.get();
            let response = match self.connection(target, node, deadline).await {
                None => return Err(self.unavailable()),
                Some(Ok(_)) if cluster.is_some() && cluster != self.cluster() => {
                    return Err(ClientError::Unavailable("the cluster has a new identity".into()));
                }
                Some(Ok(connection)) => connection.call(request, deadline).await,
                Some(Err(text)) => failed(Cause::Elsewhere, &text),
            };
            match self.review(target, node, response, request.is_proposal())? {
                Some(response) => return Ok(response),
                None => backoff.pause(self.env(), deadline).await,
            }
        }
    }

    /// Converts a failure at `node` into an error, or into `None` if the request should be retried.
    /// Updates the target if another node has to be tried.
    pub(super) fn review(
        &self,
        target: &Target<E>,
        node: NodeId,
        response: AnyResponse,
        is_proposal: bool,
    ) -> Result<Option<AnyResponse>, ClientError> {
        if let AnyResponse::Basic(response) = &response
            && let Some(text) = response.rejection()
        {
            return Err(ClientError::Rejected(text.to_owned()));
        }
        let AnyResponse::Basic(Response::Failed { cause, leader, text }) = response else {
            self.failure.take();
            return Ok(Some(response));
        };
        let detail = Detail::decode(&text);
        if detail == Some(Detail::Deleted) {
            return Err(self.deleted());
        }
        let is_out_of_memory = detail == Some(Detail::OutOfMemory);
        let is_log_full = detail == Some(Detail::LogFull);
        let text = format!("node {node}: {text}");
        self.failure.replace(Some(text.clone()));
        // Many requests can fail at the same node together, and only the first of them should move
        // the target on to another node.
        if matches!(cause, Cause::Elsewhere | Cause::OutcomeUnknown) && target.node.get() == node {
            target.node.set(leader.unwrap_or_else(|| self.router.member_after(node)));
        }
        match cause {
            Cause::NoSpace if is_out_of_memory => Err(ClientError::OutOfMemory),
            Cause::NoSpace if is_log_full => Err(ClientError::LogFull),
            Cause::NoSpace => Err(ClientError::NoSpace),
            Cause::ReplyTooLarge => Err(ClientError::ReplyTooLarge),
            Cause::OutcomeUnknown if is_proposal => Err(ClientError::OutcomeUnknown(text.into())),
            Cause::Elsewhere | Cause::Overloaded | Cause::OutcomeUnknown => Ok(None),
        }
    }

    /// Returns a connection to `node`, or `None` once the deadline has passed.
    pub(super) async fn connection(
        &self,
        target: &Target<E>,
        node: NodeId,
        deadline: Instant,
    ) -> Option<Result<Rc<Connection<E>>, String>> {
        if self.env().instant() >= deadline {
            return None;
        }
        let cached = target.connection.borrow().clone();
        if let Some(cached) = cached.filter(|cached| cached.peer.node == node && cached.is_open()) {
            return Some(Ok(cached));
        }
        let reached = before(self.env(), deadline, self.router.reach(node, self.shard)).await;
        match &reached {
            Some(Ok(connection)) => drop(target.connection.replace(Some(connection.clone()))),
            // The dial may fail while no request waits for it, and the next one would dial again.
            None if target.node.get() == node => target.node.set(self.router.member_after(node)),
            _ => {}
        }
        reached
    }
}

pub(super) const MISMATCH: &str = "the node's response does not match the request";

/// Exponential backoff between attempts of one request. The first retry, usually a redirect, is
/// immediate.
#[derive(Default)]
pub(super) struct Backoff {
    next: Duration,
    /// The number of further retries that are immediate.
    immediate: usize,
}

impl Backoff {
    pub(super) async fn pause(&mut self, env: &impl ClientEnv, deadline: Instant) {
        before(env, deadline, env.sleep(self.next)).await;
        match self.immediate.checked_sub(1) {
            Some(left) => self.immediate = left,
            None => self.next = (self.next * 2).clamp(CLIENT_PAUSE_MIN, CLIENT_PAUSE_MAX),
        }
    }
}
