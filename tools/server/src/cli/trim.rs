//! Returns freed memory to the OS after startup and after large deletions.
//!
//! glibc keeps freed memory unless it is at the end of a heap. `malloc_trim` releases the rest, but
//! locks each heap while it works. It therefore runs on its own thread, and only after startup or
//! when the data has shrunk considerably.

use std::io;
use std::time::{Duration, Instant};

use coracle::memory::MemoryLimit;

/// Interval between checks of the data size.
const POLL: Duration = Duration::from_millis(500);

/// Smallest decrease that triggers a trim.
const DECREASE_BYTES_MIN: u64 = 8 << 20;

/// Number of polls after a decrease at which the heaps are trimmed. Trimming repeats because a
/// background thread or a running snapshot may free the deleted data much later.
const TRIM_AT_POLLS: [u32; 7] = [0, 1, 2, 4, 10, 30, 120];

/// Starts a thread that trims the heaps when the usage of `limits` has decreased. It runs until the
/// process ends.
pub fn start(limits: Vec<MemoryLimit>) -> io::Result<()> {
    let run = move || {
        // Recovery and the first elections leave freed memory behind, so treat startup like a
        // decrease in usage.
        let mut schedule = Schedule { polls_since_decrease: Some(0), ..Schedule::default() };
        let mut pause = POLL;
        loop {
            std::thread::sleep(pause);
            let began = Instant::now();
            // The data may have grown and shrunk again between two polls.
            schedule.note_peak(limits.iter().map(MemoryLimit::take_peak_bytes).sum());
            if schedule.is_due(limits.iter().map(MemoryLimit::used_bytes).sum()) {
                coracle::process::release_freed_memory();
            }
            // Pause in proportion to the trim time, so that the heaps stay unlocked most of the
            // time.
            pause = POLL.max(10 * began.elapsed());
        }
    };
    std::thread::Builder::new().name("trim-memory".to_owned()).spawn(run).map(drop)
}

#[derive(Default)]
struct Schedule {
    /// Highest usage since the last decrease.
    peak: u64,
    polls_since_decrease: Option<u32>,
}

impl Schedule {
    fn note_peak(&mut self, bytes: u64) {
        self.peak = self.peak.max(bytes);
    }

    fn is_due(&mut self, used: u64) -> bool {
        self.note_peak(used);
        self.polls_since_decrease = self.polls_since_decrease.map(|polls| polls.saturating_add(1));
        if self.peak - used >= DECREASE_BYTES_MIN.max(self.peak / 8) {
            (self.peak, self.polls_since_decrease) = (used, Some(0));
        }
        self.polls_since_decrease.is_some_and(|polls| TRIM_AT_POLLS.contains(&polls))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_decrease_causes_trimming_and_only_a_few_times() {
        let mut schedule = Schedule::default();
        assert!(![0, 800, 750, 810, 720].into_iter().any(|mib| schedule.is_due(mib << 20)));
        let trims = (0..1000).filter(|_| schedule.is_due(700 << 20));
        assert!(trims.eq(TRIM_AT_POLLS));
    }
}
