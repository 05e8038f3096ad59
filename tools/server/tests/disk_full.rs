//! Tests that a full disk rejects writes with an error and serves reads, and that writes resume
//! once space is available. Requires root to mount a file system.

use std::fs;
use std::time::Duration;

use crate::support::Reply;
use crate::support::client::{Client, Outcome};
use crate::support::single::Single;
use crate::support::small_disk::SmallDisk;
use crate::support::wait::{self, SOON};

/// Small enough to fill in seconds, large enough for a node's first segments.
const DISK_BYTES: u64 = 768 << 20;

const VALUE_BYTES: usize = 256 << 10;

#[test]
#[ignore = "needs root"]
fn a_full_disk_refuses_writes_until_space_returns() {
    let disk = SmallDisk::mount(DISK_BYTES).unwrap();
    let mut node = Single::new(&disk.path().join("data"), "");
    node.start(0);
    let mut client = Client::new(vec![node.address()], SOON);
    client.store("kept", "yes");

    let value = "x".repeat(VALUE_BYTES);
    client.store("large-0", &value);
    let mut acknowledged = 1;
    let filler = disk.fill();
    let most = DISK_BYTES / VALUE_BYTES as u64;
    let error = loop {
        match client.set(&format!("large-{acknowledged}"), &value, Duration::from_secs(1)) {
            Outcome::Done(_) => acknowledged += 1,
            Outcome::Refused(error) | Outcome::Unknown(error) => break error,
        }
        assert!(acknowledged <= most, "more was acknowledged than the disk can hold");
    };
    println!("after {acknowledged} large values: {error}");
    assert!(error.to_lowercase().contains("space"), "{error}");
    for key in ["kept", "large-0"] {
        assert!(matches!(client.get(key, SOON).unwrap(), Reply::Bulk(_)), "{key} is not served");
    }

    fs::remove_file(filler).unwrap();
    wait::until("writes to resume", SOON, || {
        client.set("after", "yes", Duration::from_millis(500)).done()
    });
    node.end(false);

    node.launch();
    for key in ["kept", "after"] {
        assert_eq!(client.get(key, SOON).unwrap(), Reply::Bulk(b"yes".into()), "{key}");
    }
    for number in 0..acknowledged {
        let key = format!("large-{number}");
        let Reply::Bulk(found) = client.get(&key, SOON).unwrap() else { panic!("{key} is lost") };
        assert_eq!(found.len(), VALUE_BYTES, "{key}");
    }
}
