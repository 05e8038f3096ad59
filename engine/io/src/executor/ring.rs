//! Socket I/O through io_uring. Multishot receives take buffers from a pool. Sends are submitted
//! together once per turn, by the same system call in which the core sleeps.
//!
//! The [poller](super::Poller) accepts and opens connections. It also handles their I/O if the
//! kernel is too old or the environment selects epoll; `docs/performance.md` compares the two.
//!
//! Streams that are not being read hold a few buffers each and can exhaust the pool. A stream that
//! is being read then receives into a private buffer, so it never waits for other streams.

#![allow(unsafe_code, reason = "the kernel reads and writes memory that streams and the pool own")]

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::net::TcpStream;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use coracle_wal::AlignedBuf;
use io_uring::squeue::Entry;
use io_uring::types::{BufRingEntry, CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode};
use memmap2::MmapMut;

use crate::fork::CloseOnFork;

/// Size of the submission queue. More requests in one turn take an extra system call.
const ENTRIES: u32 = 1024;
/// Number of buffers in the pool. The kernel requires a power of two.
const BUFFERS: u16 = 512;
/// Size of each buffer. Deliberately not a power of two: most requests fill only a buffer's first
/// cache lines, which would all map to a few cache sets.
const BUFFER_BYTES: usize = (8 << 10) - 192;
/// The ID under which the buffer pool is registered with io_uring.
const GROUP: u16 = 0;
/// Number of unread buffers at which a stream stops receiving.
const HELD_MAX: usize = 8;
/// The kernel's limit on the number of slices in one gather write.
const GATHER_MAX: usize = 1024;

/// The kind of request, stored in the low bits of `user_data`. The remaining bits are the stream's
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Receive,
    Send,
    Cancel,
    /// The epoll instance has events.
    Poller,
    /// A descriptor that only wakes the core is readable.
    Signal,
    /// A receive into a buffer outside the pool.
    ReceiveOwn,
}

const OPS: u64 = 8;

impl Op {
    fn of(self, at: usize) -> u64 {
        at as u64 * OPS + self as u64
    }

    fn from(user_data: u64) -> (Self, usize) {
        let op = match user_data % OPS {
            0 => Self::Receive,
            1 => Self::Send,
            2 => Self::Cancel,
            3 => Self::Poller,
            4 => Self::Signal,
            _ => Self::ReceiveOwn,
        };
        (op, (user_data / OPS) as usize)
    }
}

/// The buffers that the kernel receives into.
struct Pool {
    /// The ring of buffers available to the kernel. It must be page-aligned, and pages are 16 or 64
    /// KiB on some systems.
    offered: MmapMut,
    data: AlignedBuf,
    tail: u16,
}

impl Pool {
    fn new() -> io::Result<Self> {
        let offered = MmapMut::map_anon(usize::from(BUFFERS) * size_of::<BufRingEntry>())?;
        let data = AlignedBuf::zeroed(usize::from(BUFFERS) * BUFFER_BYTES);
        let mut pool = Self { offered, data, tail: 0 };
        (0..BUFFERS).for_each(|buffer| pool.offer(buffer));
        Ok(pool)
    }

    /// Makes a buffer available to the kernel.
    fn offer(&mut self, buffer: u16) {
        let first = self.offered.as_mut_ptr().cast::<BufRingEntry>();
        let data = self.data[usize::from(buffer) * BUFFER_BYTES..].as_mut_ptr();
        // SAFETY: the ring has `BUFFERS` entries, and the kernel reads none of them beyond the
        // tail, which is published after the entry is written. The tail is stored in a reserved
        // field of the first entry, which the setters do not touch.
        unsafe {
            let entry = &mut *first.add(usize::from(self.tail % BUFFERS));
            entry.set_addr(data as u64);
            entry.set_len(BUFFER_BYTES as u32);
            entry.set_bid(buffer);
            self.tail = self.tail.wrapping_add(1);
            let tail = BufRingEntry::tail(first).cast::<AtomicU16>();
            (*tail).store(self.tail, Ordering::Release);
        }
    }
}

