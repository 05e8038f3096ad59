//! Tests of killed starts and of many consecutive starts. The log must open with all acknowledged
//! records and must not grow.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::rc::Rc;

use crate::common::{Rig, SEGMENT_BYTES, options};
use coracle_wal::limits::BLOCK_BYTES;
use coracle_wal::mem::{Fate, MemDisk, Operation, run_to_end};
use coracle_wal::recovery::Label;
use coracle_wal::{Disk, OpenError};

/// Number of choices in a simulated crash (whether an unsynced change survives) that are tried in
/// every combination, starting with those about file names. Later choices are pseudorandom.
const DECISIONS: usize = 7;
/// Maximum number of crashed disks with the same file names that the test explores further. Such
/// disks differ only in the content of unfinished files.
const ALIKE_MAX: usize = 3;

/// Opens the log and simulates a kill at operation `n`, counted from 0. Returns whether opening got
/// that far.
fn killed_at(disk: &MemDisk, n: usize) -> bool {
    let seen = Rc::new(Cell::new(0));
    let count = seen.clone();
    disk.on_operation(move |_| {
        count.set(count.get() + 1);
        if count.get() > n { Fate::Fail(ErrorKind::Other) } else { Fate::Succeed }
    });
    let opened = Rig::open(disk);
    disk.on_operation(|_| Fate::Succeed);
    assert_eq!(opened.is_err(), seen.get() > n, "an opening that can't do all it has to is none");
    seen.get() > n
}

/// Returns every disk that a power failure could leave now, within the first [`DECISIONS`]
/// decisions.
fn crashes(disk: &MemDisk) -> Vec<MemDisk> {
    let mut images = Vec::new();
    let mut decisions: Vec<(u32, u32)> = Vec::new();
    loop {
        let (mut at, mut noise) = (0, images.len() as u32);
        images.push(disk.crash(&mut |bound| {
            at += 1;
            if at > DECISIONS {
                noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                return (noise >> 16) % bound;
            }
            if decisions.len() < at {
                decisions.push((0, bound));
            }
            decisions[at - 1].0
        }));
        while decisions.last().is_some_and(|(choice, bound)| choice + 1 == *bound) {
            decisions.pop();
        }
        match decisions.last_mut() {
            Some((choice, _)) => *choice += 1,
            None => return images,
        }
    }
}

fn names(disk: &MemDisk) -> Vec<String> {
    let mut names = run_to_end(disk.list()).unwrap();
    names.sort();
    names
}

/// Checks that the log opens with the expected records, accepts another, and opens again.
fn check(disk: &MemDisk, expected: &[Vec<u8>], story: &str) {
    let disk = disk.crash(&mut |_| 1);
    let before = names(&disk);
    let mut rig = match Rig::open(&disk) {
        Ok(rig) => rig,
        Err(error) => panic!("{story}: {before:?}: {error}"),
    };
    assert_eq!(rig.payloads(), expected, "{story}: {before:?}");
    assert_eq!(rig.recovery.label, Label::CleanEnd, "{story}: {before:?}");
    rig.driver.pump();
    rig.commit(b"more");
    assert_eq!(rig.wal.failure(), None, "{story}: {before:?}");
    assert_eq!(disk.used(), rig.wal.disk_bytes(), "{story}: {before:?}, {:?}", names(&disk));
    drop(rig);
    let again = Rig::open(&disk.crash(&mut |_| 0)).unwrap();
    assert_eq!(again.found.len(), expected.len() + 1, "{story}: {before:?}");
}

/// Kills several consecutive attempts to open the log. If a segment's number were reused while a
/// spare file still had it, the third attempt would find files missing.
#[test]
fn kills_at_any_operations_of_starts_in_a_row_lose_nothing() {
    let long = |number: u8| vec![number; 9000];
    let logs: [Vec<Vec<u8>>; 3] = [
        vec![b"acknowledged".to_vec()],
        // The last segment is more than half full, so a start begins a new one.
        (0..4).map(long).collect(),
        (0..8).map(long).collect(),
    ];
    for expected in logs {
        let disk = MemDisk::new();
        let mut rig = Rig::open(&disk).unwrap();
        for payload in &expected {
            rig.commit(payload);
        }
        drop(rig);
        let mut disks = vec![(disk.crash(&mut |_| 1), String::new())];
        let mut tried = 0;
        for _ in 0..3 {
            let mut alike: BTreeMap<Vec<String>, usize> = BTreeMap::new();
            let mut next = Vec::new();
            for (disk, story) in &disks {
                for n in 0.. {
                    let disk = disk.crash(&mut |_| 1);
                    let killed = killed_at(&disk, n);
                    let story = format!("{story} killed at {n}");
                    // Also try the disk without a power failure, where cached writes survive.
                    for left in crashes(&disk).into_iter().chain([disk]) {
                        tried += 1;
                        let known = alike.entry(names(&left)).or_default();
                        *known += 1;
                        if *known <= ALIKE_MAX {
                            check(&left, &expected, &story);
                            next.push((left, story.clone()));
                        }
                    }
                    if !killed {
                        break;
                    }
                }
            }
            disks = next;
        }
        assert!(tried > 1000, "{tried}");
    }
}

