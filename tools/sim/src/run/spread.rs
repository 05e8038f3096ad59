//! Checks that leaders become balanced across nodes and cores in a healthy cluster, and then stay
//! in place.
//!
//! Among shards with the same members, no core may lead two more shards than another core that
//! could take over one of them. Once leaders are balanced, transfers happen only to correct the
//! effects of elections. A few are tolerated, because frames may still be lost.
//!
//! A node that kept failing may get its share later, by up to the longest back-off. The other nodes
//! must be balanced within the usual time limit.

use std::collections::BTreeMap;

use coracle_base::{CoreId, NodeId, ShardId};
use coracle_engine::limits::BACK_OFF_TIMEOUTS_MAX;
use coracle_raft::membership::{Configuration, NodeSet};

use super::{Driver, Failure, Workload};

/// Election timeouts for which leaders must stay in place. This covers about ten balance checks of
/// each core.
const WATCHED_TIMEOUTS: u32 = 24;

/// The nodes that are expected to take over shards.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Targets {
    /// The nodes that did not keep failing.
    Stable,
    All,
}

impl<W: Workload> Driver<W> {
    /// Checks leader balancing. Called once all nodes are back and have converged.
    pub(crate) fn leaders_must_spread(&mut self) -> Result<(), Failure> {
        // Priorities override balancing.
        if !self.settings.spread_leaders || self.settings.priorities.iter().any(|own| *own != 0) {
            return Ok(());
        }
        let began = self.world.now();
        let back_off = self.settings.election_timeout() * BACK_OFF_TIMEOUTS_MAX;
        for (targets, limit) in
            [(Targets::Stable, self.time_limit()), (Targets::All, self.time_limit() + back_off)]
        {
            let is_balanced = |driver: &Self| driver.crowded_core(targets).is_none();
            if !is_balanced(self) && !self.advance(began + limit, &is_balanced)? {
                let message = format!(
                    "leaders were not balanced within {limit:?}: {}; {}",
                    self.crowded_core(targets).unwrap_or_default(),
                    self.checks.describe()
                );
                return Err(self.failure("spread", message));
            }
        }
        let before = self.cluster.borrow().leaders_spread();
        let end = self.world.now() + self.settings.election_timeout() * WATCHED_TIMEOUTS;
        self.advance(end, &|_| false)?;
        let moved = self.cluster.borrow().leaders_spread().saturating_sub(before);
        let most = u64::from(self.settings.shards).max(4);
        if moved > most {
            let message = format!(
                "leaders were balanced, but {moved} more of {} were transferred within {:?}",
                self.settings.shards,
                self.settings.election_timeout() * WATCHED_TIMEOUTS
            );
            return Err(self.failure("spread", message));
        }
        Ok(())
    }

    /// Returns true if a node failed so often that another node backed off from it.
    pub(crate) fn kept_failing(&self, at: usize) -> bool {
        self.checks.was_backed_off(NodeId(at as u64 + 1))
    }

    /// Describes a core that leads too many shards, or a shard without a leader, if there is one.
    fn crowded_core(&self, targets: Targets) -> Option<String> {
        let cluster = self.cluster.borrow();
        let sound = self.sound();
        let mut groups: BTreeMap<NodeSet, Vec<(ShardId, usize, Configuration)>> = BTreeMap::new();
        for shard in (0..self.settings.shards).map(ShardId) {
            let configuration = self.checks.configuration(shard);
            let Some(at) = cluster.leader_of(shard).filter(|at| sound.contains(at)) else {
                return Some(format!("shard {shard} has no leader"));
            };
            let group = groups.entry(configuration.members()).or_default();
            group.push((shard, at, configuration));
        }
        for group in groups.values() {
            let mut loads: BTreeMap<(usize, CoreId), usize> = BTreeMap::new();
            for (shard, at, _) in group {
                *loads.entry((*at, cluster.hosting(*at, *shard))).or_default() += 1;
            }
            let load =
                |at, shard| loads.get(&(at, cluster.hosting(at, shard))).copied().unwrap_or(0);
            // Shards that stay in a joint configuration are not balanced.
            for (shard, at, configuration) in group.iter().filter(|(.., c)| !c.is_joint()) {
                let could = |node: NodeId| {
                    let other = cluster.place(node);
                    let is_target = targets == Targets::All || !self.kept_failing(other);
                    is_target && sound.contains(&other) && cluster.is_settled(other, *shard)
                };
                let heirs = configuration.incoming().iter().filter(|node| could(*node));
                let fewest = heirs.map(|node| load(cluster.place(node), *shard)).min();
                let own = load(*at, *shard);
                if let Some(fewest) = fewest.filter(|fewest| own >= fewest + 2) {
                    let core = cluster.hosting(*at, *shard);
                    return Some(format!(
                        "core {core} of node {} leads {own} shards like {shard}, another one {fewest}",
                        at + 1
                    ));
                }
            }
        }
        None
    }
}
