//! Runs a plan on its threads, and merges their statistics.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use super::error::LoadError;
use super::plan::Plan;
use super::stats::Stats;
use super::worker::{self, Interval, WorkerReport};
use crate::busy::processor_time;

/// Longest time between two checks of whether the run must stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The merged results of the threads.
#[derive(Debug)]
pub struct Totals {
    /// The statistics of the whole run.
    pub stats: Stats,
    /// The part of `stats` after the last whole interval.
    pub remainder: Stats,
    /// The final report of each thread.
    pub reports: Vec<WorkerReport>,
    /// The CPU time that this process used during the run.
    pub cpu: Duration,
}

/// Runs `plan` until it ends or `must_stop` returns true. Calls `on_interval` with the number and
/// the statistics of each whole interval, in order.
pub fn drive(
    plan: &Plan,
    must_stop: impl Fn() -> bool,
    mut on_interval: impl FnMut(u64, &Stats),
) -> Result<Totals, LoadError> {
    let cpu_before = processor_time();
    let (sender, intervals) = channel();
    let mut merger = Merger::new(plan.threads);
    let mut stats = Stats::new();
    let reports = std::thread::scope(|scope| {
        let spawn = |thread| {
            let sender = sender.clone();
            let builder = std::thread::Builder::new().name(format!("load-{thread}"));
            builder.spawn_scoped(scope, move || worker::run(plan, thread, sender))
        };
        let threads: Result<Vec<_>, _> = (0..plan.threads).map(spawn).collect();
        let threads = threads.inspect_err(|_| plan.stop()).map_err(LoadError::Worker)?;
        drop(sender);
        loop {
            if must_stop() {
                plan.stop();
            }
            match intervals.recv_timeout(POLL_INTERVAL) {
                Ok(interval) => merger.add(interval),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            while let Some((number, whole)) = merger.pop() {
                on_interval(number, &whole);
                stats.add(&whole);
            }
        }
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.map_err(|_| LoadError::WorkerPanicked)?.map_err(LoadError::Worker))
            .collect::<Result<Vec<_>, _>>()
    })?;
    let mut remainder = Stats::new();
    merger.open.values().for_each(|part| remainder.add(part));
    stats.add(&remainder);
    Ok(Totals { stats, remainder, reports, cpu: processor_time().saturating_sub(cpu_before) })
}

/// Adds up the intervals of the threads, which may end at different times.
struct Merger {
    open: BTreeMap<u64, Stats>,
    /// The latest interval of each thread, or `u64::MAX` if the thread has ended.
    reported: Vec<u64>,
    /// The latest interval that any thread has run to its end.
    whole: u64,
}

impl Merger {
    fn new(threads: u32) -> Self {
        Self { open: BTreeMap::new(), reported: vec![0; threads as usize], whole: 0 }
    }

    fn add(&mut self, Interval { thread, number, is_last, stats }: Interval) {
        self.open.entry(number).and_modify(|sum| sum.add(&stats)).or_insert(stats);
        self.reported[thread as usize] = if is_last { u64::MAX } else { number };
        if !is_last {
            self.whole = self.whole.max(number);
        }
    }

    /// Removes the next interval if no thread will add to it.
    fn pop(&mut self) -> Option<(u64, Stats)> {
        let complete = self.reported.iter().copied().fold(self.whole, u64::min);
        let first = self.open.first_entry().filter(|first| *first.key() <= complete)?;
        Some(first.remove_entry())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_continue_after_a_thread_has_ended() {
        let mut merger = Merger::new(2);
        let mut report = |thread, number, is_last| {
            merger.add(Interval {
                thread,
                number,
                is_last,
                stats: Stats { ok: 1, ..Stats::new() },
            });
            merger.pop().map(|(number, stats)| (number, stats.ok))
        };
        assert_eq!(report(0, 1, true), None);
        assert_eq!(report(1, 1, false), Some((1, 2)));
        assert_eq!(report(1, 2, false), Some((2, 1)));
        assert_eq!(report(1, 3, true), None);
    }
}
