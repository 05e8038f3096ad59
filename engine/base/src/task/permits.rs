//! [`Permits`]: limits how many things of one kind are in progress on a core.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// `MAX` permits for the tasks of one thread. Waiting tasks get them in arrival order.
#[derive(Debug, Default)]
pub struct Permits<const MAX: usize>(Rc<RefCell<Pool>>);

#[derive(Debug, Default)]
struct Pool {
    /// Stays at the limit while tasks wait, so that no later task can overtake them.
    taken: usize,
    next_ticket: u64,
    /// The waiting tasks, by ticket. A task whose ticket was removed has been given a permit.
    waiting: BTreeMap<u64, Waker>,
}

/// Counts towards its limit until it is dropped.
#[derive(Debug)]
pub struct Permit {
    pool: Rc<RefCell<Pool>>,
    /// The place in the queue, while [`Permits::take`] has not yet returned this permit.
    ticket: Option<u64>,
}

impl<const MAX: usize> Permits<MAX> {
    /// Returns true if a permit is free.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.0.borrow().taken < MAX
    }

    /// Returns true if a task waits for a permit.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        !self.0.borrow().waiting.is_empty()
    }

    /// Returns a permit if one is free.
    #[must_use]
    pub fn try_take(&self) -> Option<Permit> {
        if !self.has_room() {
            return None;
        }
        self.0.borrow_mut().taken += 1;
        Some(Permit { pool: self.0.clone(), ticket: None })
    }

    /// Waits for a permit. Dropping the future leaves the queue, and loses no permit.
    pub async fn take(&self) -> Permit {
        if let Some(permit) = self.try_take() {
            return permit;
        }
        let ticket = self.0.borrow_mut().enqueue();
        // It exists during the wait, so that dropping the future gives up the ticket.
        let mut permit = Permit { pool: self.0.clone(), ticket: Some(ticket) };
        poll_fn(|cx| match self.0.borrow_mut().waiting.get_mut(&ticket) {
            Some(waker) => {
                waker.clone_from(cx.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
        permit.ticket = None;
        permit
    }
}

impl Pool {
    /// Adds a task to the end of the queue, and returns its ticket.
    fn enqueue(&mut self) -> u64 {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.waiting.insert(ticket, Waker::noop().clone());
        ticket
    }

    /// Frees a permit, or gives it to the first waiting task and returns the waker of that task.
    fn release(&mut self) -> Option<Waker> {
        let Some((_, waker)) = self.waiting.pop_first() else {
            self.taken -= 1;
            return None;
        };
        Some(waker)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        // A waker may run code that uses the pool, so it is used and dropped after the borrow.
        if let Some(ticket) = self.ticket {
            let unserved = self.pool.borrow_mut().waiting.remove(&ticket);
            if unserved.is_some() {
                return;
            }
        }
        let next = self.pool.borrow_mut().release();
        if let Some(waker) = next {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_dropped_permit_makes_room() {
        let permits = Permits::<2>::default();
        let (first, second) = (permits.try_take(), permits.try_take());
        assert!(first.is_some() && second.is_some());
        assert!(!permits.has_room() && permits.try_take().is_none());
        drop(first);
        assert!(permits.try_take().is_some());
    }

    #[test]
    fn waiting_tasks_are_served_in_order() {
        let permits = Permits::<1>::default();
        let held = permits.try_take();
        let (mut first, mut second) = (Box::pin(permits.take()), Box::pin(permits.take()));
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());
        drop(held);
        assert!(permits.try_take().is_none(), "a later task cannot overtake");
        assert!((&mut second).now_or_never().is_none());
        drop(first.now_or_never().expect("the first in the queue"));
        assert!(second.now_or_never().is_some());
        assert!(permits.has_room());
    }

    #[test]
    fn a_task_that_stops_waiting_loses_no_permit() {
        let permits = Permits::<1>::default();
        let held = permits.try_take();
        assert!(permits.take().now_or_never().is_none());
        assert!(!permits.is_contended() && !permits.has_room());

        let mut served = Box::pin(permits.take());
        assert!((&mut served).now_or_never().is_none());
        assert!(permits.is_contended());
        drop(held);
        drop(served);
        assert!(permits.has_room());
    }
}
