//! [`Directives`]: what operators have told the balancer.
//!
//! Every node stores a copy, and nodes merge their copies whenever they talk. The settings and each
//! node's role have a version, and the greater value wins: the higher version, or the greater
//! content if the versions are equal. Merging in any order gives the same result.
//!
//! A change first collects the copies of a majority, and then stores the result on a majority. It
//! therefore supersedes all changes that had succeeded before it began.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::NodeId;
use coracle_base::limits::VOTERS_MAX;

use super::NodeRole;
use crate::error::AdminError;
use crate::limits::{
    BALANCER_DEAD_AFTER, BALANCER_DEAD_AFTER_MAX, BALANCER_MOVES, BALANCER_MOVES_MAX,
    MEMBER_RECORDS_MAX,
};

/// The balancer's settings, which apply to the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Settings {
    /// The replication factor: the number of voters of each shard. It has no default.
    pub replicas: Option<usize>,
    /// How long a node must be unreachable before its replicas are replaced.
    pub dead_after: Duration,
    /// The maximum number of replicas that are copied at a time.
    pub moves_max: usize,
    /// Whether the balancer is on.
    pub is_enabled: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let (dead_after, moves_max) = (BALANCER_DEAD_AFTER, BALANCER_MOVES);
        Self { replicas: None, dead_after, moves_max, is_enabled: false }
    }
}

impl Settings {
    /// Checks that the values are in range.
    ///
    /// # Errors
    /// Returns [`AdminError::Invalid`] with the allowed range.
    pub fn validate(&self) -> Result<(), AdminError> {
        let flaw = if self.replicas.is_some_and(|replicas| !(1..=VOTERS_MAX).contains(&replicas)) {
            format!("the replication factor must be between 1 and {VOTERS_MAX}")
        } else if !(1..=BALANCER_MOVES_MAX).contains(&self.moves_max) {
            format!("the number of concurrent moves must be between 1 and {BALANCER_MOVES_MAX}")
        } else if !(Duration::from_secs(1)..=BALANCER_DEAD_AFTER_MAX).contains(&self.dead_after) {
            "the time after which a node is dead must be between a second and a year".to_owned()
        } else if self.is_enabled && self.replicas.is_none() {
            return Err(AdminError::NoReplicationFactor);
        } else {
            return Ok(());
        };
        Err(AdminError::Invalid(flaw))
    }
}

/// A change of the balancer's settings and of the roles of nodes. What it omits stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Change {
    is_enabled: Option<bool>,
    replicas: Option<usize>,
    dead_after: Option<Duration>,
    moves_max: Option<usize>,
    pub(crate) roles: BTreeMap<NodeId, NodeRole>,
}

impl Change {
    /// Creates an empty change.
    pub fn new() -> Self {
        Self::default()
    }

    /// Switches the balancer on or off. While it is off, unfinished copies stay as learners.
    pub fn enabled(self, is_enabled: bool) -> Self {
        Self { is_enabled: Some(is_enabled), ..self }
    }

    /// Sets [`Settings::replicas`].
    pub fn replicas(self, replicas: usize) -> Self {
        Self { replicas: Some(replicas), ..self }
    }

    /// Sets [`Settings::dead_after`], to the millisecond.
    pub fn dead_after(self, time: Duration) -> Self {
        let time = Duration::new(time.as_secs(), time.subsec_millis() * 1_000_000);
        Self { dead_after: Some(time), ..self }
    }

    /// Sets [`Settings::moves_max`].
    pub fn moves_max(self, moves: usize) -> Self {
        Self { moves_max: Some(moves), ..self }
    }

    /// Sets the role of a node.
    pub fn role(mut self, node: NodeId, role: NodeRole) -> Self {
        self.roles.insert(node, role);
        self
    }
}

/// The settings and the roles of the nodes, each after its version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Directives {
    /// The settings. Version 0 stands for the defaults.
    pub settings: (u32, Settings),
    /// The roles that were ever set. All other nodes are active.
    pub roles: BTreeMap<NodeId, (u32, NodeRole)>,
}

impl Directives {
    /// Returns the role of `node`.
    #[must_use]
    pub fn role(&self, node: NodeId) -> NodeRole {
        self.roles.get(&node).map_or(NodeRole::Active, |(_, role)| *role)
    }

