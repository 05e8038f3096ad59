//! The admin request for the [balancer](crate::placement).
//!
//! ```text
//! {"protocol":1,"request":{"balancer":{"enabled":true,"replicas":3}}}
//! {"ok":{"balancer":{"enabled":true,"replicas":3,...}}}
//! ```

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coracle_base::NodeId;
use coracle_engine::AdminError;
use coracle_engine::placement::{Change, NodeLoad, NodeRole, Status, Step};
use serde::{Deserialize, Serialize};

use super::answer::{Administered, not_yet, refused, within};
use super::protocol::Failure;
use crate::node::balancer::check_remaining;
use crate::node::config::Member;

/// Changes what it names, and returns a [`BalancerInfo`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BalancerRequest {
    /// Switches the balancer on or off.
    pub enabled: Option<bool>,
    /// The replication factor.
    pub replicas: Option<usize>,
    /// Seconds after which the replicas of an unreachable node are replaced.
    pub dead_after_s: Option<u64>,
    /// The maximum number of replicas that are copied at a time.
    pub moves: Option<usize>,
    /// Pairs of a node ID and its new role: `active`, `leaving` or `manual`.
    pub roles: Vec<(u64, String)>,
    /// Members to add and fill, as `ID=[CLIENT_HOST:PORT,]PEER_HOST:PORT`.
    pub grow: Vec<String>,
    /// Members to empty and remove.
    pub shrink: Vec<u64>,
    /// Whether to change nothing, and to return the plan that would result.
    pub dry_run: bool,
    /// Whether to do nothing and return an empty answer at once if this node's balancer is off.
    pub only_if_enabled: bool,
}

/// The balancer's settings and plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BalancerInfo {
    /// Whether the balancer is on.
    pub enabled: bool,
    /// The replication factor, once it is set.
    pub replicas: Option<usize>,
    /// Seconds after which the replicas of an unreachable node are replaced.
    pub dead_after_s: u64,
    /// The maximum number of replicas that are copied at a time.
    pub moves: usize,
    /// Whether nothing is left to do.
    pub balanced: bool,
    /// The members.
    pub nodes: Vec<LoadInfo>,
    /// The nodes with the role `manual` that are not members.
    pub manual_newcomers: Vec<u64>,
    /// The obstacles that block further steps.
    pub obstacles: Vec<String>,
    /// A few of the shards without a leader. The loads of the nodes do not include such shards.
    pub leaderless: Vec<u32>,
    /// The nodes that are receiving a copy, by shard.
    pub copying: BTreeMap<u32, Vec<u64>>,
    /// The first steps that follow if all of them succeed.
    pub steps: Vec<StepInfo>,
    /// Whether the cluster is balanced after those steps.
    pub steps_end_balanced: bool,
}

/// A member, and how much it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LoadInfo {
    /// The node ID.
    pub id: u64,
    /// Its zone, if it has one and is up.
    pub zone: Option<String>,
    /// `active`, `leaving` or `manual`.
    pub role: String,
    /// `up`, `down` or `dead`.
    pub state: String,
    /// Whether it can take more replicas.
    pub has_room: bool,
    /// The number of shards in which it votes.
    pub voters: usize,
    /// The number of shards in which it is a learner.
    pub learners: usize,
    /// The number of shards that it leads.
    pub leaders: usize,
    /// The approximate size of its replicas.
    pub bytes: u64,
}

/// A planned step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StepInfo {
    /// The shard.
    pub shard: u32,
    /// A human-readable description of the action.
    pub action: String,
    /// Why, in words.
    pub reason: String,
}

impl BalancerRequest {
    fn change(&self) -> Result<Change, Failure> {
        let mut change = Change::new();
        change = self.enabled.into_iter().fold(change, Change::enabled);
        change = self.replicas.into_iter().fold(change, Change::replicas);
        change = self.moves.into_iter().fold(change, Change::moves_max);
        let dead_after = self.dead_after_s.map(Duration::from_secs);
        change = dead_after.into_iter().fold(change, Change::dead_after);
        for (node, role) in &self.roles {
            change = change.role(NodeId(*node), role.parse::<NodeRole>().map_err(refused)?);
        }
        Ok(change)
    }
}

impl Administered {
    pub(super) fn balance(
        &self,
        request: &BalancerRequest,
        deadline: Instant,
    ) -> Result<BalancerInfo, Failure> {
        let (balancer, change) = (self.handle.balancer(), request.change()?);
        if request.only_if_enabled {
            let metrics = within(deadline, self.handle.cores()[0].metrics(false))?;
            if !metrics.and_then(|core| core.balancer).is_some_and(|it| it.is_enabled) {
                return Ok(BalancerInfo::default());
            }
        }
        let leaving = || request.shrink.iter().copied().map(NodeId);
        let members = request
            .grow
            .iter()
            .map(|text| self.record_of(&text.parse::<Member>().map_err(refused)?));
        let members = members.collect::<Result<Vec<_>, Failure>>()?;
        if request.dry_run && !members.is_empty() {
            return Err(refused("a dry run cannot include nodes that are not members yet"));
        }
        let status = within(deadline, async {
            if request.dry_run {
                let leave = |change: Change, node| change.role(node, NodeRole::Leaving);
                let status = balancer.preview(leaving().fold(change, leave)).await?;
                if !request.shrink.is_empty() {
                    check_remaining(&status, &[])?;
                }
                return Ok(status);
            }
            if change != Change::new() {
                balancer.change(change).await?;
            }
            if !members.is_empty() {
                balancer.grow(members).await?;
            }
            if !request.shrink.is_empty() {
                balancer.shrink(leaving()).await?;
            }
            balancer.status().await
        })?;
        status.map(info).map_err(|error: AdminError| match error {
            // The client would try this node again.
            AdminError::ShuttingDown => refused(error),
            _ if error.is_retryable() => not_yet(error),
            _ => refused(error),
        })
    }
}

fn info(status: Status) -> BalancerInfo {
    let load = |NodeLoad { node, voters, learners, leaders, bytes, .. }| LoadInfo {
        id: node.id.0,
        zone: node.zone,
        role: node.role.to_string(),
        state: node.liveness.to_string(),
        has_room: node.has_room,
        voters,
        learners,
        leaders,
        bytes,
    };
    let step = |Step { shard, action, reason, .. }| StepInfo {
        shard: shard.0,
        action: action.to_string(),
        reason: reason.to_string(),
    };
    let mut copying = BTreeMap::<_, Vec<_>>::new();
    for (shard, node) in &status.plan.copying {
        copying.entry(shard.0).or_default().push(node.0);
    }
    BalancerInfo {
        enabled: status.settings.is_enabled,
        replicas: status.settings.replicas,
        dead_after_s: status.settings.dead_after.as_secs(),
        moves: status.settings.moves_max,
        balanced: status.plan.is_balanced,
        nodes: status.nodes.into_iter().map(load).collect(),
        manual_newcomers: status.manual_newcomers.iter().map(|node| node.0).collect(),
        obstacles: status.plan.obstacles.iter().map(ToString::to_string).collect(),
        leaderless: status.unreported_examples.iter().map(|shard| shard.0).collect(),
        copying,
        steps: status.forecast.into_iter().map(step).collect(),
        steps_end_balanced: status.forecast_ends_balanced,
    }
}
