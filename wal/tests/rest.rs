//! Tests of an idle log.

use crate::common::{Rig, batches, segments};
use coracle_wal::OpenError;
use coracle_wal::mem::MemDisk;

/// An idle log writes an empty batch to record that its last batch is durable. Without it, damage
/// to the last batch looks like a write torn by a crash.
#[test]
fn a_log_at_rest_vouches_for_its_last_batch() {
    for vouches in [false, true] {
        let disk = MemDisk::new();
        let mut rig = Rig::open(&disk).unwrap();
        rig.commit(b"first");
        rig.commit(b"last");
        for _ in 0..3 {
            if vouches {
                rig.wal.vouch();
                rig.driver.pump();
            }
        }
        assert_eq!(rig.wal.stats().marks, u64::from(vouches), "one mark is enough");
        drop(rig);
        let name = &segments(&disk)[0];
        let last = batches(&disk, name).into_iter().rfind(|batch| batch.bytes > 72).unwrap();
        disk.corrupt(name, last.offset + last.bytes - 1, 1);
        match Rig::open(&disk) {
            Ok(rig) => assert!(!vouches && rig.payloads() == [b"first"]),
            Err(OpenError::Damaged(lost)) => assert!(vouches && lost[0].offset == last.offset),
            Err(error) => panic!("{error}"),
        }
    }
}
