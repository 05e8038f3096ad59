//! Sessions around a state machine that does almost nothing. The wrapper runs the applier's loop without a node.

use std::cell::LazyCell;

use bytes::Bytes;
use coracle::batch::Payloads;
use coracle::sessions::{Entry, RequestId, SessionId, SessionReply};
use coracle_shard::machine::layers::session::RoundHeader;
use coracle_shard::wrappers::Sessions;
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};

use crate::machines::{Applier, Counter, RUN, VALUE};

/// A shard with open sessions.
struct Shard {
    machine: Sessions<Counter>,
    applier: Applier,
    sessions: Vec<SessionId>,
    /// Number of commands that have been encoded.
    sent: u64,
}

impl Shard {
    fn with_sessions(count: usize) -> Self {
        let (mut machine, mut applier) = (Sessions::new(Counter::default()), Applier::default());
        let open = |_| {
            let reply = Bytes::copy_from_slice(applier.one(&mut machine, &Entry::Open.encode()));
            match SessionReply::decode(&reply) {
                Ok(SessionReply::Opened { session, .. }) => session,
                other => panic!("no session was opened: {other:?}"),
            }
        };
        let sessions = (0..count).map(open).collect();
        Self { machine, applier, sessions, sent: 0 }
    }

    /// Asserts that each command was applied, and none was refused or taken for a duplicate.
    fn assert_all_applied(&self) {
        assert_eq!(self.machine.machine().count, self.sent);
    }
}

/// Encodes a run of the commands that follow the first `sent`, and counts them.
fn next_run(sent: &mut u64, encode: impl Fn(u64) -> Bytes) -> Payloads {
    *sent += RUN;
    (*sent - RUN..*sent).map(encode).collect()
}

/// Measures requests that each have their own header, from 1 and from 1,000 sessions in turn.
/// Each request frees the session's previous reply, and its own reply is cached.
pub fn requests(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("sessions/apply_512_requests");
    benchmarks.throughput(Throughput::Elements(RUN));
    for count in [1, 1000] {
        let mut shard = LazyCell::new(|| Shard::with_sessions(count));
        benchmarks.bench_function(BenchmarkId::from_parameter(count), |bencher| {
            let Shard { machine, applier, sessions, sent } = &mut *shard;
            let encode = |number: u64| {
                let session = sessions[number as usize % count];
                let request = RequestId(1 + number / count as u64);
                Entry::Request { session, request, first: request, payload: VALUE.into() }.encode()
            };
            bencher.iter_batched_ref(
                || next_run(sent, encode),
                |run| applier.one_by_one(machine, run),
                BatchSize::PerIteration,
            );
            shard.assert_all_applied();
        });
    }
    benchmarks.finish();
}

/// Measures a run of a producer's commands, which needs one session lookup and caches no reply.
pub fn producer(criterion: &mut Criterion) {
    let mut benchmarks = criterion.benchmark_group("sessions");
    benchmarks.throughput(Throughput::Elements(RUN));
    let mut shard = LazyCell::new(|| Shard::with_sessions(1));
    benchmarks.bench_function("apply_512_commands_of_a_producer", |bencher| {
        let Shard { machine, applier, sessions, sent } = &mut *shard;
        let encode = |number| {
            let (session, first) = (sessions[0], RequestId(number + 1));
            let header = RoundHeader::new(RUN as u32, session, first.0, first);
            let header = if number % RUN == 0 { header.encode() } else { Vec::new() };
            [&header[..], &[RoundHeader::COMMAND], VALUE].concat().into()
        };
        bencher.iter_batched_ref(
            || next_run(sent, encode),
            |run| applier.as_run(machine, run),
            BatchSize::PerIteration,
        );
        shard.assert_all_applied();
    });
    benchmarks.finish();
}
