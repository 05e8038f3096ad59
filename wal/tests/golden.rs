//! Pins the on-disk format with golden files. Any change to the format must raise its version and
//! add new golden files beside the old ones. Set `CORACLE_WRITE_GOLDEN` to a path to write out the
//! bytes that one of the tests compares.

#![allow(clippy::disallowed_methods)]

use crate::common::{Rig, SEGMENT_BYTES, options};
use coracle_wal::mem::{MemDisk, run_to_end};
use coracle_wal::recovery::Label;
use coracle_wal::{Record, RecordView, Replay, SegmentInfo, Wal};

/// The used blocks of the only segment with records. Writing continued in that segment after the
/// restart.
const GOLDEN: &[u8] = include_bytes!("../testdata/format-v1-continued.bin");
const CONTINUED: &[&str] = &["seg-0000000000000001"];
/// The same log from a version in which each start began a new segment: the used blocks of two
/// segments, concatenated.
const SEPARATE: &[u8] = include_bytes!("../testdata/format-v1-summary.bin");
const SEGMENTS: &[&str] = &["seg-0000000000000001", "seg-0000000000000004"];
/// The same log from a version without segment summaries.
const WITHOUT_SUMMARIES: &[u8] = include_bytes!("../testdata/format-v1.bin");

/// Writes the log in the golden file: a start, two groups and a close; then a restart, one record
/// and a close.
fn write(disk: &MemDisk) {
    let mut rig = Rig::open(disk).unwrap();
    let group = [
        Record { stream: 1, kind: 2, head: b"head", body: b" and body" },
        Record { stream: 0xffff_fffe, kind: 255, head: b"", body: b"" },
    ];
    rig.wal.append(&group).unwrap();
    rig.commit(b"in the same batch");
    rig.close();
    let mut rig = Rig::open(disk).unwrap();
    rig.commit(&[0xa5; 300]);
    rig.close();
}

/// Returns the segment's content without the trailing zero blocks.
fn used_blocks(disk: &MemDisk) -> Vec<u8> {
    let mut bytes = disk.contents(CONTINUED[0]).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    bytes.truncate(used.next_multiple_of(4096));
    bytes
}

#[test]
fn what_is_written_is_the_golden_file() {
    let disk = MemDisk::new();
    write(&disk);
    let bytes = used_blocks(&disk);
    if let Some(path) = std::env::var_os("CORACLE_WRITE_GOLDEN") {
        std::fs::write(path, &bytes).unwrap();
    }
    let differing = bytes.iter().zip(GOLDEN).position(|(new, old)| new != old);
    assert_eq!((bytes.len(), differing), (GOLDEN.len(), None), "the format changed");
}

#[test]
fn the_golden_file_is_read() {
    read(GOLDEN, CONTINUED);
}

#[test]
fn a_log_of_separate_starts_is_read() {
    read(SEPARATE, SEGMENTS);
}

#[test]
fn a_log_from_before_summaries_is_read() {
    read(WITHOUT_SUMMARIES, SEGMENTS);
}

fn read(golden: &[u8], segments: &[&str]) {
    let disk = MemDisk::new();
    for (name, used) in segments.iter().zip(golden.chunks(golden.len() / segments.len())) {
        let mut contents = used.to_vec();
        contents.resize(SEGMENT_BYTES as usize, 0);
        disk.put(name, &contents);
    }
    let rig = Rig::open(&disk).unwrap();
    assert_eq!(rig.recovery.label, Label::CleanEnd);
    assert_eq!(rig.recovery.generation, 3);
    let found: Vec<_> = rig.found.iter().map(|f| (f.stream, f.kind, f.payload.clone())).collect();
    let expected = [
        (1, 2, b"head and body".to_vec()),
        (0xffff_fffe, 255, Vec::new()),
        (1, 2, b"in the same batch".to_vec()),
        (1, 2, vec![0xa5; 300]),
    ];
    assert_eq!(found, expected);
}

/// The summary block of the first segment of a log with five records of 9000 bytes.
const SUMMARY: &[u8] = include_bytes!("../testdata/summary-v1.bin");
const OWNER: &[u8] = b"what the owner has to know";

fn with_summary() -> MemDisk {
    let disk = MemDisk::new();
    let mut rig = Rig::open(&disk).unwrap();
    for number in 0..5 {
        rig.commit(&[number; 9000]);
    }
    let sealed = rig.wal.take_sealed().unwrap();
    rig.wal.summarize(sealed.sequence, OWNER.to_vec());
    rig.driver.pump();
    disk
}

fn area() -> std::ops::Range<usize> {
    SEGMENT_BYTES as usize - 4096..SEGMENT_BYTES as usize
}

#[test]
fn the_summary_that_is_written_is_the_golden_one() {
    let bytes = with_summary().contents(SEGMENTS[0]).unwrap()[area()].to_vec();
    if let Some(path) = std::env::var_os("CORACLE_WRITE_GOLDEN") {
        std::fs::write(path, &bytes).unwrap();
    }
    assert!(bytes == SUMMARY, "the format changed");
}

#[test]
fn the_golden_summary_is_read() {
    struct Owner(Option<Vec<u8>>);
    impl Replay for Owner {
        fn record(&mut self, _: RecordView<'_>) {}
        fn summary(&mut self, _: &SegmentInfo, summary: &[u8]) -> bool {
            self.0 = Some(summary.to_vec());
            true
        }
    }
    let disk = with_summary();
    let mut contents = disk.contents(SEGMENTS[0]).unwrap();
    contents[area()].copy_from_slice(SUMMARY);
    disk.put(SEGMENTS[0], &contents);
    let mut owner = Owner(None);
    let (_, _, recovery) = run_to_end(Wal::open(disk, options(), &mut owner)).unwrap();
    assert_eq!((recovery.label, recovery.summarized, recovery.records), (Label::CleanEnd, 1, 5));
    assert_eq!(owner.0.as_deref(), Some(OWNER));
}
