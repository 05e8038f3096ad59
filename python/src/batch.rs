//! Batches and the producer.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};

use coracle::sessions::Entry;
use coracle::{Batch, BatchError, CommittedBatch, ProducerError, Replies};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::call::{Call, Value};
use crate::{OutcomeUnknown, Rejected, SESSION_BYTES, raise};

/// Packs commands, as plain entries if the shard has `sessions`.
pub(crate) fn pack(commands: &[PyBackedBytes], sessions: bool, replies: bool) -> Batch {
    let plain = |command: &PyBackedBytes| Entry::Plain(command.to_vec().into()).encode();
    let batch: Batch =
        if sessions { commands.iter().map(plain).collect() } else { commands.iter().collect() };
    batch.with_replies(if replies { Replies::All } else { Replies::None })
}

/// Returns true if sessions would take one of the commands for an entry of their own.
pub(crate) fn looks_like_sessions(commands: &[PyBackedBytes]) -> bool {
    commands.iter().any(|it| it.first().is_some_and(|byte| SESSION_BYTES.contains(byte)))
}

/// Returns the replies, without the status byte of sessions.
pub(crate) fn unpack<E: std::error::Error>(
    outcome: Result<CommittedBatch, BatchError<E>>,
    sessions: bool,
    raise: impl FnOnce(E) -> PyErr,
) -> PyResult<Value> {
    let applied = outcome.map_err(|error| match error {
        BatchError::Failed(cause) => raise(cause),
        BatchError::Interrupted { .. } => OutcomeUnknown::new_err(error.to_string()),
        BatchError::Rejected { .. } => Rejected::new_err(error.to_string()),
        _ => PyValueError::new_err(error.to_string()),
    })?;
    let own = |reply: &[u8]| reply.get(usize::from(sessions)..).unwrap_or_default().to_vec();
    Ok(Value::List(applied.replies.iter().map(own).collect()))
}

#[pyclass(frozen)]
pub(crate) struct Producer(pub(crate) Arc<Mutex<coracle::Producer>>);

fn done(result: Result<(), ProducerError>) -> PyResult<Value> {
    result.map(|()| Value::Number(Some(0))).map_err(|error| raise(error.cause))
}

#[pymethods]
impl Producer {
    fn send(&self, command: Vec<u8>) -> Call {
        let producer = self.0.clone();
        Call::new(poll_fn(move |cx| {
            producer
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .poll_send(cx, &command)
                .map(done)
        }))
    }

    fn flush(&self) -> Call {
        let producer = self.0.clone();
        Call::new(poll_fn(move |cx| {
            producer.lock().unwrap_or_else(PoisonError::into_inner).poll_flush(cx).map(done)
        }))
    }

    fn acknowledged(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).acknowledged()
    }
}
