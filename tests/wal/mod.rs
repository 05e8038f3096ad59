//! Tests of the write-ahead log without Raft, on a real disk.

#[path = "../../examples/wal.rs"]
#[allow(dead_code, reason = "its `main`")]
mod example;

mod appends;
mod on_core;
mod opening;
mod reads;

use std::path::Path;

use coracle::wal::{Lsn, SharedLog, SharedLogOptions, StoredRecord};

use crate::support::wait;

/// Returns options with the smallest segments, and a timeout that suits a busy machine.
fn small() -> SharedLogOptions {
    let mut options = SharedLogOptions::default();
    options.segment_bytes = 64 << 10;
    options.lock_timeout = wait::SOON;
    options
}

fn open(dir: impl AsRef<Path>) -> SharedLog {
    let mut options = SharedLogOptions::default();
    options.lock_timeout = wait::SOON;
    SharedLog::open_with(dir, options).wait().unwrap()
}

/// Reads to the end of the log, and checks that each record starts where the previous one ends.
fn read_all(log: &SharedLog, mut position: Lsn) -> Vec<StoredRecord> {
    let mut all = Vec::new();
    loop {
        let records = log.read(position).wait().unwrap();
        if records.is_empty() {
            return all;
        }
        for record in records {
            assert_eq!(record.start, position);
            position = record.end;
            all.push(record);
        }
    }
}

/// Returns the total size of the files in `dir`.
fn disk_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap();
    // The log may rename a file at any time.
    files.filter_map(|file| file.unwrap().metadata().ok()).map(|file| file.len()).sum()
}

/// Runs `future` on a new tokio runtime, and panics if it hangs.
fn on_tokio<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(4 * wait::SOON, future).await.unwrap() })
}

#[test]
fn each_run_of_the_example_finds_the_records_of_those_before() {
    let dir = tempfile::tempdir().unwrap();
    for runs in 0..3 {
        assert_eq!(example::count(dir.path()).unwrap(), runs * 10);
        on_tokio(example::write(dir.path())).unwrap();
    }
}
