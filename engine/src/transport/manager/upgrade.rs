//! Rejects handshakes from peers whose protocol version is too old for this node's version floor.
//! `members/upgrade.rs` describes the floor.

use crate::CoreId;
use crate::transport::manager::{ConnectionManager, Purpose};
use crate::transport::members::{FLOOR_VERSION, Floor, Greeting, Observed};
use crate::transport::wire::{Hello, RefuseReason, VERSION_MIN};

impl ConnectionManager {
    /// Returns the oldest protocol version that this node accepts.
    pub(super) fn version_min(&self) -> u8 {
        match self.endpoint.cluster.floor().committed() {
            Floor::BASE => VERSION_MIN,
            committed => committed,
        }
    }

    /// Closes connections to peers that are now too old, and repeats the handshake with all members
    /// to announce the new floor.
    pub(crate) fn floor_changed(&self) {
        let version_min = self.version_min();
        for connection in self.connections.borrow().values() {
            if connection.protocol < version_min {
                connection.close();
            }
        }
        self.identity_changed();
    }

    /// Returns the reason to put off a handshake, if this node's start may still be refused.
    pub(super) fn still_starting(&self) -> Option<String> {
        let defers = self.endpoint.cluster.defers_handshakes();
        defers.then(|| format!("node {} is still starting", self.own.node))
    }

    /// Returns a rejection if the peer's protocol version is older than this node accepts.
    pub(super) fn outdated(&self, hello: &Hello) -> Option<(RefuseReason, String)> {
        let version_min = self.version_min();
        (hello.protocol < version_min).then(|| {
            let text = format!(
                "node {} runs an older version of Coracle (protocol {}), and this cluster has been upgraded to \
                 protocol {version_min}; upgrade that node",
                hello.node, hello.protocol
            );
            (RefuseReason::Version, text)
        })
    }

    /// Adds advice to upgrade the peer if it rejected this node's protocol version and this node
    /// can no longer fall back to an older one.
    pub(super) fn explain_refusal(&self, reason: RefuseReason, text: String) -> String {
        let version_min = self.version_min();
        if reason != RefuseReason::Version || version_min < FLOOR_VERSION {
            return text;
        }
        format!(
            "it runs an older version of Coracle, and this cluster has been upgraded to protocol {version_min}; \
             upgrade that node ({text})"
        )
    }

    /// Reports a peer's version floor to the membership service. Returns the reason to defer the
    /// connection if the peer may send entries that this node must not store yet.
    pub(super) fn note_floor(
        &self,
        hello: &Hello,
        floor: Floor,
        purpose: Purpose,
    ) -> Option<String> {
        let cluster = &self.endpoint.cluster;
        let own = cluster.floor();
        // Only handshakes between the two nodes' cores 0 are reported. Core 0 repeats its handshake
        // with every member after each floor change, so the other cores add nothing.
        let is_first = self.own.core == CoreId(0) && hello.core == CoreId(0);
        if own != Floor::NEWEST && is_first && purpose != Purpose::Snapshots {
            let uuid = hello.identity.map(|identity| identity.uuid);
            let greeting = Greeting { cluster: uuid, protocol: hello.protocol, floor };
            cluster.report(hello.node, Observed::Greeting(greeting));
        }
        let is_behind = own.committed() < floor.complete();
        (is_behind && purpose == Purpose::PeerConnection && cluster.has_membership_service())
            .then(|| format!("node {} has not stored the new data format yet", self.own.node))
    }
}
