//! [`Loads`]: how much each node and core holds.
//!
//! A node's *load* is the sum of the weights of the shards in which it votes. Most shards weigh
//! [`UNIT`], so that loads compare like counts, and do not change with the shards' sizes. A shard
//! that is much larger than the average weighs more.

use coracle_base::{CoreId, NodeId};

use crate::placement::{Cluster, Node, Reason, Shard};

/// The weight of an ordinary shard.
const UNIT: u64 = 1000;

/// The size up to which a shard is ordinary, however small the others are.
const ORDINARY_BYTES_MIN: u64 = 16 << 20;

#[derive(Default)]
struct Load {
    /// The position of the first node in the same zone.
    zone: usize,
    weight: u64,
    replicas: usize,
    leaders: usize,
    core_replicas: Vec<usize>,
    core_leaders: Vec<usize>,
    /// The positions of the shards in which the node votes now, in the order of [`Loads::order`].
    held: Vec<usize>,
}

pub(super) struct Loads<'a> {
    cluster: &'a Cluster,
    /// The load of each node of the cluster.
    all: Vec<Load>,
    order: Vec<usize>,
    /// The largest size of an ordinary shard, which is at least 1.
    ordinary_bytes: u64,
}

impl<'a> Loads<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        let Cluster { nodes, shards, .. } = cluster;
        let empty = |(at, node): (usize, &Node)| {
            let is_near = |other: &Node| node.zone.is_some() && other.zone == node.zone;
            let cores = vec![0; usize::from(node.cores.max(1))];
            let zone = nodes.iter().position(is_near).unwrap_or(at);
            Load { zone, core_replicas: cores.clone(), core_leaders: cores, ..Load::default() }
        };
        let bytes: u128 = shards.iter().map(|shard| u128::from(shard.bytes)).sum();
        let mean = (bytes / shards.len().max(1) as u128) as u64;
        let mut order: Vec<usize> = (0..shards.len()).collect();
        order.sort_unstable_by_key(|at| shards[*at].id.0.wrapping_mul(0x9e37_79b9));
        let mut loads = Self {
            cluster,
            all: nodes.iter().enumerate().map(empty).collect(),
            order: Vec::new(),
            ordinary_bytes: mean.saturating_add(mean / 4).max(ORDINARY_BYTES_MIN),
        };
        for &at in &order {
            let shard = &shards[at];
            for voter in shard.voters.iter() {
                loads.replace(shard, None, Some(voter));
                loads.change(voter, shard, |load, _| load.held.push(at));
            }
            loads.lead(shard, shard.leader);
        }
        Self { order, ..loads }
    }

    fn position(&self, id: NodeId) -> Option<usize> {
        self.cluster.nodes.binary_search_by_key(&id, |node| node.id).ok()
    }

    fn of(&self, id: NodeId) -> Option<&Load> {
        self.position(id).map(|at| &self.all[at])
    }

    /// Returns the core that hosts `shard` on the node with this load.
    fn core(&self, load: &Load, shard: &Shard) -> usize {
        let (shards, cores) = (self.cluster.shard_count, load.core_replicas.len() as u16);
        let exists = shard.id.0 < shards || !shard.id.is_fixed();
        if exists { CoreId::hosting(shard.id, shards, cores).0.into() } else { 0 }
    }

    fn change(&mut self, id: NodeId, shard: &Shard, change: impl FnOnce(&mut Load, usize)) {
        if let Some(at) = self.position(id) {
            let core = self.core(&self.all[at], shard);
            change(&mut self.all[at], core);
        }
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&'a Node> {
        self.position(id).map(|at| &self.cluster.nodes[at])
    }

    /// Returns the positions of all shards, in an order that mixes those of different cores.
    pub(super) fn order(&self) -> &[usize] {
        &self.order
    }

    pub(super) fn held_by(&self, id: NodeId) -> &[usize] {
        self.of(id).map_or(&[], |load| &load.held)
    }

    pub(super) fn share_zone(&self, a: NodeId, b: NodeId) -> bool {
        self.of(a).zip(self.of(b)).is_some_and(|(a, b)| a.zone == b.zone)
    }

    pub(super) fn load(&self, id: NodeId) -> u64 {
        self.of(id).map_or(0, |load| load.weight)
    }

    pub(super) fn replicas(&self, id: NodeId) -> usize {
        self.of(id).map_or(0, |load| load.replicas)
    }

    pub(super) fn leaders(&self, id: NodeId) -> usize {
        self.of(id).map_or(0, |load| load.leaders)
    }

    pub(super) fn core_replicas(&self, id: NodeId, shard: &Shard) -> usize {
        self.of(id).map_or(0, |load| load.core_replicas[self.core(load, shard)])
    }

    pub(super) fn core_leaders(&self, id: NodeId, shard: &Shard) -> usize {
        self.of(id).map_or(0, |load| load.core_leaders[self.core(load, shard)])
    }

    /// Returns a shard's weight. Each ordinary size beyond the first adds two units.
    pub(super) fn weight(&self, shard: &Shard) -> u64 {
        let excess = u128::from(shard.bytes.saturating_sub(self.ordinary_bytes));
        if excess == 0 {
            UNIT
        } else {
            UNIT + (excess * u128::from(2 * UNIT) / u128::from(self.ordinary_bytes)) as u64
        }
    }

    /// Returns how much weight may usefully move from `old` to `new`, if an ordinary shard may.
    ///
    /// The margin grows with the part of the loads that depends on sizes, so that sizes can drift
    /// without moving replicas back and forth.
    pub(super) fn gap(&self, old: NodeId, new: NodeId) -> Option<u64> {
        let (old, new) = (self.of(old)?, self.of(new)?);
        let by_size = |load: &Load| load.weight - UNIT * load.replicas as u64;
        let margin = UNIT / 2 + (by_size(old) + by_size(new)) / 10;
        old.weight.checked_sub(new.weight + margin).filter(|gap| *gap >= UNIT)
    }

    /// Returns true if moving a replica of `shard` evens out the two nodes enough to copy it.
    pub(super) fn is_useful(&self, shard: &Shard, old: NodeId, new: NodeId) -> bool {
        self.gap(old, new).is_some_and(|gap| gap >= self.weight(shard))
    }

    /// Returns true if moving a replica of `shard` leaves the two nodes no further apart.
    pub(super) fn is_harmless(&self, shard: &Shard, old: NodeId, new: NodeId) -> bool {
        self.load(old) >= self.load(new) + self.weight(shard)
    }

    /// Returns why a replica moves to even out these nodes.
    pub(super) fn reason(&self, old: NodeId, new: NodeId) -> Reason {
        if self.replicas(old) > self.replicas(new) {
            Reason::Replicas(old)
        } else {
            Reason::Bytes(old)
        }
    }

    /// Takes a shard's vote from `old`, which must have one, and gives one to `new`.
    pub(super) fn replace(&mut self, shard: &Shard, old: Option<NodeId>, new: Option<NodeId>) {
        let weight = self.weight(shard);
        if let Some(old) = old {
            self.change(old, shard, |load, core| {
                load.weight -= weight;
                load.replicas -= 1;
                load.core_replicas[core] -= 1;
            });
        }
        if let Some(new) = new {
            self.change(new, shard, |load, core| {
                load.weight += weight;
                load.replicas += 1;
                load.core_replicas[core] += 1;
            });
        }
    }

    /// Moves the leadership of a shard, at most once.
    pub(super) fn transfer(&mut self, shard: &Shard, to: NodeId) {
        self.change(shard.leader, shard, |load, core| {
            load.leaders -= 1;
            load.core_leaders[core] -= 1;
        });
        self.lead(shard, to);
    }

    fn lead(&mut self, shard: &Shard, id: NodeId) {
        self.change(id, shard, |load, core| {
            load.leaders += 1;
            load.core_leaders[core] += 1;
        });
    }
}
