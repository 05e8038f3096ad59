//! The placement policy: a pure function from a [`Cluster`] to its next steps.
//!
//! It remembers nothing. A move adds a learner, and a later round promotes the learner in place of
//! whichever voter is then the best to remove. Each round first accounts for the moves in progress,
//! and then starts new ones in the order of [`Reason`].
//!
//! # Termination
//! Every new move lowers the first of these sums that it changes: missing voters; voters on dead or
//! leaving nodes; surplus voters; pairs of a shard's voters in one zone; and the squares of the
//! nodes' [loads](loads). No promotion raises them in that order. Leaders move last, and each
//! transfer lowers the squares of the numbers of leaders.

mod forecast;
mod loads;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

use coracle_base::NodeId;

pub use self::forecast::forecast;
use self::loads::Loads;
use super::{Action, Cluster, Liveness, Node, NodeRole, Obstacle, Plan, Reason, Shard, Step};

/// Removals and transfers copy nothing, so a round has this many of them for each allowed move.
const CHEAP_STEPS_PER_MOVE: usize = 8;

/// The number of a node's shards that are compared to choose one to move.
const CANDIDATES: usize = 32;

/// The targets and limits of the placement policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rules {
    /// The number of voters of each shard that has no factor of its own.
    pub replicas: usize,
    /// The maximum number of shards with a move in progress.
    pub moves_max: usize,
    /// Whether the policy may transfer leadership.
    pub balances_leaders: bool,
}

impl Rules {
    /// Creates rules that also balance leaders.
    #[must_use]
    pub fn new(replicas: usize, moves_max: usize) -> Self {
        Self { replicas: replicas.max(1), moves_max, balances_leaders: true }
    }
}

/// Returns the next steps for `cluster`.
#[must_use]
pub fn plan(cluster: &Cluster, rules: &Rules) -> Plan {
    let mut planner = Planner {
        cluster,
        rules,
        loads: Loads::new(cluster),
        is_busy: vec![false; cluster.shards.len()],
        slots: rules.moves_max,
        cheap_steps: rules.moves_max.saturating_mul(CHEAP_STEPS_PER_MOVE),
        is_unfinished: false,
        plan: Plan::default(),
    };
    planner.run();
    let Planner { mut plan, is_unfinished, .. } = planner;
    plan.is_balanced = !is_unfinished && plan.steps.is_empty() && plan.obstacles.is_empty();
    plan
}

struct Planner<'a> {
    cluster: &'a Cluster,
    rules: &'a Rules,
    /// The loads once the moves in progress and the planned ones have finished.
    loads: Loads<'a>,
    /// Whether each shard has a step or a change in progress.
    is_busy: Vec<bool>,
    /// The number of moves that may still start.
    slots: usize,
    cheap_steps: usize,
    /// Whether a change is in progress, or had to wait for a later round.
    is_unfinished: bool,
    plan: Plan,
}

fn is_usable(node: &Node) -> bool {
    node.role == NodeRole::Active && node.liveness == Liveness::Up
}

fn is_target(node: &Node) -> bool {
    is_usable(node) && node.has_room
}

