//! Collects evidence from failed handshakes that this node's data directory must not be used. The
//! membership service makes the decision.

use std::time::Duration;

use bytes::BytesMut;

use crate::NodeId;
use crate::env::{Env, StreamReader};
use crate::identity::IDENTITY_SINCE;
use crate::transport::handshake::DialError;
use crate::transport::manager::{ConnectionManager, read_member_table};
use crate::transport::members::Observed;
use crate::transport::wire::{Hello, RefuseReason};

/// How a member has responded to this core's handshakes since the core started.
#[derive(Clone, Copy, Default)]
pub(super) enum Acceptance {
    #[default]
    Unknown,
    /// The member has not accepted this core, and has reported another process with this node id
    /// since this time.
    DuplicateSince(Duration),
    Accepted,
}

impl ConnectionManager {
    /// Records that `member` has accepted a handshake.
    pub(super) fn note_acceptance(&self, member: NodeId) {
        if let Some(peer) = self.peers.borrow().get(&member)
            && !matches!(peer.acceptance.replace(Acceptance::Accepted), Acceptance::Accepted)
        {
            self.endpoint.cluster.report(member, Observed::Accepted);
        }
    }

    /// Handles a failed handshake with `member`.
    pub(super) fn note_refusal(&self, member: NodeId, error: &DialError, now: Duration) {
        let DialError::Refused { reason, .. } = error else { return };
        let Some(peer) = self.peers.borrow().get(&member).cloned() else { return };
        match (reason, peer.acceptance.get()) {
            // The member may have lost its disk and founded a new cluster. Repeat the introductory
            // handshake, which sends it the member table that proves its mistake.
            (RefuseReason::Cluster, _) if peer.agrees.replace(false) => peer.meet.notify(),
            (RefuseReason::DuplicateNode, Acceptance::Unknown) => {
                peer.acceptance.set(Acceptance::DuplicateSince(now));
            }
            // Peers consider a dead process live for at most half of `silence_max`, so the other
            // process with this node id must really be running.
            (RefuseReason::DuplicateNode, Acceptance::DuplicateSince(since))
                if now.saturating_sub(since) >= self.silence_max =>
            {
                self.endpoint.cluster.report(member, Observed::Duplicate);
            }
            _ => {}
        }
    }
}

/// Reads the member table that a rejected node of another cluster sends after its handshake.
/// Reports that table's record of this node to the membership service.
pub(super) async fn read_claim<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    from: &Hello,
    reader: &mut E::Reader,
    received: BytesMut,
) {
    let (own, cluster) = (&manager.own, &manager.endpoint.cluster);
    let is_foreign = cluster.identity.get().is_some_and(|ours| match from.identity {
        Some(theirs) => theirs.uuid != ours.uuid,
        None => from.protocol < IDENTITY_SINCE,
    });
    if !is_foreign || from.cluster_id != own.cluster_id || from.shards != own.shards {
        return;
    }
    let Ok(list) = read_member_table(env, reader, received).await else { return };
    let record = |id| list.records.iter().find(|record| record.id == id);
    let is_genuine = record(from.node).is_some_and(|caller| reader.peer_may_be(&caller.peer_host));
    if let Some(claim) = record(own.node).filter(|_| is_genuine) {
        cluster.report(from.node, Observed::Claim(claim.clone()));
    }
}
