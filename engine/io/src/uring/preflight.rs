//! Checks before startup whether this host can run cores, and explains any problem.
//!
//! [`probe`] inspects the host, and [`check`] is a pure function of the result, so every failure
//! can be tested on any host. The kernel's error identifies the reason that io_uring is denied:
//!
//! | error | other evidence | cause |
//! |---|---|---|
//! | `EPERM` | sysctl is 2, or 1 | the sysctl `kernel.io_uring_disabled` |
//! | `EPERM` or `EACCES` | sysctl is 0 | a seccomp filter or another security module |
//! | `ENOSYS` | kernel has it, process is filtered | a seccomp filter |
//! | `ENOSYS` | otherwise | a kernel that is too old, or built without it |
//! | `ENOMEM` | | the limit on locked memory |
//! | setup works | operations are missing | a kernel that is too old |

use std::sync::OnceLock;
use std::{fmt, fs, io};

use io_uring::{IoUring, Probe, opcode};
use rustix::process::{Resource, getrlimit};
use thiserror::Error;

pub use crate::affinity::allowed_cpus;
use crate::executor::Sockets;

/// The oldest kernel that has every operation used here (`renameat` and `unlinkat` came last).
pub const KERNEL_MIN: KernelVersion = KernelVersion { major: 5, minor: 11 };

/// The limit on locked memory below which glommio does not start. Coracle's own rings have no such
/// minimum: whether they count depends on the kernel and on privileges, so only the kernel can tell.
const GLOMMIO_MEMLOCK_MIN_BYTES: u64 = 512 << 10;

/// Number of runtime rings per core. Each registers the core's I/O memory.
const RINGS_PER_CORE: u64 = 3;
/// Size of a core's four rings, which recent kernels (observed on 6.18) also count as locked
/// memory.
const RING_BYTES_PER_CORE: u64 = 128 << 10;

/// The major and minor version of a kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelVersion {
    /// The major version.
    pub major: u32,
    /// The minor version.
    pub minor: u32,
}

impl KernelVersion {
    /// Parses the start of the output of `uname -r`.
    pub fn parse(release: &str) -> Option<Self> {
        let mut numbers = release.split(|c: char| !c.is_ascii_digit());
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self { major, minor })
    }
}

impl fmt::Display for KernelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// The results of probing the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostFacts {
    /// The version of the running kernel, if it can be read.
    pub kernel: Option<KernelVersion>,
    /// The sysctl `kernel.io_uring_disabled`; absent before Linux 6.6.
    pub sysctl_disabled: Option<u32>,
    /// Whether this process runs under a seccomp filter.
    pub seccomp_filtered: bool,
    /// The error number, if creating a ring failed.
    pub setup_errno: Option<i32>,
    /// Required operations that the kernel does not support.
    pub missing: Vec<&'static str>,
    /// The soft limit on locked memory, in bytes.
    pub memlock_soft: u64,
}

/// The reason that this host cannot run cores. The message includes a remedy.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum PreflightError {
    /// io_uring is disabled by a sysctl.
    #[error(
        "io_uring is denied by the sysctl kernel.io_uring_disabled = {value}{}. To fix: run \
         `sysctl -w kernel.io_uring_disabled=0` as root (to persist it, add a file in \
         /etc/sysctl.d)",
        if *.value == 1 { " (1 restricts it to privileged processes and one group)" } else { "" }
    )]
    Sysctl {
        /// The sysctl's value.
        value: u32,
    },
    /// io_uring is blocked by a system call filter, as container runtimes do by default.
    #[error(
        "io_uring is denied by a seccomp filter or security module (error {errno}; the sysctl \
         kernel.io_uring_disabled allows it). Container runtimes filter it by default. To fix: run \
         the container with a seccomp profile that allows io_uring_setup, io_uring_enter and \
         io_uring_register, for example `docker run --security-opt seccomp=PROFILE.json`; under \
         systemd, check SystemCallFilter="
    )]
    Seccomp {
        /// The error number from the kernel.
        errno: i32,
    },
    /// The kernel has no io_uring at all.
    #[error(
        "this kernel{} has no io_uring (too old, or built without CONFIG_IO_URING). To fix: use \
         Linux {KERNEL_MIN} or newer",
        version(.found)
    )]
    NoUring {
        /// The running kernel.
        found: Option<KernelVersion>,
    },
    /// The kernel's io_uring lacks operations.
    #[error(
        "this kernel{} is too old: its io_uring lacks {}. To fix: use Linux {KERNEL_MIN} or newer",
        version(.found), .missing.join(", ")
    )]
    KernelTooOld {
        /// The running kernel.
        found: Option<KernelVersion>,
        /// The missing operations.
        missing: Vec<&'static str>,
    },
    /// The limit on locked memory leaves no room for a ring.
    #[error(
        "locked memory is limited to {} KiB, for all processes of this user together, and {} KiB \
         are needed for {cores} core(s). To fix: run `ulimit -l {}` before starting; to persist \
         it, use `LimitMEMLOCK=` in a systemd unit, `--ulimit memlock=` with docker, or \
         /etc/security/limits.conf",
        .limit / 1024, .wanted / 1024, .wanted / 1024
    )]
    LockedMemory {
        /// The highest limit that this process can set for itself, in bytes.
        limit: u64,
        /// The limit that the requested cores need, in bytes.
        wanted: u64,
        /// Number of requested cores.
        cores: usize,
    },
    /// Creating a ring failed for another reason.
    #[error("the kernel refused an io_uring: {}", io::Error::from_raw_os_error(*.errno))]
    Refused {
        /// The error number from the kernel.
        errno: i32,
    },
}

