//! One core's io_uring and the operations in flight on it.
//!
//! An operation occupies a slot from submission until its last completion. The slot owns everything
//! that the kernel may touch (buffers, names, result structures). Dropping an operation's future
//! therefore only marks the slot as abandoned. The memory stays allocated and the descriptor stays
//! open until the kernel is done with them.
//!
//! A **durable write** is a linked pair of requests in one slot: a write, then a data sync. The
//! kernel runs the sync only if the write was complete, and cancels it after a short or failed
//! write. On Linux 5.17 and later, a successful write posts no completion of its own, so a durable
//! write costs one completion and one wakeup.
//!
//! The kernel links the two requests only if it accepts them together. If it has memory for just
//! the first, the pair is *split*: the write runs without its sync and does not report success. The
//! later sync then proves nothing, so the caller is asked to repeat the write. The kernel may still
//! be reading the first write's buffer, so that buffer is never reused.
//!
//! An operation delayed by [pacing](super::pace) waits in its slot, built but not submitted.
//!
//! All `unsafe` calls into the ring are in this file.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use coracle_wal::AlignedBuf;
use io_uring::squeue::{Entry, Flags};
use io_uring::{IoUring, opcode, types};
use rustix::event::{EventfdFlags, eventfd};

use super::operation::{Entries, OperationKind, Outcome, Payload, Request};
use super::pace::Pace;
use crate::executor;
use crate::executor::{Completions, Found};
use crate::fork::CloseOnFork;

/// Maximum number of operations in flight on one ring. Further operations wait for a slot. A log
/// keeps four writes in flight, recovery reads sixteen blocks ahead, and segments are prefilled
/// concurrently.
pub(super) const OPS_IN_FLIGHT_MAX: usize = 128;
/// Every operation has at most two requests, so the submission queue never overflows.
const SQ_ENTRIES: usize = OPS_IN_FLIGHT_MAX * 2;
const _: () = assert!(SQ_ENTRIES.is_power_of_two());

/// The bit of `user_data` that distinguishes a linked sync from its write.
const LINKED_SYNC: u64 = 1;

enum Slot {
    Vacant,
    Busy(Busy),
    Done(Payload, Outcome),
}

#[derive(Default)]
struct Busy {
    payload: Payload,
    /// Keeps the requests' descriptor open. The kernel resolves the descriptor number when it
    /// starts a request, possibly after the future is dropped, so the number must not be reused
    /// before then.
    _descriptor: Option<Arc<OwnedFd>>,
    /// Number of outstanding completions.
    left: u8,
    result: Option<i32>,
    sync: Option<i32>,
    /// The implied result of a linked write whose success posts no completion, which is its full
    /// length.
    silent_result: Option<i32>,
    waker: Option<Waker>,
    abandoned: bool,
    kind: OperationKind,
    /// The request of an operation that has not started yet.
    held: Option<Entry>,
    /// Whether the kernel accepted the write of a linked pair without its sync.
    split: bool,
}

/// A core's ring; clones share it.
#[derive(Clone)]
pub(super) struct Ring(Rc<RefCell<Inner>>);

struct Inner {
    /// The ring holds the lock of the directory, so a forked child must keep neither its descriptor
    /// nor its mappings.
    uring: CloseOnFork<IoUring>,
    slots: Vec<Slot>,
    generations: Vec<u32>,
    vacant: Vec<u32>,
    /// Number of slots whose operations have not completed, including those not yet submitted.
    busy: usize,
    pace: Pace,
    /// Whether the kernel temporarily refused the last submission, which must be retried.
    unsubmitted: bool,
    /// Mirrors the submission queue: each request's slot, and whether it is a linked sync.
    queued: VecDeque<(u32, bool)>,
    /// Whether the kernel has ever accepted a write on this ring without its linked sync.
    has_split: bool,
    /// For tests: the number of requests that the kernel accepts at the next submission.
    #[cfg(test)]
    taken_most: Option<u32>,
    skips_success: bool,
    waiting_for_room: VecDeque<Waker>,
    /// Wakers of completed operations, to be woken when the ring is no longer borrowed.
    to_wake: Vec<Waker>,
    /// Whether all handles that could start operations have been dropped.
    closed: bool,
    /// Time to busy-poll for completions before the core sleeps.
    spin: Duration,
    /// The eventfd that the kernel signals with each completion.
    _signal: OwnedFd,
}

