//! The calls of a client of the shards' logs.

use std::time::UNIX_EPOCH;

use coracle::logs::{Info, LogClient, Pending, Retention, Start, WhenFull};
use coracle::{LogIndex, ShardId};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::buffer::bytes_of;
use crate::call::{Call, Limits, Value};
use crate::follower::Follower;
use crate::log_error::raise;
use crate::{Client, consistency, duration};

/// The kind of a start, and its index, Unix time or name.
type StartArgument<'py> = (String, Bound<'py, PyAny>);

pub(crate) fn retention((max_bytes, max_age, refuses): Limits) -> PyResult<Retention> {
    let mut retention = Retention::new();
    retention.max_bytes = max_bytes;
    retention.max_age = max_age.map(duration).transpose()?;
    Ok(if refuses { retention.when_full(WhenFull::Refuse) } else { retention })
}

fn limits(retention: Retention) -> Limits {
    let max_age = retention.max_age.map(|age| age.as_secs_f64());
    (retention.max_bytes, max_age, retention.when_full == WhenFull::Refuse)
}

fn parse_start((kind, value): StartArgument<'_>) -> PyResult<Start> {
    Ok(match kind.as_str() {
        "first" => Start::First,
        "last" => Start::Last,
        "end" => Start::End,
        "index" => Start::Index(LogIndex(value.extract()?)),
        "time" => {
            let time = UNIX_EPOCH.checked_add(duration(value.extract()?)?);
            Start::Time(time.ok_or_else(|| PyValueError::new_err("the time is out of range"))?)
        }
        "stored" => Start::Stored(value.extract()?),
        _ => return Err(PyValueError::new_err(format!("{kind:?} is not a kind of start"))),
    })
}

fn call<T: 'static>(pending: Pending<T>, convert: fn(T) -> Value) -> Call {
    Call::new(async move { pending.await.map(convert).map_err(raise) })
}

#[pyclass(frozen)]
pub(crate) struct Log(LogClient);

#[pymethods]
impl Log {
    #[new]
    fn new(client: &Client, staleness: Option<f64>) -> PyResult<Self> {
        Ok(Self(client.0.log().with_consistency(consistency(staleness)?)))
    }

    fn append(&self, shard: u32, payload: &Bound<'_, PyAny>) -> PyResult<Call> {
        let pending = self.0.append(ShardId(shard), bytes_of(payload, "a payload")?.to_vec());
        Ok(call(pending, |index| Value::Number(Some(index.0))))
    }

    fn read(&self, shard: u32, start: StartArgument<'_>, max_bytes: usize) -> PyResult<Call> {
        Ok(call(self.0.read(ShardId(shard), parse_start(start)?, max_bytes), |entries| {
            let all = entries.iter().map(|entry| (entry.index.0, entry.payload.to_vec()));
            Value::Entries(all.collect(), entries.next_index().0)
        }))
    }

    fn follow(&self, shard: u32, start: StartArgument<'_>, max_bytes: usize) -> PyResult<Call> {
        let pending = self.0.follow(ShardId(shard), parse_start(start)?);
        Ok(Call::new(async move {
            let follower = Follower::new(pending.await.map_err(raise)?.max_bytes(max_bytes));
            Python::attach(|py| Ok(Value::Object(Py::new(py, follower)?.into_any())))
        }))
    }

    fn info(&self, shard: u32) -> Call {
        call(self.0.info(ShardId(shard)), |info| {
            let Info { first, end, bytes, retention, positions, .. } = info;
            let positions = positions.into_iter().map(|(name, index)| (name, index.0)).collect();
            Value::LogInfo(first.0, end.0, bytes, limits(retention), positions)
        })
    }

    fn trim(&self, shard: u32, before: u64) -> Call {
        call(self.0.trim(ShardId(shard), LogIndex(before)), |()| Value::DONE)
    }

    fn set_retention(&self, shard: u32, limits: Option<Limits>) -> PyResult<Call> {
        let pending = self.0.set_retention(ShardId(shard), limits.map(retention).transpose()?);
        Ok(call(pending, |()| Value::DONE))
    }

    fn store_position(&self, shard: u32, name: &str, next_index: u64) -> Call {
        call(self.0.store_position(ShardId(shard), name, LogIndex(next_index)), |()| Value::DONE)
    }

    fn remove_position(&self, shard: u32, name: &str) -> Call {
        call(self.0.remove_position(ShardId(shard), name), |()| Value::DONE)
    }
}
