//! Finds the stalls of a stream: the times in which its requests were waiting or failing.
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
    /// Whether no commit has ended the stall.
    pub is_open: bool,
}

impl Stall {
    /// Creates a stall that begins at `time`.
    pub fn at(time: Duration) -> Self {
        Self { from: time, to: time, is_open: true }
    }

    pub fn length(self) -> Duration {
        self.to - self.from
    }

    /// Returns the part of the stall after `time`.
    pub fn after(self, time: Duration) -> Self {
        Self { from: self.from.max(time), to: self.to.max(time), ..self }
    }

    /// Replaces this stall with `other` if `other` is longer.
    pub fn keep_longer(&mut self, other: Self) {
        if other.length() > self.length() {
            *self = other;
        }
    }
}

/// Joins the waits of a stream's commands since its last commit. The time after a failure counts too.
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

    fn stall(from: u64, to: u64) -> Stall {
        Stall { from: ms(from), to: ms(to), is_open: false }
    }

    /// Returns the stall after a commit at 100 ms. The last of `commands` commits, and the others
    /// fail.
    fn stall_of(commands: &[(u64, u64)]) -> Stall {
        let mut waits = Waits::default();
        waits.add(ms(90), ms(100));
        assert_eq!(waits.commit(ms(100)), stall(90, 100));
        commands.iter().for_each(|&(due, ended)| waits.add(ms(due), ms(ended)));
        waits.commit(ms(commands[commands.len() - 1].1))
    }

    #[test]
    fn time_without_a_waiting_command_counts_only_after_a_failure() {
        assert_eq!(stall_of(&[(5000, 5003)]), stall(5000, 5003));
        assert_eq!(stall_of(&[(1000, 1200), (5000, 5003)]).length(), ms(4003));
    }

    #[test]
    fn overlapping_waits_count_once_and_from_the_last_commit() {
        assert_eq!(stall_of(&[(50, 700)]), stall(100, 700));
        assert_eq!(stall_of(&[(200, 700), (400, 900), (600, 950)]), stall(200, 950));
        assert_eq!(stall_of(&[(300, 310), (500, 510), (200, 900)]), stall(200, 900));
    }

    #[test]
    fn waiting_before_a_fault_is_cut_off() {
        assert_eq!(stall(900, 1500).after(ms(1000)), stall(1000, 1500));
        assert_eq!(stall(1200, 5000).after(ms(1000)), stall(1200, 5000));
        assert_eq!(stall(100, 700).after(ms(1000)), stall(1000, 1000));
    }
}
