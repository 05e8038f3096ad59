//! Stack space for nested values.
//!
//! A lack of memory for a stack says nothing about the value. If it were an ordinary error, one
//! replica could refuse a row that the others store. It therefore unwinds, up to a caller that may
//! fail by itself, such as a snapshot or a client. In a command, it stops the replica.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use corosensei::stack::DefaultStack;

use super::limits::{LEVEL_STACK_BYTES, SPARE_LEVELS, STACK_GROWTH};

pub(in crate::typed) const NO_STACK: &str =
    "there is no memory for a stack; free some, or raise the memory limit of the process";

/// Returns whether the current stack has space for `depth` levels.
#[inline]
fn has_stack(depth: usize) -> bool {
    stacker::remaining_stack().is_some_and(|bytes| bytes >= depth * LEVEL_STACK_BYTES)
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
        } else if let Err(reason) = on_new_stack(depth, run) {
            resume_unwind(Box::new(reason));
        }
    }
    let (mut run, mut result) = (Some(run), None);
    call(depth, &mut || result = run.take().map(|run| run()));
    result.expect("the function was called once")
}

/// Like [`with_stack`], but returns an error if this or a further stack cannot be allocated.
pub(super) fn try_with_stack<T>(
    depth: usize,
    run: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    catch_no_stack(|| if has_stack(depth) { run() } else { on_new_stack(depth, run)? })
}

/// Calls `run` with stack space for one more level, even of a very large type.
#[inline]
pub(super) fn descend<T>(run: impl FnOnce() -> T) -> T {
    reserve(SPARE_LEVELS, run)
}

/// Calls `run` on a temporary stack for `depth` levels.
#[cold]
pub(super) fn on_new_stack<T>(depth: usize, run: impl FnOnce() -> T) -> Result<T, &'static str> {
    // Stacker panics if it gets no memory, so try that first.
    drop(new_stack(depth)?);
    Ok(stacker::grow(STACK_GROWTH * depth * LEVEL_STACK_BYTES, run))
}

/// Allocates a stack for `depth` levels.
pub(super) fn new_stack(depth: usize) -> Result<DefaultStack, &'static str> {
    DefaultStack::new(STACK_GROWTH * depth * LEVEL_STACK_BYTES).map_err(|_| NO_STACK)
}

/// Turns the lack of a stack within `run` into an error.
#[inline]
pub(super) fn catch_no_stack<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(result) => result,
        Err(panic) if is_no_stack(&*panic) => Err(NO_STACK.into()),
        Err(panic) => resume_unwind(panic),
    }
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
