//! [`ReadAhead`] decides which reads a reader has in flight while it follows a history.
//!
//! A read needs the index at which the previous one ends, so one read at a time would leave the
//! disk and the connection idle for most of each round trip. While batches are full, a follower
//! therefore guesses where the next ones start. The guesses are a little low, so that the batches
//! overlap. A wrong guess costs time, but never causes a gap or a duplicate: a batch is used only if
//! it starts at or before the position, and only from the position on.

use std::collections::VecDeque;

use super::format::Entries;
use super::limits::READS_AHEAD_MAX;
use crate::LogIndex;

/// A guess is lower than the last full batch suggests, by one part in this many.
const OVERLAP_PARTS: u64 = 16;

/// A follower's position, and its reads in flight of type `R`.
#[derive(Debug)]
#[non_exhaustive]
pub struct ReadAhead<R> {
    /// The index after the commands that were returned.
    next: LogIndex,
    /// The reads, by ascending start.
    reads: VecDeque<(LogIndex, R)>,
    /// The expected distance between the starts of two batches, or 0 near the end of the log.
    stride: u64,
}

impl<R> ReadAhead<R> {
    /// Creates the state for a follower that starts at `next`.
    #[must_use]
    pub fn new(next: LogIndex) -> Self {
        Self { next, reads: VecDeque::new(), stride: 0 }
    }

    /// Starts the reads that are missing, and returns the one to wait for. `start` gets the index
    /// of a read, and whether that is a guess.
    pub fn fill(&mut self, mut start: impl FnMut(LogIndex, bool) -> R) -> &mut R {
        while self.reads.get(1).is_some_and(|(from, _)| *from <= self.next) {
            self.reads.pop_front();
        }
        let gap =
            self.reads.front().map_or(u64::MAX, |(from, _)| from.0.saturating_sub(self.next.0));
        if gap > 0 {
            // Guesses that are more than a batch away would only take the place of better ones.
            self.reads.truncate(if gap > self.stride { 0 } else { READS_AHEAD_MAX - 1 });
            self.reads.push_front((self.next, start(self.next, false)));
        }
        while self.stride > 0 && self.reads.len() < READS_AHEAD_MAX {
            let last = self.reads.back().map_or(self.next, |(from, _)| self.next.max(*from));
            let from = LogIndex(last.0.saturating_add(self.stride));
            self.reads.push_back((from, start(from, true)));
        }
        &mut self.reads[0].1
    }

    /// Takes the result of the read that [`ReadAhead::fill`] returned, and returns its new commands.
    pub fn advance(&mut self, mut entries: Entries, max_bytes: usize) -> Entries {
        let from = self.reads.pop_front().map_or(self.next, |(from, _)| from);
        if entries.bytes() > max_bytes / 2 {
            let span = entries.next_index().0 - from.0;
            self.stride = span - span / OVERLAP_PARTS;
        } else if entries.is_empty() || self.reads.is_empty() {
            self.reset();
        } else {
            // This may be the end of a segment, so keep the reads until one finds nothing.
            self.stride = 0;
        }
        entries.skip_to(self.next);
        self.next = entries.next_index();
        entries
    }

    /// Drops all reads. Returns true if the first one started before the position, in which case its
    /// error may not apply to the follower.
    pub fn reset(&mut self) -> bool {
        let was_early = self.reads.front().is_some_and(|(from, _)| *from < self.next);
        self.reads.clear();
        self.stride = 0;
        was_early
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::super::format::Record;
    use super::*;

    const MAX_BYTES: usize = 2000;

    /// Reads from a log of `(index, length)`, as a node would.
    fn read(log: &[(u64, usize)], from: LogIndex) -> Entries {
        let mut room = MAX_BYTES;
        let rest = log.iter().skip_while(|(index, _)| *index < from.0);
        let fitting = rest.take_while(|(_, length)| {
            let fits = room == MAX_BYTES || length + 16 <= room;
            room = room.saturating_sub(length + 16);
            fits
        });
        let mut records = Vec::new();
        for &(index, length) in fitting {
            Record::Command(LogIndex(index), &vec![7; length]).put(&mut records);
        }
        Entries::decode(records.into(), from).unwrap()
    }

    /// Follows `log` to its end. Returns the indexes, the number of reads and the number of times
    /// that the follower had to wait for a whole round trip.
    fn follow(log: &[(u64, usize)]) -> (Vec<u64>, usize, usize) {
        let mut position = ReadAhead::new(LogIndex(0));
        let (mut found, mut reads, mut round_trips) = (Vec::new(), 0, 0);
        while found.len() < log.len() {
            let start = |from, is_guess: bool| {
                reads += 1;
                round_trips += usize::from(!is_guess);
                read(log, from)
            };
            let entries = position.fill(start).clone();
            assert!(position.reads.len() <= READS_AHEAD_MAX);
            found.extend(position.advance(entries, MAX_BYTES).iter().map(|entry| entry.index.0));
        }
        (found, reads, round_trips)
    }

    #[test]
    fn an_even_log_is_read_without_waiting_and_with_little_overlap() {
        for (gap, length, per_batch) in [(1, 4, 100), (3, 4, 100), (1, 1500, 1), (8, 1500, 1)] {
            let log = Vec::from_iter((1..=100 * per_batch).map(|at| (1000 + gap * at, length)));
            let (_, reads, round_trips) = follow(&log);
            assert!(round_trips <= 3, "{round_trips} round trips with a gap of {gap}");
            assert!(reads <= 110 + 2 * READS_AHEAD_MAX, "{reads} reads for 100 batches");
        }
    }

    proptest! {
        #[test]
        fn each_command_is_returned_once_and_in_order(
            runs in prop::collection::vec((1..60_usize, 1..50_u64, 0..2500_usize), 1..12),
        ) {
            let mut log = Vec::new();
            for (count, gap, length) in runs {
                for _ in 0..count {
                    log.push((log.last().map_or(0, |(index, _)| *index) + gap, length));
                }
            }
            let (found, reads, _) = follow(&log);
            prop_assert!(reads <= 2 * READS_AHEAD_MAX * log.len());
            prop_assert_eq!(found, Vec::from_iter(log.iter().map(|(index, _)| *index)));
        }
    }
}
