//! Adds timers to any workload, and checks that each fires exactly once and never early.
//!
//! [`WithTimers`] sits between the simulator and a [`Workload`]. In half of the seeds it wraps the
//! state machines in [`Timers`], and before some of the workload's writes it sets a timer, cancels
//! one or changes the limits. Each timer's payload is a unique token. The token never reaches the
//! workload's state machine: every replica intercepts it and records it with the entry's index.
//!
//! In some seeds, leaders also propose a no-op at a fixed interval.
//!
//! These are violations:
//! - A token arrives at two different indices, so its timer fired twice. Other replicas and
//!   restarted replicas apply the same entry and therefore see the same index.
//! - A token arrives before any leader's hook was called at or after its due time.
//! - A token arrives although its timer was cancelled or never set.
//! - A token has not arrived when a client learns that its timer does not exist, or at the end of
//!   the run, after all faults have ended, the wall clocks are correct and enough time has passed.
//! - One leader's hook is called twice in one interval.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_engine::hook::{HookCall, HookTimes, LeaderHook};
use coracle_engine::layers::timers::{Entry, TimerId, TimerLimits, TimerReply};
use coracle_engine::legacy::Timers;
use coracle_engine::versions::Schema;
use coracle_engine::{
    Apply, ApplyRun, LogIndex, Restore, ShardId, SnapshotError, StateMachine, Term,
};
use fastrand::Rng;

use crate::clock::UNIX_START_MS;
use crate::forward::forward;
use crate::settings::{Settings, log_uniform, one_of};
use crate::workload::{Ask, Outcome, Request, Then, Workload};
use crate::world::World;

/// Prefix of every timer payload. No workload payload starts with it.
const MARK: &[u8] = b"\xfftimer";

/// The payload that leaders propose at a fixed interval.
const BEAT: &[u8] = b"\xffbeat";

/// The unique number that a timer delivers when it fires.
type Token = u64;

/// A workload with added timers.
pub struct WithTimers<W> {
    inner: W,
    world: World,
    /// `None` if this seed has no timers.
    habits: Option<Habits>,
    doing: BTreeMap<u32, Doing>,
    audit: Rc<RefCell<Audit>>,
    tokens: Token,
    /// Timers that exist as far as clients know.
    known: BTreeMap<ShardId, Vec<(TimerId, Token)>>,
    /// Timers that must fire.
    required: BTreeSet<Token>,
    /// Timers that must not fire.
    cancelled: BTreeSet<Token>,
    /// Whether the final reads have started.
    is_over: bool,
}

/// The timer behavior of a seed.
struct Habits {
    rng: Rng,
    /// Fraction of writes that are preceded by a timer operation.
    aside: f64,
    /// Fraction of timer operations that are cancellations.
    cancels: f64,
    /// How far ahead timers are set.
    horizon_ms: u64,
    /// Interval of the leaders' periodic proposals.
    beat: Option<Duration>,
}

impl Habits {
    fn draw(mut rng: Rng, settings: &Settings) -> Option<Self> {
        if rng.bool() {
            return None;
        }
        Some(Self {
            aside: one_of(&mut rng, &[0.05, 0.2, 0.5]),
            cancels: one_of(&mut rng, &[0.0, 0.2, 0.5]),
            horizon_ms: log_uniform(&mut rng, 5, settings.chaos_ms / 2 + 5),
            // Keep the periodic proposals far enough apart for replicas to converge between them.
            beat: (rng.u8(..3) == 0).then(|| {
                let least = 5 * settings.heartbeat_interval_ms;
                Duration::from_millis(log_uniform(&mut rng, least, 10 * least))
            }),
            rng,
        })
    }
}

/// The request that a client is waiting on.
enum Doing {
    Read,
    Write,
    /// A timer operation that precedes this write.
    Aside(Aside, Request),
}

enum Aside {
    Set(Token),
    Cancel(TimerId, Token),
    Configure,
}

/// Observations from all replicas.
#[derive(Default)]
struct Audit {
    /// When each timer is due.
    due_ms: BTreeMap<Token, u64>,
    /// The entry that fired each timer.
    fired: BTreeMap<Token, (ShardId, LogIndex)>,
    /// The latest wall clock that a hook was called with.
    clock_ms: u64,
    /// Time of each leader's last periodic hook call.
    beats: BTreeMap<(ShardId, Term), Duration>,
    /// The first violation.
    wrong: Option<String>,
}

impl Audit {
    fn fired(&mut self, token: Token, shard: ShardId, index: LogIndex) {
        let first = *self.fired.entry(token).or_insert((shard, index));
        let clock = self.clock_ms;
        let wrong = match self.due_ms.get(&token) {
            None => format!("a timer fired with {token}, which was never set"),
            Some(due) if *due > clock => {
                format!(
                    "timer {token} is due at {due}, and fires when no leader saw more than {clock}"
                )
            }
            Some(_) if first != (shard, index) => {
                let (other, before) = first;
                format!(
                    "timer {token} fires at entry {index} of shard {shard}, and at {before} of {other}"
                )
            }
            Some(_) => return,
        };
        self.wrong.get_or_insert(wrong);
    }

