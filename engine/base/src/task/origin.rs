//! [`Origin`]: detects values that were inherited through `fork`.
//!
//! A forked process has a copy of the parent's memory but none of its other threads, so nothing
//! answers a request to an inherited node or client. The root package reports each fork with
//! [`note_fork`]; a check is one relaxed load.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;

use futures_channel::oneshot;

/// The number of forks between the first process and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Marks every existing [`Origin`] as inherited. Call it in the child of a `fork`; it is
/// async-signal-safe.
pub fn note_fork() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// The process that created a value.
#[derive(Clone, Copy, Debug)]
pub struct Origin(u32);

impl Origin {
    /// Returns the origin of values that are created now.
    #[inline]
    #[must_use]
    pub fn current() -> Self {
        Self(FORKS.load(Ordering::Relaxed))
    }

    /// Returns true if the value was created by an ancestor of this process.
    #[inline]
    #[must_use]
    pub fn is_inherited(self) -> bool {
        self.0 != Self::current().0
    }

    /// Waits for `answer`. Returns `None` if its sender was dropped or belongs to a thread of the
    /// parent process.
    pub async fn receive<T>(self, mut answer: oneshot::Receiver<T>) -> Option<T> {
        poll_fn(|cx| match Pin::new(&mut answer).poll(cx) {
            Poll::Pending if self.is_inherited() => Poll::Ready(None),
            polled => polled.map(Result::ok),
        })
        .await
    }
}

/// Returns the message of the `ShuttingDown` errors. A node that was inherited through `fork`
/// returns these errors too.
pub fn shutting_down() -> &'static str {
    match FORKS.load(Ordering::Relaxed) {
        0 => "the node is shutting down",
        _ => {
            "the node is shutting down, or belongs to the parent process: start nodes only after forking"
        }
    }
}
