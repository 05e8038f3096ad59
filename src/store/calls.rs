//! The calls that a [`StoreClient`](super::StoreClient) and a `Shard<Store>` have in common.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use bytes::{Buf, Bytes};
use coracle_base::ShardId;
use coracle_engine::core::{Consistency, Pending};
use futures_util::stream::FuturesUnordered;
use futures_util::{TryFutureExt, TryStreamExt};

use super::applied::Applied;
use super::batch::WriteBatch;
use super::codec::{self, Control, Query};
use super::commands::Commands;
use super::error::{Error, Refusal};
use super::keys::KeyRange;
use super::limits::{GET_KEYS_AT_ONCE, SCAN_SHARDS_AT_ONCE};
use super::placement::Placement;
use crate::call::{Call, Decode, Request};
use crate::client::{Client, ClientError, Grouping};
use crate::shards::Calls;

/// A value with its revision and its deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    /// The value.
    pub value: Bytes,
    /// The revision of the key's last write, which is never 0. Each later write to the same shard has
    /// a higher one, even if the key was deleted in between. Revisions of different shards are unrelated.
    pub revision: u64,
    /// The time from which the key is gone, by the leader's clock.
    pub expires_at: Option<SystemTime>,
}

/// The shards that a call may go to.
pub(super) struct Target<'a> {
    pub client: &'a Client,
    pub placement: Cow<'a, Placement>,
    pub consistency: Consistency,
}

/// The error type of a handle.
pub(super) trait CallError: From<Error> + Send + 'static {}

impl<E: From<Error> + Send + 'static> CallError for E {}

