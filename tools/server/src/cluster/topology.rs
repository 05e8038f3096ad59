//! Cluster nodes, slot ranges and slot routing, derived from the core's cluster view.

use std::collections::{BTreeMap, BTreeSet};

use coracle::service::{ClusterView, MemberView, SLOTS, shard_of_slot};
use coracle::{CoreId, NodeId, ShardId};

/// The location at which a slot is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// This core leads the slot's shard.
    Here(ShardId),
    /// Another core leads the slot's shard.
    Moved {
        /// The slot's shard.
        shard: ShardId,
        /// Client host of the leading core.
        host: String,
        /// Client port of the leading core.
        port: u16,
    },
    /// The leader or its address is unknown.
    Down(ShardId),
}

/// Returns where `slot` is served according to this core's view.
#[must_use]
pub fn route(view: &ClusterView, slot: u16) -> Route {
    let shard = shard_of_slot(slot, view.shards);
    let Some(leader) = view.leader(shard) else { return Route::Down(shard) };
    if leader == view.node && view.is_local(shard) {
        return Route::Here(shard);
    }
    moved(view, shard, leader)
}

/// Returns the redirection to the core of `leader` that hosts `shard`.
#[must_use]
pub(crate) fn moved(view: &ClusterView, shard: ShardId, leader: NodeId) -> Route {
    match (view.member(leader), view.core_of(leader, shard)) {
        (Some(member), Some(core)) if member.client_port != 0 => Route::Moved {
            shard,
            host: shown_host(member),
            port: port_of_core(member.client_port, core),
        },
        _ => Route::Down(shard),
    }
}

/// Returns a member's host as clients expect it: IPv6 addresses have no brackets, even before
/// `:PORT`.
fn shown_host(member: &MemberView) -> String {
    member.client_host.trim_matches(['[', ']']).to_owned()
}

fn port_of_core(base: u16, core: CoreId) -> u16 {
    base.saturating_add(core.0)
}

/// Returns the 40 hexadecimal digits that identify a core to clients. The result is the same on
/// every node and at any time.
#[must_use]
pub fn node_id(cluster_id: &str, node: NodeId, core: CoreId) -> String {
    // FNV-1a over the cluster name, then SplitMix64. Well distributed, but not cryptographic.
    let name = cluster_id.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    let seed = mix(mix(name) ^ node.0).wrapping_add(u64::from(core.0));
    let [first, second, third] = [1, 2, 3].map(|step| mix(seed.wrapping_add(step << 32)));
    format!("{first:016x}{second:016x}{:08x}", third as u32)
}

fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// A core as a node of the Redis Cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNode {
    /// Node ID of 40 hexadecimal digits.
    pub id: String,
    /// The process that the core belongs to.
    pub node: NodeId,
    /// The core.
    pub core: CoreId,
    /// Client address.
    pub host: String,
    /// Client port.
    pub port: u16,
    /// Peer port, shown as the cluster bus port.
    pub bus_port: u16,
    /// Whether the core's process is reachable.
    pub up: bool,
    /// Inclusive slot ranges that the core serves as master, sorted, with adjacent ranges merged.
    pub ranges: Vec<(u16, u16)>,
    /// Cores that replicate this core's ranges and lead no shard, as indexes into
    /// [`Topology::nodes`].
    pub replicas: Vec<usize>,
    /// For a core that leads no shard, the master that it replicates, if any.
    pub replicates: Option<usize>,
}

impl ClusterNode {
    /// Returns whether the core is shown as a master, that is, not as another core's replica.
    #[must_use]
    pub fn is_master(&self) -> bool {
        self.replicates.is_none()
    }
}

/// A contiguous range of slots with its master and replicas, given as indexes into
/// [`Topology::nodes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// First slot.
    pub first: u16,
    /// Last slot, inclusive.
    pub last: u16,
    /// The core that leads the range.
    pub master: usize,
    /// Cores that replicate the range and lead no shard.
    pub replicas: Vec<usize>,
}

