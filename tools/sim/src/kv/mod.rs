//! The default workload: clients of a typed machine that keeps keys and values in a table.
//!
//! Each key is used in one way (`Kind`). Every written value is unique and carries its own name, so
//! a read shows which write it saw. The histories of all keys are checked at the end
//! ([`Recorder`]). Errors that need no history are detected immediately: impossible replies, values
//! that were never written, and duplicated values.

mod machine;
mod mix;
mod timers;
mod values;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_shard::StateMachine;
use coracle_testkit::history::{
    Call, Deadline, Entry, LogTime, OperationId, Recorder, Reply, Times,
};
use fastrand::Rng;

use self::machine::{Answer, Expiry, Keys, Op, Read, Write};
use self::mix::{Action, Kind, Mix};
pub use self::timers::WithTimers;
use self::values::Values;
use super::replays::{Choice, Replays};
use super::sessions::WithSessions;
use super::settings::Settings;
use super::workload::{Ask, Outcome, Request, Then, Workload};
use super::world::World;

/// A key that clients append to is reset once its value exceeds this length.
const ROW_BYTES_MAX: usize = 1000;

/// Upper bound on the ratio of true time to measured time. The slowest clock runs at 0.9 times the
/// true speed.
const CLOCK_SLOWNESS_MAX: f64 = 1.12;

/// Clients that read and write keys.
pub struct KvWorkload {
    world: World,
    /// The kind that logs outcomes.
    kind: coracle::Kind,
    replays: Replays,
    mix: Mix,
    shards: u32,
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
    /// [`Answer::TimeMustAdvance`]. The read is retried after the tick.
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
            kind: coracle::Kind::of::<Keys>(),
            replays: Replays::new(world),
            mix: Mix::draw(&mut world.rng_for("kv"), settings),
            shards: settings.shards,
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
        let shard = self.shard_of(key);
        let log_time = self.log_time(shard).low();
        let name = key_name(key);
        let (mut words, op, call) = self.draw(key, action, clock, clock.max(log_time), rng);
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
        let request = Request { shard, payload: op.encode(), write, staleness };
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

    /// Returns the description, request and history entry for an action. `clock_ms` is the client's
    /// clock, and `now` the latest known time.
    fn draw(
        &mut self,
        key: u32,
        action: Action,
        clock_ms: u64,
        now: u64,
        rng: &mut Rng,
    ) -> (String, Op, Option<Call>) {
        let name = key_text(key);
        let read = |read| Op::Read { key, clock_ms, read };
        let write = |write| Op::Write { key, clock_ms, write };
        let (words, op, call) = match action {
            Action::Tick => return (format!("TICK to {now}"), Op::Tick { clock_ms }, None),
            Action::Get => (format!("GET {name}"), read(Read::Value), Call::Get),
            Action::ExpireTime => {
                (format!("PEXPIRETIME {name}"), read(Read::Deadline), Call::ExpireTime)
            }
            Action::Del => (format!("DEL {name}"), write(Write::Delete), Call::Del),
            Action::Free => (format!("FREE {name}"), Op::Free(key), Call::Del),
            Action::Incr => {
                // The sum reveals how many increments of each size were applied.
                let by = if rng.u32(..8) == 0 { 10_000 } else { 1 };
                (format!("INCRBY {name} {by}"), write(Write::Add(by)), Call::Incr(by))
            }
            Action::Persist => (format!("PERSIST {name}"), write(Write::Persist), Call::Persist),
            Action::Expire => {
                let (deadline, expiry) = self.deadline(now, rng);
                let words = format!("PEXPIRE {name} {deadline:?}");
                (words, write(Write::Expire(expiry)), Call::Expire(deadline))
            }
            Action::Append => {
                if self.rows.get(&key).is_some_and(|bytes| *bytes > ROW_BYTES_MAX) {
                    self.rows.remove(&key);
                    return self.draw(key, Action::Set, clock_ms, now, rng);
                }
                let (part, value) = self.value(key, rng);
                let call = Call::Append(value.clone().into());
                (format!("APPEND {name} {part}"), write(Write::Append(value)), call)
            }
            Action::Set | Action::SetNx | Action::SetMortal => {
                let (id, value) = self.value(key, rng);
                // Appended values are recorded in full, because later reads are matched against
                // their concatenation.
                let kept = if self.mix.kind(key) == Kind::Row { &value } else { &id };
                let kept = Bytes::from(kept.clone());
                match action {
                    Action::SetNx => {
                        let op = write(Write::SetIfAbsent(value));
                        (format!("SETNX {name} {id}"), op, Call::SetNx(kept))
                    }
                    Action::SetMortal => {
                        let (deadline, expiry) = self.deadline(now, rng);
                        let op = write(Write::Set(value, Some(expiry)));
                        let call = Call::Set(kept, Some(deadline));
                        (format!("SET {name} {id} {deadline:?}"), op, call)
                    }
                    _ => {
                        let op = write(Write::Set(value, None));
                        (format!("SET {name} {id}"), op, Call::Set(kept, None))
                    }
                }
            }
        };
        (words, op, Some(call))
    }

