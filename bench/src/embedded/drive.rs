//! Keeps a number of proposals, batches or reads in flight from one thread, and measures them.
//!
//! The driver shares the processors with the cluster, so it does little per request:
//! - A replica answers in order. The requests to one replica therefore wait in a queue, a *lane*,
//!   and only the oldest is polled. Each lane has one waker, so answers that arrive together cost
//!   one wake-up.
//! - The clock is read once per [`COMMANDS_PER_READING`] commands: after their answers are taken,
//!   and before the requests that replace them are made. A latency can come out a few microseconds
//!   too long, but never too short.
//! - Payloads are static, so threads share no reference count.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle::{NodeId, PAYLOAD_BYTES_MAX, ShardId};
use crossbeam_queue::ArrayQueue;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::failure::{Cause, Failure};
use super::meter::{Driven, Mark, Meter};

/// Delay before retrying a request that was temporarily refused.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Pause between two rounds of probes for shards that have no leader yet.
const PROBE_PAUSE: Duration = Duration::from_millis(5);
/// How long all shards together may take to elect their first leaders.
const LEADERS_WITHIN: Duration = Duration::from_secs(30);
/// Longest time that the thread parks, so that it notices the end of the run.
pub const PARK_MAX: Duration = Duration::from_millis(20);
/// Answered commands after which the clock is read and new requests are sent.
const COMMANDS_PER_READING: u64 = 32;

/// The buffer from which every payload is sliced.
static VALUE: LazyLock<Vec<u8>> = LazyLock::new(|| vec![b'v'; PAYLOAD_BYTES_MAX]);

/// A cluster that accepts one kind of request. Tests implement it with fakes.
pub trait Target {
    /// The reply to a successful request.
    type Reply;
    /// The error of a failed request.
    type Error: Into<Failure> + ToString;
    /// The future of a request in flight.
    type Answer: Future<Output = Result<Self::Reply, Self::Error>> + Unpin;

    /// Sends `payload` to `shard` through the node with the zero-based index `node`.
    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Self::Answer;
    /// Returns the index of the node `id`.
    fn place(&self, id: NodeId) -> Option<usize>;
    /// Returns the number of nodes.
    fn nodes(&self) -> usize;

    /// Returns the number of commands in each request.
    fn commands(&self) -> u64 {
        1
    }

    /// Sends one empty command, to find out whether `node` leads `shard`.
    fn probe(&self, node: usize, shard: ShardId) -> Self::Answer {
        self.request(node, shard, Bytes::new())
    }
}

/// The parameters of the load.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Demand {
    /// Number of shards. Requests are spread evenly over them.
    pub shards: u32,
    /// Bytes of each command.
    pub value_bytes: usize,
    /// Commands in flight: a multiple of [`Target::commands`].
    pub in_flight: usize,
    /// Time before the measurement starts.
    pub warmup: Duration,
    /// Length of the measurement.
    pub duration: Duration,
}

/// The run ended early.
#[derive(Debug, Error)]
pub enum DriveError {
    /// A shard did not elect a leader in time.
    #[error("shard {shard} accepted no proposal within {LEADERS_WITHIN:?}: {last}")]
    NoLeader {
        /// The shard.
        shard: ShardId,
        /// The error of the last attempt.
        last: String,
    },
    /// The cluster shut down.
    #[error("the cluster stopped during the run")]
    ShutDown,
}

/// The lanes (per-replica request queues) whose oldest request may have an answer.
struct Woken {
    lanes: ArrayQueue<usize>,
    thread: Thread,
}

struct LaneWaker {
    lane: usize,
    /// Whether this lane is already in the queue of woken lanes. Prevents queuing it twice.
    queued: AtomicBool,
    woken: Arc<Woken>,
}

impl Wake for LaneWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::AcqRel) {
            let full = self.woken.lanes.push(self.lane).is_err();
            debug_assert!(!full, "the queue has room for every lane once");
            self.woken.thread.unpark();
        }
    }
}

