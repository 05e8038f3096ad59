//! Catches the panics of application code.
//!
//! A panic outside these calls is a bug in Coracle with unknown effects, and is not caught. To exit
//! immediately in that case, as the server does, install a panic hook that checks
//! [`is_panic_contained`].
//!
//! With `panic = "abort"` in the profile, any panic ends the process.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::limits::PANIC_TEXT_BYTES_MAX;

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
    static IN_REQUEST: Cell<bool> = const { Cell::new(false) };
    /// Panics that failed a request on this core.
    static REQUEST_PANICS: Cell<u64> = const { Cell::new(0) };
}

/// Returns true if a panic on this thread would now fail one request only. The core logs such
/// panics at a limited rate, so a panic hook may skip them.
#[must_use]
pub fn is_request_panic() -> bool {
    IN_REQUEST.get()
}

/// Returns true if [`contain_panic`] would now catch a panic on this thread. Intended for panic
/// hooks.
#[must_use]
pub fn is_panic_contained() -> bool {
    CONTAINED.get()
}

/// Runs application code, such as a state machine, and catches its panics. State that a panic
/// interrupted must not be used again.
///
/// # Errors
/// Returns the panic message.
pub fn contain_panic<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    let before = CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(code));
    CONTAINED.set(before);
    result.map_err(|panic| {
        let text = text_of(&*panic);
        // The panic payload is an application value, so dropping it may panic again.
        if let Err(again) = catch_unwind(AssertUnwindSafe(|| drop(panic))) {
            std::mem::forget(again);
        }
        text
    })
}

/// Runs a call of `StateMachine::prefetch`. It is only a hint, so its panic is logged and
/// otherwise ignored.
pub fn contain_hint(prefetch: impl FnOnce()) {
    let _ = contain_request("prefetch", prefetch);
}

/// Runs `method` of a state machine for one request. The error is a message for the client.
pub fn contain_request<T>(method: &'static str, code: impl FnOnce() -> T) -> Result<T, String> {
    contain_expected_panic(code).map_err(|text| request_panicked(method, &text))
}

/// Like [`contain_panic`], for a panic that a hook [may skip](is_request_panic).
///
/// # Errors
/// Returns the panic message.
pub fn contain_expected_panic<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    let before = IN_REQUEST.replace(true);
    let result = contain_panic(code);
    IN_REQUEST.set(before);
    result
}

fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a message".to_owned())
}

/// Describes a panic for the client. Logs only the 1st, 2nd, 4th, 8th ... such panic on this core.
#[cold]
fn request_panicked(method: &str, text: &str) -> String {
    let end = (0..=PANIC_TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end));
    let why = format!("the state machine failed in `{method}`: {}", &text[..end.unwrap_or(0)]);
    let count = REQUEST_PANICS.get() + 1;
    REQUEST_PANICS.set(count);
    if count.is_power_of_two() {
        coracle_wal::log_warn!(
            count,
            "{why}; the replica keeps serving, and this is logged whenever the count doubles"
        );
    }
    why
}
