//! Serves clients in other processes, which connect to the peer port
//! ([`wire::client`](crate::transport::wire::client)).
//!
//! Each connection has one task, which submits requests in arrival order and sends responses as
//! they become ready. The task stops reading while its window is full or the client is not reading
//! responses, so TCP applies backpressure.

mod backup;
mod gates;
pub(crate) mod guard;
mod load;
mod relay;
mod responses;
mod results;
mod rounds;
mod window;

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::collections::payloads::packed_bytes;
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::limits::RECEIVE_CHUNK_BYTES;
use coracle_base::task::race::within;
use coracle_base::{Payloads, Permits, ShardId};
use coracle_shard::feed::Read;
use coracle_shard::feed::limits::READ_BYTES_MAX;
use coracle_shard::machine::layers::LayerMap;
use futures_util::future::{Either, poll_immediate, select};
use futures_util::stream::{self, Stream};
use futures_util::{FutureExt, StreamExt};

use self::guard::Checks;
use self::load::Load;
use self::responses::{failed, of_batch, of_query, of_verification};
use self::rounds::Queries;
use self::window::{Verdict, Window};
use crate::call::batch::Replies;
use crate::call::gate::Pass;
use crate::error::QueryError;
use crate::intake::command::Consistency;
use crate::intake::handle::CoreHandle;
use crate::limits::{
    READS_PER_CORE_MAX, REMOTE_CLIENTS_MAX, REMOTE_KEEP_ALIVE, REMOTE_SLOW_REQUESTS_MAX,
    REMOTE_STUCK_AFTER, REMOTE_WRITE_TIMEOUT,
};
use crate::transport::manager::ServeClients;
use crate::transport::members::MemberList;
use crate::transport::wire::HEADER_BYTES;
use crate::transport::wire::client::{
    Cause, Description, Operation, Request, Response, reserve_for_read,
};

/// The first peer protocol version in which nodes have [gates](crate::call::gate).
const GATES_SINCE: u8 = 10;

/// Interval at which a client is told that its requests are still arriving.
const RECEIVING_INTERVAL: Duration = Duration::from_millis(50);

/// Number of large replies that are sent together. They stay in memory while a client does not read.
const LARGE_REPLIES_MAX: usize = 3;

/// The bytes that a client must accept within [`REMOTE_WRITE_TIMEOUT`].
const WRITE_BYTES_MIN: usize = 256 << 10;

/// The same for a client that has accepted the last write within [`QUICK_WRITE`]. On a busy core,
/// each write waits for a turn.
const WRITE_BYTES_MAX: usize = LARGE_REPLIES_MAX * READ_BYTES_MAX;
const QUICK_WRITE: Duration = Duration::from_millis(100);