fn version(found: &Option<KernelVersion>) -> String {
    found.map_or_else(String::new, |found| format!(" (Linux {found})"))
}

/// Inspects the host. Blocks, so use it only at startup.
pub fn probe() -> HostFacts {
    let (setup_errno, missing) = probe_ring();
    let read = |path: &str| fs::read_to_string(path).ok();
    let status = read("/proc/self/status").unwrap_or_default();
    let seccomp = status.lines().find_map(|line| line.strip_prefix("Seccomp:"));
    HostFacts {
        kernel: read("/proc/sys/kernel/osrelease").and_then(|name| KernelVersion::parse(&name)),
        sysctl_disabled: read("/proc/sys/kernel/io_uring_disabled")
            .and_then(|value| value.trim().parse().ok()),
        seccomp_filtered: seccomp.is_some_and(|mode| mode.trim() == "2"),
        setup_errno,
        missing,
        memlock_soft: limits(Resource::Memlock).0,
    }
}

/// Checks that a host with these facts can run `cores` cores that each register `io_memory_bytes`.
///
/// # Errors
/// Returns the first problem found.
pub fn check(
    facts: &HostFacts,
    cores: usize,
    io_memory_bytes: usize,
) -> Result<(), PreflightError> {
    if let Some(errno) = facts.setup_errno {
        return Err(denied(facts, errno, cores, io_memory_bytes));
    }
    if !facts.missing.is_empty() {
        let missing = facts.missing.clone();
        return Err(PreflightError::KernelTooOld { found: facts.kernel, missing });
    }
    Ok(())
}

/// Returns the result of the check as a sentence, for errors about a ring that failed after
/// startup.
pub fn explain(facts: &HostFacts) -> String {
    match check(facts, 1, 0) {
        Ok(()) => {
            "the host allows io_uring; is a limit on open files or memory reached?".to_owned()
        }
        Err(error) => error.to_string(),
    }
}

fn denied(facts: &HostFacts, errno: i32, cores: usize, io_memory_bytes: usize) -> PreflightError {
    match (errno, facts.sysctl_disabled) {
        (libc::EPERM, Some(value)) if value > 0 => PreflightError::Sysctl { value },
        (libc::EPERM | libc::EACCES, _) => PreflightError::Seccomp { errno },
        (libc::ENOSYS, _) => {
            let has_uring = facts.kernel.is_some_and(|found| found >= KERNEL_MIN);
            if has_uring && facts.seccomp_filtered {
                PreflightError::Seccomp { errno }
            } else {
                PreflightError::NoUring { found: facts.kernel }
            }
        }
        (libc::ENOMEM, _) => locked_memory(facts.memlock_soft, cores, io_memory_bytes),
        _ => PreflightError::Refused { errno },
    }
}

/// Returns the error for a core whose rings could not be created for lack of locked memory.
pub(crate) fn locked_memory_used_up(io_memory_bytes: usize) -> PreflightError {
    let limit = limits(Resource::Memlock).0;
    PreflightError::LockedMemory { limit, wanted: limit + wanted(1, io_memory_bytes), cores: 1 }
}

fn locked_memory(limit: u64, cores: usize, io_memory_bytes: usize) -> PreflightError {
    PreflightError::LockedMemory { limit, wanted: wanted(cores, io_memory_bytes), cores }
}

/// Returns the locked memory in bytes that lets every core register all of its I/O memory.
pub(crate) fn wanted(cores: usize, io_memory_bytes: usize) -> u64 {
    let per_core = RING_BYTES_PER_CORE + RINGS_PER_CORE * io_memory_bytes as u64;
    (cores as u64 * per_core).max(GLOMMIO_MEMLOCK_MIN_BYTES)
}

/// The disk I/O backend of the cores in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Io {
    /// Disk I/O uses io_uring.
    Rings,
    /// Disk I/O uses threads, because io_uring is denied or disabled. This is equally safe but
    /// slower.
    Threads,
}

