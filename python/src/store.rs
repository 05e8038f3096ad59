//! The calls of a client of the key-value store.

use coracle::Shard;
use coracle::bytes::Bytes;
use coracle::store::{Error, KeyRange, StoreClient, WriteBatch};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::buffer::bytes_of;
use crate::call::{Call, Value};
use crate::error::{self, Rejected, raise_for_shard};
use crate::{Client, consistency};

/// A key, and its value or `None` for an absent key.
type Pair<'py> = (Bound<'py, PyAny>, Option<Bound<'py, PyAny>>);

fn raise(error: Error) -> PyErr {
    match error {
        Error::Client(error) => error::raise(error),
        Error::UnknownReply => Rejected::new_err("the nodes of this cluster do not run a `Store`"),
        invalid => PyValueError::new_err(invalid.to_string()),
    }
}

fn call<T: 'static, E: 'static>(
    pending: coracle::Call<T, E>,
    convert: fn(T) -> Value,
    raise: fn(E) -> PyErr,
) -> Call {
    Call::new(async move { pending.await.map(convert).map_err(raise) })
}

#[pyclass(frozen)]
pub(crate) struct Store(Target);

enum Target {
    One(Shard<coracle::Store>),
    /// All fixed shards, by the hash of the key.
    Fixed(StoreClient),
}

#[pymethods]
impl Store {
    #[new]
    fn new(client: &Client, shard: Option<u32>, staleness: Option<f64>) -> PyResult<Self> {
        let consistency = consistency(staleness)?;
        Ok(Self(match shard {
            Some(id) => {
                Target::One(client.handle::<coracle::Store>(id)?.with_consistency(consistency))
            }
            None => Target::Fixed(StoreClient::new(client.0.clone()).with_consistency(consistency)),
        }))
    }

    /// The result is a list with at most one value, because `None` means "pending".
    fn get(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let key = bytes_of(key, "a key")?;
        let list = |value: Option<Bytes>| Value::List(value.map(Vec::from).into_iter().collect());
        Ok(match &self.0 {
            Target::One(shard) => call(shard.read(key), list, raise_for_shard),
            Target::Fixed(store) => call(store.get(key), list, raise),
        })
    }

    fn write(&self, writes: Vec<Pair<'_>>, conditions: Vec<Pair<'_>>) -> PyResult<Call> {
        let mut batch = WriteBatch::new();
        let all = conditions.iter().map(|it| (true, it)).chain(writes.iter().map(|it| (false, it)));
        for (is_condition, (key, value)) in all {
            let key = bytes_of(key, "a key")?;
            let value = value.as_ref().map(|value| bytes_of(value, "a value")).transpose()?;
            batch = match (is_condition, value) {
                (true, Some(value)) => batch.if_equal(&*key, &*value),
                (true, None) => batch.if_absent(&*key),
                (false, Some(value)) => batch.put(&*key, &*value),
                (false, None) => batch.delete(&*key),
            };
        }
        Ok(match &self.0 {
            Target::One(shard) => call(shard.write(batch), Value::Flag, raise_for_shard),
            Target::Fixed(store) => call(store.write(batch), Value::Flag, raise),
        })
    }

    fn scan(
        &self,
        start: &Bound<'_, PyAny>,
        end: Option<&Bound<'_, PyAny>>,
        limit: usize,
    ) -> PyResult<Call> {
        let mut range = KeyRange::all().at_or_after(&*bytes_of(start, "a key")?);
        if let Some(end) = end {
            range = range.before(&*bytes_of(end, "a key")?);
        }
        let pairs = |pairs: Vec<(Bytes, Bytes)>| {
            Value::Pairs(pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
        };
        Ok(match &self.0 {
            Target::One(shard) => call(shard.scan(range, limit), pairs, raise_for_shard),
            Target::Fixed(store) => call(store.scan(range, limit), pairs, raise),
        })
    }
}
