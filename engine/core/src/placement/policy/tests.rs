//! Runs the policy against a model of a cluster.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use coracle_base::{CoreId, ShardId};
use coracle_raft::membership::NodeSet;
use proptest::prelude::*;

use super::forecast::apply;
use super::*;
use crate::placement::NodeLoad;

struct Model {
    cluster: Cluster,
    rules: Rules,
    /// The number of copies that were started.
    copies: usize,
}

impl Model {
    /// Creates `nodes` nodes in `zones` zones, or in none, with all shards on the first `voters`.
    fn new(nodes: u64, zones: u64, shard_count: u32, voters: u64) -> Self {
        let voters: NodeSet = (1..=voters).map(NodeId).collect();
        let shard = |id| Shard {
            id: ShardId(id),
            leader: NodeId(1),
            voters: voters.clone(),
            ..Shard::default()
        };
        let cluster = Cluster {
            created_count: 0,
            nodes: Vec::new(),
            shards: (0..shard_count).map(shard).collect(),
            shard_count,
        };
        let mut model = Self { cluster, rules: Rules::new(3, 16), copies: 0 };
        model.grow_to(nodes, zones);
        model.catch_up(|| true);
        model
    }

    fn grow_to(&mut self, nodes: u64, zones: u64) {
        for id in self.cluster.nodes.len() as u64 + 1..=nodes {
            let zone = id.checked_rem(zones).map(|zone| zone.to_string());
            self.cluster.nodes.push(Node {
                id: NodeId(id),
                zone,
                cores: 2,
                has_room: true,
                ..Node::default()
            });
        }
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.cluster.nodes[id as usize - 1]
    }

    fn set(&mut self, ids: &[u64], liveness: Liveness) {
        ids.iter().for_each(|id| self.node(*id).liveness = liveness);
    }

    /// Elects leaders that are up, and lets the members catch up for which `is_done` says so.
    fn catch_up(&mut self, mut is_done: impl FnMut() -> bool) {
        let Cluster { nodes, shards, .. } = &mut self.cluster;
        let is_up = |id: &NodeId| nodes[id.0 as usize - 1].liveness == Liveness::Up;
        for shard in shards {
            if !is_up(&shard.leader) {
                shard.leader = shard.voters.iter().find(is_up).unwrap_or(shard.leader);
            }
            let learners =
                shard.learners.iter().filter(|id| shard.caught_up.contains(*id) || is_done());
            shard.caught_up = shard.voters.iter().chain(learners).filter(is_up).collect();
        }
    }

    fn plan(&self) -> Plan {
        plan(&self.cluster, &self.rules)
    }

    /// Runs rounds until nothing is left to do. `succeeds` decides for each step and each copy.
    fn settle_with(&mut self, mut succeeds: impl FnMut() -> bool) -> Plan {
        for _ in 0..2000 {
            self.catch_up(&mut succeeds);
            let plan = self.plan();
            if plan.steps.is_empty() && plan.copying.is_empty() {
                return plan;
            }
            self.check(&plan);
            for step in plan.steps.iter().filter(|_| succeeds()) {
                self.copies += usize::from(matches!(step.action, Action::AddLearner(_)));
                apply(&mut self.cluster, step);
            }
        }
        panic!("the policy does not come to rest: {:?}", self.plan());
    }

    /// Settles, and returns the number of copies that it took.
    #[track_caller]
    fn settle(&mut self) -> usize {
        let plan = self.settle_with(|| true);
        assert!(plan.is_balanced, "{plan:?}");
        std::mem::take(&mut self.copies)
    }