/// The environment variable that selects the disk backend. With `uring`, cores refuse to start
/// without io_uring. With `threads`, they do not use it.
pub const IO_VARIABLE: &str = "CORACLE_IO";

static IO: OnceLock<Io> = OnceLock::new();

/// Returns the disk I/O backend, which is chosen when the first core starts.
pub fn io() -> Io {
    *IO.get_or_init(|| find_io(1, 0).unwrap_or(Io::Threads))
}

/// The environment variable that selects the socket backend, for comparisons. With `epoll`, cores
/// do socket I/O without io_uring, as on kernels older than 6.1.
pub const SOCKETS_VARIABLE: &str = "CORACLE_SOCKETS";

/// Returns the socket backend for the cores of this process.
pub(crate) fn sockets() -> Sockets {
    let wanted = std::env::var(SOCKETS_VARIABLE).unwrap_or_default();
    match (wanted.as_str(), io()) {
        ("" | "uring", Io::Rings) => Sockets::Uring,
        ("" | "epoll", _) => Sockets::Epoll,
        _ => {
            let why = "it is neither \"uring\" nor \"epoll\", or io_uring is unavailable";
            coracle_wal::log_warn!("{SOCKETS_VARIABLE} is {wanted:?} and ignored: {why}");
            Sockets::Epoll
        }
    }
}

fn find_io(cores: usize, io_memory_bytes: usize) -> Result<Io, PreflightError> {
    let _warnings = crate::stderr::enable_for_call();
    let wanted = std::env::var(IO_VARIABLE).unwrap_or_default();
    if !["", "uring", "threads"].contains(&wanted.as_str()) {
        coracle_wal::log_warn!(
            "{IO_VARIABLE} is {wanted:?}, which is neither \"uring\" nor \"threads\": ignored"
        );
    }
    choose_io(&wanted, || check(&probe(), cores, io_memory_bytes))
}

fn choose_io(
    wanted: &str,
    check: impl FnOnce() -> Result<(), PreflightError>,
) -> Result<Io, PreflightError> {
    if wanted == "threads" {
        return Ok(Io::Threads);
    }
    match check() {
        Ok(()) => Ok(Io::Rings),
        Err(error) if wanted == "uring" => Err(error),
        Err(error) => {
            coracle_wal::log_warn!(
                "{error}. Until then threads do the disk's I/O, which is equally safe but slower"
            );
            Ok(Io::Threads)
        }
    }
}

/// Checks that the host can run `cores` cores. If io_uring is denied, the cores fall back to
/// [threads](Io::Threads), which is logged once. Blocks, so use it only at startup.
///
/// # Errors
/// Returns the first problem found, but only if `CORACLE_IO=uring` requires io_uring.
pub fn prepare(cores: usize, io_memory_bytes: usize) -> Result<(), PreflightError> {
    if IO.get().is_none() {
        let io = find_io(cores, io_memory_bytes)?;
        IO.get_or_init(|| io);
    }
    Ok(())
}

/// Returns true if the environment requires io_uring.
pub(crate) fn is_uring_required() -> bool {
    std::env::var(IO_VARIABLE).is_ok_and(|wanted| wanted == "uring")
}

/// Returns the soft and the hard limit on `resource`, or `u64::MAX` where there is none.
fn limits(resource: Resource) -> (u64, u64) {
    let limit = getrlimit(resource);
    (limit.current.unwrap_or(u64::MAX), limit.maximum.unwrap_or(u64::MAX))
}

/// Tries to create a ring. Returns the error number if that fails, and the required operations that
/// are missing.
fn probe_ring() -> (Option<i32>, Vec<&'static str>) {
    let errno = |error: io::Error| error.raw_os_error().unwrap_or(libc::EIO);
    let ring = match IoUring::new(8) {
        Ok(ring) => ring,
        Err(error) => return (Some(errno(error)), Vec::new()),
    };
    let mut probe = Probe::new();
    if let Err(error) = ring.submitter().register_probe(&mut probe) {
        return match errno(error) {
            libc::EINVAL => (None, vec!["operation probing (5.6)"]),
            errno => (Some(errno), Vec::new()),
        };
    }
    let missing = NEEDED.iter().filter(|(code, _)| !probe.is_supported(*code));
    (None, missing.map(|(_, name)| *name).collect())
}

