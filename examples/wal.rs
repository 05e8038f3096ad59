//! A minimal durable log: append records, wait until they are durable, reopen the log and read them
//! back.
//!
//! Run `cargo run --release --example wal -- /some/directory`. Without an argument, a temporary
//! directory is used.

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

use coracle::wal::{self, Options, Record, RecordView, UringOptions};

/// Record kinds are defined by the application. The log only stores them.
const DEPOSIT: u8 = 1;

/// Any error from opening, using or closing the log.
pub type Failure = Box<dyn Error + Send + Sync>;

fn main() -> ExitCode {
    match write_and_read() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn write_and_read() -> Result<(), Failure> {
    let temporary = tempfile::tempdir()?;
    let dir = std::env::args_os().nth(1).map_or_else(|| temporary.path().into(), PathBuf::from);
    let before = wal::run({
        let dir = dir.clone();
        move |_| async move { write(dir).await }
    })??;
    let after = wal::run(move |_| async move { read(dir).await })??;
    println!("{before} records before, {after} after");
    Ok(())
}

/// Appends ten records and returns the number of records that the log held before.
pub async fn write(dir: PathBuf) -> Result<usize, Failure> {
    let mut count = 0;
    let mut visit = |_: RecordView<'_>| count += 1;
    let (log, recovery) =
        wal::open(&dir, UringOptions::default(), Options::default(), &mut visit).await?;
    println!("opened: {recovery:?}");

    // Appends do not block. The records of one call survive a crash together or not at all.
    let mut last = None;
    for amount in 1..=5_u64 {
        let body = amount.to_le_bytes();
        let one = Record { stream: 0, kind: DEPOSIT, head: b"alice", body: &body };
        let two = Record { head: b"bob", ..one };
        last = Some(log.append(&[one, two])?.end);
    }
    // Waiting for the last record waits for all of them. They most likely share one durable write.
    if let Some(last) = last {
        wal::until_durable(&log, last).await?;
    }
    let stats = log.stats();
    println!("{} records in {} durable writes", stats.records, stats.durable_writes);
    log.close().await;
    Ok(count)
}

/// Returns the number of records in the log.
pub async fn read(dir: PathBuf) -> Result<usize, Failure> {
    let mut count = 0;
    let mut visit = |_: RecordView<'_>| count += 1;
    let (log, _) = wal::open(&dir, UringOptions::default(), Options::default(), &mut visit).await?;
    log.close().await;
    Ok(count)
}
