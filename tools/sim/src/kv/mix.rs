//! The operation mix of a seed's clients.

use std::time::Duration;

use fastrand::Rng;

use crate::settings::{Settings, log_uniform, one_of};

/// How a key is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Unique values that are set, read and sometimes deleted.
    Register,
    /// Increments. A duplicated increment stays visible.
    Counter,
    /// Appends of unique values, which reveal both duplicates and reordering.
    Row,
    /// Unique values that expire.
    Mortal,
}

/// An operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Get,
    Set,
    SetNx,
    Del,
    /// A `DEL` that a full disk must accept.
    Free,
    Incr,
    Append,
    /// `SET` with a time to live.
    SetMortal,
    Expire,
    Persist,
    ExpireTime,
    /// Advances the log time.
    Tick,
}

impl Action {
    /// Returns true if the action is read-only.
    pub fn reads(self) -> bool {
        matches!(self, Self::Get | Self::ExpireTime)
    }
}

/// The operation mix of a seed.
#[derive(Clone, Debug)]
pub struct Mix {
    kinds: Vec<Kind>,
    /// Fraction of operations that are reads.
    reads: f64,
    /// Whether keys are also deleted and set conditionally.
    varied: bool,
    /// Fraction of values that are large.
    large: f64,
    value_bytes_max: usize,
    /// Maximum time to live, in milliseconds.
    ttl_ms_max: u64,
    /// Fraction of reads with bounded staleness, which any replica may answer.
    bounded: f64,
    /// Maximum staleness bound, in milliseconds.
    staleness_ms_max: u64,
}

impl Mix {
    /// Draws a mix.
    pub fn draw(rng: &mut Rng, settings: &Settings) -> Self {
        use Kind::{Counter, Mortal, Register, Row};
        let liked: &[Kind] = match rng.u32(..10) {
            0 | 1 => &[Register],
            2 => &[Counter],
            3 => &[Row],
            4 => &[Mortal],
            5 => &[Counter, Row],
            6 => &[Register, Mortal],
            _ => &[Register, Register, Counter, Row, Mortal],
        };
        // Every shard has a key.
        let keys = settings.keys.max(settings.shards);
        Self {
            kinds: (0..keys).map(|_| one_of(rng, liked)).collect(),
            reads: one_of(rng, &[0.1, 0.3, 0.5, 0.5, 0.8]),
            varied: rng.f64() < 0.6,
            large: one_of(rng, &[0.0, 0.1, 0.5]),
            value_bytes_max: settings.value_bytes_max,
            ttl_ms_max: log_uniform(rng, 10, 20 * settings.think_ms_max + 1000),
            bounded: one_of(rng, &[0.0, 0.2, 0.5, 0.5]),
            staleness_ms_max: log_uniform(rng, 1, 2 * settings.election_timeout_ms),
        }
    }

    /// Returns the number of keys.
    pub fn keys(&self) -> u32 {
        self.kinds.len() as u32
    }

    /// Returns how a key is used.
    pub fn kind(&self, key: u32) -> Kind {
        self.kinds[key as usize]
    }

    /// Draws the next action for a key.
    pub fn action(&self, rng: &mut Rng, key: u32) -> Action {
        let kind = self.kind(key);
        if rng.f64() < self.reads {
            let time = kind == Kind::Mortal && rng.u32(..4) == 0;
            return if time { Action::ExpireTime } else { Action::Get };
        }
        let varied = |rng: &mut Rng, usual: Action| match rng.u32(..10) {
            0 if self.varied => Action::Del,
            1 | 2 if self.varied && kind != Kind::Counter => Action::SetNx,
            _ => usual,
        };
        match kind {
            Kind::Register => varied(rng, Action::Set),
            Kind::Counter => match rng.u32(..4) {
                0 => varied(rng, Action::Incr),
                _ => Action::Incr,
            },
            Kind::Row => match rng.u32(..4) {
                0 => varied(rng, Action::Append),
                _ => Action::Append,
            },
            Kind::Mortal => match rng.u32(..12) {
                0..6 => Action::SetMortal,
                6 => Action::Set,
                7 | 8 => Action::Expire,
                9 => Action::Persist,
                10 => Action::Tick,
                _ => varied(rng, Action::SetMortal),
            },
        }
    }

    /// Draws a staleness bound, or `None` for a linearizable read. Keys that expire never get a
    /// bound, because the checker knows only the leader's log time.
    pub fn staleness(&self, rng: &mut Rng, key: u32) -> Option<Duration> {
        let bounded = self.kind(key) != Kind::Mortal && rng.f64() < self.bounded;
        bounded.then(|| match rng.u8(..3) {
            0 => Duration::ZERO,
            _ => Duration::from_millis(log_uniform(rng, 1, self.staleness_ms_max)),
        })
    }

    /// Decides whether a read runs in log order, seeing all earlier proposals and no later ones.
    /// Never true for keys that expire, because such a read is answered at the log time.
    pub fn is_in_order(&self, rng: &mut Rng, key: u32) -> bool {
        self.kind(key) != Kind::Mortal && rng.u8(..4) == 0
    }

    /// Draws the length of a value.
    pub fn value_bytes(&self, rng: &mut Rng, key: u32) -> usize {
        /// Appended values are short, because clients repeatedly read their whole concatenation.
        const IN_ROW: u64 = 40;
        match self.kind(key) {
            Kind::Row => rng.u64(..IN_ROW) as usize,
            _ if rng.f64() < self.large => rng.usize(..=self.value_bytes_max),
            _ => log_uniform(rng, 1, self.value_bytes_max as u64) as usize,
        }
    }

    /// Draws a time to live.
    pub fn ttl_ms(&self, rng: &mut Rng) -> u64 {
        log_uniform(rng, 1, self.ttl_ms_max)
    }
}
