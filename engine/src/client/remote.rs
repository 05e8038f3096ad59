//! Serves clients in other processes, which connect to the peer port ([`wire::client`](crate::transport::wire::client)).
//!
//! A connection is one task. It submits requests in the order of their arrival and sends responses as they become ready.
//! It reads nothing while its window is full or the client does not take its responses, so TCP holds the client back.

use std::cell::Cell;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, select};
use futures_util::stream::{self, FuturesUnordered, Stream};
use futures_util::{FutureExt, StreamExt};

use crate::client::command::{Committed, Consistency};
use crate::client::handle::CoreHandle;
use crate::env::{Env, StreamReader, StreamWriter};
use crate::layers::LayerMap;
use crate::limits::{
    LAYER_QUERY_TIMEOUT, RECEIVE_CHUNK_BYTES, REMOTE_CLIENTS_MAX, REMOTE_KEEP_ALIVE,
    REMOTE_QUERIES_MAX, REMOTE_REPLY_BYTES_MAX, REMOTE_REQUESTS_MAX, REMOTE_WRITE_TIMEOUT,
};
use crate::pending::CorePending;
use crate::transport::manager::ServeClients;
use crate::transport::members::MemberList;
use crate::transport::wire::client::{Cause, Description, Request, Response};
use crate::{NodeId, ProposeError, QueryError};

/// The remote clients of one core.
pub(crate) struct ClientService {
    core: CoreHandle,
    cores: u16,
    election_timeout: Duration,
    /// The encoded layers of the core's shards, if they are known.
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
            let text = format!("this core serves {REMOTE_CLIENTS_MAX} clients already");
            let mut out = BytesMut::new();
            failed(Cause::Overloaded, None, &text).encode(0, &mut out);
            send(&env, &mut writer, &mut out).await
        };
        self.connections.set(self.connections.get() - 1);
        if let Err(error) = result {
            tracing::debug!("connection of a remote client closed: {error}");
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
        mut received: BytesMut,
    ) -> io::Result<()> {
        let mut chunks = pin!(receive(reader));
        let (mut window, mut out) = (Window::new(self.core.view().node), BytesMut::new());
        let has_room = |out: &BytesMut| out.len() < RECEIVE_CHUNK_BYTES;
        loop {
            while has_room(&out) && window.respond(&mut out).now_or_never().is_some() {}
            while has_room(&out)
                && !window.is_full()
                && let Some((id, request)) =
                    Request::decode(&mut received).map_err(io::Error::other)?
            {
                self.submit(id, request, &mut window, &mut out);
            }
            if !out.is_empty() {
                send(env, writer, &mut out).await?;
                env.yield_now().await;
            } else if window.is_full() {
                window.respond(&mut out).await;
            } else if let Either::Right((chunk, _)) =
                select(pin!(window.respond(&mut out)), chunks.next()).await
            {
                let Some(chunk) = chunk else { return Ok(()) };
                received.extend_from_slice(&chunk?);
            }
        }
    }

    fn submit(&self, id: u64, request: Request, window: &mut Window, out: &mut BytesMut) {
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
        let records = cluster.book.borrow().records().cloned().collect();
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

/// Asks the core at `address` for the layers of its shards. Returns `None` if it is down, slow or of an older version.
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

/// The bytes of a connection. Unlike a read, a wait for the next item can be dropped without losing any.
fn receive(reader: impl StreamReader) -> impl Stream<Item = io::Result<BytesMut>> {
    stream::try_unfold((reader, BytesMut::new()), async |(mut reader, mut buffer)| {
        buffer.reserve(RECEIVE_CHUNK_BYTES);
        let bytes = reader.read(&mut buffer).await?;
        Ok((bytes > 0).then(|| (buffer.split(), (reader, buffer))))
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

/// The requests of a connection that are in the core.
struct Window {
    node: NodeId,
    proposals: FuturesUnordered<Call<Committed, ProposeError>>,
    queries: FuturesUnordered<Call<Bytes, QueryError>>,
}

impl Window {
    fn new(node: NodeId) -> Self {
        Self { node, proposals: FuturesUnordered::new(), queries: FuturesUnordered::new() }
    }

    fn is_full(&self) -> bool {
        self.proposals.len() >= REMOTE_REQUESTS_MAX || self.queries.len() >= REMOTE_QUERIES_MAX
    }

    /// Waits for the next outcome and appends its response. Loses nothing when it is dropped.
    async fn respond(&mut self, out: &mut BytesMut) {
        let next = std::future::poll_fn(|cx| {
            if let Poll::Ready(Some((id, outcome))) = self.proposals.poll_next_unpin(cx) {
                return Poll::Ready((id, of_proposal(outcome, self.node)));
            }
            match ready!(self.queries.poll_next_unpin(cx)) {
                Some((id, outcome)) => Poll::Ready((id, of_query(outcome, self.node))),
                None => Poll::Pending,
            }
        });
        let (id, response) = next.await;
        match &response {
            Response::Committed(.., reply) | Response::Answer(reply)
                if reply.len() > REMOTE_REPLY_BYTES_MAX =>
            {
                failed(Cause::ReplyTooLarge, None, &"the reply is too large").encode(id, out);
            }
            _ => response.encode(id, out),
        }
    }
}

/// The id of a request, and its outcome.
struct Call<T, E>(u64, CorePending<T, E>);

impl<T, E> Future for Call<T, E> {
    type Output = (u64, Result<T, E>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.1.poll_unpin(cx).map(|outcome| (self.0, outcome))
    }
}

fn of_proposal(outcome: Result<Committed, ProposeError>, node: NodeId) -> Response {
    match outcome {
        Ok(Committed { term, index, reply }) => Response::Committed(term, index, reply),
        // An older client reports this at once, with the text.
        Err(error) if error.rejection().is_some() => {
            failed(Cause::OutcomeUnknown, Some(node), &error)
        }
        Err(error) if error.outcome_is_unknown() => failed(Cause::OutcomeUnknown, None, &error),
        Err(error @ ProposeError::NotLeader { leader, .. }) => {
            failed(Cause::Elsewhere, leader, &error)
        }
        Err(error @ ProposeError::Overloaded(_)) => failed(Cause::Overloaded, None, &error),
        Err(error @ ProposeError::NoSpace) => failed(Cause::NoSpace, None, &error),
        Err(error) => failed(Cause::Elsewhere, None, &error),
    }
}

fn of_query(outcome: Result<Bytes, QueryError>, node: NodeId) -> Response {
    match outcome {
        Ok(reply) => Response::Answer(reply),
        // An older client repeats the query here, with pauses, and reports the text at its timeout.
        Err(error) if error.rejection().is_some() => failed(Cause::Overloaded, Some(node), &error),
        Err(
            error @ (QueryError::NotLeader { leader, .. } | QueryError::TooStale { leader, .. }),
        ) => failed(Cause::Elsewhere, leader, &error),
        Err(error @ QueryError::Overloaded(_)) => failed(Cause::Overloaded, None, &error),
        Err(error) => failed(Cause::Elsewhere, None, &error),
    }
}

fn failed(cause: Cause, leader: Option<NodeId>, text: &impl ToString) -> Response {
    Response::Failed { cause, leader, text: text.to_string() }
}
