//! Estimates the rate at which a cluster serves commands, independently of their latency.
//!
//! Commits divided by time understate that rate in a short run: nothing commits during the first
//! round trip, and the commands in flight at the end are missing. [`Trend`] instead fits a straight
//! line to the number of commits over time, from the first commit on. A latency only shifts that
//! line, whereas a growing backlog makes it less steep than the requested rate.

use std::time::Duration;

/// The sums from which the line is fitted. Times count from the start of the measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Trend {
    first: Option<Duration>,
    commits: f64,
    /// The sum of the times of all commits, in seconds.
    times: f64,
    /// The sum of the squares of those times.
    squares: f64,
}

impl Trend {
    /// Adds `commits` that happened at `time`.
    pub fn record(&mut self, commits: u64, time: Duration) {
        self.first.get_or_insert(time);
        let (commits, time) = (commits as f64, time.as_secs_f64());
        self.commits += commits;
        self.times += commits * time;
        self.squares += commits * time * time;
    }

    /// Adds the commits of `other`.
    pub fn add(&mut self, other: &Self) {
        self.first = self.first.into_iter().chain(other.first).min();
        self.commits += other.commits;
        self.times += other.times;
        self.squares += other.squares;
    }

    /// Returns the commands per second that were served until `end` in an open loop at `rate`.
    /// Commands that were in flight at the end lower the result only if their number was growing.
    pub fn served_per_second(&self, end: Duration, rate: f64) -> f64 {
        let mean = if end.is_zero() { 0.0 } else { self.commits / end.as_secs_f64() };
        // The mean is the higher one if the cluster caught up after a stall.
        self.per_second(end).min(rate).max(mean)
    }

    /// Returns the slope of the least-squares line until `end`, in commits per second. The line
    /// covers at least the second half of the time, so that a late burst is not taken for a rate.
    fn per_second(&self, end: Duration) -> f64 {
        let Some(first) = self.first.filter(|_| !end.is_zero()) else { return 0.0 };
        let (from, to) = (first.min(end / 2).as_secs_f64(), end.as_secs_f64());
        // A commit at time t adds 6 (t - from) (to - t) / (to - from)^3 to the slope.
        let weights = (from + to) * self.times - self.squares - from * to * self.commits;
        6.0 * weights / (to - from).powi(3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rate of one second in which a command is due every millisecond. `commit_at` maps
    /// the millisecond at which a command is due to that of its commit.
    fn rate(commit_at: fn(u64) -> u64) -> u64 {
        let mut trend = Trend::default();
        for ms in (0..1000).map(commit_at).filter(|&ms| ms < 1000) {
            trend.record(1, Duration::from_millis(ms));
        }
        trend.per_second(Duration::from_secs(1)).round() as u64
    }

    #[test]
    fn latency_does_not_lower_the_rate() {
        assert_eq!(rate(|due| due + 1), 1000);
        assert_eq!(rate(|due| due + 400), 1000);
        // Each write takes 100 ms, and commits the commands that were due before it began.
        assert_eq!(rate(|due| due.next_multiple_of(100) + 100), 988);
    }

    #[test]
    fn a_growing_backlog_lowers_the_rate_to_the_capacity() {
        assert_eq!(rate(|due| due * 2 + 1), 500);
        assert_eq!(rate(|due| due * 10 / 9 + 300), 900);
    }

    #[test]
    fn a_stall_lowers_the_rate() {
        assert_eq!(rate(|due| if due < 500 { due } else { 1000 }), 499);
        assert_eq!(rate(|due| 990 + due / 100), 130);
        assert_eq!(rate(|_| 1000), 0);
    }
}
