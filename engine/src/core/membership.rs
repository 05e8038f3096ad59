//! Cluster membership on a core: applies changes of the member table and propagates them to other
//! nodes.
//!
//! A separate thread owns the member table, because the table is stored on disk and its host names
//! must be resolved. Each core keeps the latest copy. A table received from a peer goes to that
//! thread unless the local table already covers it, and the result returns to all cores as a
//! command. Core 0 sends the table to core 0 of every other node when a connection is established
//! and when the table changes, so all nodes converge.
//!
//! The removal of a member is sent to all nodes, including the removed one. Soon afterwards the
//! core closes its connections to that node. `decommission.rs` removes the node's replicas from the
//! shards, and keeps non-members out of them.

use std::rc::Rc;
use std::sync::Arc;

use crate::client::events::{ClusterEvent, changes_of_members};
use crate::core::Core;
use crate::env::Env;
use crate::identity::{ClusterIdentity, Phase};
use crate::raft::{self, Role};
use crate::replica::Replica;
use crate::transport::connection::PeerConnection;
use crate::transport::members::MemberRecord;
use crate::transport::view::{MemberStatus, MemberUpdate};
use crate::{CoreId, NodeId, QueryError};

fn is_founding(identity: Option<ClusterIdentity>) -> bool {
    identity.is_some_and(|own| own.phase == Phase::Founding)
}

impl<E: Env> Core<E> {
    /// Handles a change of the member table or the cluster identity.
    pub(crate) fn on_members(&mut self, update: Arc<MemberUpdate>) {
        let MemberUpdate { identity, book: table, members } = Arc::unwrap_or_clone(update);
        let members = self.keep_counted(&table, members);
        let known = self.cluster.member_table.replace(table.clone());
        if self.config.core == CoreId(0) {
            let events = changes_of_members(&known, &table);
            events.into_iter().for_each(|event| self.subscribers.tell(|| event));
        }
        let before = self.cluster.identity.replace(identity);
        if before != identity {
            self.manager.identity_changed();
            let settled = identity.filter(|own| own.settled).map(|own| own.uuid);
            if let Err(error) = self.snapshots.store.set_cluster(settled) {
                tracing::error!(core = %self.config.core, "{error}");
            }
            if is_founding(identity) && !is_founding(before) {
                (0..self.shards.len()).for_each(|at| self.step(at, raft::Event::Founding));
            }
        }
        let moved = self.cluster.view.borrow_mut().take_members(members);
        if identity.is_some_and(|own| own.settled) {
            self.cluster.view.borrow_mut().note_upgraded();
        }
        self.cluster.publish_stage();
        if known.stage() != table.stage() {
            self.manager.stage_changed();
        }
        if let (None, Some(fence)) = (known.fence(), table.fence()) {
            // Without peers, this core cannot learn of a leader to redirect clients to.
            self.manager.close();
            let reason = fence.to_string();
            (0..self.shards.len()).for_each(|at| self.halt(at, &reason));
        }
        self.manager.take_members(&self.env, &moved);
        let connections: Vec<Rc<PeerConnection>> = self.connections.values().cloned().collect();
        connections.iter().for_each(|connection| self.send_member_table(connection));
    }

    /// During cluster bootstrap, reports when no replica of this core is blank any more. After
    /// that, a blank replica has lost its data.
    pub(crate) fn watch_founding(&mut self) {
        if !is_founding(self.cluster.identity.get()) || self.formed {
            return;
        }
        // Wait for durability. Otherwise a crash could leave a replica blank again although it has
        // lost no data.
        let durable = self.storage.wal().durable();
        let is_stored = |shard: &Replica| {
            let stored = self.storage.index().shard(shard.id).and_then(|own| own.hard_state_at());
            shard.raft.voting_status().is_some() && stored.is_some_and(|at| at < durable)
        };
        if self.shards.iter().all(is_stored) {
            self.formed = self.cluster.tell_formed(self.config.core);
        }
    }

    /// Sends the member table over a connection if both ends are core 0.
    pub(crate) fn send_member_table(&mut self, connection: &PeerConnection) {
        let between_first = self.config.core == CoreId(0) && connection.peer.core == CoreId(0);
        let table = self.cluster.member_table.borrow().clone();
        if between_first
            && !table.is_empty()
            && !connection.send_members(self.cluster.identity.get(), &table)
        {
            self.member_table_unsent = true;
        }
    }

    /// Closes the connections of removed members, and resends the member table if a connection's
    /// queue was full. Called on each tick.
    pub(crate) fn maintain_members(&mut self) {
        self.manager.close_removed(self.env.now());
        self.decommission(self.env.now());
        if std::mem::take(&mut self.member_table_unsent) {
            let connections: Vec<Rc<PeerConnection>> = self.connections.values().cloned().collect();
            connections.iter().for_each(|connection| self.send_member_table(connection));
        }
    }

    /// Publishes a shard's new configuration.
    pub(crate) fn publish_replicas(&mut self, at: usize) {
        let shard = self.shards[at].id;
        let configuration = self.shards[at].raft.configuration().clone();
        let nodes = configuration.members();
        self.send_replicas(shard, &nodes);
        self.cluster.view.borrow_mut().replicas.note(shard, nodes);
        self.subscribers.tell(|| ClusterEvent::Members { shard, configuration });
    }

    /// Returns the error for a stale or bounded read if the replica has left its shard or its node
    /// has left the cluster, because its state no longer advances. Returns `None` if the replica
    /// may serve the read.
    pub(crate) fn has_left(&self, at: usize) -> Option<QueryError> {
        let (own, shard) = (self.config.node, &self.shards[at]);
        let configuration = shard.raft.configuration();
        let without = !configuration.is_member(own) && shard.raft.is_configuration_committed();
        // A leader has the newest state, and may be the last voter.
        let removed = self.decommission.is_removed(own) && shard.raft.role() != Role::Leader;
        if !without && !removed {
            return None;
        }
        sometimes!(old_read_refused);
        // If the leader is unknown, redirect to any other member, which can name the leader.
        let table = self.cluster.member_table.borrow();
        let is_member =
            |node: &NodeId| *node != own && table.get(*node).is_some_and(|record| !record.removed);
        let leader = shard.raft.leader().filter(|leader| *leader != own);
        let leader = leader.or_else(|| configuration.incoming().iter().find(is_member));
        Some(QueryError::NotLeader { shard: shard.id, leader })
    }

    /// Returns the member table, with each node's core count and liveness as seen by this core.
    pub(crate) fn member_statuses(&self) -> Vec<MemberStatus> {
        let (table, view) = (self.cluster.member_table.borrow(), self.cluster.view.borrow());
        let status = |record: &MemberRecord| {
            let known = view.member(record.id);
            let (cores, up) = known.map_or((None, false), |member| (member.cores, member.up));
            MemberStatus { record: record.clone(), cores, up }
        };
        table.records().map(status).collect()
    }
}