#[test]
fn many_starts_leave_a_log_as_large_as_the_first_did() {
    for records in [0, 1, 6, 8] {
        for end in ["kill", "close", "kill at once", "power cut"] {
            let mut disk = MemDisk::new();
            let mut rig = Rig::open(&disk).unwrap();
            for number in 0..records {
                rig.commit(&[number; 9000]);
            }
            rig.driver.pump();
            drop(rig);
            let mut rig = Rig::open(&disk).unwrap();
            rig.driver.pump();
            drop(rig);
            let first = disk.used();
            for start in 0..60 {
                let mut rig = Rig::open(&disk).unwrap();
                assert_eq!(rig.found.len(), usize::from(records));
                if end != "kill at once" {
                    rig.driver.pump();
                }
                match end {
                    "close" => rig.close(),
                    _ => drop(rig),
                }
                if end == "power cut" {
                    disk = disk.crash(&mut |bound| (start + 1) % bound);
                }
                assert!(disk.used() <= first, "{records} records, {end}, start {start}");
            }
        }
    }
}

/// Each start writes one small record, like a node that stores its term.
#[test]
fn starts_that_write_little_cost_little() {
    let disk = MemDisk::new();
    let mut options = options();
    options.segment_bytes = 64 * SEGMENT_BYTES;
    let mut rig = Rig::open_with(&disk, options.clone()).unwrap();
    rig.driver.pump();
    let first = disk.used();
    drop(rig);
    for start in 0..60 {
        let mut rig = Rig::open_with(&disk, options.clone()).unwrap();
        assert_eq!(rig.found.len(), start);
        rig.commit(b"a new term");
        rig.driver.pump();
        drop(rig);
    }
    assert_eq!(disk.used(), first);
}

#[test]
fn an_opening_waits_for_errors_that_may_pass() {
    use Operation::{Allocate, Create, Open, Read, Remove, Rename, Write};
    for failing in [Open, Create, Read, Rename, Write, Allocate, Remove] {
        let disk = MemDisk::new();
        let mut rig = Rig::open(&disk).unwrap();
        rig.commit(b"one");
        drop(rig);
        let mut left = 5;
        disk.on_operation(move |operation| {
            if operation == failing && left > 0 {
                left -= 1;
                return Fate::Fail(ErrorKind::Other);
            }
            Fate::Succeed
        });
        let mut rig = Rig::open(&disk).unwrap();
        assert_eq!(rig.payloads(), [b"one"], "{failing:?}");
        rig.driver.pump();
        rig.commit(b"two");
        drop(rig);
        assert_eq!(Rig::open(&disk).unwrap().found.len(), 2);
    }
}

/// Losing the newest segment loses acknowledged records, so the log must not open as if nothing had
/// happened.
#[test]
fn missing_newest_segments_are_damage_with_their_extent() {
    // Test with and without later prepared segments.
    for lost in [&[0][..], &[0, 1], &[0, 1, 2]] {
        let disk = MemDisk::new();
        let mut rig = Rig::open(&disk).unwrap();
        let lsns: Vec<_> = (0..25).map(|number| rig.commit(&[number; 5000])).collect();
        let newest = rig.wal.segments().last().unwrap().sequence;
        drop(rig);
        for more in lost {
            run_to_end(disk.remove(&format!("seg-{:016x}", newest + more))).unwrap();
        }
        let disk = disk.crash(&mut |_| 1);
        let error = Rig::open(&disk).err().unwrap();
        let OpenError::Damaged(extents) = &error else { panic!("{error}") };
        let [extent] = &extents[..] else { panic!("{error}") };
        assert_eq!(extent.segment, format!("seg-{newest:016x} (missing)"));
        assert!(extent.to > lsns[24], "{error}");
        let mut gaps = options();
        gaps.start_on_gaps = true;
        for start in 0..3 {
            let mut rig = Rig::open_with(&disk, gaps.clone()).unwrap();
            assert_eq!(rig.recovery.label, Label::Damage);
            let [extent] = &rig.recovery.damage[..] else { panic!("{:?}", rig.recovery.damage) };
            let kept = rig.found.len() - start;
            assert!(kept < 25 && extent.from <= lsns[kept] && extent.to > lsns[24], "{extent}");
            rig.commit(b"behind");
            drop(rig);
            assert!(matches!(Rig::open(&disk), Err(OpenError::Damaged(_))));
        }
    }
}

#[test]
fn a_log_without_any_segment_is_no_new_log() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    let lsn = rig.commit(b"gone");
    drop(rig);
    for name in crate::common::segments(&disk) {
        run_to_end(disk.remove(&name)).unwrap();
    }
    let error = Rig::open(&disk).err().unwrap();
    assert!(matches!(&error, OpenError::Damaged(lost) if lost[0].to > lsn), "{error}");
    let mut gaps = options();
    gaps.start_on_gaps = true;
    let mut rig = Rig::open_with(&disk, gaps).unwrap();
    assert!(rig.commit(b"behind") > lsn);
    drop(rig);
    assert!(matches!(Rig::open(&disk), Err(OpenError::Damaged(_))));
}

/// If the disk returns the header from a file's earlier use, the batches written since must not be
/// mistaken for data that was never part of the log.
#[test]
fn a_segment_with_the_header_of_an_earlier_use_is_damaged() {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    // Fill more than half of the first segment, so that the next start begins a new one.
    for number in 0..4 {
        rig.commit(&vec![number; 9000]);
    }
    rig.driver.pump();
    drop(rig);
    let name = "seg-0000000000000002";
    let before = disk.contents(name).unwrap();
    let mut rig = Rig::open(&disk).unwrap();
    rig.commit(b"acknowledged");
    rig.driver.pump();
    drop(rig);
    let mut after = disk.contents(name).unwrap();
    assert_ne!(before[..BLOCK_BYTES], after[..BLOCK_BYTES]);
    after[..BLOCK_BYTES].copy_from_slice(&before[..BLOCK_BYTES]);
    disk.put(name, &after);
    let error = Rig::open(&disk).err().expect("something acknowledged is missing");
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
}
