//! Attaches the threads of a node to the interpreter.
//!
//! CPython makes a thread state whenever a foreign thread attaches, and frees it afterwards. That maps and
//! unmaps memory, and resets `threading.local`. So each thread keeps its first state for as long as it lives.

#![allow(unsafe_code, reason = "pyo3 has no safe way to keep a thread state")]

use std::cell::OnceCell;

use pyo3::ffi;
use pyo3::prelude::*;

fn has_state() -> bool {
    // SAFETY: This call is allowed at any time, whether or not the thread is attached.
    !unsafe { ffi::PyGILState_GetThisThreadState() }.is_null()
}

/// A second reference to the state of this thread.
struct KeptState(ffi::PyGILState_STATE);

impl KeptState {
    fn new(_attached: Python<'_>) -> Self {
        // SAFETY: The thread is attached, so this only raises the count of its state.
        Self(unsafe { ffi::PyGILState_Ensure() })
    }
}

impl Drop for KeptState {
    fn drop(&mut self) {
        // Some C libraries make Python forget the state before this runs.
        if !has_state() {
            return;
        }
        // An interpreter that is exiting frees the state itself.
        Python::try_attach(|_| {
            // SAFETY: It matches the call in `new`, on the same thread, which was attached then as it is now.
            unsafe { ffi::PyGILState_Release(self.0) }
        });
    }
}

/// Like [`Python::attach`], for a thread that calls machines.
pub(crate) fn attach<T>(work: impl FnOnce(Python<'_>) -> T) -> T {
    thread_local! {
        static KEPT: OnceCell<KeptState> = const { OnceCell::new() };
    }
    // A thread that Python has started has a state already, and frees it before `KEPT` would be dropped.
    let is_new = !has_state();
    Python::attach(|py| {
        if is_new {
            // A thread that is ending needs to keep nothing.
            let _ = KEPT.try_with(|kept| {
                kept.get_or_init(|| KeptState::new(py));
            });
        }
        work(py)
    })
}