    fn beat(&mut self, call: &HookCall, beat: Duration, now: Duration) {
        let before = self.beats.insert((call.shard, call.term), now);
        // Tolerate a slightly shorter interval, because a node's clock may run 10% fast.
        if let Some(before) = before.filter(|before| now < *before + beat.mul_f64(0.8)) {
            let (shard, term) = (call.shard, call.term);
            let wrong = format!(
                "the leader of shard {shard} in term {term} is called at {before:?} and {now:?}"
            );
            self.wrong.get_or_insert(wrong);
        }
    }

    fn check(&self) -> Result<(), String> {
        self.wrong.clone().map_or(Ok(()), Err)
    }
}

impl<W: Workload> WithTimers<W> {
    /// Wraps a workload, adding timers in half of the seeds.
    pub fn over(inner: W, settings: &Settings, world: &World) -> Self {
        Self {
            inner,
            world: world.clone(),
            habits: Habits::draw(world.rng_for("timers"), settings),
            doing: BTreeMap::new(),
            audit: Rc::default(),
            tokens: 0,
            known: BTreeMap::new(),
            required: BTreeSet::new(),
            cancelled: BTreeSet::new(),
            is_over: false,
        }
    }

    fn send(&mut self, client: u32, request: Request) -> Request {
        if self.habits.is_none() {
            return request;
        }
        if !request.write {
            self.doing.insert(client, Doing::Read);
            return request;
        }
        self.doing.insert(client, Doing::Write);
        Request { payload: Entry::Plain(request.payload).encode(), ..request }
    }

    /// Occasionally draws a timer operation to send before a write.
    fn aside(&mut self, shard: ShardId, now: Duration) -> Option<(Aside, Bytes)> {
        let habits = self.habits.as_mut().filter(|_| !self.is_over)?;
        let rng = &mut habits.rng;
        if rng.f64() >= habits.aside {
            return None;
        }
        if rng.u8(..20) == 0 {
            let limits = TimerLimits {
                timers: one_of(rng, &[1, 5, 1000]),
                payload_bytes: one_of(rng, &[10, 100, 100]),
                bytes: one_of(rng, &[500, 100_000]),
            };
            return Some((Aside::Configure, Entry::Configure(limits).encode()));
        }
        let known = self.known.entry(shard).or_default();
        if rng.f64() < habits.cancels && !known.is_empty() {
            let (timer, token) = known.swap_remove(rng.usize(..known.len()));
            return Some((Aside::Cancel(timer, token), Entry::Cancel { timer }.encode()));
        }
        self.tokens += 1;
        let token = self.tokens;
        let now_ms = UNIX_START_MS + now.as_millis() as u64;
        // Sometimes the timer is already due.
        let at_ms = now_ms - habits.horizon_ms / 8 + rng.u64(..=habits.horizon_ms);
        self.audit.borrow_mut().due_ms.insert(token, at_ms);
        let mut payload = BytesMut::from(MARK);
        payload.put_u64(token);
        Some((Aside::Set(token), Entry::Set { at_ms, payload: payload.freeze() }.encode()))
    }

    fn aside_ended(
        &mut self,
        shard: ShardId,
        aside: &Aside,
        outcome: &Outcome,
    ) -> Result<(), String> {
        let reply = match outcome {
            Outcome::Replied(reply) => TimerReply::decode(reply).map_err(|e| e.to_string())?,
            Outcome::Refused => {
                if let Aside::Cancel(timer, token) = aside {
                    self.known.entry(shard).or_default().push((*timer, *token));
                }
                return Ok(());
            }
            Outcome::Unknown => {
                if let Aside::Cancel(_, token) = aside {
                    self.required.remove(token);
                }
                return Ok(());
            }
        };
        match (aside, &reply) {
            (Aside::Set(token), TimerReply::Set(timer)) => {
                self.world.count("timer.set");
                self.required.insert(*token);
                self.known.entry(shard).or_default().push((*timer, *token));
            }
            (Aside::Set(_), TimerReply::Full | TimerReply::TooLarge)
            | (Aside::Configure, TimerReply::Done) => {}
            (Aside::Cancel(_, token), TimerReply::Done) => {
                self.world.count("timer.cancelled");
                self.required.remove(token);
                self.cancelled.insert(*token);
            }
            (Aside::Cancel(timer, token), TimerReply::UnknownTimer) => {
                if !self.audit.borrow().fired.contains_key(token) {
                    return Err(format!(
                        "timer {timer} is unknown, and has not fired with {token}"
                    ));
                }
            }
            _ => return Err(format!("an entry of timers is answered {reply:?}")),
        }
        Ok(())
    }

    fn tell(&mut self, client: u32, now: Duration, outcome: Outcome) -> Result<Then, String> {
        Ok(match self.inner.ended(client, now, outcome)? {
            Then::Done => Then::Done,
            Then::Ask(next) => Then::Ask(self.send(client, next)),
        })
    }
}

