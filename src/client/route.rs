//! Finds the core that serves a shard, and retries requests that are known to have had no effect.
//!
//! | attempt fails with | proposal | query |
//! |---|---|---|
//! | no connection, or a rejection | try the hinted leader, else the next member | same |
//! | overload | retry the same node later | same |
//! | lost connection or leadership | outcome unknown | try the next member |
//! | timeout after sending | outcome unknown | unavailable |
//!
//! A node cannot tell a shard that was never created from one that it has not heard of yet. After as
//! many refusals as there are members, the route therefore checks whether the shard exists.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_base::{NodeId, Payloads, ShardId};
use coracle_engine::call::gate::Pass;
use coracle_engine::core::{Committed, Consistency};
use coracle_engine::identity::ClusterUuid;
use coracle_engine::transport::wire::client::{Cause, Detail, Operation, Request, Response};
use coracle_engine::{Replies, SealedBatch};
use coracle_shard::feed::Read;
use coracle_shard::machine::digests::Verification;
use coracle_shard::machine::layers::{Layer, LayerMap};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use futures_util::lock::Mutex;

use super::ClientError;
use super::abandoned::Abandoned;
use super::catalog::CatalogClient;
use super::connection::Connection;
use super::env::{ClientEnv, before};
use super::gates::Passes;
use super::requests::failed;
use super::router::Router;
use crate::catalog::messages::ReplicaReport;
use crate::limits::{CLIENT_PAUSE_MAX, CLIENT_PAUSE_MIN};
use crate::shards::KindReport;

/// A connection, and the pass for proposals on it. There is none until all nodes know gates.
type Entrance<E> = (Rc<Connection<E>>, Option<Pass>);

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
    pub(super) abandoned: Abandoned,
    pub(super) passes: Passes,
    /// The latest failure since the last success, reported by requests that time out.
    failure: RefCell<Option<Failure>>,
    /// The nodes that could not be reached. A redirect to one of them would hide that in `failure`.
    unreached: RefCell<BTreeSet<NodeId>>,
    /// The attempts that were turned away since the last inconclusive check of the shard's existence.
    refusals: Cell<usize>,
    /// The number of such checks that have begun.
    checks: Cell<u64>,
    /// The number of the last check that found no shard. Locked during a check.
    absent_at: Mutex<u64>,
}

impl<E: ClientEnv> Route<E> {
    pub(super) fn new(router: Rc<Router<E>>, shard: ShardId) -> Self {
        let target = || Target { node: router.nearest.clone(), connection: RefCell::default() };
        Self {
            leader: target(),
            replica: target(),
            abandoned: Abandoned::default(),
            passes: Passes::default(),
            router,
            shard,
            failure: RefCell::default(),
            unreached: RefCell::default(),
            refusals: Cell::new(0),
            checks: Cell::new(0),
            absent_at: Mutex::new(0),
        }
    }

    /// Records that the shard was deleted, and returns the error for the caller.
    fn deleted(&self) -> ClientError {
        self.router.deleted.borrow_mut().push(self.shard);
        ClientError::Deleted(self.shard)
    }

    fn unknown(&self) -> ClientError {
        ClientError::UnknownShard { shard: self.shard, shards: self.router.shards.get() }
    }

    /// Returns true if it is time to check whether the shard exists.
    fn is_doubtful(&self) -> bool {
        !self.router.knows_shard(self.shard) && self.refusals.get() >= self.router.member_count()
    }

