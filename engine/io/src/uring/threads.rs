//! Thread-based file operations for hosts where io_uring is denied. They are equally safe but
//! slower.
//!
//! An operation keeps its descriptor and memory alive until it completes, even if its future is
//! dropped. There is no [pacing](super::pace), so the threads compete freely for the disk.

use std::future::poll_fn;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::task::{Poll, Waker};

use crossbeam_queue::SegQueue;
use futures_channel::oneshot;

use super::operation::{Outcome, Payload, Request};

/// Maximum number of concurrent operations per disk. Each occupies a thread.
const OPERATIONS_MAX: usize = 32;

/// The thread-based backend of one disk. Clones share the same state.
#[derive(Clone)]
pub(super) struct Threads {
    in_flight: Arc<AtomicUsize>,
    waiting_for_room: Arc<SegQueue<Waker>>,
    /// The directory lock, held until the last operation completes.
    lock: Arc<OwnedFd>,
}

impl Threads {
    pub(super) fn new(lock: Arc<OwnedFd>) -> Self {
        Self { in_flight: Arc::default(), waiting_for_room: Arc::default(), lock }
    }

    /// Runs one operation.
    pub(super) async fn run(
        &self,
        mut payload: Payload,
        descriptor: &Arc<OwnedFd>,
        request: Request,
    ) -> (Outcome, Payload) {
        let has_room = || self.in_flight.load(Ordering::SeqCst) < OPERATIONS_MAX;
        poll_fn(|cx| {
            if has_room() {
                return Poll::Ready(());
            }
            self.waiting_for_room.push(cx.waker().clone());
            // Check again, because an operation that has just finished may not have seen the waker.
            fence(Ordering::SeqCst);
            if has_room() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        let (descriptor, lock) = (descriptor.clone(), self.lock.clone());
        let (in_flight, waiting) = (self.in_flight.clone(), self.waiting_for_room.clone());
        let (sender, receiver) = oneshot::channel();
        let carry_out = move || {
            let outcome = request.carry_out(descriptor.as_raw_fd(), &mut payload);
            // SAFETY: the request has just returned this result.
            unsafe { payload.adopt(request.kind(), outcome.result) };
            drop((descriptor, lock));
            in_flight.fetch_sub(1, Ordering::SeqCst);
            fence(Ordering::SeqCst);
            std::iter::from_fn(|| waiting.pop()).for_each(Waker::wake);
            drop(sender.send((outcome, payload)));
        };
        crate::executor::spawn_blocking(carry_out);
        receiver.await.expect("a thread replies before it exits")
    }

    /// Returns true if no operation is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.load(Ordering::SeqCst) == 0
    }
}
