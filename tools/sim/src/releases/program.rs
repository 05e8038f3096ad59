//! One release of the application: the commands that it reads, and the calls that it may get.

use coracle_base::ShardId;
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::Schema;

use super::Wrong;

/// Precedes the [`Feature`] at the end of a command.
const MARK: &[u8] = b"feature:";

/// The reason that a program gives for a command that it cannot read.
pub(super) const UNKNOWN_FEATURE: &str = "it uses an unknown feature";

/// A part of a command that older releases cannot read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Feature {
    /// The first version that reads it.
    pub(super) since: u8,
    /// Whether the check requires that version. If not, the application has made a mistake.
    pub(super) is_gated: bool,
    /// Whether the command waits in a timer, where the check of a later process does not see it.
    pub(crate) is_stored: bool,
}

impl Feature {
    /// Returns the bytes to append to a command.
    pub(crate) fn encode(self) -> Vec<u8> {
        [MARK, &[self.since, self.is_gated.into(), self.is_stored.into()]].concat()
    }

    pub(crate) fn of(command: &[u8]) -> Option<Self> {
        let (rest, &[since, gated, stored]) = command.split_last_chunk()?;
        rest.ends_with(MARK).then_some(Self { since, is_gated: gated == 1, is_stored: stored == 1 })
    }
}

/// The build that a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Release {
    pub(crate) program: Program,
    /// The shard whose rehearsal fails, if the build is faulty.
    pub(crate) fails_for: Option<ShardId>,
}

impl Release {
    pub(super) const FIRST: Self = Self { program: Program(1), fails_for: None };
}

impl From<Program> for Release {
    fn from(program: Program) -> Self {
        Self { program, fails_for: None }
    }
}

/// A release, by its machine version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Program(pub(crate) u32);

impl Program {
    pub(crate) const NEWEST: Self = Self(3);

    pub(crate) fn schema(self) -> Schema {
        Schema::new(self.0).check(move |command| self.version_of(command))
    }

    /// Returns the version that `command` needs, or the reason why this program cannot read it.
    pub(crate) fn version_of(self, command: &[u8]) -> Result<u32, String> {
        match Feature::of(command) {
            Some(feature) if u32::from(feature.since) > self.0 => Err(UNKNOWN_FEATURE.to_owned()),
            Some(feature) if feature.is_gated => Ok(feature.since.into()),
            _ => Ok(1),
        }
    }

    /// Checks that a state that has had this many `migrations` may be used now.
    pub(crate) fn check_state(self, migrations: usize) -> Result<(), Wrong> {
        let (own, state, in_effect) = (self.0, migrations as u32 + 1, versions::in_effect());
        if state == in_effect && in_effect <= own {
            return Ok(());
        }
        let found = format!("program {own} has a state of version {state}");
        Err(("version", format!("{found} while version {in_effect} is in effect")))
    }

    /// Checks that `command` may be applied now, to a state that has had this many `migrations`.
    pub(crate) fn check_apply(self, migrations: usize, command: &[u8]) -> Result<(), Wrong> {
        self.check_state(migrations)?;
        let (own, in_effect) = (self.0, versions::in_effect());
        if self.version_of(command).is_ok_and(|needed| needed <= in_effect) {
            return Ok(());
        }
        let feature = Feature::of(command);
        Err(("version", format!("program {own} applies {feature:?} at version {in_effect}")))
    }
}
