//! Checks that every core of a healthy cluster knows the leader and the members of every shard,
//! including the shards that its node is not a member of.

use coracle_base::{NodeId, ShardId};

use super::{Driver, Failure, Workload};

impl<W: Workload> Driver<W> {
    /// Checks the cluster views. Called once all nodes are back and have converged.
    pub(super) fn leaders_must_be_known(&mut self) -> Result<(), Failure> {
        let deadline = self.world.now() + self.time_limit();
        let is_known = |driver: &Self| driver.outdated_view().is_none();
        if is_known(self) || self.advance(deadline, &is_known)? {
            return Ok(());
        }
        let view = self.outdated_view().unwrap_or_default();
        let message = format!("after {:?}, {view}; {}", self.time_limit(), self.checks.describe());
        Err(self.failure("routing", message))
    }

    /// Describes a core whose view of a shard is wrong, if there is one.
    fn outdated_view(&self) -> Option<String> {
        let cluster = self.cluster.borrow();
        let shards = || (0..self.settings.shards).map(ShardId);
        for shard in shards() {
            let Some(leader) = self.checks.last_leader(shard) else {
                return Some(format!("shard {shard} has never had a leader"));
            };
            let members = self.checks.configuration(shard).members();
            for (at, hosted) in
                self.sound().into_iter().flat_map(|at| shards().map(move |it| (at, it)))
            {
                let node = NodeId(at as u64 + 1);
                let Some(core) = cluster.handle_of(at, hosted) else {
                    return Some(format!("node {node} has not started"));
                };
                let view = core.view();
                let known = (view.leader(shard), view.replicas.get(shard));
                if known != (Some(leader), Some(&members)) {
                    return Some(format!(
                        "node {leader} leads shard {shard} with {members:?}, but core {} of node \
                         {node} has {known:?}",
                        view.core
                    ));
                }
            }
        }
        None
    }
}
