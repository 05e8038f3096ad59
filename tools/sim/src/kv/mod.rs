//! The built-in workload: clients of the server's key-value state machine.
//!
//! Each key is used in one way (`Kind`). Every written value is unique and carries its own name, so
//! a read shows which write it saw. The histories of all keys are checked at the end
//! ([`Recorder`]). Errors that need no history are detected immediately: impossible replies, values
//! that were never written, and duplicated values.

mod mix;
mod reply;
mod values;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_engine::{ShardId, StateMachine};
use coracle_server::Kv;
use coracle_server::kv::TIME_MUST_ADVANCE;
use coracle_server::kv::op::{
    Encoder, Expiry, Head, Op, Payload, Read, SetIf, SetReply, TtlForm, Write,
};
use coracle_testkit::history::{
    Call, Deadline, Entry, LogTime, OperationId, Recorder, Reply, Times,
};
use fastrand::Rng;

use self::mix::{Action, Kind, Mix};
use self::values::Values;
use super::sessions::WithSessions;
use super::settings::Settings;
use super::timers::WithTimers;
use super::workload::{Ask, Outcome, Request, Then, Workload};
use super::world::World;

/// A key that clients append to is reset once its value exceeds this length.
const ROW_BYTES_MAX: usize = 1000;

/// Upper bound on the ratio of true time to measured time. The slowest clock runs at 0.9 times the
/// true speed.
const CLOCK_SLOWNESS_MAX: f64 = 1.12;

/// Clients of the key-value server.
pub struct KvWorkload {
    world: World,
    mix: Mix,
    shards: u32,
    encoder: Encoder,
    values: Values,
    history: Recorder,
    /// Bounds on the log time of each shard.
    log_times: Vec<LogTime>,
    /// The pending operation of each client.
    pending: BTreeMap<u32, Pending>,
    /// The last observed value length of each key that clients append to.
    rows: BTreeMap<u32, usize>,
    /// Maps each simulated time to the first history timestamp at that time.
    moments: BTreeMap<Duration, u64>,
}

/// An operation in progress.
struct Pending {
    key: u32,
    action: Action,
    /// The operation's ID in the history. `None` for a tick, which only advances the log time.
    id: Option<OperationId>,
    clock: u64,
    request: Request,
    /// Progress of the tick that the client proposes when a read gets the reply
    /// `TIME_MUST_ADVANCE`. The read is retried after the tick.
    advance: Advance,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Advance {
    NotYet,
    Ticking,
    Ticked,
}

impl KvWorkload {
    /// Creates the workload.
    pub fn make(settings: &Settings, world: &World) -> Self {
        Self {
            world: world.clone(),
            mix: Mix::draw(&mut world.rng_for("kv"), settings),
            shards: settings.shards,
            encoder: Encoder::default(),
            values: Values::default(),
            history: Recorder::default(),
            log_times: vec![LogTime::default(); settings.shards as usize],
            pending: BTreeMap::new(),
            rows: BTreeMap::new(),
            moments: BTreeMap::new(),
        }
    }

    fn shard_of(&self, key: u32) -> ShardId {
        ShardId(key % self.shards)
    }

    fn log_time(&mut self, shard: ShardId) -> &mut LogTime {
        &mut self.log_times[shard.0 as usize]
    }

    /// Associates the next history timestamp with `now`.
    fn note_moment(&mut self, now: Duration) {
        let next = self.history.now() + 1;
        self.moments.entry(now).or_insert(next);
    }

