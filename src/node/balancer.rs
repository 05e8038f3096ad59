//! [`Balancer`] controls automatic placement from any thread and any runtime.

use std::sync::Arc;

use coracle_base::NodeId;
use coracle_engine::AdminError;
use coracle_engine::balancer::Host;
use coracle_engine::core::{Pending, RemoteCore};
use coracle_engine::placement::{
    Change, Directives, Liveness, NodeLoad, NodeRole, Settings, Status, Zone,
};
use coracle_engine::transport::members::MemberRecord;
use coracle_io::executor::spawn_blocking_or_drop;

use super::NodeHandle;
use super::data_dir::{DataDir, balancer_record};

/// A handle to the cluster's balancer, from [`NodeHandle::balancer`]. It works on any member.
///
/// Every call can be cancelled and repeated. See [`placement`](crate::placement) for an example.
#[derive(Clone, Debug)]
pub struct Balancer(pub(super) NodeHandle);

impl Balancer {
    fn core(&self) -> &RemoteCore {
        &self.0.cores()[0]
    }

    /// Changes the settings and roles for the whole cluster. Resolves to the new settings once a
    /// majority of the members has stored them.
    ///
    /// # Errors
    /// [`AdminError`]. Only after `PartlyStored` and `ShuttingDown` may the change take effect.
    pub fn change(&self, change: Change) -> Pending<Settings, AdminError> {
        self.core().change_balancer(change)
    }

    /// Asks all members for their replicas, and returns the placement and the balancer's plan. The
    /// balancer need not be on.
    ///
    /// # Errors
    /// [`AdminError`].
    pub fn status(&self) -> Pending<Status, AdminError> {
        self.preview(Change::new())
    }

    /// Like [`Balancer::status`], as if `change` had been made. Nothing is changed.
    ///
    /// # Errors
    /// [`AdminError`].
    pub fn preview(&self, change: Change) -> Pending<Status, AdminError> {
        self.core().preview_balancer(change)
    }

    /// Waits until the cluster is balanced. It waits for as long as an
    /// [obstacle](crate::placement::Obstacle) lasts, so apply a timeout.
    ///
    /// # Errors
    /// [`AdminError::BalancerOff`] if the balancer is off.
    pub async fn balanced(&self) -> Result<Status, AdminError> {
        self.wait_for(|status| status.plan.is_balanced).await
    }

    /// Adds nodes to the cluster, and waits until they have their share of the replicas. Start each
    /// of them with [`Config::join`](crate::Config::join), before or during the call.
    ///
    /// # Errors
    /// [`AdminError::BalancerOff`] if the balancer is off, in which case no node is added.
    pub async fn grow(
        &self,
        members: impl IntoIterator<Item = MemberRecord>,
    ) -> Result<Status, AdminError> {
        let members: Vec<MemberRecord> = members.into_iter().collect();
        let ids: Vec<NodeId> = members.iter().map(|member| member.id).collect();
        let status = self.wait_for(|_| true).await?;
        // A change needs a majority, which nodes that are added but not started yet may prevent.
        let is_active =
            |id: &NodeId| find(&status, *id).is_some_and(|it| it.node.role == NodeRole::Active);
        if !ids.iter().all(is_active) {
            self.set_roles(&ids, NodeRole::Active).await?;
        }
        for member in members {
            self.0.add_member(member).await?;
        }
        self.wait_for(|status| {
            let is_up =
                |id: &NodeId| find(status, *id).is_none_or(|it| it.node.liveness == Liveness::Up);
            status.plan.is_balanced && ids.iter().all(is_up)
        })
        .await
    }

