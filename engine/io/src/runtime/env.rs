//! [`GlommioEnv`], the engine's interface to the outside world on one core.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use bytes::BytesMut;
use coracle_base::env::Env;
use coracle_base::unless;

use super::net::{self, SocketListener};
use super::stream::halves;
use super::tls::Session;
use super::{TcpListener, TcpReader, TcpWriter};
use crate::executor::{self, Poller};
use crate::tls::{Connector, Port};
use crate::uring::UringDisk;

/// Maximum time to wait for a port that is in use. The kernel tears down a killed process's rings,
/// and with them its listening sockets, in the background after the process is gone. A node that
/// restarts immediately would otherwise find its own ports taken.
pub const PORT_RELEASE_MAX: Duration = Duration::from_secs(2);
/// Retry interval for a port that is in use.
pub const PORT_RETRY: Duration = Duration::from_millis(10);
/// The reply to plain text on a TLS peer port: the fatal TLS alert "unexpected message", which
/// nodes and clients recognize.
const PEER_REFUSAL: &[u8] = &[0x15, 3, 3, 0, 2, 2, 10];

/// The clock, tasks, randomness and network of one core. Clones belong to the same core.
#[derive(Clone)]
pub struct GlommioEnv(Rc<Inner>);

struct Inner {
    start: Instant,
    random: RefCell<fastrand::Rng>,
    poller: Poller,
    /// TLS settings for accepted connections. `connector` applies to outgoing ones.
    port: Option<Port>,
    connector: Option<Connector>,
}

impl GlommioEnv {
    /// Creates the environment of the calling task's core.
    pub(super) fn of_this_core() -> Self {
        let (start, random) = (Instant::now(), RefCell::new(fastrand::Rng::new()));
        Self(Rc::new(Inner {
            start,
            random,
            poller: executor::poller(),
            port: None,
            connector: None,
        }))
    }

    /// Prepares this core for your own [`glommio`] tasks, timers and I/O. Call it before
    /// `glommio::spawn_local`.
    ///
    /// From then on the core sleeps in glommio's reactor, which costs a few extra system calls per
    /// wakeup. Other cores are not affected. A core that uses glommio without this call switches
    /// automatically, but its first glommio event can be a quarter of a second late. See
    /// `examples/bytes_glommio.rs` for a complete program.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if glommio could not start on this core, for example because
    /// io_uring is denied. Glommio's functions panic on such a core; [`Env::spawn`] works on every
    /// core.
    #[cfg(feature = "glommio")]
    pub fn enable_glommio(&self) -> io::Result<()> {
        executor::host::enable()
    }
}

/// Returns the TLS settings of outgoing connections.
pub fn connector_of(env: &GlommioEnv) -> Option<Connector> {
    env.0.connector.clone()
}

/// Returns an environment for the same core that uses TLS for peer connections. Services keep
/// the original, so their connections are unaffected.
pub fn with_tls(env: &GlommioEnv, port: Option<Port>, connector: Option<Connector>) -> GlommioEnv {
    let (start, poller) = (env.0.start, env.0.poller.clone());
    let random = env.0.random.borrow_mut().fork().into();
    GlommioEnv(Rc::new(Inner { start, random, poller, port, connector }))
}

/// Listens with the TLS settings of `port`. Sends `refusal` to plain-text connections if they
/// are not allowed.
pub async fn listen_as(
    env: &GlommioEnv,
    address: &str,
    port: Option<Port>,
    refusal: &'static [u8],
) -> io::Result<TcpListener> {
    let start = Instant::now();
    loop {
        match SocketListener::bind(&env.0.poller, address) {
            Err(error)
                if error.kind() == io::ErrorKind::AddrInUse
                    && start.elapsed() < PORT_RELEASE_MAX =>
            {
                executor::sleep(PORT_RETRY).await;
            }
            bound => return Ok(TcpListener::new(bound?, port, refusal)),
        }
    }
}

impl Env for GlommioEnv {
    type Disk = UringDisk;
    type Listener = TcpListener;
    type Reader = TcpReader;
    type Writer = TcpWriter;

    fn now(&self) -> Duration {
        self.0.start.elapsed()
    }

    fn unix_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        since.as_millis() as u64
    }

    fn random(&self) -> u64 {
        self.0.random.borrow_mut().u64(..)
    }

    /// The task never starts inside this call, so the caller may hold borrows.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        executor::spawn(task);
    }

    fn spawn_first(&self, task: impl Future<Output = ()> + 'static) {
        executor::spawn_first(task);
    }

    async fn sleep(&self, duration: Duration) {
        executor::sleep(duration).await;
    }

    async fn yield_now(&self) {
        executor::yield_now().await;
    }

    async fn connect(
        &self,
        address: &str,
        timeout: Duration,
    ) -> io::Result<(TcpReader, TcpWriter)> {
        let ip = address.rsplit_once(':').map_or(address, |(ip, _)| ip);
        let (host, address) = address.split_once('/').unwrap_or((ip, address));
        let (mut reader, writer) = net::connect(&self.0.poller, address, timeout).await?;
        let (mut incoming, mut tls) = (BytesMut::new(), None);
        if let Some(connector) = &self.0.connector {
            let handshake = Session::establish(
                (connector.begin(host)?, None),
                (&mut reader, &writer),
                &mut incoming,
            );
            let session = unless(pin!(handshake), pin!(executor::sleep(timeout))).await;
            let late =
                || io::Error::new(io::ErrorKind::TimedOut, "TLS: no response to the handshake");
            tls = Some(session.ok_or_else(late)??);
        }
        Ok(halves(reader, writer, incoming, tls))
    }

    async fn listen(&self, address: &str) -> io::Result<TcpListener> {
        listen_as(self, address, self.0.port.clone(), PEER_REFUSAL).await
    }
}
