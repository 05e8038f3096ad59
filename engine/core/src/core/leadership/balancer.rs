//! Automatic balancing of leaders across nodes and cores.
//!
//! Disabled unless [`CoreConfig::spread_leaders`](crate::core::CoreConfig::spread_leaders) is set,
//! because it overrides manual placement and each transfer briefly pauses a shard.
//!
//! # Rules
//! Each core decides periodically from its own view of the cluster, without coordination.
//!
//! - Shards with the **same members** form a group. A node's cores share leader updates, so every
//!   member sees the leader of each shard in its groups and computes the same counts.
//! - Within a group, leaderships are counted per **core of each node**. The core that hosts a shard
//!   on a node is fixed, so the leading node determines the leading core.
//! - A core transfers a shard to the least loaded core, if that core leads at least [`SLACK`] fewer
//!   shards of the group. The target must be connected, not suspected, and eligible
//!   ([`Raft::peers_to_lead`](coracle_raft::Raft::peers_to_lead)): a voter with all committed
//!   entries and the same priority that does not decline leadership.
//! - A node that keeps failing is not eligible until it has stayed up for a while (`outages.rs`).
//! - Each round starts at most [`SPREAD_TRANSFERS_MAX`] transfers, and moves at most half the
//!   difference between the two cores, divided by the number of overloaded cores. A round runs
//!   every [`SPREAD_PAUSE_TIMEOUTS`] election timeouts, or less often with many shards, so the
//!   previous transfers have ended.
//! - After a failed transfer, the core waits for [`SPREAD_RETRY_TIMEOUTS`] election timeouts.
//! - These rules do not apply to a core that is draining, stalled or failed.
//!
//! # Termination
//! Let L be the number of a group's shards that a core leads. A transfer from a core with L = a to
//! one with L = b <= a - 2 reduces the sum of the squares of L by 2 (a - b - 1) >= 2, and the
//! balancer never increases that sum. So balancing ends with cores differing by at most one, as far
//! as the voter sets allow. Cores that decide simultaneously may overshoot. Then either the
//! overloaded core is the only one that transfers, or the loads converge, because rounds start at
//! random times. A difference of one causes no transfer, so leaders do not oscillate.
//!
//! | situation | result |
//! |---|---|
//! | a node dies | the others elect leaders and balance among themselves; a disconnected node is never a target |
//! | the node returns | it leads nothing; the others each transfer a few shards per round |
//! | the node fails again soon | it gets no shards until it has stayed up for a time that doubles with each failure |
//! | a node lags, is recovering, or has a stalled disk | it gets no shards until it has caught up, counts as a voter and accepts leadership |
//! | a shard is quiescent | its transfer wakes it once |
//! | a shard is being reconfigured or transferred | it is skipped |
//! | a follower is getting the state of a durable shard | it is skipped, because another leader would start over |
//! | nodes have different priorities | the highest-priority nodes share the shards; `raft/priority.rs` moves leadership to them |
//! | all shards have different members | nothing moves, because a group of one shard is already balanced |

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{ShardId, Term};
use coracle_raft::Role;
use coracle_raft::membership::NodeSet;
use coracle_wal::sometimes;

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::intake::status::CoreCounters;
use crate::limits::{
    SPREAD_PAUSE_TIMEOUTS, SPREAD_RETRY_TIMEOUTS, SPREAD_SHARD_PAUSE, SPREAD_TRANSFERS_MAX,
};
use crate::replica::Replica;
use crate::transport::connection::PeerCore;
use crate::transport::view::ClusterView;

/// The minimum difference in leaderships between two cores that triggers a transfer.
const SLACK: usize = 2;

/// State that a core keeps between balancing rounds.
#[derive(Debug, Default)]
pub(crate) struct LeaderBalancer {
    /// The time of the next round.
    due: Option<Duration>,
    /// Slots of the shards transferred in the last round, with the terms in which they were led
    /// here.
    tried: Vec<(usize, Term)>,
}

/// The number of a group's shards that each core leads.
type Loads = BTreeMap<PeerCore, usize>;

/// Counts the leaderships per core, for each set of shard members that includes this node.
fn count(view: &ClusterView) -> BTreeMap<NodeSet, Loads> {
    let mut groups: BTreeMap<&NodeSet, Loads> = BTreeMap::new();
    for shard in (0..view.shards).map(ShardId) {
        let Some(members) = view.replicas.get(shard).filter(|all| all.contains(view.node)) else {
            continue;
        };
        let Some(node) = view.leader(shard) else { continue };
        let Some(core) = view.core_of(node, shard) else { continue };
        *groups.entry(members).or_default().entry(PeerCore { node, core }).or_default() += 1;
    }
    groups.into_iter().map(|(members, loads)| (members.clone(), loads)).collect()
}

