//! The scenario `heartbeat`: compares sending node heartbeats between two cores over their
//! existing connection and as datagrams.
//!
//! The measurements run one after another on loopback, using frames of the peer protocol:
//! 1. **send**: the sender's CPU time for a frame sent alone, and for one added to frames that are
//!    sent anyway, as in a core's event loop;
//! 2. **way**: the one-way latency on an idle connection;
//! 3. **behind bulk**: the one-way latency while the connection is saturated with append frames of
//!    1 MiB. A datagram does not queue behind them.
//!
//! A lost heartbeat is counted, and its latency is the time until the receiver stopped waiting.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use clap::Args;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_bench::interrupt::{self, check_interrupt};
use coracle_bench::latency::{LatencySummary, latency_histogram};
use coracle_bench::{frame, page, report};
use coracle_engine::transport::wire::{FrameDecoder, NodeHeartbeat, NodeHeartbeatFrame, OutBuf};
use coracle_raft::{Append, Entry, EntryKind, Message};
use serde::Serialize;
use thiserror::Error;

/// Payload of each bulk frame.
const BULK_BYTES: usize = 1 << 20;
/// Size of each read, the same as on a core's peer connections.
const RECEIVE_BYTES: usize = 64 << 10;
/// Maximum number of heartbeats in a latency measurement.
const TIMED_MAX: u32 = 5000;
/// Maximum number of heartbeats that warm up a latency measurement.
const WARM_UP_MAX: u32 = 200;
/// How long a receiver waits for more datagrams after the last one was sent.
const SILENCE: Duration = Duration::from_millis(200);

/// Options of the scenario `heartbeat`.
#[derive(Args, Clone, Debug)]
pub struct HeartbeatArgs {
    /// Heartbeats per measurement; the latency measurements use at most 5000
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    count: u32,
    /// Interval between heartbeats in the latency measurements, in microseconds
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(0..=60_000_000))]
    pause_us: u64,
}

impl HeartbeatArgs {
    /// Returns the number of heartbeats that precede the timed ones.
    fn warm_up(&self) -> u32 {
        (self.count / 10).min(WARM_UP_MAX)
    }

    /// Returns the number of heartbeats in a latency measurement, including the warm-up.
    fn total(&self) -> u32 {
        self.warm_up() + self.count.min(TIMED_MAX)
    }

    fn pause(&self) -> io::Result<()> {
        interrupt::sleep(Duration::from_micros(self.pause_us)).map_err(io::Error::other)
    }
}

