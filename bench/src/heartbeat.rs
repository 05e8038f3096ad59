//! `coracle-bench heartbeat`: compares sending node heartbeats between two cores over their
//! existing connection and as datagrams.
//!
//! The measurements run one after another on loopback, using frames of the peer protocol:
//! 1. **send**: the sender's CPU time for a frame sent alone, and for one added to frames that are
//!    sent anyway, as in a core's event loop;
//! 2. **way**: the one-way latency on an idle connection;
//! 3. **behind bulk**: the one-way latency while the connection is saturated with append frames of
//!    1 MiB. A datagram does not queue behind them.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use clap::Args;
use coracle_engine::raft::{Append, Entry, EntryKind, Message};
use coracle_engine::wire::{FrameDecoder, NodeHeartbeat, NodeHeartbeatFrame, OutBuf};
use coracle_engine::{LogIndex, ShardId, Term};
use hdrhistogram::Histogram;

use crate::report;

/// Payload of each bulk frame.
const BULK_BYTES: usize = 1 << 20;
/// Size of each read, the same as on a core's peer connections.
const RECEIVE_BYTES: usize = 64 << 10;
/// Number of initial heartbeats that are discarded as warm-up.
const WARM_UP: u32 = 200;

/// Largest recordable latency, in nanoseconds.
const WAY_NS_MAX: u64 = 10_000_000_000;

/// Options of `coracle-bench heartbeat`.
#[derive(Args, Clone, Debug)]
pub struct HeartbeatArgs {
    /// Heartbeats per measurement
    #[arg(long, default_value_t = 20_000)]
    count: u32,
    /// Interval between heartbeats in the latency measurements, in microseconds
    #[arg(long, default_value_t = 200)]
    pause_us: u64,
}

/// Runs the command.
///
/// # Errors
/// Returns any I/O error.
pub fn run(args: &HeartbeatArgs) -> io::Result<()> {
    report::print(&format!("send, alone over TCP         {:>8.2} us\n", send_alone_tcp(args)?));
    report::print(&format!("send, alone as a datagram    {:>8.2} us\n", send_alone_udp(args)?));
    report::print(&format!("send, with others over TCP   {:>8.2} us\n", send_along(args)));
    let way = |name: &str, ways: Histogram<u64>| {
        let us = |quantile| ways.value_at_quantile(quantile) as f64 / 1000.0;
        let (half, most) = (us(0.5), us(0.999));
        report::print(&format!("{name} {half:>8.1} us median {most:>9.1} us at 99.9 %\n"));
    };
    way("way, TCP                    ", way_tcp(args, false)?);
    way("way, datagram               ", way_udp(args, false)?);
    way("way behind bulk, TCP        ", way_tcp(args, true)?);
    way("way behind bulk, datagram   ", way_udp(args, true)?);
    Ok(())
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
    Ok((near, far))
}

/// Returns the mean time of `count` calls, in microseconds.
fn each(count: u32, mut call: impl FnMut(u32) -> io::Result<()>) -> io::Result<f64> {
    let begun = Instant::now();
    for number in 0..count {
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
    far.set_read_timeout(Some(Duration::from_millis(200)))?;
    let reading = thread::spawn(move || while far.recv(&mut [0; 64]).is_ok() {});
    let cost = each(args.count, |number| near.send(&heartbeat_frame(number)).map(drop))?;
    drop(reading.join());
    Ok(cost)
}

/// Measures the cost of adding a frame to a buffer that is sent anyway, which involves no system
/// call.
fn send_along(args: &HeartbeatArgs) -> f64 {
    let mut out = OutBuf::new();
    let cost = each(args.count, |number| {
        out.push_node_heartbeat(&NodeHeartbeat { count: number, ..NodeHeartbeat::default() })
            .expect("node heartbeats are short");
        Ok(())
    });
    assert!(!out.is_empty());
    cost.unwrap_or(0.0)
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

/// Reads frames until the other end closes. Returns the arrival time of each heartbeat.
fn receive(mut stream: TcpStream, count: u32) -> Vec<Option<Instant>> {
    let mut came = vec![None; count as usize];
    let (mut decoder, mut received) = (FrameDecoder::new(), BytesMut::new());
    let mut piece = vec![0; RECEIVE_BYTES];
    while let Ok(bytes) = stream.read(&mut piece) {
        if bytes == 0 {
            break;
        }
        received.extend_from_slice(&piece[..bytes]);
        while let Ok(Some(frame)) = decoder.decode(&mut received) {
            if let NodeHeartbeatFrame(heartbeat) = frame {
                came[heartbeat.count as usize] = Some(Instant::now());
            }
        }
    }
    came
}

fn way_tcp(args: &HeartbeatArgs, loaded: bool) -> io::Result<Histogram<u64>> {
    let (mut near, far) = tcp_pair()?;
    let count = args.count.min(5000);
    let reading = thread::spawn(move || receive(far, count));
    let bulk = bulk();
    let mut sent = Vec::new();
    for number in 0..count {
        sent.push(Instant::now());
        near.write_all(&heartbeat_frame(number))?;
        if loaded {
            near.write_all(&bulk)?;
        } else {
            thread::sleep(Duration::from_micros(args.pause_us));
        }
    }
    drop(near);
    Ok(ways(&sent, &reading.join().unwrap_or_default()))
}

fn way_udp(args: &HeartbeatArgs, loaded: bool) -> io::Result<Histogram<u64>> {
    let count = args.count.min(5000);
    let (near, far) = udp_pair()?;
    far.set_read_timeout(Some(Duration::from_millis(200)))?;
    let reading = thread::spawn(move || {
        let mut came = vec![None; count as usize];
        let mut frame = [0; 64];
        while let Ok(bytes) = far.recv(&mut frame) {
            let mut received = BytesMut::from(&frame[..bytes]);
            if let Ok(Some(NodeHeartbeatFrame(heartbeat))) =
                FrameDecoder::new().decode(&mut received)
            {
                came[heartbeat.count as usize] = Some(Instant::now());
            }
        }
        came
    });
    let (mut bulk_near, bulk_far) = tcp_pair()?;
    let bulk_reading = thread::spawn(move || receive(bulk_far, 0));
    let (bulk, done) = (bulk(), Arc::new(AtomicBool::new(false)));
    let is_done = done.clone();
    let loading = thread::spawn(move || {
        while loaded && !is_done.load(Ordering::Relaxed) && bulk_near.write_all(&bulk).is_ok() {}
    });
    let mut sent = Vec::new();
    for number in 0..count {
        sent.push(Instant::now());
        near.send(&heartbeat_frame(number))?;
        thread::sleep(Duration::from_micros(args.pause_us));
    }
    done.store(true, Ordering::Relaxed);
    drop((loading.join(), bulk_reading.join()));
    Ok(ways(&sent, &reading.join().unwrap_or_default()))
}

/// Returns the one-way latencies of the heartbeats that arrived, in nanoseconds.
fn ways(sent: &[Instant], came: &[Option<Instant>]) -> Histogram<u64> {
    let mut ways = Histogram::new_with_bounds(1, WAY_NS_MAX, 3).expect("the bounds are in order");
    for (sent, came) in sent.iter().zip(came).skip(WARM_UP as usize) {
        if let Some(came) = came {
            ways.saturating_record((*came - *sent).as_nanos() as u64);
        }
    }
    ways
}
