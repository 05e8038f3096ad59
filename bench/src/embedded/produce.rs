//! Loads a cluster through one [`Producer`] per shard. Each command starts with its sequence number
//! in its shard.

use std::collections::VecDeque;
use std::task::Context;
use std::time::Instant;

use coracle::{Client, Producer, ProducerError, ShardId};

use super::drive::{Demand, PARK_MAX, thread_waker};
use super::machine::SEQUENCE_BYTES;
use super::meter::{Driven, Mark, Meter};

/// Maximum number of commands sent to one shard between two clock readings.
const COMMANDS_PER_READING: u64 = 256;

/// The commands of one shard.
struct Stream {
    producer: Producer,
    sent: u64,
    acknowledged: u64,
    /// For each group of commands in flight, the time just before it was sent and the value of
    /// `sent` afterwards.
    started: VecDeque<(Instant, u64)>,
}

/// Waits until every shard commits, then keeps up to `demand.in_flight` commands in flight.
///
/// # Errors
/// The first error of a producer.
pub fn produce(
    client: &Client,
    demand: Demand,
    mut mark: impl FnMut(Mark),
) -> Result<Driven, ProducerError> {
    let (mut meter, mut command) = (Meter::default(), vec![b'v'; demand.value_bytes]);
    command[..SEQUENCE_BYTES].fill(0);
    let mut streams = Vec::new();
    for shard in 0..demand.shards {
        let window = (demand.in_flight + shard as usize) / demand.shards as usize;
        let mut producer = client.producer(ShardId(shard)).max_in_flight(window);
        producer.blocking_send(&command)?;
        let started = [(Instant::now(), 1)].into();
        streams.push(Stream { producer, sent: 1, acknowledged: 0, started });
    }
    flush(&mut streams, &mut meter)?;

    let waker = thread_waker();
    let mut context = Context::from_waker(&waker);
    let schedule = (Instant::now() + demand.warmup, demand.duration);
    while meter.advance(Instant::now(), schedule, &mut mark) {
        let mut has_sent = false;
        for stream in &mut streams {
            let now = stream.record(&mut meter);
            has_sent |= stream.send(&mut context, &mut command, now)?;
        }
        if !has_sent {
            std::thread::park_timeout(PARK_MAX);
        }
    }
    flush(&mut streams, &mut meter)?;
    Ok(meter.driven)
}

fn flush(streams: &mut [Stream], meter: &mut Meter) -> Result<(), ProducerError> {
    for stream in streams {
        stream.producer.blocking_flush()?;
        stream.record(meter);
    }
    Ok(())
}

impl Stream {
    /// Records the commands that were acknowledged since the last call, and returns the time.
    fn record(&mut self, meter: &mut Meter) -> Instant {
        let (acknowledged, now) = (self.producer.acknowledged(), Instant::now());
        while self.acknowledged < acknowledged {
            let &(started, end) = self.started.front().expect("acknowledged commands were sent");
            let reached = end.min(acknowledged);
            meter.record(reached - self.acknowledged, started, now);
            self.acknowledged = reached;
            if reached == end {
                self.started.pop_front();
            }
        }
        now
    }

    /// Sends commands while the producer has room. Returns whether any were sent.
    fn send(
        &mut self,
        context: &mut Context<'_>,
        command: &mut [u8],
        now: Instant,
    ) -> Result<bool, ProducerError> {
        let before = self.sent;
        while self.sent < before + COMMANDS_PER_READING {
            command[..SEQUENCE_BYTES].copy_from_slice(&self.sent.to_le_bytes());
            if self.producer.poll_send(context, command)?.is_pending() {
                break;
            }
            self.sent += 1;
        }
        if self.sent > before {
            self.started.push_back((now, self.sent));
        }
        Ok(self.sent > before)
    }
}
