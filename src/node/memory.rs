//! A node's [`MemoryLimit`], its default, and sizes with units.
//!
//! See [`NodeBuilder::memory_limit`](crate::NodeBuilder::memory_limit).

mod budgets;
mod watch;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use coracle_shard::MemoryLimit;
use rustix::process::{Resource, getrlimit};

use self::budgets::Budgets;
use super::config::ConfigError;
use crate::app::StoreUse;
use crate::node::config::Config;
use crate::node::data_dir::DataDir;

/// Address space that glibc reserves for the heap of each thread.
const ARENA_BYTES: u64 = 64 << 20;

/// Approximate number of threads per core, including the core's own.
const THREADS_PER_CORE: u64 = 3;

/// Approximate number of threads per node that belong to no core.
const OTHER_THREADS: u64 = 10;

/// Returns the default limit in bytes of a node with `config` that is alone in this process and has no
/// kinds on disk, or 0 if the system does not report its memory.
///
/// The calculation starts from the smallest of the machine's RAM, the limits of the process's
/// cgroup and its ancestors, and two thirds of the resource limits on data and address space. It
/// subtracts the log's memory and the node's buffers. Two thirds of the rest are for the state, and one third is
/// left for snapshots, writes in flight and fragmentation.
///
/// Reads files in `/proc` and `/sys`, so do not call it on a core.
#[must_use]
pub fn default_limit(config: &Config) -> u64 {
    Budgets::derive(available_bytes(config, 1), config, StoreUse::Unused).state_bytes
}

/// The memory settings of a starting node.
pub(super) struct NodeMemory {
    pub(super) budgets: Budgets,
    pub(super) limit: MemoryLimit,
}

impl NodeMemory {
    /// Decides for one of the `nodes` in this process. The program may have `chosen` a limit. Blocking.
    pub(super) fn plan(
        config: &Config,
        store: StoreUse,
        chosen: Option<MemoryLimit>,
        nodes: u64,
        data_dir: &Arc<DataDir>,
    ) -> io::Result<Self> {
        let available = available_bytes(config, nodes);
        let budgets = Budgets::derive(available, config, store);
        if let Some(limit) = chosen {
            return Ok(Self { budgets, limit });
        }
        let Some(available) = available else {
            coracle_wal::log_warn!(
                "the node has no memory limit, because `/proc` is missing: set one"
            );
            return Ok(Self { budgets, limit: MemoryLimit::new(0) });
        };
        let limit = watch::start(&budgets, available, nodes, Arc::downgrade(data_dir))?;
        Ok(Self { budgets, limit })
    }
}

/// Returns the memory that each of the `nodes` in this process may use, if the system reports it.
fn available_bytes(config: &Config, nodes: u64) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let arenas = nodes * (u64::from(config.cores) * THREADS_PER_CORE + OTHER_THREADS) * ARENA_BYTES;
    let address_space =
        getrlimit(Resource::As).current.map(|bytes| bytes.saturating_sub(arenas).max(bytes / 8));
    let mappable = [getrlimit(Resource::Data).current, address_space].into_iter().flatten().min();
    let limits = [ram(read), cgroup_limit(read), mappable.map(resident_part)];
    Some(limits.into_iter().flatten().min()? / nodes)
}

/// Returns the resident memory for which a resource limit of `bytes` has room. Such a limit also counts the
/// pages that are only mapped: stacks, the spare capacity of vectors, and memory that the allocator has freed.
fn resident_part(bytes: u64) -> u64 {
    bytes / 3 * 2
}

fn ram(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    kib_field(&read(Path::new("/proc/meminfo"))?, "MemTotal:")
}

/// Returns the bytes of a line such as `MemTotal: 2048 kB` in the `text` of a file in `/proc`.
fn kib_field(text: &str, name: &str) -> Option<u64> {
    let kib: u64 = text.split_once(name)?.1.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns the smallest memory limit of the process's cgroups and their visible ancestors.
///
/// The `sysinfo` crate overlooks `memory.high`, above which the kernel throttles the process.
fn cgroup_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let files = mounts.lines().filter_map(|mount| limit_files(mount, &groups)).flatten();
    // A file without a limit contains `max` (version 2) or a huge number (version 1).
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
}

