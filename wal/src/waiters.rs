//! Tasks that wait for the log to become durable.

use std::task::{Context, Waker};

use crate::notifier;
use crate::types::Lsn;

enum Slot {
    Free,
    Waiting(Lsn, Waker),
    Woken,
}

/// The tasks that wait for the durable position to advance. A task registered with `beyond` is
/// woken when its position is passed; a task registered with `once` is woken at the next change.
#[derive(Default)]
pub(crate) struct Waiters {
    slots: Vec<Slot>,
    free: Vec<usize>,
    every_time: Vec<Waker>,
}

impl Waiters {
    /// Wakes the task once, at the next change.
    pub(crate) fn once(&mut self, cx: &Context<'_>) {
        notifier::register(&mut self.every_time, cx);
    }

    /// Wakes the task when the log is durable beyond `lsn`. The caller keeps `slot` and must
    /// release it.
    pub(crate) fn beyond(&mut self, slot: &mut Option<usize>, lsn: Lsn, cx: &Context<'_>) {
        let index = *slot.get_or_insert_with(|| {
            self.free.pop().unwrap_or_else(|| {
                self.slots.push(Slot::Free);
                self.slots.len() - 1
            })
        });
        match &mut self.slots[index] {
            Slot::Waiting(_, waker) if waker.will_wake(cx.waker()) => {}
            other => *other = Slot::Waiting(lsn, cx.waker().clone()),
        }
    }

    /// Frees a slot.
    pub(crate) fn release(&mut self, slot: usize) {
        self.slots[slot] = Slot::Free;
        self.free.push(slot);
    }

    /// Removes and returns the wakers that a new durable position affects.
    pub(crate) fn advanced(&mut self, durable: Lsn) -> Vec<Waker> {
        self.take(|lsn| lsn < durable)
    }

    /// Removes and returns all wakers, because the log has stopped.
    pub(crate) fn ended(&mut self) -> Vec<Waker> {
        self.take(|_| true)
    }

    fn take(&mut self, concerned: impl Fn(Lsn) -> bool) -> Vec<Waker> {
        let mut woken = std::mem::take(&mut self.every_time);
        for slot in &mut self.slots {
            if matches!(slot, Slot::Waiting(lsn, _) if concerned(*lsn))
                && let Slot::Waiting(_, waker) = std::mem::replace(slot, Slot::Woken)
            {
                woken.push(waker);
            }
        }
        woken
    }
}
