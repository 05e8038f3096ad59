//! [`Waiter`] provides one descriptor that becomes readable when a core should wake up, for another
//! reactor to watch.

#![allow(unsafe_code, reason = "the poller stores raw file descriptors")]

use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, eventfd};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::Poller;

const ZERO: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// An epoll instance that watches a poller, its ring, and a timer.
pub(super) struct Waiter {
    epoll: OwnedFd,
    timer: OwnedFd,
    /// Signalled by the ring. The ring's own descriptor does not report deferred completions.
    ring_signal: OwnedFd,
    /// Number of the ring's wakeup descriptors that are already registered with `epoll`.
    signals: Cell<usize>,
}

impl Waiter {
    pub(super) fn new(poller: &Poller) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        let ring_signal = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        watch(&epoll, &timer, EventFlags::empty())?;
        watch(&epoll, &ring_signal, EventFlags::ET)?;
        // SAFETY: the poller keeps its descriptor open during this call.
        watch(&epoll, unsafe { BorrowedFd::borrow_raw(poller.as_raw_fd()) }, EventFlags::empty())?;
        if let Some(ring) = poller.ring() {
            ring.signal_completions(ring_signal.as_raw_fd())?;
        }
        Ok(Self { epoll, timer, ring_signal, signals: Cell::new(0) })
    }

    /// Returns a descriptor that is always writable, so that waiting on it completes immediately.
    pub(super) fn always_writable(&self) -> &OwnedFd {
        &self.ring_signal
    }

    /// Returns a descriptor that becomes readable when `poller` has events, or after `sleep_max`.
    /// Returns `None` if the core should not sleep.
    pub(super) fn arm(&self, poller: &Poller, sleep_max: Duration) -> Option<&OwnedFd> {
        if sleep_max.is_zero() {
            return None;
        }
        let timeout = Itimerspec { it_interval: ZERO, it_value: sleep_max.try_into().ok()? };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &timeout).ok()?;
        let Some(ring) = poller.ring() else { return Some(&self.epoll) };
        // Poll these eventfds directly. The ring would report them late, because the kernel defers
        // nested eventfd notifications.
        let signals = ring.signals();
        for signal in signals[self.signals.replace(signals.len())..].iter().flatten() {
            // SAFETY: a signal is removed from the list before it is closed.
            let signal = unsafe { BorrowedFd::borrow_raw(*signal) };
            if let Err(error) = watch(&self.epoll, signal, EventFlags::ET) {
                coracle_wal::log_warn!(%error, "this core may wake up late");
            }
        }
        // Discard earlier edge-triggered notifications. The ring still holds the underlying events,
        // and `flush` finds them.
        epoll::wait(&self.epoll, &mut [MaybeUninit::uninit(); 16], Some(&ZERO)).ok()?;
        (!ring.flush()).then_some(&self.epoll)
    }
}

fn watch(epoll: &OwnedFd, source: impl AsFd, flags: EventFlags) -> io::Result<()> {
    Ok(epoll::add(epoll, source, EventData::new_u64(0), EventFlags::IN | flags)?)
}