/// Chooses the shards that `own` transfers now, and their targets, and updates `loads`. `led` lists
/// each shard that `own` leads with its eligible targets.
fn plan<T>(
    own: PeerCore,
    loads: &mut Loads,
    led: impl IntoIterator<Item = (T, Vec<PeerCore>)>,
) -> Vec<(T, PeerCore)> {
    let load = |loads: &Loads, core: &PeerCore| loads.get(core).copied().unwrap_or(0);
    let (mut moves, mut most) = (Vec::new(), SPREAD_TRANSFERS_MAX);
    for (shard, targets) in led {
        if moves.len() >= most {
            break;
        }
        let Some(to) = targets.into_iter().min_by_key(|core| (load(loads, core), *core)) else {
            continue;
        };
        let (ours, theirs) = (load(loads, &own), load(loads, &to));
        if ours < theirs + SLACK {
            continue;
        }
        if moves.is_empty() {
            let givers = loads.values().filter(|load| **load >= theirs + SLACK).count();
            most = most.min(((ours - theirs) / (2 * givers.max(1))).max(1));
        }
        *loads.entry(own).or_default() -= 1;
        *loads.entry(to).or_default() += 1;
        moves.push((shard, to));
    }
    moves
}

impl LeaderBalancer {
    /// Returns true if a round is due now, and schedules the next one. Called on each tick.
    pub(crate) fn begin_round(
        &mut self,
        env: &impl Env,
        now: Duration,
        config: &CoreConfig,
        replicas: &[Replica],
    ) -> bool {
        let pause = config.election_timeout * SPREAD_PAUSE_TIMEOUTS;
        let pause = pause.max(SPREAD_SHARD_PAUSE * config.shards.max(replicas.len() as u32));
        let Some(due) = self.due else {
            let part = env.random() % 1024;
            self.due = Some(now + pause + pause * part as u32 / 1024);
            return false;
        };
        if now < due {
            return false;
        }
        let tried = std::mem::take(&mut self.tried);
        let still_led = |(slot, term): &(usize, Term)| {
            let raft = &replicas[*slot].raft;
            raft.role() == Role::Leader && raft.term() == *term
        };
        if tried.iter().any(still_led) {
            sometimes!(spread_failed);
            let wait = config.election_timeout * SPREAD_RETRY_TIMEOUTS;
            self.due = Some(now + wait.max(pause));
            return false;
        }
        self.due = Some(now + pause);
        true
    }

