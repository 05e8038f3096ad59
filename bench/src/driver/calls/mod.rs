//! A sender for calls that each shard answers in order: proposals, batches, reads and appends.
//!
//! The sender shares the processors with the cluster, so it does little per call:
//! - Only the oldest call to each replica is polled; see `lanes.rs`.
//! - The clock is read once per `COMMANDS_PER_READING` commands: after their answers are taken,
//!   and before the calls that replace them are made. A latency can come out a few microseconds too
//!   long, but never too short.

mod failure;
mod lanes;
mod leaders;
mod request;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Duration;

use coracle::service::Env;
use futures_util::future::select;

use self::failure::SHUT_DOWN;
pub use self::failure::{Answer, Cause, Failure};
use self::lanes::Lanes;
pub use self::leaders::{LEADERS_WITHIN, Leaders};
pub use self::request::{Request, Shape};
use super::meter::{Meter, TIMED_OUT};
use super::parallel::Job;
use super::plan::{Nanos, Plan, nanos};
use super::stats::{Kind, OnMark, count};
use crate::frame::Fallible;
use crate::wait::thread_waker;

/// Delay before retrying a call that was temporarily refused.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Time between two checks for calls that have timed out.
const TIMEOUT_CHECK: Duration = Duration::from_millis(100);
/// Answered commands after which the clock is read and new calls are made.
const COMMANDS_PER_READING: u64 = 32;

/// Waits until every shard answers, and then follows `plan` on this thread.
pub fn run<A: Answer>(
    shape: &Shape,
    plan: &Plan,
    mark: OnMark<'_>,
    mut send: impl FnMut(Request) -> A,
) -> Fallible {
    let (leaders, probes) = Leaders::discover(shape, &mut send)?;
    let mut sender = Sender::new(shape, plan, leaders, send, thread_waker());
    sender.meter.stats.add(&probes);
    while sender.goes_on(mark) {
        if let Some(limit) = sender.step()? {
            sender.meter.park(limit);
        }
    }
    sender.finish(mark);
    Ok(())
}

/// Like [`run`], in a task of a core whose shards have their leader.
pub async fn run_in_task<A: Answer>(
    env: &impl Env,
    shape: &Shape,
    job: Job,
    send: impl FnMut(Request) -> A,
) {
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let mut sender = Sender::new(shape, &job.plan, Leaders::new(shape), send, waker);
    let mark = &mut |mark| job.mark(mark);
    while sender.goes_on(mark) {
        let (pause, paused) = (sender.step(), sender.meter.now());
        let is_woken = || sender.lanes.ready() != (0, 0);
        let answered = poll_fn(|_| if is_woken() { Poll::Ready(()) } else { Poll::Pending });
        match pause {
            Ok(Some(limit)) => _ = select(answered, pin!(env.sleep(limit))).await,
            Ok(None) => env.yield_now().await,
            Err(error) => return job.end(Err(error)),
        }
        sender.meter.note_idle(paused);
    }
    sender.finish(mark);
}

/// A refused call that is waiting to be retried.
struct Retry {
    at: Nanos,
    stream: usize,
    due: Nanos,
}

/// The calls in flight. The writes of each shard are one stream, and its reads are another.
struct Sender<'a, A, S> {
    shape: &'a Shape,
    plan: &'a Plan,
    send: S,
    /// The number of streams. Those of the writes come first.
    streams: usize,
    /// One lane for each node and stream, with the number `node * streams + stream`.
    lanes: Lanes<A>,
    leaders: Leaders,
    retries: Vec<Retry>,
    next_shard: usize,
    random: fastrand::Rng,
    /// Number of calls that may be made before the limit on those in flight is reached.
    room: u64,
    /// Number of calls that have ended since the clock was read.
    ended: u64,
    /// The commands that have succeeded since then.
    answered: Vec<(Group, u64)>,
    /// The last time at which the due calls were made.
    checked_at: Nanos,
    next_timeout_check: Nanos,
    meter: Meter,
}

