//! The calls of a client of the key-value store.

use std::time::UNIX_EPOCH;

use coracle::Shard;
use coracle::store::{Applied, Item, KeyRange, StoreClient, WatchPosition, WriteBatch};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use crate::buffer::bytes_of;
use crate::call::{Call, Limits, Value};
use crate::error::{StoreError, raise_invalid};
use crate::feed::retention;
use crate::items::Items;
use crate::{Client, RequestId, consistency, duration};

type Key<'py> = Bound<'py, PyAny>;

/// A key, and its value or `None` for an absent key.
type Pair<'py> = (Key<'py>, Option<Bound<'py, PyAny>>);

/// A prefix, a start and an end.
type Bounds<'py> = (Key<'py>, Key<'py>, Option<Key<'py>>);

/// The writes, the expected values, the expected revisions, and the seconds until the puts expire.
type Parts<'py> = (Vec<Pair<'py>>, Vec<Pair<'py>>, Vec<(Key<'py>, u64)>, Option<f64>);

fn range_of((prefix, start, end): Bounds<'_>) -> PyResult<KeyRange> {
    let range =
        KeyRange::prefix(bytes_of(&prefix, "a prefix")?).at_or_after(bytes_of(&start, "a key")?);
    Ok(match end {
        Some(end) => range.before(bytes_of(&end, "a key")?),
        None => range,
    })
}

fn batch_of((writes, conditions, revisions, ttl): Parts<'_>) -> PyResult<WriteBatch> {
    let (mut batch, ttl) = (WriteBatch::new(), ttl.map(duration).transpose()?);
    for (key, revision) in revisions {
        batch = batch.if_revision(bytes_of(&key, "a key")?, revision);
    }
    let all = conditions.iter().map(|it| (true, it)).chain(writes.iter().map(|it| (false, it)));
    for (is_condition, (key, value)) in all {
        let key = bytes_of(key, "a key")?;
        let value = value.as_ref().map(|value| bytes_of(value, "a value")).transpose()?;
        batch = match (is_condition, value, ttl) {
            (true, Some(value), _) => batch.if_equal(key, value),
            (true, None, _) => batch.if_absent(key),
            (false, Some(value), None) => batch.put(key, value),
            (false, Some(value), Some(ttl)) => batch.put_expiring(key, value, ttl),
            (false, None, _) => batch.delete(key),
        };
    }
    Ok(batch)
}

fn keys_of(keys: &[Key<'_>]) -> PyResult<Vec<Vec<u8>>> {
    keys.iter().map(|key| Ok(bytes_of(key, "a key")?.to_vec())).collect()
}

fn call<T: 'static>(
    pending: coracle::Call<T, impl StoreError>,
    convert: impl FnOnce(T) -> Value + Send + 'static,
) -> Call {
    Call::new(async move { pending.await.map(convert).map_err(|error| error.raise()) })
}

#[pyclass(frozen)]
pub(crate) struct Store(Target);

enum Target {
    One(Shard<coracle::Store>),
    Fixed(StoreClient),
}

/// Evaluates `$body` for either kind of target.
macro_rules! on {
    ($own:ident, |$store:ident| $body:expr) => {
        match &$own.0 {
            Target::One($store) => $body,
            Target::Fixed($store) => $body,
        }
    };
}

#[pymethods]
impl Store {
    #[new]
    fn new(client: &Client, shard: Option<u32>, staleness: Option<f64>) -> PyResult<Self> {
        let consistency = consistency(staleness)?;
        Ok(Self(match shard {
            Some(id) => {
                Target::One(client.handle::<coracle::Store>(id).with_consistency(consistency))
            }
            None => Target::Fixed(StoreClient::new(client.0.clone()).with_consistency(consistency)),
        }))
    }

    /// Uses the store's placement, after setting it if there are `boundaries`.
    #[staticmethod]
    fn open(
        client: &Client,
        boundaries: Option<Vec<Key<'_>>>,
        staleness: Option<f64>,
    ) -> PyResult<Call> {
        let (client, consistency) = (client.0.clone(), consistency(staleness)?);
        let opened = match boundaries {
            Some(boundaries) => StoreClient::create_ranged(client, keys_of(&boundaries)?),
            None => StoreClient::open(client),
        };
        Ok(object(opened, move |it| Self(Target::Fixed(it.with_consistency(consistency)))))
    }