    /// Moves all replicas off `nodes`, and then removes them from the cluster, after which they can
    /// be stopped. They may be down already, and may include this node.
    ///
    /// If the call is cancelled, the nodes are still emptied, but stay members.
    ///
    /// # Errors
    /// [`AdminError`]. Nothing is changed if the balancer is off, if a node was never a member,
    /// or if fewer nodes than the replication factor would remain.
    pub async fn shrink(&self, nodes: impl IntoIterator<Item = NodeId>) -> Result<(), AdminError> {
        let (known, status) = (self.0.members().await, self.wait_for(|_| true).await?);
        let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
        if let Some(node) = nodes.iter().find(|id| !known.iter().any(|it| it.record.id == **id)) {
            return Err(AdminError::UnknownNode(*node));
        }
        nodes.retain(|id| find(&status, *id).is_some());
        if nodes.is_empty() {
            return Ok(());
        }
        check_remaining(&status, &nodes)?;
        self.set_roles(&nodes, NodeRole::Leaving).await?;
        let leaving = |status: &Status| -> Vec<NodeLoad> {
            nodes.iter().filter_map(|id| find(status, *id).cloned()).collect()
        };
        let is_kept = |load: &NodeLoad| load.node.role != NodeRole::Leaving;
        let mut were_empty = false;
        let status = self.wait_for(|status| {
            let loads = leaving(status);
            let is_settled = status.unreported_shards == 0 && status.changing_shards == 0;
            let are_empty = loads.iter().all(|it| it.voters + it.learners == 0);
            // Look twice, because a status may omit the shards that were created during it.
            let stay_empty = std::mem::replace(&mut were_empty, are_empty) && are_empty;
            (is_settled && stay_empty) || loads.iter().any(is_kept)
        });
        if let Some(NodeLoad { node, .. }) = leaving(&status.await?).into_iter().find(is_kept) {
            let (id, role) = (node.id, node.role);
            return Err(AdminError::Invalid(format!("node {id} was made {role} meanwhile")));
        }
        // This node goes last, because it cannot spread changes once it is removed.
        nodes.sort_by_key(|id| *id == self.0.id());
        for id in nodes {
            super::monitor::wait_until_spare(&self.0, id)
                .await
                .map_err(AdminError::MemberNeeded)?;
            // Force it, because this node may have outdated copies of shards that it has left.
            match self.0.remove_member(id, true).await {
                Ok(_) | Err(AdminError::UnknownMember(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn set_roles(&self, nodes: &[NodeId], role: NodeRole) -> Result<Settings, AdminError> {
        self.change(nodes.iter().fold(Change::new(), |change, node| change.role(*node, role))).await
    }

    async fn wait_for(
        &self,
        mut is_done: impl FnMut(&Status) -> bool,
    ) -> Result<Status, AdminError> {
        loop {
            let status = self.core().poll_balancer().await?;
            if !status.settings.is_enabled {
                return Err(AdminError::BalancerOff);
            }
            if is_done(&status) {
                return Ok(status);
            }
        }
    }
}

fn find(status: &Status, id: NodeId) -> Option<&NodeLoad> {
    status.nodes.iter().find(|load| load.node.id == id)
}

/// Checks that the nodes that stay without `leaving` can hold all replicas.
pub(super) fn check_remaining(status: &Status, leaving: &[NodeId]) -> Result<(), AdminError> {
    let stays = |it: &&NodeLoad| match it.node.role {
        _ if leaving.contains(&it.node.id) => false,
        NodeRole::Active => it.node.liveness != Liveness::Dead,
        NodeRole::Manual => it.voters > 0,
        _ => false,
    };
    let (left, replicas) = (status.nodes.iter().filter(stays).count(), status.replicas_max);
    match replicas.filter(|replicas| left < *replicas) {
        Some(replicas) => Err(AdminError::Invalid(format!(
            "some shards need {replicas} nodes, and only {left} would remain; first add a node, \
             lower the replication factor, or delete the shards that have this factor of their own"
        ))),
        None => Ok(()),
    }
}

/// Gives the balancer on a node's first core its file, and threads for planning.
pub(super) struct NodeHost {
    pub(super) zone: Option<Zone>,
    pub(super) data_dir: Arc<DataDir>,
}

impl Host for NodeHost {
    fn zone(&self) -> Option<Zone> {
        self.zone.clone()
    }

    async fn store(&self, directives: Directives) -> Result<(), String> {
        let dir = self.data_dir.clone();
        let written =
            dir.run_job(move |dir| balancer_record::write(dir.path(), dir.identity(), &directives));
        written.await.map_err(|error| format!("{}: {error}", self.data_dir.path().display()))
    }

    fn offload(&self, job: Box<dyn FnOnce() + Send>) {
        spawn_blocking_or_drop(job);
    }
}
