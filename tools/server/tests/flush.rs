//! Tests that no write is acknowledged until the device has been flushed after it.
//!
//! The node runs on its own disk, for which the kernel counts flushes. One client writes
//! sequentially, so each acknowledgement needs a separate flush. Requires root to mount the disk.

use crate::support::client::Client;
use crate::support::single::Single;
use crate::support::small_disk::SmallDisk;
use crate::support::wait::SOON;

const DISK_BYTES: u64 = 768 << 20;

const WRITES: u64 = 100;

#[test]
#[ignore = "needs root"]
fn every_acknowledged_write_had_a_flush() {
    let disk = SmallDisk::mount(DISK_BYTES).unwrap();
    let mut node = Single::new(&disk.path().join("data"), "");
    node.start(0);
    let mut client = Client::new(vec![node.address()], SOON);
    client.store("key", "first");
    let before = disk.flushes();
    for number in 0..WRITES {
        client.set("key", &number.to_string(), SOON).unwrap();
    }
    let flushes = disk.flushes() - before;
    println!("{flushes} flushes for {WRITES} writes");
    assert!(flushes >= WRITES, "{flushes} flushes for {WRITES} acknowledged writes");
}
