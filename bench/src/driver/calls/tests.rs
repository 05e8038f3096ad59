//! Tests of the sender against fake clusters.

#![allow(clippy::unwrap_used)]
use std::future::{Ready, pending, ready};
use std::sync::mpsc;
use std::thread;

use coracle::batch::Payloads;
use coracle::error::{BatchError, ProposeError};
use coracle::{CommittedBatch, LogIndex, NodeId, ShardId, Term};
use futures_channel::oneshot;
use futures_util::FutureExt;

use super::*;
use crate::driver::meter::NOT_SENT;
use crate::driver::stats::{Stats, total};

fn shape(shards: u32) -> Shape {
    Shape { nodes: 3, ..Shape::new((0..shards).map(ShardId)) }
}

fn plan(in_flight: u32, requests: u64) -> Plan {
    Plan { requests: Some(requests), ..Plan::unlimited(in_flight) }
}

/// Runs a load. `send` also gets the number of earlier calls, including the probes.
fn load<A: Answer>(shape: &Shape, plan: &Plan, mut send: impl FnMut(u64, Request) -> A) -> Stats {
    let mut numbers = 0..;
    total(|mark| run(shape, plan, mark, |it| send(numbers.next().unwrap(), it)), |_| {}).unwrap()
}

fn answer(error: Option<ProposeError>) -> Ready<Result<(), ProposeError>> {
    ready(error.map_or(Ok(()), Err))
}

#[test]
fn leaders_are_found_once_and_every_shard_gets_its_part() {
    let (answers, queue) = mpsc::channel::<oneshot::Sender<_>>();
    thread::spawn(move || queue.iter().for_each(|answer| answer.send(Ok(())).unwrap()));
    let (mut accepted, mut redirected) = ([0; 7], 0);
    let stats = load(&shape(7), &plan(32, 70), |_, Request { node, shard, index, .. }| {
        let (sender, receiver) = oneshot::channel();
        if node == index % 3 {
            accepted[index] += 1;
            answers.send(sender).unwrap();
        } else {
            redirected += 1;
            let leader = Some(NodeId(index as u64 % 3 + 1));
            sender.send(Err(ProposeError::NotLeader { shard, leader })).unwrap();
        }
        receiver.map(Result::unwrap)
    });
    assert_eq!((stats.ok, stats.acknowledged, accepted), (70, 77, [11; 7]));
    assert_eq!(redirected, 4, "shards 1, 2, 4 and 5 are not led by the first node");
}

#[test]
fn refusals_are_retried_and_failures_are_counted_apart() {
    let stats = load(&shape(1), &plan(4, 20), |number, Request { shard, .. }| match number {
        1..=10 => answer(Some(ProposeError::Overloaded("test"))),
        11..=13 => answer(Some(ProposeError::OutcomeUnknown { shard })),
        _ => answer(None),
    });
    assert_eq!((stats.retries["overloaded"], stats.errors["outcome unknown"]), (10, 3));
    assert_eq!((stats.ok, stats.unknown, stats.latencies.all().len()), (17, 3, 20));
}

#[test]
fn errors_of_the_machine_count_as_answers() {
    let stats = load(&shape(1), &plan(4, 20), |number, _| {
        ready(if number % 4 == 0 { Err(coracle::Error::Refused(())) } else { Ok(()) })
    });
    assert_eq!((stats.ok, stats.negative, stats.acknowledged), (20, 5, 21));
}

#[test]
fn reads_neither_wait_for_stalled_writes_nor_hide_the_stall() {
    let timeout = Duration::from_millis(50);
    let plan = Plan { timeout, has_faults: true, ..plan(400, 400) };
    let mut reads = [0; 2];
    let stats = load(&Shape { read_percent: 75, ..shape(2) }, &plan, |number, call| {
        reads[call.index] += u64::from(call.kind == Kind::Read);
        let is_answered = number < 2 || call.kind == Kind::Read;
        if is_answered { answer(None).left_future() } else { pending().right_future() }
    });
    assert!(reads.iter().all(|reads| (130..170).contains(reads)), "{reads:?}");
    let (reads, [write_latency, read_latency]) = (reads[0] + reads[1], &stats.latencies.by_kind);
    assert_eq!((stats.reads, read_latency.len(), stats.acknowledged), (reads, reads, 2));
    assert_eq!((stats.errors[TIMED_OUT], stats.unknown), (400 - reads, 400 - reads));
    assert!(write_latency.min() > 49_000_000 && stats.last_stall >= timeout);
    assert_eq!(stats.still_failing(), Some("writes"));
}

#[test]
fn an_open_loop_accounts_for_every_command_that_was_due() {
    let [timeout, duration] = [50, 200].map(Duration::from_millis);
    let plan = Plan { rate: Some(10_000.0), timeout, duration, ..Plan::unlimited(2) };
    let refuse = |number, _| answer((number > 0).then_some(ProposeError::Overloaded("test")));
    let stats = load(&shape(1), &plan, refuse);
    assert_eq!((stats.errors.values().sum::<u64>(), stats.latencies.all().len()), (2000, 2000));
    assert!(stats.errors[NOT_SENT] > 1000, "{:?}", stats.errors);
}

#[test]
fn a_slow_sender_is_never_idle_and_measures_from_the_due_time() {
    let stats = load(&shape(1), &Plan { rate: Some(1000.0), ..plan(1, 20) }, |_, _| {
        thread::sleep(Duration::from_millis(5));
        answer(None)
    });
    assert!(stats.latencies.all().max() > 80_000_000 && stats.busy == stats.elapsed);
}

#[test]
fn batches_are_counted_in_commands_and_follow_the_leader() {
    let (shard, mut asked) = (ShardId(0), Vec::new());
    let moved = BatchError::Failed(ProposeError::NotLeader { shard, leader: Some(NodeId(3)) });
    let applied = CommittedBatch::new(Term(1), LogIndex(1), 3, Payloads::default());
    let cut = BatchError::Interrupted { applied, cause: ProposeError::OutcomeUnknown { shard } };
    let mut script = [Ok(()), Err(cut), Err(moved.clone()), Err(moved)].into_iter();
    let stats = load(&Shape { commands: 10, ..shape(1) }, &plan(30, 40), |_, call| {
        asked.push(call.node);
        ready(script.next().unwrap_or(Ok(())))
    });
    assert_eq!((asked, stats.ok, stats.unknown), (vec![0, 0, 0, 0, 2, 2, 2], 33, 7));
    assert_eq!((stats.errors["outcome unknown"], stats.retries["not the leader"]), (7, 20));
}
