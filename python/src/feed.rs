//! Reads and manages the feed of a shard.

use std::time::UNIX_EPOCH;

use coracle::bytes::Bytes;
use coracle::logs::limits::NAME_BYTES_MAX;
use coracle::logs::{FeedPosition, HistoryId, Info, Retention, Start, WhenFull};
use coracle::{Error, LogIndex, Shard};
use coracle_shard::feed::implicit_retention;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::call::{Call, Limits, Value};
use crate::error::raise_for_feed;
use crate::follower::Follower;
use crate::{Client, consistency, duration};

/// The approximate size of the events that one request returns.
const READ_BYTES: usize = 1 << 20;

/// The kind of a start, and its index, Unix time, position or name.
type StartArgument<'py> = (String, Bound<'py, PyAny>);

pub(crate) fn retention(
    (max_bytes, max_age, refuses, spares_unread): Limits,
) -> PyResult<Retention> {
    let mut retention = if spares_unread { implicit_retention(0) } else { Retention::new() };
    retention.max_bytes = max_bytes;
    retention.max_age = max_age.map(duration).transpose()?;
    Ok(if refuses { retention.when_full(WhenFull::Refuse) } else { retention })
}

fn limits(retention: Retention) -> Limits {
    let max_age = retention.max_age.map(|age| age.as_secs_f64());
    (
        retention.max_bytes,
        max_age,
        retention.when_full == WhenFull::Refuse,
        retention.spares_unread(),
    )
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
        "stored" => Start::Stored(position_name(value.extract()?)?),
        _ => return Err(PyValueError::new_err(format!("{kind:?} is not a kind of start"))),
    })
}

/// Raises `ValueError` if the name of a position is too long. A `Shard` would report a rejection.
fn position_name(name: String) -> PyResult<String> {
    match name.len() {
        0..=NAME_BYTES_MAX => Ok(name),
        bytes => Err(PyValueError::new_err(format!(
            "the name has {bytes} bytes, at most {NAME_BYTES_MAX} are allowed"
        ))),
    }
}

#[pyclass(frozen)]
pub(crate) struct Feed(Shard<Bytes>);

impl Feed {
    fn call<T: 'static>(&self, pending: coracle::Call<T, Error>, convert: fn(T) -> Value) -> Call {
        let shard = self.0.id();
        Call::new(async move { pending.await.map(convert).map_err(|it| raise_for_feed(shard, it)) })
    }
}

#[pymethods]
impl Feed {
    #[new]
    fn new(client: &Client, id: u32, staleness: Option<f64>) -> PyResult<Self> {
        Ok(Self(client.handle::<Bytes>(id).with_consistency(consistency(staleness)?)))
    }

    fn read(&self, start: StartArgument<'_>) -> PyResult<Call> {
        Ok(self.call(self.0.read_batch(parse_start(start)?, READ_BYTES), |batch| {
            let all = batch.slices().map(|(number, value)| (number, value.to_vec()));
            Value::Entries(all.collect(), batch.end().history.0)
        }))
    }

    fn follow(&self, start: StartArgument<'_>) -> PyResult<Call> {
        let (shard, pending) = (self.0.id(), self.0.follow(parse_start(start)?));
        Ok(Call::new(async move {
            let events = pending.await.map_err(|error| raise_for_feed(shard, error))?;
            let follower = Follower::new(shard, events.max_bytes(READ_BYTES));
            Python::attach(|py| Ok(Value::Object(Py::new(py, follower)?.into_any())))
        }))
    }

    fn info(&self) -> Call {
        self.call(self.0.feed_info(), |info| {
            let Info { first, end, bytes, retention, positions, .. } = info;
            let positions = positions.into_iter().map(|(name, index)| (name, index.0)).collect();
            Value::FeedInfo(first.0, end.0, bytes, limits(retention), positions)
        })
    }

    fn trim(&self, before: u64) -> Call {
        self.call(self.0.trim(before), |()| Value::DONE)
    }

    fn set_retention(&self, limits: Option<Limits>) -> PyResult<Call> {
        let pending = self.0.set_retention(limits.map(retention).transpose()?);
        Ok(self.call(pending, |()| Value::DONE))
    }

    fn store_position(&self, name: String, next_index: u64) -> PyResult<Call> {
        Ok(self.call(self.0.store_position(&position_name(name)?, next_index), |()| Value::DONE))
    }

    fn remove_position(&self, name: String) -> PyResult<Call> {
        Ok(self.call(self.0.remove_position(&position_name(name)?), |()| Value::DONE))
    }
}
