//! Blocks a thread on a future, with a time limit.

use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use crate::frame::Fallible;
use crate::interrupt::{self, Interrupted};

/// Longest time that a thread parks, so that it notices an interrupt or the end of the run.
pub const PARK_MAX: Duration = Duration::from_millis(20);
/// How long a wait continues after an interrupt.
const GRACE: Duration = Duration::from_secs(1);

/// A deadline that an interrupt brings forward.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    /// Creates a deadline that is `limit` from now.
    pub fn after(limit: Duration) -> Self {
        Self(Instant::now() + limit)
    }

    /// Returns true if the time is up.
    pub fn has_passed(&mut self) -> bool {
        let now = Instant::now();
        if interrupt::is_requested() {
            self.0 = self.0.min(now + GRACE);
        }
        now >= self.0
    }

    /// Blocks this thread on `future`. Returns `None` if the deadline passes first.
    pub fn wait<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let waker = thread_waker();
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Some(output);
            }
            if self.has_passed() {
                return None;
            }
            thread::park_timeout(PARK_MAX);
        }
    }
}

/// Blocks this thread on `future`. Returns `None` at `deadline`, or shortly after an interrupt.
pub fn block_on<F: Future>(future: F, deadline: Instant) -> Option<F::Output> {
    Deadline(deadline).wait(future)
}

/// Waits for a call of a client, which has its own timeout. Its error names the `action`.
pub fn answer<T>(action: &str, call: impl Future<Output = Result<T, impl Display>>) -> Fallible<T> {
    let answer = Deadline::after(Duration::from_secs(86_400)).wait(call).ok_or(Interrupted)?;
    Ok(answer.map_err(|error| format!("cannot {action}: {error}"))?)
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
