//! Finds the stalls of a stream: the times between two successes in which requests were waiting.
//!
//! All times count from the start of the measurement.

use std::time::Duration;

/// The waiting between two commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stall {
    /// The time at which the first command began to wait.
    pub from: Duration,
    /// The time at which the last wait ended.
    pub to: Duration,
    /// The time between the two ends in which a command was due and unanswered.
    pub length: Duration,
    /// Whether no commit has ended the stall.
    pub is_open: bool,
}

impl Stall {
    /// Creates a stall that begins at `time`.
    pub fn at(time: Duration) -> Self {
        Self { from: time, to: time, length: Duration::ZERO, is_open: true }
    }

    /// Returns the part of the stall after `time`.
    pub fn after(self, time: Duration) -> Self {
        let (from, to) = (self.from.max(time), self.to.max(time));
        Self { from, to, length: self.length.min(to - from), ..self }
    }

    /// Replaces this stall with `other` if `other` is longer.
    pub fn keep_longer(&mut self, other: Self) {
        if other.length > self.length {
            *self = other;
        }
    }
}

/// Adds up the waits of a stream's commands since its last commit. Overlapping waits count once.
#[derive(Debug, Default)]
pub struct Waits {
    last_commit: Duration,
    stall: Option<Stall>,
}

impl Waits {
    /// Adds a command that was unanswered from `due` until `ended`. Commands must be added in the
    /// order in which they end.
    pub fn add(&mut self, due: Duration, ended: Duration) {
        let from = due.max(self.last_commit).min(ended);
        let stall = self.stall.get_or_insert(Stall::at(from));
        stall.length += ended.saturating_sub(from.max(stall.to));
        // A command that was overtaken has also waited through the gaps between the others.
        stall.length = stall.length.max(ended - from);
        (stall.from, stall.to) = (stall.from.min(from), stall.to.max(ended));
    }

    /// Notes a commit at `time`, and returns the stall that it ends.
    pub fn commit(&mut self, time: Duration) -> Stall {
        self.last_commit = time;
        Stall { is_open: false, ..self.stall.take().unwrap_or_default() }
    }

    /// Returns the stall since the last commit.
    pub fn open(&self) -> Stall {
        self.stall.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn stall(from: u64, to: u64, length: u64) -> Stall {
        Stall { from: ms(from), to: ms(to), length: ms(length), is_open: false }
    }

    /// Returns the stall after a commit at 100 ms. The last of `commands` commits, and the others
    /// fail.
    fn stall_of(commands: &[(u64, u64)]) -> Stall {
        let mut waits = Waits::default();
        waits.add(ms(90), ms(100));
        assert_eq!(waits.commit(ms(100)), stall(90, 100, 10));
        commands.iter().for_each(|&(due, ended)| waits.add(ms(due), ms(ended)));
        waits.commit(ms(commands[commands.len() - 1].1))
    }

    #[test]
    fn time_without_a_waiting_command_does_not_count() {
        assert_eq!(stall_of(&[(5000, 5003)]), stall(5000, 5003, 3));
        assert_eq!(stall_of(&[(1000, 1200), (5000, 5003)]), stall(1000, 5003, 203));
    }

    #[test]
    fn overlapping_waits_count_once_and_from_the_last_commit() {
        assert_eq!(stall_of(&[(50, 700)]), stall(100, 700, 600));
        assert_eq!(stall_of(&[(200, 700), (400, 900), (600, 950)]), stall(200, 950, 750));
        assert_eq!(stall_of(&[(300, 310), (500, 510), (200, 900)]), stall(200, 900, 700));
    }

    #[test]
    fn waiting_before_a_fault_is_cut_off() {
        assert_eq!(stall(900, 1500, 600).after(ms(1000)), stall(1000, 1500, 500));
        assert_eq!(stall(1200, 5000, 203).after(ms(1000)), stall(1200, 5000, 203));
        assert_eq!(stall(100, 700, 600).after(ms(1000)), stall(1000, 1000, 0));
    }
}
