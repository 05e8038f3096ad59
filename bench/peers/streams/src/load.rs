//! The load: one producer and one consumer on each stream, as in `coracle-bench scenario follow`.

use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::Result;

/// The size of a message.
pub const MESSAGE_BYTES: usize = 256;

/// The settings of one measurement.
#[derive(Clone, Copy)]
pub struct Load {
    pub length: Duration,
    pub streams: u32,
    /// The limit on unacknowledged messages, for all streams together.
    pub in_flight: u64,
    /// The number of messages that are sent together.
    pub batch: u64,
    pub mode: Mode,
}

/// How a batch is sent.
#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    /// As independent messages.
    Plain,
    /// As a transaction.
    Atomic,
    /// With the fast ingest protocol of NATS.
    Fast,
}

/// Appends to one stream.
pub trait Producer: Send + 'static {
    /// Sends a batch, without waiting for a reply.
    fn send(&mut self, batch: &[[u8; MESSAGE_BYTES]]) -> Result<()>;

    /// Waits until the oldest unacknowledged batch is durable on a majority.
    fn wait(&mut self) -> Result<()>;
}

/// Reads one stream from its start.
pub trait Consumer: Send + 'static {
    /// Waits for the next message.
    fn receive(&mut self) -> Result<&[u8]>;
}

/// The number of messages that a thread has completed.
enum Completed {
    Appended(u64),
    Consumed(u64),
}

impl Load {
    /// Runs the load until every message is acknowledged and consumed. Returns the rates as JSON.
    pub fn run(self, streams: Vec<(impl Producer, impl Consumer)>) -> Result<String> {
        let (sender, results) = mpsc::channel();
        let (began, cpu_before) = (Instant::now(), cpu_seconds()?);
        for (stream, (producer, consumer)) in (0..).zip(streams) {
            let (appended, consumed) = (sender.clone(), sender.clone());
            thread::spawn(move || appended.send(self.produce(stream, producer, began)));
            thread::spawn(move || consumed.send(consume(stream, consumer)));
        }
        drop(sender);

        let (mut appended, mut consumed) = (0, 0);
        for result in results {
            match result? {
                Completed::Appended(count) => appended += count,
                Completed::Consumed(count) => consumed += count,
            }
        }
        if consumed != appended {
            return Err(
                format!("{appended} messages were appended, but {consumed} consumed").into()
            );
        }
        let seconds = began.elapsed().as_secs_f64();
        let (rate, cores) = (consumed as f64 / seconds, (cpu_seconds()? - cpu_before) / seconds);
        Ok(format!(
            r#"{{"verified":{consumed},"consumed_per_second":{rate},"generator_cores":{cores}}}"#
        ))
    }

    fn produce(
        self,
        stream: u32,
        mut producer: impl Producer,
        began: Instant,
    ) -> Result<Completed> {
        let window = self.in_flight / u64::from(self.streams) / self.batch;
        let (mut sent, mut unacknowledged, mut is_over) = (0, 0, false);
        let mut batch = Vec::new();
        while !is_over || unacknowledged > 0 {
            if is_over || unacknowledged == window {
                producer.wait()?;
                unacknowledged -= 1;
                continue;
            }
            is_over = began.elapsed() >= self.length;
            let end = sent + self.batch;
            batch.clear();
            batch.extend((sent..end).map(|at| message(stream, at, is_over && at + 1 == end)));
            producer.send(&batch)?;
            sent = end;
            unacknowledged += 1;
        }
        Ok(Completed::Appended(sent))
    }
}

/// Verifies that the messages are intact and in order, up to the producer's last one.
fn consume(stream: u32, mut consumer: impl Consumer) -> Result<Completed> {
    let mut count = 0;
    loop {
        let found = consumer.receive()?;
        if found == message(stream, count, false) {
            count += 1;
        } else if found == message(stream, count, true) {
            return Ok(Completed::Consumed(count + 1));
        } else {
            return Err(format!("message {count} of stream {stream} is wrong").into());
        }
    }
}

fn message(stream: u32, number: u64, is_last: bool) -> [u8; MESSAGE_BYTES] {
    let mut message = [number as u8; MESSAGE_BYTES];
    message[..4].copy_from_slice(&stream.to_le_bytes());
    message[4..12].copy_from_slice(&number.to_le_bytes());
    message[12] = is_last.into();
    message
}

/// Returns the user and system time of this process.
fn cpu_seconds() -> Result<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, after_name) = stat.rsplit_once(')').ok_or("/proc/self/stat has no name")?;
    let times = after_name.split_whitespace().skip(11).take(2);
    times.map(|ticks| Ok(ticks.parse::<f64>()? / TICKS_PER_SECOND)).sum()
}
