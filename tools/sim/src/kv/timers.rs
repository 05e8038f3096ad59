//! Adds timers to the default workload, and checks that each fires exactly once and never early.
//!
//! In half of the seeds, [`WithTimers`] has the machine set or cancel a timer before some of the
//! workload's writes. Each timer's command has a unique token, which every replica records with the
//! index of the entry that fires it.
//!
//! In some seeds, leaders also propose a no-op at a fixed interval.
//!
//! These are violations:
//! - A token arrives at two different indices, so its timer fired twice. Other replicas and
//!   restarted replicas apply the same entry and therefore see the same index.
//! - A token arrives before the shard's time has reached its due time.
//! - A token arrives although its timer was cancelled or never set.
//! - A token has not arrived when a client learns that its timer does not exist, or at the end of
//!   the run, after all faults have ended, the wall clocks are correct and enough time has passed.
//! - One leader's hook is called twice in one interval.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle::Kind;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_shard::machine::hook::{HookCall, HookTimes, LeaderHook};
use coracle_shard::machine::versions::scope;
use coracle_shard::{Apply, ApplyRun, Restore, SnapshotError, StateMachine};
use fastrand::Rng;

use super::KvWorkload;
use super::machine::{Answer, Op, Ring, Token};
use crate::clock::UNIX_START_MS;
use crate::forward::forward;
use crate::settings::{Settings, log_uniform, one_of};
use crate::workload::{Ask, Outcome, Request, Then, Workload};
use crate::world::World;

/// A timer need not fire within the run if a wrong clock has put the shard's time further ahead than
/// this.
const TIME_AHEAD_MS_MAX: u64 = 60_000;

