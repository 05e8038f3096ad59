//! How other threads wake the tasks of a core.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering, fence};

use async_task::Runnable;
use coracle_engine::origin::Origin;
use crossbeam_queue::SegQueue;
use rustix::event::{EventfdFlags, eventfd};

use super::Poller;

/// The part of a core that other threads reach.
pub(super) struct Shared {
    /// Each task is in it once at most.
    woken: SegQueue<Runnable>,
    /// The core sleeps, or is about to.
    sleeps: AtomicBool,
    wakeup: OwnedFd,
    origin: Origin,
}

impl Shared {
    /// Must live as long as the core looks at `poller`.
    pub(super) fn new(poller: &Poller) -> io::Result<Self> {
        let wakeup = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        poller.watch_signal(wakeup.as_raw_fd())?;
        Ok(Self {
            woken: SegQueue::new(),
            sleeps: AtomicBool::new(false),
            wakeup,
            origin: Origin::current(),
        })
    }

    /// Another thread has woken a task.
    pub(super) fn push(&self, next: Runnable) {
        if self.origin.is_inherited() {
            // The core's thread exists only in the parent process, and only that thread may drop the task.
            return std::mem::forget(next);
        }
        self.woken.push(next);
        // This thread sees that the core sleeps, or the core sees the task: both write before they read.
        fence(Ordering::SeqCst);
        if self.sleeps.swap(false, Ordering::SeqCst)
            && let Err(error) = rustix::io::write(&self.wakeup, &1_u64.to_ne_bytes())
        {
            tracing::error!(%error, "cannot wake a core");
        }
    }

    /// A task that another thread has woken.
    pub(super) fn pop(&self) -> Option<Runnable> {
        self.woken.pop()
    }

    /// Whether the core may sleep now. From here on it is woken.
    pub(super) fn may_sleep(&self) -> bool {
        self.sleeps.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        self.woken.is_empty()
    }

    /// The core is awake.
    pub(super) fn woke(&self) {
        self.sleeps.store(false, Ordering::SeqCst);
    }
}
