//! A member's side of a round: report, and carry out the coordinator's orders.

use bytes::Bytes;
use coracle_base::env::Env;
use coracle_base::task::race::within;
use coracle_base::{CoreId, NodeId, join_all};
use coracle_raft::membership::{Change, Reconfiguration, Transition};
use coracle_wal::sometimes;

use super::survey::{Outages, Report};
use super::wire::{Body, Order, Orders, Request, Shared};
use super::{Balancer, Host};
use crate::error::AdminError;
use crate::intake::mailbox::RemoteCore;
use crate::intake::status::ShardStatus;
use crate::placement::Action;

/// How often a refused change is tried. The first attempt wakes a quiescent shard, whose leader
/// accepts changes only once it has heard from its followers again.
const ATTEMPTS: usize = 3;

impl<E: Env, H: Host> Balancer<E, H> {
    /// Answers a request from another node, unless it is malformed or meant for someone else.
    pub(super) async fn handle_request(&self, request: Bytes) -> Option<Bytes> {
        let Request { cluster, from, to, body } = Request::decode(request)?;
        if to != self.node || self.cluster_uuid().ok()? != cluster {
            return None;
        }
        self.handle(from, body).await
    }

    pub(super) async fn handle(&self, from: NodeId, body: Body) -> Option<Bytes> {
        match body {
            Body::Share { directives, wants_report } => {
                let is_stored = self.learn(&directives).await;
                let report = if wants_report { self.report().await } else { None };
                let directives = self.directives.borrow().clone();
                Some(Shared { directives, is_stored, report }.encode())
            }
            Body::Orders(orders) if self.members().contains(&from) => {
                let is_any_done = self.follow(from, orders).await;
                Some(Bytes::copy_from_slice(&[is_any_done.into()]))
            }
            Body::Orders(_) => None,
        }
    }

    /// Returns this node's report, unless one of its cores does not respond.
    async fn report(&self) -> Option<Report> {
        let cores = join_all(self.cores.iter().map(RemoteCore::placement));
        let cores = within(&self.env, self.pace().timeout() / 2, cores).await?;
        let cores: Vec<_> = cores.into_iter().collect::<Option<_>>()?;
        let view = self.first.view();
        Some(Report {
            zone: self.host.zone().map(|zone| zone.to_string()),
            cores: u16::try_from(cores.len()).ok()?,
            has_room: cores.iter().all(|core| core.has_room),
            priority: cores.first()?.priority,
            spreads_leaders: cores.iter().any(|core| core.spreads_leaders),
            reaches: view.members.iter().filter(|it| it.up).map(|member| member.id).collect(),
            shards: cores.into_iter().flat_map(|core| core.shards).collect(),
        })
    }

    /// Carries out the orders of a coordinator. Returns true if any of them succeeded.
    async fn follow(&self, coordinator: NodeId, Orders { summary, down, orders }: Orders) -> bool {
        let now = self.env.now();
        self.latest.set(Some((coordinator, summary, now)));
        self.outages.replace(Outages { down, at: now });
        if coordinator < self.node {
            self.due.set(now + self.pace().takeover(self.rank()));
        }
        // Otherwise the orders of two coordinators could both pass their check of a shard.
        if orders.is_empty() || self.is_executing.replace(true) {
            return false;
        }
        let before = self.steps_done.get();
        let all = join_all(orders.iter().map(|order| self.carry_out(order)));
        within(&self.env, self.pace().timeout(), all).await;
        self.is_executing.set(false);
        self.steps_done.get() > before
    }

    async fn carry_out(&self, order: &Order) {
        let (shard, shards) = (order.shard, self.first.view().shards);
        if shard.0 >= shards && shard.is_fixed() {
            return;
        }
        let core =
            &self.cores[usize::from(CoreId::hosting(shard, shards, self.cores.len() as u16).0)];
        for _ in 0..ATTEMPTS {
            let Ok(status) = core.shard_status(shard).await else { return };
            if !is_current(order, &status) || !self.settings().is_enabled {
                sometimes!(balancer_order_outdated);
                return;
            }
            let changes = match order.action {
                Action::AddLearner(node) => vec![Change::AddLearner(node)],
                Action::Remove(node) => vec![Change::Remove(node)],
                Action::Promote { learner, replaces } => [Change::AddVoter(learner)]
                    .into_iter()
                    .chain(replaces.map(Change::Remove))
                    .collect(),
                Action::Transfer(node) => {
                    let is_done = core.transfer_leadership(shard, Some(node)).await.is_ok();
                    return self.steps_done.update(|steps| steps + u64::from(is_done));
                }
            };
            let change = Reconfiguration::Change { changes, transition: Transition::Auto };
            match self.host.reconfigure(core, shard, change).await {
                Ok(_) => return self.steps_done.update(|steps| steps + 1),
                Err(AdminError::ChangeRefused { refusal, .. }) => {
                    tracing::debug!(%shard, "balancer: cannot {} yet: {refusal}", order.action);
                }
                Err(_) => return,
            }
            self.env.sleep(self.pace().tick()).await;
        }
    }
}

/// Returns true if the shard still has the members that `order` was planned for.
fn is_current(order: &Order, status: &ShardStatus) -> bool {
    let configuration = &status.configuration;
    status.configuration_committed
        && !configuration.is_joint()
        && (configuration.incoming(), configuration.learners()) == (&order.voters, &order.learners)
}
