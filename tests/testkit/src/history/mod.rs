//! Records client histories and checks them for linearizability.
//!
//! A [`Recorder`] records the start and end of each operation. [`Recorder::check`] then decides for
//! each key whether the operations have a total order in which every reply is correct, and which
//! respects real time: an operation that ended before another began comes first. This is
//! linearizability (Herlihy and Wing, 1990). Keys are independent, so a history is linearizable if
//! the history of each key is.
//!
//! An operation with an unknown outcome may take effect at any time after its start, or never. A
//! *refused* operation has no effect. The final read of all keys at the end of a run is an ordinary
//! operation, and detects acknowledged writes that were lost.
//!
//! A bounded-staleness read is treated as if it had started at the beginning of its staleness
//! window ([`Recorder::backdate`]). It must see every operation that had ended by then and may see
//! later ones, but none that started after the read ended.
//!
//! Expiry is based on *log time*, the largest clock value in any entry so far. Clients do not know
//! the log time, but they know which clock values they have sent ([`LogTime`]) and can derive
//! bounds on it ([`Times`]). A key must not disappear before its deadline could have passed, must
//! be gone once the deadline has certainly passed, and must not reappear.

#[cfg(test)]
mod command_tests;
mod model;
mod search;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod timed_tests;
mod times;
mod zones;

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use coracle_resp::resp;
use thiserror::Error;

pub use self::times::{Entry, LogTime, Times};

/// The expiry time of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadline {
    /// An absolute time.
    At(u64),
    /// A duration after the log time at which the operation takes effect.
    After(u64),
}

/// The command of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// `SET key value`, with `PX` or `PXAT` if it expires: replies [`Reply::Ok`].
    Set(Bytes, Option<Deadline>),
    /// `SET key value NX`: replies [`Reply::Ok`] if the key did not exist, otherwise
    /// [`Reply::Nil`].
    SetNx(Bytes),
    /// `SET key value GET`: replies with the old value, like [`Call::Get`].
    SetGet(Bytes),
    /// Replaces the first value with the second: replies [`Reply::Ok`] if the key had the first
    /// value, otherwise [`Reply::Nil`].
    CompareAndSet(Bytes, Bytes),
    /// `GET key`: replies [`Reply::Value`] or [`Reply::Nil`].
    Get,
    /// `DEL key`: replies with the number of deleted keys.
    Del,
    /// `INCRBY key n`: replies with the new value, or [`Reply::Error`] if the old one is not a
    /// number.
    Incr(i64),
    /// `APPEND key value`: replies with the new length.
    Append(Bytes),
    /// `PEXPIRE` or `PEXPIREAT`: replies 1, or 0 if the key does not exist.
    Expire(Deadline),
    /// `PERSIST key`: replies 1, or 0 if the key does not exist or has no expiry.
    Persist,
    /// `PEXPIRETIME key`: replies with the expiry time, -1 if there is no expiry, or -2 if the key
    /// does not exist.
    ExpireTime,
}

/// The reply to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command succeeded.
    Ok,
    /// The key does not exist, or the command had no effect.
    Nil,
    /// A value.
    Value(Bytes),
    /// A number.
    Int(i64),
    /// The value has the wrong type for the command, which had no effect.
    Error,
}

impl From<&resp::Reply<'_>> for Reply {
    fn from(reply: &resp::Reply<'_>) -> Self {
        match reply {
            resp::Reply::Simple(text) if text == "OK" => Self::Ok,
            resp::Reply::Bulk(value) => Self::Value(Bytes::copy_from_slice(value)),
            resp::Reply::Integer(number) => Self::Int(*number),
            resp::Reply::Nil => Self::Nil,
            resp::Reply::Error(_) => Self::Error,
            // No modeled command has any other reply. Map such a reply to a value that was never
            // written, so that the check fails.
            other => Self::Value(other.to_string().into()),
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The operation completed at this timestamp with this reply.
    Replied(u64, Reply),
    /// The operation may or may not have taken effect.
    Unknown,
    /// The operation had no effect.
    Refused,
}

/// One operation on one key. Timestamps are positions in the sequence of all starts and ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that issued the operation, for error messages.
    pub client: u32,
    /// The start timestamp.
    pub start: u64,
    /// The command.
    pub call: Call,
    /// The outcome.
    pub end: End,
    /// The known bounds on the log time.
    pub times: Times,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, start, call, end, times } = self;
        match end {
            End::Replied(at, reply) => {
                write!(f, "[{start}..{at}] client {client}: {call:?} -> {reply:?}")?;
            }
            End::Unknown => write!(f, "[{start}..] client {client}: {call:?} -> outcome unknown")?,
            End::Refused => write!(f, "[{start}..] client {client}: {call:?} -> refused")?,
        }
        let Times { low, high, clock } = times;
        match *times == Times::UNKNOWN {
            true => Ok(()),
            false => write!(f, " (clock {clock}, time of the log {low}..{high})"),
        }
    }
}

