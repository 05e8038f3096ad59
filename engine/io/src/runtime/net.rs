//! The TCP sockets of a core.
//!
//! Unless the core uses a ring, every transfer is a direct system call, attempted when the
//! [poller](Poller) reports readiness. The standard library offers neither a gather write that
//! suppresses `SIGPIPE` nor a read into uninitialized memory.

#![allow(
    unsafe_code,
    reason = "vectored writes and receives that the standard library does not offer"
)]

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, RawFd};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::env::{Listener, StreamReader, StreamWriter, no_such_place, place_in};
use coracle_wal::AlignedBuf;
use futures_util::future::{Either, select};

use super::resolve::parse;
use crate::executor;
use crate::executor::{Poller, RingStream, Watched, Way};
use crate::fork::CloseOnFork;

/// The listen backlog. The kernel caps it at `net.core.somaxconn`.
const BACKLOG: i32 = 1024;
/// Maximum number of slices per gather write. The kernel allows 1,024, but the array lives on the
/// stack.
const GATHER_MAX: usize = 64;
/// Initial and maximum backoff after an accept fails for lack of descriptors or memory.
const ACCEPT_PAUSE_MIN: Duration = Duration::from_millis(5);
const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A connected socket, shared by its two halves.
struct Socket {
    /// Dropped before the socket is closed.
    transfers: Transfers,
    stream: CloseOnFork<Rc<TcpStream>>,
}

/// The I/O mechanism of a socket.
enum Transfers {
    /// Direct system calls, made when the poller reports readiness.
    Direct(Watched),
    Ring(RingStream),
}

impl Socket {
    fn halves(poller: &Poller, stream: TcpStream) -> io::Result<(SocketReader, SocketWriter)> {
        stream.set_nodelay(true)?;
        let stream = Rc::new(stream);
        let transfers = match poller.ring() {
            Some(ring) => Transfers::Ring(ring.stream(stream.clone())),
            None => Transfers::Direct(poller.watch(stream.as_raw_fd())?),
        };
        let socket = Rc::new(Self { transfers, stream: CloseOnFork::new(stream) });
        Ok((SocketReader(socket.clone()), SocketWriter(socket)))
    }
}

/// The receiving half of a TCP connection.
pub(super) struct SocketReader(Rc<Socket>);

impl SocketReader {
    /// Receives into the start of `room`, which must not be empty. Returns 0 at the end of the
    /// stream.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        room: &mut [MaybeUninit<u8>],
    ) -> Poll<io::Result<usize>> {
        let Socket { transfers, stream } = &*self.0;
        let watched = match transfers {
            Transfers::Direct(watched) => watched,
            Transfers::Ring(ring) => return ring.poll_receive(cx, room),
        };
        let received = watched.poll_until(Way::In, cx, || receive(stream.as_raw_fd(), room));
        if let Poll::Ready(Ok(count)) = &received
            && *count < room.len()
        {
            watched.used_up(Way::In);
        }
        received
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut BytesMut) -> Poll<io::Result<usize>> {
        let polled = self.poll_receive(cx, buf.spare_capacity_mut());
        if let Poll::Ready(Ok(count)) = &polled {
            // SAFETY: `count` bytes at the start of the spare capacity were written.
            unsafe { buf.advance_mut(*count) };
        }
        polled
    }

    /// Receives until `place` is full.
    async fn fill(&mut self, mut place: &mut [u8]) -> io::Result<()> {
        while !place.is_empty() {
            let count = poll_fn(|cx| {
                let len = place.len();
                // SAFETY: this views the same bytes as `MaybeUninit`, and only initialized bytes
                // are written to them.
                let room = unsafe {
                    std::slice::from_raw_parts_mut(
                        place.as_mut_ptr().cast::<MaybeUninit<u8>>(),
                        len,
                    )
                };
                self.poll_receive(cx, room)
            })
            .await?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            place = &mut place[count..];
        }
        Ok(())
    }
}

