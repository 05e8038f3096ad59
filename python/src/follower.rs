//! Follows the feed of a shard, one entry at a time.
//!
//! Waiting and taking an entry are separate calls, so that an interrupted wait loses nothing.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use coracle::logs::{Error, IntoIter};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::call::{Call, Value, lock};
use crate::error::raise_for_feed;

#[pyclass(frozen)]
pub(crate) struct Follower(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// `None` once the follower is closed.
    stream: Option<coracle::logs::Follower>,
    /// The rest of the last batch.
    entries: Option<IntoIter>,
    history: u64,
    /// The waiting call, which `close` must wake.
    waker: Option<Waker>,
}

impl State {
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Error>> {
        let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(false)) };
        if self.entries.as_ref().is_none_or(|entries| entries.len() == 0) {
            self.waker = Some(cx.waker().clone());
            let batch = ready!(pin!(stream.next()).poll(cx)).transpose()?;
            self.history = batch.as_ref().map_or(0, |it| it.position().history.0);
            self.entries = batch.map(IntoIterator::into_iter);
        }
        Poll::Ready(Ok(self.entries.is_some()))
    }
}

impl Follower {
    pub(crate) fn new(stream: coracle::logs::Follower) -> Self {
        Self(Arc::new(Mutex::new(State { stream: Some(stream), ..State::default() })))
    }
}

#[pymethods]
impl Follower {
    /// Waits until there is an entry to take. The result is false if the stream has ended.
    fn fill(&self) -> Call {
        let state = self.0.clone();
        let filled = poll_fn(move |cx| lock(&state).poll_fill(cx));
        // Raising may let other Python threads run, so it must not happen under the lock.
        Call::new(async { filled.await.map(Value::Flag).map_err(raise_for_feed) })
    }

    /// Returns the index, the payload and the history of the next entry, if it has been received.
    fn take<'py>(&self, py: Python<'py>) -> Option<(u64, Bound<'py, PyBytes>, u64)> {
        let (entry, history) = {
            let mut state = lock(&self.0);
            (state.entries.as_mut()?.next()?, state.history)
        };
        Some((entry.index.0, PyBytes::new(py, &entry.payload), history))
    }

    fn close(&self) {
        let closed = std::mem::take(&mut *lock(&self.0));
        if let Some(waker) = closed.waker {
            waker.wake();
        }
    }
}