/// The reason that a history failed the check.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum HistoryError {
    /// A read returned a value that was never written.
    #[error("{read}\nread a value that was never written")]
    Phantom {
        /// The read.
        read: Box<Operation>,
    },
    /// No order of the operations explains a reply.
    #[error(
        "{operation}\ncan't be explained; the value could have been {possible}; before it:\n{story}"
    )]
    NotLinearizable {
        /// The first operation that cannot be explained.
        operation: Box<Operation>,
        /// The values that the key could have had when the operation ended.
        possible: String,
        /// The preceding and concurrent operations.
        story: String,
    },
    /// The search was abandoned because too many operations are concurrent. The history may or may
    /// not be linearizable.
    #[error("undecided after {steps} steps")]
    Undecided {
        /// Number of search steps taken.
        steps: u64,
    },
}

/// A history error and its key.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("key {}: {error}", String::from_utf8_lossy(.key))]
pub struct KeyError {
    /// The key.
    pub key: Bytes,
    /// The error in the key's history.
    pub error: HistoryError,
}

/// Identifies an operation in a [`Recorder`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationId {
    key: Bytes,
    place: usize,
}

/// Collects operations.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    clock: u64,
    keys: BTreeMap<Bytes, Vec<Operation>>,
    replied: u64,
}

impl Recorder {
    /// Records the start of an operation. Its outcome is unknown until its end is recorded.
    pub fn begin(&mut self, client: u32, key: &Bytes, call: Call) -> OperationId {
        self.begin_at(client, key, call, Times::UNKNOWN)
    }

    /// Like `begin`, with the bounds on the log time that are known at the start.
    pub fn begin_at(&mut self, client: u32, key: &Bytes, call: Call, times: Times) -> OperationId {
        let start = self.tick();
        let operations = self.keys.entry(key.clone()).or_default();
        operations.push(Operation { client, start, call, end: End::Unknown, times });
        OperationId { key: key.clone(), place: operations.len() - 1 }
    }

    /// Moves the operation's start back to `start`, so that it may observe the state at that time.
    pub fn backdate(&mut self, id: &OperationId, start: u64) {
        if let Some(operation) = self.operation(id) {
            operation.start = start.min(operation.start);
        }
    }

    /// Returns the latest timestamp.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.clock
    }

    /// Records that the operation ended with `reply`.
    pub fn replied(&mut self, id: &OperationId, reply: Reply) {
        self.replied_by(id, reply, u64::MAX);
    }

    /// Records that the operation ended with `reply`, at a log time of at most `high`.
    pub fn replied_by(&mut self, id: &OperationId, reply: Reply, high: u64) {
        let now = self.tick();
        self.replied += 1;
        if let Some(operation) = self.operation(id) {
            operation.end = End::Replied(now, reply);
            operation.times.high = high;
        }
    }

    /// Records that the operation ended and definitely had no effect.
    pub fn refused(&mut self, id: &OperationId) {
        if let Some(operation) = self.operation(id) {
            operation.end = End::Refused;
        }
    }

    /// Returns the number of operations that ended with a reply.
    #[must_use]
    pub fn replies(&self) -> u64 {
        self.replied
    }

    /// Returns all keys that were used.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys()
    }

    /// Returns the operations on a key so far, in the order in which they were begun.
    #[must_use]
    pub fn history(&self, key: &Bytes) -> &[Operation] {
        self.keys.get(key).map_or(&[], Vec::as_slice)
    }

    /// Checks all keys, and returns the number of keys that could not be decided.
    ///
    /// # Errors
    /// Returns the first key whose history is invalid.
    pub fn check(&self) -> Result<u32, KeyError> {
        let mut undecided = 0;
        for error in self.errors() {
            match error.error {
                HistoryError::Undecided { .. } => undecided += 1,
                _ => return Err(error),
            }
        }
        Ok(undecided)
    }

    /// Returns an error for each key whose history is invalid or undecided.
    pub fn errors(&self) -> impl Iterator<Item = KeyError> {
        self.keys.iter().filter_map(|(key, history)| {
            let error = check(history).err()?;
            Some(KeyError { key: key.clone(), error })
        })
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn operation(&mut self, id: &OperationId) -> Option<&mut Operation> {
        self.keys.get_mut(&id.key).and_then(|list| list.get_mut(id.place))
    }
}

/// Checks whether a single, initially empty key could have produced this history.
///
/// # Errors
/// [`HistoryError`].
pub fn check(history: &[Operation]) -> Result<(), HistoryError> {
    if zones::is_linearizable(history) == Some(true) {
        return Ok(());
    }
    if let Some(read) = history.iter().find(|operation| is_phantom(operation, history)) {
        return Err(HistoryError::Phantom { read: Box::new(read.clone()) });
    }
    search::Search::new(history).run().map(drop)
}

/// Returns true if `read` returned a value whose prefix no operation could have written before the
/// read ended.
fn is_phantom(read: &Operation, history: &[Operation]) -> bool {
    let End::Replied(end, Reply::Value(value)) = &read.end else { return false };
    let written = |operation: &Operation| {
        operation.start <= *end
            && operation.end != End::Refused
            && match &operation.call {
                Call::Set(part, _)
                | Call::SetNx(part)
                | Call::SetGet(part)
                | Call::CompareAndSet(_, part)
                | Call::Append(part) => value.starts_with(part),
                Call::Incr(_) => value.first().is_some_and(|b| *b == b'-' || b.is_ascii_digit()),
                Call::Get | Call::Del | Call::Expire(_) | Call::Persist | Call::ExpireTime => false,
            }
    };
    !history.iter().any(written)
}
