//! Stack space for nested values.
//!
//! A lack of memory for a stack says nothing about the value. If it were an ordinary error, one
//! replica could refuse a row that the others store. It therefore unwinds, up to a caller that may
//! fail by itself, such as a snapshot or a client. In a command, it stops the replica.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use corosensei::stack::DefaultStack;

use super::limits::{LEVEL_STACK_BYTES, SPARE_LEVELS, STACK_GROWTH, STATE_LEVELS_MIN};
use super::pauses;

pub(super) const NO_STACK: &str =
    "there is no memory for a stack; free some, or raise the memory limit of the process";

/// A stack could not be allocated.
pub struct NoStack;

impl From<NoStack> for String {
    fn from(_: NoStack) -> Self {
        NO_STACK.into()
    }
}

/// Returns whether the current stack has space for `depth` levels.
#[inline]
pub(super) fn has_stack(depth: usize) -> bool {
    remaining_stack() >= depth * LEVEL_STACK_BYTES
}

/// Stays a call, so that the functions that decode and encode are small enough to be inlined.
#[inline(never)]
fn remaining_stack() -> usize {
    // Stacker does not know the stack of a coroutine.
    pauses::remaining_stack().or_else(stacker::remaining_stack).unwrap_or(0)
}

/// Calls `run` with stack space for `depth` levels, on a temporary stack if necessary.
///
/// Serde decodes buffered content without calling the format, so that space is reserved up front.
#[inline]
pub(super) fn with_stack<T>(depth: usize, run: impl FnOnce() -> T) -> T {
    if has_stack(depth) { run() } else { reserve(depth, run) }
}

/// Like [`with_stack`], with little code for each `run`.
#[cold]
#[inline(never)]
fn reserve<T>(depth: usize, run: impl FnOnce() -> T) -> T {
    fn call(depth: usize, run: &mut dyn FnMut()) {
        if has_stack(depth) {
            run();
        } else if on_new_stack(depth, run).is_err() {
            resume_unwind(Box::new(NO_STACK));
        }
    }
    let (mut run, mut result) = (Some(run), None);
    call(depth, &mut || result = run.take().map(|run| run()));
    result.expect("the function was called once")
}

/// Calls `run` on a new stack for a whole state. Fails if this or a further one cannot be allocated.
pub(super) fn on_state_stack<T>(depth: usize, run: impl FnOnce() -> T) -> Result<T, NoStack> {
    catch_no_stack(|| on_new_stack(depth.max(STATE_LEVELS_MIN), run))?
}

/// Calls `run` with stack space for one more level, even of a very large type.
#[inline]
pub(super) fn descend<T>(run: impl FnOnce() -> T) -> T {
    reserve(SPARE_LEVELS, run)
}

/// Calls `run` on a temporary stack for `depth` levels.
#[cold]
pub(super) fn on_new_stack<T>(depth: usize, run: impl FnOnce() -> T) -> Result<T, NoStack> {
    // Stacker panics if it gets no memory, so try that first. Another thread may still take it.
    drop(new_stack(depth)?);
    let mut has_started = false;
    let start = || {
        has_started = true;
        run()
    };
    let grow = AssertUnwindSafe(|| stacker::grow(STACK_GROWTH * depth * LEVEL_STACK_BYTES, start));
    catch_unwind(grow).map_err(|panic| if has_started { resume_unwind(panic) } else { NoStack })
}

/// Allocates a stack for `depth` levels.
pub(super) fn new_stack(depth: usize) -> Result<DefaultStack, NoStack> {
    DefaultStack::new(STACK_GROWTH * depth * LEVEL_STACK_BYTES).map_err(|_| NoStack)
}

/// Turns the lack of a stack within `run` into an error.
#[inline]
pub(super) fn catch_no_stack<T>(run: impl FnOnce() -> T) -> Result<T, NoStack> {
    catch_unwind(AssertUnwindSafe(run))
        .map_err(|panic| if is_no_stack(&*panic) { NoStack } else { resume_unwind(panic) })
}

/// Drops a caught panic of the application, but lets the lack of a stack unwind further.
#[cold]
pub(super) fn resume_no_stack(panic: Box<dyn Any + Send>) {
    if is_no_stack(&*panic) {
        resume_unwind(panic);
    }
}

fn is_no_stack(panic: &(dyn Any + Send)) -> bool {
    panic.downcast_ref() == Some(&NO_STACK)
}
