//! Serves clients in other processes, which connect to the peer port
//! ([`wire::client`](crate::transport::wire::client)).
//!
//! Each connection has one task, which submits requests in arrival order and sends responses as
//! they become ready. The task stops reading while its window is full or the client is not reading
//! responses, so TCP applies backpressure.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, LocalBoxFuture, select};
use futures_util::stream::{self, FuturesUnordered, Stream};
use futures_util::{FutureExt, StreamExt};

use crate::client::command::{Committed, Consistency};
use crate::client::handle::CoreHandle;
use crate::digests::{Verification, VerifyError};
use crate::durable::history::Read;
use crate::durable::history::limits::READS_PER_CONNECTION_MAX;
use crate::durable::{HistorySource, Lanes};
use crate::env::{Env, StreamReader, StreamWriter};
use crate::error::Stop;
use crate::layers::LayerMap;
use crate::limits::{
    LAYER_QUERY_TIMEOUT, RECEIVE_CHUNK_BYTES, REMOTE_ANSWERED_BATCHES_MAX, REMOTE_BATCH_BYTES_MAX,
    REMOTE_CLIENTS_MAX, REMOTE_KEEP_ALIVE, REMOTE_QUERIES_MAX, REMOTE_REPLY_BYTES_MAX,
    REMOTE_REQUESTS_MAX, REMOTE_WRITE_TIMEOUT,
};
use crate::pending::{CorePending, Pending};
use crate::transport::manager::ServeClients;
use crate::transport::members::MemberList;
use crate::transport::wire::client::{
    AnyRequest, AnyResponse, Cause, Description, Detail, Request, Response, reserve_for_read,
};
use crate::{BatchError, CommittedBatch, NodeId, ProposeError, QueryError, Replies};

/// The first peer protocol version in which nodes accept client batches and sessions accept ordered
/// entries.
const BATCHES_SINCE: u8 = 7;

/// The service for the remote clients of one core.
pub(crate) struct ClientService {
    core: CoreHandle,
    cores: u16,
    election_timeout: Duration,
    /// The encoded state machine layers (such as sessions and timers) of the core's shards, if
    /// known.
    layers: Option<Bytes>,
    connections: Cell<usize>,
}

impl<E: Env> ServeClients<E> for ClientService {
    async fn serve(
        &self,
        env: E,
        (reader, mut writer): (E::Reader, E::Writer),
        received: BytesMut,
    ) {
        writer.keep_alive(REMOTE_KEEP_ALIVE);
        let is_admitted = self.connections.replace(self.connections.get() + 1) < REMOTE_CLIENTS_MAX;
        let result = if is_admitted {
            self.exchange(&env, reader, &mut writer, received).await
        } else {
            let text = format!("this core already serves {REMOTE_CLIENTS_MAX} clients");
            let mut out = BytesMut::new();
            failed(Cause::Overloaded, None, &text).encode(0, &mut out);
            send(&env, &mut writer, &mut out).await
        };
        self.connections.set(self.connections.get() - 1);
        if let Err(error) = result {
            tracing::debug!("remote client connection closed: {error}");
        }
    }
}

impl ClientService {
    pub(crate) fn new(
        core: CoreHandle,
        cores: u16,
        election_timeout: Duration,
        layers: Option<&LayerMap>,
    ) -> Rc<Self> {
        let layers = layers.map(LayerMap::encode);
        Rc::new(Self { core, cores, election_timeout, layers, connections: Cell::new(0) })
    }

