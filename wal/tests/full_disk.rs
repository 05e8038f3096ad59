//! Tests of a log on a full disk, one scenario per test.

use std::cell::Cell;
use std::io::ErrorKind;
use std::rc::Rc;

use crate::common::{Rig, SEGMENT_BYTES, payload};
use coracle_wal::mem::{Fate, MemDisk, Operation};
use coracle_wal::{AppendError, Lsn, OpenError, WalFailure};

#[test]
fn a_full_disk_refuses_appends_and_recovers_when_space_returns() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    disk.set_capacity(Some(5 * SEGMENT_BYTES));
    let mut written = Vec::new();
    let refused = (0..1000).find_map(|number| {
        let bytes = payload(number, 3000);
        let error = rig.append(&bytes).err();
        if error.is_none() {
            written.push(bytes);
        }
        rig.driver.pump();
        error
    });
    assert_eq!(refused, Some(AppendError::NoSpace));
    assert!(!rig.wal.has_room());
    assert_eq!(rig.wal.failure(), None);
    assert_eq!(rig.wal.stats().backlog_bytes, 0, "what was accepted is durable");
    // Retrying does not help while the disk is full.
    rig.wal.retry_space();
    rig.driver.pump();
    assert!(!rig.wal.has_room());
    // Once there is space again, the next `retry_space` call detects it.
    disk.set_capacity(Some(9 * SEGMENT_BYTES));
    rig.wal.retry_space();
    rig.driver.pump();
    assert!(rig.wal.has_room());
    let bytes = payload(5000, 3000);
    rig.commit(&bytes);
    written.push(bytes);
    drop(rig);
    assert_eq!(Rig::open(&disk).unwrap().payloads(), written);
}

#[test]
fn a_trim_gives_a_full_log_room_without_new_space() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    disk.set_capacity(Some(5 * SEGMENT_BYTES));
    let mut last = Lsn(0);
    for round in 0..5 {
        while let Ok(lsn) = rig.append(&payload(round, 3000)) {
            rig.driver.pump();
            last = lsn;
        }
        assert!(!rig.wal.has_room());
        rig.wal.trim(last);
        rig.driver.pump();
        assert!(rig.wal.has_room(), "round {round}: {:?}", rig.wal.stats());
    }
    assert!(disk.used() <= 5 * SEGMENT_BYTES);
}

#[test]
fn refused_appends_have_a_full_disk_tried_again() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    disk.set_capacity(Some(3 * SEGMENT_BYTES));
    while rig.append(&payload(0, 3000)).is_ok() {
        rig.driver.pump();
    }
    disk.set_capacity(None);
    let accepted = (0..1000).any(|_| {
        rig.driver.pump();
        rig.append(b"again").is_ok()
    });
    assert!(accepted);
}

/// Closing must finish even if records are waiting for a segment that the full disk has rejected.
#[test]
fn closing_on_a_full_disk_ends() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    disk.set_capacity(Some(disk.used()));
    // Append more than the current segment holds, before the driver notices that there is no room
    // for another.
    while rig.append(&payload(0, 3000)).is_ok() {}
    rig.driver.pump();
    assert!(rig.wal.stats().backlog_bytes > 0);
    assert!(matches!(rig.try_close(), Some(Err(WalFailure::Io { .. }))));
}

#[test]
fn a_new_log_on_a_full_disk_says_so() {
    let disk = MemDisk::new();
    disk.set_capacity(Some(1000));
    assert!(matches!(Rig::open(&disk), Err(OpenError::NoSpace { bytes: SEGMENT_BYTES })));
    assert_eq!(disk.used(), 0, "nothing is left behind");
    disk.set_capacity(None);
    Rig::open(&disk).unwrap();
}

#[test]
fn a_restart_on_a_full_disk_works_with_the_spares() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    rig.commit(b"before");
    disk.set_capacity(Some(disk.used()));
    for _ in 0..5 {
        drop(rig);
        rig = Rig::open(&disk).unwrap();
        assert_eq!(rig.payloads()[0], b"before");
        rig.wal.trim(rig.recovery.end);
        rig.driver.pump();
        rig.commit(b"before");
    }
}

/// On a copy-on-write file system, even a write to preallocated space can fail for lack of space.
#[test]
fn a_write_that_is_refused_for_want_of_room_waits_and_is_done_as_a_whole() {
    for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::OutOfMemory] {
        let disk = MemDisk::new();
        let mut rig = Rig::open(&disk).unwrap();
        let first = rig.commit(b"before");
        let refuses = Rc::new(Cell::new(true));
        let (refused, mut writes) = (refuses.clone(), 0);
        disk.on_operation(move |operation| {
            writes += usize::from(operation == Operation::WriteDurable);
            match operation {
                // Part of the write fits.
                Operation::WriteDurable if writes == 1 => Fate::Short(8192),
                Operation::WriteDurable if refused.get() => Fate::Fail(kind),
                _ => Fate::Succeed,
            }
        });
        let bytes = payload(1, 20_000);
        let last = rig.append(&bytes).unwrap();
        for _ in 0..3 {
            rig.driver.pump();
            assert_eq!((rig.wal.failure(), rig.wal.has_room()), (None, false));
            assert!(rig.wal.durable() >= first && rig.wal.durable() < last);
            rig.wal.retry_space();
        }
        refuses.set(false);
        rig.wal.retry_space();
        rig.driver.pump();
        assert!(rig.wal.durable() >= last && rig.wal.has_room());
        let disk = disk.crash(&mut |_| 0);
        assert_eq!(Rig::open(&disk).unwrap().payloads(), [b"before".to_vec(), bytes]);
    }
}

#[test]
fn a_log_that_waits_for_room_to_write_can_be_closed() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    rig.commit(b"before");
    disk.on_operation(|operation| match operation {
        Operation::WriteDurable => Fate::Fail(ErrorKind::StorageFull),
        _ => Fate::Succeed,
    });
    rig.append(b"refused").unwrap();
    rig.driver.pump();
    assert!(matches!(rig.try_close(), Some(Err(WalFailure::Io { .. }))));
}

/// The disk is full and no segment is ready. The log must still open, so that it can be read and
/// trimmed to free space.
#[test]
fn a_restart_on_a_full_disk_makes_do_with_a_small_segment() {
    let disk = MemDisk::new();
    let mut options = crate::common::options();
    options.segment_bytes = 64 * SEGMENT_BYTES;
    let mut rig = Rig::open_with(&disk, options.clone()).unwrap();
    rig.driver.pump();
    disk.set_capacity(Some(disk.used() + 2 * SEGMENT_BYTES));
    let mut count = 0;
    while rig.append(&payload(count, 100_000)).is_ok() {
        rig.driver.pump();
        count += 1;
    }
    let used = disk.used();
    for _ in 0..5 {
        drop(rig);
        rig = Rig::open_with(&disk, options.clone()).unwrap();
        assert_eq!(rig.found.len(), count);
        assert!(disk.used() <= used + SEGMENT_BYTES, "starts take no more room each time");
    }
    rig.commit(b"small things have room");
    rig.wal.trim(rig.recovery.end);
    rig.driver.pump();
    rig.commit(&payload(0, 100_000));
    drop(rig);
    disk.set_capacity(None);
    assert_eq!(
        Rig::open_with(&disk, options).unwrap().found.last().unwrap().payload.len(),
        100_000
    );
}
