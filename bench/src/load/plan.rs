//! The parameters and schedule of one run, shared read-only by its threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coracle_resp::slots::SLOTS;

use super::ledger::Ledger;
use super::mix::Mix;
use super::topology::Topology;
use super::workload::{Codec, KeySpace};

/// The duration of a run that ends by other means.
pub const UNLIMITED: Duration = Duration::from_secs(30 * 24 * 3600);

/// One run. All times inside the tool are nanoseconds since [`Plan::start`].
#[derive(Clone, Debug)]
pub struct Plan {
    /// Time zero, when the warm-up begins.
    pub start: Instant,
    /// Time before the measurement starts.
    pub warmup: Duration,
    /// Length of the measurement.
    pub duration: Duration,
    /// Number of requests, not counting the warm-up, after which the run ends early.
    pub requests: Option<u64>,
    /// Independent clients, over all threads.
    pub clients: u32,
    /// Commands that a client sends before it waits for replies.
    pub pipeline: usize,
    /// Threads that share the clients.
    pub threads: u32,
    /// Requests per second over all clients (open loop); `None` is a closed loop.
    pub rate: Option<f64>,
    /// Chooses the requests.
    pub mix: Arc<Mix>,
    /// Number of replicas that must have the writes of a batch on disk before the batch completes.
    pub waitaof: Option<u32>,
    /// The record of the writes, if the values read are verified.
    pub ledger: Option<Arc<Ledger>>,
    /// Reply timeout, after which the connection is closed.
    pub timeout: Duration,
    /// How long to retry a temporarily refused request.
    pub give_up: Duration,
    /// Seed for choosing keys.
    pub seed: u64,
    /// Whether to use the keys sequentially instead of at random, to fill a store.
    pub in_turn: bool,
    /// Interval at which the threads report statistics.
    pub interval: Duration,
    /// Time at which the run ends early, or `u64::MAX` for never.
    pub stop_at: Arc<AtomicU64>,
    /// The keys.
    pub keys: Arc<KeySpace>,
    /// Encodes commands and decodes values.
    pub codec: Codec,
    /// The owner of each slot.
    pub topology: Arc<Topology>,
}

impl Plan {
    /// Returns a copy of this plan that starts now.
    pub fn restarted(&self) -> Self {
        Self { start: Instant::now(), stop_at: Arc::new(AtomicU64::new(u64::MAX)), ..self.clone() }
    }

    /// Returns the nanoseconds since time zero.
    pub fn now(&self) -> u64 {
        nanos(self.start.elapsed())
    }

    /// Returns the start of the measurement.
    pub fn measure_from(&self) -> u64 {
        nanos(self.warmup)
    }

    /// Returns the end of the measurement, after which no new request starts.
    pub fn measure_to(&self) -> u64 {
        nanos(self.warmup + self.duration).min(self.stop_at.load(Ordering::Relaxed))
    }

    /// Ends the measurement now.
    pub fn stop(&self) {
        self.stop_at.fetch_min(self.now(), Ordering::Relaxed);
    }

    /// Returns the slot whose owner serves client number `client`. Clients are spread evenly over
    /// the slots, so each server gets clients in proportion to its slots.
    pub fn home_slot(&self, client: u32) -> u16 {
        let slot = (2 * u64::from(client) + 1) * SLOTS as u64 / (2 * u64::from(self.clients));
        u16::try_from(slot).expect("a client's number is less than their count")
    }

    /// Returns the scheduled time of request `round` of client number `client` in an open loop. The
    /// clients take turns, so requests are evenly spaced over the whole run.
    pub fn due(&self, rate: f64, client: u32, round: u64) -> u64 {
        let number = round as f64 * f64::from(self.clients) + f64::from(client);
        (number * 1e9 / rate) as u64
    }
}

/// Converts `duration` to nanoseconds. The durations of a run are far too short to overflow.
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).expect("less than 584 years")
}
