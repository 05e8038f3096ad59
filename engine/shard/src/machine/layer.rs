//! [`Layer`]: the names of the built-in [layers](crate::machine::layers).

use std::fmt;
use std::str::FromStr;

/// A built-in layer around a state machine. The variants' numbers and names are part of the disk
/// and wire formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[repr(u8)]
pub enum Layer {
    /// Client sessions from the first entry on.
    Sessions = 1,
    /// Client sessions that were added to an existing log.
    SessionsOverOldLog = 2,
    /// The timers that clients could set until 0.4, from the first entry on.
    Timers = 3,
    /// Such timers that were added to an existing log.
    TimersOverOldLog = 4,
    /// Payloads that span several entries, created with `LongEntries::new`.
    LongEntries = 5,
    /// A compare-and-set register, created with `Register::new`.
    Register = 6,
    /// Not a wrapper, but a mark that the innermost state machine keeps its state on disk.
    Durable = 7,
    /// Not a wrapper, but a mark that the shard keeps its commands for readers.
    Log = 8,
}

impl Layer {
    pub(crate) const ALL: [Self; 8] = [
        Self::Sessions,
        Self::SessionsOverOldLog,
        Self::Timers,
        Self::TimersOverOldLog,
        Self::LongEntries,
        Self::Register,
        Self::Durable,
        Self::Log,
    ];

    /// Returns true for `Sessions` and `SessionsOverOldLog`.
    #[must_use]
    pub fn is_sessions(self) -> bool {
        self.kind() == Self::Sessions
    }

    /// Returns the layer without the distinction between `new` and `over_old_log`.
    pub fn kind(self) -> Self {
        match self {
            Self::SessionsOverOldLog => Self::Sessions,
            Self::TimersOverOldLog => Self::Timers,
            other => other,
        }
    }

    /// Returns true if the layer drops entries that are not in its format, instead of passing them
    /// on.
    #[inline]
    pub fn is_strict(self) -> bool {
        matches!(self, Self::Sessions | Self::Timers)
    }

    /// Returns the name that records and backups store.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sessions => "sessions",
            Self::SessionsOverOldLog => "sessions-over-old-log",
            Self::Timers => "timers",
            Self::TimersOverOldLog => "timers-over-old-log",
            Self::LongEntries => "long-entries",
            Self::Register => "register",
            Self::Durable => "durable",
            Self::Log => "log",
        }
    }
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Layer {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|layer| layer.name() == name).ok_or("unknown layer")
    }
}

/// Returns false if `reply` is certainly not that to a payload which a layer has dropped. Such a reply
/// has only status bytes, and ends with that of sessions or timers for a malformed entry.
#[inline]
pub(crate) const fn may_be_dropped(reply: &[u8]) -> bool {
    matches!(reply, [0xd8 | 0xe9] | [0xd0..=0xff, .., 0xd8 | 0xe9])
}
