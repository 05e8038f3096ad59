//! Failure detectors, which decide from message arrival times whether a silent peer has failed.
//!
//! Each detector watches one connection to a peer's core. The peer sends a node heartbeat in every
//! heartbeat interval, and other messages in between. Any message clears a suspicion. A false
//! suspicion does not affect safety, but costs work because all quiescent shards that the peer
//! leads wake up. A late suspicion delays the next election.
//!
//! If this process was paused, all peers appear silent until the buffered messages are read. The
//! detector's owner reports such a pause with [`FailureDetector::forgive`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::NodeId;

use crate::limits::{DETECTOR_HEARTBEATS_MAX, DETECTOR_HEARTBEATS_MISSED_MIN};

/// Decides whether a peer has gone silent. All times are from one clock and may be slightly out of
/// order.
pub trait FailureDetector: fmt::Debug {
    /// Records the arrival of a node heartbeat.
    fn pulsed(&mut self, at: Duration);

    /// Records the arrival of any message.
    fn heard(&mut self, at: Duration);

    /// Records that this process was paused until `now`. Silence is measured from then on.
    fn forgive(&mut self, now: Duration);

    /// Returns `true` if the peer is suspected to have failed.
    fn suspects(&self, now: Duration) -> bool;
}

/// A factory that creates the detector for a new connection, given the peer and the core's current
/// time.
pub type DetectorFactory = Arc<dyn Fn(NodeId, Duration) -> Box<dyn FailureDetector> + Send + Sync>;

/// The kind of failure detector to use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Detection {
    /// The phi accrual detector, [`Phi`].
    #[default]
    Phi,
    /// The [`Fixed`] detector, which suspects a peer after one election timeout.
    Fixed,
}

impl Detection {
    /// Creates a detector of this kind for a peer that was last seen at `now`.
    pub(crate) fn detector(
        self,
        heartbeat_interval: Duration,
        election_timeout: Duration,
        now: Duration,
    ) -> Box<dyn FailureDetector> {
        match self {
            Self::Phi => Box::new(Phi::new(heartbeat_interval, election_timeout, now)),
            Self::Fixed => Box::new(Fixed { timeout: election_timeout, heard: now }),
        }
    }
}

/// A detector that suspects a peer after a fixed timeout.
#[derive(Debug)]
pub struct Fixed {
    timeout: Duration,
    heard: Duration,
}

impl FailureDetector for Fixed {
    fn pulsed(&mut self, at: Duration) {
        self.heard(at);
    }

    fn heard(&mut self, at: Duration) {
        self.heard = self.heard.max(at);
    }

    fn forgive(&mut self, now: Duration) {
        self.heard(now);
    }

    fn suspects(&self, now: Duration) -> bool {
        now.saturating_sub(self.heard) >= self.timeout
    }
}

/// The phi threshold for suspecting a peer. With normally distributed intervals, it gives one false
/// suspicion per 100 million heartbeats.
const PHI_MAX: f64 = 8.0;

/// A phi accrual failure detector (Hayashibara et al., 2004).
///
/// Suspicion grows with silence. The more regular the last [`DETECTOR_HEARTBEATS_MAX`] heartbeat
/// intervals were, the sooner a peer is suspected. A peer is never suspected before
/// [`DETECTOR_HEARTBEATS_MISSED_MIN`] heartbeat intervals, and always after an election timeout.
#[derive(Debug)]
pub struct Phi {
    interval: Duration,
    election_timeout: Duration,
    heard: Duration,
    last_heartbeat: Duration,
    /// A ring buffer of the most recent intervals, in seconds.
    intervals: [f32; DETECTOR_HEARTBEATS_MAX],
    count: usize,
}

impl Phi {
    /// Creates a detector for a peer that was last seen at `now` and sends a heartbeat every
    /// `interval`.
    #[must_use]
    pub fn new(interval: Duration, election_timeout: Duration, now: Duration) -> Self {
        Self {
            interval,
            election_timeout,
            heard: now,
            last_heartbeat: now,
            intervals: [0.0; DETECTOR_HEARTBEATS_MAX],
            count: 0,
        }
    }

    /// Returns the mean and standard deviation of the intervals. The deviation is at least half an
    /// interval, because the sample is small at first and may be too regular by chance.
    fn distribution(&self) -> (f64, f64) {
        let expected = self.interval.as_secs_f64();
        let known = &self.intervals[..self.count.min(DETECTOR_HEARTBEATS_MAX)];
        if known.is_empty() {
            return (expected, expected / 2.0);
        }
        let known = || known.iter().map(|interval| f64::from(*interval));
        let count = known().count() as f64;
        let mean = known().sum::<f64>() / count;
        let variance = known().map(|interval| (interval - mean).powi(2)).sum::<f64>() / count;
        (mean.max(expected), variance.sqrt().max(expected / 2.0))
    }

    /// Returns the negative base-10 logarithm of the probability that a heartbeat arrives after
    /// this much silence.
    fn phi(&self, silence: Duration) -> f64 {
        let (mean, deviation) = self.distribution();
        let y = (silence.as_secs_f64() - mean) / deviation;
        // The logistic approximation of the normal distribution, as in Akka.
        let e = (-y * (1.5976 + 0.070_566 * y * y)).exp();
        if y > 0.0 { -(e / (1.0 + e)).log10() } else { -(1.0 - 1.0 / (1.0 + e)).log10() }
    }
}

