//! Handles SIGTERM and SIGINT.
//!
//! | signal arrives | effect |
//! |---|---|
//! | before any core serves | exit immediately, rather than wait for a long log to be read |
//! | once a core serves | finish starting, then drain and stop |
//! | again during shutdown | exit immediately, rather than wait for an unresponsive disk |
//!
//! Exiting immediately is equivalent to a crash: no acknowledged write is lost.

use std::io;
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};

use super::log;

/// A request to stop the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// The signal asked the process to exit.
    End(Signal),
    /// The process needs to restart itself.
    Restart,
}

/// Receives the signals that stop the process.
pub struct StopSignals {
    requests: mpsc::Receiver<Request>,
    own: mpsc::Sender<Request>,
    /// Set once the first signal should trigger a graceful stop instead of an immediate exit.
    awaited: Arc<AtomicBool>,
}

impl StopSignals {
    /// Watches for the signals on a dedicated thread. No thread may be started before [`block`] is
    /// called.
    ///
    /// # Errors
    /// Returns the OS error if blocking the signals or spawning the thread fails.
    pub fn watch() -> io::Result<Self> {
        let set = block()?;
        let awaited = Arc::new(AtomicBool::new(false));
        let (own, requests) = mpsc::channel();
        let sender = own.clone();
        let is_awaited = awaited.clone();
        thread::Builder::new().name("signals".to_owned()).spawn(move || {
            let mut asked = false;
            while let Ok(signal) = set.wait() {
                if asked || !is_awaited.load(Ordering::SeqCst) {
                    tracing::warn!("{signal}: exiting immediately");
                    log::flush();
                    process::exit(128 + signal as i32); // as a shell reports it
                }
                asked = sender.send(Request::End(signal)).is_ok();
            }
        })?;
        Ok(Self { requests, own, awaited })
    }

    /// Returns a function to call before the node serves. The next signal after that call is
    /// delivered to [`StopSignals::wait`].
    pub fn on_serving(&self) -> impl Fn() + Send + Sync + 'static {
        let awaited = self.awaited.clone();
        move || awaited.store(true, Ordering::SeqCst)
    }

    /// Waits for a stop signal or an internal request.
    ///
    /// # Errors
    /// Fails if signals can no longer be received.
    pub fn wait(&self) -> io::Result<Request> {
        self.requests.recv().map_err(io::Error::other)
    }

    /// Waits up to `pause` for a stop signal and returns it.
    pub fn wait_for_end(&self, pause: Duration) -> Option<Signal> {
        match self.requests.recv_timeout(pause) {
            Ok(Request::End(signal)) => Some(signal),
            _ => None,
        }
    }

    /// Returns a sender for internal requests.
    pub fn requester(&self) -> mpsc::Sender<Request> {
        self.own.clone()
    }
}

/// Blocks the signals in this thread and the threads it spawns later. Only the thread that waits for
/// them receives them, so they interrupt no system call of a core.
pub fn block() -> io::Result<SigSet> {
    let set = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    set.thread_block()?;
    Ok(set)
}
