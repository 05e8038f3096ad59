//! The sender for RESP. Each of its threads is an epoll loop over some of the sessions.
//!
//! Each iteration does one `epoll_wait`, and one `read` and one `write` for each session that
//! received replies. It then handles timed work: open-loop arrivals, timeouts and retries. Arrivals
//! wake the loop through a timerfd, because `epoll_wait` has millisecond resolution.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use coracle_bench::driver::parallel::spread;
use coracle_bench::driver::{OnMark, Plan};
use coracle_bench::frame::Fallible;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::request::Shared;
use super::session::Session;
use super::setup::Setup;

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
const DRAIN_MAX: Duration = Duration::from_secs(3);

/// A thread's state.
struct Worker<'a> {
    poll: Poll,
    timer: OwnedFd,
    /// The timer's deadline, or `u64::MAX` if it is not set.
    timer_at: u64,
    sessions: Vec<Session>,
    shared: Shared<'a>,
    topology_version: u64,
    /// The session that gets the next request of an open loop.
    turn: usize,
    next_tick: u64,
}

/// Follows `plan`. Fails only if the operating system does; failures of the servers are counted.
pub fn run(setup: &Setup, plan: &Plan, mark: OnMark<'_>) -> Fallible {
    let plan = Plan { timeout: setup.timeout.min(DRAIN_MAX), ..plan.clone() };
    let failed = |error| format!("cannot run a load thread: {error}").into();
    std::thread::scope(|scope| {
        spread(&plan, setup.threads, mark, |thread, job| {
            let work = move || {
                let worker = Worker::new(setup, &job.plan, thread);
                job.end(worker.and_then(|it| it.run(&mut |mark| job.mark(mark))).map_err(failed));
            };
            let builder = std::thread::Builder::new().name(format!("load-{thread}"));
            builder.spawn_scoped(scope, work).map(drop).map_err(failed)
        })
    })
}

impl<'a> Worker<'a> {
    fn new(setup: &'a Setup, plan: &Plan, thread: u32) -> io::Result<Self> {
        let poll = Poll::new()?;
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        let registry = poll.registry().try_clone()?;
        registry.register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        let numbers = (thread..setup.clients).step_by(setup.threads as usize);
        let count = numbers.len();
        Ok(Self {
            poll,
            timer,
            timer_at: u64::MAX,
            sessions: numbers.enumerate().map(|(at, it)| Session::new(it, at, count)).collect(),
            shared: Shared::new(setup, plan, thread, registry),
            topology_version: 0,
            turn: 0,
            next_tick: 0,
        })
    }

    fn run(mut self, mark: OnMark<'_>) -> io::Result<()> {
        let mut events = Events::with_capacity(1024);
        let mut scratch = vec![0; SCRATCH_BYTES];
        loop {
            let now = self.shared.meter.now();
            self.follow_topology();
            self.arrivals(now);
            if now >= self.next_tick {
                self.tick(now);
            }
            if !self.goes_on(now, mark) {
                self.sessions.iter_mut().for_each(|it| it.abandon(&mut self.shared, now));
                self.shared.meter.finish(mark);
                return Ok(());
            }
            self.set_timer(now)?;
            let (until, parked) =
                (self.next_tick.min(self.shared.meter.next_mark(now)), self.shared.meter.now());
            let polled = self.poll.poll(&mut events, Some(Duration::from_nanos(until - now)));
            self.shared.meter.note_idle(parked);
            match polled {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            }
            for event in events.iter().filter(|event| event.token() != TIMER) {
                let (place, server) = Session::of_token(event.token());
                let session = &mut self.sessions[place];
                session.on_event(server, event, &mut scratch, &mut self.shared);
                let now = self.shared.meter.now();
                session.pump(&mut self.shared, now);
            }
        }
    }

    fn follow_topology(&mut self) {
        let version = self.shared.setup.topology.version();
        if version != self.topology_version {
            self.topology_version = version;
            self.shared.follow(&self.shared.setup.topology.ranges());
        }
    }

    /// Assigns the scheduled requests that are due to their sessions. Each affected session sends
    /// once, so that its requests share one write.
    fn arrivals(&mut self, now: u64) {
        let (mut due, first, schedule) = (0, self.turn, &mut self.shared.meter.schedule);
        while schedule.is_open_loop() && schedule.take(now).is_some() {
            self.sessions[self.turn].arrive();
            due += 1;
            self.turn = if self.turn + 1 == self.sessions.len() { 0 } else { self.turn + 1 };
        }
        for offset in 0..due.min(self.sessions.len()) {
            let place = (first + offset) % self.sessions.len();
            self.sessions[place].pump(&mut self.shared, now);
        }
    }

    fn set_timer(&mut self, now: u64) -> io::Result<()> {
        let next = self.shared.meter.schedule.next(now).unwrap_or(now);
        if next <= now || (now + 1..=next).contains(&self.timer_at) {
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

    /// Handles timeouts and retries.
    fn tick(&mut self, now: u64) {
        let mut paused = false;
        for session in &mut self.sessions {
            session.check_times(&mut self.shared, now);
            session.pump(&mut self.shared, now);
            paused |= session.is_paused(now);
        }
        self.next_tick = now + if paused { TICK_PAUSED_NS } else { TICK_NS };
    }

    fn goes_on(&mut self, now: u64, mark: OnMark<'_>) -> bool {
        let Shared { meter, closing, .. } = &mut self.shared;
        *closing = now >= meter.schedule.to;
        let is_done = |it: &Session| it.is_idle() && (*closing || it.arrivals_left() == 0);
        // There may be many sessions, so ask them only near the end.
        let is_idle = meter.schedule.next(now).is_none() && self.sessions.iter().all(is_done);
        let oldest = |due: &_| self.sessions.iter().filter_map(|it| it.oldest_due(due)).min();
        meter.goes_on(now, is_idle, oldest, mark)
    }
}
