//! The superseded methods of [`Client`] and its streams.

use bytes::Bytes;

use crate::client::{Client, ClientError, Producer};
use crate::handle::{HasEvents, KindEvents};
use crate::sessions::Answer;
use crate::{Committed, Pending, ShardId, ShardSpec};

#[doc(hidden)]
impl Client {
    /// Superseded by [`Client::create`].
    pub fn create_shard(
        &self,
        name: impl Into<String>,
        spec: ShardSpec,
    ) -> Pending<ShardId, ClientError> {
        self.ensure_shard(name.into(), spec)
    }

    /// Calls [`Client::propose`] for each payload.
    pub fn propose_many(
        &self,
        shard: ShardId,
        payloads: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Vec<Pending<Committed, ClientError>> {
        payloads.into_iter().map(|payload| self.propose(shard, payload)).collect()
    }

    /// Superseded by `Shard::write`.
    pub fn propose_once(
        &self,
        shard: ShardId,
        payload: impl Into<Bytes>,
    ) -> Pending<Answer, ClientError> {
        self.call_once(self.call(shard, &payload.into()))
    }

    /// Superseded by `Shard::producer`.
    #[must_use]
    pub fn producer(&self, shard: ShardId) -> Producer {
        self.open_producer(shard)
    }
}

#[doc(hidden)]
impl<K: HasEvents> KindEvents<K> {
    /// Returns the stream as it is.
    #[deprecated = "every stream of a kind reports deletions: remove this call"]
    pub fn with_deletions(self) -> Self {
        self
    }
}
