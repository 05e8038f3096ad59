//! Opening, closing and crashing.

use std::time::Duration;

use coracle::wal::{Lsn, SharedLog, SharedLogError};
use coracle_testkit::process::Process;
use futures_util::FutureExt;

use crate::support::child;
use crate::wal::wait::{self, SOON};
use crate::wal::{open, read_all, small};

#[track_caller]
fn assert_in_use(dir: &std::path::Path) {
    let mut options = small();
    options.lock_timeout = Duration::ZERO;
    let error = SharedLog::open_with(dir, options).wait().unwrap_err();
    assert!(matches!(error, SharedLogError::InUse { .. }), "{error}");
    assert!(error.to_string().contains(dir.to_str().unwrap()), "{error}");
}

#[test]
fn a_log_is_in_use_until_one_handle_closes_it() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(&dir);
    let other = log.clone();
    assert_in_use(dir.path());
    let queued = other.append("queued").enqueue().wait().unwrap();
    log.close().wait().unwrap();
    queued.now_or_never().unwrap().unwrap();
    assert!(matches!(other.append("late").wait(), Err(SharedLogError::Closed { .. })));
    assert!(matches!(other.read(Lsn(0)).wait(), Err(SharedLogError::Closed { .. })));
    other.close().wait().unwrap();
    assert_eq!(read_all(&open(&dir), Lsn(0)).len(), 1);
}

#[test]
fn dropping_the_last_handle_finishes_the_queued_appends_even_inside_an_executor() {
    let dir = tempfile::tempdir().unwrap();
    let queued = futures_executor::block_on(async {
        let (log, mut queued) = (open(&dir), Vec::new());
        for _ in 0..1000 {
            queued.push(log.append([3; 1000]).enqueue().await.unwrap());
        }
        queued
    });
    let ends = queued.into_iter().map(|queued| queued.now_or_never().unwrap().unwrap().end);
    assert!(ends.eq(read_all(&open(&dir), Lsn(0)).iter().map(|record| record.end)));
}

#[test]
fn a_cancelled_open_releases_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    drop(SharedLog::open(&dir).now_or_never());
    wait::until("the log's files", SOON, || match crate::wal::disk_bytes(dir.path()) {
        0 => Err("none".to_owned()),
        _ => Ok(()),
    });
    open(&dir).append("record").wait().unwrap();
}

#[test]
fn a_bad_directory_or_option_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let error = SharedLog::open(&file).wait().unwrap_err().to_string();
    assert!(error.contains(file.to_str().unwrap()), "{error}");
    for bytes in [0, 100_000, u64::MAX] {
        let mut options = small();
        options.segment_bytes = bytes;
        let error = SharedLog::open_with(&dir, options).wait().unwrap_err().to_string();
        assert!(error.contains(&format!(" segment_bytes is {bytes};")), "{error}");
    }
}

fn record(number: usize) -> String {
    format!("{number:3000}")
}

/// Appends numbered records in threes, and prints the number of durable records.
fn write(dir: std::path::PathBuf) {
    let log = open(dir);
    for next in (read_all(&log, Lsn(0)).len()..).step_by(3).take(5000) {
        log.append_all(&[next, next + 1, next + 2].map(record)).wait().unwrap();
        println!("durable {}.", next + 3);
    }
    loop {
        std::thread::park();
    }
}

#[test]
fn a_killed_process_loses_no_durable_record_and_tears_no_append() {
    child::main(write);
    let dir = tempfile::tempdir().unwrap();
    let (path, output) = (dir.path().join("log"), dir.path().join("output"));
    let mut found = 0;
    for _ in 0..3 {
        let child = Process::start("writer", child::command(&path), &output).unwrap();
        wait::until("appends", SOON, || {
            let is_done = child.output().contains(&format!("durable {}.", found + 60));
            is_done.then_some(()).ok_or_else(|| child.last_lines())
        });
        assert_in_use(&path);
        child.kill();
        let printed = std::fs::read_to_string(&output).unwrap();
        let last = printed.rsplit("durable ").find_map(|text| text.split_once('.')).unwrap().0;
        let records = read_all(&open(&path), Lsn(0));
        found = records.len();
        assert!(found >= last.parse().unwrap() && found % 3 == 0, "{found} found, {last} durable");
        assert!(records.iter().enumerate().all(|(number, found)| found.payload == record(number)));
    }
}
