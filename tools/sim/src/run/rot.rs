//! Flips a bit in the files of an idle cluster, and checks that the scrub has them replaced.

use coracle_base::{NodeId, ShardId};

use super::{Driver, Failure};
use crate::workload::Workload;

const SHARD: ShardId = ShardId(0);

impl<W: Workload> Driver<W> {
    /// Damages a voter's snapshot, and then its machine's files or its feed.
    pub(super) fn rot_must_be_repaired(&mut self) -> Result<(), Failure> {
        let is_whole = self.settings.shards > 0 && self.sound().len() == self.nodes();
        if !(self.cluster.borrow().scrubs() && is_whole) || self.settings.fills_up {
            return Ok(());
        }
        self.replicas_must_converge()?;
        let members = self.checks.configuration(SHARD);
        let Some(node) = self.rng.choice(Vec::from_iter(members.incoming().iter())) else {
            return Ok(());
        };
        self.rot_snapshot(node)?;
        if let Some(host) = self.host().filter(|_| members.has_quorum(|other| other != node)) {
            self.checks.disk_error(node);
            host.rot((node, SHARD));
            self.must_be_repaired(node, &|_| host.is_repaired((node, SHARD)))?;
        }
        self.replicas_must_converge()
    }

    fn rot_snapshot(&mut self, node: NodeId) -> Result<(), Failure> {
        let disk = self.cluster.borrow().disks(self.cluster.borrow().place(node))[0].clone();
        let newest = || {
            let is_wanted =
                |name: &str| name.starts_with("snap-00000000-") && name.ends_with(".manifest");
            disk.durable_files().into_iter().filter(|(name, ..)| is_wanted(name)).max()
        };
        let Some((_, file, _)) = newest() else { return Ok(()) };
        disk.rot(file, 0, self.rng.u32(..256));
        self.world.count("scrub.snapshot_rot");
        self.checks.damaged(node);
        self.must_be_repaired(node, &|driver| {
            newest().is_some_and(|(_, new, _)| new != file)
                || !driver.checks.configuration(SHARD).is_member(node)
        })
    }

    fn must_be_repaired(
        &mut self,
        node: NodeId,
        is_done: &dyn Fn(&Self) -> bool,
    ) -> Result<(), Failure> {
        if self.advance(self.world.now() + self.time_limit(), is_done)? {
            return Ok(());
        }
        let message = format!(
            "node {node} keeps a damaged file of shard {SHARD}: {}",
            self.checks.describe()
        );
        Err(self.failure("scrub", message))
    }
}
