//! The calls of a client of the key-value store.

use coracle::store::{Error, KeyRange, StoreClient, WriteBatch};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::buffer::bytes_of;
use crate::call::{Call, Value};
use crate::{Client, Rejected, consistency};

/// A key, and its value or `None` for an absent key.
type Pair<'py> = (Bound<'py, PyAny>, Option<Bound<'py, PyAny>>);

fn raise(error: Error) -> PyErr {
    match error {
        Error::Client(error) => crate::raise(error),
        Error::UnknownReply => Rejected::new_err("the nodes of this cluster do not run a `Store`"),
        invalid => PyValueError::new_err(invalid.to_string()),
    }
}

#[pyclass(frozen)]
pub(crate) struct Store(StoreClient);

#[pymethods]
impl Store {
    #[new]
    fn new(client: &Client, staleness: Option<f64>) -> PyResult<Self> {
        Ok(Self(StoreClient::new(client.0.clone()).with_consistency(consistency(staleness)?)))
    }

    /// The result is a list with at most one value, because `None` means "pending".
    fn get(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let pending = self.0.get(&*bytes_of(key, "a key")?);
        Ok(Call::new(async {
            Ok(Value::List(pending.await.map_err(raise)?.map(Vec::from).into_iter().collect()))
        }))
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
        let pending = self.0.write(batch);
        Ok(Call::new(async { Ok(Value::Flag(pending.await.map_err(raise)?)) }))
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
        let pending = self.0.scan(range, limit);
        Ok(Call::new(async {
            let pairs = pending.await.map_err(raise)?.into_iter();
            Ok(Value::Pairs(pairs.map(|(key, value)| (key.into(), value.into())).collect()))
        }))
    }
}
