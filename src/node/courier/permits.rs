//! [`Permits`]: limits how many tasks of a core do one thing at a time. They wait in order.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use futures_channel::oneshot;

pub(super) struct Permits(Rc<RefCell<Queue>>);

struct Queue {
    free: usize,
    waiting: VecDeque<oneshot::Sender<Permit>>,
}

/// Passes to the next task when it is dropped.
pub(super) struct Permit(Option<Rc<RefCell<Queue>>>);

impl Permits {
    pub(super) fn new(free: usize) -> Self {
        Self(Rc::new(Queue { free, waiting: VecDeque::new() }.into()))
    }

    pub(super) async fn take(&self) -> Permit {
        if let Some(permit) = self.try_take() {
            return permit;
        }
        let (sender, receiver) = oneshot::channel();
        self.0.borrow_mut().waiting.push_back(sender);
        receiver.await.unwrap_or(Permit(None))
    }

    /// Returns a permit if one is free.
    pub(super) fn try_take(&self) -> Option<Permit> {
        let mut queue = self.0.borrow_mut();
        queue.free = queue.free.checked_sub(1)?;
        Some(Permit(Some(self.0.clone())))
    }

    /// Returns true if a task waits for a permit.
    pub(super) fn is_contended(&self) -> bool {
        self.0.borrow().waiting.iter().any(|task| !task.is_canceled())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(shared) = self.0.take() else { return };
        let mut queue = shared.borrow_mut();
        while let Some(next) = queue.waiting.pop_front() {
            match next.send(Self(Some(shared.clone()))) {
                Ok(()) => return,
                Err(mut unwanted) => unwanted.0 = None,
            }
        }
        queue.free += 1;
    }
}
