//! Lets the client library run in the simulator.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use coracle::ClientEnv;
use coracle_engine::env::Env;

use super::env::SimEnv;

/// The host of the first client. Nodes have lower host numbers.
pub(crate) const FIRST_HOST: u16 = 100;

/// Converts a simulated time to the clock of a client's deadlines.
pub(crate) fn instant_at(now: Duration) -> Instant {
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
