//! Scenarios in which a durable state machine stops responding.

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_engine::core::{Committed, Consistency, Pending};
use coracle_engine::{ProposeError, QueryError};
use coracle_tools::sim::durable;
use coracle_tools::sim::script::Script;
use coracle_tools::sim::settings::{Settings, TierSettings};
use futures_util::FutureExt;

const SHARD: ShardId = ShardId(0);

/// One durable shard. Node 0 has the highest priority, and times are in election timeouts.
struct Scenario(Script);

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
            ..durable::draw(1).settings
        };

        let mut scenario = Self(Script::start_durable(settings));
        assert_eq!(scenario.leader_after(15), 0);
        scenario
    }

    fn leader_after(&mut self, timeouts: u32) -> usize {
        self.0.wait(timeouts).unwrap();
        (0..3).find(|at| self.0.led_by(*at) == 1).unwrap()
    }

    fn write(&self, at: usize, id: u64) -> Pending<Committed, ProposeError> {
        self.0.handle(at, SHARD).unwrap().propose(SHARD, Bytes::copy_from_slice(&id.to_be_bytes()))
    }

    fn read(&self, at: usize, consistency: Consistency) -> Pending<Bytes, QueryError> {
        self.0.handle(at, SHARD).unwrap().query(SHARD, Bytes::new(), consistency)
    }
}

#[test]
fn a_leader_whose_machine_hangs_hands_over_until_the_job_ends() {
    let mut shard = Scenario::start(3);
    shard.0.hang(0, 30);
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
        (0..nodes).for_each(|at| shard.0.hang(at as usize, 15 + at));
        let write = shard.write(0, 1);
        (0..20).for_each(|_| assert_eq!(shard.leader_after(1), 0));
        write.now_or_never().unwrap().unwrap();
    }
}

#[test]
fn a_slow_query_is_answered_although_its_replica_hands_over() {
    let mut shard = Scenario::start(3);
    shard.0.hang(0, 30);
    let read = shard.read(0, Consistency::Linearizable);
    assert_ne!(shard.leader_after(12), 0);
    shard.leader_after(20);
    read.now_or_never().unwrap().unwrap();
}
