//! The coordinator's side of a round: collect the reports, plan, and send the orders.

use std::collections::BTreeMap;

use coracle_base::env::Env;
use coracle_base::{NodeId, join_all};
use coracle_wal::sometimes;

use super::survey::{KnownShards, Outages, Survey};
use super::wire::{Body, Order, Orders, Summary};
use super::{Balancer, Host};
use crate::error::AdminError;
use crate::intake::mailbox::RemoteCore;
use crate::limits::BALANCER_ORDERS_MAX;
use crate::placement::{self, Action, Cluster, Obstacle, Plan};

impl<E: Env, H: Host> Balancer<E, H> {
    /// Runs a round. Returns true if the next one should follow soon.
    pub(super) async fn round(&self) -> bool {
        let Ok(survey) = self.survey().await else { return false };
        // Without a majority, it is probably this node that is cut off.
        if !survey.has_majority() || !survey.reports.contains_key(&self.node) {
            sometimes!(balancer_without_majority);
            return false;
        }
        let directives = self.directives.borrow().clone();
        let Some(rules) = survey.rules(&directives).filter(|_| self.settings().is_enabled) else {
            return false;
        };
        let mut outages = self.outages_of(&survey);
        let reporters: Vec<NodeId> = survey.reports.keys().copied().collect();
        let Ok(mut shards) = self.known_shards().await else { return false };
        let now = self.env.now();
        if let Some((newest, at)) = self.newest_shard.replace(Some((shards.newest(), now)))
            && now < at + self.pace().takeover(0)
        {
            shards.forget_after(newest);
        }
        let down = outages.down.clone();
        let planned = self.compute(move || {
            let cluster = survey.into_cluster(&shards, &directives, &down);
            let plan = placement::plan(&cluster, &rules);
            (orders_by_leader(&cluster, &plan), plan)
        });
        let Ok((mut orders, plan)) = planned.await else { return false };
        if plan.obstacles.iter().any(|it| matches!(it, Obstacle::Unreachable { .. })) {
            // After a large outage, give the last nodes the full time to return.
            sometimes!(balancer_stopped);
            outages.down.clear();
        }
        let summary = summarize(&plan);
        self.log_round(&plan, summary);
        let send = |node| {
            let orders = orders.remove(&node).unwrap_or_default();
            self.ask(node, Body::Orders(Orders { summary, down: outages.down.clone(), orders }))
        };
        let replies = join_all(reporters.into_iter().map(send)).await;
        // Steps that keep failing must not keep the rounds at their highest rate.
        let is_done = |reply: &bytes::Bytes| reply[..] == [1];
        replies.iter().flatten().any(is_done) || !plan.copying.is_empty()
    }

    /// Collects the reports and the directives of all members.
    pub(super) async fn survey(&self) -> Result<Survey, AdminError> {
        let (members, replies) = self.share(true).await?;
        let reports = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.report?)));
        Ok(Survey { members, reports: reports.collect() })
    }

    pub(super) async fn known_shards(&self) -> Result<KnownShards, AdminError> {
        let mut known = KnownShards { fixed: self.first.view().shards, ..KnownShards::default() };
        for core in join_all(self.cores.iter().map(RemoteCore::known_created)).await {
            let (ids, factor) = core.ok_or(AdminError::Overloaded("a core does not respond"))?;
            known.created.extend(ids);
            known.highest_factor = known.highest_factor.max(factor);
        }
        Ok(known)
    }

    pub(super) fn outages_of(&self, survey: &Survey) -> Outages {
        self.outages.borrow().at(self.env.now(), survey.unreachable(), self.pace().gap_max())
    }

    fn log_round(&self, plan: &Plan, summary: Summary) {
        for step in &plan.steps {
            tracing::debug!(shard = %step.shard, "balancer: {}, because {}", step.action, step.reason);
        }
        let before = self.latest.get().map(|(_, summary, _)| summary).unwrap_or_default();
        if summary.is_obstructed && !before.is_obstructed {
            plan.obstacles
                .iter()
                .for_each(|obstacle| coracle_wal::log_warn!("balancer: {obstacle}"));
        }
        match plan.steps.first() {
            Some(step) if before.is_balanced || before.is_obstructed && before.moves == 0 => {
                tracing::info!(shard = %step.shard, "balancer: {}, because {}", step.action, step.reason);
            }
            None if summary.is_balanced && !before.is_balanced => {
                tracing::info!("balancer: the cluster is balanced");
            }
            _ => {}
        }
    }
}

fn summarize(plan: &Plan) -> Summary {
    let is_move = |action| matches!(action, Action::AddLearner(_) | Action::Promote { .. });
    let moves = plan.copying.len() + plan.steps.iter().filter(|it| is_move(it.action)).count();
    let (is_balanced, is_obstructed) = (plan.is_balanced, !plan.obstacles.is_empty());
    Summary { is_balanced, is_obstructed, moves: u32::try_from(moves).unwrap_or(u32::MAX) }
}

fn orders_by_leader(cluster: &Cluster, plan: &Plan) -> BTreeMap<NodeId, Vec<Order>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for step in &plan.steps {
        let orders = all.entry(step.leader).or_default();
        if let Ok(at) = cluster.shards.binary_search_by_key(&step.shard, |shard| shard.id)
            && orders.len() < BALANCER_ORDERS_MAX
        {
            let placement::Shard { voters, learners, .. } = cluster.shards[at].clone();
            orders.push(Order { shard: step.shard, voters, learners, action: step.action });
        }
    }
    all
}
