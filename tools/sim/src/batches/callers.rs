//! Callers that send several batches and single proposals at once, and report each outcome to the
//! ledger.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_engine::core::{Committed, Consistency, CoreHandle, RemoteCore};
use coracle_engine::{Batch, BatchError, CommittedBatch, ProposeError, Replies};
use coracle_shard::machine::layers::session::{Entry, SessionReply};
use fastrand::Rng;
use futures_util::FutureExt;
use futures_util::future::{Either, LocalBoxFuture, join, join_all, select};

use super::ledger::{Ledger, Wrong, show};
use crate::checks::hash_bytes;
use crate::client::{Tally, count_refusal};
use crate::cluster::{CLIENTS, Cluster};
use crate::run::ScopeClients;
use crate::settings::{Settings, log_uniform, one_of};
use crate::world::World;

/// Number of commands after which a run sends only small batches. This bounds the run time of a
/// seed.
const COMMANDS_BUDGET: u64 = 1500;

type Outcome = Result<CommittedBatch, BatchError>;

/// A way to reach a core: from another thread, or from the core's own thread.
enum Way {
    Mailbox(RemoteCore),
    Handle(CoreHandle),
}

/// The state that all callers of a run share.
pub(super) struct Callers {
    world: World,
    cluster: Rc<RefCell<Cluster>>,
    ledger: Rc<RefCell<Ledger>>,
    settings: Settings,
    has_sessions: bool,
    commands_max: u64,
    payload_bytes_max: usize,
    /// Commands that were not refused.
    commands: Cell<u64>,
    tally: RefCell<Tally>,
    running: Cell<u32>,
}

impl Callers {
    pub(super) fn new(
        world: &World,
        cluster: &Rc<RefCell<Cluster>>,
        settings: &Settings,
        ledger: &Rc<RefCell<Ledger>>,
        has_sessions: bool,
    ) -> Rc<Self> {
        let limits = settings.limits(world.seed());
        // Use smaller batches if the limits are so tiny that each entry needs its own message or
        // disk write.
        let unit = limits.append_bytes_max.min(limits.inflight_bytes_max);
        let sizes: &[u64] = if unit < 1000 { &[4, 8, 20] } else { &[10, 40, 100, 400] };
        Rc::new(Self {
            world: world.clone(),
            cluster: cluster.clone(),
            ledger: ledger.clone(),
            settings: settings.clone(),
            has_sessions,
            commands_max: one_of(&mut world.rng_for("batch sizes"), sizes),
            payload_bytes_max: limits.payload_bytes_max,
            commands: Cell::new(0),
            tally: RefCell::default(),
            running: Cell::new(0),
        })
    }

    /// Sends up to `rounds` rounds of proposals. During the fault injection (chaos) phase, stops at
    /// `end`. After that phase, a round counts only if one of its proposals is committed.
    async fn work(&self, mut rng: Rng, mut rounds: u32, end: Duration) {
        let is_chaos = end <= Duration::from_millis(self.settings.chaos_ms);
        let period_ms = self.settings.burst_ms.max(1);
        let mut bursts = self.world.rng_for(&format!("bursts/{}", rng.get_seed()));
        while rounds > 0 {
            // All callers start at the same instants, so that their single proposals are merged.
            let periods = self.world.now().as_millis() as u64 / period_ms + 1;
            self.world.sleep_until(Duration::from_millis(periods * period_ms)).await;
            if is_chaos && self.world.now() > end {
                return;
            }
            let (committed, ()) = join(self.round(&mut rng), self.burst(&mut bursts)).await;
            rounds -= u32::from(committed || is_chaos);
        }
    }

    /// Sends a few proposals to one core without waiting in between. Returns true if one of them
    /// was committed.
    async fn round(&self, rng: &mut Rng) -> bool {
        let shard = ShardId(rng.u32(..self.settings.shards));
        let Some(way) = self.way_to(shard, rng) else { return false };
        let (mut previous, mut waits) = (None, Vec::new());
        for _ in 0..one_of(rng, &[1, 1, 2, 4]) {
            let is_single = rng.u8(..3) == 0;
            let (number, count, outcome) = self.send(&way, shard, previous, is_single, rng);
            previous = Some(number);
            waits.push(self.await_outcome(number, count, outcome));
        }
        let committed = join_all(waits).await.contains(&true);
        if committed && rng.u8(..8) == 0 {
            self.read(&way, shard).await;
        }
        committed
    }

