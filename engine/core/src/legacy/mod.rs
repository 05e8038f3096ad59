//! Readers of the stored formats of earlier releases.

pub(crate) mod detect;
pub(crate) mod stored_timers;
