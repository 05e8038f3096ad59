//! [`MemoryEnv`], the environment of a node or a client in memory.

pub mod executor;
pub mod network;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use coracle_base::env::Env;
use coracle_wal::mem::MemDisk;
use futures_util::FutureExt;

use self::executor::{Clock, Spawner};
use self::network::{Host, Incoming, Network, Stream};

/// The environment of a node or a client in memory.
#[derive(Clone)]
pub struct MemoryEnv {
    /// The node or client that runs in it.
    pub host: Host,
    /// Starts the host's tasks.
    pub spawner: Spawner,
    /// The clock that all hosts share.
    pub clock: Rc<Clock>,
    /// The network that all hosts share.
    pub network: Rc<RefCell<Network>>,
}

impl MemoryEnv {
    /// Returns true if the host is a node, not a client.
    pub fn is_node(&self) -> bool {
        matches!(self.host, Host::Node(_))
    }
}

impl Env for MemoryEnv {
    type Disk = MemDisk;
    type Listener = Incoming;
    type Reader = Stream;
    type Writer = Stream;

    fn now(&self) -> Duration {
        self.clock.now()
    }

    fn unix_ms(&self) -> u64 {
        let real = self
            .clock
            .wall_start
            .get()
            .or_else(|| SystemTime::UNIX_EPOCH.elapsed().ok())
            .unwrap_or_default();
        real.saturating_add(self.clock.wall_offset.get()).as_millis().min(i64::MAX as u128) as u64
    }

    fn random(&self) -> u64 {
        fastrand::u64(..)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawner.spawn(task);
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        // The box keeps this code out of every task that sleeps on an `AnyEnv`.
        self.clock.sleep(duration).boxed_local()
    }

    async fn yield_now(&self) {
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        waker.wake();
        futures_util::pending!();
    }

    async fn connect(&self, address: &str, _timeout: Duration) -> io::Result<(Stream, Stream)> {
        let stream = self.network.borrow_mut().connect(self.host, address)?;
        Ok((stream.clone(), stream))
    }

    async fn listen(&self, address: &str) -> io::Result<Incoming> {
        let Host::Node(node) = self.host else { return Err(io::ErrorKind::Unsupported.into()) };
        Ok(self.network.borrow_mut().listen(node, address))
    }
}