    /// Transfers a few leaderships if this core leads more than its share.
    pub(crate) fn run_round<E: Env>(
        &mut self,
        peers: &Peers<E>,
        replicas: &mut ReplicaSet<E>,
        counters: &mut CoreCounters,
    ) {
        let view = peers.cluster.view.borrow();
        let own = PeerCore { node: view.node, core: view.core };
        let mut moves = Vec::new();
        for (members, mut loads) in count(&view) {
            if !loads.contains_key(&own) || moves.len() >= SPREAD_TRANSFERS_MAX {
                continue;
            }
            let shards = replicas.iter().enumerate().filter(|(_, shard)| {
                let of_group = view.replicas.get(shard.id).is_some_and(|own| *own == members);
                let exports = shard.durable.is_some() && shard.raft.is_sending_state();
                of_group && shard.halted().is_none() && !exports && !shard.raft.keeps_lead()
            });
            let led = shards.map(|(slot, shard)| {
                let cores = shard.raft.peers_to_lead().filter_map(|node| {
                    let peer = PeerCore { node, core: view.core_of(node, shard.id)? };
                    peers.is_responsive(peer).then_some(peer)
                });
                (slot, cores.collect())
            });
            moves.extend(plan(own, &mut loads, led));
        }
        moves.truncate(SPREAD_TRANSFERS_MAX);
        drop(view);
        for (slot, to) in moves {
            let shard = &replicas[slot];
            tracing::debug!(shard = %shard.id, %to, "transferring leadership: this core leads more \
                than its share");
            self.tried.push((slot, shard.raft.term()));
            counters.leaders_spread += 1;
            replicas.touch(slot);
            replicas[slot].transfer(Some(to.node), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::{CoreId, NodeId};

    use super::*;

    /// A model of one group: the core count of each node and the leader of each shard.
    struct World {
        cores: Vec<u16>,
        up: Vec<bool>,
        leaders: Vec<usize>,
    }

    impl World {
        fn core(&self, node: usize, shard: usize) -> PeerCore {
            let (shard, shards) = (ShardId(shard as u32), self.leaders.len() as u32);
            let core = CoreId::hosting(shard, shards, self.cores[node]);
            PeerCore { node: NodeId(node as u64 + 1), core }
        }

        fn all(&self) -> Vec<PeerCore> {
            let nodes = (0..self.cores.len()).filter(|node| self.up[*node]);
            let each = nodes.flat_map(|node| {
                let id = NodeId(node as u64 + 1);
                (0..self.cores[node]).map(move |core| PeerCore { node: id, core: CoreId(core) })
            });
            each.collect()
        }

        fn loads(&self) -> Loads {
            let mut loads = Loads::new();
            for (shard, node) in self.leaders.iter().enumerate() {
                *loads.entry(self.core(*node, shard)).or_default() += 1;
            }
            loads
        }

        fn plan_of(&self, own: PeerCore) -> Vec<(usize, PeerCore)> {
            let led = (0..self.leaders.len())
                .filter(|shard| self.core(self.leaders[*shard], *shard) == own)
                .map(|shard| {
                    let nodes = (0..self.cores.len()).filter(|node| self.up[*node]);
                    let targets = nodes.map(|node| self.core(node, shard));
                    (shard, targets.filter(|target| target.node != own.node).collect())
                });
            plan(own, &mut self.loads(), led)
        }

        /// Runs one round on all cores simultaneously. Returns the number of transfers.
        fn round(&mut self) -> usize {
            let moves: Vec<_> = self.all().into_iter().flat_map(|own| self.plan_of(own)).collect();
            for (shard, to) in &moves {
                self.leaders[*shard] = to.node.0 as usize - 1;
            }
            moves.len()
        }

        /// Runs rounds until no shard moves. Returns the total number of transfers.
        fn settle(&mut self, rounds_max: usize) -> usize {
            let mut moved = 0;
            for _ in 0..rounds_max {
                match self.round() {
                    0 => return moved,
                    more => moved += more,
                }
            }
            panic!("no end after {rounds_max} rounds: {:?}", self.loads());
        }

        /// Returns the largest load difference between two cores that a shard could move between.
        fn spread(&self) -> usize {
            let loads = self.loads();
            let load = |core: PeerCore| loads.get(&core).copied().unwrap_or(0);
            let nodes: Vec<usize> = (0..self.cores.len()).filter(|node| self.up[*node]).collect();
            let of_shard = |shard: usize| {
                let own = load(self.core(self.leaders[shard], shard));
                let least = nodes.iter().map(|node| load(self.core(*node, shard))).min();
                own - own.min(least.unwrap_or(own))
            };
            (0..self.leaders.len()).map(of_shard).max().unwrap_or(0)
        }
    }

    #[test]
    fn leaders_spread_and_then_stay_wherever_they_are_at_first() {
        let mut seed = 1u64;
        let mut random = move |below: usize| {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) as usize % below
        };
        for round in 0..300 {
            let nodes = 2 + random(6);
            let even = 1 + random(3) as u16;
            let uneven = round % 3 == 0;
            let cores =
                (0..nodes).map(|_| if uneven { 1 + random(3) as u16 } else { even }).collect();
            let shards = 1 + random(120);
            let crowd = 1 + random(nodes);
            let leaders = (0..shards).map(|_| random(crowd)).collect();
            let mut world = World { cores, up: vec![true; nodes], leaders };
            world.settle(40 + shards);
            assert!(world.spread() <= 1, "{:?}", world.loads());
        }
    }

    #[test]
    fn a_node_that_comes_back_gets_its_share_in_time_and_no_more() {
        let (nodes, shards) = (3, 3000);
        let leaders = (0..shards).map(|shard| shard % 2).collect();
        let mut world = World { cores: vec![2; nodes], up: vec![true; nodes], leaders };
        let moved = world.settle(4 * shards / SPREAD_TRANSFERS_MAX);
        assert!(world.spread() <= 1, "{:?}", world.loads());
        assert!(moved <= shards / 3 + nodes, "{moved} of {shards}");
    }

    #[test]
    fn the_others_share_what_a_dead_node_led() {
        let leaders = (0..31).map(|shard| 1 + shard % 4).collect();
        let mut world =
            World { cores: vec![1; 5], up: vec![false, true, true, true, true], leaders };
        world.leaders[..12].fill(1);
        world.settle(100);
        assert!(world.spread() <= 1, "{:?}", world.loads());
        assert_eq!(world.loads().keys().filter(|core| core.node == NodeId(1)).count(), 0);
    }

    #[test]
    fn a_few_go_at_a_time() {
        let mut world = World { cores: vec![1; 3], up: vec![true; 3], leaders: vec![0; 90] };
        assert_eq!(world.round(), SPREAD_TRANSFERS_MAX);
        let mut world = World { cores: vec![1; 2], up: vec![true; 2], leaders: vec![0; 7] };
        assert_eq!(world.round(), 3, "half way");
    }
}
