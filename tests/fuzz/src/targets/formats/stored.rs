//! The records of durable machines, and small parts of snapshots, trees and the log.

use std::collections::BTreeMap;

use coracle_base::NodeId;
use coracle_engine::fuzzing::is_snapshot_header;
use coracle_engine::log::Recovery;
use coracle_raft::membership::Configuration;
use coracle_shard::on_disk::{Applied, applied_in, version_in};
use coracle_shard::wrappers::long::LongEntries;
use coracle_shard::wrappers::register::Register;
use coracle_shard::{StateMachine, restore_chunks, snapshot_chunks};
use coracle_wal::Lsn;
use coracle_wal::fuzzing::{Segment, is_summary};

use super::{Format, checksum, numbers};
use crate::targets::echo::{self, Echo};
use crate::targets::script::{step, steps};
use crate::targets::store_shard::{SLOT_BYTES, Shard, TABLE_BYTES, mend_places, watched_writes};
use crate::targets::store_state::exercise;

fn sealed(bytes: &[u8]) -> Vec<u8> {
    [bytes, &checksum(bytes)].concat()
}

/// Each step is a record, whose number is the step's kind.
pub(super) const JOURNAL: Format = Format {
    name: "journal",
    parse: |data| {
        let records = BTreeMap::from_iter(steps(data).map(|(kind, it)| (kind.into(), sealed(&it))));
        let (index, _) = (applied_in(&records), version_in(&records));
        let applied = Applied::decode(Vec::from_iter(records)).unwrap_or_default().index;
        assert!(applied.0 == 0 || applied == index);
        applied.0 > 0
    },
    examples: || {
        let voters = Configuration::of_voters([NodeId(1)]).expect("it has a voter").encode();
        let counters = [9, 1, 1, 2, 3, voters.len() as u8];
        let head = [&[2][..], &[1; 12 + 16], &counters, &voters, b"\x08\x02\x01h\x00"].concat();
        vec![[step(0, head), step(1, "base"), step(2, b"\x05\x03\x01h\x01r")].concat()]
    },
};

/// Long entries and the register. Steps of kind 0 are the sections of a snapshot, and others are the
/// entries that follow it.
pub(super) const LAYERS: Format = Format {
    name: "layers",
    parse: |data| {
        let mut machine = Register::new(LongEntries::new(Echo::default()));
        let (sections, entries): (Vec<_>, Vec<_>) = steps(data).partition(|(kind, _)| *kind == 0);
        if restore_chunks(&mut machine, sections.iter().map(|(_, it)| sealed(it))).is_err() {
            return false;
        }
        for ((_, entry), index) in entries.iter().zip(1..) {
            echo::apply(&mut machine, index, entry);
        }
        let write = machine.content().replacement(b"new");
        echo::apply(&mut machine, entries.len() as u64 + 1, &write);
        let chunks = machine.snapshot().and_then(snapshot_chunks).expect("it takes snapshots");
        restore_chunks(&mut machine, chunks).expect("the machine restores its own snapshot");
        true
    },
    examples: || {
        let part = |at: u64| step(1, [&[0xc0], &numbers(&[7, at << 32 | 4])[..], b"ab"].concat());
        let sections = [step(0, b"CRG1\x02\x01v"), step(0, b"CLE1\x01\x07\x04\x01\x02ab")];
        vec![[sections.concat(), part(2), part(0)].concat()]
    },
};

pub(super) const LOG_SUMMARY: Format = Format {
    name: "log-summary",
    parse: |data| {
        let mut recovery = Recovery::new(u64::MAX);
        recovery.summary(Lsn(0), Lsn(1 << 20), data) && recovery.finish(&BTreeMap::new()).is_ok()
    },
    examples: || {
        let (new, kept) = ([0, 1, 0, 1, 4, 1, 30, 20], [1, 1, 50, 3, 2, 1, 30, 20]);
        let (base, state) = ([3, 1, 40, 2, 1], [vec![2, 1, 90, 24], numbers(&[1, 1, 3])].concat());
        vec![[&[1], &numbers(&[0])[..], &new, &base, &kept, &state].concat()]
    },
};

/// Timers and a feed. Each step is a record, and its kind has the highest and the lowest four bits of
/// the record's number.
pub(super) const SERVICES: Format = Format {
    name: "services",
    parse: |data| {
        let records = steps(data).map(|(kind, record)| {
            let mut record = record.to_vec();
            match (kind, &mut record[..]) {
                (0x40, [_, bounds @ ..]) => mend_places(bounds, 2),
                (0x60.., start) => mend_places(start, 1),
                _ => {}
            }
            (u64::from(kind >> 4) << 60 | u64::from(kind & 15), record)
        });
        let mut shard = Shard::after(&[]);
        shard.applier.open(&records.collect()).is_ok() && exercise(shard)
    },
    examples: || {
        let chunks = Shard::after(&watched_writes()).chunks().expect("the state can be sent");
        let [head, timer, segment, end, ..] = &chunks[..] else { panic!("{chunks:?}") };
        let (start, events) = segment[1..].split_at(SLOT_BYTES);
        let copy = |at, bytes: &[u8]| [&numbers(&[0, at, bytes.len() as u64]), bytes].concat();
        let records = [
            step(0x20, head),
            step(0x21, timer),
            step(0x40, &end[1..]),
            step(0x41, [&numbers(&[2])[..], b"\x01r"].concat()),
            step(0x50, [copy(TABLE_BYTES, events), copy(0, start)].concat()),
            step(0x60, start),
        ];
        vec![records.concat()]
    },
};

pub(super) const SNAPSHOT_HEADER: Format = Format {
    name: "snapshot-header",
    parse: |data| is_snapshot_header(data) | is_snapshot_header(&[&checksum(data), data].concat()),
    examples: || {
        let headers = [("CORACLEL", 36), ("CORACLEV", 13), ("CDU2", 16)];
        headers.map(|(magic, bytes)| [magic.into(), vec![1; bytes]].concat()).into()
    },
};

pub(super) const TREE: Format = Format {
    name: "tree",
    parse: |data| {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, data).expect("it is writable");
        coracle::internals::store::is_part_of_tree(file.path()).expect("damage is no I/O error")
    },
    examples: || vec![[&[1, 1, 1][..], &[0; 36]].concat(), [&b"TOC!"[..], &[0; 42]].concat()],
};

pub(super) const WAL_SUMMARY: Format = Format {
    name: "wal-summary",
    parse: |data| is_summary(&Segment::new(&[7; 16], 1, 1, 0, 64 << 10), data),
    examples: || {
        let golden = include_bytes!("../../../../../wal/testdata/summary-v1.bin");
        let owner_bytes = crate::targets::u32_at(golden, 80).expect("it has a header");
        vec![golden[4..88 + owner_bytes as usize].to_vec()]
    },
};
