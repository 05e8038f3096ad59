//! Appends and consumes messages on Redis Streams or NATS JetStream, and prints the rates as JSON.

mod load;
mod nats;
mod redis;
mod wire;

use std::error::Error;
use std::net::{Ipv4Addr, TcpListener};
use std::process::ExitCode;
use std::time::Duration;

use crate::load::{Load, Mode};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str = "usage: streams-peer free-ports COUNT
       streams-peer redis|nats SECONDS STREAMS IN_FLIGHT BATCH plain|atomic|fast PORT...";

fn main() -> ExitCode {
    let args = Vec::from_iter(std::env::args().skip(1));
    match run(&Vec::from_iter(args.iter().map(String::as_str))) {
        Ok(output) => {
            println!("{output}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("streams-peer: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[&str]) -> Result<String> {
    if let ["free-ports", count] = args {
        return free_ports(count.parse()?);
    }
    let [system, seconds, streams, in_flight, batch, mode, ports @ ..] = args else {
        return Err(USAGE.into());
    };
    let load = Load {
        length: Duration::from_secs(seconds.parse()?),
        streams: streams.parse()?,
        in_flight: in_flight.parse()?,
        batch: batch.parse()?,
        mode: match (*system, *mode) {
            (_, "plain") => Mode::Plain,
            (_, "atomic") => Mode::Atomic,
            ("nats", "fast") => Mode::Fast,
            _ => return Err(format!("{system} has no mode {mode}").into()),
        },
    };
    if !(1..=load.in_flight).contains(&load.batch.saturating_mul(load.streams.into())) {
        return Err("STREAMS times BATCH must be between 1 and IN_FLIGHT".into());
    }
    let ports = ports.iter().map(|port| Ok(port.parse()?)).collect::<Result<Vec<u16>>>()?;
    match (*system, &ports[..]) {
        ("redis", &[primary]) => load.run(redis::prepare(primary, &load)?),
        ("nats", [_, _, _]) => load.run(nats::prepare(&ports, &load)?),
        _ => Err("expected redis and the port of its primary, or nats and three ports".into()),
    }
}

/// Returns distinct ports that are free at the moment.
fn free_ports(count: usize) -> Result<String> {
    let bind = |_| Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
    let listeners = (0..count).map(bind).collect::<Result<Vec<_>>>()?;
    let ports = listeners.iter().map(|listener| Ok(listener.local_addr()?.port().to_string()));
    Ok(ports.collect::<Result<Vec<_>>>()?.join(" "))
}
