//! Superseded names, kept so that programs written for earlier releases still compile.

use std::time::Duration;

use coracle_engine::NodeId;

use crate::checks::Contact;
use crate::net::SentFrame;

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
