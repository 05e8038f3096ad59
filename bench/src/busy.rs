//! Measures processor time.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the processor time that all threads of this process have used, in user and kernel mode.
pub fn processor_time() -> Duration {
    read(ClockId::ProcessCPUTime)
}

/// Returns the processor time that this thread has used.
pub fn thread_time() -> Duration {
    read(ClockId::ThreadCPUTime)
}

fn read(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}
