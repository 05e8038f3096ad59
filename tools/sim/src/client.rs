//! Clients of a simulated cluster. They find the leader, retry requests that were definitely not
//! executed, and abandon requests with unknown outcomes. Bounded-staleness reads go to a random
//! replica.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_engine::core::{Committed, Consistency, CoreHandle, Pending, RemoteCore, ShardStatus};
use coracle_engine::{ProposeError, QueryError};
use coracle_raft::Role;
use coracle_shard::machine::versions::Refusal;
use fastrand::Rng;
use futures_util::future::{Either, select};

use super::checks::hash_bytes;
use super::cluster::{CLIENTS, Cluster, Health};
use super::settings::Settings;
use super::workload::{Ask, Outcome, Request, Then, Workload};
use super::world::World;

/// Maximum consecutive attempts without effect before a client abandons a request.
const ATTEMPTS_MAX: u32 = 20;

/// Counts of request outcomes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Requests answered.
    pub replied: u64,
    /// Requests that were definitely not executed.
    pub refused: u64,
    /// Requests with an unknown outcome.
    pub unknown: u64,
}

/// State shared by all clients.
pub struct Clients<W> {
    world: World,
    cluster: Rc<RefCell<Cluster>>,
    workload: Rc<RefCell<W>>,
    shards: u32,
    request_timeout: Duration,
    burst: Duration,
    /// The node that last answered for each shard.
    leaders: RefCell<BTreeMap<ShardId, usize>>,
    /// The first reply that the workload rejected as wrong.
    wrong: RefCell<Option<String>>,
    tally: Cell<Tally>,
    /// Whether disks have a reserve for space-freeing commands, and must accept them.
    has_reserves: Cell<bool>,
    /// Whether a write was refused for lack of space while `has_reserves` was set.
    met_full_disk: Cell<bool>,
    /// Clients that have not finished.
    running: Cell<u32>,
}

/// A way to reach a core.
enum Way {
    /// From another thread, like an embedding application.
    Mailbox(RemoteCore),
    /// From a task on the same core, like a server connection.
    Handle {
        core: CoreHandle,
        /// The node's current time, if the node is up.
        now: Option<Duration>,
    },
}

impl Way {
    fn propose(&self, shard: ShardId, payload: Bytes) -> Pending<Committed, ProposeError> {
        match self {
            Self::Mailbox(core) => core.propose(shard, payload),
            Self::Handle { core, .. } => core.propose(shard, payload),
        }
    }

    fn query(&self, request: &Request) -> Pending<Bytes, QueryError> {
        let (shard, payload) = (request.shard, request.payload.clone());
        let linearizable = Consistency::Linearizable;
        let consistency =
            request.staleness.map_or(linearizable, |staleness| Consistency::Bounded { staleness });
        match self {
            Self::Mailbox(core) => core.query(shard, payload, consistency),
            Self::Handle { core, .. } => core.query(shard, payload, consistency),
        }
    }

    /// Returns the reply if the core can answer immediately, without running its event loop.
    fn answer_now(&self, request: &Request) -> Option<Bytes> {
        let Self::Handle { core, now: Some(now) } = self else { return None };
        core.answer_now(request.shard, &request.payload, *now)
    }

    fn status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        match self {
            Self::Mailbox(core) => core.shard_status(shard),
            Self::Handle { core, .. } => core.shard_status(shard),
        }
    }
}

/// How one attempt ended.
enum Attempt {
    Ended(Outcome),
    /// The request was definitely not executed. May hold a leader hint.
    Again(Option<NodeId>),
}

impl<W: Workload> Clients<W> {
    /// Creates the shared state, without starting any client.
    pub fn new(
        world: &World,
        cluster: &Rc<RefCell<Cluster>>,
        workload: &Rc<RefCell<W>>,
        settings: &Settings,
        request_timeout: Duration,
    ) -> Rc<Self> {
        Rc::new(Self {
            world: world.clone(),
            cluster: cluster.clone(),
            workload: workload.clone(),
            shards: settings.shards,
            request_timeout,
            burst: Duration::from_millis(settings.burst_ms),
            leaders: RefCell::default(),
            wrong: RefCell::new(None),
            tally: Cell::default(),
            has_reserves: Cell::new(false),
            met_full_disk: Cell::new(false),
            running: Cell::new(0),
        })
    }

    /// Takes the first wrong answer.
    pub fn take_wrong(&self) -> Option<String> {
        self.wrong.borrow_mut().take()
    }

