//! [`Marker`], the engine's own log entries about a state machine, and the state that they change.
//!
//! `docs/log-records.md` and `docs/snapshot-format.md` specify the encodings.

use bytes::{Buf, Bytes};
use coracle_base::{HistoryId, LogIndex, ShardId, Term};

/// The payload of a no-op entry. Leaders append a new kind of marker only once all nodes support it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Marker {
    /// The leader has checked all later commands of this term.
    Checked,
    /// This version takes effect, unless it or a higher one already has. Only old logs have it.
    Switch(u32),
    /// Each replica reports a digest of its state.
    Verify,
    /// The leader's wall clock, in milliseconds since the Unix epoch. Only old logs have it.
    Time(u64),
    /// Like `Time`, and the earliest timer fires if it is due. Its [outcome](crate::machine::outcome) may follow.
    Fire(u64),
    /// The shard has a feed from here on.
    Feed,
    /// A restore or a recovery begins this history, with the state of this shard.
    History(HistoryId, ShardId),
    /// Names the first history of this shard, and lets its feed take stamped changes.
    Name(HistoryId, ShardId),
    /// Like `Time` in a shard that has a time, and the machine's data that is due expires.
    Expire(u64),
    /// Like `Checked`, and a typed machine may use the formats of Coracle 0.4 from here on. A
    /// [step](super::upgrade) may follow it.
    Text,
    /// The machine applies the step that follows.
    Step,
    /// Like `Switch`, but only as the entry right after a trial. It also allows the formats of `Text`,
    /// and a step may follow it.
    SwitchAfter {
        /// The version that takes effect.
        version: u32,
        /// The last entry of the state on which the migrations were tried.
        tried: LogIndex,
        /// The time of that trial, if the machine uses the time.
        unix_ms: Option<u64>,
    },
    /// Like `Time`, and the shard has reserved rows from here on. So it does after a `SwitchAfter` with a time.
    Rows(u64),
    /// Like `Time`, and the next request ids are removed if they have expired.
    Sweep(u64),
    /// Like `Rows`, and the shard's name follows.
    Label(u64),
    /// [`Rules::V05`] hold from here on.
    Rules,
    /// The numbers of a new shard count from this one, unless it already has [`Rules::V05`]. `Rules` follows.
    Base(HistoryId),
    /// The part with this number of a large outcome follows. Without one, the entry has no effect.
    Part(u32),
    /// The leader has compared the replicas at this index, and has nothing more to repair.
    Compared(LogIndex),
}

/// The release whose rules the engine follows when it applies an entry. They change only at a marker, so
/// an old entry always has the effect that it first had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Rules {
    /// Coracle 0.4 and earlier.
    V04,
    /// Coracle 0.5.
    V05,
}

/// Encodes the absence of a time.
const NO_TIME: u64 = u64::MAX;

impl Marker {
    /// The first peer protocol version with [`Marker::Rules`].
    pub const RULES_SINCE: u8 = 10;

    /// The size of a marker with a time, for the purpose of limits.
    pub const TIMED_COST_BYTES: usize =
        coracle_base::limits::ENTRY_COST_BYTES + 1 + size_of::<u64>();

    /// Returns the payload of the no-op.
    #[must_use]
    pub fn encode(self) -> Bytes {
        match self {
            Self::Checked => Bytes::from_static(&[1]),
            Self::Switch(version) => [&[2], &version.to_le_bytes()[..]].concat().into(),
            Self::Verify => Bytes::from_static(&[3]),
            Self::Time(now_ms) => [&[4], &now_ms.to_le_bytes()[..]].concat().into(),
            Self::Fire(now_ms) => [&[5], &now_ms.to_le_bytes()[..]].concat().into(),
            Self::Feed => Bytes::from_static(&[6]),
            Self::Text => Bytes::from_static(&[10]),
            Self::History(id, origin) => {
                [&[7], &id.0.to_le_bytes()[..], &origin.0.to_le_bytes()].concat().into()
            }
            Self::Name(id, shard) => {
                [&[8], &id.0.to_le_bytes()[..], &shard.0.to_le_bytes()].concat().into()
            }
            Self::Expire(now_ms) => [&[9], &now_ms.to_le_bytes()[..]].concat().into(),
            Self::Step => Bytes::from_static(&[11]),
            Self::Rules => Bytes::from_static(&[16]),
            Self::Part(number) => [&[0x19], &number.to_le_bytes()[..]].concat().into(),
            Self::Compared(index) => [&[0x1a], &index.0.to_le_bytes()[..]].concat().into(),
            Self::Base(base) => [&[0x18], &base.0.to_le_bytes()[..]].concat().into(),
            Self::Rows(now_ms) => [&[13], &now_ms.to_le_bytes()[..]].concat().into(),
            Self::Sweep(now_ms) => [&[14], &now_ms.to_le_bytes()[..]].concat().into(),
            Self::Label(now_ms) => [&[15], &now_ms.to_le_bytes()[..]].concat().into(),
            Self::SwitchAfter { version, tried, unix_ms } => {
                let numbers = [tried.0, unix_ms.unwrap_or(NO_TIME)].map(u64::to_le_bytes);
                [&[12], &version.to_le_bytes()[..], numbers.as_flattened()].concat().into()
            }
        }
    }