    async fn exchange<E: Env>(
        &self,
        env: &E,
        reader: E::Reader,
        writer: &mut E::Writer,
        received: BytesMut,
    ) -> io::Result<()> {
        let (mut arrivals, mut requests) = (pin!(receive(reader, received)), VecDeque::new());
        let (mut window, mut out) = (Window::new(self.core.view().node), BytesMut::new());
        let has_room = |out: &BytesMut| out.len() < RECEIVE_CHUNK_BYTES;
        loop {
            while has_room(&out) && window.respond(&mut out).now_or_never().is_some() {}
            while has_room(&out)
                && !window.is_full()
                && let Some((id, request)) = requests.pop_front()
            {
                self.submit(env, id, request, &mut window, &mut out);
            }
            if !out.is_empty() {
                send(env, writer, &mut out).await?;
                env.yield_now().await;
            } else if window.is_full() {
                window.respond(&mut out).await;
            } else if let Either::Right((arrived, _)) =
                select(pin!(window.respond(&mut out)), arrivals.next()).await
            {
                let Some(arrived) = arrived else { return Ok(()) };
                requests = arrived?;
            }
        }
    }

    fn submit(
        &self,
        env: &impl Env,
        id: u64,
        request: AnyRequest,
        window: &mut Window,
        out: &mut BytesMut,
    ) {
        let request = match request {
            AnyRequest::Basic(request) => request,
            AnyRequest::IsUpgraded => {
                let is_upgraded = self.core.view().all_support(BATCHES_SINCE);
                return AnyResponse::upgraded(is_upgraded).encode(id, out);
            }
            AnyRequest::HealthReports { relay } => {
                let Some(reporter) = &*self.core.commands().health_reporter.borrow() else {
                    return failed(Cause::Elsewhere, None, &"it has no health report")
                        .encode(id, out);
                };
                return window.node_request = Some((id, reporter.0(relay)));
            }
            AnyRequest::Balancer(message) => {
                let Some(balancer) = self.core.commands().balancer() else {
                    return failed(Cause::Elsewhere, None, &"it has no balancer").encode(id, out);
                };
                return window.node_request = Some((id, balancer.answer(message)));
            }
            AnyRequest::Catalog(message) => {
                let Some(catalog) = &*self.core.commands().catalog.borrow() else {
                    return Response::Answer(Bytes::new()).encode(id, out);
                };
                let busy = QueryError::Overloaded("too many requests about created shards");
                if window.reads.len() >= READS_PER_CONNECTION_MAX {
                    return of_query(Err(busy), window.node).encode(id, out);
                }
                let reply = catalog.0(message).map(move |reply| reply.ok_or(busy));
                return window.push_read(id, reply);
            }
            AnyRequest::CanVerify => return AnyResponse::CAN_VERIFY.encode(id, out),
            AnyRequest::Verify(shard, wait) => {
                if window.reads.len() >= READS_PER_CONNECTION_MAX {
                    let text = "this connection has too many slow requests";
                    return failed(Cause::Overloaded, None, &text).encode(id, out);
                }
                let (outcome, node) = (self.core.verify(shard, wait), window.node);
                let response = outcome.map(move |outcome| (id, of_verification(outcome, node)));
                return window.reads.push(response.boxed_local());
            }
            AnyRequest::ReadLog(shard, read) => {
                let refusal = match Read::decode(&read) {
                    None => failed(Cause::Overloaded, Some(window.node), &"the read is malformed"),
                    // Waiting for room would hold up the other requests for as long as reads wait.
                    Some(_) if window.reads.len() >= READS_PER_CONNECTION_MAX => {
                        failed(Cause::Overloaded, None, &"this connection has too many readers")
                    }
                    Some(read) => {
                        return window.read(env, id, self.core.history(shard, read), read);
                    }
                };
                return refusal.encode(id, out);
            }
            AnyRequest::Batch(shard, batch) => {
                let (bytes, replies) = (batch.commands().packed_bytes(), batch.replies());
                let outcome = self.core.propose_sealed(shard, batch);
                let is_answered = replies == Replies::All;
                window.batch_bytes += bytes;
                window.answered_batches += usize::from(is_answered);
                return window.batches.push(BatchCall { id, bytes, is_answered, outcome });
            }
        };
        let (shard, payload, consistency) = match request {
            Request::Describe => {
                let response = match &self.layers {
                    Some(layers) if id != 0 => Response::Answer(layers.clone()),
                    _ => Response::Description(Box::new(self.describe())),
                };
                return response.encode(id, out);
            }
            Request::Propose(shard, payload) => {
                return window.proposals.push(Call(id, self.core.propose_here(shard, payload)));
            }
            Request::Query(shard, payload) => (shard, payload, Consistency::Linearizable),
            Request::QueryReplica(shard, payload, None) => (shard, payload, Consistency::Stale),
            Request::QueryReplica(shard, payload, Some(staleness)) => {
                (shard, payload, Consistency::Bounded { staleness })
            }
        };
        window.queries.push(Call(id, self.core.query_here(shard, payload, consistency)));
    }

