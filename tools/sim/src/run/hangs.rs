//! Makes the durable machines of a leader hang, and checks that another replica takes over.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::{NodeId, ShardId};
use coracle_engine::core::Consistency;

use super::{Driver, Failure};
use crate::workload::Workload;

const SHARD: ShardId = ShardId(0);

/// One in this many runs with durable machines ends with a hang.
const ONE_IN: u8 = 4;

impl<W: Workload> Driver<W> {
    /// Checks that a leader whose machine hangs is replaced, if all other voters are healthy. The
    /// machine does not recover, so this must be the last phase.
    pub(super) fn hung_leader_must_hand_over(&mut self) -> Result<(), Failure> {
        if self.host().is_none()
            || self.sound().len() < self.nodes()
            || self.world.rng_for("hung machine").u8(..ONE_IN) > 0
        {
            return Ok(());
        }
        self.replicas_must_converge()?;
        let has_successor = self.checks.configuration(SHARD).incoming().len() > 1;
        let Some(at) = self.first_leader().filter(|_| has_successor) else { return Ok(()) };
        let Some(handle) = self.cluster.borrow().handle_of(at, SHARD) else { return Ok(()) };
        self.hang_machines(at, self.time_limit());
        // An idle machine has no job that could hang, and neither has a query on the core.
        self.host().inspect(|host| host.model().lock().may_block = true);
        let _query = handle.query(SHARD, Bytes::new(), Consistency::Linearizable);
        let deadline = self.world.now() + self.time_limit();
        if self.advance(deadline, &|driver| driver.first_leader().is_some_and(|it| it != at))? {
            return Ok(());
        }
        let message = format!(
            "node {} kept shard {SHARD} although its machine hung: {}",
            at + 1,
            self.checks.describe()
        );
        Err(self.failure("hang", message))
    }

    pub(crate) fn hang_machines(&self, at: usize, duration: Duration) {
        self.host().inspect(|host| host.hang(NodeId(at as u64 + 1), duration));
    }

    /// Returns the node that leads the first shard.
    fn first_leader(&self) -> Option<usize> {
        self.cluster.borrow().leader_of(SHARD)
    }
}