/// Wraps the steps of a call.
pub(super) fn call<T, E: CallError>(
    steps: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Call<T, E> {
    Call::new(steps.err_into())
}

impl Target<'_> {
    fn shard_of(&self, key: &[u8]) -> Result<ShardId, Refusal> {
        Refusal::check(key, None).map(|()| self.placement.shard_of(self.client, key))
    }

    pub fn get<E: CallError>(&self, key: &[u8]) -> Call<Option<Bytes>, E> {
        let send = |shard| query(self.client, shard, &Query::Get(key), self.consistency);
        let sent = self.shard_of(key).map(send);
        call(async move { value_of(sent?.await?) })
    }

    pub fn get_item<E: CallError>(&self, key: &[u8]) -> Call<Option<Item>, E> {
        let send =
            |shard| (shard, query(self.client, shard, &Query::GetItem(key), self.consistency));
        let (sent, client, key) = (self.shard_of(key).map(send), self.client.clone(), key.to_vec());
        call(async move {
            let (shard, reply) = sent?;
            let item = item_of(reply.await?)?;
            if item.as_ref().is_none_or(|item| item.revision > 0) {
                return Ok(item);
            }
            // The shard has no revisions yet, so the next put would not change this one.
            let (placement, consistency) =
                (Cow::Owned(Placement::One(shard)), Consistency::Linearizable);
            Target { client: &client, placement, consistency }
                .commit::<Error>(WriteBatch::new())
                .await?;
            item_of(query(&client, shard, &Query::GetItem(&key), consistency).await?)
        })
    }

    pub fn get_many<E: CallError>(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Call<Vec<Option<Bytes>>, E> {
        let mut by_shard = BTreeMap::<ShardId, (Vec<usize>, Vec<Bytes>)>::new();
        for (place, key) in keys.into_iter().enumerate() {
            let (places, gets) = match self.shard_of(key.as_ref()) {
                Ok(shard) => by_shard.entry(shard).or_default(),
                Err(refusal) => return call(async move { Err(refusal.into()) }),
            };
            places.push(place);
            gets.push(Query::Get(key.as_ref()).encode());
        }
        let (client, consistency) = (self.client.clone(), self.consistency);
        let read = in_turns(by_shard, move |(shard, (places, gets))| {
            let values = get_all(client.clone(), shard, gets, consistency);
            async move { Ok(places.into_iter().zip(values.await?)) }
        });
        call(async move {
            let mut values = Vec::from_iter(read.await?.into_iter().flatten());
            values.sort_by_key(|(place, _)| *place);
            Ok(values.into_iter().map(|(_, value)| value).collect())
        })
    }

    pub fn apply<E: CallError>(&self, batch: WriteBatch) -> Call<(), E> {
        self.send(batch, |reply| match revision_of(reply)? {
            Some(_) => Ok(()),
            None => Err(Error::from(Refusal::ConditionFailed).into()),
        })
    }

    pub fn write<E: CallError>(&self, batch: WriteBatch) -> Call<Applied, E> {
        self.send(batch, |reply| Ok(revision_of(reply)?.is_some().into()))
    }

    pub fn commit<E: CallError>(&self, batch: WriteBatch) -> Call<Option<u64>, E> {
        self.send(batch.extended(), |reply| Ok(revision_of(reply)?))
    }

    fn send<T: 'static, E: CallError>(
        &self,
        batch: WriteBatch,
        decode: Decode<T, E>,
    ) -> Call<T, E> {
        let sent = batch.into_command().map_err(Error::from).and_then(|command| {
            let grouping = Grouping {
                join: codec::join,
                split: codec::split_written,
                frees_space: Commands::frees_space(&command),
            };
            let shard = self.shard_of_command(&command)?;
            self.client.kinds.check_fixed(shard, Calls::Store)?;
            super::removal::note_write(self.client, shard, &command);
            let call = self.client.call(shard, &command);
            Ok(self.client.call_once(call.grouped(grouping)))
        });
        match sent {
            Ok(sent) => Call::request(Request::Write(sent), decode),
            Err(error) => call(async move { Err(error) }),
        }
    }

    fn shard_of_command(&self, command: &[u8]) -> Result<ShardId, Error> {
        if let Placement::One(shard) = *self.placement {
            return Ok(shard);
        }
        let mut shard = None;
        for operation in codec::operations(command)? {
            let second = self.shard_of(operation?.key)?;
            let first = *shard.get_or_insert(second);
            if first != second {
                return Err(Error::CrossShard { first, second });
            }
        }
        Ok(shard.unwrap_or(ShardId(0)))
    }

    pub fn stop_watches<E: CallError>(&self) -> Call<(), E> {
        let (client, shards) =
            (self.client.clone(), self.placement.shards_of(self.client, &KeyRange::all()));
        let stopped = in_turns(shards, move |shard| control(&client, shard, &Control::StopWatches));
        call(async move { stopped.await.map(drop) })
    }
}

/// Starts a query, which may share its request with others.
pub(super) fn query(
    client: &Client,
    shard: ShardId,
    query: &Query<'_>,
    consistency: Consistency,
) -> Pending<Bytes, ClientError> {
    client
        .call_query(client.call(shard, &query.encode()).grouped(codec::QUERY_GROUPING), consistency)
}

/// Starts a command, and returns the body of its reply.
pub(super) fn control(client: &Client, shard: u32, command: &Control<'_>) -> Call<Bytes, Error> {
    let send =
        |()| Request::Write(client.call_once(client.call(ShardId(shard), &command.encode())));
    let sent = client.kinds.check_fixed(ShardId(shard), Calls::Store).map(send);
    Call::request(sent.unwrap_or_else(Request::failed), |reply| {
        value_of(codec::without_timers(&Bytes::copy_from_slice(reply?)))?.ok_or(Error::UnknownReply)
    })
}

/// Runs `start` for each shard, for a limited number at a time. The first ones start at once. The
/// results are in any order.
pub(super) fn in_turns<S, T, F: Future<Output = Result<T, Error>>>(
    shards: impl IntoIterator<Item = S>,
    start: impl FnMut(S) -> F,
) -> impl Future<Output = Result<Vec<T>, Error>> {
    let mut calls = shards.into_iter().map(start);
    let mut running = FuturesUnordered::from_iter(calls.by_ref().take(SCAN_SHARDS_AT_ONCE));
    async move {
        let mut results = Vec::new();
        while let Some(result) = running.try_next().await? {
            results.push(result);
            running.extend(calls.next());
        }
        Ok(results)
    }
}