    fn describe(&self) -> Description {
        let (view, cluster) = (self.core.view(), &self.core.commands().cluster);
        let records = cluster.member_table.borrow().records().cloned().collect();
        Description {
            node: view.node,
            core: view.core,
            cores: self.cores,
            shards: view.shards,
            election_timeout: self.election_timeout,
            members: MemberList { identity: cluster.identity.get(), records },
        }
    }
}

/// Requests the shard layers from the core at `address`. Returns `None` if that core is down, slow
/// or runs an older version.
pub(crate) async fn ask_for_layers<E: Env>(env: &E, address: &str) -> Option<LayerMap> {
    let ask = async {
        let (mut reader, mut writer) = env.connect(address, LAYER_QUERY_TIMEOUT).await.ok()?;
        let mut buffer = BytesMut::new();
        Request::Describe.encode(1, &mut buffer);
        send(env, &mut writer, &mut buffer).await.ok()?;
        loop {
            buffer.reserve(RECEIVE_CHUNK_BYTES);
            reader.read(&mut buffer).await.ok().filter(|bytes| *bytes > 0)?;
            if let Some((_, response)) = Response::decode(&mut buffer).ok()? {
                return response.layers();
            }
        }
    };
    match select(pin!(ask), pin!(env.sleep(LAYER_QUERY_TIMEOUT))).await {
        Either::Left((layers, _)) => layers,
        Either::Right(_) => None,
    }
}

/// Returns a stream of a connection's requests, one item for all requests completed by one read.
/// Unlike a read, waiting for the next item is cancel safe.
fn receive(
    reader: impl StreamReader,
    received: BytesMut,
) -> impl Stream<Item = io::Result<VecDeque<(u64, AnyRequest)>>> {
    stream::try_unfold((reader, received), async |(mut reader, mut received)| {
        let mut requests = VecDeque::new();
        loop {
            while let Some(request) = AnyRequest::decode(&mut received).map_err(io::Error::other)? {
                requests.push_back(request);
            }
            if !requests.is_empty() {
                return Ok(Some((requests, (reader, received))));
            }
            reserve_for_read(&mut received);
            if reader.read(&mut received).await? == 0 {
                return Ok(None);
            }
        }
    })
}

