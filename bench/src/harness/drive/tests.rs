//! Tests of the driver against fake clusters.

#![allow(clippy::unwrap_used)]
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::mpsc;
use std::task::{Context, Poll};
use std::thread;

use coracle::{
    BatchError, Committed, CommittedBatch, LogIndex, NodeId, Payloads, ProposeError, ShardId, Term,
};
use futures_channel::oneshot;
use futures_util::future::Either;

use super::*;
use crate::harness::meter::Interval;

type Result_ = Result<Committed, ProposeError>;

/// Three nodes; shard `s` is led by node `s % 3`. Answers come from another thread.
struct FakeCluster {
    answers: mpsc::Sender<oneshot::Sender<Result_>>,
    accepted: RefCell<Vec<u64>>,
    redirected: Cell<u64>,
    refuse: Cell<u32>,
}

struct Answer(oneshot::Receiver<Result_>);

impl Future for Answer {
    type Output = Result_;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result_> {
        Pin::new(&mut self.0).poll(context).map(Result::unwrap)
    }
}

fn committed() -> Result_ {
    Ok(Committed { term: Term(1), index: LogIndex(1), reply: Bytes::new() })
}

impl FakeCluster {
    fn new() -> (Self, thread::JoinHandle<()>) {
        let (answers, queue) = mpsc::channel::<oneshot::Sender<Result_>>();
        let worker = thread::spawn(move || {
            for answer in queue {
                let _ = answer.send(committed());
            }
        });
        let accepted = RefCell::new(vec![0; 7]);
        let cluster = Self { answers, accepted, redirected: Cell::new(0), refuse: Cell::new(0) };
        (cluster, worker)
    }
}

impl Target for FakeCluster {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = Answer;

    fn request(&self, node: usize, shard: ShardId, payload: Bytes) -> Answer {
        let is_probe = self.accepted.borrow()[shard.0 as usize] == 0;
        assert_eq!(payload.len(), if is_probe { 0 } else { 100 });
        let (sender, receiver) = oneshot::channel();
        let leader = shard.0 as usize % 3;
        if node != leader {
            self.redirected.set(self.redirected.get() + 1);
            let leader = Some(NodeId(leader as u64 + 1));
            sender.send(Err(ProposeError::NotLeader { shard, leader })).unwrap();
        } else if self.refuse.get() > 0 && !is_probe {
            self.refuse.set(self.refuse.get() - 1);
            sender.send(Err(ProposeError::Overloaded("test"))).unwrap();
        } else {
            self.accepted.borrow_mut()[shard.0 as usize] += 1;
            self.answers.send(sender).unwrap();
        }
        Answer(receiver)
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        usize::try_from(id.0).ok()?.checked_sub(1).filter(|&place| place < 3)
    }

    fn nodes(&self) -> usize {
        3
    }
}

fn demand(shards: u32, in_flight: usize) -> Demand {
    let (warmup, duration) = (Duration::ZERO, Duration::from_millis(200));
    Demand { shards, value_bytes: 100, in_flight, warmup, duration }
}

/// Returns a short demand. However late the answers are, the first `in_flight` commands are sent
/// and awaited.
fn brief(shards: u32, in_flight: usize) -> Demand {
    Demand { duration: Duration::from_millis(20), ..demand(shards, in_flight) }
}

#[test]
fn leaders_are_found_once_and_every_shard_gets_its_part() {
    let (cluster, worker) = FakeCluster::new();
    let driven = drive(&cluster, brief(7, 32), |_, _| {}).unwrap();
    assert!(driven.committed_ever >= 7 + 32 && driven.errors.is_empty(), "{driven:?}");
    assert_eq!(driven.latency.len(), driven.committed_ever - 7, "all but the probes");
    assert_eq!(cluster.redirected.get(), 4, "shards 1, 2, 4 and 5 are not led by node 0");
    let accepted = cluster.accepted.borrow().clone();
    let (least, most) = (accepted.iter().min().unwrap(), accepted.iter().max().unwrap());
    assert!(most - least <= 1, "{accepted:?}");
    assert_eq!(driven.committed_ever, accepted.iter().sum::<u64>());
    drop(cluster);
    worker.join().unwrap();
}

