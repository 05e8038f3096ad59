//! Turns errors into the exceptions of `coracle.errors`, and the exceptions of machines into failures.

use std::fmt::{Debug, Display};
use std::sync::atomic::{AtomicU64, Ordering};

use coracle::error::{ClientError, ProposeError};
use coracle::versions::Refusal;
use coracle::{Error, ShardId, store};
use coracle_codec::format::foreign::AnyValue;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::values::to_python;

pyo3::import_exception!(coracle.errors, CoracleError);
pyo3::import_exception!(coracle.errors, EffectError);
pyo3::import_exception!(coracle.errors, Gone);
pyo3::import_exception!(coracle.errors, IdInUse);
pyo3::import_exception!(coracle.errors, LogFull);
pyo3::import_exception!(coracle.errors, NeedsVersion);
pyo3::import_exception!(coracle.errors, NoLog);
pyo3::import_exception!(coracle.errors, NotApplied);
pyo3::import_exception!(coracle.errors, OutOfMemory);
pyo3::import_exception!(coracle.errors, Refused);
pyo3::import_exception!(coracle.errors, Rejected);
pyo3::import_exception!(coracle.errors, ReplyLost);
pyo3::import_exception!(coracle.errors, RolledBack);
pyo3::import_exception!(coracle.errors, ShardDeleted);
pyo3::import_exception!(coracle.errors, Unavailable);
pyo3::import_exception!(coracle.errors, Unknown);

pub(crate) fn raise(error: ClientError) -> PyErr {
    let text = error.to_string();
    match error {
        ClientError::Address(_)
        | ClientError::TooLarge { .. }
        | ClientError::InvalidShard(_)
        | ClientError::InvalidId(_)
        | ClientError::UnknownKind { .. }
        | ClientError::UnknownShard { .. } => PyValueError::new_err(text),
        ClientError::Deleted(_) => ShardDeleted::new_err(text),
        ClientError::Rejected(_) => raise_rejection(text, error.refusal()),
        ClientError::Undecodable(_) => Rejected::new_err(text),
        ClientError::NoSessions(shard) => Rejected::new_err(format!(
            "shard {shard} has no sessions: use `commit` or `propose_batch`"
        )),
        ClientError::ReplyTooLarge | ClientError::UnreadableReply(_) => ReplyLost::new_err(text),
        ClientError::OutOfMemory => OutOfMemory::new_err(text),
        ClientError::CommandsRefused { .. } => Refused::new_err(text),
        ClientError::IdInUse => IdInUse::new_err(text),
        ClientError::LogFull => LogFull::new_err(text),
        _ => raise_by_outcome(text, error.outcome_is_unknown(), error.is_retryable()),
    }
}

pub(crate) fn raise_local(error: ProposeError) -> PyErr {
    let text = error.to_string();
    match error {
        ProposeError::OutOfMemory => OutOfMemory::new_err(text),
        ProposeError::LogFull => LogFull::new_err(text),
        ProposeError::Rejected { .. } => raise_rejection(text, error.refusal()),
        _ => raise_by_outcome(text, error.outcome_is_unknown(), error.is_retryable()),
    }
}

fn raise_rejection(text: String, refusal: Option<Refusal>) -> PyErr {
    let Some(Refusal::NeedsVersion { needed, in_effect, .. }) = refusal else {
        return Rejected::new_err(text);
    };
    Python::attach(|py| {
        let exception = NeedsVersion::new_err(text);
        let set = |name, version: u32| exception.value(py).setattr(name, version);
        set("needed", needed).and(set("in_effect", in_effect)).err().unwrap_or(exception)
    })
}

pub(crate) fn raise_invalid(error: impl ToString) -> PyErr {
    PyValueError::new_err(error.to_string())
}

pub(crate) fn raise_by_outcome(text: String, is_unknown: bool, is_retryable: bool) -> PyErr {
    match (is_unknown, is_retryable) {
        (true, _) => Unknown::new_err(text),
        (false, true) => Unavailable::new_err(text),
        (false, false) => NotApplied::new_err(text),
    }
}

