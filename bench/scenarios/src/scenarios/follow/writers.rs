//! Appends numbered messages from one thread, with one producer per shard.

use std::ops::Range;
use std::task::{Context, Poll};
use std::thread;
use std::time::{Duration, Instant};

use coracle::{Log, Producer, Shard, ShardId};
use coracle_bench::driver::{self, Nanos, Schedule, nanos};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::{Cluster, finish};
use coracle_bench::wait::{PARK_MAX, thread_waker};
use futures_util::future::try_join_all;

use super::message::message;
use super::worker::{Control, Worker};

/// The numbers of a producer that writes until it is stopped.
pub const ENDLESS: Range<u64> = 0..u64::MAX;

/// The most messages that a producer gets before it is the next one's turn.
const TURN_MESSAGES: usize = 256;
/// The pause between the sends of a load with a fixed rate.
const PACE: Duration = Duration::from_micros(250);

/// The messages to append.
pub struct Plan {
    /// The numbers of the messages for each shard, from shard 0 on.
    pub numbers: Vec<Range<u64>>,
    /// The limit on unacknowledged messages, for all shards together.
    pub in_flight: u32,
    /// Messages per second for all shards together, or `None` for as many as possible.
    pub rate: Option<f64>,
}

/// The messages that were appended and acknowledged.
pub struct Written {
    pub count: u64,
    pub began: Instant,
    pub elapsed: Duration,
}

struct Writer {
    shard: ShardId,
    producer: Producer,
    numbers: Range<u64>,
    schedule: Schedule,
    sent: u64,
}

impl Plan {
    /// Plans the same messages for each of the first `shards`, without a limit on the rate.
    pub fn new(shards: u32, numbers: Range<u64>, in_flight: u32) -> Self {
        Self { numbers: vec![numbers; shards as usize], in_flight, rate: None }
    }

    /// Starts the thread, which counts the acknowledged messages. It sends at least one message to
    /// each shard, and waits for all acknowledgements before it ends.
    pub fn start(self, logs: &[Shard<Log>]) -> Worker<Written> {
        let shards = self.numbers.len();
        let rate = self.rate.map(|rate| rate / shards as f64);
        let pace = driver::Plan { rate, ..driver::Plan::unlimited(self.in_flight) };
        let writer = |(log, numbers): (&Shard<Log>, _)| {
            let shard = log.id();
            let producer = log.producer().max_in_flight(self.in_flight as usize / shards);
            Writer { shard, producer, numbers, schedule: Schedule::new(&pace, 1), sent: 0 }
        };
        let writers = Vec::from_iter(logs.iter().zip(self.numbers).map(writer));
        let pause = if rate.is_some() { PACE } else { PARK_MAX };
        Worker::spawn(move |control| write(writers, pause, control))
    }

    /// Appends all messages.
    pub fn complete(self, logs: &[Shard<Log>], cluster: &Cluster) -> Fallible<Written> {
        let writers = self.start(logs);
        cluster.watch(Duration::MAX, || writers.has_ended())?;
        writers.stop()
    }
}

impl Written {
    pub fn per_second(&self) -> f64 {
        self.count as f64 / self.elapsed.as_secs_f64()
    }
}

impl Writer {
    /// Sends the messages that are due. Returns true if more can be sent at once.
    fn take_turn(&mut self, now: Nanos, cx: &mut Context<'_>) -> Fallible<bool> {
        for _ in 0..TURN_MESSAGES {
            if self.schedule.peek(now).is_none() || self.numbers.is_empty() {
                return Ok(false);
            }
            match self.producer.poll_send(cx, &message(self.shard, self.numbers.start, None)) {
                Poll::Ready(sent) => sent?,
                Poll::Pending => return Ok(false),
            }
            self.numbers.start += 1;
            self.sent += 1;
            self.schedule.take(now);
        }
        Ok(true)
    }
}

fn write(mut writers: Vec<Writer>, pause: Duration, control: &Control) -> Fallible<Written> {
    let (began, waker) = (Instant::now(), thread_waker());
    let cx = &mut Context::from_waker(&waker);
    loop {
        let (now, mut has_more) = (nanos(began.elapsed()), false);
        for writer in &mut writers {
            has_more |= writer.take_turn(now, cx)?;
        }
        control.set_count(writers.iter().map(|writer| writer.producer.acknowledged()).sum());
        if control.stop.is_requested() || writers.iter().all(|writer| writer.numbers.is_empty()) {
            break;
        }
        if !has_more {
            thread::park_timeout(pause);
        }
    }
    finish(try_join_all(writers.iter_mut().map(|writer| writer.producer.flush())))??;
    let count = writers.iter().map(|writer| writer.sent).sum();
    control.set_count(count);
    Ok(Written { count, began, elapsed: began.elapsed() })
}
