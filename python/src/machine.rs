//! A Python object as the state machine of a shard.

use coracle::bytes::{Bytes, BytesMut};
use coracle::{Apply, Restore, SnapshotBuffer, SnapshotError, SnapshotStream, StateMachine};
use pyo3::exceptions::PyNotImplementedError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

pub(crate) struct PythonMachine {
    object: Py<PyAny>,
    buffer: SnapshotBuffer,
}

impl PythonMachine {
    pub(crate) fn new(object: Py<PyAny>) -> Self {
        Self { object, buffer: SnapshotBuffer::default() }
    }

    /// An exception may have left the state half changed, so it stops the replica as a panic does.
    fn answer(&self, method: &str, argument: &[u8], reply: &mut BytesMut) {
        Python::attach(|py| {
            match self.object.bind(py).call_method1(method, (argument,)).and_then(bytes) {
                Ok(bytes) => reply.extend_from_slice(&bytes),
                Err(error) => {
                    error.display(py);
                    std::panic::resume_unwind(Box::new(format!("{method}() failed with {error}")));
                }
            }
        });
    }
}

fn bytes(object: Bound<'_, PyAny>) -> PyResult<PyBackedBytes> {
    Ok(object.extract()?)
}

impl StateMachine for PythonMachine {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.answer("apply", entry.payload, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.answer("query", request, reply);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        Python::attach(|py| {
            let answer = self.object.bind(py).call_method1("frees_space", (&payload[..],));
            answer.and_then(|it| it.is_truthy()).inspect_err(|it| it.display(py)).unwrap_or(false)
        })
    }

    /// After an exception the state counts as empty.
    fn memory_bytes(&self) -> u64 {
        Python::attach(|py| {
            let answer = self.object.bind(py).call_method0("memory_bytes");
            answer.and_then(|it| it.extract()).inspect_err(|it| it.display(py)).unwrap_or(0)
        })
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Python::attach(|py| match self.object.bind(py).call_method0("snapshot").and_then(bytes) {
            Ok(bytes) => self.buffer.stream(bytes.to_vec()),
            Err(error) if error.is_instance_of::<PyNotImplementedError>(py) => {
                Err(SnapshotError::Unsupported)
            }
            Err(error) => Err(SnapshotError::Abandoned(format!("snapshot() failed with {error}"))),
        })
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let Some(snapshot) = self.buffer.take(part)? else { return Ok(()) };
        Python::attach(|py| self.object.call_method1(py, "restore", (snapshot,)).map(drop))
            .map_err(|error| SnapshotError::Damaged(format!("restore() failed with {error}")))
    }
}
