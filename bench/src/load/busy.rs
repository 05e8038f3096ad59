//! Measures how much of its time a load thread is busy, to tell when it limits the results.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time that this process has used.
pub fn process_cpu_time() -> Duration {
    read(ClockId::ProcessCPUTime)
}

fn read(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// Returns the time in which this thread has run or has waited for a processor.
fn runnable_time() -> Duration {
    // The second figure is the time in the run queue. Not every kernel provides the file.
    let figures = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let waited = figures.split(' ').nth(1).and_then(|nanos| nanos.parse().ok());
    read(ClockId::ThreadCPUTime) + Duration::from_nanos(waited.unwrap_or(0))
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
        while read(ClockId::ThreadCPUTime) < Duration::from_millis(100) {}
        assert!(stopwatch.busy() > after_sleep && after_sleep < 0.99, "{after_sleep}");
    }
}
