//! The calls of a shard whose machine is typed, whether in Rust or in Python.

use std::sync::Mutex;

use coracle::Error;
use coracle::bytes::Bytes;
use coracle::internals::checked_producer;
use coracle::internals::untyped::{RequestShapes, result_of};
use coracle_codec::format;
use coracle_codec::format::foreign::AnyValue;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::batch::Producer;
use crate::call::{Call, Value};
use crate::error::{CoracleError, raise_for_typed};
use crate::values::{Usage, convert, to_python};
use crate::{Client, RequestId, consistency};

/// The shapes of a machine's requests. It holds no client, so that a handle does not keep a closed one alive.
#[pyclass(frozen)]
pub(crate) struct Typed(pub(crate) RequestShapes);

fn call(pending: coracle::Call<AnyValue, Error<AnyValue>>) -> Call {
    Call::new(async {
        let result = pending.await;
        Python::attach(|py| match result {
            Ok(reply) => Ok(Value::Object(to_python(py, &reply)?.unbind())),
            Err(error) => Err(raise_for_typed(py, error)),
        })
    })
}

/// Returns the text of a reply that reports a refusal or a failure.
fn refusal(reply: &[u8]) -> Option<String> {
    match result_of(reply) {
        Err(Error::Refused(error)) => serde_json::to_string(&error.json()).ok(),
        Err(Error::NotApplied(cause)) => Some(cause.to_string()),
        _ => None,
    }
}

#[pymethods]
impl Typed {
    fn write(
        &self,
        client: &Client,
        shard: u32,
        command: &Bound<'_, PyAny>,
        id: Option<RequestId<'_>>,
    ) -> PyResult<Call> {
        let (shard, command) =
            (client.handle(shard), convert(command, &self.0.command(), Usage::Sent)?);
        Ok(call(match id.map(|it| it.on(&shard)).transpose()? {
            Some((shard, id)) => self.0.write(&shard, Some(&id), command),
            None => self.0.write(&shard, None, command),
        }))
    }

    fn read(
        &self,
        client: &Client,
        shard: u32,
        query: &Bound<'_, PyAny>,
        staleness: Option<f64>,
    ) -> PyResult<Call> {
        let shard = client.handle(shard).with_consistency(consistency(staleness)?);
        Ok(call(self.0.read(&shard, convert(query, &self.0.query(), Usage::Sent)?)))
    }

    fn producer(&self, client: &Client, shard: u32, max_in_flight: usize) -> Producer {
        let producer = checked_producer(&client.handle::<Bytes>(shard), refusal);
        Producer(Mutex::new(producer.max_in_flight(max_in_flight)).into())
    }

    /// Encodes a command for a producer.
    fn encode<'py>(&self, command: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyBytes>> {
        Ok(PyBytes::new(command.py(), &convert(command, &self.0.command(), Usage::Sent)?.bytes))
    }

    #[staticmethod]
    fn decode_event<'py>(
        py: Python<'py>,
        number: u64,
        event: &[u8],
    ) -> PyResult<Bound<'py, PyAny>> {
        let unreadable =
            |reason| CoracleError::new_err(format!("event {number} cannot be read: {reason}"));
        to_python(py, &format::decode_event(event).map_err(unreadable)?)
    }
}
