//! One logical client, which queues requests and routes them to the servers.
//!
//! All keys of a batch belong to one server, its home, so that a pipeline is one `write`, as with
//! any cluster client that groups by server. With uniformly distributed keys and enough clients for
//! all servers, a session's home is the owner of its home slot. Otherwise the first key of each
//! batch decides, so that every server gets its share of the requests.
//!
//! The life cycle of a request:
//!
//! ```text
//! queue -> in flight -> good reply                                    ok
//!   ^          |------> MOVED, TRYAGAIN, CLUSTERDOWN, LOADING         back to the queue, with a bound
//!   |__________|------> any other error                               error, by its text;
//!              |                                                     UNKNOWN: a write is "unknown"
//!              '------> connection lost, no reply in time             error; a write is "unknown"
//! ```
//!
//! Requests that were never sent stay in the queue when a connection is lost.

use std::collections::VecDeque;

use coracle_bench::driver::{Schedule, nanos};
use mio::Token;
use mio::event::Event;

use super::client::{Connection, ConnectionError};
use super::request::{Request, Shared, Unflushed, Verdict};
use super::slots::ServerId;
use super::workload::Op;

/// Initial backoff after a failure. It doubles up to the maximum.
const PAUSE_NS_MIN: u64 = 5_000_000;
/// Maximum backoff between attempts. Short, so that the end of a failover is noticed promptly.
const PAUSE_NS_MAX: u64 = 100_000_000;

/// One logical client.
#[derive(Debug)]
pub struct Session {
    /// The client's number across all threads.
    number: u32,
    /// The session's index in its thread, which is encoded in the poll tokens of its connections.
    place: usize,
    /// The number of sessions in its thread, which take turns in an open loop.
    places: usize,
    queue: VecDeque<Request>,
    connections: Vec<Option<Connection<Request>>>,
    in_flight: usize,
    unflushed: Unflushed,
    /// Whether the session has ever sent a request.
    has_sent: bool,
    /// Nothing is sent before this time.
    resume_at: u64,
    pause_ns: u64,
    /// In an open loop, the number of scheduled requests that have become due, and the number of
    /// them that have been queued.
    arrivals_due: u64,
    arrivals_taken: u64,
}

impl Session {
    /// Creates the session of client `number`, which has index `place` in its thread.
    pub fn new(number: u32, place: usize, places: usize) -> Self {
        Self {
            number,
            place,
            places,
            queue: VecDeque::new(),
            connections: Vec::new(),
            in_flight: 0,
            unflushed: Unflushed::new(),
            has_sent: false,
            resume_at: 0,
            pause_ns: PAUSE_NS_MIN,
            arrivals_due: 0,
            arrivals_taken: 0,
        }
    }

    /// Returns the token of the connection to `server`.
    fn token(&self, server: ServerId) -> Token {
        Token(self.place << 32 | server.0 as usize)
    }

    /// Returns the session index and the server that `token` encodes.
    pub fn of_token(token: Token) -> (usize, ServerId) {
        (token.0 >> 32, ServerId(token.0 as u32))
    }

