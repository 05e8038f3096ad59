//! Python bindings for proposing commands in batches, directly or through a streaming producer.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};

use coracle::batch::Replies;
use coracle::error::{BatchError, ProducerError};
use coracle::sessions::Entry;
use coracle::{Batch, CommittedBatch};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::buffer::bytes_of;
use crate::call::{Call, Value};
use crate::error::{Rejected, Unknown, raise};
use crate::reply;

/// A payload that starts with one of these bytes is interpreted by the client session layer, if the
/// shard has one.
const SESSION_BYTES: std::ops::RangeInclusive<u8> = 0xe0..=0xef;

/// The commands of a batch, and how to send them.
#[pyclass(frozen)]
pub(crate) struct Commands {
    payloads: Vec<PyBackedBytes>,
    replies: bool,
}

#[pymethods]
impl Commands {
    #[new]
    fn new(commands: &Bound<'_, PyAny>, replies: bool) -> PyResult<Self> {
        // Read each command before asking for the next, because a generator may reuse its buffer.
        let payloads = commands.try_iter()?.map(|command| bytes_of(&command?, "a command"));
        Ok(Self { payloads: payloads.collect::<PyResult<_>>()?, replies })
    }
}

impl Commands {
    /// Returns true if a shard with sessions would mistake any command for a session entry.
    pub(crate) fn resemble_session_entries(&self) -> bool {
        let mut first_bytes = self.payloads.iter().filter_map(|payload| payload.first());
        first_bytes.any(|byte| SESSION_BYTES.contains(byte))
    }

    /// Packs the commands into a batch. If the shard uses client sessions, wraps each command as an
    /// `Entry::Plain`, which belongs to no session.
    pub(crate) fn pack(&self, sessions: bool) -> Batch {
        let plain = |command: &PyBackedBytes| Entry::Plain(command.to_vec().into()).encode();
        let commands = self.payloads.iter();
        let batch: Batch =
            if sessions { commands.map(plain).collect() } else { commands.collect() };
        batch.with_replies(if self.replies { Replies::All } else { Replies::None })
    }
}

/// Returns the replies to a batch, without the status byte that the session layer prepends.
pub(crate) fn unpack<E: std::error::Error>(
    outcome: Result<CommittedBatch, BatchError<E>>,
    sessions: bool,
    raise: fn(E) -> PyErr,
) -> PyResult<Value> {
    let applied = outcome.map_err(|error| raise_batch(error, raise))?;
    let (mut replies, mut refusals) = (Vec::new(), Vec::new());
    for (at, bytes) in applied.replies.iter().enumerate() {
        let answer = reply::decode(bytes.get(usize::from(sessions)..).unwrap_or_default());
        replies.push(answer.map_err(|message| refusals.push((at, message))).unwrap_or_default());
    }
    Ok(Value::Batch(applied.first_index.0, applied.term.0, replies, refusals))
}

fn raise_batch<E: std::error::Error>(error: BatchError<E>, raise: fn(E) -> PyErr) -> PyErr {
    match error {
        BatchError::Failed(cause) => raise(cause),
        BatchError::Interrupted { .. } => Python::attach(|py| {
            let exception = Unknown::new_err(error.to_string());
            exception.value(py).setattr("applied", error.applied()).err().unwrap_or(exception)
        }),
        BatchError::Rejected { .. } => Rejected::new_err(error.to_string()),
        _ => PyValueError::new_err(error.to_string()),
    }
}

#[pyclass(frozen)]
pub(crate) struct Producer(pub(crate) Arc<Mutex<coracle::Producer>>);

fn done(result: Result<(), ProducerError>) -> PyResult<Value> {
    result.map(|()| Value::DONE).map_err(|error| raise(error.cause))
}

#[pymethods]
impl Producer {
    fn send(&self, command: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (producer, command) = (self.0.clone(), bytes_of(command, "a command")?);
        Ok(Call::new(poll_fn(move |cx| {
            producer
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .poll_send(cx, &command)
                .map(done)
        })))
    }

    fn flush(&self) -> Call {
        let producer = self.0.clone();
        Call::new(poll_fn(move |cx| {
            producer.lock().unwrap_or_else(PoisonError::into_inner).poll_flush(cx).map(done)
        }))
    }

    fn index_of(&self, position: u64) -> Option<u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).index_of(position)
    }

    fn acknowledged(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).acknowledged()
    }
}
