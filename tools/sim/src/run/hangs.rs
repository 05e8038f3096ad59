//! Makes the durable machines of a leader hang, and checks that another replica takes over.

use std::time::Duration;

use bytes::Bytes;
use coracle_engine::core::Consistency;
use coracle_engine::{NodeId, ShardId};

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
        // An idle machine has no job that could hang.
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

    fn hang_machines(&self, at: usize, duration: Duration) {
        self.host().inspect(|host| host.hang(NodeId(at as u64 + 1), duration));
    }

    /// Returns the node that leads the first shard.
    fn first_leader(&self) -> Option<usize> {
        self.cluster.borrow().leader_of(SHARD)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::rc::Rc;

    use coracle_engine::core::{Committed, Pending};
    use coracle_engine::{ProposeError, QueryError};
    use futures_util::FutureExt;

    use super::*;
    use crate::batches::Batches;
    use crate::durable_model::Host;
    use crate::plan::Plan;
    use crate::settings::{Settings, TierSettings};
    use crate::world::World;

    /// One durable shard without clients or random faults. Node 0 has the highest priority, and
    /// times are in election timeouts.
    struct Scenario(Driver<Batches>);

    impl Scenario {
        fn start(nodes: u32) -> Self {
            let settings = Settings {
                nodes,
                joiners: 0,
                cores: vec![1; nodes as usize],
                shards: 1,
                election_timeout_ms: 1000,
                heartbeat_interval_ms: 333,
                priorities: vec![1],
                sleepless: false,
                tight_limits: false,
                frame_faults: false,
                net_weather: false,
                disk_weather: false,
                tiers: TierSettings::default(),
                ..crate::durable::draw(1).settings
            };
            let plan = Plan { seed: 1, settings, faults: Vec::new() };
            let driver = Driver::new(&World::new(plan.seed), &plan, &Batches::make);
            let host = Host::new(&driver.world, &plan.settings, &driver.programs);
            host.calm();
            host.model().lock().logs = None;
            driver.cluster.borrow_mut().host = Some(Rc::new(host));
            (0..driver.nodes()).for_each(|at| driver.restart(at));
            let mut scenario = Self(driver);
            assert_eq!(scenario.leader_after(15), 0);
            scenario
        }

        fn hang(&self, at: usize, timeouts: u32) {
            self.0.hang_machines(at, self.0.settings.election_timeout() * timeouts);
        }

        fn leader_after(&mut self, timeouts: u32) -> usize {
            let end = self.0.world.now() + self.0.settings.election_timeout() * timeouts;
            self.0.advance(end, &|_| false).unwrap();
            self.0.first_leader().unwrap()
        }

        fn write(&self, at: usize, id: u64) -> Pending<Committed, ProposeError> {
            let handle = self.0.cluster.borrow().handle_of(at, SHARD).unwrap();
            handle.propose(SHARD, Bytes::copy_from_slice(&id.to_be_bytes()))
        }

        fn read(&self, at: usize, consistency: Consistency) -> Pending<Bytes, QueryError> {
            let handle = self.0.cluster.borrow().handle_of(at, SHARD).unwrap();
            handle.query(SHARD, Bytes::new(), consistency)
        }
    }

    impl Drop for Scenario {
        fn drop(&mut self) {
            self.0.world.end();
        }
    }

    #[test]
    fn a_leader_whose_machine_hangs_hands_over_until_the_job_ends() {
        let mut shard = Scenario::start(3);
        shard.hang(0, 30);
        let write = shard.write(0, 1);
        assert_eq!(shard.leader_after(3), 0, "the job is only slow so far");
        let reads = [Consistency::Linearizable, Consistency::Stale].map(|it| shard.read(0, it));

        let successor = shard.leader_after(9);
        assert_ne!(successor, 0);
        assert!(matches!(write.now_or_never(), Some(Err(ProposeError::OutcomeUnknown { .. }))));
        for read in reads {
            assert!(matches!(read.now_or_never(), Some(Err(QueryError::NotLeader { .. }))));
        }

        let first = shard.write(successor, 2);
        assert_eq!(shard.leader_after(14), successor);
        let second = shard.write(successor, 3);
        assert_eq!(shard.leader_after(1), successor);
        let terms = [first, second].map(|write| write.now_or_never().unwrap().unwrap().term);
        assert_eq!(terms[0], terms[1], "leadership has not moved in between");
        assert_eq!(shard.leader_after(15), 0, "its priority counts again");
    }

    #[test]
    fn a_command_that_is_slow_on_all_voters_is_answered_by_the_same_leader() {
        for nodes in [1, 3] {
            let mut shard = Scenario::start(nodes);
            (0..nodes).for_each(|at| shard.hang(at as usize, 15 + at));
            let write = shard.write(0, 1);
            (0..20).for_each(|_| assert_eq!(shard.leader_after(1), 0));
            write.now_or_never().unwrap().unwrap();
        }
    }

    #[test]
    fn a_slow_query_is_answered_and_one_that_hangs_is_redirected() {
        for (timeouts, is_answered) in [(15, true), (100, false)] {
            let mut shard = Scenario::start(3);
            shard.hang(0, timeouts);
            let read = shard.read(0, Consistency::Linearizable);
            assert_ne!(shard.leader_after(12), 0);
            shard.leader_after(20);
            assert_eq!(read.now_or_never().unwrap().is_ok(), is_answered);
        }
    }
}