    /// Returns the outcome counts so far.
    pub fn tally(&self) -> Tally {
        self.tally.get()
    }

    /// Sets whether nodes must accept space-freeing commands even when their disks are full.
    pub fn expect_reserves(&self, expected: bool) {
        self.has_reserves.set(expected);
    }

    /// Returns true if a full disk has refused a write since [`Clients::expect_reserves`] was
    /// enabled.
    pub fn met_full_disk(&self) -> bool {
        self.met_full_disk.get()
    }

    /// Returns true if all clients have finished.
    pub fn are_done(&self) -> bool {
        self.running.get() == 0
    }

    /// Starts a client that performs `operations` operations with pauses of up to `think_max`. It
    /// starts no operation after `end`.
    pub fn start(
        self: &Rc<Self>,
        client: u32,
        operations: u32,
        think_max: Duration,
        end: Duration,
    ) {
        let clients = self.clone();
        self.running.set(self.running.get() + 1);
        let mut rng = self.world.rng_for(&format!("client/{client}"));
        self.world.spawn(CLIENTS, async move {
            for _ in 0..operations {
                let think = Duration::from_nanos(rng.u64(..=think_max.as_nanos() as u64));
                clients.world.sleep_until(clients.begin(think)).await;
                if clients.world.now() > end {
                    break;
                }
                let ask = clients.context(client, &mut rng);
                let (words, request) = clients.workload.borrow_mut().next(ask);
                clients.perform(client, &words, request, &mut rng, ATTEMPTS_MAX).await;
            }
            clients.running.set(clients.running.get() - 1);
        });
    }

    /// Starts a client that reads the whole state, retrying each read until it is answered.
    pub fn start_final_reads(self: &Rc<Self>, client: u32) {
        self.start_list(client, W::final_read);
    }

    /// Starts a client that frees space in every shard, retrying until it succeeds.
    pub fn start_freeing_space(self: &Rc<Self>, client: u32) {
        self.start_list(client, W::free_space);
    }