    /// Returns the payload with a `step`, which must be empty unless this marker can have one.
    #[must_use]
    pub fn with_step(self, step: &[u8]) -> Bytes {
        if step.is_empty() { self.encode() } else { [&self.encode(), step].concat().into() }
    }

    /// Decodes the payload of a no-op. An ordinary no-op is empty, and has no marker.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        Self::split(payload).map(|(marker, _)| marker)
    }

    /// Like [`Marker::decode`], and also returns the step, which is empty if there is none.
    #[must_use]
    pub fn split(payload: &[u8]) -> Option<(Self, &[u8])> {
        match payload.split_first()? {
            (5, mut rest) => Some((Self::Fire(rest.try_get_u64_le().ok()?), rest)),
            (0x19, mut rest) => Some((Self::Part(rest.try_get_u32_le().ok()?), rest)),
            (10, step) => Some((Self::Text, step)),
            (11, step) => Some((Self::Step, step)),
            (12, mut rest) => {
                let version = rest.try_get_u32_le().ok()?;
                let tried = LogIndex(rest.try_get_u64_le().ok()?);
                let unix_ms = Some(rest.try_get_u64_le().ok()?).filter(|it| *it != NO_TIME);
                Some((Self::SwitchAfter { version, tried, unix_ms }, rest))
            }
            (15, mut rest) => Some((Self::Label(rest.try_get_u64_le().ok()?), rest)),
            _ => Some((Self::without_step(payload)?, &[])),
        }
    }

    fn without_step(payload: &[u8]) -> Option<Self> {
        match *payload {
            [1] => Some(Self::Checked),
            [2, a, b, c, d] => Some(Self::Switch(u32::from_le_bytes([a, b, c, d]))),
            [3] => Some(Self::Verify),
            [4, ref time @ ..] => Some(Self::Time(u64::from_le_bytes(time.try_into().ok()?))),
            [6] => Some(Self::Feed),
            [0x18, ref base @ ..] => {
                Some(Self::Base(HistoryId(u64::from_le_bytes(base.try_into().ok()?))))
            }
            [0x1a, ref index @ ..] => {
                Some(Self::Compared(LogIndex(u64::from_le_bytes(index.try_into().ok()?))))
            }
            [16] => Some(Self::Rules),
            [tag @ (7 | 8), ref id @ .., a, b, c, d] => {
                let id = HistoryId(u64::from_le_bytes(id.try_into().ok()?));
                let marker = if tag == 7 { Self::History } else { Self::Name };
                Some(marker(id, ShardId(u32::from_le_bytes([a, b, c, d]))))
            }
            [9, ref time @ ..] => Some(Self::Expire(u64::from_le_bytes(time.try_into().ok()?))),
            [13, ref time @ ..] => Some(Self::Rows(u64::from_le_bytes(time.try_into().ok()?))),
            [14, ref time @ ..] => Some(Self::Sweep(u64::from_le_bytes(time.try_into().ok()?))),
            _ => None,
        }
    }
}

/// The replicated state that markers change. It is stored only if it differs from the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InEffect {
    /// The version of the machine.
    pub version: u32,
    /// The term of the last [`Marker::Checked`]. Other terms may hold commands that no program
    /// can read.
    pub checked_term: Term,
    /// Whether the log has had a [`Marker::Text`].
    pub allows_text: bool,
    /// The rules by which the engine applies entries.
    pub rules: Rules,
    /// See [`InEffect::last_command`]. It depends on the programs that this replica has had.
    pub commands_until: LogIndex,
    /// Whether no [`Marker::Compared`] covers those commands yet.
    pub awaits_comparison: bool,
}

impl Default for InEffect {
    fn default() -> Self {
        Self::INITIAL
    }
}

/// Starts the first chunk of a snapshot, if that chunk holds an [`InEffect`].
const MAGIC: &[u8] = b"CORACLEV\x01";

/// Precedes the version, which is never 0, if [`InEffect::allows_text`] is set.
const TEXT_PREFIX: &[u8] = &[0; 4];

/// Precedes all else under [`Rules::V05`]. No other encoding starts with eight zeros.
const RULES_PREFIX: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 5];

/// Takes the place of [`RULES_PREFIX`] if [`InEffect::commands_until`] follows.
const COMMANDS_PREFIX: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 6];

