//! Creates requests, interprets their replies and records their outcomes.

use coracle_bench::driver::{self, Meter, Plan, count};
use coracle_resp::resp::Reply;
use coracle_resp::slots::{SlotRange, parse_moved};
use mio::Registry;

use super::ledger::{Ending, Ticket};
use super::mix::{Distribution, Kind, Random};
use super::setup::Setup;
use super::slots::{ServerId, SlotMap};
use super::workload::Op;

/// Redirects that a request follows immediately. After that it backs off, in case two servers
/// redirect to each other.
const MOVED_AT_ONCE_MAX: u16 = 3;
/// Maximum attempts to draw a random key that the home server owns. After that, any key is used.
const DRAWS_MAX: usize = 64;
/// Length of the prefix of an error text that identifies its kind.
const ERROR_TEXT_BYTES_MAX: usize = 80;
/// The errors with which a server declines a command temporarily, without executing it.
pub const TEMPORARY_ERRORS: [&str; 4] = ["TRYAGAIN", "CLUSTERDOWN", "LOADING", "MASTERDOWN"];

/// The state of one request.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The index of the request's session in its thread.
    pub place: u32,
    pub key: u32,
    pub kind: Kind,
    /// The command that is queued or in flight.
    pub op: Op,
    pub retries: u16,
    /// The ledger's record of the latest attempt.
    pub ticket: Ticket,
    /// The scheduled send time. In a closed loop, the creation time.
    pub intended: u64,
    /// When the request was created and queued.
    pub born: u64,
    /// When the client first tried to send the request, or 0 until then.
    pub started: u64,
    /// When the request was last sent.
    pub last_sent: u64,
}

/// Acknowledged writes that still await the `WAITAOF` reply of their server.
pub type Unflushed = Vec<(ServerId, Request)>;

/// The session's next action after a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Done,
    SendNow,
    SendLater,
}

/// State shared by the sessions of one thread.
#[derive(Debug)]
pub struct Shared<'a> {
    /// The run.
    pub setup: &'a Setup,
    /// Registers connections.
    pub registry: Registry,
    /// This thread's view of the slot owners.
    pub map: SlotMap,
    /// The clock, the schedule and the statistics.
    pub meter: Meter,
    /// Buffer for encoding outgoing commands.
    pub out: Vec<u8>,
    /// Whether the measurement has ended, so that no new requests are created.
    pub closing: bool,
    random: Random,
    /// Whether each client stays with the owner of its home slot.
    has_fixed_homes: bool,
    /// Distinguishes the values that this thread writes.
    serial: u32,
    /// This thread's next key, if keys are used sequentially.
    next_key: u64,
}

impl<'a> Shared<'a> {
    /// Creates the state of thread number `thread`.
    pub fn new(setup: &'a Setup, plan: &Plan, thread: u32, registry: Registry) -> Self {
        Self {
            setup,
            registry,
            map: SlotMap::new(),
            meter: Meter::start(plan, 1),
            out: Vec::new(),
            closing: false,
            random: Random::new(setup.seed.wrapping_add(u64::from(thread))),
            has_fixed_homes: false,
            serial: thread << 24,
            next_key: u64::from(thread),
        }
    }

    /// Replaces the slot owners.
    pub fn follow(&mut self, ranges: &[SlotRange]) {
        self.map.replace(ranges);
        let homes = (0..self.setup.clients).map(|client| self.setup.home_slot(client));
        self.has_fixed_homes =
            self.setup.mix.distribution == Distribution::Uniform && self.map.is_covered_by(homes);
    }

    /// Returns the server for the next batch of `client`, or `None` if its first key decides.
    pub fn home_of(&self, client: u32) -> Option<ServerId> {
        self.map.owner(self.setup.home_slot(client)).filter(|_| self.has_fixed_homes)
    }

    /// Counts a problem that a client recovers from.
    pub fn count_retry(&mut self, reason: &str) {
        count(&mut self.meter.stats.retries, reason, 1);
    }