    /// Begins an operation of a client.
    fn begin(
        &mut self,
        ask: Ask<'_>,
        key: u32,
        action: Action,
        staleness: Option<Duration>,
        in_log: bool,
    ) -> Begun {
        let Ask { client, unix_ms: clock, now, rng, .. } = ask;
        self.note_moment(now);
        let stale = staleness.is_some();
        self.encoder.set_head(Head { protocol: Default::default(), stale, now_ms: clock });
        let shard = self.shard_of(key);
        let log_time = self.log_time(shard).low();
        let name = key_name(key);
        let (mut words, payload, call) = self.encode(key, &name, action, clock.max(log_time), rng);
        if in_log {
            words += " in order";
        }
        if let Some(staleness) = staleness {
            words += &format!(" at most {staleness:?} old");
        }
        let write = in_log || !action.reads();
        if write {
            self.log_time(shard).begin(clock);
        }
        let id = call.map(|call| {
            let low = if write { log_time.max(clock) } else { log_time };
            let times = match self.mix.kind(key) {
                Kind::Mortal => Times { low, high: u64::MAX, clock },
                _ => Times::UNKNOWN,
            };
            let id = self.history.begin_at(client, &name, call, times);
            if let Some(staleness) = staleness {
                self.history.backdate(&id, self.moment_before(now, staleness));
            }
            id
        });
        let request = Request { shard, payload, write, staleness };
        let advance = Advance::NotYet;
        let pending = Pending { key, action, id, clock, request: request.clone(), advance };
        self.pending.insert(client, pending);
        (words, request)
    }

    /// Returns the first history timestamp whose events a read may miss if it starts at `now` with
    /// this staleness bound, allowing for the slowest clock.
    fn moment_before(&self, now: Duration, staleness: Duration) -> u64 {
        let since = now.saturating_sub(staleness.mul_f64(CLOCK_SLOWNESS_MAX));
        self.moments.range(since..).next().map_or(self.history.now(), |(_, moment)| *moment)
    }

    /// Returns the description, payload and history entry for an action. `now` is the latest known
    /// time.
    fn encode(
        &mut self,
        key: u32,
        name: &Bytes,
        action: Action,
        now: u64,
        rng: &mut Rng,
    ) -> (String, Bytes, Option<Call>) {
        let words = String::from_utf8_lossy(name).into_owned();
        match action {
            Action::Get => (
                format!("GET {words}"),
                self.encoder.read(&Read::Get { key: name }),
                Some(Call::Get),
            ),
            Action::ExpireTime => {
                let read = Read::Ttl { key: name, form: TtlForm::AtMillis };
                let payload = self.encoder.read(&read);
                (format!("PEXPIRETIME {words}"), payload, Some(Call::ExpireTime))
            }
            Action::Tick => (format!("TICK to {now}"), self.encoder.tick(), None),
            Action::Del => {
                let payload = self.encoder.del([&name[..]].into_iter());
                (format!("DEL {words}"), payload, Some(Call::Del))
            }
            Action::Incr => {
                // The sum reveals how many increments of each size were applied.
                let by = if rng.u32(..8) == 0 { 10_000 } else { 1 };
                let payload = self.encoder.write(&Write::IncrBy { key: name, delta: by });
                (format!("INCRBY {words} {by}"), payload, Some(Call::Incr(by)))
            }
            Action::Persist => {
                let payload = self.encoder.write(&Write::Persist { key: name });
                (format!("PERSIST {words}"), payload, Some(Call::Persist))
            }
            Action::Expire => {
                let (deadline, expiry) = self.deadline(now, rng);
                let write = Write::Expire { key: name, expiry, conditions: 0 };
                let payload = self.encoder.write(&write);
                (format!("PEXPIRE {words} {deadline:?}"), payload, Some(Call::Expire(deadline)))
            }
            Action::Append => {
                if self.rows.get(&key).is_some_and(|bytes| *bytes > ROW_BYTES_MAX) {
                    self.rows.remove(&key);
                    return self.encode(key, name, Action::Set, now, rng);
                }
                let (part, value) = self.value(key, rng);
                let payload = self.encoder.write(&Write::Append { key: name, value: &value });
                (format!("APPEND {words} {part}"), payload, Some(Call::Append(value)))
            }
            Action::Set | Action::SetNx | Action::SetMortal => {
                let (id, value) = self.value(key, rng);
                let (when, label) = match action {
                    Action::SetNx => (SetIf::Absent, "SETNX"),
                    _ => (SetIf::Always, "SET"),
                };
                let mortal = (action == Action::SetMortal).then(|| self.deadline(now, rng));
                let payload = self.encoder.write(&Write::Set {
                    key: name,
                    value: &value,
                    expiry: mortal.map_or(Expiry::Never, |(_, expiry)| expiry),
                    when,
                    reply: SetReply::Status,
                });
                let deadline = mortal.map(|(deadline, _)| deadline);
                let words = match deadline {
                    Some(deadline) => format!("{label} {words} {id} {deadline:?}"),
                    None => format!("{label} {words} {id}"),
                };
                // Appended values are recorded in full, because later reads are matched against
                // their concatenation.
                let kept = if self.mix.kind(key) == Kind::Row { value } else { id.into() };
                let call = match when {
                    SetIf::Absent => Call::SetNx(kept),
                    _ => Call::Set(kept, deadline),
                };
                (words, payload, Some(call))
            }
        }
    }

