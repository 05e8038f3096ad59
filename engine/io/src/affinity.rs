//! Where and when threads run: their CPU affinity and scheduling policy.

#![allow(unsafe_code, reason = "io_uring takes CPU sets in the form that libc uses")]

use std::{io, mem};

/// Pins the calling thread to `cpu`.
///
/// # Errors
/// Fails if the CPU does not exist or is not allowed.
pub(crate) fn pin(cpu: usize) -> io::Result<()> {
    if cpu >= libc::CPU_SETSIZE as usize {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: a CPU set is a plain bit mask, so all zeros is valid, and `cpu` is within its size.
    let result = unsafe {
        let mut cpus: libc::cpu_set_t = mem::zeroed();
        libc::CPU_SET(cpu, &mut cpus);
        libc::sched_setaffinity(0, mem::size_of::<libc::cpu_set_t>(), &cpus)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Lets the calling thread run on all CPUs of the process. A thread that a core spawns otherwise competes
/// with that core for its CPU.
pub fn unpin_thread() {
    if let Some(cpus) = process_cpus() {
        // SAFETY: reads the set within the given size. If the call fails, the affinity is
        // unchanged.
        unsafe { libc::sched_setaffinity(0, mem::size_of::<libc::cpu_set_t>(), &cpus) };
    }
}

/// Keeps the calling thread, and those that it spawns, from preempting a core when they wake up.
pub fn run_in_background() {
    // SAFETY: the parameters are plain integers, and this policy needs them to be zero. If the call
    // fails, the policy is unchanged.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &mem::zeroed()) };
}

/// Returns the CPUs for the calling thread's kernel I/O workers, or `None` to keep the default.
///
/// These are the CPUs of the process, except the one that the thread is pinned to and the `core_cpus`
/// of its node. If its own CPU were included, the kernel would intersect the set with the thread's
/// own, and every flush would wait for the core. Waiting for another core is worse still, because a
/// core that needs its flush is idle.
pub(crate) fn worker_cpus(core_cpus: &[usize]) -> Option<libc::cpu_set_t> {
    let (mut cpus, own) = (process_cpus()?, cpus_of(0)?);
    // SAFETY: reads and clears bits of initialised sets, within their size.
    unsafe {
        let is_taken = |cpu: &usize| libc::CPU_ISSET(*cpu, &own) || core_cpus.contains(cpu);
        for cpu in (0..libc::CPU_SETSIZE as usize).filter(is_taken) {
            libc::CPU_CLR(cpu, &mut cpus);
        }
        (libc::CPU_COUNT(&cpus) > 0).then_some(cpus)
    }
}

/// Returns the CPUs that the process may run on. Uses the main thread's affinity, since that thread
/// is never a pinned core.
pub(crate) fn process_cpus() -> Option<libc::cpu_set_t> {
    cpus_of(rustix::process::getpid().as_raw_pid())
}

/// Returns the CPUs that `thread` may run on; 0 is the calling thread.
fn cpus_of(thread: libc::pid_t) -> Option<libc::cpu_set_t> {
    // SAFETY: a CPU set is a plain bit mask, so all zeros is valid.
    let mut cpus: libc::cpu_set_t = unsafe { mem::zeroed() };
    // SAFETY: the pointer and the size both describe `cpus`.
    let result =
        unsafe { libc::sched_getaffinity(thread, mem::size_of::<libc::cpu_set_t>(), &mut cpus) };
    (result == 0).then_some(cpus)
}

/// Returns the numbers of the CPUs that the process may run on. The list is never empty.
#[must_use]
pub fn allowed_cpus() -> Vec<usize> {
    let Some(cpus) = process_cpus() else { return vec![0] };
    // SAFETY: reads bits of an initialised set, within its size.
    let is_allowed = |cpu: &usize| unsafe { libc::CPU_ISSET(*cpu, &cpus) };
    let allowed: Vec<usize> = (0..libc::CPU_SETSIZE as usize).filter(is_allowed).collect();
    if allowed.is_empty() { vec![0] } else { allowed }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::runtime::allowed_cpus;

    #[test]
    fn workers_use_only_cpus_without_a_core() {
        let cpus = allowed_cpus();
        let check = move || {
            pin(cpus[0]).unwrap();
            // SAFETY: reads an initialised set.
            let count = |cores| worker_cpus(cores).map(|set| unsafe { libc::CPU_COUNT(&set) });
            assert_eq!(count(&cpus[..1]).unwrap_or(0) as usize, cpus.len() - 1);
            assert_eq!(count(&cpus), None);
        };
        std::thread::spawn(check).join().unwrap();
    }
}
