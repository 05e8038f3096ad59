//! One load thread: an epoll loop over its sessions.
//!
//! Each iteration does one `epoll_wait`, and one `read` and one `write` for each session that
//! received replies. It then handles timed work: open-loop arrivals, periodic checks for timeouts
//! and retries, and once per second the statistics for the progress line. Arrivals wake the loop
//! through a timerfd, because `epoll_wait` has millisecond resolution.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::mpsc::Sender;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::plan::{Plan, nanos};
use super::request::{Recovery, Shared};
use super::session::Session;
use super::stats::Stats;
use crate::busy::Stopwatch;

/// Token of the timer that fires when an open-loop request is due. Distinct from all session
/// tokens.
const TIMER: Token = Token(usize::MAX);
/// Interval between timeout checks.
const TICK_NS: u64 = 50_000_000;
/// Interval between timeout checks while a session is backing off.
const TICK_PAUSED_NS: u64 = 2_000_000;
/// Open-loop requests that are due closer together than this share one wake-up, because more
/// precision is not worth the cost.
const TIMER_NS_MIN: u64 = 20_000;
/// Size of the read buffer.
const SCRATCH_BYTES: usize = 64 << 10;
/// Longest wait for the last replies, even if the timeout is longer.
const DRAIN_NS_MAX: u64 = 3_000_000_000;

/// The statistics of one thread for one interval.
#[derive(Debug)]
pub struct Interval {
    /// The thread's number.
    pub thread: u32,
    /// The interval's number, starting at 1 after the warm-up.
    pub number: u64,
    /// Whether the thread has ended, so that this is the remainder after its last whole interval.
    pub is_last: bool,
    /// The statistics of the interval.
    pub stats: Stats,
}

/// The final report of a thread.
#[derive(Debug)]
pub struct WorkerReport {
    /// Length of the measurement in nanoseconds.
    pub measured_ns: u64,
    /// Longest time without a successful reply, in nanoseconds.
    pub longest_pause_ns: u64,
    /// Open loop: requests that were due but could not be sent before the end.
    pub unsent: u64,
    /// Requests without an outcome at the end.
    pub unfinished: u64,
    /// The times of the last successes and failures.
    pub recovery: Recovery,
    /// The share of the measurement in which the thread was not idle.
    pub busy: f64,
}

/// A thread's state.
struct Worker<'a> {
    plan: &'a Plan,
    thread: u32,
    poll: Poll,
    timer: OwnedFd,
    /// The timer's deadline, or `u64::MAX` if it is not set.
    timer_at: u64,
    sessions: Vec<Session>,
    numbers: Vec<u32>,
    shared: Shared<'a>,
    topology_version: u64,
    /// The position in the open-loop schedule, which gives each session one request per round: the
    /// current round, and the session that is due next.
    round: u64,
    turn: usize,
    /// Starts at the end of the warm-up.
    stopwatch: Option<Stopwatch>,
    /// The stopwatch's reading at the end of the measurement.
    busy: Option<f64>,
    intervals: u64,
    next_tick: u64,
    progress: Sender<Interval>,
}

/// Runs thread number `thread` of `plan` to completion.
///
/// # Errors
/// Fails only if epoll or the timer fails. Server failures are counted in the report.
pub fn run(plan: &Plan, thread: u32, progress: Sender<Interval>) -> io::Result<WorkerReport> {
    let mut worker = Worker::new(plan, thread, progress)?;
    worker.run()?;
    Ok(worker.into_report())
}

impl<'a> Worker<'a> {
    fn new(plan: &'a Plan, thread: u32, progress: Sender<Interval>) -> io::Result<Self> {
        let poll = Poll::new()?;
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let registry = poll.registry().try_clone()?;
        registry.register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        let numbers: Vec<u32> = (thread..plan.clients).step_by(plan.threads as usize).collect();
        let sessions = numbers.iter().enumerate();
        Ok(Self {
            plan,
            thread,
            poll,
            timer,
            timer_at: u64::MAX,
            sessions: sessions.map(|(place, &number)| Session::new(number, place)).collect(),
            numbers,
            shared: Shared::new(plan, thread, registry),
            topology_version: 0,
            round: 0,
            turn: 0,
            stopwatch: None,
            busy: None,
            intervals: 0,
            next_tick: 0,
            progress,
        })
    }

    fn run(&mut self) -> io::Result<()> {
        let mut events = Events::with_capacity(1024);
        let mut scratch = vec![0; SCRATCH_BYTES];
        loop {
            let now = self.plan.now();
            self.follow_topology();
            self.arrivals(now);
            if now >= self.next_tick {
                self.tick(now);
            }
            if self.is_over(now) {
                return Ok(());
            }
            self.set_timer(now)?;
            let wait = Duration::from_nanos(self.next_tick.saturating_sub(now));
            match self.poll.poll(&mut events, Some(wait)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            }
            for event in events.iter().filter(|event| event.token() != TIMER) {
                let (place, server) = Session::of_token(event.token());
                let session = &mut self.sessions[place];
                session.on_event(server, event, &mut scratch, &mut self.shared);
                session.pump(&mut self.shared, self.plan.now());
            }
        }
    }

