//! Turns the errors of a log client into exceptions.

use coracle::logs::Error;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::{Gone, NoLog, raise_by_outcome};

pub(crate) fn raise(error: Error) -> PyErr {
    let text = error.to_string();
    match error {
        Error::Client(error) => crate::raise(error),
        Error::Gone { first, .. } => Python::attach(|py| {
            let exception = Gone::new_err(text);
            exception.value(py).setattr("first", first.0).err().unwrap_or(exception)
        }),
        Error::NoLog(shard) => NoLog::new_err(format!(
            "shard {shard} keeps no log for readers: its nodes must run a `Log` from their first \
             start"
        )),
        Error::NameTooLong(_) => PyValueError::new_err(text),
        _ => raise_by_outcome(text, false, error.is_retryable()),
    }
}
