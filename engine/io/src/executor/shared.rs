//! Cross-thread wakeups for a core's tasks.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering, fence};

use async_task::Runnable;
use coracle_base::task::origin::Origin;
use crossbeam_queue::SegQueue;
use rustix::event::{EventfdFlags, eventfd};

use super::Poller;

/// The part of a core that is shared with other threads.
pub(super) struct Shared {
    /// Tasks woken by other threads. Each appears at most once.
    woken: SegQueue<Runnable>,
    /// Whether the core is sleeping or about to sleep.
    sleeps: AtomicBool,
    wakeup: OwnedFd,
    origin: Origin,
}

impl Shared {
    /// Creates the shared state, which must live as long as the core polls `poller`.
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

    /// Queues a task woken by another thread, and wakes the core if it is sleeping.
    pub(super) fn push(&self, next: Runnable) {
        if self.origin.is_inherited() {
            // The core's thread exists only in the parent process, and only that thread may drop
            // the task.
            return std::mem::forget(next);
        }
        self.woken.push(next);
        // Both threads write before they read, so either this thread sees that the core is
        // sleeping, or the core sees the task.
        fence(Ordering::SeqCst);
        if self.sleeps.swap(false, Ordering::SeqCst)
            && let Err(error) = rustix::io::write(&self.wakeup, &1_u64.to_ne_bytes())
        {
            coracle_wal::log_error!(%error, "cannot wake a core");
        }
    }

    /// Takes the next task woken by another thread.
    pub(super) fn pop(&self) -> Option<Runnable> {
        self.woken.pop()
    }

    /// Marks the core as sleeping, so that other threads wake it from now on. Returns true if no
    /// task is queued.
    pub(super) fn may_sleep(&self) -> bool {
        self.sleeps.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        self.woken.is_empty()
    }

    /// Marks the core as awake.
    pub(super) fn woke(&self) {
        self.sleeps.store(false, Ordering::SeqCst);
    }
}
