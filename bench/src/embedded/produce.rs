//! Loads a cluster through one [`Producer`] per shard. Each command starts with its sequence number
//! in its shard.

use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use coracle::{Client, Producer, ProducerError, ShardId};

use super::machine::{FILLER, SEQUENCE_BYTES, Tally};
use crate::harness::drive::{DriveError, Plan, TIMED_OUT};
use crate::harness::failure::Failure;
use crate::harness::meter::{Driven, Mark, Meter};
use crate::harness::schedule::{NOT_SENT, Schedule};
use crate::harness::wait::{Deadline, PARK_MAX, thread_waker};

/// Maximum number of commands sent to one shard between two clock readings.
const COMMANDS_PER_READING: u64 = 256;

/// The commands of one shard.
struct Stream {
    producer: Producer,
    is_first_shard: bool,
    /// The sequence number of the producer's first command.
    first: u64,
    sent: u64,
    acknowledged: u64,
    /// For each group of commands in flight, the time at which it was due and the value of `sent`
    /// afterwards.
    started: VecDeque<(Instant, u64)>,
    /// The shard's part of an open loop.
    schedule: Option<Schedule>,
}

/// The producers of all shards.
struct Streams {
    streams: Vec<Stream>,
    command: Vec<u8>,
    meter: Meter,
}