impl Ring {
    /// Creates a ring for the calling task's core.
    pub(super) fn new(spin: Duration) -> io::Result<Self> {
        let uring = CloseOnFork::new(IoUring::builder().dontfork().build(SQ_ENTRIES as u32)?);
        // The ring signals every completion, even while the core is awake. Signaling could be
        // disabled meanwhile, but the kernel reads that flag without a barrier after publishing a
        // completion, so it could miss that signaling was enabled again.
        let signal = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let fd = signal.as_raw_fd();
        uring.submitter().register_eventfd(fd)?;
        // Each flush occupies a kernel worker, and by default there are only four per CPU. Kernels
        // before 5.15 refuse this, which only makes concurrent flushes slower.
        let _ = uring.submitter().register_iowq_max_workers(&mut [OPS_IN_FLIGHT_MAX as u32, 0]);
        let skips_success = uring.params().is_feature_skip_cqe_on_success();
        let slots = (0..OPS_IN_FLIGHT_MAX).map(|_| Slot::Vacant).collect();
        let ring = Self(Rc::new(RefCell::new(Inner {
            uring,
            slots,
            generations: vec![0; OPS_IN_FLIGHT_MAX],
            vacant: (0..OPS_IN_FLIGHT_MAX as u32).rev().collect(),
            busy: 0,
            pace: Pace::default(),
            unsubmitted: false,
            queued: VecDeque::new(),
            has_split: false,
            #[cfg(test)]
            taken_most: None,
            skips_success,
            waiting_for_room: VecDeque::new(),
            to_wake: Vec::new(),
            closed: false,
            spin,
            _signal: signal,
        })));
        executor::look_for(Box::new(ring.clone()), fd)?;
        Ok(ring)
    }

    /// Lets this ring's kernel workers run on all of `cpus`, even though the core's thread is
    /// pinned, so that a linked flush does not wait for a busy core.
    pub(super) fn spread_workers(&self, cpus: &libc::cpu_set_t) -> io::Result<()> {
        self.0.borrow().uring.submitter().register_iowq_aff(cpus)
    }

    /// Keeps the file `fd` open, along with any lock on it, for as long as the kernel keeps this
    /// ring. That lasts until the ring's last operation completes, even if the process has exited.
    pub(super) fn hold(&self, fd: RawFd) -> io::Result<()> {
        self.0.borrow().uring.submitter().register_files(&[fd])
    }

    /// Runs one operation: waits for a slot, submits it, and waits for its completion.
    pub(super) async fn run(
        &self,
        payload: Payload,
        descriptor: &Arc<OwnedFd>,
        request: Request,
    ) -> (Outcome, Payload) {
        poll_fn(|cx| self.poll_room(cx)).await;
        let fd = descriptor.as_raw_fd();
        let entries = |payload: &mut Payload| request.entries(fd, payload);
        let descriptor = Some(descriptor.clone());
        let index = self.0.borrow_mut().start(payload, descriptor, request.kind(), entries);
        Op { ring: self, index, taken: false }.await
    }