    /// Creates a request of a batch for the server `home`. Sets `home` if it is `None`.
    pub fn new_request(
        &mut self,
        place: usize,
        home: &mut Option<ServerId>,
        intended: u64,
        now: u64,
    ) -> Request {
        let kind = self.setup.mix.kind(&mut self.random);
        let key = match kind {
            Kind::Insert => self.setup.mix.begin_insert(),
            _ if self.setup.in_turn => self.key_in_turn(),
            _ => self.random_key(home),
        };
        Request {
            place: place as u32,
            key,
            kind,
            op: if matches!(kind, Kind::Update | Kind::Insert) { Op::Write } else { Op::Read },
            retries: 0,
            ticket: Ticket::default(),
            intended,
            born: now,
            started: 0,
            last_sent: 0,
        }
    }

    /// Returns a random key, owned by `home` if a bounded number of attempts finds one.
    fn random_key(&mut self, home: &mut Option<ServerId>) -> u32 {
        let mut key = self.setup.mix.key(&mut self.random);
        for _ in 0..DRAWS_MAX {
            let owner = self.map.owner(self.setup.keys.slot(key));
            if home.is_none() || owner == *home {
                *home = owner;
                break;
            }
            key = self.setup.mix.key(&mut self.random);
        }
        key
    }

    /// Returns this thread's next sequential key. The threads partition the keys.
    fn key_in_turn(&mut self) -> u32 {
        let keys = u64::from(self.setup.keys.len());
        let key = self.next_key % keys;
        self.next_key += u64::from(self.setup.threads);
        u32::try_from(key).expect("less than the number of keys")
    }

    /// Begins an attempt to send `request`, and appends its command to `out`.
    pub fn encode(&mut self, out: &mut Vec<u8>, request: &mut Request) {
        if let Some(ledger) = &self.setup.ledger {
            request.ticket = match request.op {
                Op::Write => ledger.begin_write(request.key),
                _ => ledger.begin_read(request.key),
            };
        }
        self.serial = self.serial.wrapping_add(1);
        self.setup.codec.encode(out, request.op, request.key, request.ticket.sequence(self.serial));
    }

    /// Ends the attempt that is in flight.
    fn end_attempt(&self, request: &Request, ending: Ending) {
        if let (Some(ledger), Op::Write) = (&self.setup.ledger, request.op) {
            ledger.end_write(request.key, request.ticket, ending);
        }
    }

    /// Ends a request. Returns its kind for the meter if it is part of the results.
    fn end(&mut self, request: &Request, now: u64, is_success: bool) -> Option<driver::Kind> {
        if request.kind == Kind::Insert {
            self.setup.mix.end_insert(request.key);
        }
        if !self.meter.is_measured(request.intended, now) {
            return None;
        }
        if self.meter.schedule.is_open_loop() {
            let started = if request.started == 0 { request.born } else { request.started };
            self.meter.stats.latencies.service.saturating_record(now.saturating_sub(started));
        }
        let kind =
            if request.kind == Kind::Read { driver::Kind::Read } else { driver::Kind::Write };
        let stream = request.place as usize * 2 + kind as usize;
        self.meter.note_wait(stream, request.intended, now, is_success);
        Some(kind)
    }

    /// Returns the start of a request's latency. A closed loop leaves out the initial connect.
    fn due(&self, request: &Request) -> u64 {
        let is_scheduled = self.meter.schedule.is_open_loop();
        if is_scheduled { request.intended } else { request.intended.max(request.started) }
    }

    /// Records a success. `is_miss` says that a read found no value.
    fn finish(&mut self, request: &Request, is_miss: bool, now: u64) {
        self.end_attempt(request, Ending::Acknowledged);
        if let Some(kind) = self.end(request, now, true)
            && self.meter.succeed(kind, 1, self.due(request), now)
        {
            self.meter.stats.negative += u64::from(is_miss);
        }
    }

    /// Records the failure of a request that is not in flight.
    pub fn fail(&mut self, request: &Request, why: &str, now: u64) {
        if let Some(kind) = self.end(request, now, false) {
            self.meter.fail(kind, why, 1, self.due(request), now);
        }
    }

    /// Records the failure of a request in flight whose reply will never arrive.
    pub fn lose(&mut self, request: &Request, why: &str, now: u64) {
        let op = match request.op {
            Op::WaitAof { .. } => return,
            Op::Read => "read",
            Op::Write => "write",
        };
        self.count_unknown(request, now);
        self.end_attempt(request, Ending::Unknown);
        self.fail(request, &format!("{op}: {why}"), now);
    }

