//! [`LocalClient`]: a [`Client`] without a thread of its own, for the simulator.

use std::time::{Duration, Instant};

use coracle_base::ShardId;
use coracle_engine::call::pending;
use coracle_engine::core::Pending;
use coracle_shard::machine::layers::session::Answer;

use super::env::ClientEnv;
use super::{Client, ClientError, THREAD_ENDED, run};

/// A [`Client`] that uses a [`ClientEnv`] for its tasks and network, and still needs its clock.
pub struct LocalClient(Client);

#[allow(clippy::missing_errors_doc)] // as the methods of `Client`
impl LocalClient {
    /// Connects like [`Client::connect`]. `seeds` lists hosts and peer ports.
    pub async fn connect(
        env: impl ClientEnv,
        seeds: Vec<(String, u16)>,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let (answer, pending) = pending::channel(ClientError::Start(THREAD_ENDED.to_owned()));
        env.spawn(run(env.clone(), seeds, timeout, answer));
        Ok(Self(pending.await?))
    }

    /// Returns the client itself, for [`Shard`](crate::Shard) handles. `clock` must return the same
    /// time as [`ClientEnv::instant`].
    pub fn into_client(self, clock: fn() -> Instant) -> Client {
        Client { clock, ..self.0 }
    }

    /// Like `Shard::write`, but also tells whether an earlier attempt was applied.
    pub fn write(client: &Client, shard: ShardId, command: &[u8]) -> Pending<Answer, ClientError> {
        client.call_once(client.call(shard, command))
    }
}