    /// The result is a list with at most one value, because `None` means "pending".
    fn get(&self, key: &Key<'_>) -> PyResult<Call> {
        let key = bytes_of(key, "a key")?;
        let list = |value: Option<_>| Value::List(value.map(Vec::from).into_iter().collect());
        Ok(on!(self, |store| call(store.get(key), list)))
    }

    /// An absent key has revision 0.
    fn get_item(&self, key: &Key<'_>) -> PyResult<Call> {
        let key = bytes_of(key, "a key")?;
        let fields = |item| match item {
            Some(Item { value, revision, expires_at, .. }) => {
                let expires_at = expires_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
                Value::Item(value.into(), revision, expires_at.map(|time| time.as_secs_f64()))
            }
            None => Value::Item(Vec::new(), 0, None),
        };
        Ok(on!(self, |store| call(store.get_item(key), fields)))
    }

    fn get_many(&self, keys: Vec<Key<'_>>) -> PyResult<Call> {
        let list = |all: Vec<Option<_>>| {
            Value::Options(all.into_iter().map(|it| it.map(Vec::from)).collect())
        };
        Ok(on!(self, |store| call(store.get_many(keys_of(&keys)?), list)))
    }

    fn write(&self, batch: Parts<'_>) -> PyResult<Call> {
        let flag = |applied: Applied| Value::Flag(applied.is_applied());
        Ok(on!(self, |store| call(store.write(batch_of(batch)?), flag)))
    }

    fn write_with_id(&self, id: RequestId<'_>, batch: Parts<'_>) -> PyResult<Call> {
        let Target::One(store) = &self.0 else {
            return Err(raise_invalid("a request id needs the handle of one shard"));
        };
        let (store, id) = id.on(store)?;
        Ok(call(store.write_with_id(id, batch_of(batch)?), |applied| Value::Flag(applied.into())))
    }

    /// The result is 0 if a condition is not met.
    fn commit(&self, batch: Parts<'_>) -> PyResult<Call> {
        let number = |revision: Option<u64>| Value::Number(revision.or(Some(0)));
        Ok(on!(self, |store| call(store.commit(batch_of(batch)?), number)))
    }

    fn delete_range(&self, range: Bounds<'_>) -> PyResult<Call> {
        let number = |count| Value::Number(Some(count));
        Ok(on!(self, |store| call(store.delete_range(range_of(range)?), number)))
    }

    fn scan(&self, range: Bounds<'_>, reverse: bool, limit: usize) -> PyResult<Call> {
        Ok(on!(self, |store| {
            let scan = store.range(range_of(range)?).limit(limit);
            call(if reverse { scan.descending() } else { scan }.into_vec(), |pairs| {
                Value::Pairs(pairs.into_iter().map(|it| (it.0.into(), it.1.into())).collect())
            })
        }))
    }

    fn range(&self, range: Bounds<'_>, reverse: bool) -> PyResult<Items> {
        Ok(on!(self, |store| {
            let scan = store.range(range_of(range)?);
            Items::new(if reverse { scan.descending() } else { scan })
        }))
    }

    fn watch(&self, range: Bounds<'_>) -> PyResult<Call> {
        let range = range_of(range)?;
        Ok(on!(self, |store| object(store.watch(range), Items::new)))
    }

    fn resume_watch(&self, position: &[u8]) -> PyResult<Call> {
        let position = WatchPosition::from_bytes(position).map_err(raise_invalid)?;
        Ok(on!(self, |store| object(store.resume_watch(position), Items::new)))
    }

    fn keep_changes(&self, limits: Option<Limits>) -> PyResult<Call> {
        let retention = limits.map(retention).transpose()?;
        Ok(on!(self, |store| call(store.keep_changes(retention), |()| Value::DONE)))
    }

    fn stop_watches(&self) -> Call {
        on!(self, |store| call(store.stop_watches(), |()| Value::DONE))
    }
}

/// Like [`call`], for a result that is an instance of a class.
fn object<T, E: StoreError, O: for<'py> IntoPyObject<'py>>(
    future: impl Future<Output = Result<T, E>> + Send + 'static,
    make: impl FnOnce(T) -> O + Send + 'static,
) -> Call {
    Call::new(async move {
        let made = make(future.await.map_err(|error| error.raise())?);
        Python::attach(|py| made.into_py_any(py)).map(Value::Object)
    })
}
