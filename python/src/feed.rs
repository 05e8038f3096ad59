//! Reads and manages the feed of a shard.

use std::time::UNIX_EPOCH;

use coracle::logs::{
    FeedPosition, HistoryId, Info, LogClient, Pending, Retention, Start, WhenFull,
};
use coracle::{LogIndex, ShardId};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::call::{Call, Limits, Value};
use crate::error::raise_for_feed;
use crate::follower::Follower;
use crate::{Client, consistency, duration};

/// The kind of a start, and its index, Unix time, position or name.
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
        "position" => {
            let (history, next) = value.extract()?;
            FeedPosition::new(HistoryId(history), next).into()
        }
        "stored" => Start::Stored(value.extract()?),
        _ => return Err(PyValueError::new_err(format!("{kind:?} is not a kind of start"))),
    })
}

fn call<T: 'static>(pending: Pending<T>, convert: fn(T) -> Value) -> Call {
    Call::new(async move { pending.await.map(convert).map_err(raise_for_feed) })
}

/// Uses a `LogClient`, because a `Shard` takes no size for a read and does not return its end.
#[pyclass(frozen)]
pub(crate) struct Feed(LogClient, ShardId);

#[pymethods]
impl Feed {
    #[new]
    fn new(client: &Client, id: u32, staleness: Option<f64>) -> PyResult<Self> {
        Ok(Self(client.0.log().with_consistency(consistency(staleness)?), ShardId(id)))
    }

    fn read(&self, start: StartArgument<'_>, max_bytes: usize) -> PyResult<Call> {
        Ok(call(self.0.read(self.1, parse_start(start)?, max_bytes), |entries| {
            let all = entries.iter().map(|entry| (entry.index.0, entry.payload.to_vec()));
            Value::Entries(all.collect(), entries.next_index().0, entries.position().history.0)
        }))
    }

    fn follow(&self, start: StartArgument<'_>, max_bytes: usize) -> PyResult<Call> {
        let pending = self.0.follow(self.1, parse_start(start)?);
        Ok(Call::new(async move {
            let follower =
                Follower::new(pending.await.map_err(raise_for_feed)?.max_bytes(max_bytes));
            Python::attach(|py| Ok(Value::Object(Py::new(py, follower)?.into_any())))
        }))
    }

    fn info(&self) -> Call {
        call(self.0.info(self.1), |info| {
            let Info { first, end, bytes, retention, positions, .. } = info;
            let positions = positions.into_iter().map(|(name, index)| (name, index.0)).collect();
            Value::FeedInfo(first.0, end.0, bytes, limits(retention), positions)
        })
    }

    fn trim(&self, before: u64) -> Call {
        call(self.0.trim(self.1, LogIndex(before)), |()| Value::DONE)
    }

    fn set_retention(&self, limits: Option<Limits>) -> PyResult<Call> {
        let pending = self.0.set_retention(self.1, limits.map(retention).transpose()?);
        Ok(call(pending, |()| Value::DONE))
    }

    fn store_position(&self, name: &str, next_index: u64) -> Call {
        call(self.0.store_position(self.1, name, LogIndex(next_index)), |()| Value::DONE)
    }

    fn remove_position(&self, name: &str) -> Call {
        call(self.0.remove_position(self.1, name), |()| Value::DONE)
    }
}
