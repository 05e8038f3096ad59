//! Recognizes directories whose files exist only in memory.

use std::path::Path;

use rustix::fs::statfs;

/// The type that `statfs` reports for ramfs, from `linux/magic.h`.
const RAMFS_MAGIC: u32 = 0x8584_58f6;

/// Logs a warning if `dir` is on a file system in memory, where every sync succeeds without effect. Blocking.
pub fn warn_if_in_memory(dir: &Path) {
    // The first use of the directory reports a failure better.
    let Ok(found) = statfs(dir) else { return };
    if [libc::TMPFS_MAGIC as u32, RAMFS_MAGIC].contains(&(found.f_type as u32)) {
        coracle_wal::log_warn!(
            "{} is on a file system in memory, so nothing in it is durable: a restart of this \
             machine loses all of it. Use a directory on a disk for data that matters",
            dir.display()
        );
    }
}
