//! `scrub` in a core's directory: how far the scrub has come. `docs/snapshot-format.md` has the format.
//!
//! The file is not synced, because its loss only makes the scrub start over. All functions block.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bytes::{Buf, BufMut};
use coracle_engine::core::ScrubProgress;

const FILE: &str = "scrub";
const MAGIC: &[u8] = b"CSC1";
const BYTES: usize = 29;
const NONE: u64 = u64::MAX;

/// Returns the stored progress, unless it is missing or damaged.
pub(crate) fn read(dir: &Path) -> Option<ScrubProgress> {
    let mut bytes = [0; BYTES];
    File::open(dir.join(FILE)).ok()?.read_exact_at(&mut bytes, 0).ok()?;
    let (mut rest, mut progress) = (&bytes[MAGIC.len()..], ScrubProgress::default());
    progress.finished_unix_ms = Some(rest.get_u64_le()).filter(|it| *it != NONE);
    (progress.shard, progress.part) = (rest.get_u32_le(), rest.get_u8());
    progress.file = Some(rest.get_u64_le()).filter(|it| *it != NONE);
    (encode(progress) == bytes).then_some(progress)
}

pub(crate) fn write(dir: &Path, progress: ScrubProgress) -> io::Result<()> {
    let file =
        File::options().write(true).create(true).truncate(false).mode(0o600).open(dir.join(FILE));
    file?.write_all_at(&encode(progress), 0)
}

fn encode(progress: ScrubProgress) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.put_u64_le(progress.finished_unix_ms.unwrap_or(NONE));
    bytes.put_u32_le(progress.shard);
    bytes.put_u8(progress.part);
    bytes.put_u64_le(progress.file.unwrap_or(NONE));
    bytes.put_u32_le(crc32fast::hash(&bytes));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_matches_its_golden_bytes_and_is_ignored_if_damaged() -> io::Result<()> {
        let mut golden = *b"CSC1\x01\0\0\0\0\0\0\0\x07\0\0\0\x02\x04\0\0\0\0\0\0\0\x70\x30\xdc\x6b";
        let (dir, mut progress) = (tempfile::tempdir()?, ScrubProgress::default());
        (progress.finished_unix_ms, progress.shard) = (Some(1), 7);
        (progress.part, progress.file) = (2, Some(4));
        write(dir.path(), progress)?;
        assert_eq!(std::fs::read(dir.path().join(FILE))?, golden);
        assert_eq!(read(dir.path()), Some(progress));
        golden[12] ^= 1;
        std::fs::write(dir.path().join(FILE), golden)?;
        assert_eq!(read(dir.path()), None);
        Ok(())
    }
}
