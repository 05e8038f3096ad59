//! A durable log without Raft: writers append to it, a reader follows it, and the next run
//! recovers it. It works with any async runtime, or none.
//!
//! Run `cargo run --release --example wal -- /some/directory` several times. Without an argument, a
//! temporary directory is used.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use coracle::wal::{Lsn, SharedLog, SharedLogError};
use futures_util::future::{try_join, try_join_all};
use futures_util::{StreamExt, TryStreamExt};

/// Number of concurrent writers. Each appends two records.
const WRITERS: usize = 5;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let temporary = tempfile::tempdir()?;
    let dir = std::env::args_os().nth(1).map_or_else(|| temporary.path().into(), PathBuf::from);
    println!("{} records before", count(&dir)?);
    futures_executor::block_on(write(&dir))?;
    println!("{} records after", count(&dir)?);
    Ok(())
}

/// Appends ten records from several writers, and prints them as they become durable.
pub async fn write(dir: &Path) -> Result<(), Box<dyn Error>> {
    let log = SharedLog::open(dir).await?;
    let printer = print(log.clone(), log.end(), 2 * WRITERS);
    // Concurrent appends share durable writes.
    let writers = try_join_all((1..=WRITERS).map(|n| transfer(log.clone(), n)));
    try_join(printer, writers).await?;
    Ok(log.close().await?)
}

async fn transfer(log: SharedLog, amount: usize) -> Result<(), SharedLogError> {
    // After a crash, the log has both records or neither.
    let span = log.append_all(&[format!("alice -{amount}"), format!("bob +{amount}")]).await?;
    println!("durable from {} to {}", span.start, span.end);
    Ok(())
}

async fn print(log: SharedLog, from: Lsn, count: usize) -> Result<(), SharedLogError> {
    let mut records = log.follow(from).take(count);
    while let Some(record) = records.try_next().await? {
        println!("{}: {:?}", record.start, record.payload);
    }
    Ok(())
}

/// Counts the records of the log, without an async runtime.
pub fn count(dir: &Path) -> Result<usize, SharedLogError> {
    let log = SharedLog::open(dir).wait()?;
    let (mut position, mut count) = (log.first(), 0);
    while position < log.end() {
        for record in log.read(position).wait()? {
            count += 1;
            position = record.end;
        }
    }
    Ok(count)
}