/// The requests to one replica, oldest first, each with the time of its first attempt.
struct Lane<A> {
    requests: VecDeque<(Instant, A)>,
    /// Whether the lane is in [`Driver::unpolled`].
    is_unpolled: bool,
    handle: Arc<LaneWaker>,
    waker: Waker,
}

/// A refused request that is waiting to be retried.
struct Retry {
    due: Instant,
    shard: usize,
    started: Instant,
}

/// The requests in flight and the driver's view of the cluster.
struct Driver<'a, T: Target> {
    cluster: &'a T,
    payload: &'static [u8],
    /// One request queue for each node and shard, at index `node * shards + shard`.
    lanes: Vec<Lane<T::Answer>>,
    woken: Arc<Woken>,
    /// Lanes to poll in the next turn, although they were not woken.
    unpolled: Vec<usize>,
    /// The node that is believed to lead each shard.
    leaders: Vec<usize>,
    retries: Vec<Retry>,
    next_shard: usize,
    /// Number of requests in flight, over all lanes.
    in_flight: usize,
    /// Number of finished requests for which no new request has been started yet.
    vacant: u64,
    /// Commands acknowledged since the clock was last read, grouped by start time.
    acknowledged: Vec<(Instant, u64)>,
    /// Set at the end of the run, when no more requests are sent.
    is_draining: bool,
    meter: Meter,
}

/// Waits until every shard commits, then keeps `demand.in_flight` commands in flight. After each
/// measured second, calls `each_second` with the second's number and its commit count.
///
/// # Errors
/// [`DriveError`].
pub fn drive<T: Target>(
    cluster: &T,
    demand: Demand,
    mut each_second: impl FnMut(u64, u64),
) -> Result<Driven, DriveError> {
    drive_with_marks(cluster, demand, |mark| {
        if let Mark::Second { number, commits } = mark {
            each_second(number, commits);
        }
    })
}

/// Like [`drive`], but also reports the start and the end of the measurement.
///
/// # Errors
/// [`DriveError`].
pub fn drive_with_marks<T: Target>(
    cluster: &T,
    demand: Demand,
    mut mark: impl FnMut(Mark),
) -> Result<Driven, DriveError> {
    let mut driver = Driver::new(cluster, demand);
    driver.await_leaders()?;
    let schedule = (Instant::now() + demand.warmup, demand.duration);
    while driver.meter.advance(Instant::now(), schedule, &mut mark) {
        driver.turn()?;
    }
    driver.drain()?;
    Ok(driver.meter.driven)
}

impl<'a, T: Target> Driver<'a, T> {
    fn new(cluster: &'a T, demand: Demand) -> Self {
        let lanes = demand.shards as usize * cluster.nodes();
        let woken = Arc::new(Woken { lanes: ArrayQueue::new(lanes), thread: thread::current() });
        let new_lane = |lane| {
            let woken = Arc::clone(&woken);
            let handle = Arc::new(LaneWaker { lane, queued: AtomicBool::new(false), woken });
            let waker = Waker::from(Arc::clone(&handle));
            Lane { requests: VecDeque::new(), is_unpolled: false, handle, waker }
        };
        Self {
            cluster,
            payload: &VALUE[..demand.value_bytes],
            lanes: (0..lanes).map(new_lane).collect(),
            woken,
            unpolled: Vec::new(),
            leaders: vec![0; demand.shards as usize],
            retries: Vec::new(),
            next_shard: 0,
            in_flight: 0,
            vacant: demand.in_flight as u64 / cluster.commands(),
            acknowledged: Vec::new(),
            is_draining: false,
            meter: Meter::default(),
        }
    }

