//! Superseded names, kept so that programs written for earlier releases still compile, and the
//! code that runs the engine's superseded wrappers.

#![allow(clippy::disallowed_types, reason = "the wrappers are tested here")]

pub mod timers;

use std::time::Duration;

use coracle_engine::layers::session::Sessions;
use coracle_engine::{NodeId, StateMachine};

use crate::checks::Contact;
use crate::net::SentFrame;

/// Wraps `machine` in sessions. Unlike the applier's own, these are inside the machine that
/// [`Watch`](crate::checks::Watch) checks, so it sees whole entries and compares the session tables.
pub(crate) fn wrap_in_sessions(machine: Box<dyn StateMachine>) -> Box<dyn StateMachine> {
    Box::new(Sessions::new(machine))
}

impl Contact {
    /// Former name of [`Self::note_heartbeat`].
    #[deprecated = "renamed to note_heartbeat"]
    #[doc(hidden)]
    pub fn pulsed(&mut self, from: NodeId, to: NodeId, now: Duration) {
        self.note_heartbeat(from, to, now);
    }
}

impl SentFrame {
    /// Former name of [`Self::is_node_heartbeat`].
    #[deprecated = "renamed to is_node_heartbeat"]
    #[doc(hidden)]
    #[must_use]
    pub fn is_pulse(&self) -> bool {
        self.is_node_heartbeat()
    }
}
