//! A listener beside the cores, with a plain thread for each of its few connections.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Connections at the same time: a few people and their scripts. Each has a thread.
pub const CONNECTIONS_MAX: usize = 16;

/// A connection that takes nothing of a reply for so long is closed.
pub const WRITE_MAX: Duration = Duration::from_secs(10);

/// Pause after a connection could not be accepted, such as for want of descriptors.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// A running listener. Dropping it closes the listener and its connections.
pub(crate) struct Acceptor {
    shared: Arc<Shared>,
    address: SocketAddr,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    name: String,
    serve: Box<dyn Fn(TcpStream) -> io::Result<()> + Send + Sync>,
    busy: Vec<u8>,
    stopping: AtomicBool,
    /// The connections, to end them.
    open: Mutex<BTreeMap<u64, TcpStream>>,
}

impl Acceptor {
    /// Calls `serve` for each connection. One too many gets `busy`, which must fit the buffer of a new socket.
    pub(crate) fn start(
        name: String,
        listener: TcpListener,
        busy: Vec<u8>,
        serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let listener = crate::fork::CloseOnFork::new(listener);
        let address = listener.local_addr()?;
        let thread = thread::Builder::new().name(name.clone());
        let (stopping, open) = Default::default();
        let shared = Arc::new(Shared { name, serve: Box::new(serve), busy, stopping, open });
        let accepting = shared.clone();
        let thread = Some(thread.spawn(move || accepting.accept(&listener))?);
        Ok(Self { shared, address, thread })
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        // A connection wakes the thread that accepts them. Without one it ends with the process.
        let woken = TcpStream::connect_timeout(&reachable(self.address), Duration::from_secs(1));
        if let Some(thread) = self.thread.take().filter(|_| woken.is_ok()) {
            // It does not panic; if it has, it has ended all the same.
            let _ = thread.join();
        }
        for stream in self.shared.connections().values() {
            let _ = stream.shutdown(Shutdown::Both); // it may be closed already
        }
    }
}

/// Where a listener can be reached from its own machine.
fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    (ip, address.port()).into()
}

impl Shared {
    fn connections(&self) -> MutexGuard<'_, BTreeMap<u64, TcpStream>> {
        // A panic could leave a stream too many behind, which does no harm.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        for (id, accepted) in (1..).zip(listener.incoming()) {
            if self.stopping.load(Ordering::SeqCst) {
                return;
            }
            if let Err(error) = accepted.and_then(|stream| self.begin(id, stream)) {
                tracing::warn!("{}: cannot accept a connection, trying again: {error}", self.name);
                self.connections().remove(&id);
                thread::sleep(ACCEPT_RETRY);
            }
        }
    }

    fn begin(self: &Arc<Self>, id: u64, mut stream: TcpStream) -> io::Result<()> {
        stream.set_write_timeout(Some(WRITE_MAX))?;
        if self.connections().len() >= CONNECTIONS_MAX {
            let _ = stream.write_all(&self.busy); // it is closed in any case
            return Ok(());
        }
        self.connections().insert(id, stream.try_clone()?);
        let shared = self.clone();
        thread::Builder::new().name(self.name.clone()).spawn(move || {
            let from = stream.peer_addr().ok();
            if let Err(error) = (shared.serve)(stream) {
                tracing::debug!(?from, "{}: a connection has ended: {error}", shared.name);
            }
            shared.connections().remove(&id);
        })?;
        Ok(())
    }
}

/// A socket whose reads end at a deadline, however slowly the bytes come.
pub(crate) struct Timed<'a> {
    pub(crate) stream: &'a TcpStream,
    pub(crate) deadline: Instant,
}

impl Read for Timed<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            let left = self.deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.stream.set_read_timeout(Some(left))?;
            match self.stream.read(buf) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

impl Write for Timed<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.stream.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Appends what arrives next. False at the end of the stream.
pub(crate) fn receive(stream: &mut impl Read, buffer: &mut Vec<u8>) -> io::Result<bool> {
    let mut chunk = [0; 4096];
    let bytes = stream.read(&mut chunk)?;
    buffer.extend_from_slice(&chunk[..bytes]);
    Ok(bytes > 0)
}