    fn check(&self, plan: &Plan) {
        let Self { cluster, rules, .. } = self;
        let node = |id: NodeId| &cluster.nodes[id.0 as usize - 1];
        let is_ours = |id| node(id).role != NodeRole::Manual;
        let moving =
            cluster.shards.iter().filter(|shard| shard.learners.iter().any(is_ours)).count();
        let started =
            plan.steps.iter().filter(|it| matches!(it.action, Action::AddLearner(_))).count();
        assert!(started == 0 || moving + started <= rules.moves_max);
        assert_eq!(
            BTreeSet::from_iter(plan.steps.iter().map(|it| it.shard)).len(),
            plan.steps.len()
        );
        for step in &plan.steps {
            let shard = &cluster.shards[step.shard.0 as usize];
            let is_sound = match step.action {
                Action::AddLearner(id) => is_target(node(id)) && !shard.voters.contains(id),
                Action::Promote { learner, replaces } => {
                    shard.learners.contains(learner)
                        && shard.caught_up.contains(learner)
                        && replaces.is_none_or(|id| is_ours(id) && shard.voters.contains(id))
                }
                Action::Remove(id) => {
                    is_ours(id)
                        && (shard.learners.contains(id) || shard.voters.len() > rules.replicas)
                }
                Action::Transfer(id) => shard.voters.contains(id) && shard.caught_up.contains(id),
            };
            assert!(is_sound, "{step:?} for {shard:?}");
        }
    }

    fn counts(&self, count: impl Fn(&NodeLoad) -> usize) -> Vec<usize> {
        NodeLoad::of_all(&self.cluster).iter().map(count).collect()
    }

    fn replicas(&self) -> Vec<usize> {
        self.counts(|load| load.voters)
    }

    /// Returns the smallest number of zones that a shard covers.
    fn zones(&self) -> usize {
        let zone = |id: NodeId| self.cluster.nodes[id.0 as usize - 1].zone.clone().ok_or(id);
        let zones = |shard: &Shard| BTreeSet::from_iter(shard.voters.iter().map(zone)).len();
        self.cluster.shards.iter().map(zones).min().unwrap()
    }
}

#[track_caller]
fn assert_within_a_tenth(counts: &[usize]) {
    let (sum, len) = (counts.iter().sum::<usize>(), counts.len());
    assert!(counts.iter().all(|count| 10 * (count * len).abs_diff(sum) <= sum), "{counts:?}");
}

#[test]
fn a_voter_that_lags_is_the_first_surplus_one_to_go() {
    for lagging in (2..=4).map(NodeId) {
        let mut model = Model::new(4, 0, 1, 4);
        model.cluster.shards[0].caught_up =
            (1..=4).map(NodeId).filter(|id| *id != lagging).collect();
        assert_eq!(model.plan().steps[0].action, Action::Remove(lagging));
    }
}

#[test]
fn a_copy_to_a_node_without_room_is_reported_and_gives_way_to_repairs() {
    let mut model = Model::new(4, 0, 4, 3);
    model.cluster.shards[0].learners = [NodeId(4)].into_iter().collect();
    model.node(4).has_room = false;
    assert_eq!(model.plan().obstacles, [Obstacle::NoRoom(NodeId(4))]);
    model.node(3).role = NodeRole::Leaving;
    assert_eq!(model.plan().steps[0].action, Action::Remove(NodeId(4)));
}

#[test]
fn a_cluster_grows_loses_a_zone_and_a_node_and_shrinks() {
    let mut model = Model::new(6, 3, 240, 3);
    assert_eq!((model.settle(), model.replicas(), model.zones()), (360, vec![120; 6], 3));
    assert_within_a_tenth(&model.counts(|load| load.leaders));
    let on_first_core = |id| {
        let held = model.cluster.shards.iter().filter(|shard| shard.voters.contains(NodeId(id)));
        held.filter(|shard| CoreId::hosting(shard.id, 240, 2) == CoreId(0)).count()
    };
    assert!((1..=6).all(|id| on_first_core(id).abs_diff(60) <= 3));

    model.set(&[1, 4], Liveness::Down);
    assert_eq!(model.settle_with(|| true).obstacles, [1, 4].map(|id| Obstacle::Down(NodeId(id))));
    assert_eq!(model.copies, 0);
    model.set(&[1, 4], Liveness::Dead);
    model.settle();
    assert_eq!((model.replicas(), model.zones()), (vec![0, 180, 180, 0, 180, 180], 2));
    model.set(&[1, 4], Liveness::Up);
    model.settle();
    assert_eq!((model.replicas(), model.zones()), (vec![120; 6], 3));

    model.set(&[2], Liveness::Dead);
    assert_eq!((model.settle(), model.replicas()), (120, vec![120, 0, 120, 120, 240, 120]));
    (1..=3).for_each(|id| model.node(id).role = NodeRole::Leaving);
    assert_eq!((model.settle(), model.replicas()), (240, vec![0, 0, 0, 240, 240, 240]));
    assert_eq!(model.counts(|load| load.leaders), [0, 0, 0, 80, 80, 80]);
}