/// The reason that a run has no valid result.
#[derive(Debug, Error)]
pub enum HeartbeatError {
    /// A socket failed.
    #[error("cannot send heartbeats over the loopback interface: {0}")]
    Io(#[from] io::Error),
    /// A measurement has no samples.
    #[error("no heartbeat arrived in the measurement {0:?}; check the firewall rules for loopback")]
    AllLost(&'static str),
}

/// The sender's mean time per heartbeat.
#[derive(Debug, Serialize)]
struct Cost {
    name: &'static str,
    mean_us: f64,
}

/// The one-way latency of heartbeats.
#[derive(Debug, Serialize)]
struct Way {
    name: &'static str,
    lost: u64,
    latency: LatencySummary,
}

#[derive(Debug, Default, Serialize)]
struct Summary {
    sends: Vec<Cost>,
    ways: Vec<Way>,
}

/// The times of each heartbeat in a latency measurement.
struct Times {
    sent: Vec<Instant>,
    came: Vec<Option<Instant>>,
}

/// Runs the scenario.
pub fn run(args: &HeartbeatArgs) -> Result<(), HeartbeatError> {
    frame::begin();
    let mut summary = Summary::default();
    let ending = measure(args, &mut summary);
    frame::conclude(&summary, ending)
}

fn measure(args: &HeartbeatArgs, summary: &mut Summary) -> Result<(), HeartbeatError> {
    let mut send = |name, mean_us: f64| {
        report::print(&format!("{name:<28} {mean_us:>8.2} us\n"));
        summary.sends.push(Cost { name, mean_us });
    };
    send("send, alone over TCP", send_alone_tcp(args)?);
    send("send, alone as a datagram", send_alone_udp(args)?);
    send("send, with others over TCP", send_along(args)?);
    let mut way = |name, times| summary.add_way(name, &times, args.warm_up());
    way("way, TCP", way_tcp(args, false)?)?;
    way("way, datagram", way_udp(args, false)?)?;
    way("way behind bulk, TCP", way_tcp(args, true)?)?;
    way("way behind bulk, datagram", way_udp(args, true)?)
}

impl Summary {
    /// Prints and adds a measurement that has just ended. Fails if no heartbeat arrived.
    fn add_way(
        &mut self,
        name: &'static str,
        times: &Times,
        warm_up: u32,
    ) -> Result<(), HeartbeatError> {
        let (mut latencies, mut lost, end) = (latency_histogram(), 0, Instant::now());
        for (sent, came) in times.sent.iter().zip(&times.came).skip(warm_up as usize) {
            lost += u64::from(came.is_none());
            latencies.saturating_record((came.unwrap_or(end) - *sent).as_nanos() as u64);
        }
        page::distribution(page::DISTRIBUTION, name, &latencies);
        let latency = LatencySummary::from(&latencies);
        report::print(&format!(
            "{name:<28} {:>8.1} us median {:>9.1} us at 99.9 %, {lost} of {} lost\n",
            latency.p50_us, latency.p999_us, latency.count
        ));
        self.ways.push(Way { name, lost, latency });
        if lost == latencies.len() { Err(HeartbeatError::AllLost(name)) } else { Ok(()) }
    }
}

fn heartbeat_frame(number: u32) -> Bytes {
    let mut out = OutBuf::new();
    out.push_node_heartbeat(&NodeHeartbeat { count: number, ..NodeHeartbeat::default() })
        .expect("node heartbeats are short");
    joined(&mut out)
}

fn joined(out: &mut OutBuf) -> Bytes {
    let mut pieces = Vec::new();
    out.take(&mut pieces);
    pieces.concat().into()
}

fn tcp_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    near.set_nodelay(true)?;
    Ok((near, listener.accept()?.0))
}

fn udp_pair() -> io::Result<(UdpSocket, UdpSocket)> {
    let (near, far) =
        (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?, UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?);
    near.connect(far.local_addr()?)?;
    far.connect(near.local_addr()?)?;
    far.set_read_timeout(Some(SILENCE))?;
    Ok((near, far))
}

/// Returns the mean time of `count` calls, in microseconds.
fn each(count: u32, mut call: impl FnMut(u32) -> io::Result<()>) -> io::Result<f64> {
    let begun = Instant::now();
    for number in 0..count {
        check_interrupt()?;
        call(number)?;
    }
    Ok(begun.elapsed().as_secs_f64() * 1e6 / f64::from(count))
}

fn send_alone_tcp(args: &HeartbeatArgs) -> io::Result<f64> {
    let (mut near, mut far) = tcp_pair()?;
    let reading = thread::spawn(move || io::copy(&mut far, &mut io::sink()));
    let cost = each(args.count, |number| near.write_all(&heartbeat_frame(number)))?;
    drop(near);
    drop(reading.join());
    Ok(cost)
}

fn send_alone_udp(args: &HeartbeatArgs) -> io::Result<f64> {
    let (near, far) = udp_pair()?;
    thread::scope(|scope| {
        scope.spawn(|| while far.recv(&mut [0; 64]).is_ok() {});
        each(args.count, |number| near.send(&heartbeat_frame(number)).map(drop))
    })
}

/// Measures the cost of adding a frame to a buffer that is sent anyway, which involves no system
/// call.
fn send_along(args: &HeartbeatArgs) -> io::Result<f64> {
    let mut out = OutBuf::new();
    let cost = each(args.count, |number| {
        out.push_node_heartbeat(&NodeHeartbeat { count: number, ..NodeHeartbeat::default() })
            .expect("node heartbeats are short");
        Ok(())
    })?;
    assert!(!out.is_empty());
    Ok(cost)
}

fn bulk() -> Bytes {
    let entry = Entry {
        term: Term(1),
        index: LogIndex(1),
        kind: EntryKind::Normal,
        payload: vec![7; BULK_BYTES].into(),
    };
    let append = Append {
        term: Term(1),
        prev_index: LogIndex(0),
        prev_term: Term(0),
        commit: LogIndex(0),
        entries: vec![entry],
    };
    let mut out = OutBuf::new();
    out.push_message(ShardId(0), &Message::Append(append)).expect("it fits a frame");
    joined(&mut out)
}

/// Decodes the frames in `received`, and notes in `came` that their heartbeats have arrived.
fn note_arrivals(
    decoder: &mut FrameDecoder,
    received: &mut BytesMut,
    came: &mut [Option<Instant>],
) -> io::Result<()> {
    while let Some(frame) = decoder.decode(received).map_err(io::Error::other)? {
        if let NodeHeartbeatFrame(heartbeat) = frame
            && let Some(time) = came.get_mut(heartbeat.count as usize)
        {
            *time = Some(Instant::now());
        }
    }
    Ok(())
}

/// Reads frames until the other end closes. Returns the arrival time of each heartbeat.
fn receive(mut stream: TcpStream, count: u32) -> io::Result<Vec<Option<Instant>>> {
    let mut came = vec![None; count as usize];
    let (mut decoder, mut received) = (FrameDecoder::new(), BytesMut::new());
    let mut piece = vec![0; RECEIVE_BYTES];
    loop {
        let bytes = stream.read(&mut piece)?;
        if bytes == 0 {
            return Ok(came);
        }
        received.extend_from_slice(&piece[..bytes]);
        note_arrivals(&mut decoder, &mut received, &mut came)?;
    }
}

/// Receives datagrams until the sender is `done` and no more arrive. Returns the arrival time of
/// each heartbeat.
fn receive_datagrams(
    socket: &UdpSocket,
    count: u32,
    done: &AtomicBool,
) -> io::Result<Vec<Option<Instant>>> {
    let (mut came, mut frame) = (vec![None; count as usize], [0; 64]);
    loop {
        let was_done = done.load(Ordering::Acquire);
        match socket.recv(&mut frame) {
            Ok(bytes) => {
                let mut received = BytesMut::from(&frame[..bytes]);
                note_arrivals(&mut FrameDecoder::new(), &mut received, &mut came)?;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) if was_done => return Ok(came),
            Err(_) => {}
        }
    }
}

/// Passes the heartbeats of a latency measurement to `send`. Returns the time of each call.
fn send_timed(
    args: &HeartbeatArgs,
    mut send: impl FnMut(Bytes) -> io::Result<()>,
) -> io::Result<Vec<Instant>> {
    let timed = |number| {
        check_interrupt()?;
        let at = Instant::now();
        send(heartbeat_frame(number)).map(|()| at)
    };
    (0..args.total()).map(timed).collect()
}

fn join<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn way_tcp(args: &HeartbeatArgs, loaded: bool) -> io::Result<Times> {
    let ((mut near, far), bulk) = (tcp_pair()?, bulk());
    thread::scope(|scope| {
        let reading = scope.spawn(|| receive(far, args.total()));
        let sent = send_timed(args, |frame| {
            near.write_all(&frame)?;
            if loaded { near.write_all(&bulk) } else { args.pause() }
        });
        drop(near);
        Ok(Times { came: join(reading)?, sent: sent? })
    })
}

fn way_udp(args: &HeartbeatArgs, loaded: bool) -> io::Result<Times> {
    let ((near, far), (mut bulk_near, bulk_far)) = (udp_pair()?, tcp_pair()?);
    let (bulk, done) = (bulk(), &AtomicBool::new(false));
    thread::scope(|scope| {
        let reading = scope.spawn(|| receive_datagrams(&far, args.total(), done));
        scope.spawn(|| receive(bulk_far, 0));
        let loading = scope.spawn(move || {
            while loaded && !done.load(Ordering::Relaxed) {
                bulk_near.write_all(&bulk)?;
            }
            io::Result::Ok(())
        });
        let sent = send_timed(args, |frame| near.send(&frame).and_then(|_| args.pause()));
        done.store(true, Ordering::Release);
        join(loading)?;
        Ok(Times { came: join(reading)?, sent: sent? })
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use coracle_bench::testing::parse;

    use super::*;

    #[test]
    fn the_warm_up_leaves_all_heartbeats_to_the_measurement() {
        run(&parse(["test", "--count", "10"])).unwrap();
        let found = frame::recorded();
        let counts = found["ways"].as_array().unwrap().iter().map(|way| &way["latency"]["count"]);
        assert_eq!(Vec::from_iter(counts), [10; 4], "{found}");
    }

    #[test]
    fn a_long_pause_loses_no_datagram() {
        let args = parse(["test", "--count", "2", "--pause-us", "300000"]);
        assert!(way_udp(&args, false).unwrap().came.iter().all(Option::is_some));
    }

    #[test]
    fn lost_heartbeats_are_in_the_counts_and_latencies() {
        let sent = Instant::now() - Duration::from_secs(1);
        let times = |came: [_; 2]| Times { sent: vec![sent; 2], came: came.into() };
        let mut summary = Summary::default();
        summary.add_way("half", &times([Some(sent), None]), 0).unwrap();
        let Way { lost, latency, .. } = &summary.ways[0];
        assert_eq!((*lost, latency.count), (1, 2));
        assert!(latency.max_us >= 1e6, "{latency:?}");
        assert!(summary.add_way("none", &times([None, None]), 0).is_err());
    }
}
