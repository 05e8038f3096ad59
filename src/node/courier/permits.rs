//! [`Permits`]: limits how many tasks of a core do one thing at a time. They wait in order.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use futures_channel::oneshot;

/// A fixed number of permits, for the tasks of one thread.
pub(super) struct Permits {
    queue: Rc<RefCell<Queue>>,
}

struct Queue {
    /// Stays 0 while tasks wait, so that no later task can overtake them.
    free: usize,
    /// The waiting tasks, oldest first. Some may have ended.
    waiting: VecDeque<oneshot::Sender<Permit>>,
}

/// One permit. Dropping it passes it to the next waiting task.
pub(super) struct Permit {
    /// The queue to which the permit returns. Without one, dropping it does nothing.
    queue: Option<Rc<RefCell<Queue>>>,
}

impl Permits {
    pub(super) fn new(free: usize) -> Self {
        let queue = Queue { free, waiting: VecDeque::new() };
        Self { queue: Rc::new(RefCell::new(queue)) }
    }

    /// Waits for a permit. A caller that stops waiting loses none: a permit that was already sent
    /// is dropped with the channel, and passes on.
    pub(super) async fn take(&self) -> Permit {
        if let Some(permit) = self.try_take() {
            return permit;
        }
        let (sender, receiver) = oneshot::channel();
        self.queue.borrow_mut().waiting.push_back(sender);
        // This cannot fail, because `self` keeps the queue, and with it the sender, alive.
        receiver.await.unwrap_or(Permit { queue: None })
    }

    /// Returns a permit if one is free.
    pub(super) fn try_take(&self) -> Option<Permit> {
        let mut queue = self.queue.borrow_mut();
        if queue.free == 0 {
            return None;
        }
        queue.free -= 1;
        Some(Permit { queue: Some(self.queue.clone()) })
    }

    /// Returns true if a task waits for a permit.
    pub(super) fn is_contended(&self) -> bool {
        self.queue.borrow().waiting.iter().any(|task| !task.is_canceled())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(shared) = self.queue.take() else { return };
        let mut queue = shared.borrow_mut();
        while let Some(task) = queue.waiting.pop_front() {
            let permit = Self { queue: Some(shared.clone()) };
            match task.send(permit) {
                Ok(()) => return,
                // The task has ended. Dropping its permit must not borrow the queue a second time.
                Err(mut unwanted) => unwanted.queue = None,
            }
        }
        queue.free += 1;
    }
}
