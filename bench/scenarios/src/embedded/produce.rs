//! Loads a cluster through one [`Producer`] per shard. Each command starts with its sequence number
//! in its shard.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::Bytes;
use coracle::error::ProducerError;
use coracle::{Client, Producer};
use coracle_bench::driver::calls::Failure;
use coracle_bench::driver::{Kind, Meter, Nanos, OnMark, Plan, TIMED_OUT};
use coracle_bench::frame::Fallible;
use coracle_bench::wait::{answer, thread_waker};

use super::machine::{SEQUENCE_BYTES, Tally};

/// Maximum number of commands sent to one shard between two clock readings.
const COMMANDS_PER_READING: u64 = 256;

/// The commands of one shard.
struct Stream {
    shard: usize,
    producer: Producer,
    /// The sequence number of the producer's first command.
    first: u64,
    sent: u64,
    acknowledged: u64,
    /// For each group of commands in flight, the time at which it was due and the value of `sent`
    /// afterwards.
    groups: VecDeque<(Nanos, u64)>,
}

/// The producers of all shards.
struct Streams<'a> {
    streams: Vec<Stream>,
    /// The stream that gets the next command of an open loop.
    turn: usize,
    command: Vec<u8>,
    context: Context<'a>,
    meter: Meter,
}

/// Waits until every shard commits, then follows `plan`. The sequence numbers continue after the
/// commands in `tallies`. A producer that fails cannot continue, so its failure ends the load.
pub fn produce(
    client: &Client,
    command: &[u8],
    tallies: &[Tally],
    plan: &Plan,
    mark: OnMark<'_>,
) -> Fallible {
    let (mut streams, mut command) = (Vec::new(), command.to_vec());
    for (shard, &Tally { applied: first, .. }) in tallies.iter().enumerate() {
        let window = plan.part(shard as u32, tallies.len() as u32).in_flight as usize;
        let handle = answer("open a shard", client.shard::<Bytes>(shard as u32))?;
        let mut producer = handle.producer().max_in_flight(window);
        command[..SEQUENCE_BYTES].copy_from_slice(&first.to_le_bytes());
        answer("send a first command", producer.send(&command))?;
        let groups = VecDeque::new();
        streams.push(Stream { shard, producer, first, sent: 1, acknowledged: 1, groups });
    }
    streams.iter_mut().try_for_each(|it| answer("commit a first command", it.producer.flush()))?;

    let (waker, meter) = (thread_waker(), Meter::start(plan, 1));
    let mut all =
        Streams { streams, turn: 0, command, context: Context::from_waker(&waker), meter };
    all.meter.stats.acknowledged += tallies.len() as u64;
    let reason = all.run(mark).map_or_else(|it| Failure::from(it.cause).reason, |()| TIMED_OUT);
    all.streams.iter_mut().for_each(|stream| stream.abandon(reason, &mut all.meter));
    all.meter.finish(mark);
    Ok(())
}

impl Streams<'_> {
    fn run(&mut self, mark: OnMark<'_>) -> Result<(), ProducerError> {
        let is_open_loop = self.meter.schedule.is_open_loop();
        loop {
            let (mut now, mut has_work) = (0, false);
            for index in 0..self.streams.len() {
                let stream = &mut self.streams[index];
                now = stream.record(&mut self.meter);
                if is_open_loop || self.meter.schedule.next(now).is_none() {
                    // The producer is not full, so only a flush makes an acknowledgement wake us.
                    _ = stream.producer.poll_flush(&mut self.context)?;
                    has_work |= stream.acknowledged < stream.producer.acknowledged();
                } else {
                    has_work |= self.send(index, now, COMMANDS_PER_READING)?;
                }
            }
            self.meter.drop_late(now);
            let mut left =
                if is_open_loop { COMMANDS_PER_READING * self.streams.len() as u64 } else { 0 };
            while left > 0 && self.send(self.turn, now, 1)? {
                (has_work, left, self.turn) =
                    (true, left - 1, (self.turn + 1) % self.streams.len());
            }
            let dues = || self.streams.iter().filter_map(|it| Some(it.groups.front()?.0));
            if !self.meter.goes_on(now, dues().next().is_none(), |_| dues().min(), mark) {
                return Ok(());
            }
            if !has_work {
                self.meter.park(self.meter.sleep(now));
            }
        }
    }

    /// Sends up to `most` commands that are due at the same time, while the producer at `index` has
    /// room. Returns whether any were sent.
    fn send(&mut self, index: usize, now: Nanos, most: u64) -> Result<bool, ProducerError> {
        let (stream, schedule) = (&mut self.streams[index], &mut self.meter.schedule);
        let Some(due) = schedule.peek(now) else { return Ok(false) };
        let (before, mut result) = (stream.sent, Poll::Pending);
        while stream.sent < before + most && schedule.has_quota() {
            let number = stream.first.wrapping_add(stream.sent);
            self.command[..SEQUENCE_BYTES].copy_from_slice(&number.to_le_bytes());
            match stream.producer.poll_send(&mut self.context, &self.command) {
                Poll::Ready(Ok(())) => stream.sent += u64::from(schedule.take(now).is_some()),
                other => {
                    result = other;
                    break;
                }
            }
        }
        if stream.sent > before {
            stream.groups.push_back((due, stream.sent));
        }
        _ = result?;
        Ok(stream.sent > before)
    }
}

impl Stream {
    /// Records the commands that were acknowledged since the last call, and returns the time.
    fn record(&mut self, meter: &mut Meter) -> Nanos {
        let (acknowledged, now) = (self.producer.acknowledged(), meter.now());
        while self.acknowledged < acknowledged {
            let &(due, end) = self.groups.front().expect("acknowledged commands were sent");
            let reached = end.min(acknowledged);
            meter.succeed(Kind::Write, reached - self.acknowledged, due, now);
            meter.note_wait(self.shard, due, now, true);
            self.acknowledged = reached;
            if reached == end {
                self.groups.pop_front();
            }
        }
        now
    }

    /// Counts the commands that are not acknowledged as failed.
    fn abandon(&mut self, reason: &str, meter: &mut Meter) {
        let now = self.record(meter);
        meter.stats.unknown += self.sent - self.acknowledged;
        for (due, reached) in self.groups.drain(..) {
            meter.fail(Kind::Write, reason, reached - self.acknowledged, due, now);
            meter.note_wait(self.shard, due, now, false);
            self.acknowledged = reached;
        }
    }
}
