//! Begins the catalog, gives it enough replicas, and removes the shards that no client has finished.
//!
//! # Beginning
//! The member with the lowest id begins the catalog alone, once *every* member has confirmed that it
//! is not aware of an existing catalog or of a member with a lower id. While a node waits for these
//! confirmations, it gives none to other nodes, so two nodes cannot both succeed.
//!
//! The catalog's leader then adds voters. Only after that does the catalog accept shards, so none is
//! lost with the first node. From then on the balancer treats it like any other shard.

use std::collections::BTreeSet;

use coracle_base::{NodeId, ShardId, join_all};
use coracle_engine::core::Presence;
use coracle_raft::membership::{Change, Configuration, Reconfiguration, Transition};

use super::Service;
use crate::catalog::founders::Survey;
use crate::catalog::messages::{Command, Query, Reply};
use crate::client::ClientEnv;
use crate::limits::{CATALOG_REPAIR_TIMEOUTS, DEFAULT_REPLICAS};

/// The state that the catalog's leader keeps between rounds.
#[derive(Default)]
pub(super) struct Upkeep {
    rounds: u32,
    /// The number of consecutive rounds in which the catalog had too few voters.
    short_rounds: u32,
    /// The highest replication factor that any shard had of its own at the last check.
    highest_factor: usize,
    /// The shards that were unfinished at the last check.
    unfinished: BTreeSet<u32>,
}

impl Upkeep {
    /// Runs a round. Whatever fails is tried again in the next one.
    pub(super) async fn run(&mut self, service: &Service<impl ClientEnv>) -> Option<()> {
        let is_open = service.directory.borrow().is_open();
        match service.presence(ShardId::CATALOG).await? {
            Presence::Absent if !is_open => return service.found().await,
            Presence::Running { leader, .. } if leader == Some(service.node()) => {}
            _ => {
                *self = Self::default();
                return None;
            }
        }
        self.rounds += 1;
        if is_open && self.rounds.is_multiple_of(CATALOG_REPAIR_TIMEOUTS) {
            self.abandon_unfinished(service).await;
            self.highest_factor = service.directory.borrow().highest_factor().unwrap_or(0);
        }
        let core = &service.cores[0];
        let configuration = core.shard_status(ShardId::CATALOG).await.ok()?.configuration;
        let settings = core.capacity().await?.balancer.map(|(settings, _)| settings);
        let factor = settings.and_then(|it| it.replicas).unwrap_or(DEFAULT_REPLICAS);
        let factor = factor.max(self.highest_factor);
        let members = service.members().await?;
        let is_short = configuration.incoming().len() < factor.min(members.len());
        self.short_rounds = if is_short { self.short_rounds.saturating_add(1) } else { 0 };
        // An operator may be about to remove a node from the cluster, having emptied it.
        let may_grow = self.short_rounds > CATALOG_REPAIR_TIMEOUTS
            && !settings.is_some_and(|settings| settings.is_enabled);
        if is_short && (may_grow || !is_open) {
            let survey = service.client.ask_all(members, service.deadline(1)).await;
            if let Some(change) = next_change(&configuration, &survey) {
                let (changes, transition) = (vec![change], Transition::Auto);
                let change = Reconfiguration::Change { changes, transition };
                return core.reconfigure(ShardId::CATALOG, change).await.ok().map(drop);
            } else if survey.values().any(Option::is_none) {
                return None;
            }
        }
        if !is_open {
            service.client.change(&Command::Open, service.deadline(1)).await.ok()?;
        }
        Some(())
    }

    /// Abandons the shards that have been unfinished since the last call.
    async fn abandon_unfinished(&mut self, service: &Service<impl ClientEnv>) {
        let (client, deadline) = (&service.client, service.deadline(2));
        let Ok(Reply::Shards(records)) = client.query(&Query::Unfinished, deadline).await else {
            return;
        };
        // A restore may take any time. The next one of that name abandons an interrupted one.
        let ids = records.iter().filter(|it| !it.plan.is_restored()).map(|it| it.id);
        let before = std::mem::replace(&mut self.unfinished, ids.collect());
        let abandon = async |id: &u32| client.change(&Command::Abandon(*id), deadline).await;
        join_all(before.intersection(&self.unfinished).map(abandon)).await;
    }
}

impl<E: ClientEnv> Service<E> {
    /// Begins the catalog if all members agree.
    async fn found(&self) -> Option<()> {
        let own = self.node();
        self.describe().await?.founder.filter(|founder| *founder == own.0)?;
        self.is_founding.set(true);
        let founded = async {
            let members = self.members().await?;
            let (_, others) = members.split_first().filter(|(first, _)| **first == own)?;
            let survey = self.client.ask_all(others.to_vec(), self.deadline(1)).await;
            let mut founders = survey.values().map(|report| report.as_ref()?.founder);
            founders.all(|founder| founder == Some(own.0)).then_some(())?;
            tracing::info!("starting the catalog of shards");
            self.cores[0].found_catalog().await
        };
        let founded = founded.await;
        self.is_founding.set(false);
        founded
    }
}

/// Returns the next step towards another voter, preferably in another zone.
fn next_change(configuration: &Configuration, survey: &Survey) -> Option<Change> {
    let report = |node: NodeId| survey.get(&node)?.as_ref();
    let is_fit = |node: &NodeId| report(*node).is_some_and(|report| report.is_active);
    let zone = |node| report(node)?.zone.as_deref();
    let neighbours = |node: &NodeId| {
        let voters = configuration.incoming().iter();
        voters.filter(|voter| zone(*voter).is_some() && zone(*voter) == zone(*node)).count()
    };
    // Raft refuses the promotion until the learner has caught up.
    let promotion = configuration.learners().iter().find(is_fit).map(Change::AddVoter);
    let others = survey.keys().copied().filter(|node| !configuration.is_member(*node));
    promotion.or_else(|| others.filter(is_fit).min_by_key(neighbours).map(Change::AddLearner))
}
