//! [`Retention`]: how much of its feed a shard keeps.

use std::time::Duration;

use bytes::{Buf, BufMut};

use super::limits::{SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SEGMENTS_PER_LIMIT};
use crate::machine::versions::Rules;

/// The encodings of the behavior at the size limit.
const DROP_OLDEST: u8 = 0;
const REFUSE: u8 = 1;
const DROP_READ: u8 = 2;

/// How much of its log a shard keeps. The default keeps everything until it is trimmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Retention {
    /// The size limit. A command counts as its length plus 16 bytes.
    pub max_bytes: Option<u64>,
    /// The age at which commands are dropped, by the leader's clock.
    pub max_age: Option<Duration>,
    /// The behavior at the size limit.
    pub when_full: WhenFull,
    /// Whether stored positions keep their events beyond the size limit. Only a limit that the program has
    /// not chosen gives way to them.
    pub(super) spares_unread: bool,
}

/// The behavior of a shard whose log has reached [`Retention::max_bytes`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WhenFull {
    /// Drops the oldest commands, up to a quarter of the limit at a time. The newest command is
    /// always kept.
    #[default]
    DropOldest,
    /// Refuses proposals until the log is trimmed or commands expire. The last accepted proposal or
    /// batch may exceed the limit.
    Refuse,
}

impl Retention {
    /// Creates a retention without limits.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns true for a kind's default, under which stored positions hold their events beyond the size limit.
    /// It keeps that property if it is read from a shard, changed, and set again.
    #[must_use]
    pub fn spares_unread(&self) -> bool {
        self.spares_unread
    }

    /// Returns the retention that a shard with these `rules` can apply.
    pub(super) fn under(self, rules: Rules) -> Self {
        Self { spares_unread: self.spares_unread && rules >= Rules::V05, ..self }
    }

    /// Limits the size of each shard's log.
    pub fn max_bytes(self, bytes: u64) -> Self {
        Self { max_bytes: Some(bytes), ..self }
    }

    /// Drops commands after `age`. They may stay for another sixteenth of it, or two seconds.
    pub fn max_age(self, age: Duration) -> Self {
        Self { max_age: Some(age), ..self }
    }

    /// Sets what happens at the size limit.
    pub fn when_full(self, when_full: WhenFull) -> Self {
        Self { when_full, ..self }
    }

    /// Returns the size limit if reaching it has the given effect.
    pub(super) fn limit(&self, when_full: WhenFull) -> Option<u64> {
        self.max_bytes.filter(|_| self.when_full == when_full)
    }

    pub(super) fn max_age_ms(&self) -> Option<u64> {
        self.max_age.and_then(|age| age.as_millis().try_into().ok())
    }

    /// Returns the size at which a segment ends.
    pub(super) fn segment_bytes(&self) -> u64 {
        let part = self.max_bytes.unwrap_or(u64::MAX) / SEGMENTS_PER_LIMIT;
        part.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)
    }

    /// Returns the retention that the other replicas get to see.
    pub(super) fn rounded(self) -> Self {
        Self { spares_unread: self.spares_unread, ..Self::of(self.numbers(), self.when_full) }
    }

    fn numbers(&self) -> [u64; 2] {
        [self.max_bytes, self.max_age_ms()].map(|number| number.unwrap_or(u64::MAX))
    }

    fn of(numbers: [u64; 2], when_full: WhenFull) -> Self {
        let [max_bytes, age_ms] = numbers.map(|number| (number != u64::MAX).then_some(number));
        Self {
            max_bytes,
            max_age: age_ms.map(Duration::from_millis),
            when_full,
            spares_unread: false,
        }
    }

    pub(super) fn put(&self, out: &mut impl BufMut) {
        self.numbers().into_iter().for_each(|number| out.put_u64_le(number));
        out.put_u8(match self.when_full {
            WhenFull::DropOldest if self.spares_unread => DROP_READ,
            WhenFull::DropOldest => DROP_OLDEST,
            WhenFull::Refuse => REFUSE,
        });
    }

    pub(super) fn take(rest: &mut &[u8]) -> Option<Self> {
        let numbers = [rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?];
        match rest.try_get_u8().ok()? {
            DROP_OLDEST => Some(Self::of(numbers, WhenFull::DropOldest)),
            REFUSE => Some(Self::of(numbers, WhenFull::Refuse)),
            DROP_READ => {
                Some(Self { spares_unread: true, ..Self::of(numbers, WhenFull::DropOldest) })
            }
            _ => None,
        }
    }
}

/// Creates the retention of a kind that has set none. It keeps `bytes`, and all that a stored position holds.
pub fn implicit_retention(bytes: u64) -> Retention {
    Retention { spares_unread: true, ..Retention::new().max_bytes(bytes) }
}
