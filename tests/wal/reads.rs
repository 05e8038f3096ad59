//! Reading, following and trimming.

use std::thread;

use coracle::wal::{Lsn, SharedLog, SharedLogError, StoredRecord};
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, TryStreamExt};

use crate::wal::wait::{self, SOON};
use crate::wal::{disk_bytes, on_tokio, open, read_all, small};

/// Fills several segments with batches of three records, some of which end on a block boundary.
fn fill(log: &SharedLog) -> Vec<StoredRecord> {
    let from = log.end();
    for number in 0..25_u8 {
        let lengths = [4096 - 88, usize::from(number) * 200, 4096 - 32 - usize::from(number) * 100];
        log.append_all(&lengths.map(|length| vec![number; length])).wait().unwrap();
    }
    let records = read_all(log, from);
    assert_eq!(records.len(), 75);
    records
}

#[test]
fn every_position_can_be_read_before_and_after_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut records = Vec::new();
    for _ in 0..2 {
        let log = SharedLog::open_with(&dir, small()).wait().unwrap();
        assert_eq!(log.read(log.end()).wait().unwrap(), []);
        records.extend(fill(&log));
        for record in records.iter().rev() {
            assert_eq!(log.read(record.start).wait().unwrap()[0], *record);
        }
    }
}

#[test]
fn a_position_that_the_log_never_returned_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let log = SharedLog::open_with(&dir, small()).wait().unwrap();
    let records = fill(&log);
    let (middle, end) = (records[40].start.0, log.end().0);
    for position in [1, 4096, 8192, 64 << 10, middle - 1, middle + 1, end + 1, u64::MAX].map(Lsn) {
        let followed = log.follow(position).blocking_next().unwrap().map(drop);
        for result in [log.read(position).wait().map(drop), log.trim(position).wait(), followed] {
            let error = result.unwrap_err();
            assert!(matches!(error, SharedLogError::UnknownPosition { .. }), "{error}");
        }
    }
    assert_eq!(read_all(&log, log.first()), records);
}

#[test]
fn a_trim_hides_exactly_the_earlier_records_and_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = SharedLog::open_with(&dir, small()).wait().unwrap();
    let records = fill(&log);
    for kept in [1, 38, 74, 75] {
        let before = records[kept - 1].end;
        log.trim(before).wait().unwrap();
        log.trim(Lsn(0)).wait().unwrap();
        for _ in 0..2 {
            assert_eq!(read_all(&log, log.first()), records[kept..]);
            let error = log.read(records[kept - 1].start).wait().unwrap_err();
            assert!(matches!(error, SharedLogError::Trimmed { first, .. } if first == before));
            drop(log);
            log = SharedLog::open_with(&dir, small()).wait().unwrap();
        }
    }
    assert_eq!(log.append("next").wait().unwrap().start, records[74].end);
}

#[test]
fn a_trim_frees_disk_space() {
    let dir = tempfile::tempdir().unwrap();
    let log = SharedLog::open_with(&dir, small()).wait().unwrap();
    fill(&log);
    let full = disk_bytes(dir.path());
    log.trim(log.end()).wait().unwrap();
    wait::until("less disk space", SOON, || match disk_bytes(dir.path()) {
        bytes if bytes < full => Ok(()),
        bytes => Err(format!("{bytes} bytes")),
    });
}

#[test]
fn followers_get_every_record_once_while_another_thread_appends() {
    let dir = tempfile::tempdir().unwrap();
    let log = SharedLog::open_with(&dir, small()).wait().unwrap();
    let record = |number: usize| format!("{number:1000}");
    let follow = |_| log.follow(Lsn(0)).take(100).try_collect::<Vec<_>>();
    let followed = thread::scope(|scope| {
        scope.spawn(|| (0..100).for_each(|n| _ = log.append(record(n)).wait().unwrap()));
        on_tokio(async { join_all((0..12).map(follow).map(tokio::spawn)).await })
    });
    let records = read_all(&log, Lsn(0));
    assert!(records.iter().map(|record| &record.payload).eq(&Vec::from_iter((0..100).map(record))));
    for found in followed {
        assert_eq!(found.unwrap().unwrap(), records);
    }
}

#[test]
fn a_follower_that_falls_behind_a_trim_gets_an_error_and_no_gap() {
    let dir = tempfile::tempdir().unwrap();
    let log = SharedLog::open_with(&dir, small()).wait().unwrap();
    log.append("first").wait().unwrap();
    let mut follower = log.follow(Lsn(0));
    assert_eq!(follower.blocking_next().unwrap().unwrap().payload, "first");
    assert!(follower.next().now_or_never().is_none());
    fill(&log);
    log.trim(log.end()).wait().unwrap();
    let error = follower.blocking_next().unwrap().unwrap_err();
    assert!(matches!(error, SharedLogError::Trimmed { first, .. } if first == log.end()));
    assert!(follower.blocking_next().is_none());
}

#[test]
fn closing_ends_a_follower_and_tells_one_that_is_behind() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(&dir);
    let span = log.append("record").wait().unwrap();
    let (mut behind, mut current) = (log.follow(span.start), log.follow(span.end));
    let waiting = thread::spawn(move || current.blocking_next());
    drop(log);
    assert!(waiting.join().unwrap().is_none());
    assert!(matches!(behind.blocking_next(), Some(Err(SharedLogError::Closed { .. }))));
}