/// The properties of answers that are recorded together.
#[derive(Clone, Copy, PartialEq)]
struct Group {
    due: Nanos,
    /// Always 0 in a load without faults.
    stream: u32,
    kind: Kind,
    is_negative: bool,
}

impl<'a, A: Answer, S: FnMut(Request) -> A> Sender<'a, A, S> {
    fn new(shape: &'a Shape, plan: &'a Plan, leaders: Leaders, send: S, waker: Waker) -> Self {
        let streams = shape.shards.len() * if shape.read_percent > 0 { 2 } else { 1 };
        Self {
            shape,
            plan,
            send,
            streams,
            lanes: Lanes::new(streams * shape.nodes, waker),
            leaders,
            retries: Vec::new(),
            next_shard: 0,
            random: fastrand::Rng::with_seed(1),
            room: u64::from(plan.in_flight) / shape.commands,
            ended: 0,
            answered: Vec::new(),
            checked_at: 0,
            next_timeout_check: 0,
            meter: Meter::start(plan, shape.commands),
        }
    }

    /// Returns the kind of a stream, and the position of its shard.
    #[inline]
    fn describe(&self, stream: usize) -> (Kind, usize) {
        let read = stream.checked_sub(self.shape.shards.len());
        read.map_or((Kind::Write, stream), |index| (Kind::Read, index))
    }

    fn goes_on(&mut self, mark: OnMark<'_>) -> bool {
        let now = self.checked_at;
        if now >= self.next_timeout_check {
            self.next_timeout_check = now + nanos(TIMEOUT_CHECK);
            self.abandon(nanos(self.plan.timeout), now);
        }
        let is_idle = self.lanes.is_empty() && self.retries.is_empty();
        let oldest = |_: &_| self.retries.iter().map(|it| it.due).chain(self.lanes.oldest()).min();
        self.meter.goes_on(now, is_idle, oldest, mark)
    }

    /// Collects the answers that have arrived and makes new calls in their place. If none has
    /// arrived, returns how long the sender may wait for one.
    fn step(&mut self) -> Fallible<Option<Duration>> {
        // Poll only the lanes that are queued now, so that the caller can check the time.
        let (unpolled, woken) = self.lanes.ready();
        for _ in 0..unpolled {
            let Some(lane) = self.lanes.next_unpolled() else { break };
            self.collect(lane)?;
        }
        for _ in 0..woken {
            let Some(lane) = self.lanes.next_woken() else { break };
            self.collect(lane)?;
        }
        let next_mark = self.meter.next_mark(self.checked_at);
        self.refill();
        let now = self.checked_at;
        for retry in Vec::from_iter(self.retries.extract_if(.., |retry| retry.at <= now)) {
            self.call(retry.stream, retry.due);
        }
        let has_work = unpolled + woken > 0 || self.lanes.ready() != (0, 0) || now >= next_mark;
        let limit = if self.retries.is_empty() { Duration::MAX } else { RETRY_PAUSE };
        Ok((!has_work).then(|| self.meter.sleep(now).min(limit)))
    }

    /// Collects the answers at the front of a lane.
    fn collect(&mut self, lane: usize) -> Fallible {
        let (commands, stream) = (self.shape.commands, lane % self.streams);
        for _ in 0..self.lanes.requests(lane) {
            let Some((due, result)) = self.lanes.pop_answered(lane) else { return Ok(()) };
            match result {
                Ok(_) => self.end(stream, due, commands, false),
                Err(error) => self.handle_failure(lane, due, &error.into())?,
            }
            if self.ended * commands >= COMMANDS_PER_READING {
                self.refill();
            }
        }
        self.lanes.poll_later(lane);
        Ok(())
    }

    /// Ends a call of which `commands` have succeeded.
    #[inline]
    fn end(&mut self, stream: usize, due: Nanos, commands: u64, is_negative: bool) {
        self.ended += 1;
        let kind = self.describe(stream).0;
        let stream = if self.plan.has_faults { stream as u32 } else { 0 };
        let group = Group { due, stream, kind, is_negative };
        match self.answered.last_mut() {
            Some((last, count)) if *last == group => *count += commands,
            _ if commands == 0 => {}
            _ => self.answered.push((group, commands)),
        }
    }

