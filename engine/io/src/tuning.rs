//! Process-wide settings for a node, which the library applies only on request, and the release of
//! freed memory.

#![allow(unsafe_code, reason = "`mallopt` and `malloc_trim` have no safe wrappers")]

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::runtime::{IO_MEMORY_BYTES, allowed_cpus, preflight};

/// Tunes the whole process for running nodes. The server calls this at startup; the library never
/// does.
///
/// - Makes glibc's allocator return every freed block of 128 KiB or more to the system. Otherwise
///   such blocks leave holes in the heap, and a node needs about a quarter more memory than its
///   budget. In exchange, each allocation of that size causes page faults, **in all code of the
///   process**.
/// - Raises the soft limit on open files to the hard limit. Programs that use `select` rely on the
///   lower limit.
/// - Raises the soft limit on locked memory, which io_uring needs, to the hard limit. A privileged
///   process also raises the hard limit if that is too low for one core per CPU.
///
/// Call it before starting a node. Settings that the system refuses stay unchanged.
pub fn tune_process() {
    #[cfg(target_env = "gnu")]
    // SAFETY: sets a parameter of the allocator, which is allowed at any time.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
    raise(Resource::Nofile, 0);
    raise(Resource::Memlock, preflight::wanted(allowed_cpus().len(), IO_MEMORY_BYTES));
}

/// Returns the freed memory in glibc's heaps to the system. Does nothing with other allocators.
///
/// This blocks, and locks each heap while it works on it, so call it rarely and not on a core.
pub fn release_freed_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function has no preconditions and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Raises the soft limit to the hard limit, or both to `wanted` if that is higher and permitted.
fn raise(resource: Resource, wanted: u64) {
    let hard = getrlimit(resource).maximum;
    let set = |limit| setrlimit(resource, Rlimit { current: limit, maximum: limit });
    let _ = set(hard.map(|hard| hard.max(wanted))).or_else(|_| set(hard));
}
