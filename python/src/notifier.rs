//! [`Notifier`]: completes the futures of an asyncio event loop when their calls have results.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

use pyo3::intern;
use pyo3::prelude::*;

use crate::call::{Call, lock};

/// A file descriptor that is readable while any call is ready to be polled. Only its loop's thread uses it.
#[pyclass(frozen, weakref)]
pub(crate) struct Notifier {
    due: Arc<Due>,
    /// By their tokens. No Python code runs under this lock.
    waiting: Mutex<HashMap<u64, Waiting>>,
    next_token: AtomicU64,
}

struct Waiting {
    call: Py<Call>,
    future: Py<PyAny>,
    waker: Waker,
}

struct Due {
    /// Tokens of the woken calls. The socket holds one byte while this list is not empty.
    tokens: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        let due = Arc::new(Due { tokens: Mutex::default(), reader, writer });
        Ok(Self { due, waiting: Mutex::default(), next_token: AtomicU64::new(0) })
    }

    fn fileno(&self) -> RawFd {
        self.due.reader.as_raw_fd()
    }

    /// Gives `future` the result of `call`, now or later. Returns the token for `forget`.
    fn watch(&self, py: Python<'_>, call: Py<Call>, future: Py<PyAny>) -> PyResult<u64> {
        let token = self.next_token.fetch_add(1, Ordering::Relaxed);
        let waker = Arc::new(Notify(self.due.clone(), token)).into();
        self.poll(py, token, Waiting { call, future, waker })?;
        Ok(token)
    }

    fn forget(&self, token: u64) {
        drop(self.take(token));
    }

    /// Polls the calls that were woken.
    fn finish_due(&self, py: Python<'_>) -> PyResult<()> {
        let mut result = Ok(());
        for token in self.due.take()? {
            if let Some(waiting) = self.take(token) {
                // The other calls would never be woken again.
                result = result.and(self.poll_unless_cancelled(py, token, waiting));
            }
        }
        result
    }
}

impl Notifier {
    fn take(&self, token: u64) -> Option<Waiting> {
        lock(&self.waiting).remove(&token)
    }

    fn poll_unless_cancelled(&self, py: Python<'_>, token: u64, waiting: Waiting) -> PyResult<()> {
        let is_cancelled =
            waiting.future.bind(py).call_method0(intern!(py, "done"))?.is_truthy()?;
        if is_cancelled { Ok(()) } else { self.poll(py, token, waiting) }
    }

    fn poll(&self, py: Python<'_>, token: u64, waiting: Waiting) -> PyResult<()> {
        let future = waiting.future.bind(py);
        match waiting.call.get().poll_with(&waiting.waker) {
            Ok(Some(value)) => future.call_method1(intern!(py, "set_result"), (value,)).map(drop),
            Err(error) => future.call_method1("set_exception", (error.into_value(py),)).map(drop),
            Ok(None) => {
                lock(&self.waiting).insert(token, waiting);
                Ok(())
            }
        }
    }
}

impl Due {
    fn take(&self) -> PyResult<Vec<u64>> {
        let mut tokens = lock(&self.tokens);
        if !tokens.is_empty() {
            (&self.reader).read_exact(&mut [0])?;
        }
        Ok(std::mem::take(&mut tokens))
    }
}

struct Notify(Arc<Due>, u64);

impl Wake for Notify {
    fn wake(self: Arc<Self>) {
        let mut tokens = lock(&self.0.tokens);
        if tokens.is_empty() {
            (&self.0.writer).write_all(&[0]).expect("the socket is empty and both ends are open");
        }
        tokens.push(self.1);
    }
}
