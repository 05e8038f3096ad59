//! Measures durable appends from tokio to Coracle's write-ahead log, okaywal and raft-engine.

mod load;
mod logs;
mod peers;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use crate::load::{Load, Measured};
use crate::logs::Subject;

type Failure = Box<dyn Error + Send + Sync>;

/// Measures durable appends from tokio, and prints a Markdown table.
#[derive(Parser)]
struct Args {
    /// An existing directory on the disk to measure.
    #[arg(long)]
    dir: PathBuf,
    /// The logs to measure, and how they are called. The default is all.
    #[arg(long, value_delimiter = ',')]
    logs: Vec<Subject>,
    /// Numbers of tasks. Each has one append in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,64,1024")]
    writers: Vec<usize>,
    /// Sizes of a record, at least 8.
    #[arg(long, value_delimiter = ',', default_value = "128,1024",
        value_parser = clap::value_parser!(u32).range(8..))]
    bytes: Vec<u32>,
    /// Duration of each measurement. A warm-up of half that time comes first.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    millis: u32,
    /// Number of times that the logs take turns. The table shows the median run of each.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Overrides `SharedLogOptions::spin`.
    #[arg(long)]
    spin_micros: Option<u64>,
}

fn main() -> Result<(), Failure> {
    let mut args = Args::parse();
    if args.logs.is_empty() {
        args.logs = <Subject as clap::ValueEnum>::value_variants().to_vec();
    }
    println!(
        "| writers | bytes | log | appends/s | slowest run | fastest run | p50 µs | p99 µs | CPUs |"
    );
    println!("|--:|--:|---|--:|--:|--:|--:|--:|--:|");
    for &writers in &args.writers {
        for &bytes in &args.bytes {
            let duration = Duration::from_millis(args.millis.into());
            compare(&args, Load { writers, bytes: bytes as usize, duration })?;
        }
    }
    Ok(())
}

fn compare(args: &Args, load: Load) -> Result<(), Failure> {
    let mut results = vec![Vec::new(); args.logs.len()];
    for _ in 0..args.runs {
        for (subject, runs) in args.logs.iter().zip(&mut results) {
            let dir = tempfile::tempdir_in(&args.dir)?;
            let spin = args.spin_micros.map(Duration::from_micros);
            runs.push(load.run(subject.open(dir.path(), load.writers, spin)?)?);
            // Keep the file system's work for the deleted files out of the next measurement.
            dir.close()?;
            std::fs::File::open(&args.dir)?.sync_all()?;
        }
    }
    for (subject, runs) in args.logs.iter().zip(&mut results) {
        runs.sort_by_key(|run| run.rate);
        let Measured { rate, p50, p99, cpus } = runs[runs.len() / 2];
        println!(
            "| {} | {} | {subject} | {rate} | {} | {} | {} | {} | {cpus:.2} |",
            load.writers,
            load.bytes,
            runs[0].rate,
            runs[runs.len() - 1].rate,
            p50.as_micros(),
            p99.as_micros(),
        );
    }
    Ok(())
}