    /// Starts a client that sends the requests from `next`, retrying each until it is answered.
    fn start_list(
        self: &Rc<Self>,
        client: u32,
        next: fn(&mut W, usize, Ask<'_>) -> Option<(String, Request)>,
    ) {
        let clients = self.clone();
        self.running.set(self.running.get() + 1);
        let mut rng = self.world.rng_for(&format!("final reads/{client}"));
        self.world.spawn(CLIENTS, async move {
            let mut number = 0;
            loop {
                let ask = clients.context(client, &mut rng);
                let request = next(&mut clients.workload.borrow_mut(), number, ask);
                let Some((words, request)) = request else { break };
                if clients.perform(client, &words, request, &mut rng, u32::MAX).await {
                    number += 1;
                }
            }
            clients.running.set(clients.running.get() - 1);
        });
    }

    /// Returns the start time of an operation that is due after the pause `think`, rounded up to a
    /// multiple of `burst_ms` if that is set.
    fn begin(&self, think: Duration) -> Duration {
        let due = self.world.now() + think;
        match self.burst.as_nanos() {
            0 => due,
            burst => Duration::from_nanos((due.as_nanos().div_ceil(burst) * burst) as u64),
        }
    }

    fn random_node(&self, rng: &mut Rng) -> usize {
        rng.usize(..self.cluster.borrow().len())
    }

    /// Returns the context of a client's next operation, with the wall clock of a random node.
    fn context<'a>(&self, client: u32, rng: &'a mut Rng) -> Ask<'a> {
        let (at, now) = (self.random_node(rng), self.world.now());
        let unix_ms = self.cluster.borrow().clock(at).unix_ms(now);
        Ask { client, shards: self.shards, now, unix_ms, rng }
    }

    /// Performs one operation, which may take several requests. Returns true if it was answered.
    async fn perform(
        &self,
        client: u32,
        words: &str,
        mut request: Request,
        rng: &mut Rng,
        attempts_max: u32,
    ) -> bool {
        self.world.story(|| format!("client {client}: {words}"));
        loop {
            let outcome = self.ask(&request, rng, attempts_max).await;
            let mut tally = self.tally.get();
            match &outcome {
                Outcome::Replied(reply) => {
                    tally.replied += 1;
                    self.world.trace(client.into(), hash_bytes(reply));
                }
                Outcome::Refused => tally.refused += 1,
                Outcome::Unknown => tally.unknown += 1,
            }
            self.tally.set(tally);
            self.world.story(|| format!("client {client}: {words}: {}", show(&outcome)));
            let answered = matches!(outcome, Outcome::Replied(_));
            let then = self.workload.borrow_mut().ended(client, self.world.now(), outcome);
            match then {
                Ok(Then::Done) => return answered,
                Ok(Then::Ask(next)) => request = next,
                Err(wrong) => {
                    self.wrong.borrow_mut().get_or_insert(wrong);
                    return answered;
                }
            }
        }
    }

    /// Sends a request to one node after another until an attempt has a final outcome.
    async fn ask(&self, request: &Request, rng: &mut Rng, attempts_max: u32) -> Outcome {
        if request.staleness.is_some() {
            return self.ask_anybody(request, rng).await;
        }
        let mut hint = None;
        for attempt in 0..attempts_max {
            if attempt > 0 {
                let pause = self.request_timeout / 20;
                self.world.sleep(pause.mul_f64(rng.f64()) + Duration::from_micros(1)).await;
            }
            self.way(rng).await;
            let way = {
                let cluster = self.cluster.borrow();
                let guess = hint.take().map(|id| cluster.place(id));
                // Clients stay with a known leader until it refuses a request, even after it has
                // been deposed.
                let found = self.leaders.borrow().get(&request.shard).copied();
                let guess = guess.or(found.filter(|_| attempt == 0 && rng.f64() < 0.8));
                let at = guess.unwrap_or_else(|| rng.usize(..cluster.len()));
                self.way_to(&cluster, at, request.shard, rng).map(|way| (at, way))
            };
            let Some((at, way)) = way else { continue };
            let attempt = self.attempt(&way, request).await;
            match &attempt {
                Attempt::Ended(Outcome::Replied(_)) => {
                    self.leaders.borrow_mut().insert(request.shard, at);
                }
                Attempt::Ended(Outcome::Unknown) => {} // it may still be the one
                _ => drop(self.leaders.borrow_mut().remove(&request.shard)),
            }
            self.way(rng).await;
            match attempt {
                Attempt::Ended(outcome) => return outcome,
                Attempt::Again(leader) => hint = leader,
            }
        }
        Outcome::Refused
    }

    /// Sends a bounded-staleness read to a random replica, which may be the leader. Does not retry,
    /// because the staleness bound applies from the start of the read, and the checker knows that
    /// time only for the first attempt.
    async fn ask_anybody(&self, request: &Request, rng: &mut Rng) -> Outcome {
        self.way(rng).await;
        let at = self.random_node(rng);
        let way = self.way_to(&self.cluster.borrow(), at, request.shard, rng);
        let Some(way) = way else { return Outcome::Refused };
        let outcome = match self.attempt(&way, request).await {
            Attempt::Ended(outcome) => outcome,
            Attempt::Again(_) => Outcome::Refused,
        };
        let answered = matches!(outcome, Outcome::Replied(_));
        self.world.count(if answered { "reads.bounded" } else { "reads.bounded_refused" });
        self.way(rng).await;
        outcome
    }

    /// Starts a task that requests the confirmed status of random shards from random nodes until
    /// `end`. `committed` returns a shard's commit index. A status is wrong if it misses entries
    /// that were committed before the request.
    pub fn start_statuses(
        self: &Rc<Self>,
        pause_max: Duration,
        end: Duration,
        committed: impl Fn(ShardId) -> LogIndex + 'static,
    ) {
        let clients = self.clone();
        let mut rng = self.world.rng_for("statuses");
        self.world.spawn(CLIENTS, async move {
            while clients.world.now() < end && clients.shards > 0 {
                let pause = Duration::from_nanos(rng.u64(..=pause_max.as_nanos() as u64));
                clients.world.sleep(pause).await;
                let (at, shard) =
                    (clients.random_node(&mut rng), ShardId(rng.u32(..clients.shards)));
                let way = clients.way_to(&clients.cluster.borrow(), at, shard, &mut rng);
                let Some(way) = way else { continue };
                let known = committed(shard);
                let Some(Ok(status)) = clients.in_time(way.status(shard)).await else { continue };
                clients.world.count("reads.status");
                let leads = status.role == Role::Leader && status.commit >= known;
                if !leads || status.applied < known {
                    let wrong =
                        format!("{known} was committed, and node {} says: {status:?}", at + 1);
                    clients.wrong.borrow_mut().get_or_insert(wrong);
                }
            }
        });
    }

    /// Simulates the network delay between client and node. There is no jitter if `burst_ms` is
    /// set, so that simultaneous requests arrive together.
    async fn way(&self, rng: &mut Rng) {
        let micros = if self.burst.is_zero() { rng.u64(20..500) } else { 20 };
        self.world.sleep(Duration::from_micros(micros)).await;
    }

    /// Picks one of the two ways to reach the core that hosts `shard` on a node.
    fn way_to(&self, cluster: &Cluster, at: usize, shard: ShardId, rng: &mut Rng) -> Option<Way> {
        if rng.bool() {
            return cluster.core_of(at, shard).map(Way::Mailbox);
        }
        let core = cluster.handle_of(at, shard)?;
        let now = (*cluster.health(at) == Health::Up)
            .then(|| cluster.clock(at).monotonic(self.world.now()));
        Some(Way::Handle { core, now })
    }

    async fn attempt(&self, way: &Way, request: &Request) -> Attempt {
        if request.write {
            let (shard, payload) = (request.shard, request.payload.clone());
            let changes_nothing = self.workload.borrow().changes_nothing(&payload);
            let answer = match way {
                Way::Handle { core, .. } if changes_nothing => {
                    self.in_time(core.read_in_order_here(shard, payload)).await
                }
                _ => self.in_time(way.propose(shard, payload)).await,
            };
            if matches!(answer, Some(Err(ProposeError::NoSpace))) && self.has_reserves.get() {
                self.judge_no_space(request);
            }
            match answer {
                Some(Ok(committed)) => Attempt::Ended(Outcome::Replied(committed.reply)),
                Some(Err(error)) if count_refusal(&self.world, &error) => {
                    Attempt::Ended(Outcome::Refused)
                }
                Some(Err(ProposeError::NotLeader { leader, .. })) => Attempt::Again(leader),
                Some(Err(ProposeError::TooLarge { .. })) => Attempt::Ended(Outcome::Refused),
                Some(Err(ProposeError::StorageFailed(_))) | None => {
                    Attempt::Ended(Outcome::Unknown)
                }
                Some(Err(error)) if error.outcome_is_unknown() => Attempt::Ended(Outcome::Unknown),
                Some(Err(_)) => Attempt::Again(None),
            }
        } else if let Some(reply) = way.answer_now(request).filter(|_| request.staleness.is_none())
        {
            self.world.count("reads.local");
            Attempt::Ended(Outcome::Replied(reply))
        } else {
            match self.in_time(way.query(request)).await {
                Some(Ok(reply)) => Attempt::Ended(Outcome::Replied(reply)),
                Some(Err(QueryError::NotLeader { leader, .. })) => Attempt::Again(leader),
                // A read has no effects, so it is safe to retry.
                Some(Err(_)) | None => Attempt::Again(None),
            }
        }
    }

    fn judge_no_space(&self, request: &Request) {
        self.met_full_disk.set(true);
        self.world.count("disk.full_refused_write");
        if self.workload.borrow().frees_space(request.shard, &request.payload) {
            let wrong = "a space-freeing command was refused because the disk is full";
            self.wrong.borrow_mut().get_or_insert(wrong.to_owned());
        }
    }

    async fn in_time<T>(&self, answer: impl Future<Output = T>) -> Option<T> {
        match select(pin!(answer), self.world.sleep(self.request_timeout)).await {
            Either::Left((answer, _)) => Some(answer),
            Either::Right(_) => None,
        }
    }
}

/// Returns true, and counts the refusal, if the leader's check has kept a command out of the log.
pub(crate) fn count_refusal(world: &World, error: &ProposeError) -> bool {
    world.count(match error.refusal() {
        Some(Refusal::NeedsVersion { .. }) => "release.refused_early",
        Some(_) => "release.refused_unreadable",
        None => return false,
    });
    true
}

fn show(outcome: &Outcome) -> String {
    const SHOWN: usize = 40;
    match outcome {
        Outcome::Replied(reply) if reply.len() <= SHOWN => reply.escape_ascii().to_string(),
        Outcome::Replied(reply) => {
            format!("{}... ({} bytes)", reply[..SHOWN].escape_ascii(), reply.len())
        }
        Outcome::Refused => "refused".to_owned(),
        Outcome::Unknown => "nobody knows".to_owned(),
    }
}
