//! Writes the records of the benchmarks to a log on any disk.

use coracle_wal::{Disk, Lsn, Options, Record, Wal};

/// Returns the options of a log with small segments, which are quick to prepare.
pub fn options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 8 << 20;
    options
}

/// Appends `count` records with `body`, and waits until all are durable.
pub async fn write<D: Disk>(wal: &Wal<D>, count: u64, body: &[u8]) {
    let record = [Record { stream: 7, kind: 1, head: &[], body }];
    let mut end = Lsn::default();
    for _ in 0..count {
        end = wal.append(&record).expect("within the buffer").end;
    }
    while wal.durable() < end {
        wal.durable_beyond(wal.durable()).await.expect("a working disk");
    }
}
