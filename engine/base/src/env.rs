//! The abstraction for all I/O: disk, network, clock, tasks and randomness.
//!
//! The root package implements it with sockets, files and io_uring; the simulator implements it in
//! memory. An environment belongs to one core's thread, so its futures need not be `Send`.

use std::future::Future;
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_wal::{AlignedBuf, Disk};

use crate::limits::RECEIVE_CHUNK_BYTES;

/// A core's interface to the outside world.
#[allow(async_fn_in_trait)] // one thread per core: futures are never sent
pub trait Env: Clone + 'static {
    /// The directory of the core's log.
    type Disk: Disk;
    /// A listener for incoming connections.
    type Listener: Listener<Reader = Self::Reader, Writer = Self::Writer>;
    /// The receiving half of a byte stream.
    type Reader: StreamReader;
    /// The sending half of a byte stream.
    type Writer: StreamWriter;

    /// Returns the monotonic time since an arbitrary moment. Use it only to measure intervals.
    fn now(&self) -> Duration;
    /// Returns the wall-clock time in milliseconds since the Unix epoch. It may jump, so safety
    /// never depends on it.
    fn unix_ms(&self) -> u64;
    /// Returns a random number.
    fn random(&self) -> u64;
    /// Spawns a task on this core.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);
    /// Spawns a task that other tasks wait for, such as the log driver. When woken, it should run
    /// before other tasks. By default it is an ordinary task.
    fn spawn_first(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn(task);
    }
    /// Waits for `duration`.
    async fn sleep(&self, duration: Duration);
    /// Lets other tasks of this core run once.
    async fn yield_now(&self);
    /// Opens a byte stream to `address` (`ip:port`). Names are resolved beforehand and given as
    /// `name/ip:port`, for checking certificates.
    async fn connect(
        &self,
        address: &str,
        timeout: Duration,
    ) -> io::Result<(Self::Reader, Self::Writer)>;
    /// Accepts byte streams at `address` (`host:port`).
    async fn listen(&self, address: &str) -> io::Result<Self::Listener>;
}

/// Accepts connections.
#[allow(async_fn_in_trait)]
pub trait Listener: 'static {
    /// The receiving half of an accepted stream.
    type Reader: StreamReader;
    /// The sending half of an accepted stream.
    type Writer: StreamWriter;
    /// Waits for the next connection. Also returns the peer's address, for diagnostics.
    async fn accept(&self) -> io::Result<(Self::Reader, Self::Writer, String)>;
}

/// The receiving half of a byte stream. Dropping both halves closes the connection.
#[allow(async_fn_in_trait)]
pub trait StreamReader: 'static {
    /// Appends received bytes to `buf`, up to its spare capacity, which must not be zero. Returns
    /// `Ok(0)` at the end of the stream.
    async fn read(&mut self, buf: &mut BytesMut) -> io::Result<usize>;

    /// Waits until a [`read`](Self::read) is likely to return data, so that an idle stream needs no
    /// buffer. May return early. The default implementation returns immediately.
    async fn readable(&mut self) {}

    /// Reads exactly `len` bytes into `buf[at..at + len]`, and always returns the buffer.
    ///
    /// No further bytes are consumed. The caller must prepend any bytes that an earlier
    /// [`read`](Self::read) consumed. Dropping the future loses the buffer and an unknown part of
    /// the stream, so the stream must then be closed.
    ///
    /// Fails with [`io::ErrorKind::UnexpectedEof`] if the stream ends early, and with
    /// [`io::ErrorKind::InvalidInput`] if the range is outside the buffer. The default
    /// implementation copies; override it to avoid the copy.
    async fn read_aligned(
        &mut self,
        mut buf: AlignedBuf,
        at: usize,
        len: usize,
    ) -> (io::Result<()>, AlignedBuf) {
        let Some(place) = place_in(&mut buf, at, len) else {
            return (Err(no_such_place(&buf, at, len)), buf);
        };
        let mut rest = place;
        while !rest.is_empty() {
            let most = rest.len().min(RECEIVE_CHUNK_BYTES);
            let mut piece = BytesMut::with_capacity(most);
            // Cap the capacity so that the read cannot consume bytes that belong to the caller's
            // next read.
            drop(piece.split_off(most));
            match self.read(&mut piece).await {
                Ok(0) => return (Err(io::ErrorKind::UnexpectedEof.into()), buf),
                Ok(_) => {}
                Err(error) => return (Err(error), buf),
            }
            let (now, later) = rest.split_at_mut(piece.len());
            now.copy_from_slice(&piece);
            rest = later;
        }
        (Ok(()), buf)
    }

    /// Returns false if the stream is authenticated and the peer's certificate is not valid for
    /// `host`.
    fn peer_may_be(&self, _host: &str) -> bool {
        true
    }

    /// Returns the rights of the peer, unless it has all. Only the node's
    /// `Guard` understands them.
    #[doc(hidden)]
    fn rights(&self) -> Option<Bytes> {
        None
    }
}

/// Returns `buf[at..at + len]` if it is in bounds. A helper for [`StreamReader::read_aligned`].
pub fn place_in(buf: &mut [u8], at: usize, len: usize) -> Option<&mut [u8]> {
    buf.get_mut(at..at.checked_add(len)?)
}

/// Returns the error for a range that [`place_in`] rejects.
pub fn no_such_place(buf: &[u8], at: usize, len: usize) -> io::Error {
    let text = format!("a read of {len} bytes to position {at} of a buffer of {}", buf.len());
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

/// The sending half of a byte stream.
#[allow(async_fn_in_trait)]
pub trait StreamWriter: 'static {
    /// Sends all of `bufs` in order, with as few system calls as possible (one gather write where
    /// they fit). Waits while the receiver is slow.
    async fn write_all(&mut self, bufs: &mut Vec<Bytes>) -> io::Result<()>;
    /// Probes the peer after `idle` of silence, and closes the stream if the peer is gone. Has no
    /// effect on transports whose peers cannot vanish silently.
    fn keep_alive(&mut self, _idle: Duration) {}
    /// Shuts down both directions of the stream, so that a pending read on the other half returns.
    fn shutdown(&mut self);
}
