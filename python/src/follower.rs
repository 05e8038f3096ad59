//! Follows the feed of a shard, one event at a time.
//!
//! Waiting and taking an event are separate calls, so that an interrupted wait loses nothing.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use coracle::bytes::Bytes;
use coracle::{Error, EventBatch, Events, ShardId};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::call::{Call, Value, lock};
use crate::error::raise_for_feed;

#[pyclass(frozen)]
pub(crate) struct Follower {
    shard: ShardId,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// `None` once the follower is closed.
    stream: Option<Events<Bytes>>,
    /// The rest of the last batch.
    batch: Option<EventBatch<Bytes>>,
    /// The waiting call, which `close` must wake.
    waker: Option<Waker>,
}

impl State {
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Error>> {
        let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(false)) };
        if self.batch.as_ref().is_none_or(EventBatch::is_empty) {
            self.waker = Some(cx.waker().clone());
            self.batch = ready!(pin!(stream.next_batch()).poll(cx)).transpose()?;
        }
        Poll::Ready(Ok(self.batch.is_some()))
    }
}

impl Follower {
    pub(crate) fn new(shard: ShardId, stream: Events<Bytes>) -> Self {
        let state = State { stream: Some(stream), ..State::default() };
        Self { shard, state: Arc::new(Mutex::new(state)) }
    }
}

#[pymethods]
impl Follower {
    /// Waits until there is an event to take. The result is false if the stream has ended.
    fn fill(&self) -> Call {
        let (shard, state) = (self.shard, self.state.clone());
        let filled = poll_fn(move |cx| lock(&state).poll_fill(cx));
        // Raising may let other Python threads run, so it must not happen under the lock.
        Call::new(
            async move { filled.await.map(Value::Flag).map_err(|it| raise_for_feed(shard, it)) },
        )
    }

    /// Returns the number, the value and the history of the next event, if it has been received.
    fn take<'py>(&self, py: Python<'py>) -> Option<(u64, Bound<'py, PyBytes>, u64)> {
        // Events of bytes need no decoding, so there is no error to report.
        let event = lock(&self.state).batch.as_mut()?.next()?.ok()?;
        Some((event.number, PyBytes::new(py, &event.value), event.position().history.0))
    }

    fn close(&self) {
        let closed = std::mem::take(&mut *lock(&self.state));
        if let Some(waker) = closed.waker {
            waker.wake();
        }
    }
}
