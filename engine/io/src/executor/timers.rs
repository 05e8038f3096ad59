//! The timers of a core's event loop.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::with_core;

/// Wakers ordered by deadline. A sequence number distinguishes equal deadlines.
#[derive(Default)]
pub(super) struct Timers {
    waiting: BTreeMap<(Instant, u64), Waker>,
    next: u64,
}

impl Timers {
    /// Wakes all expired timers and returns the next deadline.
    pub(super) fn wake_due(&mut self, now: Instant) -> Option<Instant> {
        while let Some(first) = self.waiting.first_entry() {
            if first.key().0 > now {
                return Some(first.key().0);
            }
            first.remove().wake();
        }
        None
    }
}

/// A guard that removes its timer when dropped.
struct Timer((Instant, u64));

impl Drop for Timer {
    fn drop(&mut self) {
        let waker = with_core(|core| core.timers.borrow_mut().waiting.remove(&self.0));
        drop(waker); // outside the borrow
    }
}

/// Waits for at least `duration`, and up to a millisecond longer.
pub async fn sleep(duration: Duration) {
    let until = Instant::now() + duration;
    let timer = Timer(with_core(|core| {
        let mut timers = core.timers.borrow_mut();
        timers.next += 1;
        (until, timers.next)
    }));
    let mut registered: Option<Waker> = None;
    poll_fn(|cx| {
        if Instant::now() >= until {
            return Poll::Ready(());
        }
        // A task polls its timeouts whenever it has other work, and a core may have thousands.
        if !registered.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            let waker = registered.insert(cx.waker().clone()).clone();
            with_core(|core| core.timers.borrow_mut().waiting.insert(timer.0, waker));
        }
        Poll::Pending
    })
    .await;
}
