//! The buffer that passes a producer's commands to the client's thread.
//!
//! A command costs one uncontended lock and one copy. The caller's thread and the client's thread
//! wake each other only when the woken thread can make progress.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use coracle_engine::{Batch, Payloads};

use super::ProducerError;
use crate::client::{ClientError, THREAD_ENDED};
use crate::limits::{
    PRODUCER_BATCH_BYTES, PRODUCER_BATCH_COMMANDS, PRODUCER_BATCHES_PER_WINDOW, PRODUCER_BYTES_MAX,
};

#[derive(Debug, Default)]
pub(super) struct Buffer {
    state: Mutex<State>,
    /// Written only while `state` is locked.
    acknowledged: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    /// Batches that have reached their limit, oldest first.
    full: VecDeque<Batch>,
    open: Batch,
    /// Number of unacknowledged commands. `bytes` is their size, as in [`Batch::bytes`], and
    /// `window` is the limit on their number.
    commands: usize,
    bytes: usize,
    window: usize,
    /// Set while the caller is waiting, which means that the open batch will not grow.
    caller: Option<Waker>,
    /// Set while the client's thread is waiting for commands. The flag is true if that thread
    /// accepts a batch of any size.
    taker: Option<(Waker, bool)>,
    is_closed: bool,
    failure: Option<ClientError>,
}

impl State {
    /// Returns true if a batch is ready. A small batch is left to grow unless `takes_any` is set.
    #[inline]
    fn has_batch(&self, takes_any: bool) -> bool {
        let is_due = takes_any
            || self.caller.is_some()
            || self.open.len() >= self.window / PRODUCER_BATCHES_PER_WINDOW;
        !self.full.is_empty() || (is_due && !self.open.is_empty())
    }
}

/// Unlocks the state and wakes the client's thread if it has work to do.
#[inline]
fn notify(mut state: MutexGuard<'_, State>) {
    if state.taker.as_ref().is_some_and(|(_, any)| state.is_closed || state.has_batch(*any))
        && let Some((taker, _)) = state.taker.take()
    {
        drop(state);
        taker.wake();
    }
}

impl Buffer {
    #[inline]
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    fn lock_unless_failed(&self) -> Result<MutexGuard<'_, State>, ProducerError> {
        let state = self.lock();
        match &state.failure {
            None => Ok(state),
            Some(cause) => {
                Err(ProducerError { acknowledged: self.acknowledged(), cause: cause.clone() })
            }
        }
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Acquire)
    }

    pub(super) fn set_window(&self, commands: usize) {
        self.lock().window = commands;
    }

    #[inline]
    pub(super) fn poll_push(
        &self,
        cx: &Context<'_>,
        command: &[u8],
    ) -> Poll<Result<(), ProducerError>> {
        let mut guard = self.lock_unless_failed()?;
        let state = &mut *guard;
        if state.commands >= state.window || state.bytes >= PRODUCER_BYTES_MAX {
            state.caller = Some(cx.waker().clone());
            notify(guard);
            return Poll::Pending;
        }
        let before = state.open.bytes();
        state.open.push(command);
        state.commands += 1;
        state.bytes += state.open.bytes() - before;
        if state.open.len() >= PRODUCER_BATCH_COMMANDS || state.open.bytes() >= PRODUCER_BATCH_BYTES
        {
            state.full.push_back(std::mem::take(&mut state.open));
        }
        notify(guard);
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_flush(&self, cx: &Context<'_>) -> Poll<Result<(), ProducerError>> {
        let mut state = self.lock_unless_failed()?;
        if state.commands == 0 {
            return Poll::Ready(Ok(()));
        }
        state.caller = Some(cx.waker().clone());
        notify(state);
        Poll::Pending
    }

    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        notify(state);
    }
}

/// The consumer end of a buffer, owned by the client's thread. Dropping it fails the producer.
#[derive(Debug)]
pub(in crate::client) struct Outlet(pub(super) Arc<Buffer>);

