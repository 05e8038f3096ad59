//! Measures processor time, to tell the cost of a load and when its generator limits the results.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// The share of the time from which a busy load generator counts as the bottleneck.
pub const BOTTLENECK_SHARE: f64 = 0.9;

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

/// Returns the time in which this thread has run or has waited for a processor.
fn runnable_time() -> Duration {
    // The second figure is the time in the run queue. Not every kernel provides the file.
    let figures = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let waited = figures.split(' ').nth(1).and_then(|nanos| nanos.parse().ok());
    thread_time() + Duration::from_nanos(waited.unwrap_or(0))
}

/// A measurement of the thread that starts it.
#[derive(Debug)]
pub struct Stopwatch {
    start: Instant,
    runnable: Duration,
}

impl Stopwatch {
    /// Starts measuring.
    pub fn start() -> Self {
        Self { start: Instant::now(), runnable: runnable_time() }
    }

    /// Returns the share of the time since the start in which the thread had work, from 0 to 1.
    pub fn busy(&self) -> f64 {
        let runnable = runnable_time().saturating_sub(self.runnable);
        runnable.div_duration_f64(self.start.elapsed()).min(1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_computes_is_busier_than_one_that_sleeps() {
        let stopwatch = Stopwatch::start();
        std::thread::sleep(Duration::from_millis(100));
        let after_sleep = stopwatch.busy();
        while thread_time() < Duration::from_millis(100) {}
        assert!(stopwatch.busy() > after_sleep && after_sleep < 0.99, "{after_sleep}");
    }
}
