//! [`Window`]: the requests that a connection has in flight.
//!
//! While the window is full, the next request waits, and so do all behind it. Two rules keep one
//! shard from holding up the others. A shard with little in flight may exceed the limits, up to
//! twice their size. And a shard that has answered nothing for a while has its requests refused.

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::collections::payloads::packed_bytes;
use coracle_base::env::Env;
use coracle_base::limits::RECEIVE_CHUNK_BYTES;
use coracle_base::{NodeId, Permit, ShardId};
use coracle_shard::feed::limits::READS_PER_CONNECTION_MAX;
use coracle_shard::feed::{KeyFilter, Read, Reply, Verify};
use futures_channel::oneshot;
use futures_util::future::{LocalBoxFuture, select};
use futures_util::stream::{FuturesUnordered, StreamFuture};
use futures_util::{FutureExt, StreamExt};
use rustc_hash::FxHashMap;

use super::load::Load;
use super::responses::{failed, of_proposal, of_query};
use super::results::{RoundResults, Step};
use super::rounds::{Clock, Queries, Responses};
use crate::call::gate::Pass;
use crate::call::pending::{CorePending, Pending};
use crate::call::round::Responder;
use crate::durable::{FeedSource, Lanes};
use crate::error::{ProposeError, QueryError};
use crate::intake::command::Committed;
use crate::limits::{REMOTE_REPLY_BYTES_MAX, REMOTE_SHARD_REQUESTS, REMOTE_STUCK_AFTER};
use crate::transport::wire::client::{Cause, Request, Response};

pub(super) enum Verdict {
    Admit,
    Wait,
    Refuse,
}

/// A shard with requests in flight.
struct Busy {
    requests: usize,
    /// When it was first seen to have work and no new answer.
    silent_since: Option<Duration>,
}

type Calls<T, E> = FuturesUnordered<Tagged<(u64, ShardId), CorePending<T, E>>>;

type Slow = LocalBoxFuture<'static, (u64, Response)>;

pub(super) struct Window {
    pub(super) node: NodeId,
    pub(super) now: Duration,
    /// Whether the client has asked for reports that its requests are arriving slowly.
    pub(super) wants_progress: bool,
    /// The pass for the next request, if that has this id.
    pub(super) next_pass: Option<(u64, Pass)>,
    pub(super) clock: Clock,
    load: Load,
    /// It is never iterated, so its order has no effect.
    shards: FxHashMap<ShardId, Busy>,
    proposals: Calls<Committed, ProposeError>,
    queries: Calls<Bytes, QueryError>,
    rounds: RoundResults,
    /// Batches, and rounds of queries.
    groups: FuturesUnordered<Tagged<(Load, ShardId), StreamFuture<Responses>>>,
    /// Requests that may wait for a long time: questions about created shards, and comparisons of
    /// replicas.
    pub(super) slow: FuturesUnordered<Slow>,
    /// The reads of logs, and their number for each shard.
    reads: FuturesUnordered<Tagged<ShardId, Slow>>,
    reads_by_shard: BTreeMap<ShardId, usize>,
    /// A read of a log waits for new commands only while its sender is here.
    wanted_reads: BTreeMap<u64, oneshot::Sender<()>>,
    /// The same for rounds of queries.
    wanted_queries: Vec<(u64, oneshot::Sender<()>)>,
    pub(super) lanes: Rc<Lanes>,
    /// Replies that were too large to copy, each after the bytes that precede it. They must be sent
    /// before the responses in the buffer.
    pub(super) unsent: Vec<[Bytes; 2]>,
    /// A request for health reports or to the balancer, which the node answers as a whole.
    pub(super) node_request: Option<(u64, LocalBoxFuture<'static, Option<Bytes>>)>,
}

impl Window {
    pub(super) fn new(node: NodeId, clock: Clock, lanes: Rc<Lanes>) -> Self {
        Self {
            node,
            clock,
            now: Duration::ZERO,
            wants_progress: false,
            next_pass: None,
            load: Load::default(),
            shards: FxHashMap::default(),
            proposals: FuturesUnordered::new(),
            queries: FuturesUnordered::new(),
            rounds: RoundResults::new(node),
            groups: FuturesUnordered::new(),
            slow: FuturesUnordered::new(),
            reads: FuturesUnordered::new(),
            reads_by_shard: BTreeMap::new(),
            wanted_reads: BTreeMap::new(),
            wanted_queries: Vec::new(),
            lanes,
            unsent: Vec::new(),
            node_request: None,
        }
    }