impl Outlet {
    /// Takes the next batch, accepting a small one only if `takes_any` is set. Returns `None` once
    /// the producer is dropped and the buffer is empty.
    pub(super) fn poll_take(&self, cx: &Context<'_>, takes_any: bool) -> Poll<Option<Payloads>> {
        let mut state = self.0.lock();
        if state.has_batch(takes_any || state.is_closed) {
            let batch = state.full.pop_front().unwrap_or_else(|| std::mem::take(&mut state.open));
            state.taker = None;
            drop(state);
            let batch = batch.seal().expect("a producer's batches are within the limits");
            return Poll::Ready(Some(batch.commands().clone()));
        }
        if state.is_closed {
            return Poll::Ready(None);
        }
        state.taker = Some((cx.waker().clone(), takes_any));
        Poll::Pending
    }

    /// Reports that the oldest batch is applied.
    pub(super) fn acknowledge(&self, batch: &Payloads) {
        let mut state = self.0.lock();
        state.commands -= batch.len();
        state.bytes -= batch.packed_bytes();
        self.0.acknowledged.fetch_add(batch.len() as u64, Ordering::Release);
        wake_caller(state);
    }

    /// Fails the producer, unless it has failed already.
    pub(in crate::client) fn fail(&self, cause: ClientError) {
        let mut state = self.0.lock();
        state.failure.get_or_insert(cause);
        (state.full, state.open) = Default::default();
        wake_caller(state);
    }
}

fn wake_caller(mut state: MutexGuard<'_, State>) {
    if let Some(caller) = state.caller.take() {
        drop(state);
        caller.wake();
    }
}

impl Drop for Outlet {
    fn drop(&mut self) {
        self.fail(ClientError::OutcomeUnknown(THREAD_ENDED.into()));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    use super::*;
    use crate::Producer;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn counter() -> (Waker, impl Fn() -> usize) {
        let wakes = Arc::new(Wakes::default());
        (wakes.clone().into(), move || wakes.0.load(Ordering::Relaxed))
    }

    fn take(outlet: &Outlet, waker: &Waker, takes_any: bool) -> Option<Payloads> {
        match outlet.poll_take(&Context::from_waker(waker), takes_any) {
            Poll::Ready(batch) => batch,
            Poll::Pending => None,
        }
    }

    #[test]
    fn the_thread_is_woken_once_per_batch_that_it_would_take() {
        let ((producer, outlet), (waker, wakes)) = (Producer::new(), counter());
        let mut producer = producer.max_in_flight(10 * PRODUCER_BATCHES_PER_WINDOW);
        let mut send = |count| (0..count).for_each(|_| producer.blocking_send("x").unwrap());
        assert_eq!(take(&outlet, &waker, true), None);
        send(3);
        assert_eq!((wakes(), take(&outlet, &waker, false)), (1, None));
        send(6);
        assert_eq!(wakes(), 1);
        send(2);
        assert_eq!((wakes(), take(&outlet, &waker, false).unwrap().len()), (2, 11));
    }

    #[test]
    fn the_caller_waits_at_either_limit_until_a_batch_is_acknowledged() {
        for (window, bytes, fit) in [(5, 1, 5), (100, 1 << 20, PRODUCER_BYTES_MAX >> 20)] {
            let ((producer, outlet), (waker, wakes)) = (Producer::new(), counter());
            let (mut producer, command) = (producer.max_in_flight(window), vec![0; bytes]);
            let mut send = || producer.poll_send(&mut Context::from_waker(&waker), &command);
            assert_eq!((0..200).take_while(|_| send().is_ready()).count(), fit);
            outlet.acknowledge(&take(&outlet, Waker::noop(), false).unwrap());
            assert_eq!((wakes(), send()), (1, Poll::Ready(Ok(()))));
            drop(outlet);
            let error = producer.blocking_flush().unwrap_err();
            assert!(error.acknowledged > 0 && error.cause.outcome_is_unknown(), "{error}");
        }
    }
}
