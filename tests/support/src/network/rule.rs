//! Fault rules for the traffic from one node to another.

use std::fmt;
use std::time::Duration;

use crate::random::Random;

/// The faults applied to the frames of one direction. The default forwards them unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// All frames are silently dropped.
    pub deaf: bool,
    /// Nothing is read from the sender, so its buffers fill up.
    pub clogged: bool,
    /// Frames dropped, per 1000.
    pub dropped: u64,
    /// Frames duplicated, per 1000.
    pub duplicated: u64,
    /// Frames followed by a replay of an old frame, per 1000. The old frame may be from an earlier
    /// connection.
    pub replayed: u64,
    /// Frames delivered after later frames, per 1000.
    pub reordered: u64,
    /// Frames with a flipped bit, per 1000.
    pub corrupted: u64,
    /// Fixed delay of each frame.
    pub delay_min: Duration,
    /// Maximum random delay added to the fixed delay.
    pub delay_max: Duration,
    /// Bandwidth limit, or 0 for no limit.
    pub bytes_per_second: u64,
}

impl Rule {
    /// Returns a rule that drops everything.
    pub fn deaf() -> Self {
        Self { deaf: true, ..Self::default() }
    }

    /// Combines two rules, taking the more severe value of each field.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        let slower = |a: u64, b: u64| if a == 0 || b == 0 { a.max(b) } else { a.min(b) };
        Self {
            deaf: self.deaf || other.deaf,
            clogged: self.clogged || other.clogged,
            dropped: self.dropped.max(other.dropped),
            duplicated: self.duplicated.max(other.duplicated),
            replayed: self.replayed.max(other.replayed),
            reordered: self.reordered.max(other.reordered),
            corrupted: self.corrupted.max(other.corrupted),
            delay_min: self.delay_min.max(other.delay_min),
            delay_max: self.delay_max.max(other.delay_max),
            bytes_per_second: slower(self.bytes_per_second, other.bytes_per_second),
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shares = [
            ("lost", self.dropped),
            ("twice", self.duplicated),
            ("replayed", self.replayed),
            ("reordered", self.reordered),
            ("corrupted", self.corrupted),
        ];
        let mut parts: Vec<String> = Vec::new();
        parts.extend(self.deaf.then(|| "nothing arrives".to_owned()));
        parts.extend(self.clogged.then(|| "nothing is read".to_owned()));
        let shares = shares.iter().filter(|(_, of_1000)| *of_1000 > 0);
        parts.extend(shares.map(|(what, of_1000)| format!("{of_1000} of 1000 {what}")));
        if !self.delay_min.is_zero() {
            parts.push(format!("{:?} late", self.delay_min));
        }
        if !self.delay_max.is_zero() {
            parts.push(format!("up to {:?} late", self.delay_max));
        }
        if self.bytes_per_second > 0 {
            parts.push(format!("{} bytes/s", self.bytes_per_second));
        }
        f.write_str(&parts.join(", "))
    }
}

/// Returns true with a probability of `of_1000` in 1000.
pub fn happens(of_1000: u64, random: &mut Random) -> bool {
    of_1000 > 0 && random.below(1000) < of_1000
}