impl StreamReader for SocketReader {
    async fn read(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
        if buf.capacity() == buf.len() {
            let message = "a read into a buffer without spare capacity";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        poll_fn(|cx| self.poll_read(cx, buf)).await
    }

    async fn readable(&mut self) {
        if let Transfers::Ring(ring) = &self.0.transfers {
            poll_fn(|cx| ring.poll_readable(cx)).await;
        }
    }

    /// Lets the kernel write directly into the buffer. Only bytes that had already arrived are
    /// copied.
    async fn read_aligned(
        &mut self,
        mut buf: AlignedBuf,
        at: usize,
        len: usize,
    ) -> (io::Result<()>, AlignedBuf) {
        let Some(place) = place_in(&mut buf, at, len) else {
            return (Err(no_such_place(&buf, at, len)), buf);
        };
        if let Transfers::Ring(ring) = &self.0.transfers {
            return ring.fill(buf, at..at + len).await;
        }
        let result = self.fill(place).await;
        (result, buf)
    }
}

/// The sending half of a TCP connection.
#[derive(Clone)]
pub(super) struct SocketWriter(Rc<Socket>);

impl SocketWriter {
    /// Sends as many bytes as the socket has room for. No other write may be in progress.
    pub(super) fn try_send(&self, bytes: Bytes) -> io::Result<usize> {
        send(self.0.stream.as_raw_fd(), &[bytes])
    }

    /// Shuts down only the sending direction.
    pub(super) fn finish(&self) {
        let _ = self.0.stream.shutdown(Shutdown::Write); // the peer may have closed first
    }
}

impl StreamWriter for SocketWriter {
    async fn write_all(&mut self, bufs: &mut Vec<Bytes>) -> io::Result<()> {
        let watched = match &self.0.transfers {
            Transfers::Direct(watched) => watched,
            Transfers::Ring(ring) => return ring.send(bufs).await,
        };
        let mut first = 0;
        loop {
            while bufs.get(first).is_some_and(Bytes::is_empty) {
                first += 1;
            }
            if first == bufs.len() {
                bufs.clear();
                return Ok(());
            }
            let (fd, rest) = (self.0.stream.as_raw_fd(), &bufs[first..]);
            let sent = watched.until(Way::Out, || send(fd, rest)).await?;
            first += advance(&mut bufs[first..], sent);
        }
    }

    fn keep_alive(&mut self, idle: Duration) {
        let seconds = |time: Duration| i32::try_from(time.as_secs().max(1)).unwrap_or(i32::MAX);
        let (fd, probes) = (self.0.stream.as_raw_fd(), 3);
        let options = [
            (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1),
            (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, seconds(idle)),
            (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, seconds(idle / probes)),
            (libc::IPPROTO_TCP, libc::TCP_KEEPCNT, probes as i32),
        ];
        for (level, name, value) in options {
            let length = size_of::<libc::c_int>() as libc::socklen_t;
            // SAFETY: `fd` stays open as long as the socket, and `value` is an int that outlives
            // the call. An error only means that the peer is gone or that the kernel keeps its own
            // timings.
            unsafe {
                libc::setsockopt(fd, level, name, (&raw const value).cast(), length);
            }
        }
    }