#[test]
fn refused_proposals_are_tried_again_and_none_is_lost() {
    let (cluster, worker) = FakeCluster::new();
    cluster.refuse.set(10);
    let driven = drive(&cluster, brief(1, 4), |_, _| {}).unwrap();
    assert_eq!((cluster.refuse.get(), driven.retries["overloaded"]), (0, 10));
    assert!(driven.committed_ever > 4 && driven.errors.is_empty(), "{driven:?}");
    drop(cluster);
    worker.join().unwrap();
}

/// Answers every request immediately, so the driver never parks. The run must still end.
struct Instantly(Cell<u64>);

impl Target for Instantly {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = std::future::Ready<Result_>;

    fn request(&self, _: usize, shard: ShardId, _: Bytes) -> Self::Answer {
        self.0.set(self.0.get() + 1);
        match self.0.get() % 4 {
            2 => std::future::ready(Err(ProposeError::OutcomeUnknown { shard })),
            _ => std::future::ready(committed()),
        }
    }
}

#[test]
fn failures_are_counted_apart_from_commits() {
    let cluster = Instantly(Cell::new(0));
    let mut seconds = 0;
    drive(&Instantly(Cell::new(0)), brief(1, 3), |_, _| seconds += 1).unwrap();
    // A timed run may end before its first answer, so this one has a fixed number of turns.
    let (mut driver, start) = (Driver::new(&cluster, demand(1, 3).into()), Instant::now());
    driver.leaders.discover(&mut driver.meter.driven).unwrap();
    driver.meter.advance(start, (start, Duration::MAX), |_| {});
    (0..100).for_each(|_| driver.turn().unwrap());
    let end = Instant::now();
    driver.meter.end(end, |_| {});
    driver.drain(end).unwrap();
    let driven = driver.meter.finish(|_| {});
    let unknown = driven.errors["outcome unknown"];
    let all = cluster.0.get();
    assert!(unknown.abs_diff(all / 4) <= 1, "{unknown} of {all}");
    assert!(driven.committed + unknown < all && driven.committed > unknown, "{driven:?}");
    assert_eq!(seconds, 0, "no whole second passed");
    assert_eq!(driven.latency.len(), all - 1, "failures have latencies too");
}

/// Answers the probe. Then either never answers, or refuses every request as overloaded.
struct Stuck {
    refuses: bool,
}

impl Target for Stuck {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = Either<std::future::Ready<Result_>, std::future::Pending<Result_>>;

    fn request(&self, _: usize, _: ShardId, payload: Bytes) -> Self::Answer {
        match (payload.is_empty(), self.refuses) {
            (true, _) => Either::Left(std::future::ready(committed())),
            (_, true) => Either::Left(std::future::ready(Err(ProposeError::Overloaded("")))),
            (_, false) => Either::Right(std::future::pending()),
        }
    }
}

#[test]
fn commands_without_an_answer_time_out_and_have_latencies() {
    for refuses in [false, true] {
        let plan = Plan { timeout: Duration::from_millis(50), ..demand(1, 3).into() };
        let driven = drive_with_marks(&Stuck { refuses }, plan, |_| {}).unwrap();
        let timed_out = driven.errors[TIMED_OUT];
        assert!(timed_out >= 3 && driven.latency.min() > 49_000_000, "{driven:?}");
        assert_eq!((driven.committed, driven.latency.len()), (0, timed_out));
        // A refused command that is being retried at its deadline also has an unknown outcome.
        assert!(refuses || driven.unknown == timed_out, "{driven:?}");
    }
}