/// All cores and slot ranges.
#[derive(Clone, Debug)]
pub struct Topology {
    /// All cores, sorted by node and core. Nodes with an unknown core count or without a client
    /// address are omitted.
    pub nodes: Vec<ClusterNode>,
    /// The slot ranges that have a leader, in order.
    pub ranges: Vec<SlotRange>,
    /// Index of this core in `nodes`.
    pub myself: Option<usize>,
    /// Number of slots that have a leader.
    pub slots_served: u16,
    /// The largest term of any shard, used as the cluster epoch.
    pub epoch: u64,
}

impl Topology {
    /// Builds the topology from a core's cluster view.
    #[must_use]
    pub fn of(view: &ClusterView) -> Self {
        let mut nodes = Vec::new();
        let mut places = BTreeMap::new();
        for member in view.members.iter().filter(|member| member.client_port != 0) {
            for core in (0..member.cores.unwrap_or(0)).map(CoreId) {
                places.insert((member.id, core), nodes.len());
                nodes.push(ClusterNode {
                    id: node_id(&view.cluster_id, member.id, core),
                    node: member.id,
                    core,
                    host: shown_host(member),
                    port: port_of_core(member.client_port, core),
                    bus_port: port_of_core(member.peer_port, core),
                    up: member.up,
                    ranges: Vec::new(),
                    replicas: Vec::new(),
                    replicates: None,
                });
            }
        }
        let mut topology = Self {
            myself: places.get(&(view.node, view.core)).copied(),
            ranges: slot_ranges(view, &places),
            epoch: view.leaders.iter().map(|(term, _)| term.0).max().unwrap_or(0),
            slots_served: 0,
            nodes,
        };
        topology.assign();
        topology
    }

    /// Assigns ranges, masters and replicas to the nodes.
    ///
    /// Unlike a Redis node, nearly every core leads some shards and follows others. Clients such as
    /// redis-py treat a node that is listed as a replica of any range as a replica of all ranges,
    /// and so lose a master. Therefore only cores that lead no shard are shown as replicas.
    fn assign(&mut self) {
        let leads: BTreeSet<usize> = self.ranges.iter().map(|range| range.master).collect();
        for range in &mut self.ranges {
            range.replicas.retain(|replica| !leads.contains(replica));
        }
        let mut replicas = vec![BTreeSet::new(); self.nodes.len()];
        for range in &self.ranges {
            self.slots_served += range.last - range.first + 1;
            let ranges = &mut self.nodes[range.master].ranges;
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == range.first => *last = range.last,
                _ => ranges.push((range.first, range.last)),
            }
            replicas[range.master].extend(range.replicas.iter().copied());
        }
        for (master, replicas) in replicas.into_iter().enumerate() {
            for &replica in &replicas {
                self.nodes[replica].replicates.get_or_insert(master);
            }
            self.nodes[master].replicas = replicas.into_iter().collect();
        }
    }
}

fn slot_ranges(view: &ClusterView, places: &BTreeMap<(NodeId, CoreId), usize>) -> Vec<SlotRange> {
    let mut ranges: Vec<SlotRange> = Vec::new();
    for shard in (0..view.shards).map(ShardId) {
        let place = |node| places.get(&(node, view.core_of(node, shard)?)).copied();
        let slots = slots_of_shard(shard, view.shards);
        let Some(leader) = view.leader(shard) else { continue };
        let Some(master) = place(leader).filter(|_| !slots.is_empty()) else { continue };
        let others = view
            .members
            .iter()
            .filter(|member| member.id != leader && member.up && view.may_hold(member.id, shard));
        let replicas: Vec<usize> = others.filter_map(|member| place(member.id)).collect();
        match ranges.last_mut() {
            Some(before)
                if before.last + 1 == slots.start
                    && before.master == master
                    && before.replicas == replicas =>
            {
                before.last = slots.end - 1;
            }
            _ => {
                ranges.push(SlotRange { first: slots.start, last: slots.end - 1, master, replicas })
            }
        }
    }
    ranges
}

/// Returns the slots of a shard. Some ranges are empty if there are more shards than slots.
#[must_use]
pub fn slots_of_shard(shard: ShardId, shards: u32) -> std::ops::Range<u16> {
    let first = |shard: u64| (shard * u64::from(SLOTS)).div_ceil(u64::from(shards)) as u16;
    first(u64::from(shard.0))..first(u64::from(shard.0) + 1)
}