/// A range of a buffer that has been received but not yet read.
struct Chunk {
    buffer: Buffer,
    from: usize,
    to: usize,
}

enum Buffer {
    Pool(u16),
    Own(AlignedBuf),
}

/// A pending or completed receive into a buffer outside the pool.
struct OwnReceive {
    buf: AlignedBuf,
    /// Whether the buffer is returned to the caller along with the result.
    is_wanted: bool,
    result: Option<i32>,
}

/// A gather write in progress. The kernel may read any of its memory until it completes.
struct Sending {
    parts: VecDeque<Bytes>,
    slices: Vec<libc::iovec>,
    head: Box<libc::msghdr>,
    is_under_way: bool,
    result: Option<i32>,
    waker: Option<Waker>,
}

/// The ring's state for one stream. It is kept until the kernel has completed all of the stream's
/// requests.
struct State {
    /// Keeps `fd` open.
    _stream: Rc<TcpStream>,
    fd: RawFd,
    is_receiving: Cell<bool>,
    is_stopping: Cell<bool>,
    received: RefCell<VecDeque<Chunk>>,
    /// Whether the last receive found the pool empty.
    is_starved: Cell<bool>,
    own: RefCell<Option<OwnReceive>>,
    /// The result that ended receiving: 0 or a negated error number.
    end: Cell<Option<i32>>,
    reader: RefCell<Option<Waker>>,
    sending: RefCell<Sending>,
    is_dropped: Cell<bool>,
}

/// The io_uring instance for a core's sockets. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Ring(Rc<Inner>);

struct Inner {
    uring: RefCell<CloseOnFork<IoUring>>,
    /// The receive buffers. `drop` frees them, unless the kernel may still write to them.
    pool: ManuallyDrop<RefCell<Pool>>,
    streams: RefCell<Vec<Option<Rc<State>>>>,
    vacant: RefCell<Vec<usize>>,
    /// Descriptors that wake the core: one for other threads, and one for each disk opened on this
    /// core. Slots are never reused, because a poll request may complete late.
    signals: RefCell<Vec<Option<RawFd>>>,
    /// Number of requests that have not completed.
    in_flight: Cell<usize>,
    poller: RawFd,
    completed: RefCell<Vec<(u64, i32, u32)>>,
}

impl Ring {
    /// Creates a ring for the calling thread. The ring also watches the epoll descriptor `poller`.
    pub(super) fn new(poller: RawFd) -> io::Result<Self> {
        let uring = IoUring::builder()
            .dontfork()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .build(ENTRIES)?;
        let mut pool = Pool::new()?;
        // SAFETY: the buffer ring does not move until this ring is dropped, which ends its requests
        // first.
        unsafe {
            let offered = pool.offered.as_mut_ptr() as u64;
            uring.submitter().register_buf_ring_with_flags(offered, BUFFERS, GROUP, 0)?;
        }
        let ring = Self(Rc::new(Inner {
            uring: RefCell::new(CloseOnFork::new(uring)),
            pool: ManuallyDrop::new(RefCell::new(pool)),
            streams: RefCell::default(),
            vacant: RefCell::default(),
            signals: RefCell::default(),
            in_flight: Cell::new(0),
            poller,
            completed: RefCell::default(),
        }));
        ring.0.watch_poller();
        Ok(ring)
    }

    /// Submits queued requests and processes completions, waiting up to `sleep_max` for one.
    /// Returns true if the poller has events.
    pub(super) fn look(&self, sleep_max: Duration) -> bool {
        let inner = &self.0;
        if let Err(error) = inner.enter(sleep_max) {
            assert!(is_transient(&error), "cannot enter the core's io_uring: {error}");
        }
        inner.take_completed()
    }

