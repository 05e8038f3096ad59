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

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::env::Env;
use coracle_base::{CoreId, NodeId, ShardId};
use coracle_raft as raft;
use coracle_raft::membership::Reconfiguration;
use coracle_raft::{ReconfigureRefusal, Role};
use coracle_wal::sometimes;

use crate::core::cluster::decommission::{Decommission, non_member};
use crate::core::cluster::peers::Peers;
use crate::core::cluster::publisher::Publisher;
use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::error::QueryError;
use crate::identity::{ClusterIdentity, Phase};
use crate::intake::events::changes_of_members;
use crate::intake::status::ShardLocation;
use crate::log::Storage;
use crate::replica::Replica;
use crate::snapshot::SnapshotStore;
use crate::transport::cluster::Cluster;
use crate::transport::connection::PeerConnection;
use crate::transport::manager::ConnectionManager;
use crate::transport::members::MemberRecord;
use crate::transport::view::{MemberStatus, MemberUpdate};

fn is_founding(identity: Option<ClusterIdentity>) -> bool {
    identity.is_some_and(|own| own.phase == Phase::Founding)
}

/// The membership state of a core.
pub(crate) struct Membership<E> {
    env: E,
    node: NodeId,
    core: CoreId,
    cluster: Rc<Cluster>,
    manager: Rc<ConnectionManager>,
    decommission: Decommission,
    /// Whether the member table must be resent at the next tick because a connection's queue was
    /// full.
    is_table_unsent: bool,
    /// Whether the membership thread has been notified that every replica of this core has durable
    /// state.
    formed: bool,
}

/// The work that remains after [`Membership::update`].
pub(crate) struct Updated {
    /// The reason to halt all replicas, if the update has fenced this node off from the cluster.
    pub(crate) fence: Option<String>,
    /// The nodes whose addresses have changed, for [`Membership::reconnect`].
    pub(crate) moved: Vec<NodeId>,
}

impl<E: Env> Membership<E> {
    pub(crate) fn new(
        env: E,
        config: &CoreConfig,
        cluster: Rc<Cluster>,
        manager: Rc<ConnectionManager>,
    ) -> Self {
        let decommission = Decommission::new(&cluster.member_table.borrow(), env.now());
        let (node, core) = (config.node, config.core);
        Self {
            env,
            node,
            core,
            cluster,
            manager,
            decommission,
            is_table_unsent: false,
            formed: false,
        }
    }

    /// Handles a change of the member table or the cluster identity.
    pub(crate) fn update(
        &mut self,
        update: Arc<MemberUpdate>,
        store: &SnapshotStore<E::Disk>,
        replicas: &mut ReplicaSet<E>,
        publisher: &mut Publisher,
    ) -> Updated {
        let table = update.member_table().clone();
        let MemberUpdate { identity, members, .. } = Arc::unwrap_or_clone(update);
        let now = self.env.now();
        let members = self.decommission.on_member_table(
            &table,
            members,
            now,
            &self.cluster.view.borrow(),
            replicas,
        );
        let known = self.cluster.member_table.replace(table.clone());
        if self.core == CoreId(0) {
            let events = changes_of_members(&known, &table);
            events.into_iter().for_each(|event| publisher.notify(|| event));
        }
        let before = self.cluster.identity.replace(identity);
        if before != identity {
            self.manager.identity_changed();
            let settled = identity.filter(|own| own.settled).map(|own| own.uuid);
            if let Err(error) = store.set_cluster(settled) {
                coracle_wal::log_error!(core = %self.core, "{error}");
            }
            if is_founding(identity) && !is_founding(before) {
                (0..replicas.len()).for_each(|slot| replicas.step(slot, raft::Event::Founding));
            }
        }
        let moved = self.cluster.view.borrow_mut().take_members(members);
        self.cluster.publish_floor();
        if known.floor() != table.floor() {
            self.manager.floor_changed();
        }
        let fence = table.fence().filter(|_| known.fence().is_none()).map(|it| it.to_string());
        if fence.is_some() {
            // Disconnect, so that this core learns of no leader and redirects no clients.
            self.manager.close();
        }
        Updated { fence, moved }
    }

    /// Returns true if this node is fenced off from its cluster, and must serve nothing.
    pub(crate) fn is_fenced(&self) -> bool {
        self.cluster.member_table.borrow().fence().is_some()
    }

    /// Adjusts the connections to an updated member table, and sends the table to peers.
    pub(crate) fn reconnect(&mut self, moved: &[NodeId], peers: &Peers<E>) {
        self.manager.take_members(&self.env, moved);
        peers.connections().for_each(|connection| self.send_member_table(connection));
    }

    /// Sends the member table over a connection if both ends are core 0.
    pub(crate) fn send_member_table(&mut self, connection: &PeerConnection) {
        let between_first = self.core == CoreId(0) && connection.peer.core == CoreId(0);
        let table = self.cluster.member_table.borrow().clone();
        if between_first
            && !table.is_empty()
            && !connection.send_members(self.cluster.identity.get(), &table)
        {
            self.is_table_unsent = true;
        }
    }

