//! Sends proposals, batches or reads from one thread, and measures them.
//!
//! A closed loop keeps a number of commands in flight. An open loop follows a [`Schedule`], and
//! measures each command from the time at which it was due.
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
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle::{NodeId, PAYLOAD_BYTES_MAX, ShardId};
use crossbeam_queue::ArrayQueue;
use thiserror::Error;

use super::failure::{Cause, Failure};
use super::meter::{Driven, Mark, Meter, count};
use super::schedule::{NOT_SENT, Schedule};
pub use super::wait::block_on;
use super::wait::{Deadline, PARK_MAX};
use crate::interrupt;

/// Delay before retrying a request that was temporarily refused.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Pause between two rounds of probes for shards that have no leader yet.
const PROBE_PAUSE: Duration = Duration::from_millis(5);
/// How long all shards together may take to elect their first leaders.
pub const LEADERS_WITHIN: Duration = Duration::from_secs(30);
/// Time between two checks for requests that have timed out.
const TIMEOUT_CHECK: Duration = Duration::from_millis(100);
/// Answered commands after which the clock is read and new requests are sent.
const COMMANDS_PER_READING: u64 = 32;

/// The kind of error for commands that got no answer.
pub const TIMED_OUT: &str = "timed out";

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
    fn place(&self, _id: NodeId) -> Option<usize> {
        None
    }

    /// Returns the number of nodes. A target that finds the leaders itself counts as one node.
    fn nodes(&self) -> usize {
        1
    }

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
#[derive(Clone, Copy, Debug)]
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

/// A [`Demand`] and its timing.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The load. In an open loop, `in_flight` is an upper limit.
    pub demand: Demand,
    /// Commands per second of an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// Time after which a command without an answer has failed.
    pub timeout: Duration,
}