/// The service for the remote clients of one core.
pub(crate) struct ClientService {
    core: CoreHandle,
    cores: u16,
    election_timeout: Duration,
    /// The encoded state machine layers (such as sessions and timers) of the core's shards, if
    /// known.
    layers: Option<Bytes>,
    /// The encoded description of the application.
    application: Bytes,
    connections: Cell<usize>,
    reads: Permits<READS_PER_CORE_MAX>,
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
            self.run(&env, reader, &mut writer, received).await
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
        description: &[u8],
    ) -> Rc<Self> {
        let layers = layers.map(LayerMap::encode);
        let application = Bytes::copy_from_slice(description);
        Rc::new(Self {
            core,
            cores,
            election_timeout,
            layers,
            application,
            connections: Cell::new(0),
            reads: Permits::default(),
        })
    }

    async fn run<E: Env>(
        &self,
        env: &E,
        mut reader: E::Reader,
        writer: &mut E::Writer,
        mut received: BytesMut,
    ) -> io::Result<()> {
        let rights = reader.rights();
        while received.len() < HEADER_BYTES {
            read_more(&mut reader, &mut received).await?;
        }
        while rights.is_none() && Request::is_restriction(&received) {
            match Request::decode(&mut received).map_err(io::Error::other)? {
                Some((_, Request::Restrict(relayed))) => {
                    return self.exchange(env, (reader, Some(relayed)), writer, received).await;
                }
                _ => read_more(&mut reader, &mut received).await?,
            }
        }
        let is_alone = received.len() == HEADER_BYTES;
        match Request::decode(&mut received[..HEADER_BYTES].into()) {
            Ok(Some((_, Request::Backup))) if rights.is_none() => {
                let port = self.core.commands().backups.borrow().clone().filter(|_| is_alone);
                backup::run(env, &*port.ok_or(io::ErrorKind::InvalidInput)?, reader, writer).await
            }
            Ok(Some((_, Request::Relay(core)))) => {
                let address = self.core.commands().cluster.address(self.core.view().node, core);
                let address = address.filter(|_| core.0 < self.cores && is_alone);
                relay::run(env, &address.ok_or(io::ErrorKind::InvalidInput)?, reader, writer).await
            }
            _ => self.exchange(env, (reader, rights), writer, received).await,
        }
    }

    fn checks(&self, rights: Bytes) -> io::Result<Box<Checks>> {
        let guard = self.core.commands().guard.borrow().clone();
        let guard = guard.ok_or(io::ErrorKind::PermissionDenied)?;
        let (node, lookup_timeout) = (self.core.view().node, self.election_timeout / 2);
        Ok(Box::new(Checks {
            guard,
            rights,
            node,
            lookup_timeout,
            no_lookups_until: Duration::ZERO,
        }))
    }

    async fn exchange<E: Env>(
        &self,
        env: &E,
        (reader, rights): (E::Reader, Option<Bytes>),
        writer: &mut E::Writer,
        received: BytesMut,
    ) -> io::Result<()> {
        let mut checks = rights.map(|rights| self.checks(rights)).transpose()?;
        let (mut arrivals, mut requests) = (pin!(receive(reader, received)), VecDeque::new());
        let clock = env.clone();
        let clock = Rc::new(move || clock.now());
        let lanes = self.core.commands().feed_lanes.for_another_client();
        let (mut window, mut out) =
            (Window::new(self.core.view().node, clock, lanes), BytesMut::new());
        let has_room = |out: &BytesMut, window: &Window| {
            out.len() < RECEIVE_CHUNK_BYTES
                && window.unsent.len() < LARGE_REPLIES_MAX
                && window.unsent.last().is_none_or(|[_, reply]| reply.len() <= READ_BYTES_MAX)
        };
        let (mut receiving_since, mut write_bytes) = (None, WRITE_BYTES_MIN);
        let mut parts = Vec::new();
        loop {
            window.now = env.now();
            while has_room(&out, &window) && window.respond(&mut out).now_or_never().is_some() {}
            // The core can work on the next requests while large replies are sent.
            parts.extend(window.unsent.drain(..).flatten());
            while has_room(&out, &window)
                && let Some((id, request)) = requests.pop_front()
            {
                match window.decide(&request) {
                    Verdict::Admit => self.submit(env, id, request, &mut window, &mut out),
                    Verdict::Refuse => {
                        let text = "the shard has not answered earlier requests";
                        refuse(id, &request, &failed(Cause::Overloaded, None, &text), &mut out);
                        self.core.commands().calls.count_refusals(calls_in(&request));
                    }
                    Verdict::Wait => {
                        requests.push_front((id, request));
                        receiving_since = None;
                        break;
                    }
                }
            }
            if !out.is_empty() || !parts.is_empty() {
                parts.push(take(&mut out).freeze());
                let mut sending = pin!(send_parts(env, writer, &mut parts, &mut write_bytes));
                // If the send has to wait, the other tasks have had their turn.
                match poll_immediate(&mut sending).await.transpose()? {
                    Some(()) => env.yield_now().await,
                    None => sending.await?,
                }
                window.lanes.note_sent();
                if !requests.is_empty() {
                    continue;
                }
            }
            if !requests.is_empty() {
                select(pin!(window.respond(&mut out)), pin!(env.sleep(REMOTE_STUCK_AFTER))).await;
                continue;
            }
            // Requests come first, because a round of queries may always have a response ready.
            let is_partial;
            (requests, is_partial) =
                match select(arrivals.next(), pin!(window.respond(&mut out))).await {
                    Either::Right(_) => continue,
                    Either::Left((None, _)) => return Ok(()),
                    Either::Left((Some(arrived), _)) => arrived?,
                };
            if let Some(checks) = &mut checks {
                Box::pin(checks.filter(env, &mut requests, &mut out)).await;
            }
            if !(is_partial && window.wants_progress) {
                receiving_since = None;
            } else if env.now() >= *receiving_since.get_or_insert(env.now()) + RECEIVING_INTERVAL {
                receiving_since = Some(env.now());
                Response::Progress.encode(0, &mut out);
            }
        }
    }

    fn submit(
        &self,
        env: &impl Env,
        id: u64,
        request: Request,
        window: &mut Window,
        out: &mut BytesMut,
    ) {
        let pass = window.next_pass.take().filter(|(of, _)| *of == id).map(|(_, pass)| pass);
        match request {
            Request::Describe => Response::Description(Box::new(self.describe())).encode(id, out),
            Request::Layers => match &self.layers {
                Some(layers) => Response::Answer(layers.clone()).encode(id, out),
                None => Response::Description(Box::new(self.describe())).encode(id, out),
            },
            Request::Application => Response::Application(self.application.clone()).encode(id, out),
            Request::Probe(probe) => probe.response().encode(id, out),
            Request::ReportProgress => {
                window.wants_progress = true;
                Response::ReportsProgress.encode(id, out);
            }
            Request::Propose(shard, payload) if pass.is_none() => {
                window.push_proposal(id, shard, self.core.propose_here(shard, payload));
            }
            Request::Propose(shard, payload) => {
                self.propose_round((id, shard), payload.into(), false, pass, window);
            }
            Request::Query(shard, query) => {
                let reply = self.core.query_here(shard, query, Consistency::Linearizable);
                window.push_query(id, shard, reply);
            }
            Request::QueryReplica(shard, query, staleness) => {
                let reply = self.core.query_here(shard, query, of_replica(staleness));
                window.push_query(id, shard, reply);
            }
            Request::Round(shard, Operation::Propose, commands) => {
                self.propose_round((id, shard), commands, false, pass, window);
            }
            Request::Round(shard, Operation::Query, queries) => {
                self.query_round((id, shard), queries, Consistency::Linearizable, window);
            }
            Request::Round(shard, Operation::QueryReplica(staleness), queries) => {
                self.query_round((id, shard), queries, of_replica(staleness), window);
            }
            Request::Calls(shard, calls) => {
                self.propose_round((id, shard), calls, true, pass, window);
            }
            Request::Batch(shard, batch) => {
                let (bytes, node) = (packed_bytes(batch.commands()), window.node);
                let answered_batches = usize::from(batch.replies() == Replies::All);
                let outcome = self.core.propose_sealed(shard, batch, pass);
                let response = outcome.map(move |outcome| (id, of_batch(outcome, node)));
                let load = Load { bytes, answered_batches, ..Load::PROPOSAL };
                window.push(shard, load, response.into_stream().boxed_local());
            }
            Request::ReadLog(shard, read) => {
                let refusal = match Read::decode_filtered(&read) {
                    None => failed(Cause::Overloaded, Some(window.node), &"the read is malformed"),
                    // Waiting for room would hold up the other requests for as long as reads wait.
                    Some(_) if !window.has_room_to_read(shard) => {
                        failed(Cause::Overloaded, None, &"this connection has too many readers")
                    }
                    Some((read, filter)) => match self.reads.try_take() {
                        None => failed(Cause::Overloaded, None, &"this core has too many readers"),
                        Some(permit) => {
                            let source = self.core.feed(shard, read);
                            return window.read(env, (id, shard, permit), source, (read, filter));
                        }
                    },
                };
                refusal.encode(id, out);
            }
            Request::Cancel => window.cancel(id),
            Request::HasGates => {
                Response::HasGates(self.core.view().all_support(GATES_SINCE)).encode(id, out);
            }
            Request::Gate(shard) => window.push_query(id, shard, self.core.gate(shard, None)),
            Request::Through(pass) => window.next_pass = Some((id, pass)),
            Request::Revoke(shard, holder) => {
                let (core, node) = (self.core.clone(), window.node);
                let revoked = gates::revoke(core, env.clone(), (shard, holder));
                let response = revoked.map(move |outcome| (id, of_query(outcome, node)));
                window.push(shard, Load::QUERY, response.into_stream().boxed_local());
            }
            Request::Verify(shard, wait) => {
                if window.slow.len() >= REMOTE_SLOW_REQUESTS_MAX {
                    let text = "this connection has too many slow requests";
                    return failed(Cause::Overloaded, None, &text).encode(id, out);
                }
                let (outcome, node) = (self.core.verify(shard, wait), window.node);
                let response = outcome.map(move |outcome| (id, of_verification(outcome, node)));
                window.slow.push(response.boxed_local());
            }
            Request::Catalog(message) => {
                let commands = self.core.commands();
                let Some(catalog) = &*commands.catalog.borrow() else {
                    // An empty answer says that the node has no kinds, which only a running core knows.
                    if commands.is_starting.get() || commands.stop.is_cancelled() {
                        return failed(Cause::Overloaded, None, &"it is starting or stopping")
                            .encode(id, out);
                    }
                    return Response::Answer(Bytes::new()).encode(id, out);
                };
                let busy = QueryError::Overloaded("too many requests about created shards");
                if window.slow.len() >= REMOTE_SLOW_REQUESTS_MAX {
                    return of_query(Err(busy), window.node).encode(id, out);
                }
                let reply = catalog.0(message).map(move |reply| reply.ok_or(busy));
                window.push_slow(id, reply);
            }
            Request::Balancer(message) => match self.core.commands().balancer() {
                Some(balancer) => window.node_request = Some((id, balancer.answer(message))),
                None => failed(Cause::Elsewhere, None, &"it has no balancer").encode(id, out),
            },
            Request::HealthReports { relay } => {
                match &*self.core.commands().health_reporter.borrow() {
                    Some(reporter) => window.node_request = Some((id, reporter.0(relay))),
                    None => {
                        failed(Cause::Elsewhere, None, &"it has no health report").encode(id, out)
                    }
                }
            }
            Request::Relay(_) | Request::Backup | Request::Restrict(_) => {
                let text = "this request must begin its connection";
                failed(Cause::Elsewhere, None, &text).encode(id, out);
            }
        }
    }

    fn query_round(
        &self,
        (id, shard): (u64, ShardId),
        queries: Payloads,
        consistency: Consistency,
        window: &mut Window,
    ) {
        let (core, clock) = (self.core.clone(), window.clock.clone());
        window.push_queries(Queries { core, clock, id, shard, rest: queries, consistency });
    }

    fn propose_round(
        &self,
        (id, shard): (u64, ShardId),
        commands: Payloads,
        shares_header: bool,
        pass: Option<Pass>,
        window: &mut Window,
    ) {
        let load = Load { calls: commands.len(), bytes: packed_bytes(&commands), ..Load::PROPOSAL };
        let responder = window.push_round(id, shard, load);
        self.core.propose_round(shard, commands, shares_header, pass, responder);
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

/// Returns the consistency of a query to any replica.
fn of_replica(staleness: Option<Duration>) -> Consistency {
    staleness.map_or(Consistency::Stale, |staleness| Consistency::Bounded { staleness })
}

fn calls_in(request: &Request) -> u64 {
    match request {
        Request::Round(_, _, all) | Request::Calls(_, all) => all.len() as u64,
        Request::Through(_) => 0,
        _ => 1,
    }
}

/// Answers a request, or each request of a round, with `refusal`.
fn refuse(id: u64, request: &Request, refusal: &Response, out: &mut BytesMut) {
    (0..calls_in(request)).for_each(|at| refusal.encode(id.wrapping_add(at), out));
}

async fn read_more(reader: &mut impl StreamReader, received: &mut BytesMut) -> io::Result<()> {
    reserve_for_read(received);
    match reader.read(received).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// The requests that one read has completed, and whether the next one has begun to arrive.
type Arrival = (VecDeque<(u64, Request)>, bool);

/// Returns a stream of a connection's requests. Unlike a read, waiting for an item is cancel safe.
fn receive(
    reader: impl StreamReader,
    received: BytesMut,
) -> impl Stream<Item = io::Result<Arrival>> {
    stream::try_unfold((reader, received, true), async |(mut reader, mut received, is_first)| {
        if !is_first {
            reserve_for_read(&mut received);
            if reader.read(&mut received).await? == 0 {
                return Ok(None);
            }
        }
        let mut requests = VecDeque::new();
        while let Some(request) = Request::decode(&mut received).map_err(io::Error::other)? {
            requests.push_back(request);
        }
        Ok(Some(((requests, !received.is_empty()), (reader, received, false))))
    })
}

async fn send<E: Env>(
    env: &E,
    writer: &mut impl StreamWriter,
    out: &mut BytesMut,
) -> io::Result<()> {
    let parts = &mut vec![take(out).freeze()];
    send_parts(env, writer, parts, &mut { WRITE_BYTES_MIN }).await
}

/// Sends `parts` in writes of `write_bytes`, which it adapts to the speed of the client.
async fn send_parts<E: Env>(
    env: &E,
    writer: &mut impl StreamWriter,
    parts: &mut Vec<Bytes>,
    write_bytes: &mut usize,
) -> io::Result<()> {
    while parts.iter().any(|part| !part.is_empty()) {
        let (mut room, mut buffers) = (*write_bytes, Vec::new());
        for part in parts.iter_mut() {
            let bytes = room.min(part.len());
            buffers.extend((bytes > 0).then(|| part.split_to(bytes)));
            room -= bytes;
        }
        let began = (*write_bytes - room >= WRITE_BYTES_MIN).then(|| env.now());
        let written = within(env, REMOTE_WRITE_TIMEOUT, pin!(writer.write_all(&mut buffers))).await;
        written.ok_or(io::ErrorKind::TimedOut)??;
        match began.map(|began| env.now() - began <= QUICK_WRITE) {
            Some(true) => *write_bytes = WRITE_BYTES_MAX.min(*write_bytes + WRITE_BYTES_MIN),
            Some(false) => *write_bytes = WRITE_BYTES_MIN,
            None => {}
        }
    }
    parts.clear();
    Ok(())
}
