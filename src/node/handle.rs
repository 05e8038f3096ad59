//! [`NodeHandle`] gives access to a node from any thread and any runtime.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{CoreId, LogIndex, NodeId, ShardId};
use coracle_engine::core::{
    ClusterEvent, ClusterEvents, Committed, Consistency, CoreMetrics, CoreStatus, DrainReport,
    MemberStatus, MembershipQueue, Pending, Position, Presence, RemoteCore, Setting, ShardStatus,
};
use coracle_engine::identity::ClusterUuid;
use coracle_engine::limits::SUBSCRIBERS_MAX;
use coracle_engine::transport::members::{MemberRecord, Waiting};
use coracle_engine::{AdminError, Batch, BatchError, CommittedBatch, ProposeError, QueryError};
use coracle_raft::membership::Reconfiguration;
use coracle_shard::machine::digests::Verification;
use coracle_shard::machine::layers::{Layer, LayerMap};
use futures_util::Stream;

use super::Balancer;
use super::backup::BackupService;
use super::monitor::Vitals;
use crate::client::{ClientBuilder, slots};

/// A handle for using a node from any thread and any runtime. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeHandle(pub(super) Arc<HandleInner>);

#[derive(Debug)]
pub(super) struct HandleInner {
    pub(super) id: NodeId,
    pub(super) cluster_id: String,
    pub(super) shards: u32,
    pub(super) election_timeout: Duration,
    pub(super) cores: Vec<RemoteCore>,
    pub(super) membership_queue: MembershipQueue,
    pub(super) client: ClientBuilder,
    /// The data directory, by which the store finds its metrics.
    #[cfg(feature = "store")]
    pub(super) data_path: std::path::PathBuf,
    pub(super) vitals: Vitals,
    pub(super) backups: BackupService,
    /// Set once the cores have created their state machines.
    pub(super) layers: OnceLock<LayerMap>,
    /// Each subscription holds a clone, so the reference count tracks the number of subscriptions.
    pub(super) subscribers: Arc<()>,
}

