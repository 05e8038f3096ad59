//! Tests of a shared log on a disk in memory that stalls or fails.
#![allow(clippy::unwrap_used)]

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use coracle_wal::mem::{Fate, MemDisk, Operation};
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};

use super::limits::{CURSORS_MAX, QUEUE_BYTES_MAX, REQUESTS_MAX};
use super::*;
use crate::wait::wait_until;

const SOON: Duration = Duration::from_secs(30);
const QUARTER: usize = QUEUE_BYTES_MAX / 4;

fn soon<F: Future>(future: F) -> F::Output {
    wait_until(Instant::now() + SOON, future).expect("the future completes")
}

/// A log whose thread can be stopped inside a durable write.
struct Rig {
    /// The outcome of the stalled write. Dropped before the log, so that a failed test ends.
    fate: Sender<Fate>,
    stall: Sender<()>,
    stalled: Receiver<()>,
    writes: Arc<AtomicUsize>,
    reads: Arc<AtomicUsize>,
    log: SharedLog,
}

impl Rig {
    fn open() -> Self {
        let ((fate, fates), (stall, stalls)) = (mpsc::channel(), mpsc::channel());
        let ((report, stalled), writes) = (mpsc::channel(), Arc::new(AtomicUsize::new(0)));
        let reads = Arc::new(AtomicUsize::new(0));
        let (counted, counted_reads) = (writes.clone(), reads.clone());
        let hook = move |operation| {
            counted_reads.fetch_add(usize::from(operation == Operation::Read), Ordering::SeqCst);
            if operation != Operation::WriteDurable {
                return Fate::Succeed;
            }
            counted.fetch_add(1, Ordering::SeqCst);
            if stalls.try_recv().is_err() {
                return Fate::Succeed;
            }
            report.send(()).unwrap();
            fates.recv().unwrap_or(Fate::Succeed)
        };
        let disk = async move |_: &Path, _: &SharedLogOptions| {
            let disk = MemDisk::new();
            disk.on_operation(hook);
            Ok(disk)
        };
        let log = soon(thread::start(Path::new("test").into(), Default::default(), disk)).unwrap();
        // The disk never waits, so the second segment is prepared once this completes.
        soon(log.append_all::<&str>(&[])).unwrap();
        Self { fate, stall, stalled, writes, reads, log }
    }

    /// Appends a record, and returns when the log's thread is stalled in its write.
    fn stall(&self) -> Durable {
        self.stall.send(()).unwrap();
        let queued = self.enqueue(b"stalled");
        self.stalled.recv_timeout(SOON).unwrap();
        queued
    }

    fn enqueue(&self, record: &[u8]) -> Durable {
        self.log.append(record).enqueue().now_or_never().unwrap().unwrap()
    }

    fn fill_queue(&self) -> [Durable; 4] {
        [(); 4].map(|()| self.enqueue(&vec![0; QUARTER]))
    }

