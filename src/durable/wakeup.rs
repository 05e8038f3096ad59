//! [`Wakeup`]: wakes one of the idle threads of a core.
//!
//! A channel would do, but its receivers yield several times before they sleep. On a busy machine,
//! that takes more context switches than the jobs themselves.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::{self, Thread};

use crate::limits::WORKERS_MAX;

/// Holds at most one wake-up, until a thread takes it.
#[derive(Default)]
pub(super) struct Wakeup {
    is_pending: AtomicBool,
    sleepers: [Sleeper; WORKERS_MAX],
    joined: AtomicUsize,
}

#[derive(Default)]
pub(super) struct Sleeper {
    thread: OnceLock<Thread>,
    /// While this is true, the thread will look for a wake-up before it runs another job.
    is_asleep: AtomicBool,
}

impl Wakeup {
    /// Registers the calling thread. At most [`WORKERS_MAX`] threads may do so.
    pub fn join(&self) -> &Sleeper {
        let sleeper = &self.sleepers[self.joined.fetch_add(1, SeqCst)];
        sleeper.thread.get_or_init(thread::current);
        sleeper
    }

    /// Prefers the first threads, whose memory is likely to be in the processor's cache.
    pub fn send(&self) {
        if !self.is_pending.swap(true, SeqCst)
            && let Some(sleeper) = self.sleepers.iter().find(|it| it.is_asleep.load(SeqCst))
            && let Some(thread) = sleeper.thread.get()
        {
            thread.unpark();
        }
    }

    /// Sleeps until the calling thread, which has joined as `own`, takes a wake-up.
    pub fn take(&self, own: &Sleeper) {
        while !self.is_pending.swap(false, SeqCst) {
            own.is_asleep.store(true, SeqCst);
            if !self.is_pending.load(SeqCst) {
                thread::park();
            }
            own.is_asleep.store(false, SeqCst);
        }
    }
}