    /// Returns the name and content of a new value.
    fn value(&mut self, key: u32, rng: &mut Rng) -> (String, String) {
        let bytes = self.mix.value_bytes(rng, key);
        let (name, value) = self.values.issue(key, bytes);
        let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
        (text(name), text(value))
    }

    fn deadline(&self, now: u64, rng: &mut Rng) -> (Deadline, Expiry) {
        let ttl = self.mix.ttl_ms(rng);
        if rng.bool() {
            return (Deadline::After(ttl), Expiry::After(ttl));
        }
        // Sometimes use a deadline in the past.
        let at = if rng.u32(..8) == 0 { now.saturating_sub(ttl) } else { now + ttl };
        (Deadline::At(at), Expiry::At(at))
    }

    /// Handles a reply and returns the client's next step.
    fn replied(
        &mut self,
        client: u32,
        mut pending: Pending,
        reply: &Bytes,
    ) -> Result<Then, String> {
        let shard = pending.request.shard;
        let answer = Answer::decode(reply)?;
        if pending.advance == Advance::Ticking {
            self.log_time(shard).end(pending.clock, Entry::Applied);
            if answer != Answer::Done {
                return Err(unfit(&pending, reply));
            }
            pending.advance = Advance::Ticked;
            let request = pending.request.clone();
            self.pending.insert(client, pending);
            return Ok(Then::Ask(request));
        }
        if answer == Answer::TimeMustAdvance {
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
            let payload = Op::Tick { clock_ms: pending.clock }.encode();
            self.pending.insert(client, pending);
            return Ok(Then::Ask(Request::write(shard, payload)));
        }
        if pending.request.write {
            // A read may have been piggybacked on another entry, so its clock value may not have
            // entered the log.
            let entry = if pending.action.reads() { Entry::Unknown } else { Entry::Applied };
            self.log_time(shard).end(pending.clock, entry);
        }
        let seen = self.judge(&pending, answer).ok_or_else(|| unfit(&pending, reply))??;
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
    fn judge(&mut self, pending: &Pending, answer: Answer) -> Option<Result<Reply, String>> {
        let reply = match answer {
            Answer::Done => Reply::Ok,
            Answer::Absent => Reply::Nil,
            Answer::Value(value) => Reply::Value(value.into()),
            Answer::Number(number) => Reply::Int(number),
            Answer::TimeMustAdvance | Answer::TimerSet { .. } | Answer::Rang(_) => return None,
        };
        let (key, kind) = (pending.key, self.mix.kind(pending.key));
        let fits = match (pending.action, &reply) {
            (Action::Set | Action::SetMortal | Action::Tick, Reply::Ok)
            | (Action::SetNx, Reply::Ok | Reply::Nil)
            | (Action::Get, Reply::Nil | Reply::Value(_))
            | (Action::Del | Action::Free | Action::Expire | Action::Persist, Reply::Int(0 | 1))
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

impl WithSessions<WithTimers> {
    /// Creates the clients of the default run, some of which set timers.
    pub fn make(settings: &Settings, world: &World) -> Self {
        let inner = WithTimers::over(KvWorkload::make(settings, world), settings, world);
        Self::over(inner, settings, world)
    }
}

impl Workload for KvWorkload {
    fn machine(&self, _shard: ShardId) -> Box<dyn StateMachine> {
        unreachable!("the kind makes the machines")
    }

    fn kind(&self) -> Option<coracle::Kind> {
        Some(match self.replays.draw() {
            Choice::Outcomes => self.kind.clone(),
            Choice::Replayed => self.kind.clone().replayed_with_hints::<Keys>(),
        })
    }

    fn has_sessions(&self) -> bool {
        true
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
        matches!(Op::decode(payload), Some(Op::Read { .. }))
    }

    fn frees_space(&self, _: ShardId, payload: &Bytes) -> bool {
        matches!(Op::decode(payload), Some(Op::Free(_)))
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let key = u32::try_from(number).ok().filter(|key| *key < self.mix.keys())?;
        Some(self.begin(ask, key, Action::Get, None, false))
    }

    fn free_space(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let key = u32::try_from(number).ok().filter(|key| *key < self.mix.keys())?;
        // This command does not advance the log time.
        Some(self.begin(Ask { unix_ms: 0, ..ask }, key, Action::Free, None, false))
    }

    fn verdict(&mut self) -> Result<(), String> {
        for _ in 0..self.history.check().map_err(|error| error.to_string())? {
            self.world.count("history.undecided");
        }
        Ok(())
    }
}
