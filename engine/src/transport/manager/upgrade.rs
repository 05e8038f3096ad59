//! Rejects handshakes from peers whose protocol version is too old for this node's upgrade stage.
//! `members/upgrade.rs` describes the stages.

use crate::CoreId;
use crate::transport::manager::{ConnectionManager, Purpose};
use crate::transport::members::{FLOOR_VERSION, Greeting, Observed, UpgradeStage};
use crate::transport::wire::{Hello, RefuseReason, VERSION_MIN};

impl ConnectionManager {
    /// Returns the oldest protocol version that this node accepts.
    pub(super) fn version_min(&self) -> u8 {
        match self.endpoint.cluster.stage() {
            UpgradeStage::Reversible => VERSION_MIN,
            UpgradeStage::Committed | UpgradeStage::Complete => FLOOR_VERSION,
        }
    }

    /// Closes connections to peers that are now too old, and repeats the handshake with all members
    /// to announce the new stage.
    pub(crate) fn stage_changed(&self) {
        let version_min = self.version_min();
        for connection in self.connections.borrow().values() {
            if connection.protocol < version_min {
                connection.close();
            }
        }
        self.identity_changed();
    }

    /// Returns a rejection if the peer's protocol version is older than this node accepts.
    pub(super) fn outdated(&self, hello: &Hello) -> Option<(RefuseReason, String)> {
        (hello.protocol < self.version_min()).then(|| {
            let text = format!(
                "node {} runs an older version of Coracle (protocol {}), and this cluster has been upgraded to \
                 protocol {FLOOR_VERSION}; upgrade that node",
                hello.node, hello.protocol
            );
            (RefuseReason::Version, text)
        })
    }

    /// Adds advice to upgrade the peer if it rejected this node's protocol version and this node
    /// can no longer fall back to an older one.
    pub(super) fn explain_refusal(&self, reason: RefuseReason, text: String) -> String {
        if reason != RefuseReason::Version || self.version_min() < FLOOR_VERSION {
            return text;
        }
        format!(
            "it runs an older version of Coracle, and this cluster has been upgraded to protocol {FLOOR_VERSION}; \
             upgrade that node ({text})"
        )
    }

    /// Reports a peer's upgrade stage to the membership service. Returns the reason to defer the
    /// connection if the peer may send entries that this node must not store yet.
    pub(super) fn note_stage(
        &self,
        hello: &Hello,
        stage: UpgradeStage,
        purpose: Purpose,
    ) -> Option<String> {
        let cluster = &self.endpoint.cluster;
        let own = cluster.stage();
        // Only handshakes between the two nodes' cores 0 are reported. Core 0 repeats its handshake
        // with every member after each stage change, so the other cores add nothing.
        let is_first = self.own.core == CoreId(0) && hello.core == CoreId(0);
        if own != UpgradeStage::Complete && is_first && purpose != Purpose::Snapshots {
            let uuid = hello.identity.map(|identity| identity.uuid);
            let greeting = Greeting { cluster: uuid, protocol: hello.protocol, stage };
            cluster.report(hello.node, Observed::Greeting(greeting));
        }
        let is_behind = own == UpgradeStage::Reversible && stage == UpgradeStage::Complete;
        (is_behind && purpose == Purpose::PeerConnection && cluster.has_membership_service())
            .then(|| format!("node {} has not stored the new data format yet", self.own.node))
    }
}
