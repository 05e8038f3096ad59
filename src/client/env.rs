//! The clock, network and name resolution of a client, as a trait that the simulator can implement.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use coracle_base::env::Env;
use coracle_base::unless;
use coracle_io::any::AnyEnv;
use coracle_io::runtime;
use coracle_io::runtime::GlommioEnv;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

/// An [`Env`] that also has a clock for deadlines and resolves names.
#[allow(async_fn_in_trait)] // the futures stay on the thread of the client
pub trait ClientEnv: Env {
    /// Returns the current time on the clock that deadlines refer to.
    fn instant(&self) -> Instant;

    /// Resolves a host to addresses in the form that [`Env::connect`] takes.
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<String>>;

    /// Waits for a deadline that is `left` away. An environment overrides this if [`Env::sleep`]
    /// and [`instant`](Self::instant) use different clocks.
    fn sleep_to_deadline(&self, left: Duration) -> impl Future<Output = ()> {
        self.sleep(left)
    }

    /// Returns the environment of production, unless the network is simulated.
    fn real(&self) -> Option<&GlommioEnv> {
        None
    }
}

/// Callers compute deadlines on their own threads, so those are in real time even in memory. The tasks of a
/// node in memory, such as its couriers, follow the cluster's clock.
impl ClientEnv for AnyEnv {
    fn real(&self) -> Option<&GlommioEnv> {
        match self {
            Self::Real(env) => Some(env),
            Self::Memory(_) => None,
        }
    }

    fn instant(&self) -> Instant {
        match self {
            Self::Memory(env) if env.is_node() => env.clock.instant(),
            _ => Instant::now(),
        }
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<String>> {
        let name = format!("{host}:{port}");
        if let Self::Memory(_) = self {
            return Ok(vec![name]);
        }
        let addresses = match name.parse::<SocketAddr>() {
            Ok(address) => Ok(vec![address]),
            Err(_) => coracle_io::executor::unblock(move || runtime::resolve(&name)).await,
        };
        let addresses = addresses.map_err(io::Error::other)?;
        Ok(addresses.iter().map(|address| format!("{host}/{address}")).collect())
    }

    async fn sleep_to_deadline(&self, left: Duration) {
        if !matches!(self, Self::Memory(env) if !env.is_node()) {
            return self.sleep(left).await;
        }
        // The cluster's clock may skip ahead or lag behind, so check the real time often.
        let deadline = Instant::now() + left;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            self.sleep(left.min(Duration::from_millis(10))).await;
        }
    }
}

/// Runs `work` until the deadline. Does not start it if the deadline has already been reached.
pub(super) async fn before<T>(
    env: &impl ClientEnv,
    deadline: Instant,
    work: impl Future<Output = T>,
) -> Option<T> {
    let left = deadline.checked_duration_since(env.instant()).filter(|left| !left.is_zero())?;
    unless(pin!(work), pin!(env.sleep_to_deadline(left))).await
}

/// A timer for a deadline that is often postponed. A postponement does not rearm the timer; the
/// timer is rearmed only when the old deadline expires.
pub(super) struct Alarm<E> {
    env: E,
    timer: Option<(Instant, LocalBoxFuture<'static, ()>)>,
}

impl<E: ClientEnv> Alarm<E> {
    pub(super) fn new(env: E) -> Self {
        Self { env, timer: None }
    }

    pub(super) fn poll_until(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        loop {
            if let Some((_, timer)) = self.timer.as_mut().filter(|(end, _)| *end <= deadline) {
                ready!(timer.poll_unpin(cx));
            }
            self.timer = None;
            let (env, left) =
                (self.env.clone(), deadline.saturating_duration_since(self.env.instant()));
            if left.is_zero() {
                return Poll::Ready(());
            }
            self.timer = Some((deadline, async move { env.sleep(left).await }.boxed_local()));
        }
    }
}
