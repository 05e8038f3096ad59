//! Exposes Rust futures to Python, either as blocking calls or polled by an [event loop](crate::notifier).
//!
//! The thread that completes a future never enters the interpreter. It only wakes the one that waits.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use pyo3::prelude::*;

/// Interval at which a waiting thread checks for signals such as Ctrl-C.
const SIGNALS_INTERVAL: Duration = Duration::from_millis(50);

/// A log's size limit, its age limit in seconds, and whether it refuses proposals when full.
pub(crate) type Limits = (Option<u64>, Option<f64>, bool, bool);

/// The id, name, kind, parameters and replication factor of a shard.
type ShardFields = (u32, String, String, Vec<u8>, Option<usize>);

/// The fields of `coracle.BackupInfo`.
pub(crate) type BackupFields = (u32, String, String, f64, usize, u64, u64);

/// The result of a call.
#[derive(IntoPyObject)]
pub(crate) enum Value {
    Bytes(Vec<u8>),
    /// The index of the first command, the term, the replies, and the refusals by position.
    Batch(u64, u64, Vec<Vec<u8>>, Vec<(usize, String)>),
    /// The id, client address, peer address, `up` and `removed` of each member.
    Members(Vec<(u64, Option<String>, String, bool, bool)>),
    /// The voters and the learners.
    Replicas(Vec<u64>, Vec<u64>),
    Shards(Vec<ShardFields>),
    Backup(BackupFields),
    List(Vec<Vec<u8>>),
    Options(Vec<Option<Vec<u8>>>),
    /// A value, its revision, and the Unix time at which it expires.
    Item(Vec<u8>, u64, Option<f64>),
    /// A key, its new value, the revision, and whether the key has expired.
    Change(Vec<u8>, Option<Vec<u8>>, u64, bool),
    Pair(Vec<u8>, Vec<u8>),
    Pairs(Vec<(Vec<u8>, Vec<u8>)>),
    /// The number and the value of each event, and their history.
    Entries(Vec<(u64, Vec<u8>)>, u64),
    /// The first index, the end, the size, the retention, and the stored positions of a feed.
    FeedInfo(u64, u64, u64, Limits, Vec<(String, u64)>),
    /// The index of a comparison, and the equal, odd and missing nodes.
    Verification(u64, Vec<u64>, Vec<u64>, Vec<u64>),
    Flag(bool),
    Text(&'static str),
    Number(Option<u64>),
    Numbers(Vec<u32>),
    Client(crate::Client),
    Object(Py<PyAny>),
}

impl Value {
    /// The result of a call that returns nothing.
    pub(crate) const DONE: Self = Self::Number(Some(0));
}

/// A request in flight. Its result can be taken only once.
#[pyclass(frozen)]
pub(crate) struct Call(Mutex<Pin<Box<dyn Future<Output = PyResult<Value>> + Send>>>);

impl Call {
    pub(crate) fn new(future: impl Future<Output = PyResult<Value>> + Send + 'static) -> Self {
        Self(Mutex::new(Box::pin(future)))
    }

    pub(crate) fn poll_with(&self, waker: &Waker) -> PyResult<Option<Value>> {
        match lock(&self.0).as_mut().poll(&mut Context::from_waker(waker)) {
            Poll::Ready(result) => result.map(Some),
            Poll::Pending => Ok(None),
        }
    }
}

#[pymethods]
impl Call {
    fn wait(&self, py: Python<'_>) -> PyResult<Value> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            if let Some(value) = self.poll_with(&waker)? {
                return Ok(value);
            }
            py.detach(|| thread::park_timeout(SIGNALS_INTERVAL));
            py.check_signals()?;
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