/// The io_uring operations that the disk and the runtime need.
const NEEDED: [(u8, &str); 20] = [
    (opcode::OpenAt::CODE, "openat"),
    (opcode::Close::CODE, "close"),
    (opcode::Read::CODE, "read"),
    (opcode::Write::CODE, "write"),
    (opcode::Fsync::CODE, "fsync"),
    (opcode::Fallocate::CODE, "fallocate"),
    (opcode::RenameAt::CODE, "renameat (5.11)"),
    (opcode::UnlinkAt::CODE, "unlinkat (5.11)"),
    (opcode::Statx::CODE, "statx"),
    (opcode::PollAdd::CODE, "poll_add"),
    (opcode::PollRemove::CODE, "poll_remove"),
    (opcode::Accept::CODE, "accept"),
    (opcode::Connect::CODE, "connect"),
    (opcode::Send::CODE, "send"),
    (opcode::Recv::CODE, "recv"),
    (opcode::SendMsg::CODE, "sendmsg"),
    (opcode::RecvMsg::CODE, "recvmsg"),
    (opcode::Timeout::CODE, "timeout"),
    (opcode::TimeoutRemove::CODE, "timeout_remove"),
    (opcode::LinkTimeout::CODE, "link_timeout"),
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn fit() -> HostFacts {
        HostFacts {
            kernel: Some(KernelVersion { major: 6, minor: 8 }),
            sysctl_disabled: Some(0),
            seccomp_filtered: false,
            setup_errno: None,
            missing: Vec::new(),
            memlock_soft: 8 << 20,
        }
    }

    fn refusal(change: impl FnOnce(&mut HostFacts)) -> String {
        let mut facts = fit();
        change(&mut facts);
        check(&facts, 2, 1 << 20).unwrap_err().to_string()
    }

    #[track_caller]
    fn says(message: &str, words: &[&str]) {
        for word in words {
            assert!(message.contains(word), "{word:?} is missing in: {message}");
        }
    }

    #[test]
    fn a_fit_host_passes() {
        assert_eq!(check(&fit(), 64, 1 << 20), Ok(()));
    }

    #[test]
    fn the_sysctl_is_named_with_its_value() {
        for value in [1, 2] {
            let message = refusal(|facts| {
                facts.setup_errno = Some(libc::EPERM);
                facts.sysctl_disabled = Some(value);
            });
            says(&message, &["kernel.io_uring_disabled", &format!("= {value}"), "sysctl -w"]);
        }
    }

    #[test]
    fn seccomp_is_named_when_the_sysctl_is_not_to_blame() {
        for sysctl in [Some(0), None] {
            let message = refusal(|facts| {
                facts.setup_errno = Some(libc::EPERM);
                facts.sysctl_disabled = sysctl;
            });
            says(&message, &["seccomp", "container", "docker"]);
        }
        let message = refusal(|facts| {
            facts.setup_errno = Some(libc::ENOSYS);
            facts.seccomp_filtered = true;
        });
        says(&message, &["seccomp"]);
    }

    #[test]
    fn an_old_or_stripped_kernel_is_named() {
        let message = refusal(|facts| {
            facts.setup_errno = Some(libc::ENOSYS);
            facts.kernel = KernelVersion::parse("4.19.0-21-amd64");
            facts.seccomp_filtered = true;
        });
        says(&message, &["4.19", "5.11"]);
        let message = refusal(|facts| {
            facts.missing = vec!["renameat (5.11)", "unlinkat (5.11)"];
            facts.kernel = KernelVersion::parse("5.10.0\n");
        });
        says(&message, &["5.10", "renameat", "unlinkat", "5.11"]);
    }

    #[test]
    fn locked_memory_tells_what_is_needed_for_how_many_cores() {
        let message = refusal(|facts| {
            facts.memlock_soft = 64 << 10;
            facts.setup_errno = Some(libc::ENOMEM);
        });
        says(&message, &["64 KiB", "6400 KiB", "2 core(s)", "ulimit -l 6400", "this user"]);
    }

    #[test]
    fn a_low_limit_on_locked_memory_passes_if_the_kernel_gives_rings() {
        assert_eq!(check(&HostFacts { memlock_soft: 0, ..fit() }, 2, 1 << 20), Ok(()));
    }

    #[test]
    fn another_refusal_is_passed_on() {
        says(&refusal(|facts| facts.setup_errno = Some(libc::EMFILE)), &["open files"]);
    }

    #[test]
    fn without_io_uring_there_are_threads_unless_it_is_demanded() {
        let denied = || Err(PreflightError::Seccomp { errno: libc::EPERM });
        assert_eq!(choose_io("", || Ok(())), Ok(Io::Rings));
        assert_eq!(choose_io("", denied), Ok(Io::Threads));
        assert_eq!(choose_io("threads", || Ok(())), Ok(Io::Threads));
        assert_eq!(choose_io("uring", || Ok(())), Ok(Io::Rings));
        assert_eq!(choose_io("uring", denied), denied().map(|()| Io::Rings));
    }

    #[test]
    fn this_host_is_seen() {
        let facts = probe();
        assert!(facts.kernel.is_some());
        assert!(crate::affinity::process_cpus().is_some());
    }
}
