//! [`SessionLimits`]: resource limits for a shard's sessions, stored as part of the shard's state.

use bytes::BufMut;

use crate::limits::{
    SESSION_IDLE_TIMEOUT_MS, SESSION_REPLIES_BYTES, SESSION_REPLY_BYTES, SESSION_REPLY_BYTES_MAX,
    SESSION_SLOTS_MAX, SESSION_WINDOW, SESSION_WINDOW_MAX, SESSIONS, SESSIONS_MAX,
    SHARD_REPLIES_BYTES, SHARD_REPLIES_BYTES_MAX,
};
use crate::machine::layers::fields::{Malformed, number};
use crate::machine::layers::varint;

/// The limits of a shard's sessions. They are part of the replicated state and are changed by a log
/// entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// Maximum number of sessions. At the limit, a new session evicts the least recently used one.
    pub sessions: u64,
    /// Maximum number of request ids per session, counted from the lowest unacknowledged id.
    pub window: u64,
    /// Maximum size of a cached reply, in bytes.
    pub reply_bytes: u64,
    /// Bytes of cached replies that a client stays within. Each counts 64 bytes more than its length,
    /// and a session rejects new requests once that overhead alone reaches this limit.
    pub session_bytes: u64,
    /// Maximum bytes of cached replies in the shard. Further replies are not cached.
    pub shard_bytes: u64,
    /// Time after which an unused session is dropped.
    pub idle_timeout_ms: u64,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            sessions: SESSIONS,
            window: SESSION_WINDOW,
            reply_bytes: SESSION_REPLY_BYTES,
            session_bytes: SESSION_REPLIES_BYTES,
            shard_bytes: SHARD_REPLIES_BYTES,
            idle_timeout_ms: SESSION_IDLE_TIMEOUT_MS,
        }
    }
}

impl SessionLimits {
    /// Returns a description of the first limit that is invalid, alone or in combination with
    /// another.
    #[must_use]
    pub fn flaw(&self) -> Option<String> {
        let ranges = [
            ("sessions", self.sessions, 1, SESSIONS_MAX),
            ("window", self.window, 1, SESSION_WINDOW_MAX),
            ("reply_bytes", self.reply_bytes, 0, SESSION_REPLY_BYTES_MAX),
            ("session_bytes", self.session_bytes, 1, SHARD_REPLIES_BYTES_MAX),
            ("shard_bytes", self.shard_bytes, 0, SHARD_REPLIES_BYTES_MAX),
            ("idle_timeout_ms", self.idle_timeout_ms, 1, u64::MAX),
        ];
        for (name, value, min, max) in ranges {
            if !(min..=max).contains(&value) {
                return Some(format!("{name} is {value}; it must be {min} to {max}"));
            }
        }
        (self.sessions * self.window > SESSION_SLOTS_MAX).then(|| {
            format!(
                "{} sessions with {} requests each exceed the limit of {SESSION_SLOTS_MAX} replies",
                self.sessions, self.window
            )
        })
    }

    /// Returns the maximum amount by which one tick advances the session clock.
    pub(crate) fn step_ms_max(&self) -> u64 {
        (self.idle_timeout_ms / 4).max(1)
    }

    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        let Self { sessions, window, reply_bytes, session_bytes, shard_bytes, idle_timeout_ms } =
            *self;
        varint::put_all(
            out,
            [sessions, window, reply_bytes, session_bytes, shard_bytes, idle_timeout_ms],
        );
    }

    /// Decodes limits without validating them.
    pub(crate) fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let mut field = || number(bytes);
        Ok(Self {
            sessions: field()?,
            window: field()?,
            reply_bytes: field()?,
            session_bytes: field()?,
            shard_bytes: field()?,
            idle_timeout_ms: field()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_limits_are_reported() {
        let usual = SessionLimits::default();
        assert_eq!(usual.flaw(), None);
        let flawed = [
            SessionLimits { sessions: 0, ..usual },
            SessionLimits { sessions: SESSIONS_MAX + 1, ..usual },
            SessionLimits { window: 0, ..usual },
            SessionLimits { window: u64::MAX, ..usual },
            SessionLimits { reply_bytes: SESSION_REPLY_BYTES_MAX + 1, ..usual },
            SessionLimits { shard_bytes: u64::MAX, ..usual },
            SessionLimits { idle_timeout_ms: 0, ..usual },
            SessionLimits { sessions: SESSIONS_MAX, window: SESSION_WINDOW_MAX, ..usual },
        ];
        for limits in flawed {
            assert!(limits.flaw().is_some(), "{limits:?}");
        }
    }
}