impl FailureDetector for Phi {
    fn pulsed(&mut self, at: Duration) {
        let interval = at.saturating_sub(self.last_heartbeat);
        self.last_heartbeat = self.last_heartbeat.max(at);
        // A gap longer than an election timeout indicates a fault, so it is not sampled.
        if interval <= self.election_timeout {
            self.intervals[self.count % DETECTOR_HEARTBEATS_MAX] = interval.as_secs_f32();
            self.count += 1;
        }
        self.heard(at);
    }

    fn heard(&mut self, at: Duration) {
        self.heard = self.heard.max(at);
    }

    fn forgive(&mut self, now: Duration) {
        self.heard(now);
        self.last_heartbeat = self.last_heartbeat.max(now);
    }

    fn suspects(&self, now: Duration) -> bool {
        let silence = now.saturating_sub(self.heard);
        if silence < self.interval * DETECTOR_HEARTBEATS_MISSED_MIN {
            return false;
        }
        silence >= self.election_timeout || self.phi(silence) > PHI_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);
    const TIMEOUT: Duration = Duration::from_millis(1000);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn beat(detector: &mut dyn FailureDetector, at: Duration) {
        detector.pulsed(at);
    }

    /// Replays heartbeats with these gaps, in milliseconds, and returns the time of the last one.
    fn replay(detector: &mut dyn FailureDetector, gaps: &[u64]) -> Duration {
        let mut at = Duration::ZERO;
        for gap in gaps {
            at += ms(*gap);
            assert!(!detector.suspects(at), "at {at:?}");
            beat(detector, at);
        }
        at
    }

    /// Returns the length of silence after which the detector suspects the peer.
    fn time_to_suspect(detector: &dyn FailureDetector, since: Duration) -> Duration {
        let suspects = |after: &u64| detector.suspects(since + ms(*after));
        ms((0..10_000).find(suspects).unwrap_or(u64::MAX))
    }

    #[test]
    fn regular_heartbeats_give_a_short_timeout() {
        let mut phi = Phi::new(INTERVAL, TIMEOUT, Duration::ZERO);
        let last = replay(&mut phi, &[100; 50]);
        let timeout = time_to_suspect(&phi, last);
        assert!((ms(300)..ms(450)).contains(&timeout), "{timeout:?}");
    }

    /// These heartbeat gaps were recorded on loopback with two busy processors. The sender's timer
    /// fires late, so heartbeats arrive in pairs.
    #[test]
    fn irregular_heartbeats_give_a_longer_timeout() {
        let mut phi = Phi::new(INTERVAL, TIMEOUT, Duration::ZERO);
        let gaps = [101, 99, 152, 51, 100, 223, 98, 7, 101, 187, 54, 112, 90, 240, 61, 99, 102];
        let last = replay(&mut phi, &gaps.repeat(4));
        let timeout = time_to_suspect(&phi, last);
        assert!((ms(400)..ms(700)).contains(&timeout), "{timeout:?}");
    }

    #[test]
    fn a_pause_of_the_peer_is_noticed_and_does_not_spoil_what_is_known() {
        let mut phi = Phi::new(INTERVAL, TIMEOUT, Duration::ZERO);
        let last = replay(&mut phi, &[100; 50]);
        let before = time_to_suspect(&phi, last);
        assert!(phi.suspects(last + ms(3000)));
        beat(&mut phi, last + ms(3000));
        assert!(!phi.suspects(last + ms(3001)), "it is back");
        assert_eq!(time_to_suspect(&phi, last + ms(3000)), before);
    }

    #[test]
    fn the_timeout_is_bounded_for_irregular_heartbeats() {
        let mut phi = Phi::new(INTERVAL, TIMEOUT, Duration::ZERO);
        let mut at = Duration::ZERO;
        for gap in [10, 990].repeat(40) {
            at += ms(gap);
            beat(&mut phi, at);
        }
        assert_eq!(time_to_suspect(&phi, at), TIMEOUT);
    }

    #[test]
    fn every_message_counts_but_only_heartbeats_are_measured() {
        let mut phi = Phi::new(INTERVAL, TIMEOUT, Duration::ZERO);
        let last = replay(&mut phi, &[100; 50]);
        let before = time_to_suspect(&phi, last);
        (1..1000).for_each(|at| phi.heard(last + ms(at)));
        assert_eq!(
            time_to_suspect(&phi, last + ms(999)),
            before,
            "a burst does not shorten the timeout"
        );
    }

    #[test]
    fn who_stood_still_itself_begins_to_wait_anew() {
        for mut detector in [Detection::Phi, Detection::Fixed]
            .map(|kind| kind.detector(INTERVAL, TIMEOUT, Duration::ZERO))
        {
            let last = replay(&mut *detector, &[100; 20]);
            let before = time_to_suspect(&*detector, last);
            assert!(detector.suspects(last + ms(5000)));
            detector.forgive(last + ms(5000));
            assert_eq!(time_to_suspect(&*detector, last + ms(5000)), before);
        }
    }

    #[test]
    fn the_fixed_one_waits_for_its_timeout() {
        let mut fixed = Detection::Fixed.detector(INTERVAL, TIMEOUT, Duration::ZERO);
        let last = replay(&mut *fixed, &[100, 900, 1, 99]);
        assert_eq!(time_to_suspect(&*fixed, last), TIMEOUT);
    }
}
