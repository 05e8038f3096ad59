//! The calls of a [`Shard`] that is a [`Store`].

use bytes::Bytes;

use super::codec::{NO, Query};
use super::error::{self, Refusal};
use super::scan::Scan;
use super::{KeyRange, Store, WriteBatch, client};
use crate::call::Call;
use crate::handle::{Error, Protocol, Shard};
use crate::{Client, ClientError, Consistency, ShardId};

impl Protocol for Store {
    type Refusal = Refusal;

    fn fits(client: &Client, shard: ShardId) -> Call<bool, ClientError> {
        let no_keys = Query::Scan(KeyRange::all().before(""), 0).encode();
        let reply = client.query(shard, no_keys, Consistency::Linearizable);
        Call::new(async move { Ok(reply.await? == [NO][..]) })
    }
}

impl Shard<Store> {
    /// Applies `batch` atomically and exactly once. Returns false, and changes nothing, if one of its
    /// conditions is not met.
    pub fn write(&self, batch: WriteBatch) -> Call<bool, Error<Refusal>> {
        converted(client::write(&self.client, &|_| Ok(self.id()), batch, Some))
    }

    /// Returns the value of `key`.
    pub fn read(&self, key: impl AsRef<[u8]>) -> Call<Option<Bytes>, Error<Refusal>> {
        converted(client::get(&self.client, self.id(), key.as_ref(), self.consistency))
    }

    /// Sets `key` to `value`.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<(), Error<Refusal>> {
        self.write_always(WriteBatch::new().put(key, value))
    }

    /// Removes `key`, if it exists.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<(), Error<Refusal>> {
        self.write_always(WriteBatch::new().delete(key))
    }

    /// Returns the first `limit` keys in `range` with their values, in ascending order. To continue,
    /// scan the range [after](KeyRange::after) the last key. A large scan takes several reads, so it
    /// may see only some of the writes that are made while it runs.
    pub fn scan(&self, range: KeyRange, limit: usize) -> Call<Vec<(Bytes, Bytes)>, Error<Refusal>> {
        let (client, consistency) = (self.client.clone(), self.consistency);
        converted(Scan { client, consistency, shards: vec![self.id()], range, limit }.run())
    }

    fn write_always(&self, batch: WriteBatch) -> Call<(), Error<Refusal>> {
        converted(client::write(&self.client, &|_| Ok(self.id()), batch, |done| done.then_some(())))
    }
}

fn converted<T>(
    call: impl Future<Output = Result<T, error::Error>> + Send + 'static,
) -> Call<T, Error<Refusal>> {
    Call::new(async move {
        call.await.map_err(|error| match error {
            error::Error::Refused(refusal) => Error::Refused(refusal),
            error::Error::Client(cause) => cause.into(),
            other => ClientError::UnreadableReply(other.to_string()).into(),
        })
    })
}