/// Like [`COMMANDS_PREFIX`], if [`InEffect::awaits_comparison`] is set.
const UNCOMPARED_PREFIX: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 7];

/// Stands for the last command while more may follow.
const NO_END: LogIndex = LogIndex(u64::MAX);

impl InEffect {
    /// The state of a new shard.
    pub const INITIAL: Self = Self {
        version: 1,
        checked_term: Term(0),
        allows_text: false,
        rules: Rules::V04,
        commands_until: LogIndex(0),
        awaits_comparison: false,
    };

    /// Returns an index after which the log of a typed machine has no commands, but only outcomes.
    #[must_use]
    pub fn last_command(self) -> LogIndex {
        if self.rules < Rules::V05 { NO_END } else { self.commands_until }
    }

    /// Returns true if commands may have made the replicas of a typed machine differ.
    #[must_use]
    pub fn may_differ(self) -> bool {
        self.rules < Rules::V05 || self.awaits_comparison
    }

    /// Returns the state of a typed machine whose replicas have run commands, up to the entry `last`.
    pub(crate) fn with_commands_until(self, last: LogIndex) -> Self {
        Self { commands_until: last, awaits_comparison: true, ..self }
    }

    /// Returns the state of a typed machine after the marker at `index`, which precedes a leader's calls.
    pub(crate) fn before_calls(self, index: LogIndex, logs_outcomes: bool) -> Self {
        match self.commands_until {
            _ if self.rules < Rules::V05 => self,
            _ if !logs_outcomes => self.with_commands_until(NO_END),
            NO_END => self.with_commands_until(index),
            _ => self,
        }
    }

    /// Returns the state after a comparison at `index`. It says nothing about later commands.
    pub(crate) fn compared_at(self, index: LogIndex) -> Self {
        Self { awaits_comparison: self.awaits_comparison && self.commands_until > index, ..self }
    }

    /// Returns the encoding, or `None` if there is nothing to store.
    pub fn encode(self) -> Option<Vec<u8>> {
        if self == Self::INITIAL {
            return None;
        }
        let rules: &[u8] = match (self.rules, self.commands_until) {
            (Rules::V04, _) => &[],
            (Rules::V05, LogIndex(0)) => RULES_PREFIX,
            (Rules::V05, LogIndex(last)) => {
                let prefix =
                    if self.awaits_comparison { UNCOMPARED_PREFIX } else { COMMANDS_PREFIX };
                &[prefix, &last.to_le_bytes()].concat()
            }
        };
        let text = if self.allows_text { TEXT_PREFIX } else { &[] };
        let (version, term) = (self.version.to_le_bytes(), self.checked_term.0.to_le_bytes());
        Some([rules, text, &version[..], &term[..]].concat())
    }