#[test]
fn surplus_voters_are_removed_almost_without_copying() {
    let mut model = Model::new(5, 0, 1000, 5);
    assert!(model.settle() <= 10);
    assert_eq!(model.replicas(), [600; 5]);
}

#[test]
fn nothing_moves_in_a_large_outage_until_the_nodes_are_given_up() {
    let mut model = Model::new(5, 0, 10, 5);
    model.set(&[4, 5], Liveness::Dead);
    let obstacles = vec![Obstacle::Unreachable { down: 2, nodes: 5 }];
    assert_eq!(model.plan(), Plan { obstacles, ..Plan::default() });
    [4, 5].into_iter().for_each(|id| model.node(id).role = NodeRole::Leaving);
    assert_eq!((model.settle(), model.replicas()), (0, vec![10, 10, 10, 0, 0]));
}

#[test]
fn a_leaderless_shard_does_not_make_an_emptied_dead_node_count() {
    let mut model = Model::new(5, 0, 10, 5);
    model.set(&[5], Liveness::Dead);
    model.settle();
    model.set(&[4], Liveness::Down);
    model.cluster.created_count += 1;
    assert_eq!(model.plan().obstacles, [Obstacle::Down(NodeId(4)), Obstacle::Leaderless(1)]);
}

#[test]
fn a_replica_stays_while_no_node_can_take_it() {
    let mut model = Model::new(4, 0, 4, 3);
    (model.node(3).role, model.node(4).has_room) = (NodeRole::Leaving, false);
    let plan = model.settle_with(|| true);
    assert_eq!((plan.obstacles, plan.is_balanced), (vec![Obstacle::NoTarget(4)], false));
    assert_eq!(model.replicas(), [4, 4, 4, 0]);
}

#[test]
fn only_repairs_start_while_a_shard_has_no_leader() {
    let mut model = Model::new(6, 0, 8, 3);
    model.cluster.shards.pop();
    assert_eq!(model.settle_with(|| true).obstacles, [Obstacle::Leaderless(1)]);
    assert_eq!(model.copies, 0);
    model.node(3).role = NodeRole::Leaving;
    model.settle_with(|| true);
    assert_eq!((model.copies, model.replicas()[2]), (7, 0));
}

#[test]
fn large_shards_are_spread_and_stay_put_when_their_sizes_drift() {
    let mut model = Model::new(6, 0, 60, 3);
    model.settle();
    let is_large = |shard: &Shard| shard.voters.contains(NodeId(1)) && shard.id.0.is_multiple_of(2);
    model
        .cluster
        .shards
        .iter_mut()
        .for_each(|it| it.bytes = if is_large(it) { 10 << 30 } else { 1 << 30 });
    let most =
        |model: &Model| model.counts(|load| (load.bytes >> 30) as usize).into_iter().max().unwrap();
    let (before, mean) =
        (most(&model), model.counts(|load| (load.bytes >> 30) as usize).iter().sum::<usize>() / 6);
    model.settle();
    assert!(
        2 * before > 3 * mean && 5 * most(&model) < 6 * mean,
        "{before}, {}, {mean}",
        most(&model)
    );
    let sizes = Vec::from_iter(model.cluster.shards.iter().map(|shard| shard.bytes));
    let mut drift = |round: u64| {
        for (shard, bytes) in model.cluster.shards.iter_mut().zip(&sizes) {
            shard.bytes = bytes / 100 * (97 + (u64::from(shard.id.0) * round + round) % 7);
        }
        model.settle()
    };
    (0..7).for_each(|round| _ = drift(round));
    assert_eq!((0..7).map(drift).sum::<usize>(), 0);
}

