//! Adapts a Python object to a shard's state machine.

use std::sync::atomic::{AtomicU64, Ordering};

use coracle::bytes::{Bytes, BytesMut};
use coracle::{Apply, Restore, SnapshotBuffer, SnapshotError, SnapshotStream, StateMachine};
use pyo3::exceptions::PyNotImplementedError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

/// Counts a non-fatal exception. Returns true for the 1st, 2nd, 4th, and so on in this process.
fn is_worth_printing() -> bool {
    static EXCEPTIONS: AtomicU64 = AtomicU64::new(0);
    (EXCEPTIONS.fetch_add(1, Ordering::Relaxed) + 1).is_power_of_two()
}

fn report(py: Python<'_>, method: &str, error: &PyErr) {
    if is_worth_printing() {
        eprintln!("coracle: {method}() failed:");
        error.display(py);
    }
}

pub(crate) struct PythonMachine {
    object: Py<PyAny>,
    buffer: SnapshotBuffer,
}

impl PythonMachine {
    pub(crate) fn new(object: Py<PyAny>) -> Self {
        Self { object, buffer: SnapshotBuffer::default() }
    }

    /// Calls `method` and appends its result to `reply`. An exception becomes a panic, which halts
    /// the replica in `apply` and fails one request in `query`. The traceback is printed if
    /// `prints` returns true.
    fn answer(&self, method: &str, argument: &[u8], reply: &mut BytesMut, prints: fn() -> bool) {
        Python::attach(|py| {
            match self.object.bind(py).call_method1(method, (argument,)).and_then(bytes) {
                Ok(bytes) => reply.extend_from_slice(&bytes),
                Err(error) => {
                    if prints() {
                        error.display(py);
                    }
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
        self.answer("apply", entry.payload, reply, || true);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.answer("query", request, reply, is_worth_printing);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        Python::attach(|py| {
            let answer = self.object.bind(py).call_method1("frees_space", (&payload[..],));
            let frees = answer.and_then(|it| it.is_truthy());
            frees.inspect_err(|error| report(py, "frees_space", error)).unwrap_or(false)
        })
    }

    /// Returns 0 if the Python method raises an exception.
    fn memory_bytes(&self) -> u64 {
        Python::attach(|py| {
            let answer = self.object.bind(py).call_method0("memory_bytes");
            let bytes = answer.and_then(|it| it.extract::<f64>());
            bytes
                .inspect_err(|error| report(py, "memory_bytes", error))
                .map_or(0, |bytes| bytes as u64)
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