    fn shutdown(&mut self) {
        let _ = self.0.stream.shutdown(Shutdown::Both); // the peer may have closed first
    }
}

/// Removes `sent` bytes from the front of `bufs`, and returns the number of buffers that are now
/// empty.
fn advance(bufs: &mut [Bytes], mut sent: usize) -> usize {
    let mut done = 0;
    for buf in bufs {
        let count = sent.min(buf.len());
        buf.advance(count);
        sent -= count;
        if !buf.is_empty() {
            break;
        }
        done += 1;
    }
    done
}

/// Accepts TCP connections on one address.
pub(super) struct SocketListener {
    /// Dropped before the listener is closed.
    watched: Watched,
    poller: Poller,
    listener: CloseOnFork<std::net::TcpListener>,
    /// The bound address, including the assigned port.
    pub(super) address: SocketAddr,
}

impl SocketListener {
    /// Listens on `ip:port`. Port 0 selects a free port; see [`SocketListener::address`].
    pub(super) fn bind(poller: &Poller, address: &str) -> io::Result<Self> {
        let wanted = parse(address)?;
        let explain = |error| listen_error(wanted, &error);
        // The standard library sets SO_REUSEADDR, so a restart need not wait for old connections.
        // It does not set SO_REUSEPORT, so a second server fails to bind.
        let listener = CloseOnFork::new(std::net::TcpListener::bind(wanted).map_err(explain)?);
        let address = listener.local_addr().map_err(explain)?;
        // SAFETY: an open listening socket; listening again only sets the backlog.
        if unsafe { libc::listen(listener.as_raw_fd(), BACKLOG) } < 0 {
            return Err(explain(io::Error::last_os_error()));
        }
        listener.set_nonblocking(true).map_err(explain)?;
        let watched = poller.watch(listener.as_raw_fd()).map_err(explain)?;
        Ok(Self { watched, poller: poller.clone(), listener, address })
    }
}

/// Adds the address and the likely cause to an error from opening a port.
pub fn listen_error(address: SocketAddr, error: &io::Error) -> io::Error {
    let hint = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "; another process is using the port: stop it or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => "; the address does not belong to this machine",
        io::ErrorKind::PermissionDenied => "; ports below 1024 need privileges",
        _ => "",
    };
    io::Error::new(error.kind(), format!("cannot listen at {address}: {error}{hint}"))
}

impl Listener for SocketListener {
    type Reader = SocketReader;
    type Writer = SocketWriter;

    /// Waits instead of failing when descriptors or memory run out.
    async fn accept(&self) -> io::Result<(SocketReader, SocketWriter, String)> {
        let mut pause = ACCEPT_PAUSE_MIN;
        loop {
            let error = match self.watched.until(Way::In, || self.listener.accept()).await {
                Ok((stream, peer)) => {
                    choose_congestion_control(&stream, peer);
                    match Socket::halves(&self.poller, stream) {
                        Ok((reader, writer)) => return Ok((reader, writer, peer.to_string())),
                        Err(_) => continue, // already closed by the peer
                    }
                }
                Err(error) => error,
            };
            match Refusal::of(&error) {
                Refusal::Lack => {
                    coracle_wal::log_warn!(%error, at = %self.address, "cannot accept a connection; waiting");
                    executor::sleep(pause).await;
                    pause = (pause * 2).min(ACCEPT_PAUSE_MAX);
                }
                Refusal::Connection => {}
                Refusal::Listener => return Err(error),
            }
        }
    }
}

/// Uses Reno for replies over loopback. BBR, the default on some systems, is slower between busy
/// processes. Every kernel has Reno, and a refusal affects only the speed.
fn choose_congestion_control(stream: &TcpStream, peer: SocketAddr) {
    if peer.ip().to_canonical().is_loopback() {
        let (fd, name) = (stream.as_raw_fd(), "reno");
        let (start, length) = (name.as_ptr().cast(), name.len() as libc::socklen_t);
        // SAFETY: `fd` stays open as long as `stream`, and the kernel reads only the bytes of `name`.
        unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_CONGESTION, start, length) };
    }
}

/// Connects to `ip:port`.
pub(super) async fn connect(
    poller: &Poller,
    address: &str,
    timeout: Duration,
) -> io::Result<(SocketReader, SocketWriter)> {
    let to = parse(address)?;
    let explain =
        |error: io::Error| io::Error::new(error.kind(), format!("cannot connect to {to}: {error}"));
    if timeout.is_zero() {
        return Err(explain(io::ErrorKind::TimedOut.into()));
    }
    let stream = mio::net::TcpStream::connect(to).map_err(explain)?;
    let watched = poller.watch(stream.as_raw_fd()).map_err(explain)?;
    let connected = watched.until(Way::Out, || match stream.take_error()? {
        Some(error) => Err(error),
        None => stream.peer_addr().map_err(|error| match error.kind() {
            io::ErrorKind::NotConnected => io::ErrorKind::WouldBlock.into(),
            _ => error,
        }),
    });
    match select(pin!(connected), pin!(executor::sleep(timeout))).await {
        Either::Left((result, _)) => result.map_err(explain)?,
        Either::Right(_) => return Err(explain(io::ErrorKind::TimedOut.into())),
    };
    drop(watched);
    // SAFETY: the descriptor is a connected socket whose ownership is transferred here.
    let stream = unsafe { TcpStream::from_raw_fd(stream.into_raw_fd()) };
    Socket::halves(poller, stream).map_err(explain)
}

