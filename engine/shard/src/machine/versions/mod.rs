//! Changing a state machine between releases of a program.
//!
//! The module `coracle::versions` shows the public part, and explains switches.

mod marker;
mod refusal;
pub mod schema;
pub mod scope;
pub mod upgrade;

use coracle_base::LogIndex;
pub use marker::{InEffect, Marker, Rules};
pub use schema::{EventCheck, Schema, TypedSchema};

pub use self::refusal::{Refusal, needs_version};
use self::scope::{Finding, Scope};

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
