//! [`Writer`] moves rounds of appends from the queue to the disk, on the thread of a shared log.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use coracle_wal::{Disk, Driver, Lsn, Record, Wal, WalFailure};
use futures_util::FutureExt as _;
use futures_util::future::join;

use super::Span;
use super::index::Index;
use super::limits::{ROUNDS_IN_FLIGHT_MAX, SECOND_ROUND_BYTES_MIN};
use super::link::{Link, Taken};
use super::round::{Queue, Results};

/// A round that is in the log but not known to be durable.
struct Flight {
    /// The end of the last record of this round or an earlier one.
    end: Lsn,
    results: Results,
}

pub(super) struct Writer<D: Disk> {
    wal: Wal<D>,
    link: Arc<Link>,
    index: Rc<RefCell<Index>>,
    /// The empty queue that is swapped for the next round's.
    spare: Rc<RefCell<Queue>>,
    flights: VecDeque<Flight>,
    /// The end of the last appended record.
    end: Lsn,
    /// When the last round started.
    started: Instant,
    /// Maximum duration of [`Writer::gather`].
    spin: Duration,
}

impl<D: Disk> Writer<D> {
    pub(super) fn new(
        wal: Wal<D>,
        link: Arc<Link>,
        index: Rc<RefCell<Index>>,
        spare: Rc<RefCell<Queue>>,
        spin: Duration,
    ) -> Self {
        let (end, flights, started) = (link.end(), VecDeque::new(), Instant::now());
        Self { wal, link, index, spare, flights, end, started, spin }
    }

    /// Runs until the log is closed, even if it fails before that.
    pub(super) async fn run(mut self, driver: Driver<D>) {
        let mut driver = pin!(driver.run().fuse());
        let serving = poll_fn(|cx| {
            if let Poll::Ready(Err(failure)) = driver.poll_unpin(cx) {
                return Poll::Ready(Err(failure));
            }
            let queued = self.link.queued();
            let finished = self.finish_durable();
            if finished > 0 && self.flights.is_empty() {
                self.gather(queued + finished);
            }
            match self.start_round(cx) {
                Taken { is_last: true, .. } => return Poll::Ready(Ok(())),
                // The next poll starts the write. The readers get a turn before that.
                Taken { has_round: true, .. } => cx.waker().wake_by_ref(),
                Taken { .. } => {}
            }
            Poll::Pending
        });
        if let Err(failure) = serving.await {
            self.fail(&failure);
            // No more rounds arrive, but reads are served until the log is closed.
            let closing = poll_fn(|cx| match self.start_round(cx) {
                Taken { is_last: true, .. } => Poll::Ready(()),
                Taken { .. } => Poll::Pending,
            });
            return closing.await;
        }
        match join(self.wal.close(), driver).await {
            ((), Ok(())) => _ = self.finish_durable(),
            ((), Err(failure)) => self.fail(&failure),
        }
    }

    /// Appends the next round to the log, if its write should start now.
    fn start_round(&mut self, cx: &Context<'_>) -> Taken {
        let bytes_min = match self.flights.len() {
            0 => 0,
            ROUNDS_IN_FLIGHT_MAX.. => usize::MAX,
            _ => SECOND_ROUND_BYTES_MIN,
        };
        let mut queue = self.spare.borrow_mut();
        let taken = self.link.take_round(cx, bytes_min, &mut queue);
        if taken.has_round {
            let (mut index, mut records) = (self.index.borrow_mut(), Vec::new());
            let results = queue.appends().map(|payloads| {
                records.clear();
                records.extend(payloads.map(|body| Record { stream: 0, kind: 0, head: &[], body }));
                let start = self.end;
                if !records.is_empty() {
                    let appended = self.wal.append(&records)?;
                    index.add(appended.batch, start);
                    self.end = appended.end;
                }
                Ok(Span { start, end: self.end })
            });
            let results = results.collect();
            self.flights.push_back(Flight { end: self.end, results });
            self.started = Instant::now();
            queue.clear();
        }
        taken
    }

    /// Busy-polls briefly until `expected` appends are queued.
    ///
    /// Callers that were just woken often append again at once. If the next write waits for them,
    /// all callers share one write instead of taking turns, and none has to wake this thread. An
    /// append is delayed by at most half the duration of a write.
    fn gather(&self, expected: usize) {
        let start = Instant::now();
        let delay_max = self.spin.min((start - self.started) / 2);
        loop {
            let queued = self.link.queued();
            let limit = if queued == 0 { self.spin } else { delay_max };
            if queued >= expected || start.elapsed() >= limit {
                return;
            }
            // A woken caller may be waiting for this CPU.
            std::thread::yield_now();
        }
    }

    /// Completes the rounds that are durable, and returns the number of their appends.
    fn finish_durable(&mut self) -> usize {
        let mut appends = 0;
        while self.flights.front().is_some_and(|flight| flight.end <= self.wal.durable())
            && let Some(Flight { end, results }) = self.flights.pop_front()
        {
            appends += results.len();
            self.link.finish_round(end, results);
        }
        appends
    }

    fn fail(&mut self, failure: &WalFailure) {
        coracle_wal::log_error!(%failure, dir = %self.link.dir.display(), "the log failed");
        self.finish_durable();
        self.link.fail(failure);
    }
}
