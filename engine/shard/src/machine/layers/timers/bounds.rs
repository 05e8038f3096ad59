//! [`TimerLimits`]: resource limits for a shard's timers, stored as part of the shard's state.

use bytes::BufMut;

use crate::limits::{
    TIMER_PAYLOAD_BYTES, TIMER_PAYLOAD_BYTES_MAX, TIMERS, TIMERS_BYTES, TIMERS_BYTES_MAX,
    TIMERS_MAX,
};
use crate::machine::layers::fields::{Malformed, number};
use crate::machine::layers::varint;

/// The limits of a shard's timers. They are part of the replicated state and are changed by a log
/// entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimerLimits {
    /// Maximum number of pending timers.
    pub timers: u64,
    /// Maximum size of one timer's payload, in bytes.
    pub payload_bytes: u64,
    /// Maximum total size of all timers. Each timer counts as its payload plus 128 bytes.
    pub bytes: u64,
}

impl Default for TimerLimits {
    fn default() -> Self {
        Self { timers: TIMERS, payload_bytes: TIMER_PAYLOAD_BYTES, bytes: TIMERS_BYTES }
    }
}

impl TimerLimits {
    /// Returns a description of the first invalid limit.
    #[must_use]
    pub fn flaw(&self) -> Option<String> {
        let ranges = [
            ("timers", self.timers, TIMERS_MAX),
            ("payload_bytes", self.payload_bytes, TIMER_PAYLOAD_BYTES_MAX),
            ("bytes", self.bytes, TIMERS_BYTES_MAX),
        ];
        let found = ranges.into_iter().find(|(_, value, max)| value > max);
        found.map(|(name, value, max)| format!("{name} is {value}; it must be at most {max}"))
    }

    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        varint::put_all(out, [self.timers, self.payload_bytes, self.bytes]);
    }

    /// Decodes limits without validating them.
    pub(crate) fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let mut field = || number(bytes);
        Ok(Self { timers: field()?, payload_bytes: field()?, bytes: field()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_limits_are_reported() {
        let usual = TimerLimits::default();
        assert_eq!(usual.flaw(), None);
        assert_eq!(TimerLimits { timers: 0, payload_bytes: 0, bytes: 0 }.flaw(), None);
        let flawed = [
            TimerLimits { timers: TIMERS_MAX + 1, ..usual },
            TimerLimits { payload_bytes: TIMER_PAYLOAD_BYTES_MAX + 1, ..usual },
            TimerLimits { bytes: u64::MAX, ..usual },
        ];
        for limits in flawed {
            assert!(limits.flaw().is_some(), "{limits:?}");
        }
    }
}
