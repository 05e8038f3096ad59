//! Appends single messages at even intervals, and times their commits.
//!
//! A producer does not report when each message is committed. A probe does, and it carries the time
//! at which it was sent, so that a reader can time the delivery of the same message.

use std::cell::{Cell, RefCell};

use coracle::{Log, Shard};
use coracle_bench::driver::{Kind, Plan, clients};
use coracle_bench::frame::Fallible;
use coracle_bench::latency::latency_histogram;
use coracle_bench::nodes::TIMEOUT;
use hdrhistogram::Histogram;

use super::message::{message, now_ns};
use super::worker::Worker;

const PER_SECOND: f64 = 500.0;
/// So many that a probe does not wait for the reply to an earlier one.
const IN_FLIGHT_MAX: u32 = 16_384;

/// Starts a thread that probes the shards in turn. It returns the commit latencies in nanoseconds,
/// which count from the same moment as the deliveries.
pub fn start(logs: Vec<Shard<Log>>) -> Worker<Histogram<u64>> {
    let shards = logs.len() as u64;
    Worker::spawn(move |control| {
        let (rate, stop) = (Some(PER_SECOND), control.stop.clone());
        let plan = Plan { rate, stop, timeout: TIMEOUT, ..Plan::unlimited(IN_FLIGHT_MAX) };
        let (sent, latency) = (Cell::new(0), RefCell::new(latency_histogram()));
        clients::run(&plan, &mut drop, async |_| {
            let (nth, sent_ns) = (sent.replace(sent.get() + 1), now_ns());
            let log = &logs[(nth % shards) as usize];
            log.write(message(log.id(), nth / shards, Some(sent_ns))).await?;
            latency.borrow_mut().saturating_record(now_ns() - sent_ns);
            Fallible::Ok(Kind::Write)
        })?;
        Ok(latency.into_inner())
    })
}