async fn send<E: Env>(
    env: &E,
    writer: &mut impl StreamWriter,
    out: &mut BytesMut,
) -> io::Result<()> {
    let mut buffers = vec![std::mem::take(out).freeze()];
    match select(pin!(writer.write_all(&mut buffers)), pin!(env.sleep(REMOTE_WRITE_TIMEOUT))).await
    {
        Either::Left((written, _)) => written,
        Either::Right(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// The in-flight requests of a connection.
struct Window {
    node: NodeId,
    proposals: FuturesUnordered<Call<Committed, ProposeError>>,
    queries: FuturesUnordered<Call<Bytes, QueryError>>,
    /// Requests that may wait for a long time: reads of logs, questions about created shards, and
    /// comparisons of replicas.
    reads: FuturesUnordered<LocalBoxFuture<'static, (u64, AnyResponse)>>,
    lanes: Rc<Lanes>,
    batches: FuturesUnordered<BatchCall>,
    batch_bytes: usize,
    /// Number of batches that request all replies.
    answered_batches: usize,
    /// A request for health reports or to the balancer, which the node answers as a whole.
    node_request: Option<(u64, LocalBoxFuture<'static, Option<Bytes>>)>,
}

impl Window {
    fn new(node: NodeId) -> Self {
        let (proposals, queries, reads, lanes, batches) = Default::default();
        let (batch_bytes, answered_batches, node_request) = (0, 0, None);
        Self {
            node,
            proposals,
            queries,
            reads,
            lanes,
            batches,
            batch_bytes,
            answered_batches,
            node_request,
        }
    }

    fn read(
        &self,
        env: &impl Env,
        id: u64,
        source: Pending<HistorySource, QueryError>,
        read: Read,
    ) {
        let (env, lanes) = (env.clone(), self.lanes.clone());
        let reply = async move {
            source.await?.read(&read, async { env.sleep(read.wait).await }, &lanes).await
        };
        self.push_read(id, reply);
    }

    fn push_read(&self, id: u64, reply: impl Future<Output = Result<Bytes, QueryError>> + 'static) {
        let node = self.node;
        let response = reply.map(move |reply| (id, AnyResponse::Basic(of_query(reply, node))));
        self.reads.push(response.boxed_local());
    }

    fn is_full(&self) -> bool {
        self.proposals.len() + self.batches.len() >= REMOTE_REQUESTS_MAX
            || self.queries.len() >= REMOTE_QUERIES_MAX
            || self.batch_bytes >= REMOTE_BATCH_BYTES_MAX
            || self.answered_batches >= REMOTE_ANSWERED_BATCHES_MAX
            || self.node_request.is_some()
    }

    /// Waits for the next result and appends its response to `out`. Cancel safe.
    async fn respond(&mut self, out: &mut BytesMut) {
        let next = std::future::poll_fn(|cx| {
            if let Poll::Ready(Some((id, outcome))) = self.proposals.poll_next_unpin(cx) {
                return Poll::Ready((id, AnyResponse::Basic(of_proposal(outcome, self.node))));
            }
            if !self.batches.is_empty()
                && let Poll::Ready(Some((id, bytes, is_answered, outcome))) =
                    self.batches.poll_next_unpin(cx)
            {
                self.batch_bytes -= bytes;
                self.answered_batches -= usize::from(is_answered);
                return Poll::Ready((id, of_batch(outcome, self.node)));
            }
            if let Some((id, reports)) = &mut self.node_request
                && let (id, Poll::Ready(reports)) = (*id, reports.poll_unpin(cx))
            {
                self.node_request = None;
                let busy = || failed(Cause::Overloaded, None, &"it cannot answer now");
                let response = reports.map_or_else(busy, Response::Answer);
                return Poll::Ready((id, AnyResponse::Basic(response)));
            }
            let answered = match self.queries.poll_next_unpin(cx) {
                Poll::Ready(Some((id, outcome))) => {
                    Some((id, AnyResponse::Basic(of_query(outcome, self.node))))
                }
                _ if self.reads.is_empty() => None,
                _ => ready!(self.reads.poll_next_unpin(cx)),
            };
            answered.map_or(Poll::Pending, Poll::Ready)
        });
        let (id, response) = next.await;
        match &response {
            AnyResponse::Basic(Response::Committed(.., reply) | Response::Answer(reply))
                if reply.len() > REMOTE_REPLY_BYTES_MAX =>
            {
                failed(Cause::ReplyTooLarge, None, &"the reply is too large").encode(id, out);
            }
            _ => response.encode(id, out),
        }
    }
}

/// A request id and the request's pending result.
struct Call<T, E>(u64, CorePending<T, E>);

impl<T, E> Future for Call<T, E> {
    type Output = (u64, Result<T, E>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.1.poll_unpin(cx).map(|outcome| (self.0, outcome))
    }
}

/// An in-flight batch, and the amounts that it counts towards the connection's limits.
struct BatchCall {
    id: u64,
    bytes: usize,
    is_answered: bool,
    outcome: Pending<CommittedBatch, BatchError>,
}

impl Future for BatchCall {
    type Output = (u64, usize, bool, Result<CommittedBatch, BatchError>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.outcome.poll_unpin(cx).map(|outcome| (self.id, self.bytes, self.is_answered, outcome))
    }
}

fn of_batch(outcome: Result<CommittedBatch, BatchError>, node: NodeId) -> AnyResponse {
    match outcome {
        Ok(applied) => AnyResponse::Committed(applied),
        Err(BatchError::Failed(error)) => AnyResponse::Basic(of_proposal(Err(error), node)),
        Err(BatchError::Interrupted { applied, cause: error }) => {
            let cause =
                if error.outcome_is_unknown() { Cause::OutcomeUnknown } else { Cause::Elsewhere };
            AnyResponse::Interrupted(applied, cause, error.to_string())
        }
        Err(BatchError::Rejected { position, reason }) => {
            AnyResponse::Dropped(position as u32, reason)
        }
        // The batch exceeds a limit. `OutcomeUnknown` with a node id encodes a rejection.
        Err(error) => AnyResponse::Basic(failed(Cause::OutcomeUnknown, Some(node), &error)),
    }
}

fn of_verification(outcome: Result<Verification, VerifyError>, node: NodeId) -> AnyResponse {
    AnyResponse::Basic(match outcome {
        Ok(result) => return AnyResponse::Verified(Box::new(result)),
        Err(VerifyError::Refused(error)) => of_proposal(Err(error), node),
        // The nodes need a moment to agree after the last one has started.
        Err(error @ VerifyError::NotUpgraded) => failed(Cause::Overloaded, None, &error),
        // A node id encodes a rejection.
        Err(error @ VerifyError::Unsupported(_)) => failed(Cause::Overloaded, Some(node), &error),
    })
}

fn of_proposal(outcome: Result<Committed, ProposeError>, node: NodeId) -> Response {
    match outcome {
        Ok(Committed { term, index, reply }) => Response::Committed(term, index, reply),
        // Encode a rejection so that older clients return the error and its text without retrying.
        Err(error) if error.rejection().is_some() => {
            failed(Cause::OutcomeUnknown, Some(node), &error)
        }
        Err(error) if error.outcome_is_unknown() => failed(Cause::OutcomeUnknown, None, &error),
        Err(error @ ProposeError::NotLeader { leader, .. }) => {
            failed(Cause::Elsewhere, leader, &error)
        }
        Err(error) if error.stop() == Some(Stop::Deleted) => {
            failed(Cause::Elsewhere, None, &Detail::Deleted)
        }
        Err(ProposeError::OUT_OF_MEMORY) => failed(Cause::NoSpace, None, &Detail::OutOfMemory),
        Err(ProposeError::LOG_FULL) => failed(Cause::NoSpace, None, &Detail::LogFull),
        Err(error @ ProposeError::Overloaded(_)) => failed(Cause::Overloaded, None, &error),
        Err(error @ ProposeError::NoSpace) => failed(Cause::NoSpace, None, &error),
        Err(error) => failed(Cause::Elsewhere, None, &error),
    }
}

fn of_query(outcome: Result<Bytes, QueryError>, node: NodeId) -> Response {
    match outcome {
        Ok(reply) => Response::Answer(reply),
        // Encode a rejection so that older clients retry the query on this node with backoff, and
        // report the error text when they time out.
        Err(error) if error.rejection().is_some() => failed(Cause::Overloaded, Some(node), &error),
        Err(
            error @ (QueryError::NotLeader { leader, .. } | QueryError::TooStale { leader, .. }),
        ) => failed(Cause::Elsewhere, leader, &error),
        Err(error) if error.stop() == Some(Stop::Deleted) => {
            failed(Cause::Elsewhere, None, &Detail::Deleted)
        }
        Err(error @ QueryError::Overloaded(_)) => failed(Cause::Overloaded, None, &error),
        Err(error) => failed(Cause::Elsewhere, None, &error),
    }
}

fn failed(cause: Cause, leader: Option<NodeId>, text: &impl ToString) -> Response {
    Response::Failed { cause, leader, text: text.to_string() }
}
