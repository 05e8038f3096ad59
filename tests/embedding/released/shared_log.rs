//! A `SharedLog` of release c51c58ff with 300 appends. It was closed after append 150, trimmed at
//! append 100 so that it reused segments, and open when its process crashed.

use std::collections::BTreeMap;
use std::fs;

use coracle::wal::{Lsn, SharedLog, SharedLogOptions};

use super::value;
use crate::support::{released, scratch};

/// Returns the records of an append.
fn records(append: u64) -> Vec<String> {
    match append % 50 {
        0 => vec![String::new()],
        1 => vec![value(append).repeat(300)],
        count => (append..append + count - 1).map(value).collect(),
    }
}

#[test]
fn records_keep_their_positions() {
    let dir = scratch::directory();
    released::unpack("c51c58ff", "wal", dir.path());
    let notes = fs::read(dir.path().join("notes.json")).unwrap();
    let notes: BTreeMap<String, Vec<u64>> = serde_json::from_slice(&notes).unwrap();
    let start = |append: u64| Lsn(notes["starts"][append as usize]);
    for end in [300, 301] {
        let mut options = SharedLogOptions::default();
        options.segment_bytes = 256 << 10;
        let log = SharedLog::open_with(dir.path().join("wal"), options).wait().unwrap();
        assert!((start(1)..=start(100)).contains(&log.first()));
        for first in [100, 151, 299] {
            let (mut position, mut found) = (start(first), Vec::new());
            while position < log.end() {
                let page = log.read(position).wait().unwrap();
                position = page.last().map_or(log.end(), |record| record.end);
                found.extend(page.iter().map(|record| record.payload.to_vec()));
            }
            let expected = (first..end).flat_map(records).map(String::into_bytes);
            assert!(expected.eq(found), "from append {first}");
        }
        log.append_all(&records(end)).wait().unwrap();
        log.close().wait().unwrap();
    }
}