pub(crate) fn raise_for_shard<E: Debug + Display>(error: Error<E>) -> PyErr {
    match error {
        Error::Refused(refusal) => Refused::new_err(refusal.to_string()),
        Error::NotApplied(cause) | Error::Unknown(cause) | Error::ReplyLost(cause) => raise(cause),
        Error::Gone { first, .. } => raise_gone(error.to_string(), first),
        Error::RolledBack { from, .. } => raise_rollback(error.to_string(), from),
        other => CoracleError::new_err(other.to_string()),
    }
}

pub(crate) fn raise_for_typed(py: Python<'_>, error: Error<AnyValue>) -> PyErr {
    match error {
        Error::Refused(error) => match to_python(py, &error) {
            Ok(error) => Refused::new_err((error.unbind(),)),
            Err(exception) => exception,
        },
        Error::NotApplied(cause) | Error::Unknown(cause) | Error::ReplyLost(cause) => raise(cause),
        other => CoracleError::new_err(other.to_string()),
    }
}

pub(crate) fn raise_for_effect(error: coracle::effects::EffectError) -> PyErr {
    EffectError::new_err(error.to_string())
}

fn raise_gone(text: String, first: u64) -> PyErr {
    let exception = Gone::new_err(text);
    Python::attach(|py| exception.value(py).setattr("first", first).err().unwrap_or(exception))
}

fn raise_rollback(text: String, from: u64) -> PyErr {
    let exception = RolledBack::new_err(text);
    Python::attach(|py| exception.value(py).setattr("start", from).err().unwrap_or(exception))
}

/// The error of either handle of a store.
pub(crate) trait StoreError: Send + 'static {
    fn raise(&self) -> PyErr;
}

impl StoreError for Error<store::Refusal> {
    fn raise(&self) -> PyErr {
        raise_for_shard(self.clone())
    }
}

impl StoreError for store::Error {
    fn raise(&self) -> PyErr {
        match self {
            Self::Client(error) => raise(error.clone()),
            Self::UnknownReply => {
                Rejected::new_err("the nodes of this cluster do not run a `Store`")
            }
            Self::Gone { first, .. } => raise_gone(self.to_string(), *first),
            Self::RolledBack { from, .. } => raise_rollback(self.to_string(), *from),
            invalid => raise_invalid(invalid),
        }
    }
}

pub(crate) fn raise_for_feed(shard: ShardId, error: Error) -> PyErr {
    match error {
        Error::Gone { first, .. } => {
            let text = format!(
                "shard {shard} no longer has the commands at that position; to skip them, read \
                 from index {first}"
            );
            raise_gone(text, first)
        }
        Error::RolledBack { from, .. } => {
            let text = format!(
                "shard {shard} was restored, recovered or set up again, and the commands that were \
                 read from index {from} on may be undone; discard them, and read from there"
            );
            raise_rollback(text, from)
        }
        Error::NotApplied(ClientError::NoLog(_)) => NoLog::new_err(format!(
            "shard {shard} keeps no log for readers: it must be a `Log`, or a machine of an `App`"
        )),
        other => raise_for_shard(other),
    }
}

/// Counts a non-fatal exception. Returns true for the 1st, 2nd, 4th, and so on in this process.
pub(crate) fn is_worth_printing() -> bool {
    static EXCEPTIONS: AtomicU64 = AtomicU64::new(0);
    (EXCEPTIONS.fetch_add(1, Ordering::Relaxed) + 1).is_power_of_two()
}

pub(crate) fn report(py: Python<'_>, method: &str, error: &PyErr) {
    if is_worth_printing() {
        eprintln!("coracle: {method}() failed:");
        error.display(py);
    }
}

/// Turns a Python exception into a panic. That fails only its request, except in the `apply` of a machine on
/// bytes, where it halts the replica.
pub(crate) fn fail(method: &str, error: PyErr, prints_traceback: bool) -> ! {
    // The closure owns the exception, so that it is released while the interpreter is attached.
    let message = Python::attach(move |py| {
        if prints_traceback {
            error.display(py);
        }
        format!("{method}() failed with {error}")
    });
    std::panic::resume_unwind(Box::new(message))
}
