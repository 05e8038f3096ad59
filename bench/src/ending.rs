//! Ends a measurement that completed, failed or was interrupted, and keeps its results so far.

use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::task::Poll;

use serde::Serialize;

use crate::interrupt;
use crate::report::{JsonError, write_json};

/// Writes `results` to `json`, and returns the result of the command.
///
/// An error after an interrupt is ignored, because the interrupt causes such errors. The program
/// still exits with [`interrupt::EXIT_CODE`].
///
/// # Errors
/// The error in `ending`, or else a [`JsonError`].
pub fn conclude<E: From<JsonError>>(
    json: Option<&Path>,
    results: &impl Serialize,
    ending: Result<(), E>,
) -> Result<(), E> {
    let written = write_json(json, results).map_err(E::from);
    if interrupt::is_requested() { written } else { ending.and(written) }
}

/// Fails with an I/O error if the program has been asked to stop.
pub fn check_interrupt() -> io::Result<()> {
    interrupt::check().map_err(io::Error::other)
}

/// Runs `work`, and cancels it at its next wake-up after an interrupt. Needs no timer, which would
/// disturb the measurement of an idle core.
pub async fn interruptible<T, E: From<io::Error>>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let mut work = pin!(work);
    poll_fn(|cx| match check_interrupt() {
        Ok(()) => work.as_mut().poll(cx),
        Err(error) => Poll::Ready(Err(error.into())),
    })
    .await
}
