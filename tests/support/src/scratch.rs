//! Chooses where the nodes of a test keep their data.

use std::time::Duration;
use std::{env, fs};

use rustix::fs::{StatVfsMountFlags, statvfs};
use tempfile::TempDir;

const MEMORY: &str = "/dev/shm";
const PREFIX: &str = "coracle-test-";

/// Several times what the largest test needs.
const FREE_BYTES_MIN: u64 = 6 << 30;

/// Age at which a directory in memory counts as left behind by a test that was killed.
const ABANDONED_AFTER: Duration = Duration::from_hours(6);

/// Creates a temporary directory. It is in memory if there is room and `TMPDIR` is not set, because
/// the nodes of all tests together fill tens of gigabytes of segments with zeros.
pub fn directory() -> TempDir {
    in_memory().unwrap_or_else(on_disk)
}

/// Creates a temporary directory in the usual place.
pub fn on_disk() -> TempDir {
    TempDir::with_prefix(PREFIX).unwrap()
}

fn in_memory() -> Option<TempDir> {
    remove_abandoned();
    let mount = statvfs(MEMORY).ok()?;
    let is_usable = env::var_os("TMPDIR").is_none()
        && !mount.f_flag.contains(StatVfsMountFlags::NOEXEC)
        && (mount.f_bavail * mount.f_frsize).min(free_memory()?) >= FREE_BYTES_MIN;
    is_usable.then(|| TempDir::with_prefix_in(PREFIX, MEMORY).ok())?
}

/// Returns the available memory in bytes, or the limit of the container if that is lower.
fn free_memory() -> Option<u64> {
    let number = |path: &str, label: &str| -> Option<u64> {
        fs::read_to_string(path).ok()?.split_once(label)?.1.split_whitespace().next()?.parse().ok()
    };
    let limit = number("/sys/fs/cgroup/memory.max", "").unwrap_or(u64::MAX);
    Some(limit.min(number("/proc/meminfo", "MemAvailable:")? << 10))
}

fn remove_abandoned() {
    for entry in fs::read_dir(MEMORY).into_iter().flatten().flatten() {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if entry.file_name().to_string_lossy().starts_with(PREFIX) && age() > Some(ABANDONED_AFTER)
        {
            // Another test may be removing it too.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