#[test]
fn a_forecast_lists_the_steps_to_a_balanced_cluster() {
    let mut model = Model::new(4, 0, 8, 3);
    let all = forecast(&model.cluster, &model.rules, 1000);
    let some = forecast(&model.cluster, &model.rules, 5);
    assert!(all.is_balanced && !some.is_balanced && some.steps == all.steps[..5]);
    all.steps.iter().for_each(|step| apply(&mut model.cluster, step));
    assert_eq!((model.settle(), model.replicas()), (0, vec![6; 4]));
}

/// `CORACLE_PLACEMENT_SHARDS` sets the number of shards, for example to 100000.
#[test]
fn many_shards_on_32_nodes_need_few_more_moves_than_necessary() {
    let shards: u32 =
        std::env::var("CORACLE_PLACEMENT_SHARDS").map_or(600, |text| text.parse().unwrap());
    let mut model = Model::new(24, 4, shards, 3);
    model.rules.moves_max = shards as usize / 2;
    let mut change = |nodes: usize, change: &dyn Fn(&mut Model)| {
        change(&mut model);
        let before = model.replicas();
        let copies = model.settle();
        let mut after = model.replicas();
        // A node that ends with more replicas must have received the difference.
        let necessary: usize = after.iter().zip(before).map(|(a, b)| a.saturating_sub(b)).sum();
        assert!(10 * copies <= 12 * necessary, "{copies} copies, {necessary} necessary");
        after.retain(|replicas| *replicas > 0);
        assert_eq!((after.len(), model.zones()), (nodes, 3));
        assert!(after.iter().max().unwrap() - after.iter().min().unwrap() <= 2, "{after:?}");
    };
    change(24, &|_| {});
    change(32, &|model| model.grow_to(32, 4));
    change(29, &|model| model.set(&[1, 2, 7], Liveness::Dead));
}

proptest! {
    #[test]
    fn any_cluster_comes_to_rest_although_steps_fail(
        nodes in prop::collection::vec((0..4_u8, 0..8_u8, 0..8_u8, 0..8_u8), 1..8),
        shards in prop::collection::vec((1..128_u8, any::<[u8; 2]>(), 0..6_u64), 1..16),
        (replicas, moves_max, mut luck) in (1..=5_usize, 1..6_usize, any::<u64>()),
    ) {
        let mut model = Model::new(nodes.len() as u64, 0, shards.len() as u32, 1);
        model.rules = Rules::new(replicas, moves_max);
        for (node, (zone, role, liveness, room)) in model.cluster.nodes.iter_mut().zip(&nodes) {
            node.zone = (*zone > 0).then(|| zone.to_string());
            node.role = *NodeRole::ALL.get(usize::from(*role)).unwrap_or(&NodeRole::Active);
            node.liveness = *[Liveness::Dead, Liveness::Down].get(usize::from(*liveness)).unwrap_or(&Liveness::Up);
            node.has_room = *room > 0;
        }
        let set = |bits: u8| (1..=nodes.len() as u64).filter(move |id| bits >> (id - 1) & 1 == 1).map(NodeId);
        for (shard, (voters, [a, b], size)) in model.cluster.shards.iter_mut().zip(shards) {
            let voters = if set(voters).count() == 0 { 1 } else { voters };
            (shard.voters, shard.learners) = (set(voters).collect(), set(a & b & !voters).collect());
            (shard.leader, shard.bytes) = (set(voters).next().unwrap(), size.saturating_sub(3) << 30);
        }
        let plan = model.settle_with(|| {
            luck = luck.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            luck >> 62 > 0
        });
        if plan.is_balanced {
            let node = |id: NodeId| &model.cluster.nodes[id.0 as usize - 1];
            let is_manual = |id| node(id).role == NodeRole::Manual;
            for shard in &model.cluster.shards {
                prop_assert!(shard.voters.len() == replicas || shard.voters.iter().all(is_manual));
                prop_assert!(shard.voters.iter().all(|id| is_manual(id) || is_usable(node(id))));
                prop_assert!(shard.learners.iter().all(is_manual));
            }
        }
    }
}
