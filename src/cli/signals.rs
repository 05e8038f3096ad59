//! SIGTERM and SIGINT ask the process to stop.
//!
//! | when | what happens |
//! |---|---|
//! | while the node starts | the process ends at once: reading a long log is not to be waited for |
//! | while it runs | it drains and stops |
//! | again while it stops | the process ends at once: a disk that does not answer is not, either |
//!
//! Ending at once is like a crash: nothing that was acknowledged is lost.

#![allow(unsafe_code, reason = "the signal mask")]

use std::io;
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::log;

/// Why a process should stop what it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Somebody wants it to end, by the signal of this name.
    End(&'static str),
    /// The process itself wants to begin anew.
    Restart,
}

/// Receives the signals that stop the process.
pub struct StopSignals {
    requests: mpsc::Receiver<Request>,
    own: mpsc::Sender<Request>,
    /// Set when somebody waits for the first signal.
    awaited: Arc<AtomicBool>,
}

impl StopSignals {
    /// Watches for the signals on a thread of its own. No thread may have been started before [`block`].
    ///
    /// # Errors
    /// What the system said.
    pub fn watch() -> io::Result<Self> {
        let set = block()?;
        let awaited = Arc::new(AtomicBool::new(false));
        let (own, requests) = mpsc::channel();
        let sender = own.clone();
        let is_awaited = awaited.clone();
        thread::Builder::new().name("signals".to_owned()).spawn(move || {
            let mut asked = false;
            while let Ok(signal) = wait_for(&set) {
                if asked || !is_awaited.load(Ordering::SeqCst) {
                    tracing::warn!("{}: ending at once", name_of(signal));
                    log::flush();
                    process::exit(128 + signal); // as a shell reports it
                }
                asked = sender.send(Request::End(name_of(signal))).is_ok();
            }
        })?;
        Ok(Self { requests, own, awaited })
    }

    /// The start is over: the next signal is kept for [`StopSignals::wait`].
    pub fn drain_from_now_on(&self) {
        self.awaited.store(true, Ordering::SeqCst);
    }

    /// Waits for one of the signals, or for a request of the process itself.
    ///
    /// # Errors
    /// Signals cannot be watched for.
    pub fn wait(&self) -> io::Result<Request> {
        self.drain_from_now_on();
        self.requests.recv().map_err(io::Error::other)
    }

    /// Whether one of the signals comes within `pause`; gives its name.
    pub fn wait_for_end(&self, pause: Duration) -> Option<&'static str> {
        match self.requests.recv_timeout(pause) {
            Ok(Request::End(signal)) => Some(signal),
            _ => None,
        }
    }

    /// For requests of the process itself.
    pub fn requester(&self) -> mpsc::Sender<Request> {
        self.own.clone()
    }
}

fn name_of(signal: libc::c_int) -> &'static str {
    if signal == libc::SIGINT { "SIGINT" } else { "SIGTERM" }
}

/// Takes the signals away from this thread and all that it starts later, so that [`wait_for`] gets them.
pub fn block() -> io::Result<libc::sigset_t> {
    // SAFETY: `set` is initialised by sigemptyset before it is read; the other arguments are valid
    // signals and pointers.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGTERM);
        libc::sigaddset(&mut set, libc::SIGINT);
        match libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()) {
            0 => Ok(set),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }
}

fn wait_for(set: &libc::sigset_t) -> io::Result<libc::c_int> {
    let mut signal = 0;
    // SAFETY: the set is initialised, `signal` is a valid place for the result.
    match unsafe { libc::sigwait(set, &mut signal) } {
        0 => Ok(signal),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}
