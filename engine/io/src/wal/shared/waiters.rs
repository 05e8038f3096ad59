//! [`Waiters`], the tasks of any thread that wait for a condition.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

/// Locks `mutex`, ignoring poisoning. The only code that can panic under a lock of this module is
/// the caller's `AsRef` or waker, and neither leaves the data inconsistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A list of waiting tasks, with at most one entry for each live [`Waiter`].
///
/// Wakers are woken and dropped outside the lock, because either can drop a task and its waiters.
#[derive(Default)]
pub(super) struct Waiters {
    wakers: Mutex<BTreeMap<u64, Waker>>,
    next_key: AtomicU64,
}

impl Waiters {
    /// Wakes all tasks, oldest first. Call it after changing their condition.
    pub(super) fn wake_all(&self) {
        let wakers = std::mem::take(&mut *lock(&self.wakers));
        wakers.into_values().for_each(Waker::wake);
    }

    pub(super) fn waiter(&self) -> Waiter<'_> {
        Waiter { list: self, key: None }
    }

    /// Waits until `check` is ready.
    pub(super) async fn until<T>(&self, mut check: impl FnMut() -> Poll<T>) -> T {
        let mut waiter = self.waiter();
        poll_fn(|cx| waiter.poll(cx, &mut check)).await
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        lock(&self.wakers).len()
    }
}

/// One future's entry in a list of [`Waiters`]. Dropping it removes the entry.
pub(super) struct Waiter<'a> {
    list: &'a Waiters,
    key: Option<u64>,
}

impl Waiter<'_> {
    /// Returns the result of `check`. If that is pending, the next [`Waiters::wake_all`] wakes the
    /// task.
    pub(super) fn poll<T>(
        &mut self,
        cx: &Context<'_>,
        mut check: impl FnMut() -> Poll<T>,
    ) -> Poll<T> {
        if let Poll::Ready(value) = check() {
            return Poll::Ready(value);
        }
        let list = self.list;
        let key = *self.key.get_or_insert_with(|| list.next_key.fetch_add(1, Ordering::Relaxed));
        let _replaced = lock(&list.wakers).insert(key, cx.waker().clone());
        // The condition may have changed before the waker was in the list.
        check()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            let _removed = lock(&self.list.wakers).remove(&key);
        }
    }
}
