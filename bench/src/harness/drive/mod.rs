//! Sends proposals, batches or reads from one thread, and measures them.
//!
//! A closed loop keeps a number of commands in flight. An open loop follows a [`Schedule`], and
//! measures each command from the time at which it was due.
//!
//! The driver shares the processors with the cluster, so it does little per request:
//! - Only the oldest request to each replica is polled; see [`lanes`].
//! - The clock is read once per [`COMMANDS_PER_READING`] commands: after their answers are taken,
//!   and before the requests that replace them are made. A latency can come out a few microseconds
//!   too long, but never too short.
//! - Payloads are static, so threads share no reference count.

mod cores;
mod error;
mod lanes;
mod leaders;
mod plan;
mod target;

use std::sync::LazyLock;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle::PAYLOAD_BYTES_MAX;

use super::failure::{Cause, Failure};
use super::meter::{Driven, Mark, Meter, count};
use super::schedule::{NOT_SENT, Schedule};
use super::wait::{Deadline, PARK_MAX, thread_waker};
use lanes::Lanes;
use leaders::Leaders;

pub use cores::Cores;
pub use error::DriveError;
pub use leaders::LEADERS_WITHIN;
pub use plan::{Demand, Plan};
pub use target::Target;

/// Delay before retrying a request that was temporarily refused.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Time between two checks for requests that have timed out.
const TIMEOUT_CHECK: Duration = Duration::from_millis(100);
/// Answered commands after which the clock is read and new requests are sent.
const COMMANDS_PER_READING: u64 = 32;

/// The kind of error for commands that got no answer.
pub const TIMED_OUT: &str = "timed out";

/// The buffer from which every payload is sliced.
static VALUE: LazyLock<Vec<u8>> = LazyLock::new(|| vec![b'v'; PAYLOAD_BYTES_MAX]);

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
    shards: usize,
    /// One lane for each node and shard, with the number `node * shards + shard`.
    lanes: Lanes<T::Answer>,
    leaders: Leaders<'a, T>,
    retries: Vec<Retry>,
    next_shard: usize,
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
    driver.leaders.discover(&mut driver.meter.driven)?;
    let mut now = Instant::now();
    let times = driver.begin(plan, now);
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
    /// Creates a driver that has this thread to itself.
    fn new(cluster: &'a T, plan: Plan) -> Self {
        Self::with_waker(cluster, plan, thread_waker())
    }

    fn with_waker(cluster: &'a T, Plan { demand, timeout, .. }: Plan, waker: Waker) -> Self {
        let shards = demand.shards as usize;
        Self {
            cluster,
            payload: &VALUE[..demand.value_bytes],
            shards,
            lanes: Lanes::new(shards * cluster.nodes(), waker),
            leaders: Leaders::new(cluster, shards),
            retries: Vec::new(),
            next_shard: 0,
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

    /// Starts the schedule of an open loop. Returns the start and the length of the measurement.
    fn begin(&mut self, plan: Plan, now: Instant) -> (Instant, Duration) {
        self.open_loop = plan.rate.map(|rate| OpenLoop {
            schedule: Schedule::new(now, rate / self.cluster.commands() as f64, plan.timeout),
            room: 0,
            checked_at: now,
        });
        (now + plan.demand.warmup, plan.demand.duration)
    }

    /// Takes a [step](Self::step), and parks the thread if no answer has arrived.
    fn turn(&mut self) -> Result<(), DriveError> {
        if let Some(limit) = self.step()? {
            self.meter.park(limit);
        }
        Ok(())
    }

    /// Collects the answers that have arrived and sends new requests in their place. If none has
    /// arrived, returns how long the driver may wait for one.
    fn step(&mut self) -> Result<Option<Duration>, DriveError> {
        // Poll only the lanes that are queued now, so that this call returns and the caller can
        // check the time.
        let (unpolled, woken) = self.lanes.ready();
        for _ in 0..unpolled {
            let Some(lane) = self.lanes.next_unpolled() else { break };
            self.collect(lane)?;
        }
        for _ in 0..woken {
            let Some(lane) = self.lanes.next_woken() else { break };
            self.collect(lane)?;
        }
        self.refill();
        self.resend();
        Ok((unpolled + woken == 0 && self.lanes.ready() == (0, 0)).then(|| {
            let limit = if self.retries.is_empty() { PARK_MAX } else { RETRY_PAUSE };
            let until_due = self.open_loop.as_ref().map(|it| it.schedule.sleep(it.checked_at));
            until_due.map_or(limit, |until_due| until_due.min(limit))
        }))
    }

    /// Collects the answers at the front of a lane.
    fn collect(&mut self, lane: usize) -> Result<(), DriveError> {
        let commands = self.cluster.commands();
        let is_first_shard = lane.is_multiple_of(self.shards);
        for _ in 0..self.lanes.requests(lane) {
            let Some((started, result)) = self.lanes.pop_answered(lane) else { return Ok(()) };
            match result {
                Ok(_) => self.finish(started, commands, is_first_shard),
                Err(error) => self.fail(lane, started, &error.into())?,
            }
            if self.vacant * commands >= COMMANDS_PER_READING {
                self.refill();
            }
        }
        self.lanes.poll_later(lane);
        Ok(())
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
        let (node, shard) = (lane / self.shards, lane % self.shards);
        let pause =
            if self.leaders.redirect(shard, node, cause) { Duration::ZERO } else { RETRY_PAUSE };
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
            Cause::Machine => self.meter.record_machine_error(),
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
        self.next_shard = if shard + 1 == self.shards { 0 } else { shard + 1 };
        self.send(shard, started);
    }

    fn send(&mut self, shard: usize, started: Instant) {
        let node = self.leaders.of(shard);
        let payload = Bytes::from_static(self.payload);
        let answer = self.cluster.request(node, self.cluster.shard(shard), payload);
        self.lanes.push(node * self.shards + shard, started, answer);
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
        for lane in 0..self.lanes.count() {
            while let Some(started) = self.lanes.pop_expired(lane, age, now) {
                self.vacant += 1;
                self.meter.driven.unknown += commands;
                self.count_failed(lane % self.shards, TIMED_OUT, commands, started, now);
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
        self.begin_drain(end);
        let mut deadline = Deadline::after(self.timeout);
        while !self.is_drained() && !deadline.has_passed() {
            self.check_timeouts(Instant::now());
            self.turn()?;
        }
        self.end_drain();
        Ok(())
    }

    fn begin_drain(&mut self, end: Instant) {
        self.is_draining = true;
        if let Some(open) = &mut self.open_loop {
            open.schedule.close(end);
        }
    }

    /// Counts the requests that are left as failed.
    fn end_drain(&mut self) {
        let now = Instant::now();
        self.abandon(Duration::ZERO, now);
        let unsent = self.open_loop.as_mut().and_then(|open| open.schedule.drop_before(now));
        self.count_unsent(unsent, now);
    }

    fn is_drained(&self) -> bool {
        let has_sent_all = self.open_loop.as_ref().is_none_or(|open| open.schedule.is_done());
        has_sent_all && self.lanes.is_empty() && self.retries.is_empty()
    }
}

#[cfg(test)]
mod tests;