    /// Now and then, posts so many single proposals to a mailbox at once that they travel together.
    async fn burst(&self, rng: &mut Rng) {
        if rng.u8(..8) > 0 {
            return;
        }
        let shard = ShardId(rng.u32(..self.settings.shards));
        let Some(way @ Way::Mailbox(_)) = self.way_to(shard, rng) else { return };
        let mut previous = None;
        let waits = (0..rng.u32(5..=16)).map(|_| {
            let (number, count, outcome) = self.send(&way, shard, previous, true, rng);
            previous = Some(number);
            self.await_outcome(number, count, outcome)
        });
        if join_all(waits).await.contains(&true) {
            self.world.count("batch.burst");
        }
    }

    /// Chooses the leader most of the time, and otherwise any node, which may be a deposed leader.
    fn way_to(&self, shard: ShardId, rng: &mut Rng) -> Option<Way> {
        let cluster = self.cluster.borrow();
        let leader = cluster.leader_of(shard).filter(|_| rng.u8(..5) > 0);
        let at = leader.unwrap_or_else(|| rng.usize(..cluster.len()));
        match rng.bool() {
            true => cluster.core_of(at, shard).map(Way::Mailbox),
            false => cluster.handle_of(at, shard).map(Way::Handle),
        }
    }

    fn draw_commands(&self, count: u64, rng: &mut Rng) -> Vec<Bytes> {
        let usual = one_of(rng, &[0, 4, 16, 16, 100]).min(self.settings.value_bytes_max);
        let command = |_| {
            let bytes_max = if rng.u8(..40) == 0 { self.settings.value_bytes_max } else { usual };
            let mut bytes = vec![0; rng.usize(..=bytes_max)];
            rng.fill(&mut bytes);
            Bytes::from(bytes)
        };
        let mut commands: Vec<Bytes> = (0..count).map(command).collect();
        let rollout = self.cluster.borrow().checks.rollout().filter(|_| count > 0);
        if let Some(feature) = rollout.and_then(|rollout| rollout.draw_feature(rng)) {
            commands[rng.usize(..count as usize)] = feature.encode().into();
        }
        if count > 1 && self.payload_bytes_max < 64 << 10 && rng.u8(..100) == 0 {
            commands[rng.usize(..count as usize)] = vec![0; self.payload_bytes_max + 1].into();
        }
        commands
    }

    /// Sends a batch or a single proposal. Returns its number, its length and its outcome.
    fn send(
        &self,
        way: &Way,
        shard: ShardId,
        previous: Option<usize>,
        is_single: bool,
        rng: &mut Rng,
    ) -> (usize, u64, LocalBoxFuture<'static, Outcome>) {
        let most = if self.commands.get() < COMMANDS_BUDGET { self.commands_max } else { 3 };
        let (count, replies) = match is_single {
            true => (1, Replies::All),
            false => (
                if rng.u8(..50) == 0 { 0 } else { log_uniform(rng, 1, most) },
                one_of(rng, &[Replies::None, Replies::Last, Replies::All]),
            ),
        };
        let mut commands = self.draw_commands(count, rng);
        let number = self.ledger.borrow_mut().propose(shard, &mut commands, replies, previous);
        self.world.story(|| format!("batch {number}: {count} to shard {shard}, {replies:?}"));
        self.commands.set(self.commands.get() + count);
        if self.has_sessions {
            commands = commands.into_iter().map(|it| Entry::Plain(it).encode()).collect();
        }
        let outcome = if is_single {
            self.world.count("batch.single");
            let pending = match way {
                Way::Mailbox(core) => core.propose(shard, commands.remove(0)),
                Way::Handle(core) => core.propose(shard, commands.remove(0)),
            };
            pending.map(as_batch).boxed_local()
        } else {
            let batch = commands.iter().collect::<Batch>().with_replies(replies);
            match way {
                Way::Mailbox(core) => core.propose_batch(shard, batch).boxed_local(),
                Way::Handle(core) => core.propose_batch(shard, batch).boxed_local(),
            }
        };
        (number, count, outcome)
    }