    fn poll_room(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.0.borrow().vacant.is_empty() {
            self.reap();
        }
        let mut inner = self.0.borrow_mut();
        if inner.vacant.is_empty() {
            inner.waiting_for_room.push_back(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Closes a descriptor off the core's thread, because the last close of a deleted file frees
    /// its blocks. Closes it synchronously if the ring is full.
    pub(super) fn close(&self, fd: RawFd) {
        let mut inner = self.0.borrow_mut();
        if inner.vacant.is_empty() {
            drop(inner);
            // SAFETY: the caller transfers ownership of `fd`.
            unsafe { libc::close(fd) };
            return;
        }
        let request = opcode::Close::new(types::Fd(fd)).build().flags(Flags::ASYNC);
        let index =
            inner.start(Payload::None, None, OperationKind::Other, |_| Entries::One(request));
        inner.abandon(index);
    }

    /// Collects completions without a system call, and returns their number.
    pub(super) fn reap(&self) -> usize {
        let count = self.0.borrow_mut().reap();
        if count > 0 {
            self.wake_completed();
        }
        count
    }

    /// Wakes the tasks of completed operations outside any borrow, because a waker may drop a task
    /// and, with it, operations of this ring.
    fn wake_completed(&self) {
        let mut wakers = std::mem::take(&mut self.0.borrow_mut().to_wake);
        for waker in wakers.drain(..) {
            waker.wake();
        }
        let mut inner = self.0.borrow_mut();
        if inner.to_wake.is_empty() {
            inner.to_wake = wakers;
        }
    }

    /// Returns true if no operation is outstanding.
    pub(super) fn is_idle(&self) -> bool {
        self.0.borrow().busy == 0
    }

    /// Marks the ring as closed. No new operations start, and those in flight still complete.
    pub(super) fn close_ring(&self) {
        self.0.borrow_mut().closed = true;
    }
}

impl Completions for Ring {
    fn look(&self) -> Found {
        let refused = {
            let mut inner = self.0.borrow_mut();
            if inner.unsubmitted {
                inner.submit();
            }
            inner.unsubmitted
        };
        if self.reap() > 0 {
            return Found::Some;
        }
        let inner = self.0.borrow();
        match inner.busy {
            _ if refused => Found::Refused,
            0 if inner.closed => Found::Over,
            0 => Found::None { spin: Duration::ZERO },
            _ => Found::None { spin: inner.spin },
        }
    }
}

impl Inner {
    /// Fills a vacant slot and submits its requests. The caller must ensure that a slot is vacant.
    fn start(
        &mut self,
        payload: Payload,
        descriptor: Option<Arc<OwnedFd>>,
        kind: OperationKind,
        build: impl FnOnce(&mut Payload) -> Entries,
    ) -> u32 {
        let index = self.vacant.pop().expect("the caller waited for room");
        let at = index as usize;
        let busy = Busy { payload, _descriptor: descriptor, left: 1, kind, ..Busy::default() };
        self.slots[at] = Slot::Busy(busy);
        let begins = self.pace.begin(index, kind, Instant::now());
        let Slot::Busy(busy) = &mut self.slots[at] else {
            unreachable!("the slot was just filled")
        };
        let user_data = u64::from(self.generations[at]) << 32 | u64::from(index) << 1;
        let requests = match build(&mut busy.payload) {
            Entries::One(request) if !begins => {
                busy.held = Some(request.user_data(user_data));
                self.busy += 1;
                return index;
            }
            requests => requests,
        };
        let mut queue = self.uring.submission();
        // SAFETY: the slot owns the descriptor and all memory that the requests point to, at a
        // stable heap address, until their last completion. The queue has room, because it has two
        // entries per slot and each slot uses them once.
        let pushed = unsafe {
            match requests {
                Entries::One(request) => {
                    self.queued.push_back((index, false));
                    queue.push(&request.user_data(user_data))
                }
                Entries::WriteThenSync { write, sync, len } => {
                    self.queued.extend([(index, false), (index, true)]);
                    let mut flags = Flags::IO_LINK;
                    if self.skips_success {
                        flags |= Flags::SKIP_SUCCESS;
                        busy.silent_result = Some(len);
                    } else {
                        busy.left = 2;
                    }
                    queue.push_multiple(&[
                        write.flags(flags).user_data(user_data),
                        sync.user_data(user_data | LINKED_SYNC),
                    ])
                }
            }
        };
        pushed.expect("the submission queue has two entries per slot");
        drop(queue);
        self.busy += 1;
        self.submit();
        index
    }

    /// Starts as many waiting operations as pacing allows.
    fn begin_held(&mut self, now: Instant) {
        let mut begun = false;
        while let Some(index) = self.pace.next(now) {
            let Slot::Busy(busy) = &mut self.slots[index as usize] else {
                unreachable!("an operation that waits keeps its slot")
            };
            let request = busy.held.take().expect("a waiting operation keeps its request");
            // SAFETY: as in `start`, the slot has owned all memory that the request points to since
            // it was built.
            let pushed = unsafe { self.uring.submission().push(&request) };
            self.queued.push_back((index, false));
            pushed.expect("the submission queue has two entries per slot");
            begun = true;
        }
        if begun {
            self.submit();
        }
    }

    /// Submits the queued requests. If the kernel cannot accept them now, the next poll retries.
    fn submit(&mut self) {
        self.unsubmitted = loop {
            #[cfg(test)]
            let submitted = match self.taken_most.take() {
                // SAFETY: submits fewer requests than the queue holds, all of them built by
                // `start`.
                Some(most) => unsafe { self.uring.submitter().enter::<()>(most, 0, 0, None) },
                None => self.uring.submit(),
            };
            #[cfg(not(test))]
            let submitted = self.uring.submit();
            match submitted {
                Ok(_) => break self.note_submitted(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    tracing::debug!(%error, "the kernel is temporarily not accepting requests");
                    break true;
                }
            }
        };
    }

    /// Checks which requests the kernel left in the queue, and returns true if any remain.
    fn note_submitted(&mut self) -> bool {
        let left = self.uring.submission().len();
        let taken = self.queued.len() - left;
        self.queued.drain(..taken);
        if let Some((index, true)) = self.queued.front()
            && let Slot::Busy(busy) = &mut self.slots[*index as usize]
        {
            coracle_wal::log_warn!(
                "the kernel has no memory for the flush after a write: retrying the write"
            );
            (busy.split, self.has_split) = (true, true);
        }
        left > 0
    }

    fn reap(&mut self) -> usize {
        let count = self.collect();
        if count > 0 && self.pace.has_line() {
            self.begin_held(Instant::now());
        }
        count
    }

    fn collect(&mut self) -> usize {
        let mut count = 0;
        let mut now = None;
        let mut completions = self.uring.completion();
        loop {
            completions.sync();
            let before = count;
            for completion in completions.by_ref() {
                count += 1;
                let user_data = completion.user_data();
                let index = (user_data as u32 >> 1) as usize;
                let generation = (user_data >> 32) as u32;
                let known = self.generations.get(index).is_some_and(|at| *at == generation);
                let Some(Slot::Busy(busy)) = self.slots.get_mut(index).filter(|_| known) else {
                    // If the kernel accepted a write without its linked sync, the write may fail
                    // after the sync has completed and freed the slot.
                    debug_assert!(self.has_split, "a completion matches no operation");
                    continue;
                };
                if !busy.accept(user_data & LINKED_SYNC != 0, completion.result()) {
                    continue;
                }
                self.busy -= 1;
                if busy.kind != OperationKind::Other {
                    self.pace.end(busy.kind, *now.get_or_insert_with(Instant::now));
                }
                let done = std::mem::replace(&mut self.slots[index], Slot::Vacant);
                let Slot::Busy(busy) = done else { unreachable!("matched above") };
                let mut busy = busy.part_from_write();
                let outcome = busy.outcome();
                // SAFETY: this was the operation's last completion.
                unsafe { busy.payload.adopt(busy.kind, outcome.result) };
                if busy.abandoned {
                    release(&mut self.generations, &mut self.vacant, index);
                    self.to_wake.extend(self.waiting_for_room.drain(..));
                } else {
                    self.to_wake.extend(busy.waker);
                    self.slots[index] = Slot::Done(busy.payload, outcome);
                }
            }
            if count == before {
                return count;
            }
        }
    }

    /// Frees the slot of a completed operation, or marks a pending one to be freed when it
    /// completes.
    fn abandon(&mut self, index: u32) {
        let at = index as usize;
        match &mut self.slots[at] {
            Slot::Busy(busy) => {
                busy.abandoned = true;
                busy.waker = None;
            }
            Slot::Done(..) => {
                self.slots[at] = Slot::Vacant;
                release(&mut self.generations, &mut self.vacant, at);
                self.to_wake.extend(self.waiting_for_room.drain(..));
            }
            Slot::Vacant => {}
        }
    }
}

fn release(generations: &mut [u32], vacant: &mut Vec<u32>, index: usize) {
    generations[index] = generations[index].wrapping_add(1);
    vacant.push(index as u32);
}

impl Busy {
    /// Records one completion. Returns true if it was the last.
    fn accept(&mut self, is_sync: bool, result: i32) -> bool {
        if is_sync {
            self.sync = Some(result);
        } else {
            self.result = Some(result);
            if self.split && self.silent_result.is_some() {
                return false; // the write failed; the sync still posts a completion
            }
        }
        self.left -= 1;
        self.left == 0
    }

    /// Finishes a write that the kernel accepted without its linked sync, once the sync has
    /// completed. The write may still be in progress, so it keeps its buffer and the caller gets a
    /// copy.
    fn part_from_write(mut self) -> Self {
        let is_silent = self.split && self.result.is_none();
        if is_silent && let Payload::Buf(buf) = &mut self.payload {
            let mut copy = AlignedBuf::arbitrary(buf.len());
            copy.copy_from_slice(buf);
            std::mem::forget(std::mem::replace(buf, copy));
        }
        if self.split && self.result.is_none_or(|result| result >= 0) {
            (self.result, self.sync) = (Some(-libc::EAGAIN), None);
        }
        self
    }

    fn outcome(&self) -> Outcome {
        let result = self.result.or(self.silent_result).unwrap_or(-libc::EIO);
        Outcome { result, sync: self.sync }
    }
}

impl Drop for Inner {
    /// Waits until the kernel is done with the slots' memory before freeing it.
    fn drop(&mut self) {
        while self.busy > 0 {
            if let Err(error) = self.uring.submit_and_wait(1)
                && error.kind() != io::ErrorKind::Interrupted
                && error.raw_os_error() != Some(libc::EBUSY)
                && error.raw_os_error() != Some(libc::EAGAIN)
            {
                coracle_wal::log_error!(%error, "abandoning in-flight requests and leaking their memory");
                std::mem::forget(std::mem::take(&mut self.slots));
                return;
            }
            self.reap();
        }
    }
}

/// The future of a submitted operation.
struct Op<'a> {
    ring: &'a Ring,
    index: u32,
    taken: bool,
}

impl Op<'_> {
    fn take(&mut self) -> Option<(Outcome, Payload)> {
        let mut inner = self.ring.0.borrow_mut();
        let at = self.index as usize;
        if !matches!(inner.slots[at], Slot::Done(..)) {
            return None;
        }
        let Slot::Done(payload, outcome) = std::mem::replace(&mut inner.slots[at], Slot::Vacant)
        else {
            unreachable!("matched above")
        };
        let Inner { generations, vacant, .. } = &mut *inner;
        release(generations, vacant, at);
        let room: Vec<Waker> = inner.waiting_for_room.drain(..).collect();
        drop(inner);
        room.into_iter().for_each(Waker::wake);
        self.taken = true;
        Some((outcome, payload))
    }
}

impl Future for Op<'_> {
    type Output = (Outcome, Payload);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.ring.reap();
        if let Some(done) = self.take() {
            return Poll::Ready(done);
        }
        let mut inner = self.ring.0.borrow_mut();
        let old = match &mut inner.slots[self.index as usize] {
            Slot::Busy(busy) if !busy.waker.as_ref().is_some_and(|w| w.will_wake(cx.waker())) => {
                busy.waker.replace(cx.waker().clone())
            }
            _ => None,
        };
        drop(inner);
        drop(old);
        Poll::Pending
    }
}

impl Drop for Op<'_> {
    fn drop(&mut self) {
        if !self.taken {
            self.ring.0.borrow_mut().abandon(self.index);
            self.ring.wake_completed();
        }
    }
}

#[cfg(test)]
impl Ring {
    /// Limits the number of requests that the kernel accepts at the next submission, to simulate a
    /// lack of memory.
    pub(super) fn take_at_most(&self, requests: u32) {
        self.0.borrow_mut().taken_most = Some(requests);
    }
}