    #[cold]
    fn handle_failure(&mut self, lane: usize, due: Nanos, failure: &Failure) -> Fallible {
        let &Failure { applied, cause, reason } = failure;
        let (node, stream) = (lane / self.streams, lane % self.streams);
        let rest = self.shape.commands - applied;
        match cause {
            Cause::ShuttingDown => return Err(SHUT_DOWN.into()),
            Cause::NotLeader(_) | Cause::Overloaded => {
                count(&mut self.meter.stats.retries, reason, rest);
                let is_redirected = self.leaders.redirect(self.describe(stream).1, node, cause);
                // A partly applied batch has ended, and a new batch replaces it.
                if applied == 0 {
                    let at = if is_redirected { 0 } else { self.meter.now() + nanos(RETRY_PAUSE) };
                    self.retries.push(Retry { at, stream, due });
                    return Ok(());
                }
            }
            Cause::Unknown | Cause::Unavailable | Cause::Refused => {
                self.fail(stream, failure, due, self.meter.now());
            }
            Cause::Machine => {}
        }
        self.end(stream, due, applied, cause == Cause::Machine);
        Ok(())
    }

    fn fail(&mut self, stream: usize, failure: &Failure, due: Nanos, now: Nanos) {
        let (kind, rest) = (self.describe(stream).0, self.shape.commands - failure.applied);
        if (kind, failure.cause) == (Kind::Write, Cause::Unknown) {
            self.meter.stats.unknown += rest;
        }
        self.meter.fail(kind, failure.reason, rest, due, now);
        self.meter.note_wait(stream, due, now, false);
    }

    /// Reads the clock, records the answers, and makes the calls that are due.
    fn refill(&mut self) {
        let now = self.meter.now();
        (self.checked_at, self.room, self.ended) = (now, self.room + self.ended, 0);
        for (Group { due, stream, kind, is_negative }, commands) in self.answered.drain(..) {
            if self.meter.succeed(kind, commands, due, now) && is_negative {
                self.meter.stats.negative += commands;
            }
            self.meter.note_wait(stream as usize, due, now, true);
        }
        self.meter.drop_late(now);
        let (shards, read_percent) = (self.shape.shards.len(), self.shape.read_percent);
        while self.room > 0
            && let Some(due) = self.meter.schedule.take(now)
        {
            self.room -= 1;
            let index = self.next_shard;
            self.next_shard = if index + 1 == shards { 0 } else { index + 1 };
            let is_read = read_percent > 0 && self.random.u32(..100) < read_percent.into();
            self.call(if is_read { shards + index } else { index }, due);
        }
    }

    #[inline]
    fn call(&mut self, stream: usize, due: Nanos) {
        let (kind, index) = self.describe(stream);
        let (node, shard) = (self.leaders.of(index), self.shape.shards[index]);
        let commands = self.shape.commands as usize;
        let answer = (self.send)(Request { node, shard, index, kind, commands });
        self.lanes.push(node * self.streams + stream, due, answer);
    }

    /// Counts the calls that have had no answer for `age` as failed, and stops waiting for them.
    #[cold]
    fn abandon(&mut self, age: Nanos, now: Nanos) {
        for lane in 0..self.lanes.count() {
            while let Some(due) = self.lanes.pop_expired(lane, age, now) {
                self.room += 1;
                self.fail(lane % self.streams, &Failure::new(Cause::Unknown, TIMED_OUT), due, now);
            }
        }
        for retry in Vec::from_iter(self.retries.extract_if(.., |it| now - it.due >= age)) {
            self.room += 1;
            self.fail(retry.stream, &Failure::new(Cause::Unavailable, TIMED_OUT), retry.due, now);
        }
    }

    fn finish(mut self, mark: OnMark<'_>) {
        self.abandon(0, self.meter.now());
        self.meter.finish(mark);
    }
}