/// The default workload with added timers.
pub struct WithTimers {
    inner: KvWorkload,
    world: World,
    /// `None` if this seed has no timers.
    habits: Option<Habits>,
    /// The timer operation that a client is waiting on, and the write that follows it.
    doing: BTreeMap<u32, (Aside, Request)>,
    audit: Rc<RefCell<Audit>>,
    tokens: Token,
    /// Timers that exist as far as clients know.
    known: BTreeMap<ShardId, Vec<Token>>,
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

#[derive(Clone, Copy)]
enum Aside {
    Set(Token),
    Cancel(Token),
}

/// Observations from all replicas.
#[derive(Default)]
struct Audit {
    /// The time that a client has asked for, by timer.
    asked_ms: BTreeMap<Token, u64>,
    /// The entry that fired each timer.
    fired: BTreeMap<Token, (ShardId, LogIndex)>,
    /// Time of each leader's last periodic hook call.
    beats: BTreeMap<(ShardId, Term), Duration>,
    /// The first violation.
    wrong: Option<String>,
}

impl Audit {
    /// Checks the `reply` to [`Op::LastRing`], directly after a timer has fired.
    fn fired(&mut self, shard: ShardId, index: LogIndex, reply: &[u8]) -> Result<(), String> {
        let Ok(Answer::Rang(Ring { token, due_ms, now_ms })) = Answer::decode(reply) else {
            let reply = reply.escape_ascii();
            return Err(format!("the timer at entry {index} of shard {shard} has left {reply}"));
        };
        let Some(&asked_ms) = self.asked_ms.get(&token) else {
            return Err(format!("a timer fired with {token}, which was never set"));
        };
        let due_ms = due_ms.max(asked_ms);
        if now_ms < due_ms {
            return Err(format!("timer {token} is due at {due_ms}, and fires at {now_ms}"));
        }
        let (other, before) = *self.fired.entry(token).or_insert((shard, index));
        if (other, before) != (shard, index) {
            return Err(format!(
                "timer {token} fires at entry {index} of shard {shard}, and at {before} of {other}"
            ));
        }
        Ok(())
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

impl WithTimers {
    /// Wraps a workload, adding timers in half of the seeds.
    pub fn over(inner: KvWorkload, settings: &Settings, world: &World) -> Self {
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

    /// Occasionally draws a timer operation to send before a write.
    fn aside(&mut self, shard: ShardId, now: Duration) -> Option<(Aside, Op)> {
        let habits = self.habits.as_mut().filter(|_| !self.is_over)?;
        let rng = &mut habits.rng;
        if rng.f64() >= habits.aside {
            return None;
        }
        let known = self.known.entry(shard).or_default();
        if rng.f64() < habits.cancels && !known.is_empty() {
            let token = known.swap_remove(rng.usize(..known.len()));
            return Some((Aside::Cancel(token), Op::CancelTimer(token)));
        }
        self.tokens += 1;
        let token = self.tokens;
        let now_ms = UNIX_START_MS + now.as_millis() as u64;
        // Sometimes the timer is already due.
        let at_ms = now_ms - habits.horizon_ms / 8 + rng.u64(..=habits.horizon_ms);
        self.audit.borrow_mut().asked_ms.insert(token, at_ms);
        Some((Aside::Set(token), Op::SetTimer { token, at_ms }))
    }

    fn aside_ended(
        &mut self,
        shard: ShardId,
        aside: Aside,
        outcome: Outcome,
    ) -> Result<(), String> {
        let answer = match outcome {
            Outcome::Replied(reply) => Answer::decode(&reply)?,
            Outcome::Refused => {
                if let Aside::Cancel(token) = aside {
                    self.known.entry(shard).or_default().push(token);
                }
                return Ok(());
            }
            Outcome::Unknown => {
                if let Aside::Cancel(token) = aside {
                    self.required.remove(&token);
                }
                return Ok(());
            }
        };
        match (aside, &answer) {
            (Aside::Set(token), Answer::TimerSet { due_ms }) => {
                self.world.count("timer.set");
                if *due_ms <= self.audit.borrow().asked_ms[&token] + TIME_AHEAD_MS_MAX {
                    self.required.insert(token);
                }
                self.known.entry(shard).or_default().push(token);
            }
            (Aside::Cancel(token), Answer::Done) => {
                self.world.count("timer.cancelled");
                self.required.remove(&token);
                self.cancelled.insert(token);
            }
            (Aside::Cancel(token), Answer::Absent) => {
                if !self.audit.borrow().fired.contains_key(&token) {
                    return Err(format!("timer {token} is unknown, and has not fired"));
                }
            }
            _ => return Err(format!("a command for timers is answered {answer:?}")),
        }
        Ok(())
    }
}

impl Workload for WithTimers {
    fn machine(&self, shard: ShardId) -> Box<dyn StateMachine> {
        self.inner.machine(shard)
    }

    fn kind(&self) -> Option<Kind> {
        self.inner.kind()
    }

    fn has_sessions(&self) -> bool {
        self.inner.has_sessions()
    }

    fn observe(&self, inner: Box<dyn StateMachine>) -> Box<dyn StateMachine> {
        let Some(habits) = &self.habits else { return inner };
        let (audit, world) = (self.audit.clone(), self.world.clone());
        Box::new(Audited { inner, world, beat: habits.beat, audit })
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        let (client, now) = (ask.client, ask.now);
        let (words, request) = self.inner.next(ask);
        if request.write
            && let Some((aside, command)) = self.aside(request.shard, now)
        {
            let shard = request.shard;
            self.doing.insert(client, (aside, request));
            return (words, Request::write(shard, command.encode()));
        }
        (words, request)
    }

    fn ended(&mut self, client: u32, now: Duration, outcome: Outcome) -> Result<Then, String> {
        self.audit.borrow().check()?;
        let Some((aside, write)) = self.doing.remove(&client) else {
            return self.inner.ended(client, now, outcome);
        };
        self.aside_ended(write.shard, aside, outcome)?;
        Ok(Then::Ask(write))
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        self.is_over = true;
        self.inner.final_read(number, ask)
    }

    fn free_space(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        self.inner.free_space(number, ask)
    }

    fn changes_nothing(&self, payload: &Bytes) -> bool {
        self.inner.changes_nothing(payload)
    }

    fn frees_space(&self, shard: ShardId, payload: &Bytes) -> bool {
        self.inner.frees_space(shard, payload)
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
                audit.asked_ms.get(token)
            ));
        }
        if let Some(token) = self.cancelled.iter().find(|token| audit.fired.contains_key(token)) {
            return Err(format!("timer {token} was cancelled, and has fired"));
        }
        drop(audit);
        self.inner.verdict()
    }
}

/// Reports the timers that fire in a state machine, and gives it a leader hook, which a typed machine
/// does not have.
struct Audited {
    inner: Box<dyn StateMachine>,
    world: World,
    beat: Option<Duration>,
    audit: Rc<RefCell<Audit>>,
}

impl StateMachine for Audited {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.inner.apply(entry, reply);
        if scope::is_timer() {
            let (mut audit, mut ring) = (self.audit.borrow_mut(), BytesMut::new());
            self.inner.query(&Op::LastRing.encode(), &mut ring);
            if let Err(wrong) = audit.fired(entry.shard, entry.index, &ring) {
                audit.wrong.get_or_insert(wrong);
            }
        }
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        self.inner.apply_run(run, scratch);
    }

    forward!(inner: query, read, frees_space, memory_bytes, memory_growth, snapshot);
    forward!(inner: schema, migrate, serve_upgrade, serve_outcomes, prepare, digest);

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.inner.restore(part)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

impl LeaderHook for Audited {
    fn times(&self) -> HookTimes {
        HookTimes { every: self.beat, ..HookTimes::NEVER }
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        if let Some(beat) = self.beat {
            self.audit.borrow_mut().beat(&call, beat, self.world.now());
        }
        vec![Op::Beat.encode()]
    }
}
