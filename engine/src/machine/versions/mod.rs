//! Changing a state machine between releases of a program.
//!
//! A machine declares its version and the commands that it can read in a [`Schema`]. Each shard has
//! a version [in effect](in_effect), which starts at 1. Once the programs of all members support a
//! higher one, and all shards have passed a rehearsal, the leader appends an entry that switches to
//! it. Every replica migrates its state at that entry, so a replay gives the results of the first
//! run.
//!
//! A replica is *suspended* when it reaches a version, a command or a snapshot that its program
//! cannot read. It keeps storing entries and voting, but applies nothing, serves nothing and hands
//! leadership on. It deletes nothing, and continues when it is started with a suitable program.

mod marker;
pub(crate) mod schema;
#[doc(hidden)]
pub mod scope;
#[doc(hidden)]
pub mod upgrade;

pub(crate) use marker::InEffect;
#[doc(hidden)]
pub use marker::{Marker, Rules};
pub use schema::Schema;
#[doc(hidden)]
pub use schema::{EventCheck, TypedSchema};

pub use crate::error::Refusal;

use self::scope::{Finding, Scope};
use crate::LogIndex;

/// Returns the version in effect in the shard whose state machine is being called.
///
/// Call it from any method of the machine, on the thread that called that method. During a restore
/// it returns the snapshot's version, from the first chunk on. Elsewhere it returns 1.
#[inline]
#[must_use]
pub fn in_effect() -> u32 {
    Scope::current().in_effect.version
}

/// Runs `code` with `version` [in effect](in_effect), to test a state machine without a node.
pub fn with_version<T>(version: u32, code: impl FnOnce() -> T) -> T {
    let mut scope = Scope::current();
    scope.in_effect.version = version;
    scope.run(code)
}

/// Suspends the replica whose state machine is being called, because it cannot read the data of the
/// entry at `index`. The reply and the effects of that call are discarded.
///
/// [`Schema::check`] does this for commands and timers. Call it for data that an earlier release has
/// stored in the state. Never call it for input that a client can get into the log, because every
/// replica would be suspended.
#[cold]
pub fn unreadable(index: LogIndex, reason: &str) {
    scope::report(Finding::Unreadable(format!(
        "its program cannot read entry {index}: {}",
        schema::shorten(reason)
    )));
}
