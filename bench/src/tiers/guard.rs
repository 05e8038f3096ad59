//! Signal handling that lets the program clean up after Ctrl-C. No child process outlives the
//! program.
//!
//! SIGINT, SIGTERM and SIGHUP are blocked in all threads. A dedicated thread receives them and sets
//! a flag that every wait checks, so the program unwinds normally, stops its processes and removes
//! its directory. A second signal exits immediately, and the child processes die with the program
//! ([`coracle_process`]).

#![allow(unsafe_code, reason = "the signal mask")]

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::TiersError;

/// Signals within this interval count as one.
const SAME_WISH: Duration = Duration::from_secs(1);
/// Longest sleep between checks of the stop flag.
const STEP: Duration = Duration::from_millis(20);

/// Whether the program has been asked to stop. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct StopSignal(Arc<AtomicBool>);

impl StopSignal {
    /// Blocks the signals in this thread and in all threads that it spawns later, and starts the
    /// signal thread.
    ///
    /// # Errors
    /// Returns any operating system error.
    pub fn watch() -> io::Result<Self> {
        let signals = block()?;
        let stop = Self::default();
        let flag = stop.clone();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            let mut first = None;
            while wait_for(&signals).is_ok() {
                // Some programs send a signal to both the process and its process group. Count the
                // two signals as one request to stop.
                if first.get_or_insert_with(Instant::now).elapsed() > SAME_WISH {
                    eprintln!(
                        "coracle-bench: exiting immediately; the scratch directory is not removed"
                    );
                    std::process::exit(130);
                }
                if !flag.0.swap(true, Ordering::SeqCst) {
                    eprintln!("coracle-bench: stopping; interrupt again to exit immediately");
                }
            }
        })?;
        Ok(stop)
    }

    /// Fails if the program has been asked to stop.
    ///
    /// # Errors
    /// [`TiersError::Interrupted`].
    pub fn check(&self) -> Result<(), TiersError> {
        if self.0.load(Ordering::SeqCst) { Err(TiersError::Interrupted) } else { Ok(()) }
    }

    /// Sleeps for `time`, or until the program is asked to stop.
    ///
    /// # Errors
    /// [`TiersError::Interrupted`].
    pub fn sleep(&self, time: Duration) -> Result<(), TiersError> {
        let end = Instant::now() + time;
        loop {
            self.check()?;
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(STEP));
        }
    }
}

/// Blocks the signals, so that [`wait_for`] gets them.
fn block() -> io::Result<libc::sigset_t> {
    // SAFETY: `set` is initialised by sigemptyset before it is read; the other arguments are valid
    // signals and pointers.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
            libc::sigaddset(&raw mut set, signal);
        }
        match libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) {
            0 => Ok(set),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }
}

fn wait_for(set: &libc::sigset_t) -> io::Result<libc::c_int> {
    let mut signal = 0;
    // SAFETY: the set is initialised, `signal` is a valid place for the result.
    match unsafe { libc::sigwait(set, &raw mut signal) } {
        0 => Ok(signal),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}