    /// Submits queued requests without letting the kernel run its deferred receives.
    pub(super) fn send(&self) {
        let count = self.0.uring.borrow_mut().submission().len() as u32;
        if count > 0 {
            // SAFETY: the queue holds only requests added by `push`. Any that the kernel refuses
            // stay queued for the next poll.
            let _ = unsafe { self.0.uring.borrow().submitter().enter::<()>(count, 0, 0, None) };
            // Poller events are not lost: the poller is rearmed and reports them again at the next
            // poll.
            self.0.take_completed();
        }
    }

    /// Wakes the core whenever the descriptor `signal` becomes readable. The descriptor is never
    /// read.
    pub(super) fn watch_signal(&self, signal: RawFd) {
        let mut signals = self.0.signals.borrow_mut();
        signals.push(Some(signal));
        self.0.watch_signal(signals.len() - 1, signal);
    }

    /// Must be called before `signal` is closed. Another file may reuse the descriptor number, and
    /// polling that file would keep it open and locked.
    pub(super) fn forget_signal(&self, signal: RawFd) {
        let mut signals = self.0.signals.borrow_mut();
        if let Some(at) = signals.iter().position(|known| *known == Some(signal)) {
            signals[at] = None;
            self.0.cancel(at, Op::Signal);
        }
    }

    /// Registers a connected stream.
    pub(crate) fn stream(&self, stream: Rc<TcpStream>) -> RingStream {
        let inner = &self.0;
        let at = inner.vacant.borrow_mut().pop().unwrap_or_else(|| {
            inner.streams.borrow_mut().push(None);
            inner.streams.borrow().len() - 1
        });
        // SAFETY: a message header holds only integers and raw pointers, so all zeros is valid.
        let head = Box::new(unsafe { std::mem::zeroed() });
        let sending = Sending {
            parts: VecDeque::new(),
            slices: Vec::new(),
            head,
            is_under_way: false,
            result: None,
            waker: None,
        };
        let state = Rc::new(State {
            fd: stream.as_raw_fd(),
            _stream: stream,
            is_receiving: Cell::new(false),
            is_stopping: Cell::new(false),
            received: RefCell::default(),
            is_starved: Cell::new(false),
            own: RefCell::new(None),
            end: Cell::new(None),
            reader: RefCell::default(),
            sending: RefCell::new(sending),
            is_dropped: Cell::new(false),
        });
        inner.streams.borrow_mut()[at] = Some(state.clone());
        RingStream { ring: self.clone(), at, state }
    }
}

/// Support for a core that sleeps in another reactor.
#[cfg(feature = "glommio")]
impl Ring {
    /// Makes the kernel signal `eventfd` whenever the ring has completions, deferred ones included.
    pub(super) fn signal_completions(&self, eventfd: RawFd) -> io::Result<()> {
        self.0.uring.borrow().submitter().register_eventfd(eventfd)
    }

    /// Returns the watched signals. The list only grows, and forgotten signals are `None`.
    pub(super) fn signals(&self) -> std::cell::Ref<'_, Vec<Option<RawFd>>> {
        self.0.signals.borrow()
    }

    /// Submits the queued requests and runs deferred work. Returns true if the ring needs to be
    /// polled.
    pub(super) fn flush(&self) -> bool {
        let mut uring = self.0.uring.borrow_mut();
        let (count, flags) = (uring.submission().len() as u32, io_uring::EnterFlags::GETEVENTS);
        // SAFETY: the queue holds only requests added by `push`.
        let entered = unsafe { uring.submitter().enter::<()>(count, 0, flags.bits(), None) };
        entered.is_err() || !uring.submission().is_empty() || !uring.completion().is_empty()
    }
}