    /// Discovers the leaders by committing one probe in every shard concurrently.
    fn await_leaders(&mut self) -> Result<(), DriveError> {
        let deadline = Instant::now() + LEADERS_WITHIN;
        let mut left: Vec<usize> = (0..self.leaders.len()).collect();
        while !left.is_empty() {
            let probe = |at: usize| (at, self.cluster.probe(self.leaders[at], ShardId(at as u32)));
            let probes: Vec<_> = left.drain(..).map(probe).collect();
            let mut must_pause = false;
            for (at, answer) in probes {
                let no_leader = |last| DriveError::NoLeader { shard: ShardId(at as u32), last };
                let failure: Failure = match block_on(answer, deadline) {
                    Some(Ok(_)) => {
                        self.meter.driven.committed_ever += 1;
                        continue;
                    }
                    Some(Err(error)) if Instant::now() < deadline => error.into(),
                    Some(Err(error)) => return Err(no_leader(error.to_string())),
                    None => return Err(no_leader("no answer".to_owned())),
                };
                if failure.cause == Cause::ShuttingDown {
                    return Err(DriveError::ShutDown);
                }
                self.meter.driven.unknown += u64::from(failure.cause == Cause::Unknown);
                must_pause |= !self.redirect(at, self.leaders[at], failure.cause);
                left.push(at);
            }
            if must_pause {
                thread::sleep(PROBE_PAUSE);
            }
        }
        Ok(())
    }

    /// Updates the leader of `shard` after the node `asked` refused a request. Returns whether to
    /// retry immediately.
    fn redirect(&mut self, shard: usize, asked: usize, cause: Cause) -> bool {
        let Cause::NotLeader(hint) = cause else { return false };
        let known = &mut self.leaders[shard];
        let hint = hint.and_then(|id| self.cluster.place(id)).filter(|&node| node != asked);
        // If `known` is not `asked`, an earlier refusal has already updated the shard's leader.
        if *known == asked {
            *known = hint.unwrap_or((asked + 1) % self.cluster.nodes());
        }
        hint.is_some()
    }

    /// Collects the answers that have arrived and sends new requests in their place. Parks the
    /// thread if no answer has arrived.
    fn turn(&mut self) -> Result<(), DriveError> {
        // Poll only the lanes that are queued now, so that this call returns and the caller can
        // check the time.
        let (unpolled, woken) = (self.unpolled.len(), self.woken.lanes.len());
        for at in 0..unpolled {
            let lane = self.unpolled[at];
            self.lanes[lane].is_unpolled = false;
            self.collect(lane)?;
        }
        self.unpolled.drain(..unpolled);
        for _ in 0..woken {
            let Some(lane) = self.woken.lanes.pop() else { break };
            self.lanes[lane].handle.queued.swap(false, Ordering::AcqRel);
            self.collect(lane)?;
        }
        self.refill();
        self.resend();
        if unpolled + woken == 0 && self.unpolled.is_empty() && self.woken.lanes.is_empty() {
            thread::park_timeout(if self.retries.is_empty() { PARK_MAX } else { RETRY_PAUSE });
        }
        Ok(())
    }

    /// Collects the answers at the front of a lane.
    fn collect(&mut self, number: usize) -> Result<(), DriveError> {
        let commands = self.cluster.commands();
        for _ in 0..self.lanes[number].requests.len() {
            let Lane { requests, waker, .. } = &mut self.lanes[number];
            let Some((started, answer)) = requests.front_mut() else { break };
            let Poll::Ready(result) = Pin::new(answer).poll(&mut Context::from_waker(waker)) else {
                return Ok(());
            };
            let started = *started;
            requests.pop_front();
            self.in_flight -= 1;
            match result {
                Ok(_) => self.finish(started, commands),
                Err(error) => self.fail(number, started, &error.into())?,
            }
            if self.vacant * commands >= COMMANDS_PER_READING {
                self.refill();
            }
        }
        if !self.lanes[number].requests.is_empty() {
            self.poll_next_turn(number);
        }
        Ok(())
    }