    /// Decides what happens to the next request.
    pub(super) fn decide(&mut self, request: &Request) -> Verdict {
        if self.node_request.is_some() {
            return Verdict::Wait;
        }
        let Some(shard) = shard_of(request).filter(|_| self.load.reaches(100)) else {
            return Verdict::Admit;
        };
        let Some(busy) = self.shards.get_mut(&shard) else {
            return if self.load.reaches(200) { Verdict::Wait } else { Verdict::Admit };
        };
        if self.now >= *busy.silent_since.get_or_insert(self.now) + REMOTE_STUCK_AFTER {
            Verdict::Refuse
        } else if busy.requests < REMOTE_SHARD_REQUESTS && !self.load.reaches(150) {
            Verdict::Admit
        } else {
            Verdict::Wait
        }
    }

    pub(super) fn push_proposal(
        &mut self,
        id: u64,
        shard: ShardId,
        outcome: CorePending<Committed, ProposeError>,
    ) {
        self.begin(shard, Load::PROPOSAL);
        self.proposals.push(Tagged((id, shard), outcome));
    }

    pub(super) fn push_query(
        &mut self,
        id: u64,
        shard: ShardId,
        outcome: CorePending<Bytes, QueryError>,
    ) {
        self.begin(shard, Load::QUERY);
        self.queries.push(Tagged((id, shard), outcome));
    }

    /// Adds a round of proposals, and returns the responder that ends it.
    pub(super) fn push_round(
        &mut self,
        id: u64,
        shard: ShardId,
        load: Load,
    ) -> Responder<ProposeError> {
        self.begin(shard, load);
        self.rounds.responder(id, shard, load)
    }

    /// Adds a batch or a round of queries.
    pub(super) fn push(&mut self, shard: ShardId, load: Load, responses: Responses) {
        self.begin(shard, load);
        self.groups.push(Tagged((load, shard), responses.into_future()));
    }

    fn begin(&mut self, shard: ShardId, load: Load) {
        self.load = self.load.combine(load, |total, own| total + own);
        let busy = Busy { requests: 0, silent_since: Some(self.now) };
        self.shards.entry(shard).or_insert(busy).requests += 1;
    }

    fn end(&mut self, shard: ShardId, load: Load) {
        self.load = self.load.combine(load, |total, own| total - own);
        let Entry::Occupied(mut busy) = self.shards.entry(shard) else { return };
        match busy.get().requests {
            requests @ 2.. => *busy.get_mut() = Busy { requests: requests - 1, silent_since: None },
            _ => drop(busy.remove()),
        }
    }

    /// Records that a shard has answered a part of a request.
    fn note_answer(&mut self, shard: ShardId) {
        self.shards.entry(shard).and_modify(|busy| busy.silent_since = None);
    }

    /// The first read of each shard always has room, so that one client can follow all of them.
    pub(super) fn has_room_to_read(&self, shard: ShardId) -> bool {
        !self.reads_by_shard.contains_key(&shard)
            || self.reads.len() - self.reads_by_shard.len() < READS_PER_CONNECTION_MAX
    }

    pub(super) fn read(
        &mut self,
        env: &impl Env,
        (id, shard, permit): (u64, ShardId, Permit),
        source: Pending<FeedSource, QueryError>,
        (read, filter): (Read, Option<Box<KeyFilter>>),
    ) {
        let (env, lanes, (wanted, cancelled)) =
            (env.clone(), self.lanes.clone(), oneshot::channel());
        self.wanted_reads.insert(id, wanted);
        let timeout =
            async move { _ = select(std::pin::pin!(env.sleep(read.wait)), cancelled).await };
        // After damage in a sequel, the client goes on with a plain read, so the node finds it too.
        let verify = if read.skipped_reads > 0 { Verify::Ends } else { Verify::All };
        let node = self.node;
        let reply = async move {
            let _permit = permit;
            source.await?.read((read, filter.as_deref()), timeout, &lanes, verify).await
        };
        let response = reply.map(move |reply| match reply {
            Ok(reply) if verify == Verify::Ends && Reply::has_records(&reply) => {
                (id, Response::Records(reply))
            }
            reply => (id, of_query(reply, node)),
        });
        *self.reads_by_shard.entry(shard).or_default() += 1;
        self.reads.push(Tagged(shard, response.boxed_local()));
    }

    /// Adds a round of queries.
    pub(super) fn push_queries(&mut self, queries: Queries) {
        let (wanted, cancelled) = oneshot::channel();
        self.wanted_queries.retain(|(_, wanted)| !wanted.is_canceled());
        self.wanted_queries.push((queries.id, wanted));
        let load = Load { bytes: packed_bytes(&queries.rest), ..Load::QUERY };
        self.push(queries.shard, load, queries.run(cancelled));
    }