impl Planner<'_> {
    fn run(&mut self) {
        if !self.check_outages() {
            return;
        }
        let is_calm = self.plan.obstacles.is_empty();
        let shards = 0..self.cluster.shards.len();
        let has_repairs = self.cluster.shards.iter().any(|shard| self.defect(shard).is_some());
        shards.clone().for_each(|at| self.continue_move(at, has_repairs));
        self.repair();
        if !is_calm {
            return;
        }
        shards.for_each(|at| self.spread_and_trim(at));
        // Until then, the loads say little about where the replicas will be.
        if self.cheap_steps > 0 {
            self.even_out_replicas();
        }
        if self.rules.balances_leaders && !self.is_unfinished && self.plan.steps.is_empty() {
            self.even_out_leaders();
        }
    }

    /// Records the outages that hold back moves. Returns false if nothing may move.
    fn check_outages(&mut self) -> bool {
        let unreported = self.cluster.unreported();
        let matters = |node: &&Node| {
            // A dead node that was emptied must not count again whenever a shard holds an election.
            let may_vote = self.loads.replicas(node.id) > 0
                || (unreported > 0 && node.liveness != Liveness::Dead);
            node.role != NodeRole::Leaving && (node.liveness == Liveness::Up || may_vote)
        };
        let nodes: Vec<&Node> = self.cluster.nodes.iter().filter(matters).collect();
        let down = nodes.iter().filter(|node| node.liveness != Liveness::Up).count();
        let obstacles = &mut self.plan.obstacles;
        if 3 * down > nodes.len() {
            obstacles.push(Obstacle::Unreachable { down, nodes: nodes.len() });
            return false;
        }
        let may_return = nodes.iter().filter(|node| node.liveness == Liveness::Down);
        obstacles.extend(may_return.map(|node| Obstacle::Down(node.id)));
        obstacles.extend((unreported > 0).then_some(Obstacle::Leaderless(unreported)));
        true
    }

    fn is(&self, id: NodeId, test: impl Fn(&Node) -> bool) -> bool {
        self.loads.node(id).is_some_and(test)
    }

    /// Returns the number of voters that a shard should have.
    fn factor(&self, shard: &Shard) -> usize {
        shard.replicas.unwrap_or(self.rules.replicas)
    }

    /// Returns why a voter on this node must be replaced, if it must.
    fn must_go(&self, id: NodeId) -> Option<Reason> {
        match self.loads.node(id).map(|node| (node.role, node.liveness)) {
            Some((NodeRole::Manual, _)) => None,
            None | Some((_, Liveness::Dead)) => Some(Reason::Dead(id)),
            Some((NodeRole::Leaving, _)) => Some(Reason::Leaving(id)),
            Some(_) => None,
        }
    }

    /// Returns the most urgent reason to repair a shard.
    fn defect(&self, shard: &Shard) -> Option<Reason> {
        let is_short = shard.voters.len() < self.factor(shard);
        let reasons = shard.voters.iter().filter_map(|voter| self.must_go(voter));
        reasons.chain(is_short.then_some(Reason::TooFewReplicas)).min()
    }

    /// Counts the voters other than `id` that stay, and share its zone.
    fn neighbours(&self, shard: &Shard, id: NodeId) -> usize {
        let is_near = |voter: &NodeId| *voter != id && self.loads.share_zone(*voter, id);
        shard.voters.iter().filter(is_near).filter(|voter| self.must_go(*voter).is_none()).count()
    }

    /// Returns by how much the pairs of voters in one zone grow if `new` replaces `old`.
    fn crowding(&self, shard: &Shard, old: NodeId, new: NodeId) -> isize {
        let gained =
            self.neighbours(shard, new) as isize - isize::from(self.loads.share_zone(old, new));
        gained - self.neighbours(shard, old) as isize
    }

    /// Returns the voter that is the best to remove, or to replace with `new`.
    fn victim(&self, shard: &Shard, new: Option<NodeId>) -> Option<NodeId> {
        let movable =
            shard.voters.iter().filter(|id| !self.is(*id, |it| it.role == NodeRole::Manual));
        movable.max_by_key(|&id| {
            let beside_new = new.is_some_and(|new| self.loads.share_zone(id, new));
            (
                self.must_go(id).map(Reverse),
                // A brief lag must not change the outcome of a move in progress.
                new.is_none() && !shard.caught_up.contains(id),
                self.neighbours(shard, id) + usize::from(beside_new),
                self.loads.load(id),
                id != shard.leader,
                self.loads.core_replicas(id, shard),
            )
        })
    }

    /// Returns the node that is the best to get another replica of a shard.
    fn target(&self, shard: &Shard) -> Option<NodeId> {
        let ids = self.cluster.nodes.iter().filter(|node| is_target(node)).map(|node| node.id);
        ids.filter(|id| !shard.voters.contains(*id)).min_by_key(|&id| {
            (self.neighbours(shard, id), self.loads.load(id), self.loads.core_replicas(id, shard))
        })
    }

    /// Returns the voter that `new` would replace and why, unless `new` makes the shard worse.
    fn promotion(&self, shard: &Shard, new: NodeId) -> Option<(Option<NodeId>, Reason)> {
        if shard.voters.len() < self.factor(shard) {
            return Some((None, Reason::TooFewReplicas));
        }
        let old = self.victim(shard, Some(new))?;
        let reason = match self.must_go(old) {
            Some(reason) => reason,
            None if self.crowding(shard, old, new) < 0 => Reason::Zones,
            None if self.crowding(shard, old, new) == 0
                && self.loads.is_harmless(shard, old, new) =>
            {
                self.loads.reason(old, new)
            }
            None => return None,
        };
        Some((Some(old), reason))
    }

    fn push(&mut self, at: usize, action: Action, reason: Reason) {
        let shard = &self.cluster.shards[at];
        self.is_busy[at] = true;
        self.plan.steps.push(Step { shard: shard.id, leader: shard.leader, action, reason });
    }

    /// Plans `action`, which removes the voter `old`. If that is the leader, it first hands over, so
    /// that clients see a redirect and not an election.
    fn push_removal(&mut self, at: usize, old: Option<NodeId>, action: Action, reason: Reason) {
        let shard = &self.cluster.shards[at];
        let can_lead = |node: &Node| node.liveness == Liveness::Up && node.has_room;
        let heirs =
            shard.voters.iter().filter(|id| *id != shard.leader && shard.caught_up.contains(*id));
        let heirs = heirs.filter(|id| self.is(*id, can_lead) && self.must_go(*id).is_none());
        let hands_over = self.rules.balances_leaders && old == Some(shard.leader);
        match heirs.min_by_key(|id| self.loads.leaders(*id)).filter(|_| hands_over) {
            Some(heir) => {
                self.loads.transfer(shard, heir);
                self.push(at, Action::Transfer(heir), reason);
            }
            None => self.push(at, action, reason),
        }
    }

    fn start_move(&mut self, at: usize, old: Option<NodeId>, new: NodeId, reason: Reason) {
        self.is_unfinished = true;
        if self.slots > 0 {
            self.slots -= 1;
            self.loads.replace(&self.cluster.shards[at], old, Some(new));
            self.push(at, Action::AddLearner(new), reason);
        }
    }

    /// Waits for a shard's learner, promotes it or gives it up.
    fn continue_move(&mut self, at: usize, has_repairs: bool) {
        let shard = &self.cluster.shards[at];
        let ours =
            shard.learners.iter().filter(|id| !self.is(*id, |it| it.role == NodeRole::Manual));
        let learner =
            ours.min_by_key(|id| (self.is(*id, is_usable), !shard.caught_up.contains(*id)));
        if learner.is_none() && !shard.is_changing {
            return;
        }
        (self.is_busy[at], self.is_unfinished) = (true, true);
        self.slots = self.slots.saturating_sub(1);
        let Some(learner) = learner else { return };
        let is_ready = shard.caught_up.contains(learner);
        // A node may be full because of this copy. Giving it up would make room for another try, so
        // that is done only to free the slot for a repair.
        let is_viable =
            self.is(learner, if has_repairs && !is_ready { is_target } else { is_usable });
        let promotion = self.promotion(shard, learner).filter(|_| is_viable);
        if let Some((replaces, _)) = promotion {
            self.loads.replace(shard, replaces, Some(learner));
        }
        match promotion {
            _ if shard.is_changing => {}
            None => self.push(at, Action::Remove(learner), Reason::Abandoned),
            Some((replaces, reason)) if is_ready => {
                self.push_removal(at, replaces, Action::Promote { learner, replaces }, reason);
            }
            Some(_) => {
                self.plan.copying.push((shard.id, learner));
                let obstacle = Obstacle::NoRoom(learner);
                if !self.is(learner, is_target) && !self.plan.obstacles.contains(&obstacle) {
                    self.plan.obstacles.push(obstacle);
                }
            }
        }
    }

    /// Adds missing voters, and replaces those that must go.
    fn repair(&mut self) {
        let idle = self.cluster.shards.iter().enumerate().filter(|(at, _)| !self.is_busy[*at]);
        let mut defects: Vec<_> =
            idle.filter_map(|(at, it)| Some((self.defect(it)?, at))).collect();
        defects.sort_unstable();
        let mut stuck = 0;
        for (reason, at) in defects {
            let shard = &self.cluster.shards[at];
            if shard.voters.len() > self.factor(shard) {
                self.trim(at, reason);
            } else if let Some(new) = self.target(shard) {
                let is_short = reason == Reason::TooFewReplicas;
                self.start_move(
                    at,
                    self.victim(shard, Some(new)).filter(|_| !is_short),
                    new,
                    reason,
                );
            } else {
                stuck += 1;
            }
            self.is_busy[at] = true;
        }
        self.plan.obstacles.extend((stuck > 0).then_some(Obstacle::NoTarget(stuck)));
    }

    /// Removes a surplus voter, if a majority of the others is up.
    fn trim(&mut self, at: usize, reason: Reason) {
        let shard = &self.cluster.shards[at];
        let Some(old) = self.victim(shard, None) else { return };
        (self.is_busy[at], self.is_unfinished) = (true, true);
        let is_up = |id: &NodeId| *id != old && self.is(*id, |it| it.liveness == Liveness::Up);
        if self.cheap_steps > 0
            && 2 * shard.voters.iter().filter(is_up).count() >= shard.voters.len()
        {
            self.cheap_steps -= 1;
            self.loads.replace(shard, Some(old), None);
            self.push_removal(at, Some(old), Action::Remove(old), reason);
        }
    }

    /// Removes a shard's surplus voters, and then spreads the others over more zones.
    fn spread_and_trim(&mut self, at: usize) {
        let shard = &self.cluster.shards[at];
        if self.is_busy[at] {
            return;
        }
        if shard.voters.len() > self.factor(shard) {
            return self.trim(at, Reason::TooManyReplicas);
        }
        if shard.voters.iter().any(|voter| self.neighbours(shard, voter) > 0)
            && let Some(new) = self.target(shard)
            && let Some((old, Reason::Zones)) = self.promotion(shard, new)
        {
            self.start_move(at, old, new, Reason::Zones);
        }
    }

    /// Moves replicas between the two nodes that differ the most, again and again.
    fn even_out_replicas(&mut self) {
        let nodes = &self.cluster.nodes;
        let targets = || nodes.iter().filter(|node| is_target(node)).map(|node| node.id);
        let sources = nodes.iter().filter(|node| is_usable(node));
        // For each pair of nodes, how many of the source's shards are known not to fit the target.
        let mut pairs: Vec<(NodeId, NodeId, usize)> =
            sources.flat_map(|old| targets().map(move |new| (old.id, new, 0))).collect();
        while self.slots > 0 {
            let gap = |&(old, new, _): &(_, _, usize)| self.loads.gap(old, new);
            let open = (0..pairs.len()).filter(|pair| gap(&pairs[*pair]).is_some());
            let Some(pair) = open.max_by_key(|pair| gap(&pairs[*pair])) else { return };
            let (old, new, skipped) = pairs[pair];
            let fits = |at: &usize| {
                let shard = &self.cluster.shards[*at];
                !self.is_busy[*at]
                    && !shard.voters.contains(new)
                    && self.loads.is_useful(shard, old, new)
                    && self.crowding(shard, old, new) <= 0
            };
            let held = &self.loads.held_by(old)[skipped..];
            let Some(first) = held.iter().position(fits) else {
                pairs.swap_remove(pair);
                continue;
            };
            pairs[pair].2 += first;
            let best =
                held[first..].iter().copied().take(CANDIDATES).filter(fits).max_by_key(|at| {
                    let shard = &self.cluster.shards[*at];
                    let on = |id| self.loads.core_replicas(id, shard) as isize;
                    (self.loads.weight(shard), on(old) - on(new), shard.leader != old)
                });
            let at = best.unwrap_or(held[first]);
            self.start_move(at, Some(old), new, self.loads.reason(old, new));
        }
    }

    /// Transfers each shard to its voter that leads the fewest, if that one leads at least two fewer.
    fn even_out_leaders(&mut self) {
        for at in self.loads.order().to_vec() {
            let shard = &self.cluster.shards[at];
            let heirs = shard.voters.iter().filter(|id| shard.caught_up.contains(*id));
            let heirs = heirs.filter(|id| self.is(*id, is_target));
            let heir = heirs
                .min_by_key(|&id| (self.loads.leaders(id), self.loads.core_leaders(id, shard)));
            if let Some(heir) = heir
                && self.cheap_steps > 0
                && self.is(shard.leader, is_usable)
                && self.loads.leaders(shard.leader) >= self.loads.leaders(heir) + 2
            {
                self.cheap_steps -= 1;
                self.loads.transfer(shard, heir);
                self.push(at, Action::Transfer(heir), Reason::Leaders(shard.leader));
            }
        }
    }
}