    fn poll_next_turn(&mut self, lane: usize) {
        if !std::mem::replace(&mut self.lanes[lane].is_unpolled, true) {
            self.unpolled.push(lane);
        }
    }

    /// Ends a request of which `commands` were acknowledged.
    fn finish(&mut self, started: Instant, commands: u64) {
        self.vacant += 1;
        match self.acknowledged.last_mut() {
            Some((last, count)) if *last == started => *count += commands,
            _ if commands == 0 => {}
            _ => self.acknowledged.push((started, commands)),
        }
    }

    #[cold]
    fn fail(&mut self, lane: usize, started: Instant, failure: &Failure) -> Result<(), DriveError> {
        let &Failure { applied, cause, kind } = failure;
        let (node, shard) = (lane / self.leaders.len(), lane % self.leaders.len());
        let pause = if self.redirect(shard, node, cause) { Duration::ZERO } else { RETRY_PAUSE };
        let (rest, driven) = (self.cluster.commands() - applied, &mut self.meter.driven);
        match cause {
            Cause::ShuttingDown => return Err(DriveError::ShutDown),
            Cause::NotLeader(_) | Cause::Overloaded => {
                *driven.retries.entry(kind.to_owned()).or_default() += rest;
                // Retry only if nothing was applied. A partly applied batch counts as finished, and
                // a new batch replaces it.
                if applied == 0 {
                    self.retries.push(Retry { due: Instant::now() + pause, shard, started });
                    return Ok(());
                }
            }
            Cause::Unknown | Cause::Refused => {
                *driven.errors.entry(kind.to_owned()).or_default() += rest;
                driven.unknown += if cause == Cause::Unknown { rest } else { 0 };
            }
        }
        self.finish(started, applied);
        Ok(())
    }

    /// Reads the clock, records the finished requests, and starts a new request for each.
    fn refill(&mut self) {
        if self.vacant == 0 {
            return;
        }
        let (now, vacant) = (Instant::now(), std::mem::take(&mut self.vacant));
        for (started, commands) in self.acknowledged.drain(..) {
            self.meter.record(commands, started, now);
        }
        if self.is_draining {
            return;
        }
        for _ in 0..vacant {
            let shard = self.next_shard;
            self.next_shard = if shard + 1 == self.leaders.len() { 0 } else { shard + 1 };
            self.send(shard, now);
        }
    }

    fn send(&mut self, shard: usize, started: Instant) {
        let node = self.leaders[shard];
        let payload = Bytes::from_static(self.payload);
        let answer = self.cluster.request(node, ShardId(shard as u32), payload);
        let lane = node * self.leaders.len() + shard;
        if self.lanes[lane].requests.is_empty() {
            self.poll_next_turn(lane);
        }
        self.lanes[lane].requests.push_back((started, answer));
        self.in_flight += 1;
    }

    /// Resends the refused requests whose retry delay has passed.
    fn resend(&mut self) {
        if self.retries.is_empty() || self.is_draining {
            return;
        }
        let now = Instant::now();
        let due: Vec<_> = self.retries.extract_if(.., |retry| retry.due <= now).collect();
        for Retry { shard, started, .. } in due {
            self.send(shard, started);
        }
    }

    /// Waits, with a timeout, for the requests that are still in flight.
    fn drain(&mut self) -> Result<(), DriveError> {
        self.is_draining = true;
        let deadline = Instant::now() + LEADERS_WITHIN;
        while self.in_flight > 0 && Instant::now() < deadline {
            self.turn()?;
        }
        if self.in_flight > 0 {
            let left = self.in_flight as u64 * self.cluster.commands();
            self.meter.driven.unknown += left;
            self.meter.driven.errors.insert("no answer after the end of the run".to_owned(), left);
        }
        Ok(())
    }
}

/// Blocks this thread on `future`. Returns `None` if `deadline` passes first.
pub fn block_on<F: Future>(future: F, deadline: Instant) -> Option<F::Output> {
    let mut future = pin!(future);
    let waker = thread_waker();
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        thread::park_timeout(left);
    }
}

