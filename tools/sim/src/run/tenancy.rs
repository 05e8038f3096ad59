//! The final checks of the shards that are created during a run.
//!
//! Once the faults have ended, every shard that the catalog lists must be readable. Each undamaged
//! node must then hold exactly the replicas of which it is a member, and no files of any other.

use coracle_base::{NodeId, ShardId};

use super::{Driver, Failure};
use crate::tenants::Tenants;
use crate::workload::Workload;

impl<W: Workload> Driver<W> {
    /// Reports a violation that the clients or the replicas of created shards have found.
    pub(super) fn look_at_tenants(&self) -> Result<(), Failure> {
        let wrong = self.balancing.as_ref().and_then(|it| it.tenants.take_wrong());
        wrong.map_or(Ok(()), |message| Err(self.failure("tenants", message)))
    }

    /// Checks the created shards, and deletes those that are excused or need more than `nodes`
    /// nodes, because they would hold back the balancer. Returns false if the catalog is excused.
    pub(super) fn tenants_must_settle(&mut self, nodes: usize) -> Result<bool, Failure> {
        let Some(tenants) = self.balancing.as_ref().map(|it| it.tenants.clone()) else {
            return Ok(true);
        };
        tenants.is_calm.set(true);
        let deadline = self.world.now() + self.time_limit();
        let is_excused = || tenants.replicas.borrow().is_excused(ShardId::CATALOG);
        let are_done = |_: &Self| tenants.running.get() == 0 || is_excused();
        let shared = tenants.clone();
        let is_unwanted = move |shard| {
            shared.replicas.borrow().is_excused(shard) || shared.factor(shard) > Some(nodes)
        };
        self.advance(deadline, &are_done)?;
        let mut flaw = "the created shards do not answer".to_owned();
        while !is_excused() && self.world.now() < deadline {
            tenants.start_final_check(is_unwanted.clone());
            if !self.advance(deadline, &are_done)? || is_excused() {
                break;
            }
            let soon = self.world.now() + 16 * self.settings.election_timeout();
            self.advance(soon, &|driver| driver.leftover(&tenants).is_none())?;
            let Some(leftover) = self.leftover(&tenants) else {
                self.world.count("balancer.tenants.settled");
                return Ok(true);
            };
            flaw = leftover;
        }
        if is_excused() {
            self.world.count("balancer.tenants.excused");
            return Ok(false);
        }
        let held = format!("{:?}", Vec::from_iter(tenants.replicas.borrow().held()));
        Err(self.failure("tenants", format!("{flaw}: {held}")))
    }

    /// Describes a replica or a file that should not exist, or a replica that is missing.
    fn leftover(&self, tenants: &Tenants) -> Option<String> {
        let (replicas, cluster) = (tenants.replicas.borrow(), self.cluster.borrow());
        let held: Vec<_> = replicas.held().collect();
        for at in self.sound() {
            let node = NodeId(at as u64 + 1);
            for (shard, configuration, holders) in &held {
                let is_wanted = tenants.is_listed(*shard) && configuration.is_member(node);
                if is_wanted && !replicas.is_member(node, *shard) {
                    return Some(format!("node {node} lacks its replica of shard {shard}"));
                } else if !is_wanted && holders.contains(&node) {
                    return Some(format!("node {node} keeps a replica of shard {shard}"));
                }
            }
            let files = cluster.disks(at).iter().flat_map(|disk| disk.durable_files());
            let shard_of =
                |name: &str| u32::from_str_radix(name.strip_prefix("snap-")?.get(..8)?, 16).ok();
            let snapshots = files.filter_map(|(name, ..)| shard_of(&name)).map(ShardId);
            let mut shards = snapshots.chain(tenants.with_files(node)).filter(|it| !it.is_fixed());
            let is_held = |shard| held.iter().any(|it| it.0 == shard && it.2.contains(&node));
            if let Some(shard) = shards.find(|shard| !is_held(*shard)) {
                return Some(format!("node {node} keeps files of shard {shard}"));
            }
        }
        None
    }
}