impl<W: Workload> Workload for WithTimers<W> {
    fn machine(&self, shard: ShardId) -> Box<dyn StateMachine> {
        let inner = self.inner.machine(shard);
        let Some(habits) = &self.habits else { return inner };
        let (audit, world) = (self.audit.clone(), self.world.clone());
        let timers =
            Timers::new(Receiver { inner, world, beat: habits.beat, audit: audit.clone() });
        Box::new(Caller { timers, audit })
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        let (client, now) = (ask.client, ask.now);
        let (words, request) = self.inner.next(ask);
        if request.write
            && let Some((aside, payload)) = self.aside(request.shard, now)
        {
            let shard = request.shard;
            self.doing.insert(client, Doing::Aside(aside, request));
            return (words, Request::write(shard, payload));
        }
        (words, self.send(client, request))
    }

    fn ended(&mut self, client: u32, now: Duration, outcome: Outcome) -> Result<Then, String> {
        self.audit.borrow().check()?;
        match (self.doing.remove(&client), outcome) {
            (Some(Doing::Write), Outcome::Replied(reply)) => match TimerReply::decode(&reply) {
                Ok(TimerReply::Applied(reply)) => self.tell(client, now, Outcome::Replied(reply)),
                other => Err(format!("a plain entry is answered {other:?}")),
            },
            (None | Some(Doing::Read | Doing::Write), outcome) => self.tell(client, now, outcome),
            (Some(Doing::Aside(aside, write)), outcome) => {
                self.aside_ended(write.shard, &aside, &outcome)?;
                Ok(Then::Ask(self.send(client, write)))
            }
        }
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        self.is_over = true;
        let client = ask.client;
        let (words, request) = self.inner.final_read(number, ask)?;
        Some((words, self.send(client, request)))
    }

    fn free_space(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let client = ask.client;
        let (words, request) = self.inner.free_space(number, ask)?;
        Some((words, self.send(client, request)))
    }

    fn changes_nothing(&self, payload: &Bytes) -> bool {
        match (&self.habits, Entry::decode(payload)) {
            (None, _) => self.inner.changes_nothing(payload),
            (Some(_), Ok(Entry::Plain(payload))) => self.inner.changes_nothing(&payload),
            _ => false,
        }
    }

    fn is_done(&self) -> bool {
        let audit = self.audit.borrow();
        let fired = self.required.iter().all(|token| audit.fired.contains_key(token));
        (fired || audit.wrong.is_some()) && self.inner.is_done()
    }

    fn verdict(&mut self) -> Result<(), String> {
        let audit = self.audit.borrow();
        audit.check()?;
        for _ in &audit.fired {
            self.world.count("timer.fired");
        }
        if let Some(token) = self.required.iter().find(|token| !audit.fired.contains_key(token)) {
            return Err(format!(
                "timer {token} has not fired, due at {:?}",
                audit.due_ms.get(token)
            ));
        }
        if let Some(token) = self.cancelled.iter().find(|token| audit.fired.contains_key(token)) {
            return Err(format!("timer {token} was cancelled, and has fired"));
        }
        drop(audit);
        self.inner.verdict()
    }
}

/// Sits between the timers and the workload's state machine, and intercepts fired timers.
struct Receiver {
    inner: Box<dyn StateMachine>,
    world: World,
    beat: Option<Duration>,
    audit: Rc<RefCell<Audit>>,
}

impl StateMachine for Receiver {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        let token = entry.payload.strip_prefix(MARK).and_then(|token| token.try_into().ok());
        match token {
            Some(token) => {
                let token = Token::from_be_bytes(token);
                self.audit.borrow_mut().fired(token, entry.shard, entry.index);
                reply.put_u64(token);
            }
            None if &entry.payload[..] == BEAT => {}
            None => self.inner.apply(entry, reply),
        }
    }

    forward!(inner: query, read, frees_space, snapshot, migrate, serve_upgrade, digest);

    fn schema(&self) -> Schema {
        let is_own = |entry: &Bytes| entry.starts_with(MARK) || &entry[..] == BEAT;
        self.inner.schema().inside(move |entry| Ok((!is_own(entry)).then(|| entry.clone())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.inner.restore(part)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

impl LeaderHook for Receiver {
    fn times(&self) -> HookTimes {
        HookTimes { every: self.beat, ..HookTimes::NEVER }
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        if let Some(beat) = self.beat {
            self.audit.borrow_mut().beat(&call, beat, self.world.now());
        }
        vec![Bytes::from_static(BEAT)]
    }
}

/// Wraps the timers and records the wall clock times that leaders have seen.
struct Caller {
    timers: Timers<Receiver>,
    audit: Rc<RefCell<Audit>>,
}

impl StateMachine for Caller {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.timers.apply(entry, reply);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        self.timers.apply_run(run, scratch);
    }

    forward!(timers: query, read, frees_space, snapshot, schema, migrate, serve_upgrade, digest);

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.timers.restore(part)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

impl LeaderHook for Caller {
    fn times(&self) -> HookTimes {
        self.timers.times()
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        let mut audit = self.audit.borrow_mut();
        audit.clock_ms = audit.clock_ms.max(call.unix_ms);
        drop(audit);
        self.timers.call(call)
    }
}