impl Inner {
    fn enter(&self, sleep_max: Duration) -> io::Result<()> {
        let mut uring = self.uring.borrow_mut();
        if sleep_max.is_zero() || !uring.completion().is_empty() {
            let submission = uring.submission();
            if submission.is_empty() && !submission.taskrun() {
                return Ok(());
            }
            drop(submission);
            return uring.submit().map(drop);
        }
        let sleep = Timespec::from(sleep_max);
        uring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&sleep)).map(drop)
    }

    /// Queues a request, to be submitted at the next poll.
    fn push(&self, request: Entry, user_data: u64) {
        super::resume();
        let mut uring = self.uring.borrow_mut();
        let request = request.user_data(user_data);
        loop {
            // SAFETY: the request points into the pool, or into a stream's state, which outlives
            // the request.
            if unsafe { uring.submission().push(&request) }.is_ok() {
                break;
            }
            // The queue is full, and submitting empties it. Submitting can fail if the kernel is
            // briefly out of memory.
            if uring.submit().is_err() {
                std::thread::yield_now();
            }
        }
        self.in_flight.set(self.in_flight.get() + 1);
    }

    fn watch_poller(&self) {
        let request = opcode::PollAdd::new(Fd(self.poller), libc::POLLIN as u32).build();
        self.push(request, Op::Poller.of(0));
    }

    fn watch_signal(&self, at: usize, signal: RawFd) {
        let request = opcode::PollAdd::new(Fd(signal), libc::POLLIN as u32).multi(true).build();
        self.push(request, Op::Signal.of(at));
    }

    fn cancel(&self, at: usize, op: Op) {
        self.push(opcode::AsyncCancel::new(op.of(at)).build(), Op::Cancel.of(at));
    }

    /// Processes completions. Returns true if the poller has events.
    fn take_completed(&self) -> bool {
        let mut completed = self.completed.take();
        {
            let mut uring = self.uring.borrow_mut();
            let entries = uring.completion();
            completed
                .extend(entries.map(|entry| (entry.user_data(), entry.result(), entry.flags())));
        }
        let mut poller_has_some = false;
        for (user_data, result, flags) in completed.drain(..) {
            if !cqueue::more(flags) {
                self.in_flight.set(self.in_flight.get() - 1);
            }
            let (op, at) = Op::from(user_data);
            match op {
                Op::Poller => {
                    poller_has_some = true;
                    self.watch_poller();
                    continue;
                }
                Op::Signal => {
                    let signal = self.signals.borrow()[at];
                    if let Some(signal) = signal.filter(|_| !cqueue::more(flags)) {
                        self.watch_signal(at, signal);
                    }
                    continue;
                }
                _ => {}
            }
            let state = self.streams.borrow().get(at).cloned().flatten();
            match (op, state) {
                (Op::ReceiveOwn, Some(state)) => {
                    state.on_own_received(result);
                    self.release(at, &state);
                }
                (Op::Receive, Some(state)) => self.on_received(at, &state, result, flags),
                (Op::Send, Some(state)) => {
                    let waker = {
                        let mut sending = state.sending.borrow_mut();
                        (sending.is_under_way, sending.result) = (false, Some(result));
                        sending.waker.take()
                    };
                    waker.into_iter().for_each(Waker::wake);
                    self.release(at, &state);
                }
                _ => {}
            }
        }
        self.completed.replace(completed);
        poller_has_some
    }

    fn on_received(&self, at: usize, state: &Rc<State>, result: i32, flags: u32) {
        if !cqueue::more(flags) {
            state.is_receiving.set(false);
            state.is_stopping.set(false);
        }
        match (result, cqueue::buffer_select(flags)) {
            (1.., Some(buffer)) if state.is_dropped.get() => self.pool.borrow_mut().offer(buffer),
            (1.., Some(buffer)) => {
                let mut received = state.received.borrow_mut();
                received.push_back(Chunk {
                    buffer: Buffer::Pool(buffer),
                    from: 0,
                    to: result as usize,
                });
                if received.len() >= HELD_MAX
                    && state.is_receiving.get()
                    && !state.is_stopping.replace(true)
                {
                    self.cancel(at, Op::Receive);
                }
            }
            (..=0, Some(unused)) => {
                self.pool.borrow_mut().offer(unused);
                state.end.set(Some(result));
            }
            (code, _) if code == -libc::ENOBUFS => state.is_starved.set(true),
            (code, _) if code == -libc::ECANCELED => {} // received again when it is read again
            (code, _) => state.end.set(Some(code)),
        }
        state.wake_reader();
        self.release(at, state);
    }

    fn give_back(&self, chunk: &Chunk) {
        if let Buffer::Pool(buffer) = chunk.buffer {
            self.pool.borrow_mut().offer(buffer);
        }
    }

    /// Frees a dropped stream once the kernel no longer uses it.
    fn release(&self, at: usize, state: &State) {
        let is_used = state.is_receiving.get()
            || state.sending.borrow().is_under_way
            || state.own.borrow().as_ref().is_some_and(|own| own.result.is_none());
        if !state.is_dropped.get() || is_used {
            return;
        }
        let known = self.streams.borrow_mut()[at].take();
        if known.is_some() {
            state.received.take().iter().for_each(|chunk| self.give_back(chunk));
            self.vacant.borrow_mut().push(at);
        }
    }
}

