//! Benchmarks the Raft core alone: three in-memory replicas, with no disk, network or payload
//! copies.

#![allow(missing_docs)] // criterion's macros make public items

mod profiler;

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId};
use coracle_raft::membership::Configuration;
use coracle_raft::quorum::{majority, majority_committed};
use coracle_raft::{Config, Event, HardState, Message, Raft, RaftLog, Ready, Role};
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};

const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const PAYLOAD_BYTES: usize = 128;
/// Number of entries after which a group is replaced. Nothing compacts the logs, so they stay in
/// memory.
const GROUP_ENTRIES_MAX: u64 = 200_000;

/// Three replicas with instant message delivery and instantly durable writes.
struct Group {
    replicas: Vec<Raft>,
    ready: Ready,
    mail: VecDeque<(NodeId, NodeId, Message)>,
    now: Duration,
}

impl Group {
    /// Returns a group whose leader has committed its first entry.
    fn elected() -> Self {
        let replica = |id| {
            let config = Config::new(id, VOTERS.to_vec(), 42);
            Raft::new(config, HardState::default(), RaftLog::empty(), Duration::ZERO)
                .expect("a valid configuration")
        };
        let mut group = Self {
            replicas: VOTERS.into_iter().map(replica).collect(),
            ready: Ready::default(),
            mail: VecDeque::new(),
            now: Duration::ZERO,
        };
        while group.leader().is_none() {
            group.now += Duration::from_millis(10);
            for place in 0..VOTERS.len() {
                group.step(place, Event::Tick { now: group.now });
                group.deliver();
            }
        }
        group
    }

    fn leader(&self) -> Option<usize> {
        self.replicas.iter().position(|raft| raft.role() == Role::Leader)
    }

    /// Steps a replica, then immediately reports its writes as durable.
    fn step(&mut self, place: usize, event: Event) {
        let from = VOTERS[place];
        let mut ready = std::mem::take(&mut self.ready);
        self.replicas[place].step(event, &mut ready);
        let mark = ready.write_mark;
        let letters = ready.messages.drain(..);
        self.mail.extend(letters.map(|(to, message)| (from, to, message)));
        let letters = ready.after_durable.drain(..);
        self.mail.extend(letters.map(|(to, message)| (from, to, message)));
        ready.clear();
        self.ready = ready;
        if let Some(mark) = mark {
            self.step(place, Event::Durable(mark));
        }
    }

    fn deliver(&mut self) {
        while let Some((from, to, message)) = self.mail.pop_front() {
            let place = (to.0 - 1) as usize;
            self.step(place, Event::Message { from, message });
        }
    }

    /// Proposes all of `payloads` at once and runs until they are committed on the leader.
    fn commit(&mut self, leader: usize, payloads: Vec<Bytes>) -> LogIndex {
        let count = payloads.len() as u64;
        let before = self.replicas[leader].commit();
        self.step(leader, Event::Propose { payloads });
        self.deliver();
        let after = self.replicas[leader].commit();
        assert!(after.0 >= before.0 + count, "{count} proposals: {before} to {after}");
        after
    }
}

/// Measures the full cycle: propose, append, persist, acknowledge, commit.
fn step(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("raft/propose_to_commit");
    let payload = Bytes::from(vec![7; PAYLOAD_BYTES]);
    for batch in [1, 10, 512] {
        benchmarks.throughput(Throughput::Elements(batch));
        let mut group = LazyCell::new(Group::elected);
        let input = || vec![payload.clone(); batch as usize];
        benchmarks.bench_function(BenchmarkId::from_parameter(batch), |bencher| {
            let group = &mut *group;
            let mut leader = group.leader().expect("an elected group has one");
            bencher.iter_batched(
                input,
                |payloads| {
                    let index = group.commit(leader, payloads);
                    if index.0 > GROUP_ENTRIES_MAX {
                        *group = Group::elected();
                        leader = group.leader().expect("an elected group has one");
                    }
                },
                BatchSize::SmallInput,
            );
        });
    }
    benchmarks.finish();
}

/// Measures computing the commit index from the voters' match indexes, compared with the common
/// approach of sorting them.
fn quorum(criterion: &mut Criterion) {
    type Find = fn(&mut [LogIndex]) -> LogIndex;
    let ways: [(&str, Find); 2] =
        [("majority_committed", majority_committed), ("by_sorting", by_sorting)];
    let mut benchmarks = criterion.benchmark_group("raft/commit_index");
    for voters in [3_usize, 5, 7] {
        // Use many random inputs, because the branch predictor would memorize a few.
        let mut state = 1_u64;
        let mut index = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            LogIndex(1000 + (state >> 33) % 64)
        };
        let inputs: LazyCell<Vec<Vec<LogIndex>>, _> =
            LazyCell::new(|| (0..4096).map(|_| (0..voters).map(|_| index()).collect()).collect());
        for (name, find) in ways {
            benchmarks.bench_function(BenchmarkId::new(name, voters), |bencher| {
                let mut scratch = inputs[0].clone();
                let mut matched = inputs.iter().cycle();
                bencher.iter(|| {
                    scratch.copy_from_slice(matched.next().expect("it never ends"));
                    find(black_box(&mut scratch))
                });
            });
        }
        let nodes = (1..=voters as u64).map(NodeId);
        let configuration = Configuration::of_voters(nodes).expect("a few voters");
        benchmarks.bench_function(BenchmarkId::new("of_configuration", voters), |bencher| {
            let mut matched = inputs.iter().cycle();
            bencher.iter(|| {
                let matched = black_box(matched.next().expect("it never ends"));
                configuration.committed(|node| matched[node.0 as usize - 1])
            });
        });
    }
    benchmarks.finish();
}

fn by_sorting(matched: &mut [LogIndex]) -> LogIndex {
    matched.sort_unstable_by(|a, b| b.cmp(a));
    matched[majority(matched.len()) - 1]
}

criterion_group! {
    name = benches;
    config = profiler::criterion();
    targets = step, quorum
}
criterion_main!(benches);
