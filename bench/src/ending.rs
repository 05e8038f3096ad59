//! Ends a measurement that completed, failed or was interrupted, and keeps its results so far.

use std::fmt::Display;
use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::task::Poll;

use serde::Serialize;

use crate::interrupt;
use crate::report::{JsonError, write_json};

/// Writes `results` to `json`, and returns the result of the command. If the measurement failed,
/// the key `error` of a JSON object says why.
///
/// An error after an interrupt is ignored, because the interrupt causes such errors. The program
/// still exits with [`interrupt::EXIT_CODE`].
///
/// # Errors
/// The error in `ending`, or else a [`JsonError`].
pub fn conclude<E: Display + From<JsonError>>(
    json: Option<&Path>,
    results: &impl Serialize,
    ending: Result<(), E>,
) -> Result<(), E> {
    let ending = if interrupt::is_requested() { Ok(()) } else { ending };
    let Err(error) = ending else { return Ok(write_json(json, results)?) };
    let mut results = serde_json::json!(results);
    if let Some(keys) = results.as_object_mut() {
        keys.insert("error".to_owned(), error.to_string().into());
    }
    if let Err(unwritten) = write_json(json, &results) {
        eprintln!("{unwritten}");
    }
    Err(error)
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
