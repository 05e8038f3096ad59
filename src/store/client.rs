//! [`StoreClient`], which sends the built-in commands.

use bytes::Bytes;

use super::batch::WriteBatch;
use super::codec::{self, Query};
use super::commands::Commands;
use super::error::{Error, Refusal};
use super::keys::KeyRange;
use super::scan::Scan;
use crate::call::Call;
use crate::client::Grouping;
use crate::{Client, Consistency, ShardId};

/// Spreads keys over the fixed shards, which must all be [stores](super::Store::new), by their
/// hash. It works from any process,
/// thread or async runtime, finds the leaders, and retries. Clones share their connections.
///
/// A write is sent when the method is called, and is applied **exactly once**. Writes to one shard
/// are applied in the order of the calls, and share log entries when many are in flight. Every call
/// can fail with an [`Error`].
#[derive(Clone, Debug)]
pub struct StoreClient {
    client: Client,
    consistency: Consistency,
}

impl StoreClient {
    /// Wraps a connected client. Reads are linearizable.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client, consistency: Consistency::Linearizable }
    }

    /// Returns a clone whose reads have the given consistency.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { client: self.client.clone(), consistency }
    }

    /// Returns the shard that owns `key`. If the key has a `{tag}`, only the tag counts.
    #[must_use]
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> ShardId {
        self.client.shard_of(key.as_ref())
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Pending<Option<Bytes>> {
        let key = key.as_ref();
        Pending::new(get(&self.client, self.shard_of(key), key, self.consistency))
    }

    /// Sets `key` to `value`.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Pending<()> {
        self.send(WriteBatch::new().put(key, value), |is_applied| is_applied.then_some(()))
    }

    /// Removes `key`, if it exists.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Pending<()> {
        self.send(WriteBatch::new().delete(key), |is_applied| is_applied.then_some(()))
    }

    /// Sets `key` to `new` if its value is `expected`, and returns whether it did. `None` stands
    /// for an absent key.
    pub fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Pending<bool> {
        let key = key.as_ref();
        self.write(WriteBatch::new().add(true, key, expected).add(false, key, new))
    }

    /// Applies `batch` atomically. Returns false, and changes nothing, if a condition is not met.
    pub fn write(&self, batch: WriteBatch) -> Pending<bool> {
        self.send(batch, Some)
    }

    /// Returns the first `limit` keys in `range` with their values, in ascending order. To
    /// continue, scan the range [after](KeyRange::after) the last key.
    ///
    /// A scan merges several reads of every shard, so it is not atomic: it may see only some of
    /// the writes that are made while it runs.
    pub fn scan(&self, range: KeyRange, limit: usize) -> Pending<Vec<(Bytes, Bytes)>> {
        self.scan_shards((0..self.client.shards()).map(ShardId).collect(), range, limit)
    }

    /// Like [`scan`](Self::scan), but reads only one shard. Use it for keys with the same `{tag}`.
    pub fn scan_shard(
        &self,
        shard: ShardId,
        range: KeyRange,
        limit: usize,
    ) -> Pending<Vec<(Bytes, Bytes)>> {
        self.scan_shards(vec![shard], range, limit)
    }

    fn scan_shards(
        &self,
        shards: Vec<ShardId>,
        range: KeyRange,
        limit: usize,
    ) -> Pending<Vec<(Bytes, Bytes)>> {
        let (client, consistency) = (self.client.clone(), self.consistency);
        Pending::new(Scan { client, consistency, shards, range, limit }.run())
    }

    fn send<T: 'static>(&self, batch: WriteBatch, result: fn(bool) -> Option<T>) -> Pending<T> {
        Pending::new(write(&self.client, &|command| self.shard_of_command(command), batch, result))
    }

    fn shard_of_command(&self, command: &[u8]) -> Result<ShardId, Error> {
        let mut shard = None;
        for operation in codec::operations(command)? {
            let second = self.shard_of(operation?.key);
            let first = *shard.get_or_insert(second);
            if first != second {
                return Err(Error::CrossShard { first, second });
            }
        }
        Ok(shard.unwrap_or(ShardId(0)))
    }
}

/// Starts to read `key`.
pub(super) fn get(
    client: &Client,
    shard: ShardId,
    key: &[u8],
    consistency: Consistency,
) -> impl Future<Output = Result<Option<Bytes>, Error>> + use<> {
    let sent = Refusal::check(key, None).map(|()| {
        let request = Query::Get(key).encode();
        let call = client.call(shard, &request).grouped(codec::QUERY_GROUPING);
        client.call_query(call, consistency)
    });
    async move {
        let (exists, value) = codec::decode_reply(sent?.await?)?;
        Ok(exists.then_some(value))
    }
}

/// Starts to write `batch`. `result` returns `None` for an answer that the built-in commands never give.
pub(super) fn write<T>(
    client: &Client,
    shard_of: &dyn Fn(&[u8]) -> Result<ShardId, Error>,
    batch: WriteBatch,
    result: fn(bool) -> Option<T>,
) -> impl Future<Output = Result<T, Error>> + use<T> {
    let sent = batch.encode().map_err(Error::from).and_then(|command| {
        let grouping = Grouping {
            join: codec::join,
            split: codec::split_written,
            frees_space: Commands::frees_space(&command),
        };
        Ok(client.call_once(client.call(shard_of(&command)?, &command).grouped(grouping)))
    });
    async move {
        let reply = sent?.await?.reply.ok_or(Error::UnknownReply)?;
        let (is_applied, rest) = codec::decode_reply(codec::without_timers(&reply))?;
        result(is_applied).filter(|_| rest.is_empty()).ok_or(Error::UnknownReply)
    }
}

/// The result of a [`StoreClient`]'s call.
#[doc(hidden)]
pub type Pending<T> = Call<T, Error>;
