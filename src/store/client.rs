//! [`StoreClient`], which spreads keys over the fixed shards.

use std::borrow::Cow;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_engine::core::Consistency;

use super::batch::WriteBatch;
use super::calls::{Target, common_calls};
use super::error::Error;
use super::keys::KeyRange;
use super::placement::Placement;
use super::scan::Scan;
use crate::call::Call;
use crate::client::Client;

/// Spreads keys over the fixed shards, which must all be [stores](super::Store::new), by their hash
/// or [by range](Self::create_ranged). It works from any process, thread or async runtime, finds the
/// leaders, and retries. Clones share their connections.
///
/// A write is sent when the method is called, and is applied **exactly once**. Writes to one shard
/// are applied in the order of the calls, and share log entries when many are in flight. Every call
/// can fail with an [`Error`].
#[derive(Clone, Debug)]
pub struct StoreClient {
    client: Client,
    placement: Placement,
    consistency: Consistency,
}

impl StoreClient {
    /// Returns a client that places keys by their hash, without asking the cluster. A store with
    /// boundaries refuses the keys that it misplaces. Reads are linearizable.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client, placement: Placement::Hashed, consistency: Consistency::Linearizable }
    }

    /// Returns a client that uses the store's boundaries, or hashes if it has none.
    pub fn open(client: Client) -> Call<Self, Error> {
        Call::new(async move {
            Ok(Self { placement: Placement::open(&client).await?, ..Self::new(client) })
        })
    }

    /// Makes an empty store place its keys by range, permanently, and returns a client for it. Each
    /// boundary is the first key of the next shard, so there is one fewer than there are shards.
    ///
    /// Await it before any client writes. It is safe to repeat with the same boundaries, also once the
    /// store has keys.
    ///
    /// # Errors
    /// [`Error::InvalidBoundaries`], or [`AlreadyPlaced`](super::Refusal::AlreadyPlaced) if the store
    /// has hashed keys or other boundaries.
    pub fn create_ranged(
        client: Client,
        boundaries: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Call<Self, Error> {
        let boundaries =
            boundaries.into_iter().map(|it| Bytes::copy_from_slice(it.as_ref())).collect();
        Call::new(async move {
            let placement = Placement::create(&client, boundaries).await?;
            Ok(Self { placement, ..Self::new(client) })
        })
    }

    /// Returns a clone whose reads have the given consistency.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// Returns the shard that owns `key`. If a hashed key has a `{tag}`, only the tag counts.
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> ShardId {
        self.placement.shard_of(&self.client, key.as_ref())
    }

    common_calls!(Error);

    /// Like [`scan`](Self::scan), but reads only one shard. Use it for keys with the same `{tag}`.
    pub fn scan_shard(
        &self,
        shard: ShardId,
        range: KeyRange,
        limit: usize,
    ) -> Call<Vec<(Bytes, Bytes)>, Error> {
        let target = Target { placement: Cow::Owned(Placement::One(shard)), ..self.target() };
        Scan::new(&target, range).limit(limit).into_vec()
    }

    fn target(&self) -> Target<'_> {
        let placement = Cow::Borrowed(&self.placement);
        Target { client: &self.client, placement, consistency: self.consistency }
    }
}