/// Starts to send `gets` in groups. A shard answers each group from one state.
fn get_all(
    client: Client,
    shard: ShardId,
    gets: Vec<Bytes>,
    consistency: Consistency,
) -> Call<Vec<Option<Bytes>>, Error> {
    let send = move |rest: &[Bytes]| {
        let group = rest.chunks(GET_KEYS_AT_ONCE).next()?;
        Some(client.query(shard, codec::join(group), consistency))
    };
    let (mut next, mut values) = (send(&gets), Vec::with_capacity(gets.len()));
    call(async move {
        while let Some(reply) = next {
            let reply = reply.await?;
            let replies = codec::split(&reply);
            if replies.is_empty() {
                return value_of(reply).and(Err(Error::UnknownReply));
            }
            for reply in replies {
                values.push(value_of(reply)?);
            }
            next = send(gets.get(values.len()..).ok_or(Error::UnknownReply)?);
        }
        Ok(values)
    })
}

fn value_of(reply: Bytes) -> Result<Option<Bytes>, Error> {
    codec::decode_reply(reply).map(|(is_yes, rest)| is_yes.then_some(rest))
}

fn item_of(reply: Bytes) -> Result<Option<Item>, Error> {
    let Some(mut value) = value_of(reply)? else { return Ok(None) };
    let mut number = || value.try_get_u64_le().map_err(|_| Error::UnknownReply);
    let (revision, deadline_ms) = (number()?, number()?);
    let expires_at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(deadline_ms));
    Ok(Some(Item { value, revision, expires_at: expires_at.filter(|_| deadline_ms > 0) }))
}

/// Returns the revision of a batch that was applied. It is 0 unless the batch was extended.
pub(super) fn revision_of(reply: Result<&[u8], ClientError>) -> Result<Option<u64>, Error> {
    let reply = match reply? {
        [codec::YES] => return Ok(Some(0)),
        other => codec::without_timers(&Bytes::copy_from_slice(other)),
    };
    match reply[..] {
        [codec::NO] => Ok(None),
        [codec::YES] => Ok(Some(0)),
        [codec::YES_AT, ref number @ ..] => {
            Ok(Some(u64::from_le_bytes(number.try_into().map_err(|_| Error::UnknownReply)?)))
        }
        _ => value_of(reply).and(Err(Error::UnknownReply)),
    }
}