    /// Decodes the start of `bytes`, and returns the rest.
    pub fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let uncompared = bytes.strip_prefix(UNCOMPARED_PREFIX);
        let (rules, last, bytes) =
            if let Some(rest) = uncompared.or(bytes.strip_prefix(COMMANDS_PREFIX)) {
                let (last, rest) = rest.split_first_chunk()?;
                (Rules::V05, u64::from_le_bytes(*last), rest)
            } else if let Some(rest) = bytes.strip_prefix(RULES_PREFIX) {
                (Rules::V05, 0, rest)
            } else {
                (Rules::V04, 0, bytes)
            };
        let after_prefix = bytes.strip_prefix(TEXT_PREFIX);
        let (version, rest) = after_prefix.unwrap_or(bytes).split_first_chunk()?;
        let (term, rest) = rest.split_first_chunk()?;
        let (version, term) = (u32::from_le_bytes(*version), u64::from_le_bytes(*term));
        let allows_text = after_prefix.is_some();
        let (checked_term, commands_until) = (Term(term), LogIndex(last));
        let awaits_comparison = uncompared.is_some();
        Some((
            Self { version, checked_term, allows_text, rules, commands_until, awaits_comparison },
            rest,
        ))
    }

    /// Returns the chunk that precedes those of the machine in a snapshot, if one is needed.
    pub(crate) fn to_chunk(self) -> Option<Vec<u8>> {
        Some([MAGIC, &self.encode()?].concat())
    }

    /// Decodes a snapshot chunk. Returns `None` if the chunk holds anything else.
    pub fn from_chunk(chunk: &[u8]) -> Option<Self> {
        let (found, rest) = Self::decode(chunk.strip_prefix(MAGIC)?)?;
        rest.is_empty().then_some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_follow_their_markers() {
        let switch = |unix_ms| Marker::SwitchAfter { version: 2, tried: LogIndex(5), unix_ms };
        let markers: [(_, &[u8]); 7] = [
            (Marker::Fire(7), b"\x05\x07\0\0\0\0\0\0\0step"),
            (Marker::Part(7), b"\x19\x07\0\0\0step"),
            (Marker::Label(7), b"\x0f\x07\0\0\0\0\0\0\0step"),
            (Marker::Text, b"\x0astep"),
            (Marker::Step, b"\x0bstep"),
            (switch(Some(7)), b"\x0c\x02\0\0\0\x05\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0step"),
            (switch(None), b"\x0c\x02\0\0\0\x05\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xffstep"),
        ];
        for (marker, bytes) in markers {
            assert_eq!(marker.with_step(b"step"), bytes);
            assert_eq!(Marker::split(bytes), Some((marker, &b"step"[..])));
            assert_eq!(Marker::decode(&bytes[..bytes.len() - 5]), None);
        }
        assert_eq!(Marker::decode(b"\x01step"), None);
    }

    #[test]
    fn a_base_keeps_its_encoding() {
        let (marker, bytes) = (Marker::Base(HistoryId(7)), b"\x18\x07\0\0\0\0\0\0\0");
        assert_eq!((&marker.encode()[..], Marker::decode(bytes)), (&bytes[..], Some(marker)));
    }

    #[test]
    fn the_formats_are_stable() {
        let markers: [(_, &[u8]); 11] = [
            (Marker::Compared(LogIndex(7)), b"\x1a\x07\0\0\0\0\0\0\0"),
            (Marker::Rules, b"\x10"),
            (Marker::Rows(7), b"\x0d\x07\0\0\0\0\0\0\0"),
            (Marker::Sweep(7), b"\x0e\x07\0\0\0\0\0\0\0"),
            (Marker::Text, b"\x0a"),
            (Marker::Checked, b"\x01"),
            (Marker::Switch(0x0102), b"\x02\x02\x01\0\0"),
            (Marker::Verify, b"\x03"),
            (Marker::History(HistoryId(9), ShardId(3)), b"\x07\x09\0\0\0\0\0\0\0\x03\0\0\0"),
            (Marker::Name(HistoryId(9), ShardId(3)), b"\x08\x09\0\0\0\0\0\0\0\x03\0\0\0"),
            (Marker::Expire(7), b"\x09\x07\0\0\0\0\0\0\0"),
        ];
        for (marker, bytes) in markers {
            assert_eq!((&marker.encode()[..], Marker::decode(bytes)), (bytes, Some(marker)));
        }
        let (state, chunk) = (
            InEffect { version: 2, checked_term: Term(7), ..InEffect::INITIAL },
            b"CORACLEV\x01\x02\0\0\0\x07\0\0\0\0\0\0\0",
        );
        assert_eq!(state.to_chunk().as_deref(), Some(&chunk[..]));
        assert_eq!(InEffect::from_chunk(chunk), Some(state));
        let state = InEffect { allows_text: true, ..state };
        let chunk = b"CORACLEV\x01\0\0\0\0\x02\0\0\0\x07\0\0\0\0\0\0\0";
        assert_eq!(state.to_chunk().as_deref(), Some(&chunk[..]));
        assert_eq!(InEffect::from_chunk(chunk), Some(state));
        let state = InEffect { rules: Rules::V05, ..state };
        let chunk = b"CORACLEV\x01\0\0\0\0\0\0\0\0\x05\0\0\0\0\x02\0\0\0\x07\0\0\0\0\0\0\0";
        assert_eq!(state.to_chunk().as_deref(), Some(&chunk[..]));
        assert_eq!(InEffect::from_chunk(chunk), Some(state));
        let state = InEffect { commands_until: LogIndex(9), ..state };
        let chunk = [&chunk[..17], b"\x06\x09\0\0\0\0\0\0\0", &chunk[18..]].concat();
        assert_eq!(state.to_chunk().as_ref(), Some(&chunk));
        assert_eq!(InEffect::from_chunk(&chunk), Some(state));
        let state = InEffect { awaits_comparison: true, ..state };
        let chunk = [&chunk[..17], b"\x07", &chunk[18..]].concat();
        assert_eq!(state.to_chunk().as_ref(), Some(&chunk));
        assert_eq!(InEffect::from_chunk(&chunk), Some(state));
        assert_eq!(InEffect::INITIAL.to_chunk(), None);
    }

    #[test]
    fn only_a_comparison_after_the_last_command_settles_it() {
        let new = InEffect { rules: Rules::V05, ..InEffect::INITIAL };
        assert!(!new.before_calls(LogIndex(3), true).may_differ());
        let replayed = new.before_calls(LogIndex(3), false);
        assert!(replayed.compared_at(LogIndex(4)).may_differ());
        let changed = replayed.before_calls(LogIndex(5), true);
        assert!(changed.compared_at(LogIndex(4)).may_differ());
        assert!(!changed.compared_at(LogIndex(6)).before_calls(LogIndex(7), true).may_differ());
    }
}
