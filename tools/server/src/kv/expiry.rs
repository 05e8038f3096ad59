//! Expiry and size statistics that a shard reports to the server.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::keyspace::Keyspace;

/// The answer to [`Read::Expiring`](super::op::Read::Expiring): statistics for active expiry and
/// `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryReport {
    /// The earliest deadline, milliseconds since 1970. `None` when no key expires.
    pub next_ms: Option<u64>,
    /// Number of keys.
    pub keys: u64,
    /// Number of keys that have a deadline.
    pub expiring: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Keys that have expired since the state machine was created.
    pub expired: u64,
    /// The log time, milliseconds since 1970.
    pub log_time_ms: u64,
}

impl ExpiryReport {
    pub(super) fn of(keys: &Keyspace, log_time_ms: u64) -> Self {
        Self {
            next_ms: keys.first_deadline_ms(),
            keys: keys.len() as u64,
            expiring: keys.expiring() as u64,
            bytes: keys.bytes(),
            expired: keys.expired(),
            log_time_ms,
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        let next = self.next_ms.unwrap_or(u64::MAX);
        let Self { keys, expiring, bytes, expired, log_time_ms, .. } = *self;
        for number in [next, keys, expiring, bytes, expired, log_time_ms] {
            out.put_u64_le(number);
        }
    }

    /// Decodes the answer to [`Read::Expiring`](super::op::Read::Expiring). Returns `None` if it is
    /// malformed.
    #[must_use]
    pub fn decode(mut answer: Bytes) -> Option<Self> {
        let next = answer.try_get_u64_le().ok()?;
        Some(Self {
            next_ms: (next != u64::MAX).then_some(next),
            keys: answer.try_get_u64_le().ok()?,
            expiring: answer.try_get_u64_le().ok()?,
            bytes: answer.try_get_u64_le().ok()?,
            expired: answer.try_get_u64_le().ok()?,
            log_time_ms: answer.try_get_u64_le().ok()?,
        })
    }
}
