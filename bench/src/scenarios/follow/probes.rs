//! Appends single messages at even intervals, and times their commits.
//!
//! A producer does not report when each message is committed. A probe does, and it carries the time
//! at which it was sent, so that a reader can time the delivery of the same message.

use std::task::{Context, Poll};
use std::thread;
use std::time::{Duration, Instant};

use coracle::{Client, ShardId};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};
use hdrhistogram::Histogram;

use super::message::{message, now_ns};
use super::worker::{Control, Worker};
use crate::frame::Fallible;
use crate::interrupt;
use crate::latency::latency_histogram;
use crate::wait::thread_waker;

/// The time between two probes. The next one does not wait for the reply to the previous one.
const INTERVAL: Duration = Duration::from_millis(2);

/// Starts a thread that probes the shards in turn, at least once. It returns the commit latencies
/// in nanoseconds.
pub fn start(client: &Client) -> Worker<Histogram<u64>> {
    let client = client.clone();
    Worker::spawn(move |control| probe(&client, control))
}

fn probe(client: &Client, control: &Control) -> Fallible<Histogram<u64>> {
    let (log, shards) = (client.log(), u64::from(client.shards()));
    let (mut latency, mut pending) = (latency_histogram(), FuturesUnordered::new());
    let (mut sent, mut due, waker) = (0, Instant::now(), thread_waker());
    loop {
        let is_sending = sent == 0 || !control.should_stop();
        if Instant::now() >= due {
            due = Instant::now() + INTERVAL;
            if is_sending {
                let (shard, sent_ns) = (ShardId((sent % shards) as u32), now_ns());
                let probe = message(shard, sent / shards, Some(sent_ns)).to_vec();
                pending.push(log.append(shard, probe).map_ok(move |_| now_ns() - sent_ns));
                sent += 1;
            }
        }
        let cx = &mut Context::from_waker(&waker);
        while let Poll::Ready(Some(nanos)) = pending.poll_next_unpin(cx) {
            latency.saturating_record(nanos?);
        }
        if !is_sending && pending.is_empty() {
            return Ok(latency);
        }
        interrupt::check()?;
        thread::park_timeout(due.saturating_duration_since(Instant::now()));
    }
}
