//! Replicated timers that fire exactly once in the cluster.
//!
//! [`Timers`](crate::wrappers::Timers) wraps a state machine. An entry sets a timer with a deadline and a payload. At the
//! deadline, the inner machine receives the payload as if a client had proposed it. This happens
//! once, regardless of crashes, leader changes, repeated proposals, restarts and snapshots. Timers
//! are replicated shard state: they change only through log entries, are identical on all replicas
//! and are included in snapshots.
//!
//! # Entries
//!
//! | entry | effect |
//! |---|---|
//! | plain | passed to the inner machine unchanged, at an overhead of one byte |
//! | set | creates a timer whose id is the index of this entry |
//! | cancel | removes a timer |
//! | fire | removes a timer that is due and passes its payload to the inner machine |
//! | configure | sets new [`TimerLimits`] |
//!
//! **A timer's id is the index of the entry that set it.** A shard never reuses an index, so a
//! delayed *cancel* or *fire* cannot match a different timer. The drawback is that a client that
//! does not know whether its *set* was applied does not know the id either. Wrapping the timers in
//! sessions solves this, because a retried *set* gets the original reply.
//!
//! # Firing
//!
//! When the leader's wall clock reaches a timer's deadline, its [hook](crate::machine::hook) proposes a
//! *fire* entry with the timer's id and the clock reading. The timer fires **when that entry is
//! applied**. All replicas see the same id, clock reading and timers, so either all of them fire it
//! at that entry or none does.
//!
//! | timer named by the entry | result |
//! |---|---|
//! | exists, with a deadline at or before the entry's clock reading | it is removed, and the inner machine receives the payload |
//! | exists, with a later deadline | no effect: *not due* |
//! | missing: fired, cancelled or never set | no effect: *unknown timer* |
//!
//! # Failures
//!
//! - **The leader fails before the entry is committed**: the timer still exists, and the next
//!   leader proposes to fire it. The old leader's entry may still be committed as well, or the same
//!   entry may be in the log twice. The second entry then finds no timer.
//! - **The leader's proposal is rejected** (overloaded, disk full): the timer fires late.
//! - **A replica starts from a snapshot**: it has the timers that existed at the snapshot's last
//!   entry. Timers that fired earlier are not included, and later fire entries are in the log.
//!
//! # Clocks
//!
//! Replicas never read their clocks while applying entries. A timer **never fires before some
//! leader's wall clock has reached its deadline**. It fires once the current leader's clock does,
//! with a delay of a few ticks plus one commit. Wrong or jumping clocks have these effects:
//!
//! - *The clock is ahead*: timers that are due on that clock fire early by the clock error, and do
//!   not fire again.
//! - *The clock is set back*: timers are late until the clock catches up or a node with a better
//!   clock becomes leader.
//! - *A new leader's clock lags*: timers that have fired stay fired, and the others are late.
//!
//! Clock readings are not stored, so a wrong clock does not affect timers that are set later.
//!
//! # Limits
//!
//! [`TimerLimits`] are replicated state too, and only an entry changes them. A *set* that exceeds
//! them is rejected as *full*, or as *too large* if its payload is too large. Existing timers are
//! not affected.
//!
//! # Snapshots
//!
//! As with [sessions](crate::machine::layers::session), the timers come first, in their own chunks, followed
//! by the inner machine's chunks. Starting a snapshot costs one pointer per timer.
//!
//! The formats are described in `docs/log-records.md`.

mod admit;
mod bounds;
mod codec;
#[cfg(test)]
mod model_tests;
mod snapshot;
mod table;

use std::fmt;

pub(crate) use admit::ClientTimers;
pub use bounds::TimerLimits;
pub use codec::{Entry, Malformed, TimerReply};
pub(crate) use codec::{FIRED_BYTE, MALFORMED_BYTE};
pub(crate) use table::{Timer, TimerTable};

/// Identifies a timer within a shard. A shard never uses an id twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimerId(pub u64);

impl fmt::Display for TimerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
