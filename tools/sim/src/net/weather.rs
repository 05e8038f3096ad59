//! The background behavior of a seed's network, and its frame fault rates.

use std::time::Duration;

use fastrand::Rng;

/// Per-frame fault probabilities, each from 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FrameRates {
    /// The frame never arrives.
    pub drop: f64,
    /// The frame arrives twice in a row.
    pub duplicate: f64,
    /// The frame is overtaken by later frames.
    pub delay: f64,
    /// An earlier frame of the same connection arrives again before this one.
    pub replay: f64,
    /// A frame of an earlier connection to the same address arrives before this one.
    pub ghost: f64,
    /// Some bits of the frame flip.
    pub corrupt: f64,
}

impl FrameRates {
    /// No frame faults.
    pub const NONE: Self =
        Self { drop: 0.0, duplicate: 0.0, delay: 0.0, replay: 0.0, ghost: 0.0, corrupt: 0.0 };

    pub(super) fn total(&self) -> f64 {
        self.drop + self.duplicate + self.delay + self.replay + self.ghost + self.corrupt
    }

    fn scaled(self, factor: f64) -> Self {
        Self {
            drop: self.drop * factor,
            duplicate: self.duplicate * factor,
            delay: self.delay * factor,
            replay: self.replay * factor,
            ghost: self.ghost * factor,
            corrupt: self.corrupt * factor,
        }
    }
}

/// The network parameters of one seed. Each directed pair of hosts draws its own values from them.
#[derive(Clone, Debug, PartialEq)]
pub struct NetWeather {
    /// Range of the base latency, in microseconds. Drawn once per directed pair.
    pub latency_us: (u64, u64),
    /// Maximum random extra latency per packet, as a fraction of the base latency.
    pub jitter: f64,
    /// Probability of a latency spike per packet.
    pub spike: f64,
    /// Maximum extra latency of a spike.
    pub spike_max: Duration,
    /// Bandwidth of a directed pair.
    pub bytes_per_second: u64,
    /// Range of the window, which limits the bytes in flight or unread in one direction of a
    /// stream. Drawn once per direction.
    pub window_bytes: (usize, usize),
    /// Probability that a packet is split in two, or that a read is short.
    pub chop: f64,
    /// Maximum size of a short read.
    pub chop_bytes_max: usize,
    /// Maximum streams waiting to be accepted. Further connection attempts get no answer.
    pub backlog: usize,
    /// Frame fault rates. Each directed pair multiplies them by 0, 1 or 2.
    pub frames: FrameRates,
    /// Maximum delay of a reordered frame.
    pub frame_delay_max: Duration,
    /// Probability per packet that its stream is reset.
    pub reset: f64,
    /// Probability per packet of a blackout, during which nothing arrives on its directed pair.
    pub blackout: f64,
    /// Maximum duration of a blackout.
    pub blackout_max: Duration,
    /// Probability per packet of a stall, during which the receivers read nothing.
    pub stall: f64,
    /// Maximum duration of a stall.
    pub stall_max: Duration,
    /// Fraction of streams with held data that are reset when a block ends.
    pub reset_after_block: f64,
    /// Fraction of streams that are reset rather than closed cleanly when their process dies.
    pub reset_at_death: f64,
}

impl NetWeather {
    /// Returns a network without faults, in which every packet takes 100 to 200 microseconds.
    #[must_use]
    pub fn calm() -> Self {
        Self {
            latency_us: (100, 100),
            jitter: 1.0,
            spike: 0.0,
            spike_max: Duration::ZERO,
            bytes_per_second: 1 << 30,
            window_bytes: (1 << 20, 1 << 20),
            chop: 0.0,
            chop_bytes_max: 1,
            backlog: 1024,
            frames: FrameRates::NONE,
            frame_delay_max: Duration::ZERO,
            reset: 0.0,
            blackout: 0.0,
            blackout_max: Duration::ZERO,
            stall: 0.0,
            stall_max: Duration::ZERO,
            reset_after_block: 0.0,
            reset_at_death: 0.0,
        }
    }

    /// Draws the network of a seed. Each kind of fault is absent in some seeds, because faults that
    /// always occur together can mask each other's effects.
    #[must_use]
    pub fn draw(rng: &mut Rng) -> Self {
        let latency_min = log_uniform(rng, 30.0, 1_000.0);
        let latency_max = latency_min * log_uniform(rng, 1.0, 20.0);
        let window_min = match rng.u8(..10) {
            0 => rng.usize(200..2_000), // less than a frame with entries
            1..=3 => rng.usize(4 << 10..64 << 10),
            _ => rng.usize(64 << 10..1 << 20),
        };
        let window_max = window_min * rng.usize(1..=8);
        Self {
            latency_us: (latency_min as u64, latency_max as u64),
            jitter: log_uniform(rng, 0.05, 3.0),
            spike: sometimes(rng, 0.5, 0.0001, 0.02),
            spike_max: Duration::from_micros(log_uniform(rng, 2_000.0, 500_000.0) as u64),
            bytes_per_second: log_uniform(rng, 1e6, 1e10) as u64,
            window_bytes: (window_min, window_max),
            chop: sometimes(rng, 0.5, 0.01, 1.0),
            chop_bytes_max: log_uniform(rng, 1.0, 4096.0) as usize,
            backlog: rng.usize(4..=64),
            frames: FrameRates {
                drop: sometimes(rng, 0.4, 0.0005, 0.3),
                duplicate: sometimes(rng, 0.4, 0.0005, 0.3),
                delay: sometimes(rng, 0.4, 0.0005, 0.2),
                replay: sometimes(rng, 0.4, 0.0005, 0.3),
                ghost: sometimes(rng, 0.4, 0.0005, 0.1),
                corrupt: sometimes(rng, 0.3, 0.00005, 0.005),
            },
            frame_delay_max: Duration::from_micros(log_uniform(rng, 1_000.0, 3_000_000.0) as u64),
            reset: sometimes(rng, 0.3, 0.00002, 0.002),
            blackout: sometimes(rng, 0.3, 0.00002, 0.001),
            blackout_max: Duration::from_micros(log_uniform(rng, 10_000.0, 5_000_000.0) as u64),
            stall: sometimes(rng, 0.3, 0.00002, 0.001),
            stall_max: Duration::from_micros(log_uniform(rng, 10_000.0, 2_000_000.0) as u64),
            reset_after_block: sometimes(rng, 0.5, 0.1, 1.0),
            reset_at_death: rng.f64(),
        }
    }

    /// Draws the frame fault rates of one directed pair.
    pub(super) fn frames_of_a_path(&self, rng: &mut Rng) -> FrameRates {
        if self.frames.total() == 0.0 {
            return FrameRates::NONE;
        }
        self.frames.scaled([0.0, 1.0, 1.0, 2.0][rng.usize(..4)])
    }
}

/// Draws a value between two bounds, uniformly on a logarithmic scale.
fn log_uniform(rng: &mut Rng, min: f64, max: f64) -> f64 {
    (min.ln() + (max.ln() - min.ln()) * rng.f64()).exp()
}

/// Returns a log-uniform value with probability `chance`, and 0 otherwise.
fn sometimes(rng: &mut Rng, chance: f64, min: f64, max: f64) -> f64 {
    if rng.f64() < chance { log_uniform(rng, min, max) } else { 0.0 }
}