impl From<Demand> for Plan {
    fn from(demand: Demand) -> Self {
        Self { demand, rate: None, timeout: LEADERS_WITHIN }
    }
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
    /// The first command of a shard failed, and a retry would not help.
    #[error("shard {shard} refuses the commands: {reason}")]
    Refused {
        /// The shard.
        shard: ShardId,
        /// The error.
        reason: String,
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
    is_first_shard: bool,
    handle: Arc<LaneWaker>,
    waker: Waker,
}

/// A refused request that is waiting to be retried.
struct Retry {
    due: Instant,
    shard: usize,
    started: Instant,
}

/// The state that only an open loop has.
struct OpenLoop {
    schedule: Schedule,
    /// Number of requests that may be sent before the limit on requests in flight is reached.
    room: u64,
    /// The last time at which the due requests were sent.
    checked_at: Instant,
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
    /// The start time of the first command that shard 0 has committed since the clock was read.
    first_shard_commit: Option<Instant>,
    open_loop: Option<OpenLoop>,
    timeout: Duration,
    next_timeout_check: Instant,
    /// Set at the end of the run, when no more requests become due.
    is_draining: bool,
    meter: Meter,
}

/// Waits until every shard commits, then keeps `demand.in_flight` commands in flight. After each
/// measured second, calls `each_second` with the second's number and its commit count. An
/// interrupt ends the run early, with the result so far.
///
/// # Errors
/// [`DriveError`].
pub fn drive<T: Target>(
    cluster: &T,
    demand: Demand,
    mut each_second: impl FnMut(u64, u64),
) -> Result<Driven, DriveError> {
    drive_with_marks(cluster, demand.into(), |mark| {
        if let Mark::Second(number, interval) = mark {
            each_second(number, interval.ok);
        }
    })
}

/// Like [`drive`], but follows a plan and reports every [`Mark`].
///
/// # Errors
/// [`DriveError`].
pub fn drive_with_marks<T: Target>(
    cluster: &T,
    plan: Plan,
    mut mark: impl FnMut(Mark<'_>),
) -> Result<Driven, DriveError> {
    let mut driver = Driver::new(cluster, plan);
    driver.await_leaders()?;
    let mut now = Instant::now();
    driver.open_loop = plan.rate.map(|rate| OpenLoop {
        schedule: Schedule::new(now, rate / cluster.commands() as f64, plan.timeout),
        room: 0,
        checked_at: now,
    });
    let times = (now + plan.demand.warmup, plan.demand.duration);
    while driver.meter.advance(now, times, &mut mark) {
        driver.check_timeouts(now);
        driver.turn()?;
        now = Instant::now();
    }
    driver.meter.end(now, &mut mark);
    driver.drain(now)?;
    Ok(driver.meter.finish(mark))
}

impl<'a, T: Target> Driver<'a, T> {
    fn new(cluster: &'a T, Plan { demand, timeout, .. }: Plan) -> Self {
        let lanes = demand.shards as usize * cluster.nodes();
        let woken = Arc::new(Woken { lanes: ArrayQueue::new(lanes), thread: thread::current() });
        let new_lane = |lane: usize| {
            let woken = Arc::clone(&woken);
            let handle = Arc::new(LaneWaker { lane, queued: AtomicBool::new(false), woken });
            let waker = Waker::from(Arc::clone(&handle));
            let is_first_shard = lane.is_multiple_of(demand.shards as usize);
            Lane { requests: VecDeque::new(), is_unpolled: false, is_first_shard, handle, waker }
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
            first_shard_commit: None,
            open_loop: None,
            timeout,
            next_timeout_check: Instant::now(),
            is_draining: false,
            meter: Meter::default(),
        }
    }

    /// Discovers the leaders by committing one probe in every shard concurrently.
    fn await_leaders(&mut self) -> Result<(), DriveError> {
        let mut deadline = Deadline::after(LEADERS_WITHIN);
        let mut left: Vec<usize> = (0..self.leaders.len()).collect();
        while !left.is_empty() && !interrupt::is_requested() {
            let probe = |at: usize| (at, self.cluster.probe(self.leaders[at], ShardId(at as u32)));
            let probes: Vec<_> = left.drain(..).map(probe).collect();
            let mut must_pause = false;
            for (at, answer) in probes {
                let (reason, cause) = match deadline.wait(answer) {
                    Some(Ok(_)) => {
                        self.meter.driven.committed_ever += 1;
                        continue;
                    }
                    Some(Err(error)) => (error.to_string(), error.into().cause),
                    None => ("no answer".to_owned(), Cause::Unknown),
                };
                let shard = ShardId(at as u32);
                match cause {
                    Cause::Machine => {
                        self.meter.driven.committed_ever += 1;
                        self.meter.driven.machine_errors += 1;
                        continue;
                    }
                    Cause::ShuttingDown => return Err(DriveError::ShutDown),
                    Cause::Refused => return Err(DriveError::Refused { shard, reason }),
                    _ if deadline.has_passed() && !interrupt::is_requested() => {
                        return Err(DriveError::NoLeader { shard, last: reason });
                    }
                    _ => self.meter.driven.unknown += u64::from(cause == Cause::Unknown),
                }
                must_pause |= !self.redirect(at, self.leaders[at], cause);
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
            let limit = if self.retries.is_empty() { PARK_MAX } else { RETRY_PAUSE };
            let until_due = self.open_loop.as_ref().map(|it| it.schedule.sleep(it.checked_at));
            self.meter.park(until_due.map_or(limit, |until_due| until_due.min(limit)));
        }
        Ok(())
    }

    /// Collects the answers at the front of a lane.
    fn collect(&mut self, number: usize) -> Result<(), DriveError> {
        let commands = self.cluster.commands();
        let is_first_shard = self.lanes[number].is_first_shard;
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
                Ok(_) => self.finish(started, commands, is_first_shard),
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
    fn finish(&mut self, started: Instant, commands: u64, is_first_shard: bool) {
        self.vacant += 1;
        if is_first_shard && commands > 0 {
            self.first_shard_commit.get_or_insert(started);
        }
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
                count(&mut driven.retries, kind, rest);
                // Retry only if nothing was applied. A partly applied batch counts as finished, and
                // a new batch replaces it.
                if applied == 0 {
                    self.retries.push(Retry { due: Instant::now() + pause, shard, started });
                    return Ok(());
                }
            }
            Cause::Unknown | Cause::Unavailable | Cause::Refused => {
                driven.unknown += if cause == Cause::Unknown { rest } else { 0 };
                self.count_failed(shard, kind, rest, started, Instant::now());
            }
            Cause::Machine => driven.machine_errors += 1,
        }
        self.finish(started, applied, shard == 0);
        Ok(())
    }

    fn count_failed(&mut self, shard: usize, kind: &str, count: u64, due: Instant, now: Instant) {
        self.meter.record_failure(kind, count, due, now);
        if shard == 0 {
            self.meter.note_wait(due, now);
        }
    }

    /// Reads the clock, records the finished requests, and starts new ones.
    fn refill(&mut self) {
        if self.vacant == 0 && self.open_loop.is_none() {
            return;
        }
        let (now, vacant) = (Instant::now(), std::mem::take(&mut self.vacant));
        for (started, commands) in self.acknowledged.drain(..) {
            self.meter.record(commands, started, now);
        }
        if let Some(started) = self.first_shard_commit.take() {
            self.meter.end_stall(started, now);
        }
        if self.open_loop.is_some() {
            return self.send_due(vacant, now);
        }
        if self.is_draining {
            return;
        }
        for _ in 0..vacant {
            self.send_to_next_shard(now);
        }
    }

    /// Sends the due requests of an open loop, which has gained room for `vacant` more.
    fn send_due(&mut self, vacant: u64, now: Instant) {
        let Some(mut open) = self.open_loop.take() else { return };
        (open.room, open.checked_at) = (open.room + vacant, now);
        self.count_unsent(open.schedule.drop_late(now), now);
        while open.room > 0
            && let Some(due) = open.schedule.peek(now)
        {
            open.schedule.advance();
            open.room -= 1;
            self.send_to_next_shard(due);
        }
        self.open_loop = Some(open);
    }

    fn count_unsent(&mut self, dropped: Option<(u64, Instant)>, now: Instant) {
        if let Some((requests, due)) = dropped {
            self.meter.record_failure(NOT_SENT, requests * self.cluster.commands(), due, now);
        }
    }

    #[inline]
    fn send_to_next_shard(&mut self, started: Instant) {
        let shard = self.next_shard;
        self.next_shard = if shard + 1 == self.leaders.len() { 0 } else { shard + 1 };
        self.send(shard, started);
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
        if self.retries.is_empty() {
            return;
        }
        let now = Instant::now();
        let due: Vec<_> = self.retries.extract_if(.., |retry| retry.due <= now).collect();
        for Retry { shard, started, .. } in due {
            self.send(shard, started);
        }
    }

    fn check_timeouts(&mut self, now: Instant) {
        if now >= self.next_timeout_check {
            self.next_timeout_check = now + TIMEOUT_CHECK;
            self.abandon(self.timeout, now);
        }
    }

    /// Counts the requests that have had no answer for `age` as failed, and stops waiting for them.
    #[cold]
    fn abandon(&mut self, age: Duration, now: Instant) {
        let commands = self.cluster.commands();
        for number in 0..self.lanes.len() {
            while let Some(&(started, _)) = self.lanes[number].requests.front()
                && now - started >= age
            {
                self.lanes[number].requests.pop_front();
                self.poll_next_turn(number);
                (self.in_flight, self.vacant) = (self.in_flight - 1, self.vacant + 1);
                self.meter.driven.unknown += commands;
                self.count_failed(number % self.leaders.len(), TIMED_OUT, commands, started, now);
            }
        }
        let expired: Vec<_> = self.retries.extract_if(.., |it| now - it.started >= age).collect();
        for Retry { shard, started, .. } in expired {
            self.vacant += 1;
            self.count_failed(shard, TIMED_OUT, commands, started, now);
        }
    }

    /// Waits until the requests that were due before `end` have succeeded or failed.
    fn drain(&mut self, end: Instant) -> Result<(), DriveError> {
        self.is_draining = true;
        if let Some(open) = &mut self.open_loop {
            open.schedule.close(end);
        }
        let mut deadline = Deadline::after(self.timeout);
        while !self.is_drained() && !deadline.has_passed() {
            self.check_timeouts(Instant::now());
            self.turn()?;
        }
        let now = Instant::now();
        self.abandon(Duration::ZERO, now);
        let unsent = self.open_loop.as_mut().and_then(|open| open.schedule.drop_before(now));
        self.count_unsent(unsent, now);
        Ok(())
    }

    fn is_drained(&self) -> bool {
        let has_sent_all = self.open_loop.as_ref().is_none_or(|open| open.schedule.is_done());
        has_sent_all && self.in_flight == 0 && self.retries.is_empty()
    }
}

#[cfg(test)]
mod tests;
