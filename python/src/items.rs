//! Reads a scan or a watch of the store, one item at a time.
//!
//! Waiting and taking an item are separate calls, so that an interrupted wait loses nothing.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use coracle::store::{Change, Scan, Watch, WatchPosition};
use pyo3::prelude::*;

use crate::call::{Call, Value, lock};
use crate::error::StoreError;

type Next = Poll<Option<Result<Value, Box<dyn StoreError>>>>;

pub(crate) trait Source: Send + 'static {
    fn poll_item(&mut self, cx: &mut Context<'_>) -> Next;

    fn position(&self) -> Option<WatchPosition> {
        None
    }
}

impl<E: StoreError + From<coracle::store::Error>> Source for Scan<E> {
    fn poll_item(&mut self, cx: &mut Context<'_>) -> Next {
        let next = pin!(self.next()).poll(cx).map_err(|error| Box::new(error) as _);
        next.map_ok(|(key, value)| Value::Pair(key.to_vec(), value.to_vec()))
    }
}

impl<E: StoreError + From<coracle::store::Error>> Source for Watch<E> {
    fn poll_item(&mut self, cx: &mut Context<'_>) -> Next {
        let next = pin!(self.next()).poll(cx).map_err(|error| Box::new(error) as _);
        next.map_ok(|Change { key, value, revision, is_expired, .. }| {
            Value::Change(key.into(), value.map(Vec::from), revision, is_expired)
        })
    }

    fn position(&self) -> Option<WatchPosition> {
        Some(Watch::position(self))
    }
}

#[pyclass(frozen)]
pub(crate) struct Items(Arc<Mutex<State>>);

struct State {
    /// `None` once the iterator is closed.
    source: Option<Box<dyn Source>>,
    /// An item that Python has not taken yet.
    item: Option<Value>,
    /// The position of a watch before that item.
    position: Option<WatchPosition>,
    /// The waiting call, which `close` must wake.
    waker: Option<Waker>,
}

impl State {
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Box<dyn StoreError>>> {
        if let (Some(source), None) = (&mut self.source, &self.item) {
            let next = source.poll_item(cx);
            if next.is_pending() {
                // A watch also advances over the changes of other keys.
                (self.position, self.waker) = (source.position(), Some(cx.waker().clone()));
            }
            self.item = ready!(next).transpose()?;
        }
        Poll::Ready(Ok(self.item.is_some()))
    }
}

impl Items {
    pub(crate) fn new(source: impl Source) -> Self {
        let (position, source) = (source.position(), Some(Box::new(source) as _));
        Self(Arc::new(Mutex::new(State { source, item: None, position, waker: None })))
    }
}

#[pymethods]
impl Items {
    /// Waits until there is an item to take. The result is false if the stream has ended.
    fn fill(&self) -> Call {
        let state = self.0.clone();
        let filled = poll_fn(move |cx| lock(&state).poll_fill(cx));
        // Raising may let other Python threads run, so it must not happen under the lock.
        Call::new(async { filled.await.map(Value::Flag).map_err(|error| error.raise()) })
    }

    fn take(&self) -> Option<Value> {
        let mut state = lock(&self.0);
        let item = state.item.take()?;
        state.position = state.source.as_ref()?.position();
        Some(item)
    }

    fn position(&self) -> Vec<u8> {
        lock(&self.0).position.as_ref().map(WatchPosition::to_bytes).unwrap_or_default()
    }

    fn close(&self) {
        let mut state = lock(&self.0);
        (state.source, state.item) = (None, None);
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }
}
