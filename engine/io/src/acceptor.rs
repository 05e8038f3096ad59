//! A thread-per-connection listener for low-traffic ports, independent of the cores.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Maximum number of concurrent connections, enough for a few operators and their scripts. Each
/// uses a thread.
pub const CONNECTIONS_MAX: usize = 16;

/// Write timeout. A connection that accepts no reply bytes for this long is closed.
pub const WRITE_MAX: Duration = Duration::from_secs(10);

/// Delay after a failed accept, for example when the process is out of file descriptors.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// A running listener. Dropping it closes the listener and its connections.
pub struct Acceptor {
    shared: Arc<Shared>,
    address: SocketAddr,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    name: String,
    serve: Box<dyn Fn(TcpStream) -> io::Result<()> + Send + Sync>,
    busy: Vec<u8>,
    stopping: AtomicBool,
    /// Open connections, tracked so that they can be closed on drop.
    open: Mutex<BTreeMap<u64, TcpStream>>,
}

impl Acceptor {
    /// Calls `serve` for each connection. Connections over the limit are sent `busy`, which must
    /// fit in a new socket's buffer.
    pub fn start(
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
        // Connect to wake the accept thread. If that fails, the thread runs until the process
        // exits.
        let woken = TcpStream::connect_timeout(&reachable(self.address), Duration::from_secs(1));
        if let Some(thread) = self.thread.take().filter(|_| woken.is_ok()) {
            // Ignore a panic: the thread has ended either way.
            let _ = thread.join();
        }
        for stream in self.shared.connections().values() {
            let _ = stream.shutdown(Shutdown::Both); // it may be closed already
        }
    }
}

/// Returns an address at which the listener can be reached from the local machine.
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
        // Ignore poisoning: a panic can at worst leave a stale stream in the map, which is
        // harmless.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        for (id, accepted) in (1..).zip(listener.incoming()) {
            if self.stopping.load(Ordering::SeqCst) {
                return;
            }
            if let Err(error) = accepted.and_then(|stream| self.begin(id, stream)) {
                coracle_wal::log_warn!(
                    "{}: cannot accept a connection, retrying: {error}",
                    self.name
                );
                self.connections().remove(&id);
                thread::sleep(ACCEPT_RETRY);
            }
        }
    }

    fn begin(self: &Arc<Self>, id: u64, mut stream: TcpStream) -> io::Result<()> {
        stream.set_write_timeout(Some(WRITE_MAX))?;
        if self.connections().len() >= CONNECTIONS_MAX {
            let _ = stream.write_all(&self.busy); // closed either way
            return Ok(());
        }
        self.connections().insert(id, stream.try_clone()?);
        let shared = self.clone();
        thread::Builder::new().name(self.name.clone()).spawn(move || {
            let from = stream.peer_addr().ok();
            if let Err(error) = (shared.serve)(stream) {
                tracing::debug!(?from, "{}: connection closed: {error}", shared.name);
            }
            shared.connections().remove(&id);
        })?;
        Ok(())
    }
}

/// A socket whose reads time out at a fixed deadline, even if bytes keep trickling in.
pub struct Timed<'a> {
    /// The socket.
    pub stream: &'a TcpStream,
    /// The time after which reads fail.
    pub deadline: Instant,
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

/// Reads once and appends the bytes to `buffer`. Returns false at the end of the stream.
pub fn receive(stream: &mut impl Read, buffer: &mut Vec<u8>) -> io::Result<bool> {
    let mut chunk = [0; 4096];
    let bytes = stream.read(&mut chunk)?;
    buffer.extend_from_slice(&chunk[..bytes]);
    Ok(bytes > 0)
}