/// Waits until every shard commits, then follows `plan`. The sequence numbers continue after the
/// commands in `tallies`. A producer that fails cannot continue, so its failure ends the run.
///
/// # Errors
/// Fails if a shard does not accept its first command.
pub fn produce(
    client: &Client,
    Plan { demand, rate, timeout }: Plan,
    tallies: &[Tally],
    mut mark: impl FnMut(Mark<'_>),
) -> Result<Driven, DriveError> {
    let new_stream = |(shard, tally): (u32, &Tally)| {
        let window = (demand.in_flight + shard as usize) / demand.shards as usize;
        Stream {
            producer: client.producer(ShardId(shard)).max_in_flight(window),
            is_first_shard: shard == 0,
            first: tally.applied,
            sent: 0,
            acknowledged: 0,
            started: VecDeque::new(),
            schedule: None,
        }
    };
    let streams = (0..).zip(tallies).map(new_stream).collect();
    let command = vec![FILLER; demand.value_bytes];
    let mut all = Streams { streams, command, meter: Meter::default() };
    let waker = thread_waker();
    let mut context = Context::from_waker(&waker);
    all.probe(&mut context, timeout)?;

    let mut now = Instant::now();
    for (shard, stream) in (0..).zip(&mut all.streams) {
        stream.schedule = rate.map(|rate| {
            let start = now + Duration::from_secs_f64(f64::from(shard) / rate);
            Schedule::new(start, rate / f64::from(demand.shards), timeout)
        });
    }
    let times = (now + demand.warmup, demand.duration);
    let mut result = Ok(());
    while result.is_ok() && all.meter.advance(now, times, &mut mark) {
        result = all.turn(&mut context, COMMANDS_PER_READING);
        now = Instant::now();
    }
    all.meter.end(now, &mut mark);
    let result = result.and_then(|()| all.drain(&mut context, now, timeout));
    let kind = result.map_or_else(|error| Failure::from(error.cause).kind, |()| TIMED_OUT);
    all.streams.iter_mut().for_each(|stream| stream.abandon(kind, now, &mut all.meter));
    Ok(all.meter.finish(mark))
}

impl Streams {
    /// Commits one command in every shard.
    fn probe(&mut self, context: &mut Context<'_>, timeout: Duration) -> Result<(), DriveError> {
        let refused = |shard, error: ProducerError| DriveError::Refused {
            shard: ShardId(shard),
            reason: error.cause.to_string(),
        };
        for (shard, stream) in (0..).zip(&mut self.streams) {
            let sent = stream.send(context, &mut self.command, Instant::now(), 1);
            sent.map_err(|error| refused(shard, error))?;
        }
        let mut deadline = Deadline::after(timeout);
        for (shard, stream) in (0..).zip(&mut self.streams) {
            deadline.wait(stream.producer.flush()).transpose().map_err(|it| refused(shard, it))?;
            stream.record(&mut self.meter);
        }
        Ok(())
    }

    /// Records the acknowledged commands, and sends those that are due. A closed loop sends up to
    /// `most` per shard. Parks the thread if there is nothing to send.
    fn turn(&mut self, context: &mut Context<'_>, most: u64) -> Result<(), ProducerError> {
        let (mut has_sent, mut sleep) = (false, PARK_MAX);
        for stream in &mut self.streams {
            if (stream.schedule.is_some() || most == 0)
                && let Poll::Ready(result) = stream.producer.poll_flush(context)
            {
                // The producer is not full, so only a flush makes an acknowledgement wake us.
                result?;
            }
            let now = stream.record(&mut self.meter);
            let Some(schedule) = &mut stream.schedule else {
                has_sent |= stream.send(context, &mut self.command, now, most)?;
                continue;
            };
            if let Some((commands, due)) = schedule.drop_late(now) {
                self.meter.record_failure(NOT_SENT, commands, due, now);
            }
            has_sent |= stream.send_due(context, &mut self.command, now)?;
            sleep = stream.schedule.iter().fold(sleep, |sleep, it| sleep.min(it.sleep(now)));
        }
        if !has_sent {
            self.meter.park(sleep);
        }
        Ok(())
    }

    /// Waits until the commands that were due before `end` are acknowledged.
    fn drain(
        &mut self,
        context: &mut Context<'_>,
        end: Instant,
        timeout: Duration,
    ) -> Result<(), ProducerError> {
        self.streams.iter_mut().flat_map(|it| &mut it.schedule).for_each(|it| it.close(end));
        let mut deadline = Deadline::after(timeout);
        while !self.streams.iter().all(Stream::is_drained) && !deadline.has_passed() {
            self.turn(context, 0)?;
        }
        Ok(())
    }
}

impl Stream {
    /// Records the commands that were acknowledged since the last call, and returns the time.
    fn record(&mut self, meter: &mut Meter) -> Instant {
        let (acknowledged, now) = (self.producer.acknowledged(), Instant::now());
        if self.is_first_shard
            && self.acknowledged < acknowledged
            && let Some(&(started, _)) = self.started.front()
        {
            meter.end_stall(started, now);
        }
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

    /// Sends up to `most` commands that were due at `due`, while the producer has room. Returns
    /// whether any were sent.
    fn send(
        &mut self,
        context: &mut Context<'_>,
        command: &mut [u8],
        due: Instant,
        most: u64,
    ) -> Result<bool, ProducerError> {
        let (before, mut result) = (self.sent, Ok(()));
        while self.sent < before + most {
            let number = self.first.wrapping_add(self.sent);
            command[..SEQUENCE_BYTES].copy_from_slice(&number.to_le_bytes());
            match self.producer.poll_send(context, command) {
                Poll::Ready(Ok(())) => self.sent += 1,
                Poll::Ready(Err(error)) => {
                    result = Err(error);
                    break;
                }
                Poll::Pending => break,
            }
        }
        if self.sent > before {
            self.started.push_back((due, self.sent));
        }
        result.map(|()| self.sent > before)
    }

    /// Like [`Stream::send`], for the commands of an open loop that are due at `now`.
    fn send_due(
        &mut self,
        context: &mut Context<'_>,
        command: &mut [u8],
        now: Instant,
    ) -> Result<bool, ProducerError> {
        let before = self.sent;
        while self.sent < before + COMMANDS_PER_READING
            && let Some(due) = self.schedule.as_ref().and_then(|schedule| schedule.peek(now))
            && self.send(context, command, due, 1)?
        {
            self.schedule.iter_mut().for_each(Schedule::advance);
        }
        Ok(self.sent > before)
    }

    fn is_drained(&self) -> bool {
        self.started.is_empty() && self.schedule.as_ref().is_none_or(Schedule::is_done)
    }

    /// Counts the commands that were due before `end` and are not acknowledged as failed.
    fn abandon(&mut self, kind: &str, end: Instant, meter: &mut Meter) {
        let now = self.record(meter);
        meter.driven.unknown += self.sent - self.acknowledged;
        if let Some(&(started, _)) = self.started.front().filter(|_| self.is_first_shard) {
            meter.note_wait(started, now);
        }
        for (started, reached) in self.started.drain(..) {
            meter.record_failure(kind, reached - self.acknowledged, started, now);
            self.acknowledged = reached;
        }
        if let Some((commands, due)) = self.schedule.as_mut().and_then(|it| it.drop_before(end)) {
            meter.record_failure(NOT_SENT, commands, due, now);
        }
    }
}
