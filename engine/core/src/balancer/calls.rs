//! Handles the requests of operators. Any member can do so, not only the coordinator.

use coracle_base::env::Env;
use coracle_base::{NodeId, ShardId};

use super::{Balancer, Host};
use crate::error::AdminError;
use crate::intake::balancer::BalancerCall;
use crate::limits::BALANCER_FORECAST_STEPS_MAX;
use crate::placement::{self, Change, Directives, NodeLoad, NodeRole, Settings, Status};

/// The number of shards without a leader that a status names.
const EXAMPLES_MAX: usize = 8;

impl<E: Env, H: Host> Balancer<E, H> {
    pub(super) async fn handle_call(&self, call: BalancerCall) {
        match call {
            BalancerCall::Change(change, answer) => drop(answer.send(self.change(&change).await)),
            BalancerCall::Preview(change, answer) => {
                drop(answer.send(self.status(&change, BALANCER_FORECAST_STEPS_MAX, None).await));
            }
            BalancerCall::Poll(answer) => drop(answer.send(self.poll().await)),
        }
    }

    async fn poll(&self) -> Result<Status, AdminError> {
        let newest = self.known_shards().await?.newest();
        self.env.sleep(2 * self.pace().pause(true)).await;
        self.status(&Change::new(), 0, Some(newest)).await
    }

    async fn change(&self, change: &Change) -> Result<Settings, AdminError> {
        let (members, replies) = self.share(false).await?;
        let (members, reached) = (members.len(), replies.len());
        if 2 * reached <= members {
            return Err(AdminError::NoMajority { reached, members });
        }
        let directives = self.after(change)?;
        self.learn(&directives).await;
        let (members, replies) = self.share(false).await?;
        let (members, stored) = (members.len(), replies.values().filter(|it| it.is_stored).count());
        if 2 * stored <= members {
            return Err(AdminError::PartlyStored { stored, members });
        }
        Ok(self.settings())
    }

    /// Returns the directives that would result from `change`.
    fn after(&self, change: &Change) -> Result<Directives, AdminError> {
        // The other roles may be set before a node is added, and after it is removed.
        let members = self.members();
        let mut leaving = change.roles.iter().filter(|(_, role)| **role == NodeRole::Leaving);
        if let Some((node, _)) = leaving.find(|(node, _)| !members.contains(node)) {
            return Err(AdminError::UnknownNode(*node));
        }
        self.directives.borrow().after(change)
    }

    /// Returns the status as it would be after `change`, with a forecast of up to `steps_max` steps.
    /// The shards after `newest` need no leader yet.
    async fn status(
        &self,
        change: &Change,
        steps_max: usize,
        newest: Option<ShardId>,
    ) -> Result<Status, AdminError> {
        let survey = self.survey().await?;
        let (directives, outages) = (self.after(change)?, self.outages_of(&survey));
        let mut known = self.known_shards().await?;
        if let Some(newest) = newest {
            known.forget_after(newest);
        }
        self.compute(move || {
            let rules = survey.rules(&directives);
            let is_manual_newcomer = |node: &NodeId| {
                directives.role(*node) == NodeRole::Manual && !survey.members.contains(node)
            };
            let manual_newcomers =
                directives.roles.keys().copied().filter(is_manual_newcomer).collect();
            let cluster = survey.into_cluster(&known, &directives, &outages.down);
            let is_unreported =
                |id: &ShardId| cluster.shards.binary_search_by_key(id, |it| it.id).is_err();
            let forecast = rules.filter(|_| steps_max > 0);
            let forecast = forecast.map(|rules| placement::forecast(&cluster, &rules, steps_max));
            let forecast = forecast.unwrap_or_default();
            let own_factors = cluster.shards.iter().filter_map(|shard| shard.replicas);
            let own_factors = own_factors.chain(known.highest_factor);
            Status {
                settings: directives.settings.1,
                nodes: NodeLoad::of_all(&cluster),
                manual_newcomers,
                replicas_max: own_factors.chain(directives.settings.1.replicas).max(),
                unreported_shards: cluster.unreported(),
                unreported_examples: known
                    .iter()
                    .filter(is_unreported)
                    .take(EXAMPLES_MAX)
                    .collect(),
                changing_shards: cluster.shards.iter().filter(|it| it.is_changing).count(),
                plan: rules.map(|rules| placement::plan(&cluster, &rules)).unwrap_or_default(),
                forecast: forecast.steps,
                forecast_ends_balanced: forecast.is_balanced,
            }
        })
        .await
    }
}
