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

use mio::Token;
use mio::event::Event;

use super::client::{Connection, ConnectionError};
use super::plan::nanos;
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
    pub fn new(number: u32, place: usize) -> Self {
        Self {
            number,
            place,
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
    pub fn oldest_due(&self, shared: &Shared<'_>) -> Option<u64> {
        let in_flight = self.connections.iter().flatten().flat_map(Connection::in_flight);
        let unsent = shared.plan.rate.filter(|_| self.arrivals_left() > 0);
        let unsent = unsent.map(|rate| shared.plan.due(rate, self.number, self.arrivals_taken));
        in_flight.chain(&self.queue).map(|request| request.intended).chain(unsent).min()
    }

    /// Returns the number of scheduled requests that are due but have not been created.
    pub fn arrivals_left(&self) -> u64 {
        self.arrivals_due - self.arrivals_taken
    }

    /// Discards the scheduled requests that were due but never created because the server could not
    /// keep up, and returns their number. Records the time from when each was due until `end` as a
    /// lower bound on its latency, because omitting these requests would hide the overload.
    pub fn give_up_arrivals(&mut self, shared: &mut Shared<'_>, end: u64) -> u64 {
        let Some(rate) = shared.plan.rate else { return 0 };
        let mut unsent = 0;
        for round in self.arrivals_taken..self.arrivals_due {
            let due = shared.plan.due(rate, self.number, round);
            if due >= shared.plan.measure_from() {
                shared.stats.intended.saturating_record(end.saturating_sub(due));
                unsent += 1;
            }
        }
        self.arrivals_taken = self.arrivals_due;
        unsent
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
        if shared.closing {
            return;
        }
        let pipeline = shared.plan.pipeline;
        let mut home = shared.home_of(self.number);
        match shared.plan.rate {
            None if self.is_idle() => {
                while self.queue.len() < pipeline && shared.take_quota(now) {
                    self.queue.push_back(shared.new_request(&mut home, now, now));
                }
            }
            None => {}
            Some(rate) => {
                while self.queue.len() + self.in_flight < pipeline && self.arrivals_left() > 0 {
                    let due = shared.plan.due(rate, self.number, self.arrivals_taken);
                    self.queue.push_back(shared.new_request(&mut home, due, now));
                    self.arrivals_taken += 1;
                }
            }
        }
    }

    fn flush(&mut self, shared: &mut Shared<'_>, now: u64) {
        while let Some(front) = self.queue.front() {
            let slot = shared.plan.keys.slot(front.key);
            let Some(owner) = shared.map.owner(slot) else {
                shared.stats.count_notice("waited: slot without owner");
                shared.plan.topology.request_refresh(None);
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
            &shared.plan.topology.access,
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
            if shared.map.owner(shared.plan.keys.slot(request.key)) != Some(server) {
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
        let wait = shared.plan.waitaof.and_then(|replicas| {
            let mut batch = self.queue.iter().take(count);
            let write = batch.find(|request| request.op == Op::Write)?;
            let op = Op::WaitAof { replicas };
            shared.plan.codec.encode(&mut out, op, 0, 0);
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
            self.lose_connection(server, &error, shared, shared.plan.now());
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
            let now = *arrived.get_or_insert_with(|| shared.plan.now());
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
            self.pause(shared.plan.now());
        }
        received
    }

    /// Closes connections that have timed out, and fails requests that were retried for too long.
    pub fn check_times(&mut self, shared: &mut Shared<'_>, now: u64) {
        let limit = nanos(shared.plan.timeout);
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
        let give_up = nanos(shared.plan.give_up);
        self.queue.retain(|request| {
            let is_over = now.saturating_sub(request.born) > give_up;
            if is_over {
                shared.fail(request, "gave up: refused or unreachable for too long", now);
            }
            !is_over
        });
    }

    /// Fails the requests that have no outcome at the end of the run, and returns their number.
    pub fn abandon(&mut self, shared: &mut Shared<'_>, now: u64) -> u64 {
        let before = shared.stats.errors_total();
        let in_flight = self.connections.drain(..).flatten().flat_map(Connection::into_in_flight);
        for request in in_flight.chain(self.unflushed.drain(..).map(|(_, write)| write)) {
            shared.lose(&request, "no reply before the end of the run", now);
        }
        for request in self.queue.drain(..) {
            shared.fail(&request, "refused or unreachable until the end of the run", now);
        }
        self.in_flight = 0;
        shared.stats.errors_total() - before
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
        shared.stats.count_notice(&if was_open {
            format!("connection lost: {reason}")
        } else {
            format!("cannot connect: {reason}")
        });
        for request in connection.map(Connection::into_in_flight).into_iter().flatten() {
            self.in_flight -= 1;
            shared.lose(&request, reason, now);
        }
        shared.settle_unflushed(&mut self.unflushed, server, Err(reason), now);
        shared.plan.topology.request_refresh(None);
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
