//! Lets the client library run in the simulator.

use std::cell::RefCell;
use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use coracle::Client;
use coracle::error::ClientError;
use coracle::internals::{ClientEnv, LocalClient};
use coracle_base::env::Env;

use super::env::SimEnv;
use super::world::{WeakWorld, World};

/// The host of the first client. Nodes have lower host numbers.
pub(crate) const FIRST_HOST: u16 = 100;

thread_local! {
    /// The run on this thread. A client is `Send`, so it cannot hold the world itself.
    static WORLD: RefCell<Option<WeakWorld>> = const { RefCell::new(None) };
}

fn clock() -> Instant {
    let world = WORLD.with_borrow(|world| world.as_ref()?.upgrade());
    instant_at(world.map_or(Duration::ZERO, |world| world.now()))
}

/// Connects a client whose timeouts are in simulated time. The clock of `env` must not drift.
pub(crate) async fn connect(
    world: &World,
    env: SimEnv,
    seeds: Vec<(String, u16)>,
    timeout: Duration,
) -> Result<Client, ClientError> {
    WORLD.set(Some(world.downgrade()));
    Ok(LocalClient::connect(env, seeds, timeout).await?.into_client(clock))
}

/// Converts a simulated time to the clock of a client's deadlines.
fn instant_at(now: Duration) -> Instant {
    // Only differences between instants matter, so any origin gives the same run.
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    *ORIGIN + now
}

impl ClientEnv for SimEnv {
    fn instant(&self) -> Instant {
        instant_at(self.now())
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<String>> {
        Ok(vec![format!("{host}:{port}")])
    }
}
