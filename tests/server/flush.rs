//! Tests that no write is acknowledged until the device has been flushed after it.
//!
//! The node runs on its own disk, for which the kernel counts flushes. One client writes
//! sequentially, so each acknowledgement needs a separate flush. Requires root to mount the disk.

use crate::support::cluster::Dev;
use crate::support::small_disk::SmallDisk;
use crate::support::wait::SOON;

const DISK_BYTES: u64 = 768 << 20;

const WRITES: u64 = 500;

#[test]
#[ignore = "needs root"]
fn every_acknowledged_write_had_a_flush() {
    let disk = SmallDisk::mount(DISK_BYTES).unwrap();
    let directory = disk.path().join("data");
    let arguments = ["--nodes", "1", "--shards", "1", "--data-dir", directory.to_str().unwrap()];
    let dev = Dev::start(&arguments);
    let mut client = dev.client(1);
    let before = disk.flushes();
    for number in 0..WRITES {
        client.set("key", &number.to_string(), SOON).unwrap();
    }
    let flushes = disk.flushes() - before;
    println!("{flushes} flushes for {WRITES} writes");
    assert!(flushes >= WRITES, "{flushes} flushes for {WRITES} acknowledged writes");
}