#[test]
fn commands_that_time_out_are_a_stall_from_the_time_they_were_due() {
    for refuses in [false, true] {
        let (cluster, start) = (Stuck { refuses }, Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let mut driver = Driver::new(&cluster, demand(2, 0).into());
        driver.meter.advance(start, (start, Duration::from_secs(1)), |_| {});
        for (shard, due, timed_out) in [(0, 100, 150), (1, 200, 400), (0, 700, 730)] {
            driver.send(shard, at(due));
            driver.turn().unwrap();
            driver.abandon(Duration::ZERO, at(timed_out));
            // Send no replacement.
            driver.vacant = 0;
        }
        let mut found = None;
        driver.meter.finish(|mark| {
            if let Mark::Drained(_, Interval { stall, .. }) = mark {
                found = Some([stall.from, stall.to, stall.length].map(|time| time.as_millis()));
            }
        });
        assert_eq!(found, Some([100, 730, 80]));
    }
}

#[test]
fn an_open_loop_accounts_for_every_command_that_was_due() {
    let timeout = Duration::from_millis(50);
    let plan = Plan { demand: demand(1, 2), rate: Some(10_000.0), timeout };
    let driven = drive_with_marks(&Stuck { refuses: false }, plan, |_| {}).unwrap();
    let due = (driven.elapsed.as_secs_f64() * 10_000.0).ceil() as u64;
    assert_eq!(driven.errors.values().sum::<u64>(), due, "{driven:?}");
    assert!(driven.errors[NOT_SENT] > due / 2 && driven.latency.len() == due, "{driven:?}");
}

/// Answers immediately, but takes 5 ms to send a request.
struct SlowSender;

impl Target for SlowSender {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = std::future::Ready<Result_>;

    fn request(&self, _: usize, _: ShardId, _: Bytes) -> Self::Answer {
        thread::sleep(Duration::from_millis(5));
        std::future::ready(committed())
    }
}

#[test]
fn an_open_loop_measures_from_the_due_time() {
    let plan = Plan { rate: Some(400.0), ..demand(1, 1).into() };
    let driven = drive_with_marks(&SlowSender, plan, |_| {}).unwrap();
    // At least 80 commands are due in 200 ms, and sending them takes twice as long.
    assert!(driven.latency.len() >= 80 && driven.latency.max() > 190_000_000, "{driven:?}");
}

#[test]
fn a_sender_that_cannot_keep_up_is_never_idle() {
    let driven = drive(&SlowSender, demand(1, 1), |_, _| {}).unwrap();
    assert_eq!(driven.sender_idle, Duration::ZERO);
}

/// Answers batches of 10 commands from a script, and with success once the script is exhausted.
#[derive(Default)]
struct Scripted {
    script: RefCell<VecDeque<BatchError>>,
    /// The node that each batch was sent to.
    asked: RefCell<Vec<usize>>,
}

impl Target for Scripted {
    type Reply = ();
    type Error = BatchError;
    type Answer = std::future::Ready<Result<(), BatchError>>;

    fn request(&self, node: usize, _: ShardId, _: Bytes) -> Self::Answer {
        self.asked.borrow_mut().push(node);
        std::future::ready(self.script.borrow_mut().pop_front().map_or(Ok(()), Err))
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        Some(id.0 as usize)
    }

    fn nodes(&self) -> usize {
        3
    }

    fn commands(&self) -> u64 {
        10
    }
}

#[test]
fn batches_are_counted_in_commands_and_follow_the_leader() {
    let shard = ShardId(0);
    let moved = BatchError::Failed(ProposeError::NotLeader { shard, leader: Some(NodeId(2)) });
    let applied = CommittedBatch::new(Term(1), LogIndex(1), 3, Payloads::default());
    let cut = BatchError::Interrupted { applied, cause: ProposeError::OutcomeUnknown { shard } };
    let cluster = Scripted::default();
    cluster.script.borrow_mut().extend([cut, moved.clone(), moved]);
    let mut driver = Driver::new(&cluster, demand(1, 30).into());
    driver.turn().unwrap();
    driver.turn().unwrap();
    driver.drain(Instant::now()).unwrap();
    assert_eq!(*cluster.asked.borrow(), [0, 0, 0, 2, 2, 2]);
    let driven = driver.meter.driven;
    assert_eq!((driven.committed_ever, driven.unknown), (33, 7));
    assert_eq!((driven.errors["outcome unknown"], driven.retries["not the leader"]), (7, 20));
}
