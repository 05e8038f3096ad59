//! [`Stepped`]: decodes or hashes a large state in steps.
//!
//! Serde cannot return in the middle of a value, so the work runs in a coroutine. The decoder and the
//! sinks call [`count_item`], which suspends it now and then. A value that is nested more than
//! [`STATE_LEVELS_MIN`] levels deep needs a temporary stack, on which they go on without a pause.
#![allow(unsafe_code, reason = "a coroutine lends its yielder only to its outermost function")]

use std::cell::Cell;
use std::ptr::NonNull;

use coracle_base::panics::contain_panic;
use corosensei::stack::Stack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

use super::limits::{ITEM_WORK, STATE_LEVELS_MIN, STEP_WORK};
use super::stack::new_stack;

thread_local! {
    /// Is set only while a coroutine runs.
    static RUNNING: Cell<Option<Running>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct Running {
    /// Resuming tells the coroutine whether it may pause again.
    yielder: NonNull<Yielder<bool, ()>>,
    /// The lowest and the highest address of its stack.
    stack: (usize, usize),
    work_left: usize,
}

impl Running {
    fn remaining_stack(self) -> Option<usize> {
        let (local, (low, high)) = (0_u8, self.stack);
        let here = (&raw const local).addr();
        (low..high).contains(&here).then(|| here - low)
    }

    fn enter(self, may_pause: bool) {
        RUNNING
            .set(Some(Self { work_left: if may_pause { STEP_WORK } else { usize::MAX }, ..self }));
    }
}

/// Returns the space that is left on the current stack, if that belongs to a [`Stepped`].
#[inline]
pub(super) fn remaining_stack() -> Option<usize> {
    RUNNING.get()?.remaining_stack()
}

/// Counts the work for an element or a field, and pauses if a step is complete.
#[inline]
pub(super) fn count_item() {
    if let Some(running) = RUNNING.get() {
        count(running);
    }
}

#[inline(never)]
fn count(running: Running) {
    if let Some(work_left) = running.work_left.checked_sub(ITEM_WORK) {
        RUNNING.set(Some(Running { work_left, ..running }));
    } else if running.remaining_stack().is_some() {
        // SAFETY: This code runs on the coroutine's stack, so its outermost function, which borrows the
        // yielder, has not returned.
        running.enter(unsafe { running.yielder.as_ref() }.suspend(()));
    }
}

/// Work in progress, or its result.
pub struct Stepped<T: 'static> {
    coroutine: Coroutine<bool, (), T>,
    result: Option<T>,
}

impl<T> Stepped<T> {
    /// Returns `None` if there is no memory for a stack.
    pub fn new(work: impl FnOnce() -> T + 'static) -> Option<Self> {
        let memory = new_stack(STATE_LEVELS_MIN).ok()?;
        let stack = (memory.limit().get(), memory.base().get());
        let coroutine = Coroutine::with_stack(memory, move |yielder: &Yielder<_, _>, may_pause| {
            Running { yielder: yielder.into(), stack, work_left: 0 }.enter(may_pause);
            work()
        });
        Some(Self { coroutine, result: None })
    }

    /// Does one step, and returns true if more are left. Panics if the work does.
    pub fn step(&mut self) -> bool {
        self.resume(true)
    }

    /// Does the remaining steps, and takes the result. There is none after a panic.
    pub fn finish(&mut self) -> Option<T> {
        self.complete();
        self.result.take()
    }

    /// Does the remaining steps, and keeps the result for [`finish`](Self::finish).
    pub fn complete(&mut self) {
        self.resume(false);
    }

    fn resume(&mut self, may_pause: bool) -> bool {
        struct Reset(Option<Running>);
        impl Drop for Reset {
            fn drop(&mut self) {
                RUNNING.set(self.0);
            }
        }
        if !self.coroutine.done() {
            let _reset = Reset(RUNNING.take());
            if let CoroutineResult::Return(result) = self.coroutine.resume(may_pause) {
                self.result = Some(result);
            }
        }
        !self.coroutine.done()
    }
}

impl<T> Drop for Stepped<T> {
    fn drop(&mut self) {
        // Unwinding would poison the state's locks, or end a program with `panic = "abort"`.
        if self.coroutine.started() {
            let _ = contain_panic(|| self.complete());
        }
    }
}