/// Repeats a system call while it is interrupted, and returns its byte count.
fn uninterrupted(mut call: impl FnMut() -> isize) -> io::Result<usize> {
    loop {
        match usize::try_from(call()).map_err(|_| io::Error::last_os_error()) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn receive(fd: RawFd, spare: &mut [MaybeUninit<u8>]) -> io::Result<usize> {
    let (start, len) = (spare.as_mut_ptr().cast(), spare.len());
    // SAFETY: the kernel writes at most `len` bytes into `spare`, which is exclusively borrowed.
    uninterrupted(|| unsafe { libc::recv(fd, start, len, libc::MSG_DONTWAIT) })
}

fn send(fd: RawFd, bufs: &[Bytes]) -> io::Result<usize> {
    let mut slices = [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 }; GATHER_MAX];
    let count = bufs.len().min(GATHER_MAX);
    for (slice, buf) in slices.iter_mut().zip(bufs) {
        *slice = libc::iovec { iov_base: buf.as_ptr().cast_mut().cast(), iov_len: buf.len() };
    }
    // SAFETY: a message header holds only integers and raw pointers, so all zeros is valid.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = slices.as_mut_ptr();
    message.msg_iovlen = count as _;
    // SAFETY: the header points to `count` byte slices that are borrowed for this call.
    uninterrupted(|| unsafe {
        libc::sendmsg(fd, &message, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
    })
}

/// The category of an `accept` error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    /// Descriptors or memory are exhausted. Retry later.
    Lack,
    /// The error affects one connection. accept(2) says to continue with the next.
    Connection,
    /// The listener itself has failed.
    Listener,
}

impl Refusal {
    fn of(error: &io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOMEM) => Self::Lack,
            Some(
                libc::ECONNABORTED
                | libc::EINTR
                | libc::EAGAIN
                | libc::EPROTO
                | libc::EPERM
                | libc::ENETDOWN
                | libc::ENETUNREACH
                | libc::EHOSTDOWN
                | libc::EHOSTUNREACH
                | libc::ENONET
                | libc::ENOPROTOOPT
                | libc::EOPNOTSUPP
                | libc::ESOCKTNOSUPPORT
                | libc::EPROTONOSUPPORT
                | libc::ENOSR
                | libc::ETIMEDOUT,
            ) => Self::Connection,
            _ => Self::Listener,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers all errors listed in accept(2), except those caused by an invalid call.
    #[test]
    fn no_error_that_may_pass_ends_a_listener() {
        let of = |code| Refusal::of(&io::Error::from_raw_os_error(code));
        for lack in [libc::EMFILE, libc::ENFILE, libc::ENOBUFS, libc::ENOMEM] {
            assert_eq!(of(lack), Refusal::Lack);
        }
        let passing = [
            libc::EAGAIN,
            libc::ECONNABORTED,
            libc::EINTR,
            libc::EPERM,
            libc::EPROTO,
            libc::ENETDOWN,
            libc::ENOPROTOOPT,
            libc::EHOSTDOWN,
            libc::ENONET,
            libc::EHOSTUNREACH,
            libc::EOPNOTSUPP,
            libc::ENETUNREACH,
            libc::ENOSR,
            libc::ESOCKTNOSUPPORT,
            libc::EPROTONOSUPPORT,
            libc::ETIMEDOUT,
        ];
        assert!(passing.into_iter().all(|code| of(code) == Refusal::Connection));
        assert_eq!(of(libc::EINVAL), Refusal::Listener, "it does not listen");
    }
}