    /// Returns true if the shard had certainly not been created when this call was made. The future
    /// is boxed because it uses the catalog's route.
    fn is_absent(&self, deadline: Instant) -> LocalBoxFuture<'_, bool> {
        // A check that is already under way may have missed the creation.
        let outdated = self.checks.get();
        let check = async move {
            let mut absent_at = self.absent_at.lock().await;
            if *absent_at <= outdated && self.is_doubtful() {
                self.checks.update(|checks| checks + 1);
                let catalog = CatalogClient::new(self.router.clone());
                match catalog.was_created(self.shard, deadline).await {
                    Some(true) => self.router.note_shard(self.shard),
                    Some(false) => *absent_at = self.checks.get(),
                    None => self.refusals.set(0),
                }
            }
            *absent_at > outdated && !self.router.knows_shard(self.shard)
        };
        before(self.env(), deadline, check).map(|found| found == Some(true)).boxed_local()
    }

    pub(super) fn env(&self) -> &E {
        self.router.env()
    }

    pub(super) fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the UUID of the connected cluster. It can change while the cluster's identity is
    /// provisional.
    pub(super) fn cluster(&self) -> Option<ClusterUuid> {
        self.router.identity.get().map(|identity| identity.uuid)
    }

    /// Returns true if another cluster has taken the place of this one.
    pub(super) fn is_replaced(&self) -> bool {
        self.router.successor().is_some()
    }

    pub(super) async fn layers(
        &self,
        deadline: Instant,
    ) -> Result<Option<Vec<Layer>>, ClientError> {
        let layers = match self.shard.is_fixed() {
            true => self.call(None, &self.leader, &Request::Layers, deadline).await?.layers(),
            false => self.inspect(deadline).await?.0,
        };
        Ok(layers.and_then(|map| map.get(self.shard).map(<[_]>::to_vec)))
    }

    /// Asks for the shard's current kind.
    pub(super) async fn kind(&self, deadline: Instant) -> Result<Option<KindReport>, ClientError> {
        if !self.shard.is_fixed() {
            return Ok(self.inspect(deadline).await?.1);
        }
        let (mut node, mut backoff) = (self.leader.node.get(), self.backoff());
        while self.env().instant() < deadline {
            let soon = deadline.min(self.env().instant() + self.router.election_timeout());
            if let Some(connection) = self.router.reach_node(node, soon).await
                && let Ok(app) = super::kinds::application(&connection, soon).await
            {
                return Ok(app.fixed_kind(self.shard).cloned());
            }
            node = self.router.member_after(node);
            backoff.pause(self.env(), deadline).await;
        }
        Err(self.router.unavailable(format!("no node reported the kind of shard {}", self.shard)))
    }

    /// Returns the layers and the kind of a created shard. Asks the members in turn, because only
    /// those with a replica know them.
    pub(super) async fn inspect(
        &self,
        deadline: Instant,
    ) -> Result<(Option<LayerMap>, Option<KindReport>), ClientError> {
        let (mut node, mut backoff) = (self.leader.node.get(), self.backoff());
        let mut failure = None;
        while self.env().instant() < deadline {
            match self.router.inspect(node, self.shard, deadline).await {
                Some(ReplicaReport::Running { layers, kind, .. }) => {
                    self.router.note_shard(self.shard);
                    return Ok((LayerMap::decode(&layers), kind));
                }
                Some(ReplicaReport::Deleted) => return Err(self.deleted()),
                Some(ReplicaReport::Rejected(text)) => return Err(ClientError::Rejected(text)),
                Some(ReplicaReport::Failed(reason)) => {
                    failure = Some(format!("; on node {node}, {reason}"))
                }
                _ => {}
            }
            node = self.router.member_after(node);
            self.refusals.update(|refusals| refusals.saturating_add(1));
            if self.is_doubtful() && self.is_absent(deadline).await {
                return Err(self.unknown());
            }
            backoff.pause(self.env(), deadline).await;
        }
        let shard = self.shard;
        let advice =
            failure.unwrap_or_else(|| self.router.advice(self.router.members(), ShardId::CATALOG));
        Err(self
            .router
            .unavailable(format!("no node reported a replica of shard {shard} in time{advice}")))
    }

    /// Returns the backoff for one request. A node without a replica of a created shard cannot name
    /// its leader, so each member is tried once without a pause.
    pub(super) fn backoff(&self) -> Backoff {
        Backoff {
            immediate: if self.shard.is_fixed() { 0 } else { self.router.member_count() },
            ..Backoff::default()
        }
    }

    pub(super) fn unavailable(&self) -> ClientError {
        let failure = self.failure.borrow().as_ref().map(|failure| failure.text.clone());
        let failure = failure.unwrap_or_else(|| format!("shard {} was busy", self.shard));
        let advice = self.router.advice(self.unreached.borrow().iter().copied(), self.shard);
        self.router.unavailable(format!("{failure}{advice}"))
    }

    /// Proposes a payload. If `cluster` is given, the payload is never sent to any other cluster.
    pub(super) async fn propose(
        &self,
        cluster: Option<ClusterUuid>,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Committed, ClientError> {
        let request = Request::Propose(self.shard, payload);
        match self.call(cluster, &self.leader, &request, deadline).await? {
            Response::Committed(term, index, reply) => Ok(Committed { term, index, reply }),
            _ => Err(ClientError::OutcomeUnknown(MISMATCH.into())),
        }
    }

    /// Proposes a batch, and returns the reply to its last command.
    pub(super) async fn propose_batch(
        &self,
        commands: Payloads,
        deadline: Instant,
    ) -> Result<Bytes, ClientError> {
        let request = Request::Batch(self.shard, SealedBatch::from_sealed(commands, Replies::Last));
        match self.call(None, &self.leader, &request, deadline).await? {
            Response::BatchCommitted(batch) => {
                Ok(batch.replies.iter_shared().last().unwrap_or_default())
            }
            Response::BatchInterrupted(_, _, text) => Err(ClientError::OutcomeUnknown(text.into())),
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

    /// Waits until a read can no longer overtake the [abandoned](Abandoned) writes.
    #[inline]
    pub(super) async fn settle_writes(&self, deadline: Instant) -> Result<(), ClientError> {
        if self.abandoned.is_empty() && !self.passes.has_lost() {
            return Ok(());
        }
        Box::pin(self.abandoned.settle(self, deadline)).await
    }

    pub(super) async fn revoke_pass(
        &self,
        holder: u64,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let request = Request::Revoke(self.shard, holder);
        self.call(self.cluster(), &self.leader, &request, deadline).await.map(drop)
    }

    /// Returns where to send queries of this `consistency`, and as which operation.
    pub(super) fn query_operation(&self, consistency: Consistency) -> (&Target<E>, Operation) {
        match consistency {
            Consistency::Linearizable => (&self.leader, Operation::Query),
            Consistency::Bounded { staleness } => {
                (&self.replica, Operation::QueryReplica(Some(staleness)))
            }
            Consistency::Stale => (&self.replica, Operation::QueryReplica(None)),
        }
    }

    pub(super) async fn query(
        &self,
        payload: Bytes,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<Bytes, ClientError> {
        let (target, operation) = self.query_operation(consistency);
        match self.call(None, target, &operation.request(self.shard, payload), deadline).await? {
            Response::Answer(reply) => Ok(reply),
            _ => Err(ClientError::Unavailable(MISMATCH.into())),
        }
    }

    /// Reads the shard's log. The time that a node holds the request does not count towards the
    /// deadline.
    pub(super) async fn read_log(
        &self,
        read: Read,
        filter: &[u8],
        mut deadline: Instant,
    ) -> Result<Bytes, ClientError> {
        let latest = deadline + read.wait;
        let target = if read.prefers_leader { &self.leader } else { &self.replica };
        let request = Request::ReadLog(self.shard, [&read.encode()[..], filter].concat().into());
        let mut backoff = self.backoff();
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
                Some(Response::Answer(reply)) => return Ok(reply),
                Some(_) => return Err(ClientError::Unavailable(MISMATCH.into())),
                // A sequel continues the reads before it, which a retry would no longer follow.
                None if read.skipped_reads > 0 => return Err(self.unavailable()),
                None => backoff.pause(self.env(), deadline).await,
            }
        }
    }

    /// Asks the leader to compare the replicas.
    pub(super) async fn verify(&self, deadline: Instant) -> Result<Verification, ClientError> {
        let mut backoff = self.backoff();
        loop {
            let connection = self.connect_to_leader(deadline).await?;
            // Leave time for a result that names the slow replicas.
            let wait = deadline.saturating_duration_since(self.env().instant()) * 9 / 10;
            let response = connection.call(&Request::Verify(self.shard, wait), deadline).await;
            match self.review(&self.leader, connection.peer.node, response, false)? {
                Some(Response::Verified(result)) => return Ok(*result),
                Some(_) => return Err(ClientError::Unavailable(MISMATCH.into())),
                None => backoff.pause(self.env(), deadline).await,
            }
        }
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
        response: Response,
    ) -> Result<Option<Response>, ClientError> {
        self.review(&self.leader, node, response, true)
    }

    async fn call(
        &self,
        cluster: Option<ClusterUuid>,
        target: &Target<E>,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, ClientError> {
        // The proposals to other shards that come this way are not a caller's writes.
        let needs_gate = self.shard == ShardId::CATALOG && request.is_proposal();
        let mut backoff = self.backoff();
        loop {
            let node = target.node.get();
            let response = match self.entrance(target, node, needs_gate, deadline).await {
                None => return Err(self.unavailable()),
                Some(Ok(_)) if cluster.is_some() && cluster != self.cluster() => {
                    return Err(ClientError::Unavailable("the cluster has a new identity".into()));
                }
                Some(Ok((connection, pass))) => {
                    let mut call = connection.requests.start_through(pass, request);
                    connection.wait(&mut call, deadline).await;
                    let (_, response) = call.finish().swap_remove(0);
                    self.passes.note_response(pass, &response);
                    response
                }
                Some(Err(refusal)) => refusal,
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
        response: Response,
        is_proposal: bool,
    ) -> Result<Option<Response>, ClientError> {
        if let Some(text) = response.rejection() {
            return Err(ClientError::Rejected(text.to_owned()));
        }
        let Response::Failed { cause, leader, text } = response else {
            let is_from_shard = is_proposal
                || matches!(response, Response::Answer(_) | Response::BatchCommitted(_));
            // Any node names the layers of a fixed shard, so that does not show that the shard works.
            let names_layers = || response.layers().is_some();
            if is_from_shard && self.failure.borrow_mut().take_if(|_| !names_layers()).is_some() {
                self.unreached.borrow_mut().clear();
            }
            if is_from_shard {
                self.router.note_shard(self.shard);
            }
            return Ok(Some(response));
        };
        let detail = Detail::decode(&text);
        match detail {
            Some(Detail::NeverCreated) => return Err(self.unknown()),
            Some(Detail::Deleted) => return Err(self.deleted()),
            _ => {}
        }
        let text = format!("node {node}: {text}");
        let failure = Failure { node, detail, text: text.clone() };
        if !self.failure.borrow().as_ref().is_some_and(|known| known.explains(&failure)) {
            self.failure.replace(Some(failure));
        }
        // Many requests can fail at the same node together, and only the first of them should move
        // the target on to another node.
        if matches!(cause, Cause::Elsewhere | Cause::OutcomeUnknown) && target.node.get() == node {
            self.refusals.update(|refusals| refusals.saturating_add(1));
            target.node.set(leader.unwrap_or_else(|| self.router.member_after(node)));
        }
        match cause {
            Cause::NoSpace if detail == Some(Detail::OutOfMemory) => Err(ClientError::OutOfMemory),
            Cause::NoSpace if detail == Some(Detail::LogFull) => Err(ClientError::LogFull),
            Cause::NoSpace => Err(ClientError::NoSpace),
            Cause::ReplyTooLarge => Err(ClientError::ReplyTooLarge),
            Cause::OutcomeUnknown if is_proposal => Err(ClientError::OutcomeUnknown(text.into())),
            Cause::Elsewhere | Cause::Overloaded | Cause::OutcomeUnknown => Ok(None),
        }
    }

    /// Connects to `node`, and gets its gate if the request `needs_gate`. Returns `None` once the
    /// deadline has passed. A failure is a response that says that the request was not sent.
    pub(super) async fn entrance(
        &self,
        target: &Target<E>,
        node: NodeId,
        needs_gate: bool,
        deadline: Instant,
    ) -> Option<Result<Entrance<E>, Response>> {
        let connection = match self.connection(target, node, deadline).await? {
            Ok(connection) => connection,
            Err(text) => return Some(Err(failed(Cause::Elsewhere, &text))),
        };
        if !needs_gate {
            return Some(Ok((connection, None)));
        }
        let pass = self.passes.get(self, &connection, deadline).await;
        Some(pass.map(|pass| (connection, pass)))
    }

    /// Returns a connection to `node`, or `None` once the deadline has passed. The caller passes
    /// the text of a failure to [`review`](Self::review), unchanged.
    async fn connection(
        &self,
        target: &Target<E>,
        node: NodeId,
        deadline: Instant,
    ) -> Option<Result<Rc<Connection<E>>, String>> {
        if self.is_doubtful() && self.is_absent(deadline).await {
            return Some(Err(Detail::NeverCreated.to_string()));
        }
        if self.env().instant() >= deadline {
            return None;
        }
        let cached = target.connection.borrow().clone();
        if let Some(cached) = cached.filter(|cached| cached.peer.node == node && cached.is_open()) {
            return Some(Ok(cached));
        }
        let reached = before(self.env(), deadline, self.router.reach(node, self.shard)).await;
        if !matches!(reached, Some(Ok(_))) {
            self.unreached.borrow_mut().insert(node);
        }
        match &reached {
            Some(Ok(connection)) => drop(target.connection.replace(Some(connection.clone()))),
            // The dial may fail while no request waits for it, and the next one would dial again.
            None if target.node.get() == node => target.node.set(self.router.member_after(node)),
            _ => {}
        }
        reached
    }
}

/// A failed attempt, which is reported if the request times out.
struct Failure {
    node: NodeId,
    detail: Option<Detail>,
    text: String,
}

impl Failure {
    /// Returns true if this failure says why another node knows no leader.
    fn explains(&self, later: &Self) -> bool {
        self.detail == Some(Detail::Stopped)
            && later.detail == Some(Detail::NoLeader)
            && self.node != later.node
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
    /// The end of a pause that a deadline has cut short. If each call began it anew, calls with a shorter
    /// timeout would never be sent.
    unfinished: Option<Instant>,
}

impl Backoff {
    pub(super) async fn pause(&mut self, env: &impl ClientEnv, deadline: Instant) {
        let now = env.instant();
        let end = *self.unfinished.get_or_insert(now + self.next);
        if before(env, deadline, env.sleep(end.saturating_duration_since(now))).await.is_none() {
            return;
        }
        self.unfinished = None;
        match self.immediate.checked_sub(1) {
            Some(left) => self.immediate = left,
            None => self.next = (self.next * 2).clamp(CLIENT_PAUSE_MIN, CLIENT_PAUSE_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_io::any::AnyEnv;
    use coracle_io::runtime::{CoreSpec, GlommioEnv, spawn_core};

    use super::*;
    use crate::client::Scoped;

    #[test]
    fn calls_with_short_timeouts_get_past_a_long_pause() {
        let test = |env: GlommioEnv| async move {
            let env = Scoped::unbounded(AnyEnv::Real(env));
            let mut backoff = Backoff { next: CLIENT_PAUSE_MAX, ..Backoff::default() };
            for _ in 0..1000 {
                let deadline = env.instant() + CLIENT_PAUSE_MAX / 4;
                backoff.pause(&env, deadline).await;
                if env.instant() < deadline {
                    return true;
                }
            }
            false
        };
        let core = spawn_core(CoreSpec::new("test"), test).expect("the thread starts");
        assert!(core.join().expect("the test does not panic"), "no call had time left");
    }

    #[test]
    fn a_stopped_replica_is_reported_rather_than_the_lack_of_a_leader() {
        let at = |node, detail| Failure { node: NodeId(node), detail, text: String::new() };
        let stopped = at(1, Some(Detail::Stopped));
        assert!(stopped.explains(&at(2, Some(Detail::NoLeader))));
        assert!(!stopped.explains(&at(1, Some(Detail::NoLeader))));
        assert!(!stopped.explains(&at(2, None)));
    }
}
