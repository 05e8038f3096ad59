//! [`Cancel`]: tells the tasks of a core to stop.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// A one-shot flag that tasks can wait for. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Cancel(Rc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    is_set: Cell<bool>,
    waits: Cell<u64>,
    wakers: RefCell<BTreeMap<u64, Waker>>,
}

/// Removes the waker of a wait that ends early. A waker keeps the memory of its task allocated.
struct Wait<'a>(&'a Shared, u64);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let _waker = self.0.wakers.borrow_mut().remove(&self.1);
    }
}

impl Cancel {
    /// Sets the flag.
    pub fn cancel(&self) {
        self.0.is_set.set(true);
        self.0.wakers.take().into_values().for_each(Waker::wake);
    }

    /// Returns true if the flag is set.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.is_set.get()
    }

    /// Waits until the flag is set.
    pub async fn cancelled(&self) {
        let wait = Wait(&self.0, self.0.waits.replace(self.0.waits.get() + 1));
        poll_fn(|cx| {
            if self.is_cancelled() {
                return Poll::Ready(());
            }
            let mut wakers = self.0.wakers.borrow_mut();
            wakers.entry(wait.1).or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
            Poll::Pending
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::{Context, Wake};

    use super::*;

    #[derive(Default)]
    struct Task(AtomicU32);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn it_wakes_the_tasks_that_wait_and_forgets_those_that_have_left() {
        let cancel = Cancel::default();
        let [(left, leaving), (stayed, _staying)] = [(); 2].map(|()| {
            let (task, mut wait) = (Arc::<Task>::default(), Box::pin(cancel.cancelled()));
            let waker = Waker::from(task.clone());
            assert!(wait.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            (task, wait)
        });
        drop(leaving);
        assert_eq!(Arc::strong_count(&left), 1);
        cancel.cancel();
        assert_eq!([left, stayed].map(|task| task.0.load(Ordering::Relaxed)), [0, 1]);
    }
}