    fn follow_topology(&mut self) {
        let version = self.plan.topology.version();
        if version != self.topology_version {
            self.topology_version = version;
            self.shared.follow(&self.plan.topology.ranges());
        }
    }

    /// Returns when this thread's next scheduled request is due, or `u64::MAX` in a closed loop or
    /// when the run is ending.
    fn next_arrival(&self) -> u64 {
        match self.plan.rate {
            Some(rate) if self.shared.has_quota() && !self.shared.closing => {
                self.plan.due(rate, self.numbers[self.turn], self.round)
            }
            _ => u64::MAX,
        }
    }

    /// Assigns the scheduled requests that are due to their sessions. Each affected session sends
    /// once, so that its requests share one write.
    fn arrivals(&mut self, now: u64) {
        let mut due = 0;
        let end = now.min(self.plan.measure_to().saturating_sub(1));
        let first = self.turn;
        while self.next_arrival() <= end {
            self.shared.take_quota(self.next_arrival());
            self.sessions[self.turn].arrive();
            due += 1;
            self.turn += 1;
            if self.turn == self.sessions.len() {
                self.turn = 0;
                self.round += 1;
            }
        }
        for offset in 0..due.min(self.sessions.len()) {
            let place = (first + offset) % self.sessions.len();
            self.sessions[place].pump(&mut self.shared, now);
        }
    }

    fn set_timer(&mut self, now: u64) -> io::Result<()> {
        let next = self.next_arrival();
        if next == u64::MAX || (self.timer_at > now && self.timer_at <= next.max(now)) {
            return Ok(());
        }
        let wait = next.saturating_sub(now).max(TIMER_NS_MIN);
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        let value = Timespec {
            tv_sec: (wait / 1_000_000_000) as i64,
            tv_nsec: (wait % 1_000_000_000) as i64,
        };
        let timer = Itimerspec { it_interval: zero, it_value: value };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &timer)?;
        self.timer_at = now + wait;
        Ok(())
    }

    /// Handles timed work: the end of the warm-up, intervals, timeouts and retries.
    fn tick(&mut self, now: u64) {
        if self.stopwatch.is_none() && now >= self.plan.measure_from() {
            self.stopwatch = Some(Stopwatch::start());
            self.shared.stats.notices.clear();
        }
        self.shared.closing = now >= self.plan.measure_to();
        if self.shared.closing {
            self.stop_stopwatch();
        }
        let mut paused = false;
        for session in &mut self.sessions {
            session.check_times(&mut self.shared, now);
            session.pump(&mut self.shared, now);
            paused |= session.is_paused(now);
        }
        while self.interval_end() <= now.min(self.plan.measure_to()) {
            let oldest =
                self.sessions.iter().filter_map(|session| session.oldest_due(&self.shared));
            self.shared.stats.waiting_ns = oldest.min().map_or(0, |due| now.saturating_sub(due));
            self.end_interval(false);
        }
        self.next_tick = self.next_tick_after(now, paused);
    }

    /// Returns the next regular tick, or the next phase or interval boundary if that is earlier.
    fn next_tick_after(&self, now: u64, paused: bool) -> u64 {
        let regular = now + if paused { TICK_PAUSED_NS } else { TICK_NS };
        [self.plan.measure_from(), self.interval_end(), self.plan.measure_to()]
            .into_iter()
            .filter(|&moment| moment > now)
            .fold(regular, u64::min)
    }

    fn interval_end(&self) -> u64 {
        self.plan.measure_from() + (self.intervals + 1) * nanos(self.plan.interval)
    }

    fn end_interval(&mut self, is_last: bool) {
        self.intervals += 1;
        let stats = std::mem::replace(&mut self.shared.stats, Stats::new());
        let interval = Interval { thread: self.thread, number: self.intervals, is_last, stats };
        // Sending fails only if the main thread has exited, and then the statistics are not needed.
        let _ = self.progress.send(interval);
    }

    /// Returns the share of the measurement in which this thread was not idle.
    fn stop_stopwatch(&mut self) -> f64 {
        *self.busy.get_or_insert_with(|| self.stopwatch.as_ref().map_or(0.0, Stopwatch::busy))
    }

    fn is_over(&self, now: u64) -> bool {
        if self.shared.closing {
            let drain = nanos(self.plan.timeout).min(DRAIN_NS_MAX);
            return now > self.plan.measure_to() + drain
                || self.sessions.iter().all(Session::is_idle);
        }
        let is_done = |session: &Session| session.is_idle() && session.arrivals_left() == 0;
        !self.shared.has_quota() && self.sessions.iter().all(is_done)
    }

    fn into_report(mut self) -> WorkerReport {
        let now = self.plan.now();
        let end = now.min(self.plan.measure_to());
        let busy = self.stop_stopwatch();
        let mut unfinished = 0;
        let mut unsent = 0;
        for session in &mut self.sessions {
            unfinished += session.abandon(&mut self.shared, now);
            unsent += session.give_up_arrivals(&mut self.shared, end);
        }
        self.end_interval(true);
        WorkerReport {
            measured_ns: end.saturating_sub(self.plan.measure_from()),
            longest_pause_ns: self.shared.longest_pause(end),
            unsent,
            unfinished,
            recovery: self.shared.recovery,
            busy,
        }
    }
}
