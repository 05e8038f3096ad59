//! Reads what this process has used, for `INFO`.

#![allow(unsafe_code, reason = "the standard library has no `getrusage`")]

use std::time::Duration;

/// Resource usage of this process since it started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Used {
    /// User CPU time, summed over all threads.
    pub(crate) user: Duration,
    /// System CPU time.
    pub(crate) system: Duration,
    /// Peak resident memory.
    pub(crate) resident_bytes_max: u64,
}

/// Returns the resource usage of this process.
pub(crate) fn used() -> Used {
    // SAFETY: the structure holds only integers, so all zeros is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is written within its size.
    if unsafe { libc::getrusage(libc::RUSAGE_SELF, &mut usage) } != 0 {
        return Used::default();
    }
    let time = |time: libc::timeval| {
        let (seconds, micros) = (time.tv_sec.unsigned_abs(), time.tv_usec.unsigned_abs());
        Duration::from_secs(seconds) + Duration::from_micros(micros)
    };
    let resident_bytes_max = usage.ru_maxrss.unsigned_abs() * 1024;
    Used { user: time(usage.ru_utime), system: time(usage.ru_stime), resident_bytes_max }
}
