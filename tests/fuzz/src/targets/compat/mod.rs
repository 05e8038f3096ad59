//! The targets that reach sessions and timers through the superseded wrappers.

#![allow(clippy::disallowed_types, reason = "the wrappers run without a node")]

pub(super) mod session;
pub(super) mod timers;
