//! Fuzzes the files of a backup, and the messages between a backup client and a node.
//!
//! The input replaces each file of the golden backup in turn.

use std::fs;

use coracle::backup::{BackupError, Backups};
use coracle::internals::backup::decode_any;

use super::u32_at;
use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "backup",
    run,
    mend: Some(mend),
    seeds,
    memory: Memory {
        constant: 8 << 20,
        factor: 64,
        reason: "one chunk; serde reserves up to 1 MiB for each nested list",
    },
};

macro_rules! golden {
    ($name:literal) => {
        ($name, include_bytes!(concat!("../../../../src/backup/testdata/v1/", $name)))
    };
}

const FILES: [(&str, &[u8]); 2] =
    [golden!("00000001.backup"), golden!("packs/00000001-00000000000000ab.pack")];

fn run(data: &[u8]) {
    decode_any(data);
    for (replaced, original) in FILES {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(dir.path().join("packs")).expect("it is writable");
        for (name, bytes) in FILES {
            let bytes = if name == replaced { data } else { bytes };
            fs::write(dir.path().join(name), bytes).expect("it is writable");
        }
        match Backups::new(dir.path()).verify() {
            Ok(info) => assert_eq!(info.number, 1),
            Err(BackupError::Damaged { .. } | BackupError::Refused(_)) => {
                assert_ne!(data, original)
            }
            Err(other) => panic!("{other}"),
        }
    }
}

/// Corrects the checksum in the trailer.
fn mend(bytes: &mut [u8]) {
    let Some(trailer) = bytes.len().checked_sub(20).filter(|_| bytes.ends_with(b"CRCLBKUP")) else {
        return;
    };
    let start = trailer.saturating_sub(u32_at(bytes, trailer + 4).unwrap_or(0) as usize);
    let checksum = crc32fast::hash(&bytes[start..trailer + 8]);
    bytes[trailer + 8..trailer + 12].copy_from_slice(&checksum.to_le_bytes());
}

fn seeds() -> Vec<Seed> {
    let copy = b"\xa1\x64Copy\x81\xa3\x65shard\x01\x66unless\x82\x07\x02\x65known\x01";
    let all = [("manifest", FILES[0].1), ("pack", FILES[1].1), ("request", copy)];
    all.map(|(name, bytes)| Seed::new(name, bytes.to_vec())).into()
}