    pub(super) fn cancel(&mut self, id: u64) {
        self.wanted_queries.retain(|(round, _)| *round != id);
        self.wanted_reads.remove(&id);
    }

    pub(super) fn push_slow(
        &self,
        id: u64,
        reply: impl Future<Output = Result<Bytes, QueryError>> + 'static,
    ) {
        let node = self.node;
        let response = reply.map(move |reply| (id, of_query(reply, node)));
        self.slow.push(response.boxed_local());
    }

    /// Waits until a request has a response, which it appends to `out`, or has ended. Cancel safe.
    pub(super) async fn respond(&mut self, out: &mut BytesMut) {
        let Some((id, response)) = std::future::poll_fn(|cx| self.poll_next(cx)).await else {
            return;
        };
        match &response {
            Response::Committed(.., reply) | Response::Answer(reply)
                if reply.len() > REMOTE_REPLY_BYTES_MAX =>
            {
                failed(Cause::ReplyTooLarge, None, &"the reply is too large").encode(id, out);
            }
            Response::Answer(reply) if reply.len() >= RECEIVE_CHUNK_BYTES => {
                Response::encode_answer_start(reply, id, out);
                self.unsent.push([std::mem::take(out).freeze(), reply.clone()]);
            }
            Response::Records(records) if records.len() >= RECEIVE_CHUNK_BYTES => {
                Response::encode_records_start(records, id, out);
                self.unsent.push([std::mem::take(out).freeze(), records.clone()]);
            }
            _ => response.encode(id, out),
        }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<(u64, Response)>> {
        let ready = |id, response| Poll::Ready(Some((id, response)));
        if let Poll::Ready(((id, shard), outcome)) = poll_any(&mut self.proposals, cx) {
            self.end(shard, Load::PROPOSAL);
            return ready(id, of_proposal(outcome, self.node));
        }
        if let Poll::Ready(((id, shard), outcome)) = poll_any(&mut self.queries, cx) {
            self.end(shard, Load::QUERY);
            return ready(id, of_query(outcome, self.node));
        }
        if let Poll::Ready(Step { shard, response, ended }) = self.rounds.poll_next(cx) {
            match ended {
                Some(load) => self.end(shard, load),
                None => self.note_answer(shard),
            }
            return Poll::Ready(response);
        }
        if let Poll::Ready(((load, shard), (response, rest))) = poll_any(&mut self.groups, cx) {
            self.end(shard, load);
            if response.is_some() {
                self.push(shard, load, rest);
            }
            return Poll::Ready(response);
        }
        if let Some((id, reports)) = &mut self.node_request
            && let (id, Poll::Ready(reports)) = (*id, reports.poll_unpin(cx))
        {
            self.node_request = None;
            let busy = || failed(Cause::Overloaded, None, &"it cannot answer now");
            return ready(id, reports.map_or_else(busy, Response::Answer));
        }
        if let Poll::Ready(response) = poll_any(&mut self.slow, cx) {
            return Poll::Ready(Some(response));
        }
        let (shard, (id, response)) = ready!(poll_any(&mut self.reads, cx));
        if let Some(count @ 2..) = self.reads_by_shard.remove(&shard) {
            self.reads_by_shard.insert(shard, count - 1);
        }
        self.wanted_reads.remove(&id);
        Poll::Ready(Some((id, response)))
    }
}

/// Returns the shard of a request that counts towards the [`Load`].
fn shard_of(request: &Request) -> Option<ShardId> {
    match request {
        Request::Propose(shard, _)
        | Request::Query(shard, _)
        | Request::QueryReplica(shard, ..)
        | Request::Round(shard, ..)
        | Request::Batch(shard, _)
        | Request::Calls(shard, _)
        | Request::Gate(shard)
        | Request::Revoke(shard, _) => Some(*shard),
        _ => None,
    }
}

fn poll_any<F: Future>(all: &mut FuturesUnordered<F>, cx: &mut Context<'_>) -> Poll<F::Output> {
    if all.is_empty() {
        return Poll::Pending;
    }
    ready!(all.poll_next_unpin(cx)).map_or(Poll::Pending, Poll::Ready)
}

/// A future that returns a tag with its output.
struct Tagged<T, F>(T, F);

impl<T: Copy + Unpin, F: Future + Unpin> Future for Tagged<T, F> {
    type Output = (T, F::Output);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.1.poll_unpin(cx).map(|output| (self.0, output))
    }
}