    /// Returns whether no requests are queued or in flight.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight == 0
    }

    /// Returns whether the session is backing off.
    pub fn is_paused(&self, now: u64) -> bool {
        self.resume_at > now
    }

    /// Records that another scheduled request of an open loop is due.
    pub fn arrive(&mut self) {
        self.arrivals_due += 1;
    }

    /// Returns when the oldest request without an outcome was due.
    pub fn oldest_due(&self, schedule: &Schedule) -> Option<u64> {
        let in_flight = self.connections.iter().flatten().flat_map(Connection::in_flight);
        let unsent = self.next_arrival(schedule);
        in_flight.chain(&self.queue).map(|request| request.intended).chain(unsent).min()
    }

    /// Returns the number of scheduled requests that are due but have not been created.
    pub fn arrivals_left(&self) -> u64 {
        self.arrivals_due - self.arrivals_taken
    }

    /// Returns when the first of those requests was due.
    fn next_arrival(&self, schedule: &Schedule) -> Option<u64> {
        let number = self.arrivals_taken * self.places as u64 + self.place as u64;
        schedule.due(number).filter(|_| self.arrivals_left() > 0)
    }

    /// Creates as many requests as the pipeline depth and the schedule allow, and sends those that
    /// can be sent.
    pub fn pump(&mut self, shared: &mut Shared<'_>, now: u64) {
        if self.is_paused(now) {
            return;
        }
        self.refill(shared, now);
        self.flush(shared, now);
    }

    fn refill(&mut self, shared: &mut Shared<'_>, now: u64) {
        let is_open_loop = shared.meter.schedule.is_open_loop();
        if shared.closing || !is_open_loop && !self.is_idle() {
            return;
        }
        let mut home = shared.home_of(self.number);
        while self.queue.len() + self.in_flight < shared.setup.pipeline {
            let schedule = &mut shared.meter.schedule;
            let due = if is_open_loop { self.next_arrival(schedule) } else { schedule.take(now) };
            let Some(due) = due else { break };
            self.arrivals_taken += u64::from(is_open_loop);
            self.queue.push_back(shared.new_request(self.place, &mut home, due, now));
        }
    }

    fn flush(&mut self, shared: &mut Shared<'_>, now: u64) {
        while let Some(front) = self.queue.front() {
            let slot = shared.setup.keys.slot(front.key);
            let Some(owner) = shared.map.owner(slot) else {
                shared.count_retry("waited: slot without owner");
                shared.setup.topology.request_refresh(None);
                return self.pause(now);
            };
            match self.connection(owner, shared) {
                Ok(true) => self.send_to(owner, shared, now),
                Ok(false) => return,
                Err(error) => return self.lose_connection(owner, &error, shared, now),
            }
            if self.is_paused(now) {
                return;
            }
        }
    }

    /// Connects to `server` if necessary. Returns whether the connection is open.
    fn connection(
        &mut self,
        server: ServerId,
        shared: &Shared<'_>,
    ) -> Result<bool, ConnectionError> {
        let index = server.0 as usize;
        if self.connections.len() <= index {
            self.connections.resize_with(index + 1, || None);
        }
        if let Some(connection) = &self.connections[index] {
            return Ok(connection.is_open());
        }
        let address = shared.map.address(server);
        let connection = Connection::connect(
            address,
            &shared.setup.topology.access,
            &shared.registry,
            self.token(server),
        )?;
        self.connections[index] = Some(connection);
        Ok(false)
    }

    /// Sends the requests at the head of the queue that `server` owns, as one write.
    fn send_to(&mut self, server: ServerId, shared: &mut Shared<'_>, now: u64) {
        let mut out = std::mem::take(&mut shared.out);
        out.clear();
        let mut count = 0;
        for request in &mut self.queue {
            if shared.map.owner(shared.setup.keys.slot(request.key)) != Some(server) {
                break;
            }
            if request.started == 0 {
                // Latency includes the time spent waiting for an unavailable server, but not the
                // initial connect.
                request.started = if self.has_sent { request.born } else { now };
            }
            request.last_sent = now;
            shared.encode(&mut out, request);
            count += 1;
        }
        self.has_sent = true;
        let wait = shared.setup.waitaof.and_then(|replicas| {
            let mut batch = self.queue.iter().take(count);
            let write = batch.find(|request| request.op == Op::Write)?;
            let op = Op::WaitAof { replicas };
            shared.setup.codec.encode(&mut out, op, 0, 0);
            Some(Request { op, ..*write })
        });
        self.in_flight += count + usize::from(wait.is_some());
        let requests = self.queue.drain(..count).chain(wait);
        let sent = match &mut self.connections[server.0 as usize] {
            Some(connection) => connection.send(&out, requests),
            None => unreachable!("the caller has just seen it open"),
        };
        shared.out = out;
        if let Err(error) = sent {
            self.lose_connection(server, &error, shared, now);
        }
    }

    /// Handles an event on the connection to `server`.
    pub fn on_event(
        &mut self,
        server: ServerId,
        event: &Event,
        scratch: &mut [u8],
        shared: &mut Shared<'_>,
    ) {
        let outcome = self.handle(server, event, scratch, shared);
        if let Err(error) = outcome {
            self.lose_connection(server, &error, shared, shared.meter.now());
        }
    }

    fn handle(
        &mut self,
        server: ServerId,
        event: &Event,
        scratch: &mut [u8],
        shared: &mut Shared<'_>,
    ) -> Result<(), ConnectionError> {
        // Ignore events for connections that are already closed.
        let Some(Some(connection)) = self.connections.get_mut(server.0 as usize) else {
            return Ok(());
        };
        if event.is_writable() && !connection.on_writable()? {
            return Ok(());
        }
        if !event.is_readable() || !connection.is_open() {
            return Ok(());
        }
        let mut arrived = None;
        let mut retry_later = false;
        let Self { queue, in_flight, unflushed, pause_ns, .. } = self;
        let received = connection.receive(scratch, event.is_read_closed(), |mut request, reply| {
            let now = *arrived.get_or_insert_with(|| shared.meter.now());
            *in_flight -= 1;
            match shared.judge(&mut request, &reply, server, unflushed, now) {
                Verdict::Done => *pause_ns = PAUSE_NS_MIN,
                Verdict::SendNow => queue.push_back(request),
                Verdict::SendLater => {
                    queue.push_back(request);
                    retry_later = true;
                }
            }
        });
        if retry_later {
            self.pause(shared.meter.now());
        }
        received
    }

    /// Closes connections that have timed out, and fails requests that were retried for too long.
    pub fn check_times(&mut self, shared: &mut Shared<'_>, now: u64) {
        let limit = nanos(shared.setup.timeout);
        for index in 0..self.connections.len() {
            let Some(connection) = &self.connections[index] else { continue };
            let since = match connection.in_flight().front() {
                Some(oldest) => oldest.last_sent,
                None if connection.is_open() => continue,
                None => self.queue.front().map_or(now, |waiting| waiting.born.max(self.resume_at)),
            };
            if now.saturating_sub(since) > limit {
                let late = std::io::Error::from(std::io::ErrorKind::TimedOut).into();
                self.lose_connection(ServerId(index as u32), &late, shared, now);
            }
        }
        let give_up = nanos(shared.setup.give_up);
        self.queue.retain(|request| {
            let is_over = now.saturating_sub(request.born) > give_up;
            if is_over {
                shared.fail(request, "gave up: refused or unreachable for too long", now);
            }
            !is_over
        });
    }

    /// Fails the requests that have no outcome at the end of the run.
    pub fn abandon(&mut self, shared: &mut Shared<'_>, now: u64) {
        let before = shared.meter.stats.failed;
        let in_flight = self.connections.drain(..).flatten().flat_map(Connection::into_in_flight);
        for request in in_flight.chain(self.unflushed.drain(..).map(|(_, write)| write)) {
            shared.lose(&request, "no reply before the end of the run", now);
        }
        for request in self.queue.drain(..) {
            shared.fail(&request, "refused or unreachable until the end of the run", now);
        }
        let (stats, schedule) = (&mut shared.meter.stats, &shared.meter.schedule);
        stats.unfinished += stats.failed - before;
        // Omitting the requests that were never made would hide an overload.
        while let Some(due) = self.next_arrival(schedule) {
            self.arrivals_taken += 1;
            if due >= schedule.from {
                stats.latencies.unsent.saturating_record(schedule.to.saturating_sub(due));
            }
        }
    }

    fn lose_connection(
        &mut self,
        server: ServerId,
        error: &ConnectionError,
        shared: &mut Shared<'_>,
        now: u64,
    ) {
        let connection = self.connections.get_mut(server.0 as usize).and_then(Option::take);
        let was_open = connection.as_ref().is_some_and(Connection::is_open);
        let reason = describe(error);
        shared.count_retry(&if was_open {
            format!("connection lost: {reason}")
        } else {
            format!("cannot connect: {reason}")
        });
        for request in connection.map(Connection::into_in_flight).into_iter().flatten() {
            self.in_flight -= 1;
            shared.lose(&request, reason, now);
        }
        shared.settle_unflushed(&mut self.unflushed, server, Err(reason), now);
        shared.setup.topology.request_refresh(None);
        self.pause(now);
    }

    fn pause(&mut self, now: u64) {
        self.resume_at = now + self.pause_ns;
        self.pause_ns = (self.pause_ns * 2).min(PAUSE_NS_MAX);
    }
}

/// Returns a short, stable name for a connection error.
fn describe(error: &ConnectionError) -> &'static str {
    match error {
        ConnectionError::Closed => "closed by the server",
        ConnectionError::Protocol(_) | ConnectionError::Unasked => "not RESP",
        ConnectionError::Io(error) => match error.kind() {
            std::io::ErrorKind::TimedOut => "no reply in time",
            std::io::ErrorKind::PermissionDenied => "TLS or the login failed",
            std::io::ErrorKind::ConnectionRefused => "connection refused",
            std::io::ErrorKind::ConnectionReset | std::io::ErrorKind::BrokenPipe => "reset",
            _ => "I/O error",
        },
    }
}
