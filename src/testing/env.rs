//! [`MemoryEnv`], the environment of a node or a client in memory.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime};

use coracle_engine::env::Env;
use coracle_wal::mem::MemDisk;

use super::executor::{Clock, Spawner};
use super::network::{Host, Incoming, Network, Stream};
use crate::client::ClientEnv;

#[derive(Clone)]
pub(super) struct MemoryEnv {
    pub(super) host: Host,
    pub(super) spawner: Spawner,
    pub(super) clock: Rc<Clock>,
    pub(super) network: Rc<RefCell<Network>>,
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

    async fn sleep(&self, duration: Duration) {
        self.clock.sleep(duration).await;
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

/// Callers compute deadlines on their own threads, so deadlines are in real time.
impl ClientEnv for MemoryEnv {
    fn instant(&self) -> Instant {
        Instant::now()
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<String>> {
        Ok(vec![format!("{host}:{port}")])
    }

    async fn sleep_to_deadline(&self, left: Duration) {
        // The cluster's clock may skip ahead or lag behind, so check the real time often.
        let deadline = Instant::now() + left;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            self.sleep(left.min(Duration::from_millis(10))).await;
        }
    }
}
