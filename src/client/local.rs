//! [`LocalClient`]: a [`Client`] without a thread of its own, for the simulator.

use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_engine::core::{Committed, Consistency, Pending};
use coracle_engine::session::Answer;
use coracle_engine::{Batch, BatchError, CommittedBatch, ShardId};

use super::env::ClientEnv;
use super::{Call, Client, ClientError, Producer, THREAD_ENDED, run};
use crate::shards::{ShardInfo, ShardSpec};

/// A [`Client`] that uses `E` for its tasks, clock and network.
pub struct LocalClient<E> {
    env: E,
    pub(crate) client: Client,
}

#[allow(clippy::missing_errors_doc)] // as the methods of `Client`
impl<E: ClientEnv> LocalClient<E> {
    /// Connects like [`Client::connect`]. `seeds` lists hosts and peer ports.
    pub async fn connect(
        env: E,
        seeds: Vec<(String, u16)>,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let (answer, pending) = Pending::channel(ClientError::Start(THREAD_ENDED.to_owned()));
        env.spawn(run(env.clone(), seeds, timeout, answer));
        Ok(Self { env, client: pending.await? })
    }

    /// Returns the client itself, for [`Shard`](crate::Shard) handles. `clock` must return the same
    /// time as [`ClientEnv::instant`].
    pub fn into_client(self, clock: fn() -> Instant) -> Client {
        Client { clock, ..self.client }
    }

    /// See [`Client::propose`].
    pub fn propose(&self, shard: ShardId, payload: Bytes) -> Pending<Committed, ClientError> {
        self.client.call_plain(self.call(shard, &payload))
    }

    /// Like `Shard::write`, but also tells whether an earlier attempt was applied.
    pub fn propose_once(&self, shard: ShardId, payload: Bytes) -> Pending<Answer, ClientError> {
        self.client.call_once(self.call(shard, &payload))
    }

    /// See [`Client::propose_batch`].
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError<ClientError>> {
        self.client.propose_batch_at(self.env.instant(), shard, batch)
    }

    /// Like `Shard::producer`.
    pub fn producer(&self, shard: ShardId) -> Producer {
        self.client.open_producer(shard)
    }

    /// Like [`Client::create`], but resolves to the id.
    pub fn create_shard(&self, name: String, spec: ShardSpec) -> Pending<ShardId, ClientError> {
        self.client.ensure_shard_at(self.env.instant(), name, spec)
    }

    /// See [`Client::list_shards`].
    pub fn list_shards(&self) -> Pending<Vec<ShardInfo>, ClientError> {
        self.client.list_shards_at(self.env.instant(), String::new(), usize::MAX)
    }

    /// See [`Client::delete_shard`].
    pub fn delete_shard(&self, name: String) -> Pending<bool, ClientError> {
        self.client.delete_shard_at(self.env.instant(), name)
    }

    /// See [`Client::query`].
    pub fn query(
        &self,
        shard: ShardId,
        request: Bytes,
        consistency: Consistency,
    ) -> Pending<Bytes, ClientError> {
        self.client.call_query(self.call(shard, &request), consistency)
    }

    /// See [`Client::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { env: self.env.clone(), client: self.client.with_timeout(timeout) }
    }

    fn call<'a>(&self, shard: ShardId, payload: &'a [u8]) -> Call<'a> {
        Call { shard, payload, grouping: None, now: self.env.instant() }
    }
}
