//! Fuzzes the files of logs and feeds. The input overwrites a segment: first the one used slot of its
//! table, and then its records. A read may fail, but returns only records with a correct checksum.

use super::store_shard::{
    MEMORY, SLOT_BYTES, Shard, TABLE_BYTES, mend_places, read_from, watched_writes,
};
use super::u32_at;
use crate::{Seed, Target};

pub(super) const TARGET: Target =
    Target { name: "feed_files", run, mend: Some(mend), seeds, memory: MEMORY };

// From `docs/feed-format.md`.
const HEADER_BYTES: usize = 16;

fn run(data: &[u8]) {
    let Some((slot, records)) = data.split_at_checked(SLOT_BYTES) else { return };
    let shard = Shard::after(&watched_writes());
    let files = shard.applier.files().expect("a watch starts the feed");
    files.write(0, 0, slot).and(files.write(0, TABLE_BYTES, records)).expect("it is in memory");
    let stored = segment(&shard);
    for from in 1..=3 {
        match shard.read(&read_from(from)) {
            Err(error) => assert!(error.is_damage(), "{error}"),
            Ok(entries) => {
                for entry in entries.into_iter().flatten() {
                    let length = (entry.payload.len() as u32).to_le_bytes();
                    let checked =
                        [&length[..], &entry.index.0.to_le_bytes(), &entry.payload].concat();
                    let record = [&crc32fast::hash(&checked).to_le_bytes(), &checked[..]].concat();
                    assert!(stored.windows(record.len()).any(|it| it == record), "{entry:?}");
                }
            }
        }
    }
}

/// Returns the first segment in the format of an input.
fn segment(shard: &Shard) -> Vec<u8> {
    let files = shard.applier.files().expect("a watch starts the feed");
    let size = files.list().expect("it is in memory")[&0];
    let mut bytes = vec![0; SLOT_BYTES + (size - TABLE_BYTES) as usize];
    let (slot, records) = bytes.split_at_mut(SLOT_BYTES);
    files.read(0, 0, slot).and(files.read(0, TABLE_BYTES, records)).expect("it is in memory");
    bytes
}

fn mend(data: &mut [u8]) {
    mend_places(data, 1);
    let mut rest = data.get_mut(SLOT_BYTES..).unwrap_or_default();
    while let Some(length) = u32_at(rest, 4).map(|it| if it == u32::MAX { 0 } else { it as usize })
        && let Some(record) = rest.split_off_mut(..HEADER_BYTES + length)
    {
        let (checksum, checked) = record.split_at_mut(4);
        checksum.copy_from_slice(&crc32fast::hash(checked).to_le_bytes());
    }
}

fn seeds() -> Vec<Seed> {
    let shard = Shard::after(&watched_writes());
    assert_eq!(shard.read(&read_from(1)).ok().flatten().map(|entries| entries.len()), Some(3));
    vec![Seed::new("events", segment(&shard))]
}