    /// Returns the length of each record.
    fn lengths(&self) -> Vec<usize> {
        let (mut follower, mut lengths, mut position) = (self.log.follow(Lsn(0)), vec![], Lsn(0));
        while position < self.log.end() {
            let record = soon(follower.next()).unwrap().unwrap();
            lengths.push(record.payload.len());
            position = record.end;
        }
        lengths
    }
}

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Polls a future that must be pending, and returns the count of its wake-ups.
fn pending(future: &mut (impl Future + Unpin)) -> Arc<Wakes> {
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(wakes.clone());
    assert!(future.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
    wakes
}

#[track_caller]
fn assert_woken(wakes: &Wakes) {
    let start = Instant::now();
    while wakes.0.load(Ordering::SeqCst) == 0 {
        assert!(start.elapsed() < SOON, "the task was not woken");
        std::thread::yield_now();
    }
}

#[test]
fn appends_that_arrive_during_a_write_share_the_next_one() {
    let rig = Rig::open();
    drop(rig.stall());
    let queued = (0..500).map(|_| rig.enqueue(b"record")).collect::<Vec<_>>();
    let before = rig.writes.load(Ordering::SeqCst);
    rig.fate.send(Fate::Succeed).unwrap();
    assert!(soon(join_all(queued)).iter().all(Result::is_ok));
    // An idle log writes one more batch, without records.
    assert!(rig.writes.load(Ordering::SeqCst) <= before + 2);
}

#[test]
fn a_full_queue_makes_appends_wait_and_forgets_dropped_ones() {
    let rig = Rig::open();
    drop((rig.stall(), rig.fill_queue()));
    let mut waiting = rig.log.append("kept");
    let wakes = pending(&mut waiting);
    for _ in 0..100 {
        pending(&mut rig.log.append("dropped while waiting"));
    }
    assert_eq!(rig.log.0.link.room.len(), 1);
    rig.fate.send(Fate::Succeed).unwrap();
    assert_woken(&wakes);
    soon(waiting).unwrap();
    assert_eq!(rig.lengths(), [7, QUARTER, QUARTER, QUARTER, QUARTER, 4]);
}

#[test]
fn an_append_that_moves_to_another_task_wakes_that_task_and_is_stored_once() {
    let rig = Rig::open();
    drop(rig.stall());
    let mut append = rig.log.append("moved");
    let (first, second) = (pending(&mut append), pending(&mut append));
    rig.fate.send(Fate::Succeed).unwrap();
    assert_woken(&second);
    assert_eq!(first.0.load(Ordering::SeqCst), 0);
    soon(append).unwrap();
    assert_eq!(rig.lengths(), [7, 5]);
}

#[test]
fn reads_beyond_the_limit_wait_and_are_all_answered() {
    let rig = Rig::open();
    soon(rig.log.append("record")).unwrap();
    drop(rig.stall());
    let mut reads = (0..REQUESTS_MAX + 10).map(|_| rig.log.read(Lsn(0))).collect::<Vec<_>>();
    let wakes = reads.iter_mut().map(pending).collect::<Vec<_>>();
    assert_eq!(rig.log.0.link.room.len(), 10);
    rig.fate.send(Fate::Succeed).unwrap();
    wakes.iter().for_each(|wakes| assert_woken(wakes));
    for records in soon(join_all(reads)) {
        assert_eq!(records.unwrap()[0].payload, "record");
    }
}

#[test]
fn a_failed_write_reaches_every_waiter_and_is_neither_retried_nor_read() {
    let rig = Rig::open();
    let end = soon(rig.log.append("durable")).unwrap().end;
    let (in_flight, queued) = (rig.stall(), rig.fill_queue());
    let (mut waiting, mut follower) = (rig.log.append("waits for room"), rig.log.follow(end));
    let wakes = [pending(&mut waiting), pending(&mut follower.next())];
    let writes = rig.writes.load(Ordering::SeqCst);
    rig.fate.send(Fate::Fail(io::ErrorKind::Other)).unwrap();
    wakes.iter().for_each(|wakes| assert_woken(wakes));

    let appends = queued.into_iter().chain([in_flight]);
    let mut errors = Vec::from_iter(appends.map(|append| soon(append).unwrap_err()));
    errors.push(soon(waiting).unwrap_err());
    errors.push(soon(follower.next()).unwrap().unwrap_err());
    errors.push(soon(rig.log.append("later")).unwrap_err());
    errors.push(soon(rig.log.trim(end)).unwrap_err());
    assert_eq!((rig.lengths(), rig.log.end()), (vec![7], end));
    errors.push(soon(rig.log.close()).unwrap_err());
    for error in errors {
        assert!(matches!(error, SharedLogError::Failed { .. }), "{error}");
    }
    assert_eq!(rig.writes.load(Ordering::SeqCst), writes);
}

#[test]
fn closing_refuses_appends_that_wait_for_room_and_finishes_the_queued_ones() {
    let rig = Rig::open();
    let (in_flight, queued) = (rig.stall(), rig.fill_queue());
    let (mut waiting, mut close) = (rig.log.append("waits for room"), rig.log.close());
    let wakes = pending(&mut waiting);
    pending(&mut close);
    assert_woken(&wakes);
    assert!(matches!(soon(waiting), Err(SharedLogError::Closed { .. })));
    rig.fate.send(Fate::Succeed).unwrap();
    soon(close).unwrap();
    for append in queued.into_iter().chain([in_flight]) {
        append.now_or_never().unwrap().unwrap();
    }
}

#[test]
fn a_panic_of_the_thread_fails_the_waiters() {
    let Rig { fate, stall, stalled, log, .. } = Rig::open();
    drop((fate, stalled)); // the disk panics when it reports the stall
    stall.send(()).unwrap();
    assert!(matches!(soon(log.append("record")), Err(SharedLogError::Failed { .. })));
    assert!(matches!(soon(log.close()), Err(SharedLogError::Failed { .. })));
}

#[test]
fn many_readers_read_each_batch_from_the_disk_once() {
    let (rig, records) = (Rig::open(), vec![[7; 50_000]; 18]);
    let append = |_| soon(rig.log.append_all(&records)).unwrap();
    let mut parts: Vec<Span> = (0..4 * CURSORS_MAX).map(append).collect();
    let (batches, before) = (parts.len(), rig.reads.load(Ordering::SeqCst));
    let mut count = 0;
    while !parts.is_empty() {
        for part in &mut parts {
            let [page, same] = [(); 2].map(|()| soon(rig.log.read(part.start)).unwrap());
            assert_eq!((page[0].start, &page[0]), (part.start, &same[0]));
            count += page.iter().filter(|record| record.end <= part.end).count();
            part.start = page.last().unwrap().end;
        }
        parts.retain(|part| part.start < part.end);
    }
    assert_eq!(count, batches * records.len());
    // A batch takes two reads. The margin is for the ticks, which drop cursors and results.
    let reads = rig.reads.load(Ordering::SeqCst) - before;
    assert!(reads < 4 * batches, "{reads} reads");
}

#[test]
fn followers_at_different_distances_from_the_end_share_what_was_read() {
    let (rig, records) = (Rig::open(), 100);
    let mut positions = [rig.log.end(); 2 * CURSORS_MAX];
    let before = rig.reads.load(Ordering::SeqCst);
    for count in 1..=records {
        soon(rig.log.append("record")).unwrap();
        for (position, step) in positions.iter_mut().zip(1..).filter(|(_, step)| count % step == 0)
        {
            let page = soon(rig.log.read(*position)).unwrap();
            assert_eq!((page[0].start, page.len()), (*position, step));
            *position = page[step - 1].end;
        }
    }
    let reads = rig.reads.load(Ordering::SeqCst) - before;
    assert!(reads < 2 * records, "{reads} reads");
}
