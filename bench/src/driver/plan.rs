//! [`Plan`], the size and the timing of one load, and the options that set them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;

/// The duration of a load that ends by other means.
pub const UNLIMITED: Duration = Duration::from_secs(30 * 24 * 3600);

/// A length of time, or the time since the start of a load, in nanoseconds.
pub type Nanos = u64;

/// Converts `duration` to nanoseconds.
pub const fn nanos(duration: Duration) -> Nanos {
    duration.as_nanos() as u64
}

/// The options that pace a load.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq)]
pub struct PaceArgs {
    /// Requests per second; selects an open loop, which measures from the time a request is due
    #[arg(long, value_parser = parse_rate, help_heading = "Workload")]
    pub rate: Option<f64>,
    /// Seconds to measure [default: 10]
    #[arg(long, value_parser = parse_seconds, help_heading = "Workload")]
    pub seconds: Option<f64>,
    /// Seconds of warm-up before the measurement [default: 1, but 0 over RESP and in scenarios]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, help_heading = "Workload")]
    pub warmup: Option<f64>,
    /// Stop after measuring this many requests, unless the time runs out first
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), help_heading = "Workload")]
    pub requests: Option<u64>,
}

fn parse_seconds(text: &str) -> Result<f64, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=1e6).contains(seconds));
    seconds.ok_or("expected a number of seconds from 0 to 1000000")
}

/// Parses the value of `--rate`.
pub fn parse_rate(text: &str) -> Result<f64, &'static str> {
    let rate = text.parse().ok().filter(|rate| (0.001..=1e9).contains(rate));
    rate.ok_or("expected requests per second, from 0.001 to 1000000000")
}

impl PaceArgs {
    /// Takes the options that are not set from `other`.
    pub fn or(self, other: Self) -> Self {
        Self {
            rate: self.rate.or(other.rate),
            seconds: self.seconds.or(other.seconds),
            warmup: self.warmup.or(other.warmup),
            requests: self.requests.or(other.requests),
        }
    }

    /// Returns the plan for a target that needs `warmup_seconds` by default.
    pub fn plan(&self, in_flight: u32, warmup_seconds: f64) -> Plan {
        Plan {
            rate: self.rate,
            requests: self.requests,
            warmup: Duration::from_secs_f64(self.warmup.unwrap_or(warmup_seconds)),
            duration: Duration::from_secs_f64(self.seconds.unwrap_or(10.0)),
            ..Plan::unlimited(in_flight)
        }
    }
}

/// One load. Each command of a batch counts as a request.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Requests per second of an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// Requests in flight. In an open loop, the upper limit.
    pub in_flight: u32,
    /// Time before the measurement starts.
    pub warmup: Duration,
    /// Length of the measurement.
    pub duration: Duration,
    /// Number of requests, not counting the warm-up, after which the load ends early.
    pub requests: Option<u64>,
    /// Time after which a request without an answer has failed.
    pub timeout: Duration,
    /// Time until the first request of an open loop is due.
    pub delay: Duration,
    /// Length of the intervals of the timeline.
    pub interval: Duration,
    /// Whether to measure stalls, which takes time for each request.
    pub has_faults: bool,
    /// Ends the load early. Clones of the plan share it.
    pub stop: Stop,
}

impl Plan {
    /// Returns a closed loop without a warm-up, which runs until it is stopped.
    pub fn unlimited(in_flight: u32) -> Self {
        Self {
            rate: None,
            in_flight,
            warmup: Duration::ZERO,
            duration: UNLIMITED,
            requests: None,
            timeout: Duration::from_secs(30),
            delay: Duration::ZERO,
            interval: Duration::from_secs(1),
            has_faults: false,
            stop: Stop::default(),
        }
    }

    /// Returns part number `index` of `count` equal parts. In an open loop, they take turns.
    pub fn part(&self, index: u32, count: u32) -> Self {
        let share =
            |all: u64| all / u64::from(count) + u64::from(all % u64::from(count) > index.into());
        Self {
            rate: self.rate.map(|rate| rate / f64::from(count)),
            delay: Duration::from_secs_f64(self.rate.map_or(0.0, |rate| f64::from(index) / rate)),
            in_flight: share(self.in_flight.into()) as u32,
            requests: self.requests.map(share),
            ..self.clone()
        }
    }
}

/// A flag with which any thread can end a load.
#[derive(Clone, Debug, Default)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Asks the load to end early.
    pub fn request(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns true if the load was asked to end.
    pub fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