impl Drop for Inner {
    /// Waits until the kernel is done with the memory of the streams and the pool before freeing
    /// it.
    fn drop(&mut self) {
        while self.in_flight.get() > 0 {
            let uring = self.uring.get_mut();
            let done = uring.completion().filter(|entry| !cqueue::more(entry.flags())).count();
            self.in_flight.set(self.in_flight.get() - done);
            if self.in_flight.get() > 0
                && let Err(error) = cancel_and_wait(uring)
                && !is_transient(&error)
            {
                coracle_wal::log_error!(%error, "abandoning in-flight requests and leaking their memory");
                std::mem::forget(self.streams.take());
                return;
            }
        }
        // SAFETY: no request is in flight, and the pool is not used again.
        unsafe { ManuallyDrop::drop(&mut self.pool) };
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN))
}

/// Cancels all requests, and waits for a completion. It waits only after the cancellation has reached
/// every request, because a receive or a poll might otherwise never complete.
fn cancel_and_wait(uring: &mut IoUring) -> io::Result<()> {
    uring.submit()?;
    match uring.submitter().register_sync_cancel(None, CancelBuilder::any()) {
        Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
        _ if uring.submission().is_empty() => uring.submit_and_wait(1).map(drop),
        _ => Ok(()),
    }
}

impl State {
    fn wake_reader(&self) {
        let waker = self.reader.take();
        waker.into_iter().for_each(Waker::wake);
    }

    fn wait_to_read(&self, cx: &Context<'_>) {
        let mut reader = self.reader.borrow_mut();
        if !reader.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            *reader = Some(cx.waker().clone());
        }
    }

    fn on_own_received(&self, result: i32) {
        let mut own = self.own.borrow_mut();
        match own.take() {
            Some(OwnReceive { buf, is_wanted: false, .. }) => match result {
                1.. => {
                    let (buffer, to) = (Buffer::Own(buf), result as usize);
                    self.received.borrow_mut().push_back(Chunk { buffer, from: 0, to });
                }
                end => self.end.set(Some(end)),
            },
            Some(wanted) => *own = Some(OwnReceive { result: Some(result), ..wanted }),
            None => {}
        }
        drop(own);
        self.wake_reader();
    }
}

/// A connected stream on a ring.
pub(crate) struct RingStream {
    ring: Ring,
    at: usize,
    state: Rc<State>,
}