    /// Returns true if the proposal was committed.
    async fn await_outcome(
        &self,
        number: usize,
        count: u64,
        outcome: impl Future<Output = Outcome>,
    ) -> bool {
        let Some(mut outcome) = self.in_time(outcome).await else {
            self.tally.borrow_mut().unknown += 1;
            return false;
        };
        if let (true, Ok(applied) | Err(BatchError::Interrupted { applied, .. })) =
            (self.has_sessions, &mut outcome)
        {
            applied.replies = applied.replies.iter_shared().map(without_session).collect();
        }
        self.world.story(|| format!("batch {number}: {}", show(&outcome)));
        self.ledger.borrow_mut().resolve(number, &outcome);
        let mut tally = self.tally.borrow_mut();
        let (counter, sum) = match &outcome {
            Ok(committed) => {
                self.world.trace(number as u64, hash_bytes(&committed.first_index.0.to_le_bytes()));
                ("batch.committed", &mut tally.replied)
            }
            Err(BatchError::Interrupted { .. }) => ("batch.interrupted", &mut tally.unknown),
            Err(BatchError::Failed(cause)) if cause.outcome_is_unknown() => {
                ("batch.unknown", &mut tally.unknown)
            }
            Err(error) => {
                self.commands.set(self.commands.get() - count);
                let is_valid = error.cause().is_some_and(|it| !count_refusal(&self.world, it));
                (if is_valid { "batch.refused" } else { "batch.invalid" }, &mut tally.refused)
            }
        };
        *sum += 1;
        self.world.count(counter);
        outcome.is_ok()
    }

    async fn read(&self, way: &Way, shard: ShardId) {
        let least = self.ledger.borrow().applied(shard);
        let pending = match way {
            Way::Mailbox(core) => core.query(shard, Bytes::new(), Consistency::Linearizable),
            Way::Handle(core) => core.query(shard, Bytes::new(), Consistency::Linearizable),
        };
        if let Some(Ok(reply)) = self.in_time(pending).await {
            let mut ledger = self.ledger.borrow_mut();
            let checked = ledger.check_read(shard, least, &reply);
            ledger.keep(checked.map_err(|text| ("answer", text)));
        }
    }

    async fn in_time<T>(&self, answer: impl Future<Output = T>) -> Option<T> {
        match select(pin!(answer), self.world.sleep(4 * self.settings.election_timeout())).await {
            Either::Left((answer, _)) => Some(answer),
            Either::Right(_) => None,
        }
    }
}

impl ScopeClients for Rc<Callers> {
    fn start(&self, first: u32, rounds: u32, end: Duration) {
        for number in first..first + self.settings.clients {
            let (callers, rng) = (self.clone(), self.world.rng_for(&format!("caller/{number}")));
            self.running.set(self.running.get() + 1);
            self.world.spawn(CLIENTS, async move {
                callers.work(rng, rounds, end).await;
                callers.running.set(callers.running.get() - 1);
            });
        }
    }

    fn are_done(&self) -> bool {
        self.running.get() == 0
    }

    fn take_wrong(&self) -> Option<Wrong> {
        self.ledger.borrow_mut().take_wrong()
    }

    fn tally(&self) -> Tally {
        *self.tally.borrow()
    }
}

/// Converts the outcome of a single proposal to that of a batch of one.
fn as_batch(outcome: Result<Committed, ProposeError>) -> Outcome {
    let Committed { term, index, reply, .. } = outcome.map_err(BatchError::Failed)?;
    Ok(CommittedBatch::new(term, index, 1, reply.into()))
}

/// Removes the session header from a reply. A reply without the header becomes a placeholder that
/// fails the ledger's check.
fn without_session(reply: Bytes) -> Bytes {
    match SessionReply::decode(&reply) {
        Ok(SessionReply::Applied(inner)) => inner,
        _ => Bytes::from_static(b"not a reply of the session layer"),
    }
}
