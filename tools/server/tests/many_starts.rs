//! Tests that repeated restarts of a mostly idle node do not fill its disk.
//! `CORACLE_STARTS` sets their number (default 8).

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::support::Reply;
use crate::support::single::Single;
use crate::support::wait::{self, SOON};

/// Returns the disk usage of all files in a directory, in bytes.
fn disk_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
    // The log may delete files concurrently. Count those as zero.
    entries.filter_map(|entry| Some(entry.metadata().ok()?.blocks() * 512)).sum()
}

#[test]
fn many_starts_leave_the_log_as_large_as_the_first() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let mut node = Single::new(&data, "");
    let mut connection = node.start(0);
    wait::until("the only write", SOON, || match connection.command("SET key value").unwrap() {
        Reply::Simple(_) => Ok(()),
        other => Err(other.to_string()),
    });
    node.end(false);
    let first = disk_bytes(&data.join("core-000"));
    for start in 0..wait::from_env("CORACLE_STARTS", 8) {
        let mut connection = node.start(1);
        let value = connection.command("GET key").unwrap();
        assert_eq!(value, Reply::Bulk(b"value".into()), "start {start}");
        node.end(start % 2 == 0);
        // A killed process may leave a partially created segment, which the next start deletes.
        if start % 2 == 1 {
            let now = disk_bytes(&data.join("core-000"));
            assert!(now <= first, "after {start} starts {now} bytes, at first {first}");
        }
    }
}