    /// Returns the name and content of a new value.
    fn value(&mut self, key: u32, rng: &mut Rng) -> (String, Bytes) {
        let bytes = self.mix.value_bytes(rng, key);
        let (name, value) = self.values.issue(key, bytes);
        (String::from_utf8_lossy(&name).into_owned(), value)
    }

    fn deadline(&self, now: u64, rng: &mut Rng) -> (Deadline, Expiry) {
        let ttl = self.mix.ttl_ms(rng);
        if rng.bool() {
            return (Deadline::After(ttl), Expiry::After(ttl as i64));
        }
        // Sometimes use a deadline in the past.
        let at = if rng.u32(..8) == 0 { now.saturating_sub(ttl) } else { now + ttl };
        (Deadline::At(at), Expiry::At(at as i64))
    }

    /// Handles a reply and returns the client's next step.
    fn replied(
        &mut self,
        client: u32,
        mut pending: Pending,
        reply: &Bytes,
    ) -> Result<Then, String> {
        let shard = pending.request.shard;
        if pending.advance == Advance::Ticking {
            self.log_time(shard).end(pending.clock, Entry::Applied);
            if reply::decode(reply)? != Reply::Ok {
                return Err(unfit(&pending, reply));
            }
            pending.advance = Advance::Ticked;
            let request = pending.request.clone();
            self.pending.insert(client, pending);
            return Ok(Then::Ask(request));
        }
        if reply == TIME_MUST_ADVANCE {
            let Request { write, staleness, .. } = pending.request;
            if write || staleness.is_some() || pending.advance == Advance::Ticked {
                return Err(format!(
                    "{:?} of {} was answered that time must advance, but it already has",
                    pending.action,
                    key_text(pending.key)
                ));
            }
            pending.advance = Advance::Ticking;
            self.world.count("kv.time_must_advance");
            self.log_time(shard).begin(pending.clock);
            let now_ms = pending.clock;
            self.encoder.set_head(Head { protocol: Default::default(), stale: false, now_ms });
            let payload = self.encoder.tick();
            self.pending.insert(client, pending);
            return Ok(Then::Ask(Request::write(shard, payload)));
        }
        if pending.request.write {
            // A read may have been piggybacked on another entry, so its clock value may not have
            // entered the log.
            let entry = if pending.action.reads() { Entry::Unknown } else { Entry::Applied };
            self.log_time(shard).end(pending.clock, entry);
        }
        let seen =
            self.judge(&pending, reply::decode(reply)?).ok_or_else(|| unfit(&pending, reply))??;
        if let Some(id) = &pending.id {
            let high = match self.mix.kind(pending.key) {
                Kind::Mortal => self.log_time(shard).high(),
                _ => u64::MAX,
            };
            self.history.replied_by(id, seen, high);
        }
        Ok(Then::Done)
    }