/// Defines the common methods of a handle that has a method `target`, and fails with `$error`.
macro_rules! common_calls {
    ($error:ty) => {
        /// Returns the value of `key`.
        pub fn get(&self, key: impl AsRef<[u8]>) -> Call<Option<Bytes>, $error> {
            self.target().get(key.as_ref())
        }

        /// Returns the value of `key` with its revision and its deadline. If the shard has not used
        /// revisions before, this takes a write.
        pub fn get_item(&self, key: impl AsRef<[u8]>) -> Call<Option<super::Item>, $error> {
            self.target().get_item(key.as_ref())
        }

        /// Returns the values of `keys`, in the same order. The keys of one shard are read at one
        /// moment, if they are at most 256 and their values have at most 250 KiB.
        pub fn get_many(
            &self,
            keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
        ) -> Call<Vec<Option<Bytes>>, $error> {
            self.target().get_many(keys)
        }

        /// Sets `key` to `value`. The key no longer expires.
        pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<(), $error> {
            self.target().apply(WriteBatch::new().put(key, value))
        }

        /// Sets `key` to `value` for `ttl`, unless it is written again. From its deadline on, by the
        /// leader's clock, the key is gone for conditions and linearizable reads.
        pub fn put_expiring(
            &self,
            key: impl AsRef<[u8]>,
            value: impl AsRef<[u8]>,
            ttl: std::time::Duration,
        ) -> Call<(), $error> {
            self.target().apply(WriteBatch::new().put_expiring(key, value, ttl))
        }

        /// Removes `key`, if it exists.
        pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<(), $error> {
            self.target().apply(WriteBatch::new().delete(key))
        }

        /// Removes the keys in `range`, and returns their number.
        ///
        /// Each shard removes up to 2,048 keys or 4 MiB atomically, and the call repeats that while
        /// it is awaited. It may thus also remove keys that are written meanwhile. After **any**
        /// error, some keys may be gone, and calling it again removes the rest.
        ///
        /// If you drop the call, the client finishes it, and logs a warning if it cannot. It stops rather than
        /// remove a key that the same client has written after the call.
        pub fn delete_range(&self, range: KeyRange) -> Call<u64, $error> {
            super::removal::start(&self.target(), range)
        }

        /// Sets `key` to `new` if its value is `expected`, and returns whether it did. `None` stands
        /// for an absent key.
        pub fn compare_and_set(
            &self,
            key: impl AsRef<[u8]>,
            expected: Option<&[u8]>,
            new: Option<&[u8]>,
        ) -> Call<super::Applied, $error> {
            use super::codec::Action::{Expect, Set};
            let key = key.as_ref();
            self.write(WriteBatch::new().add(key, Expect(expected)).add(key, Set(new)))
        }

        /// Like [`write`](Self::write), but a condition that is not met is the error
        /// [`ConditionFailed`](super::Refusal::ConditionFailed). Use it for a batch without conditions.
        pub fn apply(&self, batch: WriteBatch) -> Call<(), $error> {
            self.target().apply(batch)
        }

        /// Applies `batch` atomically and exactly once, and returns whether it did. It changes nothing if a
        /// condition is not met.
        pub fn write(&self, batch: WriteBatch) -> Call<super::Applied, $error> {
            self.target().write(batch)
        }

        /// Like [`write`](Self::write), but returns the [revision](super::Item::revision) of the keys
        /// that the batch has put, or `None` if a condition is not met.
        pub fn commit(&self, batch: WriteBatch) -> Call<Option<u64>, $error> {
            self.target().commit(batch)
        }

        /// Returns a stream of the keys in `range` with their values, in ascending order.
        pub fn range(&self, range: KeyRange) -> super::Scan<$error> {
            super::Scan::new(&self.target(), range)
        }

        /// Returns the first `limit` pairs of [`range`](Self::range). To continue, scan the range
        /// [after](KeyRange::after) the last key.
        pub fn scan(&self, range: KeyRange, limit: usize) -> Call<Vec<(Bytes, Bytes)>, $error> {
            self.range(range).limit(limit).into_vec()
        }

        /// Starts to watch the keys in `range`. The stream has all changes after the call completes.
        ///
        /// The store records these changes until [`stop_watches`](Self::stop_watches), even without a
        /// watcher, so that a watch can be resumed.
        pub fn watch(&self, range: KeyRange) -> Call<super::Watch<$error>, $error> {
            super::watch::start(&self.target(), range)
        }

        /// Continues a watch from its [`position`](super::Watch::position), in any process.
        pub fn resume_watch(
            &self,
            position: super::WatchPosition,
        ) -> Call<super::Watch<$error>, $error> {
            super::watch::resume(&self.target(), position)
        }

        /// Sets which changes each shard keeps for watches. With `None`, it returns to the
        /// [retention of its kind](crate::Kind::retention). Await the call, and repeat it after an
        /// error, because only some shards may have the new setting.
        pub fn keep_changes(
            &self,
            retention: impl Into<Option<coracle_shard::feed::Retention>>,
        ) -> Call<(), $error> {
            super::watch::keep_changes(&self.target(), retention.into())
        }

        /// Stops recording changes. The watches of **all** clients end with the error `Gone`.
        pub fn stop_watches(&self) -> Call<(), $error> {
            self.target().stop_watches()
        }
    };
}
pub(super) use common_calls;
