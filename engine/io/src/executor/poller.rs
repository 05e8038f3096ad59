//! Tracks the readiness of all sockets of a core with one epoll instance.
//!
//! Each socket is registered once. Its readiness is cached until a transfer shows that the socket
//! is no longer ready, so most transfers take a single system call.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Token};

use super::Sockets;
use super::ring::Ring;

/// Maximum number of events per poll. The rest are returned by the next poll.
const EVENTS_PER_LOOK: usize = 1024;
/// The token shared by all sources that only wake the core.
const SIGNAL: Token = Token(usize::MAX);

/// A direction of socket I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// Ready to receive or accept.
    In,
    /// Connected and ready to send.
    Out,
}

#[derive(Debug, Default)]
struct Readiness {
    ready: Cell<bool>,
    /// Whether this direction is closed, so that transfers return without waiting.
    ended: Cell<bool>,
    waiting: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Readiness {
    /// Marks this direction as ready and wakes the waiting task. Keeps the waker, since it is
    /// usually the same next time.
    fn set(&self, ended: bool) {
        self.ready.set(true);
        self.ended.set(self.ended.get() || ended);
        if self.waiting.take()
            && let Some(waker) = &*self.waker.borrow()
        {
            waker.wake_by_ref();
        }
    }
}

/// The readiness of a socket, indexed by [`Way`].
type Ready = [Readiness; 2];

/// The socket poller of one core. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Poller(Rc<Inner>);

struct Inner {
    poll: RefCell<mio::Poll>,
    registry: mio::Registry,
    events: RefCell<Events>,
    /// Readiness of each socket, indexed by token.
    sockets: RefCell<Vec<Option<Rc<Ready>>>>,
    vacant: RefCell<Vec<usize>>,
    /// If set, stream I/O uses this ring instead of epoll.
    ring: Option<Ring>,
}

impl Poller {
    pub(super) fn new(sockets: Sockets) -> io::Result<Self> {
        let poll = mio::Poll::new()?;
        let ring = match sockets {
            Sockets::Epoll => None,
            Sockets::Uring => Ring::new(poll.as_raw_fd())
                .inspect_err(|error| tracing::info!("connections are served by epoll: {error}"))
                .ok(),
        };
        let registry = poll.registry().try_clone()?;
        Ok(Self(Rc::new(Inner {
            poll: RefCell::new(poll),
            registry,
            events: RefCell::new(Events::with_capacity(EVENTS_PER_LOOK)),
            sockets: RefCell::default(),
            vacant: RefCell::default(),
            ring,
        })))
    }

    /// Returns the ring used for stream I/O, if any.
    pub(crate) fn ring(&self) -> Option<&Ring> {
        self.0.ring.as_ref()
    }

    /// Registers a socket, which must stay open as long as the returned value lives.
    pub(crate) fn watch(&self, fd: RawFd) -> io::Result<Watched> {
        let inner = &self.0;
        let at = inner.vacant.borrow_mut().pop().unwrap_or_else(|| {
            inner.sockets.borrow_mut().push(None);
            inner.sockets.borrow().len() - 1
        });
        let watched = Watched { poller: self.clone(), at, fd, ready: Rc::default() };
        inner.sockets.borrow_mut()[at] = Some(watched.ready.clone());
        let both = Interest::READABLE | Interest::WRITABLE;
        inner.registry.register(&mut SourceFd(&fd), Token(at), both)?;
        Ok(watched)
    }

    /// Wakes the core whenever `signal` becomes readable. It is edge-triggered and never read.
    pub(super) fn watch_signal(&self, signal: RawFd) -> io::Result<()> {
        if let Some(ring) = self.ring() {
            ring.watch_signal(signal);
            return Ok(());
        }
        self.0.registry.register(&mut SourceFd(&signal), SIGNAL, Interest::READABLE)
    }

    /// Must be called before a watched signal is closed. Only the io_uring backend needs this,
    /// since epoll removes closed files itself.
    pub(super) fn forget_signal(&self, signal: RawFd) {
        if let Some(ring) = self.ring() {
            ring.forget_signal(signal);
        }
    }

    /// Wakes the tasks whose sockets are ready, waiting up to `sleep_max` for an event.
    pub(super) fn look(&self, mut sleep_max: Duration) {
        let inner = &self.0;
        if let Some(ring) = &inner.ring {
            if !ring.look(sleep_max) {
                return;
            }
            sleep_max = Duration::ZERO;
        }
        let mut events = inner.events.borrow_mut();
        match inner.poll.borrow_mut().poll(&mut events, Some(sleep_max)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return,
            result => result.expect("polling the core's epoll instance succeeds"),
        }
        let sockets = inner.sockets.borrow();
        for event in &*events {
            let Some(Some(ready)) = sockets.get(event.token().0) else { continue };
            let [incoming, outgoing] = &**ready;
            if event.is_readable() || event.is_read_closed() || event.is_error() {
                incoming.set(event.is_read_closed() || event.is_error());
            }
            if event.is_writable() || event.is_write_closed() || event.is_error() {
                outgoing.set(event.is_write_closed() || event.is_error());
            }
        }
    }

    /// Submits queued sends without receiving. Does nothing with epoll, which never queues sends.
    pub(super) fn send(&self) {
        self.0.ring.iter().for_each(Ring::send);
    }
}

impl AsRawFd for Poller {
    fn as_raw_fd(&self) -> RawFd {
        self.0.registry.as_raw_fd()
    }
}

/// A socket registered with the poller.
pub(crate) struct Watched {
    poller: Poller,
    at: usize,
    fd: RawFd,
    ready: Rc<Ready>,
}

impl Watched {
    /// Returns `Ready` when a transfer may succeed.
    fn poll_ready(&self, way: Way, cx: &Context<'_>) -> Poll<()> {
        let readiness = &self.ready[way as usize];
        if readiness.ready.get() {
            return Poll::Ready(());
        }
        let mut waker = readiness.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
        readiness.waiting.set(true);
        Poll::Pending
    }

    /// Clears the cached readiness, unless this direction is closed.
    pub(crate) fn used_up(&self, way: Way) {
        let readiness = &self.ready[way as usize];
        readiness.ready.set(readiness.ended.get());
    }

    /// Calls `transfer` whenever the socket is ready, until it returns something other than
    /// `WouldBlock`.
    pub(crate) fn poll_until<T>(
        &self,
        way: Way,
        cx: &Context<'_>,
        mut transfer: impl FnMut() -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            ready!(self.poll_ready(way, cx));
            match transfer() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let readiness = &self.ready[way as usize];
                    readiness.ready.set(false);
                    readiness.ended.set(false);
                }
                result => return Poll::Ready(result),
            }
        }
    }

    /// Async version of `poll_until`.
    pub(crate) async fn until<T>(
        &self,
        way: Way,
        mut transfer: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        poll_fn(|cx| self.poll_until(way, cx, &mut transfer)).await
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        // This cannot fail for a socket that is registered and open.
        let _ = self.poller.0.registry.deregister(&mut SourceFd(&self.fd));
        self.poller.0.sockets.borrow_mut()[self.at] = None;
        self.poller.0.vacant.borrow_mut().push(self.at);
    }
}
