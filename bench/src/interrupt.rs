//! Lets a run end early after Ctrl-C, report its results so far, and clean up.
//!
//! SIGINT, SIGTERM and SIGHUP are blocked in all threads. A dedicated thread receives them and sets
//! a flag that every wait checks, so the program returns normally, stops its processes and removes
//! its directory. A second signal exits immediately, and the child processes die with the program
//! ([`coracle_process`]).

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use thiserror::Error;

/// The exit code of an interrupted run, which shells also use for SIGINT.
pub const EXIT_CODE: u8 = 130;

/// Signals within this interval count as one.
const DUPLICATE_INTERVAL: Duration = Duration::from_secs(1);
/// Longest sleep between checks of the flag.
const STEP: Duration = Duration::from_millis(20);

static REQUESTED: AtomicBool = AtomicBool::new(false);

/// The user asked the program to stop.
#[derive(Debug, Error)]
#[error("interrupted")]
pub struct Interrupted;

/// Blocks the signals in this thread and in all threads that it spawns later, and starts the signal
/// thread. Call this once, before starting other threads.
pub fn watch() -> io::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]);
    signals.thread_block()?;
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut first = None;
        while signals.wait().is_ok() {
            // Some programs send a signal to both the process and its process group.
            if first.get_or_insert_with(Instant::now).elapsed() > DUPLICATE_INTERVAL {
                eprintln!("exiting immediately; temporary data is not removed");
                std::process::exit(EXIT_CODE.into());
            }
            if !REQUESTED.swap(true, Ordering::Relaxed) {
                eprintln!("stopping; interrupt again to exit immediately");
            }
        }
    })?;
    Ok(())
}

/// Returns true if the program has been asked to stop.
pub fn is_requested() -> bool {
    REQUESTED.load(Ordering::Relaxed)
}

/// Fails if the program has been asked to stop.
pub fn check() -> Result<(), Interrupted> {
    if is_requested() { Err(Interrupted) } else { Ok(()) }
}

/// Like [`check`], with an I/O error.
pub fn check_interrupt() -> io::Result<()> {
    check().map_err(io::Error::other)
}

/// Runs `work`, and cancels it at its next wake-up after an interrupt. Needs no timer, which would
/// disturb the measurement of an idle core.
pub async fn interruptible<T, E: From<io::Error>>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let mut work = pin!(work);
    poll_fn(|cx| match check_interrupt() {
        Ok(()) => work.as_mut().poll(cx),
        Err(error) => Poll::Ready(Err(error.into())),
    })
    .await
}

/// Sleeps for `time`. Fails early if the program is asked to stop.
pub fn sleep(time: Duration) -> Result<(), Interrupted> {
    let end = Instant::now() + time;
    loop {
        check()?;
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        std::thread::sleep(left.min(STEP));
    }
}