    /// Takes the newer values from `other`.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.settings = self.settings.max(other.settings);
        for (node, role) in &other.roles {
            let known = self.roles.entry(*node).or_insert(*role);
            *known = (*known).max(*role);
        }
        // Roles share one sequence of versions, so the lowest version is the oldest change. Forget
        // active nodes first, because that is the default.
        while self.roles.len() > 2 * MEMBER_RECORDS_MAX {
            let rank = |(node, (version, role)): (&NodeId, &(u32, NodeRole))| {
                (*role != NodeRole::Active, *version, *node)
            };
            let oldest = self.roles.iter().map(rank).min();
            oldest.and_then(|(.., node)| self.roles.remove(&node));
        }
    }

    /// Returns the directives that result from `change`.
    pub(crate) fn after(&self, change: &Change) -> Result<Self, AdminError> {
        let (version, old) = self.settings;
        let new = Settings {
            is_enabled: change.is_enabled.unwrap_or(old.is_enabled),
            replicas: change.replicas.or(old.replicas),
            dead_after: change.dead_after.unwrap_or(old.dead_after),
            moves_max: change.moves_max.unwrap_or(old.moves_max),
        };
        new.validate()?;
        // An unchanged value gets a new version too, to supersede a change that failed halfway.
        let sets_any = Change { roles: change.roles.clone(), ..Change::new() } != *change;
        let settings = (version.saturating_add(sets_any.into()), new);
        let version = self.roles.values().map(|(version, _)| *version).max().unwrap_or(0);
        let roles = change.roles.iter().map(|(id, role)| (*id, (version.saturating_add(1), *role)));
        let mut after = self.clone();
        after.merge(&Self { settings, roles: roles.collect() });
        Ok(after)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn concurrent_changes_merge_to_the_same_result_in_any_order() {
        let base = Directives::default().after(&Change::new().replicas(3).enabled(true)).unwrap();
        let first = Change::new().enabled(false).role(NodeId(1), NodeRole::Leaving);
        let second = Change::new().moves_max(2).role(NodeId(2), NodeRole::Manual);
        let (first, second) = (base.after(&first).unwrap(), base.after(&second).unwrap());
        let merged = |all: [&Directives; 3]| {
            let mut merged = Directives::default();
            all.into_iter().for_each(|other| merged.merge(other));
            merged
        };
        let all = merged([&base, &first, &second]);
        assert_eq!(all, merged([&second, &first, &base]));
        let roles = [1, 2, 3].map(|node| all.role(NodeId(node)));
        assert_eq!(roles, [NodeRole::Leaving, NodeRole::Manual, NodeRole::Active]);
    }

    #[test]
    fn a_later_change_wins_whatever_its_content() {
        let on = Change::new().replicas(5).enabled(true).role(NodeId(1), NodeRole::Manual);
        let off = Change::new().replicas(3).enabled(false).role(NodeId(1), NodeRole::Active);
        let mut old = Directives::default().after(&on).unwrap();
        let new = old.after(&off).unwrap();
        old.merge(&new);
        assert_eq!(old, new);
        assert_eq!((new.settings.1.is_enabled, new.role(NodeId(1))), (false, NodeRole::Active));
    }

    #[test]
    fn values_out_of_range_are_refused() {
        let after = |change| Directives::default().after(&change).unwrap_err();
        assert_eq!(after(Change::new().enabled(true)), AdminError::NoReplicationFactor);
        for change in [
            Change::new().replicas(0),
            Change::new().replicas(10),
            Change::new().moves_max(0),
            Change::new().dead_after(Duration::ZERO),
            Change::new().dead_after(Duration::MAX),
        ] {
            assert!(matches!(after(change), AdminError::Invalid(_)));
        }
    }

    #[test]
    fn the_oldest_roles_of_active_nodes_are_forgotten_first() {
        let set = |all: Directives, (node, role)| {
            all.after(&Change::new().role(NodeId(node), role)).unwrap()
        };
        let manual = set(Directives::default(), (1, NodeRole::Manual));
        let all = (2..1000).map(|node| (node, NodeRole::Active)).fold(manual, set);
        assert_eq!(all.roles.len(), 2 * MEMBER_RECORDS_MAX);
        assert_eq!(all.role(NodeId(1)), NodeRole::Manual);
        assert!(all.roles.contains_key(&NodeId(999)));
    }
}
