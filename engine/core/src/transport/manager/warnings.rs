//! [`Warnings`]: limits the rate of warnings about connections that fail before their handshake.
//!
//! A health check that sends HTTP to the peer port repeats every few seconds, indefinitely.

use std::cell::Cell;
use std::fmt::Display;
use std::time::Duration;

use crate::limits::PEER_PORT_WARNING_INTERVAL;

/// The reason for a warning. Each has its own limit, so that a health check does not hide a
/// misconfigured node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    /// The first bytes were not a handshake.
    Garbage,
    /// The other side uses TLS, and this node does not.
    Tls,
    /// Too many handshakes were in progress.
    Crowded,
}

/// The time of the last warning for each [`Cause`].
#[derive(Debug, Default)]
pub(super) struct Warnings([Cell<Option<Duration>>; 3]);

impl Warnings {
    /// Logs that the connection from the address `from` was closed. Uses the debug level if there
    /// was a recent warning with the same cause.
    pub(super) fn closed(&self, cause: Cause, now: Duration, from: &str, why: impl Display) {
        let last = &self.0[cause as usize];
        if last.get().is_some_and(|last| now < last + PEER_PORT_WARNING_INTERVAL) {
            return tracing::debug!(from, "closed a connection to the peer port: {why}");
        }
        last.set(Some(now));
        coracle_wal::log_warn!(
            from,
            "closed a connection to the peer port: {why} (logged at most every {} minutes)",
            PEER_PORT_WARNING_INTERVAL.as_secs() / 60
        );
    }
}