impl NodeHandle {
    /// Returns the node's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.id
    }

    /// Returns the cluster name.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.0.cluster_id
    }

    /// Returns the UUID assigned to the cluster at creation. Returns `None` if the node does not
    /// belong to a cluster yet, or has stopped.
    pub async fn cluster_uuid(&self) -> Option<ClusterUuid> {
        Some(self.0.cores.first()?.status_of(Some(Vec::new())).await?.status.identity?.uuid)
    }

    /// If the node does not belong to a cluster yet, returns what it is waiting for and what an
    /// operator can do.
    pub async fn waits_for(&self) -> Option<Waiting> {
        self.0.membership_queue.waits_for().await
    }

    /// Returns the number of fixed shards in the cluster.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.0.shards
    }

    /// Returns the minimum time without a leader before an election.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.0.election_timeout
    }

    /// Returns a builder for a [`Client`](crate::Client) of this node's cluster. A client routes
    /// proposals and queries to the leader in cases where this handle would return `NotLeader`.
    /// Connect once and clone the client.
    pub fn client(&self) -> ClientBuilder {
        self.0.client.clone()
    }

    /// Proposes `payload` to `shard`. Resolves once it is durably committed and applied on this
    /// node.
    ///
    /// # Errors
    /// [`ProposeError`]: `NotLeader` includes a leader hint, `Overloaded` is returned
    /// immediately when a limit is reached, and `OutcomeUnknown` means that leadership was lost
    /// with the proposal in flight. A payload that the shard's sessions or timers cannot decode
    /// fails with a [rejection](ProposeError::rejection).
    pub fn propose(
        &self,
        shard: ShardId,
        payload: impl Into<Bytes>,
    ) -> Pending<Committed, ProposeError> {
        match self.core_of(shard) {
            Some(core) => core.propose(shard, payload.into()),
            None => Pending::ready(Err(ProposeError::UnknownShard(shard))),
        }
    }

    /// Proposes all commands of `batch` to `shard`, which this node must lead. This is the fastest
    /// way to write, because the batch is submitted, logged, replicated and applied as a unit. Its
    /// commands get consecutive indexes. Resolves when the last one is durable on a majority and
    /// applied on this node.
    ///
    /// # Errors
    /// [`BatchError`]. A batch that is empty, is too large or hits a limit is rejected as a whole.
    /// After a leader change, possibly only a prefix is applied, and the error reports what is
    /// known.
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError> {
        match self.core_of(shard) {
            Some(core) => core.propose_batch(shard, batch),
            None => Pending::ready(Err(BatchError::Failed(ProposeError::UnknownShard(shard)))),
        }
    }

    /// Returns the shard that owns `key`. Like the server, it uses Redis Cluster hash slots, so
    /// keys with the same hash tag (the part in braces) map to the same shard.
    ///
    /// Only fixed shards own keys. If there are none, the result is shard 0, and requests to it fail
    /// with `UnknownShard`.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        slots::shard_of_slot(slots::slot_of(key), self.0.shards)
    }

    /// Queries the state machine of `shard`.
    ///
    /// With [`Consistency::Linearizable`], this node must lead the shard. With
    /// [`Consistency::Bounded`], any replica can respond from a state that is proven recent enough.
    /// With [`Consistency::Stale`], any replica responds from its current state. A node that is not
    /// a member of the shard fails all queries with `NotLeader`.
    ///
    /// # Errors
    /// [`QueryError`]. Queries are always safe to retry.
    pub fn query(
        &self,
        shard: ShardId,
        request: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Pending<Bytes, QueryError> {
        match self.core_of(shard) {
            Some(core) => core.query(shard, request.into(), consistency),
            None => Pending::ready(Err(QueryError::UnknownShard(shard))),
        }
    }

    /// Returns the quorum-confirmed status of `shard`, which this node must lead.
    ///
    /// The status is from some point between the call and the response. It includes the leader and
    /// term, the commit and applied indexes, and the members and their progress. In contrast,
    /// [`NodeHandle::status`] works on any node and returns its local view immediately, which may
    /// be stale.
    ///
    /// # Errors
    /// [`QueryError`]. `NotLeader` names the node to ask instead. The call is always safe to retry.
    pub fn shard_status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        match self.core_of(shard) {
            Some(core) => core.shard_status(shard),
            None => Pending::ready(Err(QueryError::UnknownShard(shard))),
        }
    }

    /// Takes a snapshot of this node's replica of `shard`, even if none is due. Resolves to the
    /// index of the snapshot's last entry once the snapshot is durable.
    ///
    /// # Errors
    /// [`AdminError`]. On error, the state and the log are unchanged.
    pub fn snapshot(&self, shard: ShardId) -> Pending<LogIndex, AdminError> {
        match self.core_of(shard) {
            Some(core) => core.snapshot(shard),
            None => Pending::ready(Err(AdminError::UnknownShard(shard))),
        }
    }

    /// Compares the whole states of the replicas of `shard`, which this node must lead, at one log
    /// index. Members that have not replied after `timeout` are reported as missing.
    ///
    /// # Errors
    /// [`AdminError`]. Replicas that differ are a result, and not an error.
    pub fn verify(&self, shard: ShardId, timeout: Duration) -> Pending<Verification, AdminError> {
        match self.core_of(shard) {
            Some(core) => core.verify(shard, timeout),
            None => Pending::ready(Err(AdminError::UnknownShard(shard))),
        }
    }

    /// Changes the membership of `shard`, which this node must lead; see
    /// [`CoreHandle::reconfigure`](coracle_engine::core::CoreHandle::reconfigure). Resolves when
    /// the change is committed. If the change uses a joint configuration, the leader leaves it
    /// afterwards, which you can observe with [`NodeHandle::status`].
    ///
    /// # Errors
    /// [`AdminError`]: `ChangeRefused` explains why nothing was changed and what to do, and
    /// `OutcomeUnknown` means that leadership or the new majority was lost during the change.
    pub fn reconfigure(
        &self,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Pending<Position, AdminError> {
        match self.core_of(shard) {
            Some(core) => core.reconfigure(shard, change),
            None => Pending::ready(Err(AdminError::UnknownShard(shard))),
        }
    }

    /// Transfers leadership of `shard`, which this node must lead, to node `to`, or to the node
    /// that can take over soonest. Resolves to the new leader within about one election timeout.
    /// Requests wait during the transfer and then fail with `NotLeader`, naming the new leader.
    ///
    /// # Errors
    /// [`AdminError`]. Either this node remains the leader, or a node other than the target
    /// became leader.
    pub fn transfer_leadership(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
    ) -> Pending<NodeId, AdminError> {
        match self.core_of(shard) {
            Some(core) => core.transfer_leadership(shard, to),
            None => Pending::ready(Err(AdminError::UnknownShard(shard))),
        }
    }

    /// Transfers leadership of all shards away from this node, and returns a report for each core
    /// that is still running. Takes at most two election timeouts, or longer if thousands of idle
    /// shards have to wake. The node then declines to lead until [`undrain`](Self::undrain) or a
    /// restart, but continues to vote and store entries.
    pub async fn drain(&self) -> Vec<DrainReport> {
        let all = futures_util::future::join_all(self.0.cores.iter().map(RemoteCore::drain));
        all.await.into_iter().flatten().collect()
    }

    /// Undoes a [`drain`](Self::drain), so that this node may lead again. Leadership returns through
    /// transfers, priorities or the balancing of leaders. Has no effect on a node that is not drained.
    ///
    /// Returns `false` if a core is stopping, has a failed log, or is too busy to take the request.
    #[must_use]
    pub async fn undrain(&self) -> bool {
        let all = futures_util::future::join_all(self.0.cores.iter().map(RemoteCore::undrain));
        !all.await.contains(&false)
    }

    /// Returns all members of the cluster, including removed ones, ordered by ID. Each item has the
    /// member's addresses and its status as seen by this node. The list is empty if the node has
    /// stopped.
    pub async fn members(&self) -> Vec<MemberStatus> {
        match self.0.cores.first() {
            Some(first) => first.members().await.unwrap_or_default(),
            None => Vec::new(),
        }
    }

    /// Adds a member to the cluster, changes a member's addresses, or re-adds a removed member.
    ///
    /// The version and `removed` flag of `record` are ignored, and unset fields keep their known
    /// values. Resolves to the new record once this node has stored it. Other nodes receive it
    /// immediately, or when they reconnect. A new member belongs to no shard until
    /// [`NodeHandle::reconfigure`] adds it.
    ///
    /// # Errors
    /// [`AdminError`]. On error, nothing has changed.
    pub fn add_member(&self, record: MemberRecord) -> Pending<MemberRecord, AdminError> {
        self.0.membership_queue.add(record)
    }

    /// Removes a member from the cluster. Nodes stop communicating with it, except to notify it of
    /// the removal. Resolves to its record once this node has stored the change.
    ///
    /// Without `force`, the call fails if the member belongs to any shard in this node's view. With
    /// `force`, the shard leaders remove the member afterwards, one shard at a time, wherever other
    /// voters remain.
    ///
    /// If a running member has left a shard to one voter, a call without `force` waits until that
    /// voter has read its data, and fails if it cannot.
    ///
    /// # Errors
    /// [`AdminError`]. On error, nothing has changed.
    pub async fn remove_member(&self, id: NodeId, force: bool) -> Result<MemberRecord, AdminError> {
        if !force {
            let mut shards = Vec::new();
            for core in &self.0.cores {
                shards.extend(core.locate(0..self.0.shards).await.into_iter().flatten());
            }
            let of = shards.iter().filter(|shard| shard.members.contains(id));
            let mut of: Vec<ShardId> = of.map(|shard| shard.shard).collect();
            let held = self.status().await.into_iter().flat_map(|core| core.shards);
            let created = held.filter(|it| !it.shard.is_fixed() && it.configuration.is_member(id));
            of.extend(created.map(|status| status.shard));
            if let Some(&example) = of.first() {
                return Err(AdminError::MemberInUse { id, shards: of.len(), example });
            }
            // A freed replica knows no members until its shard's leader announces them.
            if shards.iter().any(|shard| shard.members.is_empty()) {
                let reason = "this node does not know the members of all shards yet";
                return Err(AdminError::Overloaded(reason));
            }
            self.check_created_elsewhere(id).await.map_err(AdminError::Overloaded)?;
            super::monitor::wait_until_spare(self, id).await.map_err(AdminError::Overloaded)?;
        }
        self.0.membership_queue.remove(id).await
    }

    /// Asks the leaders whether member `id` has a replica of a created shard. This node knows the
    /// members only of those that it holds itself.
    async fn check_created_elsewhere(&self, id: NodeId) -> Result<(), &'static str> {
        let mut has_created = false;
        for core in &self.0.cores {
            has_created |= core.capacity().await.is_some_and(|it| it.created_shards > 0);
        }
        if !has_created {
            return Ok(());
        }
        let status = self.balancer().status().await;
        let status = status.map_err(|_| "the members of the created shards are not known")?;
        match status.nodes.iter().find(|load| load.node.id == id) {
            Some(load) if load.voters + load.learners > 0 => {
                Err("the node still belongs to created shards, and must leave them first")
            }
            Some(_) if status.unreported_shards + status.changing_shards > 0 => {
                Err("some shards have no leader or are changing, and may still need the node")
            }
            _ => Ok(()),
        }
    }

    /// Returns a handle to the cluster's balancer, which places replicas automatically, and grows or
    /// shrinks the cluster with one call.
    #[must_use]
    pub fn balancer(&self) -> Balancer {
        Balancer(self.clone())
    }

    /// Changes a setting on all cores until the node stops.
    ///
    /// # Errors
    /// [`AdminError`]. An invalid value is rejected by all cores. After any other error, the call
    /// can be retried.
    pub async fn set(&self, setting: Setting) -> Result<(), AdminError> {
        for core in &self.0.cores {
            core.set(setting).await?;
        }
        Ok(())
    }

    /// Lets the other shards switch to a new [machine version](crate::versions) although `shards` have
    /// not passed their rehearsal of `version`. `None` undoes that. An excluded shard keeps serving,
    /// and switches if it passes later.
    ///
    /// The node stores the choice for its own replicas, so call this on every node, as
    /// `coraclectl exclude` does. Shards that do not exist are ignored.
    ///
    /// # Errors
    /// [`AdminError`]. Some cores may have stored the choice, and the call can be repeated.
    pub async fn exclude_from_upgrade(
        &self,
        shards: &[ShardId],
        version: Option<u32>,
    ) -> Result<(), AdminError> {
        for core in &self.0.cores {
            core.exclude_from_upgrade(shards.to_vec(), version).await?;
        }
        Ok(())
    }

    /// Returns the leader of `shard`, as last known to this node. The node need not be a member of
    /// a fixed shard, but knows the leader of a created one only if it has a replica.
    pub async fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let core = self.core_of(shard)?;
        if shard.is_fixed() {
            return core.locate(shard.0..shard.0 + 1).await?.first()?.leader;
        }
        let Presence::Running { leader, .. } = core.presence(shard).await? else { return None };
        leader
    }

    /// Subscribes to this node's events: changes of leaders, members, snapshots and health. Returns
    /// `None` if there are already [`SUBSCRIBERS_MAX`] subscriptions, or if a core has stopped or
    /// is overloaded.
    ///
    /// See the [event stream](coracle_engine::core::ClusterEvents) for the events and their order.
    /// A slow subscriber never blocks the node.
    ///
    /// ```no_run
    /// # async fn watch(node: coracle::NodeHandle) {
    /// use coracle::status::ClusterEvent;
    ///
    /// let Some(mut events) = node.subscribe() else { return };
    /// while let Some(event) = events.next().await {
    ///     if let ClusterEvent::Leader { shard, leader: None, .. } = event {
    ///         println!("shard {shard} has no leader");
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn subscribe(&self) -> Option<Subscription> {
        let counted = self.0.subscribers.clone();
        // Exclude `counted` and the node's own reference.
        let taken = Arc::strong_count(&counted) - 2;
        let events = (taken < SUBSCRIBERS_MAX).then(|| RemoteCore::subscribe(&self.0.cores))??;
        Some(Subscription { events, _counted: counted })
    }

    /// Returns the local status of each running core and its shards, without contacting other
    /// nodes. Use [`NodeHandle::shard_status`] for a view that a quorum has confirmed.
    pub async fn status(&self) -> Vec<CoreStatus> {
        let mut all = Vec::with_capacity(self.0.cores.len());
        for core in &self.0.cores {
            all.extend(core.status().await);
        }
        all
    }

    /// Returns the latencies, queue depths and sizes of each running core and its shards, for use
    /// in a custom exporter.
    pub async fn metrics(&self) -> Vec<CoreMetrics> {
        let all =
            futures_util::future::join_all(self.cores().iter().map(|core| core.metrics(true)));
        all.await.into_iter().flatten().collect()
    }

    pub(crate) fn cores(&self) -> &[RemoteCore] {
        &self.0.cores
    }

    pub(super) fn vitals(&self) -> &Vitals {
        &self.0.vitals
    }

    #[inline]
    pub(super) fn core_of(&self, shard: ShardId) -> Option<&RemoteCore> {
        let cores = u16::try_from(self.0.cores.len()).ok()?;
        if shard.0 >= self.0.shards && shard.is_fixed() {
            return None;
        }
        if cores == 1 {
            return self.0.cores.first();
        }
        self.0.cores.get(usize::from(CoreId::hosting(shard, self.0.shards, cores).0))
    }
}

/// Returns the layers of the state machine of `shard` on `node`, outermost first, or `None` unless it
/// is one of the fixed shards.
#[must_use]
pub fn layers_on(node: &NodeHandle, shard: ShardId) -> Option<&[Layer]> {
    node.0.layers.get()?.get(shard)
}

/// A stream of a node's events; see [`NodeHandle::subscribe`].
#[derive(Debug)]
pub struct Subscription {
    events: ClusterEvents,
    _counted: Arc<()>,
}

impl Subscription {
    /// Returns the next event, or `None` once the node has stopped.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        self.events.next().await
    }
}

impl Stream for Subscription {
    type Item = ClusterEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        self.events.poll_next(cx)
    }
}