    fn count_unknown(&mut self, request: &Request, now: u64) {
        let counts = request.op == Op::Write && self.meter.is_measured(request.intended, now);
        self.meter.stats.unknown += u64::from(counts);
    }

    /// Ends the writes that await the `WAITAOF` reply of `server`.
    pub fn settle_unflushed(
        &mut self,
        unflushed: &mut Unflushed,
        server: ServerId,
        result: Result<(), &str>,
        now: u64,
    ) {
        for (_, write) in unflushed.extract_if(.., |(owner, _)| *owner == server) {
            match result {
                Ok(()) => self.finish(&write, false, now),
                Err(why) => self.lose(&write, why, now),
            }
        }
    }

    /// Decides what the `reply` of `server` means for `request`, and counts it.
    pub fn judge(
        &mut self,
        request: &mut Request,
        reply: &Reply<'_>,
        server: ServerId,
        unflushed: &mut Unflushed,
        now: u64,
    ) -> Verdict {
        match (request.op, reply) {
            (Op::WaitAof { .. }, Reply::Error(text)) => {
                let why = format!("WAITAOF was refused: {}", shortened(text));
                self.settle_unflushed(unflushed, server, Err(&why), now);
            }
            (Op::WaitAof { replicas }, reply) => {
                let is_everywhere = matches!(reply, Reply::Array(disks) if matches!(
                    disks[..],
                    [Reply::Integer(1..), Reply::Integer(copies)] if copies >= replicas.into()
                ));
                let result = is_everywhere.then_some(());
                let result = result.ok_or("not on the disks that WAITAOF waits for");
                self.settle_unflushed(unflushed, server, result, now);
            }
            (_, Reply::Error(text)) => return self.judge_error(request, text, server, now),
            (Op::Write, Reply::Simple(text)) if text == "OK" => match self.setup.waitaof {
                Some(_) => unflushed.push((server, *request)),
                None => self.finish(request, false, now),
            },
            (Op::Read, Reply::Bulk(_) | Reply::Nil) => {
                let value = if let Reply::Bulk(value) = reply { Some(&value[..]) } else { None };
                if let Some(ledger) = &self.setup.ledger
                    && let Err(violation) =
                        ledger.verify(&self.setup.codec, request.key, request.ticket, value)
                {
                    count(&mut self.meter.stats.violations, violation.name(), 1);
                }
                if request.kind == Kind::ReadModifyWrite {
                    request.op = Op::Write;
                    return Verdict::SendNow;
                }
                self.finish(request, value.is_none(), now);
            }
            _ => {
                self.end_attempt(request, Ending::Unknown);
                self.fail(request, "unexpected type of reply", now);
            }
        }
        Verdict::Done
    }

    fn judge_error(
        &mut self,
        request: &mut Request,
        text: &str,
        server: ServerId,
        now: u64,
    ) -> Verdict {
        let kind = error_kind(text);
        let verdict = if kind == "MOVED" {
            self.count_retry("MOVED, followed");
            let to = parse_moved(text, self.map.address(server));
            if let Some((slot, owner)) = to {
                self.map.note_moved(slot, owner);
            }
            self.setup.topology.request_refresh(to.map(|(_, owner)| owner));
            let at_once = to.is_some() && request.retries < MOVED_AT_ONCE_MAX;
            if at_once { Verdict::SendNow } else { Verdict::SendLater }
        } else if TEMPORARY_ERRORS.contains(&kind) {
            self.count_retry(&format!("{kind}, retried"));
            self.setup.topology.request_refresh(None);
            Verdict::SendLater
        } else {
            // Coracle sends this reply if it lost leadership while the write was in flight.
            if kind == "UNKNOWN" {
                self.count_unknown(request, now);
            }
            // The check must not assume that an arbitrary error left the key unchanged.
            self.end_attempt(request, Ending::Unknown);
            self.fail(request, shortened(text), now);
            return Verdict::Done;
        };
        self.end_attempt(request, Ending::Refused);
        request.retries = request.retries.saturating_add(1);
        verdict
    }
}

/// Returns the first word of an error reply.
pub fn error_kind(text: &str) -> &str {
    text.split(' ').next().unwrap_or(text)
}

/// Returns the part of an error reply that reports show.
pub fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(ERROR_TEXT_BYTES_MAX)]
}
