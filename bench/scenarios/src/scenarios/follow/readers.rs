//! Reads the logs, and verifies every message.

use std::pin::pin;
use std::task::{Context, Poll};
use std::thread;
use std::time::Instant;

use coracle::{Log, Shard, Start};
use coracle_bench::frame::Fallible;
use coracle_bench::interrupt;
use coracle_bench::latency::latency_histogram;
use coracle_bench::nodes::{Cluster, TIMEOUT, finish};
use coracle_bench::wait::{Deadline, PARK_MAX, thread_waker};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::{poll_fn, select_all};
use hdrhistogram::Histogram;

use super::message::{Verifier, now_ns};
use super::worker::Worker;

/// Followers that share one thread.
pub struct Followers(Worker<Consumed>);

/// The messages that the followers have verified.
pub struct Consumed {
    pub count: u64,
    /// The time at which the last message was verified.
    pub ended: Instant,
    /// The nanoseconds from sending each probe until a follower had it.
    pub latency: Histogram<u64>,
}

impl Followers {
    /// Starts `count` followers on the shards in turn, from the first message on.
    pub fn start(logs: &[Shard<Log>], count: u32) -> Fallible<Self> {
        let logs = logs.iter().cycle().take(count as usize);
        let mut verifiers = Vec::from_iter(logs.clone().map(|log| Verifier::new(log.id())));
        let followers = finish(try_join_all(logs.map(|log| log.follow(Start::First))))??;
        Ok(Self(Worker::spawn(move |control| {
            let mut batches =
                select_all(followers.into_iter().enumerate().map(|(at, mut events)| {
                    poll_fn(move |cx| pin!(events.next_batch()).poll(cx))
                        .map(move |batch| (at, batch))
                }));
            let (mut count, mut ended, mut latency) = (0, Instant::now(), latency_histogram());
            let waker = thread_waker();
            while !control.stop.is_requested() {
                let polled = batches.poll_next_unpin(&mut Context::from_waker(&waker));
                let Poll::Ready(Some((at, batch))) = polled else {
                    thread::park_timeout(PARK_MAX);
                    continue;
                };
                for event in batch? {
                    if let Some(sent_ns) = verifiers[at].verify(&event?.value)? {
                        latency.saturating_record(now_ns().saturating_sub(sent_ns));
                    }
                    count += 1;
                }
                ended = Instant::now();
                control.set_count(count);
            }
            Ok(Consumed { count, ended, latency })
        })))
    }

    /// Returns true if a follower has failed.
    pub fn have_failed(&self) -> bool {
        self.0.has_ended()
    }

    /// Waits until the followers have `expected` messages in all, and stops them.
    pub fn drain(self, expected: u64, cluster: &Cluster) -> Fallible<Consumed> {
        let is_over = || self.0.count() >= expected || self.have_failed();
        while !is_over() {
            let before = self.0.count();
            cluster.watch(TIMEOUT, is_over)?;
            if self.0.count() == before {
                break;
            }
        }
        let consumed = self.0.stop()?;
        if consumed.count != expected {
            return Err(format!("the readers got {} of {expected} messages", consumed.count).into());
        }
        Ok(consumed)
    }
}

/// Reads one shard from its oldest message until it has all that are numbered below `end`. Returns
/// the number of verified messages, which includes the rest of the last batch.
///
/// # Errors
/// A read failed or was wrong, or a message did not arrive.
pub fn read_until(log: &Shard<Log>, mut verifier: Verifier, end: u64) -> Fallible<u64> {
    let mut follower = finish(log.follow(Start::First))??;
    let mut count = 0;
    while verifier.end() < end {
        let batch = Deadline::after(TIMEOUT).wait(follower.next_batch()).flatten();
        interrupt::check()?;
        let missing = || format!("the reader got {} of {end} messages", verifier.end());
        for (_, message) in batch.ok_or_else(missing)??.slices() {
            verifier.verify(message)?;
            count += 1;
        }
    }
    Ok(count)
}