/// Returns a waker that unparks this thread.
pub fn thread_waker() -> Waker {
    Waker::from(Arc::new(Unpark(thread::current())))
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::{Cell, RefCell};
    use std::sync::mpsc;

    use coracle::{BatchError, Committed, CommittedBatch, LogIndex, Payloads, ProposeError, Term};
    use futures_channel::oneshot;

    use super::*;

    type Result_ = Result<Committed, ProposeError>;

    /// Three nodes; shard `s` is led by node `s % 3`. Answers come from another thread.
    struct FakeCluster {
        answers: mpsc::Sender<oneshot::Sender<Result_>>,
        accepted: RefCell<Vec<u64>>,
        redirected: Cell<u64>,
        refuse: Cell<u32>,
    }

    struct Answer(oneshot::Receiver<Result_>);

    impl Future for Answer {
        type Output = Result_;

        fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result_> {
            Pin::new(&mut self.0).poll(context).map(Result::unwrap)
        }
    }

    fn committed() -> Result_ {
        Ok(Committed { term: Term(1), index: LogIndex(1), reply: Bytes::new() })
    }

    impl FakeCluster {
        fn new() -> (Self, thread::JoinHandle<()>) {
            let (answers, queue) = mpsc::channel::<oneshot::Sender<Result_>>();
            let worker = thread::spawn(move || {
                for answer in queue {
                    let _ = answer.send(committed());
                }
            });
            let accepted = RefCell::new(vec![0; 7]);
            let cluster =
                Self { answers, accepted, redirected: Cell::new(0), refuse: Cell::new(0) };
            (cluster, worker)
        }
    }

    impl Target for FakeCluster {
        type Reply = Committed;
        type Error = ProposeError;
        type Answer = Answer;

        fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Answer {
            let is_probe = self.accepted.borrow()[shard.0 as usize] == 0;
            assert_eq!(payload.len(), if is_probe { 0 } else { 100 });
            let (sender, receiver) = oneshot::channel();
            let leader = shard.0 as usize % 3;
            if node != leader {
                self.redirected.set(self.redirected.get() + 1);
                let leader = Some(NodeId(leader as u64 + 1));
                sender.send(Err(ProposeError::NotLeader { shard, leader })).unwrap();
            } else if self.refuse.get() > 0 && !is_probe {
                self.refuse.set(self.refuse.get() - 1);
                sender.send(Err(ProposeError::Overloaded("test"))).unwrap();
            } else {
                self.accepted.borrow_mut()[shard.0 as usize] += 1;
                self.answers.send(sender).unwrap();
            }
            Answer(receiver)
        }

        fn place(&self, id: NodeId) -> Option<usize> {
            usize::try_from(id.0).ok()?.checked_sub(1).filter(|&place| place < 3)
        }

        fn nodes(&self) -> usize {
            3
        }
    }

    fn demand(shards: u32, in_flight: usize) -> Demand {
        let (warmup, duration) = (Duration::ZERO, Duration::from_millis(200));
        Demand { shards, value_bytes: 100, in_flight, warmup, duration }
    }

    #[test]
    fn leaders_are_found_once_and_every_shard_gets_its_part() {
        let (cluster, worker) = FakeCluster::new();
        let driven = drive(&cluster, demand(7, 32), |_, _| {}).unwrap();
        assert!(driven.committed > 0 && driven.errors.is_empty(), "{driven:?}");
        assert_eq!(driven.latency.len(), driven.committed);
        assert_eq!(cluster.redirected.get(), 4, "shards 1, 2, 4 and 5 are not led by node 0");
        let accepted = cluster.accepted.borrow().clone();
        let (least, most) = (accepted.iter().min().unwrap(), accepted.iter().max().unwrap());
        assert!(most - least <= 1, "{accepted:?}");
        assert_eq!(driven.committed_ever, accepted.iter().sum::<u64>());
        drop(cluster);
        worker.join().unwrap();
    }

    #[test]
    fn refused_proposals_are_tried_again_and_none_is_lost() {
        let (cluster, worker) = FakeCluster::new();
        cluster.refuse.set(10);
        let driven = drive(&cluster, demand(1, 4), |_, _| {}).unwrap();
        assert_eq!((cluster.refuse.get(), driven.retries["overloaded"]), (0, 10));
        assert!(driven.committed > 0 && driven.errors.is_empty(), "{driven:?}");
        drop(cluster);
        worker.join().unwrap();
    }

    /// Answers every request immediately, so the driver never parks. The run must still end.
    struct Instantly(Cell<u64>);

    impl Target for Instantly {
        type Reply = Committed;
        type Error = ProposeError;
        type Answer = std::future::Ready<Result_>;

        fn request(&self, _: usize, shard: ShardId, _: Bytes) -> Self::Answer {
            self.0.set(self.0.get() + 1);
            match self.0.get() % 4 {
                2 => std::future::ready(Err(ProposeError::OutcomeUnknown { shard })),
                _ => std::future::ready(committed()),
            }
        }

        fn place(&self, _: NodeId) -> Option<usize> {
            Some(0)
        }

        fn nodes(&self) -> usize {
            1
        }
    }

    #[test]
    fn failures_are_counted_apart_from_commits() {
        let cluster = Instantly(Cell::new(0));
        let mut seconds = 0;
        let driven = drive(&cluster, demand(1, 3), |_, _| seconds += 1).unwrap();
        let unknown = driven.errors["outcome unknown"];
        let all = cluster.0.get();
        assert!(unknown.abs_diff(all / 4) <= 1, "{unknown} of {all}");
        assert!(driven.committed + unknown < all && driven.committed > unknown, "{driven:?}");
        assert_eq!(seconds, 0, "no whole second passed");
    }

    /// Answers batches of 10 commands from a script, and with success once the script is exhausted.
    #[derive(Default)]
    struct Scripted {
        script: RefCell<VecDeque<BatchError>>,
        /// The node that each batch was sent to.
        asked: RefCell<Vec<usize>>,
    }

    impl Target for Scripted {
        type Reply = ();
        type Error = BatchError;
        type Answer = std::future::Ready<Result<(), BatchError>>;

        fn request(&self, node: usize, _: ShardId, _: Bytes) -> Self::Answer {
            self.asked.borrow_mut().push(node);
            std::future::ready(self.script.borrow_mut().pop_front().map_or(Ok(()), Err))
        }

        fn place(&self, id: NodeId) -> Option<usize> {
            Some(id.0 as usize)
        }

        fn nodes(&self) -> usize {
            3
        }

        fn commands(&self) -> u64 {
            10
        }
    }

    #[test]
    fn batches_are_counted_in_commands_and_follow_the_leader() {
        let shard = ShardId(0);
        let moved = BatchError::Failed(ProposeError::NotLeader { shard, leader: Some(NodeId(2)) });
        let applied = CommittedBatch::new(Term(1), LogIndex(1), 3, Payloads::default());
        let cut =
            BatchError::Interrupted { applied, cause: ProposeError::OutcomeUnknown { shard } };
        let cluster = Scripted::default();
        cluster.script.borrow_mut().extend([cut, moved.clone(), moved]);
        let mut driver = Driver::new(&cluster, demand(1, 30));
        driver.turn().unwrap();
        driver.turn().unwrap();
        driver.drain().unwrap();
        assert_eq!(*cluster.asked.borrow(), [0, 0, 0, 2, 2, 2]);
        let driven = driver.meter.driven;
        assert_eq!((driven.committed_ever, driven.unknown), (33, 7));
        assert_eq!((driven.errors["outcome unknown"], driven.retries["not the leader"]), (7, 20));
    }
}
