//! Chooses where the nodes of a test keep their data.

use rustix::fs::{StatVfsMountFlags, statvfs};
use tempfile::TempDir;

const MEMORY: &str = "/dev/shm";

/// Several times what the largest test needs.
const FREE_BYTES_MIN: u64 = 6 << 30;

/// Creates a temporary directory. It is in memory if there is room and `TMPDIR` is not set, because
/// the nodes of all tests together fill tens of gigabytes of segments with zeros.
pub fn directory() -> TempDir {
    let has_room = statvfs(MEMORY).is_ok_and(|it| {
        it.f_bavail * it.f_frsize >= FREE_BYTES_MIN
            && !it.f_flag.contains(StatVfsMountFlags::NOEXEC)
    });
    let uses_memory = has_room && std::env::var_os("TMPDIR").is_none();
    let parent = if uses_memory { MEMORY.into() } else { std::env::temp_dir() };
    TempDir::with_prefix_in("coracle-test-", parent).unwrap()
}