    /// Converts a reply for the history. Returns `None` if the action can never have this reply,
    /// and an error if the value is wrong.
    fn judge(&mut self, pending: &Pending, reply: Reply) -> Option<Result<Reply, String>> {
        let (key, kind) = (pending.key, self.mix.kind(pending.key));
        let fits = match (pending.action, &reply) {
            (Action::Set | Action::SetMortal | Action::Tick, Reply::Ok)
            | (Action::SetNx, Reply::Ok | Reply::Nil)
            | (Action::Get, Reply::Nil | Reply::Value(_))
            | (Action::Del | Action::Expire | Action::Persist, Reply::Int(0 | 1))
            | (Action::Incr, Reply::Int(_))
            | (Action::ExpireTime, Reply::Int(-2..)) => true,
            // An append to a key whose value has grown too long is sent as a `SET`, which resets
            // the value.
            (Action::Append, Reply::Int(length)) => {
                self.rows.insert(key, usize::try_from(*length).ok()?);
                *length > 0
            }
            (Action::Append, Reply::Ok) => true,
            _ => false,
        };
        if !fits {
            return None;
        }
        let Reply::Value(value) = &reply else { return Some(Ok(reply)) };
        let told = |wrong| format!("GET {}: {wrong}", key_text(key));
        Some(match kind {
            Kind::Register | Kind::Mortal => {
                self.values.name_of(key, value).map(Reply::Value).map_err(told)
            }
            Kind::Row => self.values.check_row(key, value).map(|()| reply).map_err(told),
            Kind::Counter => Ok(reply),
        })
    }
}

/// An operation's description and its first request.
type Begun = (String, Request);

fn key_text(key: u32) -> String {
    format!("k{key}")
}

fn key_name(key: u32) -> Bytes {
    Bytes::from(key_text(key))
}

fn unfit(pending: &Pending, reply: &Bytes) -> String {
    let reply = values::excerpt(reply);
    format!("{:?} of {} is answered {reply}", pending.action, key_text(pending.key))
}

impl WithSessions<WithTimers<KvWorkload>> {
    /// Creates clients of the key-value server, some of which set timers.
    pub fn make(settings: &Settings, world: &World) -> Self {
        let inner = WithTimers::over(KvWorkload::make(settings, world), settings, world);
        Self::over(inner, settings, world)
    }
}

impl Workload for KvWorkload {
    fn machine(&self, _shard: ShardId) -> Box<dyn StateMachine> {
        Box::new(Kv::new())
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        let key = ask.rng.u32(..self.mix.keys());
        let action = self.mix.action(ask.rng, key);
        let reads = action == Action::Get;
        let staleness = if reads { self.mix.staleness(ask.rng, key) } else { None };
        let in_log = reads && staleness.is_none() && self.mix.is_in_order(ask.rng, key);
        self.begin(ask, key, action, staleness, in_log)
    }

    fn ended(&mut self, client: u32, now: Duration, outcome: Outcome) -> Result<Then, String> {
        self.note_moment(now);
        let Some(pending) = self.pending.remove(&client) else { return Ok(Then::Done) };
        let entry = match outcome {
            Outcome::Replied(reply) => return self.replied(client, pending, &reply),
            Outcome::Refused => Entry::Dropped,
            Outcome::Unknown => Entry::Unknown,
        };
        let in_log = pending.request.write || pending.advance == Advance::Ticking;
        if in_log {
            self.log_time(pending.request.shard).end(pending.clock, entry);
        }
        // An unanswered read does not constrain the history.
        if entry == Entry::Dropped || pending.action.reads() {
            pending.id.iter().for_each(|id| self.history.refused(id));
        }
        Ok(Then::Done)
    }

    fn changes_nothing(&self, payload: &Bytes) -> bool {
        matches!(Payload::decode(payload), Some(Payload { op: Op::Read(_), .. }))
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let key = u32::try_from(number).ok().filter(|key| *key < self.mix.keys())?;
        Some(self.begin(ask, key, Action::Get, None, false))
    }

    fn free_space(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let key = u32::try_from(number).ok().filter(|key| *key < self.mix.keys())?;
        Some(self.begin(ask, key, Action::Del, None, false))
    }

    fn verdict(&mut self) -> Result<(), String> {
        for _ in 0..self.history.check().map_err(|error| error.to_string())? {
            self.world.count("history.undecided");
        }
        Ok(())
    }
}