/// Returns the files that may limit the process, if `mount` is the line of a cgroup hierarchy in
/// `mountinfo`.
fn limit_files(mount: &str, groups: &str) -> Option<Vec<PathBuf>> {
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let (place, filesystem) = mount.split_once(" - ")?;
    let mut place = place.split(' ').skip(3);
    let (root, mount_point) = (place.next()?, place.next()?);
    let mut filesystem = filesystem.split(' ');
    let (is_v2, names): (bool, &[&str]) = match (filesystem.next()?, filesystem.nth(1)?) {
        ("cgroup2", _) => (true, &["memory.max", "memory.high"]),
        ("cgroup", options) if has_memory(options) => (false, &["memory.limit_in_bytes"]),
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        (if is_v2 { controllers.is_empty() } else { has_memory(controllers) }).then_some(path)
    })?;
    // A container may see only its own part of the hierarchy.
    let group = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
    let dirs = group.ancestors().map(|dir| Path::new(mount_point).join(dir));
    Some(dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect())
}

/// Parses a number of bytes with the units of Redis, in any case: `k`, `m` and `g` are powers of
/// 1000, and `kb`, `mb` and `gb` are powers of 1024.
///
/// # Errors
/// [`ConfigError::Size`] if the text has another form, or the size does not fit 63 bits.
pub fn parse_size(text: &str) -> Result<u64, ConfigError> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let factor: i64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return Err(ConfigError::Size),
    };
    let bytes = number.parse().ok().and_then(|number| factor.checked_mul(number));
    bytes.map(i64::unsigned_abs).ok_or(ConfigError::Size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_of(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let proc = [("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)];
        cgroup_limit(|path| {
            let found = proc.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn ancestors_limit_a_cgroup_of_version_2() {
        let mounts = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      30 22 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let files = [
            ("/sys/fs/cgroup/a/b/memory.max", "max"),
            ("/sys/fs/cgroup/a/memory.max", "900"),
            ("/sys/fs/cgroup/other/memory.max", "5"),
            ("/sys/fs/cgroup/a/b/memory.high", "800"),
        ];
        assert_eq!(limit_of("0::/a/b", mounts, &files[..1]), None);
        assert_eq!(limit_of("0::/a/b", mounts, &files[..3]), Some(900));
        assert_eq!(limit_of("0::/a/b", mounts, &files), Some(800));
        assert_eq!(limit_of("0::/", mounts, &[("/sys/fs/cgroup/memory.max", "7")]), Some(7));
    }

    #[test]
    fn a_container_of_version_1_sees_its_cgroup_at_the_mount_point() {
        let groups = "5:cpu,cpuacct:/elsewhere\n4:memory:/docker/1f/app\n0::/";
        let mounts = "37 36 0:33 / /cg/cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
                      40 36 0:36 /docker/1f /cg/memory ro - cgroup cgroup rw,memory";
        let files = [
            ("/cg/memory/app/memory.limit_in_bytes", "9223372036854771712"),
            ("/cg/memory/memory.limit_in_bytes", "600"),
            ("/cg/cpu/memory.limit_in_bytes", "5"),
        ];
        assert_eq!(limit_of(groups, mounts, &files), Some(600));
    }

    #[test]
    fn the_host_reports_its_memory_in_kib() {
        assert_eq!(ram(|_| Some("MemTotal:   2048 kB\nMemFree: 1 kB".into())), Some(2 << 20));
    }

    #[test]
    fn sizes_have_the_units_of_redis() {
        let sizes = ["0", "12b", "1k", "1KB", "3m", "100mb", "2G", "1gb"].map(parse_size);
        let bytes = [0, 12, 1000, 1024, 3_000_000, 100 << 20, 2_000_000_000, 1 << 30];
        assert_eq!(sizes, bytes.map(Ok));
        for bad in ["", "mb", "-1", "1.5gb", "1 gb", "1tb", "9999999999gb", "1é"] {
            assert_eq!(parse_size(bad), Err(ConfigError::Size), "{bad}");
        }
    }
}