impl RingStream {
    /// Copies received bytes to the start of `room` and returns their number. Returns 0 at the end
    /// of the stream.
    pub(crate) fn poll_receive(
        &self,
        cx: &Context<'_>,
        room: &mut [MaybeUninit<u8>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_readable(cx));
        let filled = self.take(room.len(), |at, part| {
            let place = room[at..][..part.len()].as_mut_ptr().cast::<u8>();
            // SAFETY: the place has room for the part, and they are not the same memory.
            unsafe { place.copy_from_nonoverlapping(part.as_ptr(), part.len()) };
        });
        Poll::Ready(match self.state.end.get() {
            Some(code @ ..0) if filled == 0 => Err(io::Error::from_raw_os_error(-code)),
            _ => Ok(filled),
        })
    }

    /// Returns `Ready` when data has been received or the stream has ended.
    pub(crate) fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        let state = &self.state;
        if !state.received.borrow().is_empty() || state.end.get().is_some() {
            return Poll::Ready(());
        }
        state.wait_to_read(cx);
        if state.own.borrow().is_some() || state.is_receiving.get() {
            return Poll::Pending;
        }
        if state.is_starved.take() {
            self.receive_own(AlignedBuf::arbitrary(BUFFER_BYTES), 0..BUFFER_BYTES, false);
        } else {
            state.is_receiving.set(true);
            let request = opcode::RecvMulti::new(Fd(state.fd), GROUP).build();
            self.ring.0.push(request, Op::Receive.of(self.at));
        }
        Poll::Pending
    }

    /// Consumes up to `len` received bytes, calling `put` with each part and its offset. Returns
    /// the number of bytes consumed.
    fn take(&self, len: usize, mut put: impl FnMut(usize, &[u8])) -> usize {
        let (inner, mut taken) = (&self.ring.0, 0);
        let mut received = self.state.received.borrow_mut();
        while taken < len
            && let Some(chunk) = received.front_mut()
        {
            let pool = inner.pool.borrow();
            let buffer = match &chunk.buffer {
                Buffer::Pool(buffer) => &pool.data[usize::from(*buffer) * BUFFER_BYTES..],
                Buffer::Own(buf) => buf,
            };
            let part = &buffer[chunk.from..chunk.to];
            let part = &part[..part.len().min(len - taken)];
            put(taken, part);
            (taken, chunk.from) = (taken + part.len(), chunk.from + part.len());
            drop(pool);
            if chunk.from == chunk.to
                && let Some(empty) = received.pop_front()
            {
                inner.give_back(&empty);
            }
        }
        if received.is_empty() {
            received.clear(); // rewind to the start of its memory, which is cached
        }
        taken
    }

    /// Starts a receive into `buf[place]`. The kernel owns `buf` until the receive completes.
    fn receive_own(&self, mut buf: AlignedBuf, place: Range<usize>, is_wanted: bool) {
        let start = buf[place.clone()].as_mut_ptr();
        let flags = if is_wanted { libc::MSG_WAITALL } else { 0 };
        self.state.own.replace(Some(OwnReceive { buf, is_wanted, result: None }));
        let fd = Fd(self.state.fd);
        let request = opcode::Recv::new(fd, start, place.len() as u32).flags(flags).build();
        self.ring.0.push(request, Op::ReceiveOwn.of(self.at));
    }

    /// Receives until `buf[place]` is full. Only bytes that had already arrived are copied.
    pub(crate) async fn fill(
        &self,
        mut buf: AlignedBuf,
        mut place: Range<usize>,
    ) -> (io::Result<()>, AlignedBuf) {
        let state = &self.state;
        loop {
            place.start += self.take(place.len(), |at, part| {
                buf[place.start + at..][..part.len()].copy_from_slice(part);
            });
            if place.is_empty() {
                return (Ok(()), buf);
            }
            if let Some(code) = state.end.get() {
                let error = match code {
                    0 => io::ErrorKind::UnexpectedEof.into(),
                    code => io::Error::from_raw_os_error(-code),
                };
                return (Err(error), buf);
            }
            if state.is_receiving.get() && !state.is_stopping.replace(true) {
                self.ring.0.cancel(self.at, Op::Receive);
            }
            let is_quiet = || !state.is_receiving.get() && state.own.borrow().is_none();
            let mut has_waited = false;
            poll_fn(|cx| {
                if is_quiet() {
                    return Poll::Ready(());
                }
                has_waited = true;
                state.wait_to_read(cx);
                Poll::Pending
            })
            .await;
            if has_waited {
                continue; // more data may have arrived
            }
            self.receive_own(buf, place.clone(), true);
            let result;
            (result, buf) = poll_fn(|cx| {
                let mut own = state.own.borrow_mut();
                match own.take() {
                    Some(OwnReceive { buf, result: Some(result), .. }) => {
                        Poll::Ready((result, buf))
                    }
                    waiting => {
                        *own = waiting;
                        state.wait_to_read(cx);
                        Poll::Pending
                    }
                }
            })
            .await;
            match usize::try_from(result) {
                Ok(count @ 1..) => place.start += count,
                _ => state.end.set(Some(result)),
            }
        }
    }

    /// Sends all of `bufs` and leaves them empty.
    pub(crate) async fn send(&self, bufs: &mut Vec<Bytes>) -> io::Result<()> {
        {
            let mut sending = self.state.sending.borrow_mut();
            if sending.is_under_way {
                return Err(io::ErrorKind::BrokenPipe.into()); // an earlier send was cancelled midway
            }
            sending.parts.clear();
            sending.parts.extend(bufs.drain(..).filter(|buf| !buf.is_empty()));
        }
        while self.begin_send() {
            let result = poll_fn(|cx| {
                let mut sending = self.state.sending.borrow_mut();
                if let Some(result) = sending.result.take() {
                    return Poll::Ready(result);
                }
                sending.waker = Some(cx.waker().clone());
                Poll::Pending
            })
            .await;
            let Ok(mut sent) = usize::try_from(result) else {
                return Err(io::Error::from_raw_os_error(-result));
            };
            let parts = &mut self.state.sending.borrow_mut().parts;
            while let Some(first) = parts.front_mut() {
                let count = sent.min(first.len());
                first.advance(count);
                sent -= count;
                if !first.is_empty() {
                    break;
                }
                parts.pop_front();
            }
        }
        Ok(())
    }

    /// Queues a send of the remaining parts. Returns false if none are left.
    fn begin_send(&self) -> bool {
        let sending = &mut *self.state.sending.borrow_mut();
        if sending.parts.is_empty() {
            return false;
        }
        (sending.is_under_way, sending.result) = (true, None);
        let (fd, flags) = (Fd(self.state.fd), libc::MSG_NOSIGNAL | libc::MSG_WAITALL);
        let request = if sending.parts.len() == 1 {
            let part = &sending.parts[0];
            let len = part.len().min(i32::MAX as usize) as u32;
            opcode::Send::new(fd, part.as_ptr(), len).flags(flags).build()
        } else {
            sending.slices.clear();
            sending.slices.extend(sending.parts.iter().take(GATHER_MAX).map(|part| libc::iovec {
                iov_base: part.as_ptr().cast_mut().cast(),
                iov_len: part.len(),
            }));
            sending.head.msg_iov = sending.slices.as_mut_ptr();
            sending.head.msg_iovlen = sending.slices.len() as _;
            opcode::SendMsg::new(fd, &raw const *sending.head).flags(flags as u32).build()
        };
        self.ring.0.push(request, Op::Send.of(self.at));
        true
    }
}

impl Drop for RingStream {
    fn drop(&mut self) {
        let (inner, state) = (&self.ring.0, &self.state);
        state.is_dropped.set(true);
        if state.is_receiving.get() && !state.is_stopping.replace(true) {
            inner.cancel(self.at, Op::Receive);
        }
        if state.sending.borrow().is_under_way {
            inner.cancel(self.at, Op::Send);
        }
        if state.own.borrow().is_some() {
            inner.cancel(self.at, Op::ReceiveOwn);
        }
        inner.release(self.at, state);
    }
}
