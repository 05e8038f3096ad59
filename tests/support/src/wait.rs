//! Waiting for a condition with a timeout.

use std::time::{Duration, Instant};

/// A timeout for things that should take a second or two. Generous, because the machine may be slow
/// and busy.
pub const SOON: Duration = Duration::from_secs(30);

/// Sleeps between two attempts. The pause grows with the time since `start`, so that a short wait
/// ends promptly and a long one costs little.
pub(crate) fn back_off(start: Instant) {
    let pause = start.elapsed() / 2;
    std::thread::sleep(pause.clamp(Duration::from_millis(10), Duration::from_millis(100)));
}

/// Polls `look` until it succeeds. Panics with `what` and the last error once `bound` has elapsed.
#[track_caller]
pub fn until<T>(what: &str, bound: Duration, mut look: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(reason) => pause_or_give_up(what, start, bound, &reason),
        }
    }
}

#[track_caller]
fn pause_or_give_up(what: &str, start: Instant, bound: Duration, reason: &str) {
    assert!(start.elapsed() <= bound, "waited {bound:?} for: {what}; last: {reason}");
    back_off(start);
}

/// Reads a number from the environment variable `name`, for adjusting the length of runs.
pub fn from_env(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}