    /// Removes decommissioned nodes from the shards led here, closes the connections that they no
    /// longer need, and resends the member table if a connection's queue was full. Called on each
    /// tick.
    pub(crate) fn maintain(
        &mut self,
        config: &CoreConfig,
        storage: &Storage<E::Disk>,
        peers: &Peers<E>,
        replicas: &mut ReplicaSet<E>,
    ) {
        let now = self.env.now();
        self.manager.close_removed(now);
        if self.decommission.begin_check(now, config, replicas.len()) {
            if self.decommission.prune_view(&mut self.cluster.view.borrow_mut(), replicas) {
                self.manager.take_members(&self.env, &[]);
            }
            if storage.is_accepting() {
                self.decommission.remove_from_shards(now, config, replicas);
            }
        }
        if std::mem::take(&mut self.is_table_unsent) {
            peers.connections().for_each(|connection| self.send_member_table(connection));
        }
    }

    /// During cluster bootstrap, notifies the membership thread once every replica of this core has
    /// durable state. From then on, a replica without state is known to have lost its data.
    pub(crate) fn check_formed(&mut self, storage: &Storage<E::Disk>, replicas: &[Replica]) {
        if !is_founding(self.cluster.identity.get()) || self.formed {
            return;
        }
        // Wait for durability. Otherwise a crash could leave a replica blank again although it has
        // lost no data.
        let durable = storage.wal().durable();
        let is_stored = |shard: &Replica| {
            let stored = storage.index().shard(shard.id).and_then(|own| own.hard_state_at());
            let has_status = shard.raft.voting_status().is_some() || shard.raft.is_freed();
            has_status && stored.is_some_and(|lsn| lsn < durable)
        };
        if replicas.iter().all(is_stored) {
            self.formed = self.cluster.tell_formed(self.core);
        }
    }

    /// Refuses a change that adds a node that is not a cluster member, because it would be
    /// unreachable.
    pub(crate) fn check_change(
        &self,
        shard: &Replica,
        change: &Reconfiguration,
    ) -> Result<(), ReconfigureRefusal> {
        let table = self.cluster.member_table.borrow();
        let is_member = |node| table.get(node).is_some_and(|record| !record.removed);
        // Membership cannot be checked without a member table.
        if shard.raft.role() == Role::Leader
            && !table.is_empty()
            && let Some(node) = non_member(shard.raft.configuration(), change, is_member)
        {
            sometimes!(stranger_refused);
            return Err(ReconfigureRefusal::NotAMember { node });
        }
        Ok(())
    }

    /// Returns true if a replica is not a member of its shard, according to its own log or to the
    /// shard's leader. A leader that is removing itself still counts as a member.
    #[inline]
    pub(crate) fn is_outside(&self, shard: &Replica) -> bool {
        shard.raft.role() != Role::Leader
            && !shard.raft.holds_clients()
            && !(shard.raft.configuration().is_member(self.node)
                && (!shard.id.is_fixed()
                    || self.cluster.view.borrow().may_hold(self.node, shard.id)))
    }

    /// Returns the error for a stale or bounded read if the replica is not in its shard or its node
    /// has left the cluster, because its state does not advance. Returns `None` if the replica may
    /// serve the read.
    pub(crate) fn has_left(&self, shard: &Replica) -> Option<QueryError> {
        let own = self.node;
        // Once the cluster exists, the initial voters say nothing about a blank replica.
        let is_formed = self.cluster.identity.get().is_some_and(|it| it.phase == Phase::Formed);
        let without = self.is_outside(shard) || is_formed && shard.raft.voting_status().is_none();
        // A removed node still serves reads as leader: it has the newest state, and may be the last
        // voter.
        let removed = self.decommission.is_removed(own) && shard.raft.role() != Role::Leader;
        if !without && !removed {
            return None;
        }
        sometimes!(old_read_refused);
        // Leaders do not announce themselves to a node that was removed or has no cluster yet, so any
        // member has to do. Otherwise do not guess: replicas that have left could name each other.
        let may_guess = removed || self.cluster.identity.get().is_none();
        let table = self.cluster.member_table.borrow();
        let is_member =
            |node: &NodeId| *node != own && table.get(*node).is_some_and(|record| !record.removed);
        // A freed replica has no voters.
        let voters = shard.raft.configuration().incoming().iter();
        let guess = || voters.chain(table.records().map(|record| record.id)).find(is_member);
        let leader = self.leader_elsewhere(shard.id).or_else(|| guess().filter(|_| may_guess));
        Some(QueryError::NotLeader { shard: shard.id, leader })
    }

    /// Returns the leaders and members of those of `shards` that this core hosts.
    pub(crate) fn locate(&self, shards: Range<u32>) -> Vec<ShardLocation> {
        let view = self.cluster.view.borrow();
        let locate = |shard| {
            let members = view.replicas.get(shard).cloned().unwrap_or_default();
            ShardLocation { shard, leader: view.leader(shard), members }
        };
        let existing = (shards.start..shards.end.min(view.shards)).map(ShardId);
        existing.filter(|shard| view.is_local(*shard)).map(locate).collect()
    }

    /// Returns the remote leader of a shard whose local replica is not running or not a member.
    pub(crate) fn leader_elsewhere(&self, shard: ShardId) -> Option<NodeId> {
        let view = self.cluster.view.borrow();
        let (_, leader) = view.leaders.get(shard.0 as usize)?;
        leader.filter(|leader| *leader != self.node)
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
