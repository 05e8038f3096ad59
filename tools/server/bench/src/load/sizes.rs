//! The sizes of the values that a run writes: one size, or a weighted mix.

use std::fmt;
use std::str::FromStr;

/// Maximum value size: the server's payload limit, less room for the rest of the command.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of sizes in a mix.
const SIZES_MAX: usize = 64;
/// Maximum weight of a size. The sum of all weights fits in 32 bits.
const WEIGHT_MAX: u32 = 1_000_000;

/// Value sizes in bytes, each with its weight. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sizes {
    weighted: Vec<(usize, u32)>,
    total: u32,
}

impl Sizes {
    /// Returns the sizes, in the order that [`Sizes::index_of`] refers to.
    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.weighted.iter().map(|&(bytes, _)| bytes)
    }

    /// Returns the largest size.
    pub fn max(&self) -> usize {
        self.iter().max().unwrap_or(0)
    }

    /// Returns the weighted mean, rounded down.
    pub fn mean(&self) -> usize {
        let sum: usize = self.weighted.iter().map(|&(bytes, weight)| bytes * weight as usize).sum();
        sum / self.total as usize
    }

    /// Returns the index of the size of the value with `sequence`. The size depends on nothing
    /// else, so a reader can verify it.
    pub fn index_of(&self, sequence: u64) -> usize {
        let mut rest = match self.weighted.len() {
            1 => return 0,
            _ => super::mix::Random::new(sequence).below(self.total),
        };
        let mut is_chosen = |weight| rest.checked_sub(weight).map(|left| rest = left).is_none();
        self.weighted.iter().position(|&(_, weight)| is_chosen(weight)).unwrap_or(0)
    }
}

impl From<usize> for Sizes {
    fn from(bytes: usize) -> Self {
        Self { weighted: vec![(bytes, 1)], total: 1 }
    }
}

impl FromStr for Sizes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |part: &str| {
            let (bytes, weight) = part.split_once(':').unwrap_or((part, "1"));
            let (bytes, weight) = (bytes.trim().parse().ok()?, weight.trim().parse().ok()?);
            let fits = (1..=VALUE_BYTES_MAX).contains(&bytes) && (1..=WEIGHT_MAX).contains(&weight);
            fits.then_some((bytes, weight))
        };
        let weighted: Option<Vec<_>> = text.split(',').map(parse).collect();
        let weighted = weighted.filter(|sizes| sizes.len() <= SIZES_MAX).ok_or_else(|| {
            format!(
                "expected a number of bytes from 1 to {VALUE_BYTES_MAX}, or up to {SIZES_MAX} \
                 sizes with weights from 1 to {WEIGHT_MAX}, such as 100:9,4096:1"
            )
        })?;
        Ok(Self { total: weighted.iter().map(|(_, weight)| weight).sum(), weighted })
    }
}

impl fmt::Display for Sizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let [(bytes, _)] = self.weighted[..] {
            return write!(f, "{bytes}");
        }
        let parts = self.weighted.iter().map(|(bytes, weight)| format!("{bytes}:{weight}"));
        f.write_str(&Vec::from_iter(parts).join(","))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn sizes_occur_in_proportion_to_their_weights() {
        let sizes: Sizes = "100:7, 4096:2,50".parse().unwrap();
        assert_eq!((sizes.to_string().as_str(), sizes.mean()), ("100:7,4096:2,50:1", 894));
        let mut counts = [0_u32; 3];
        (0..10_000).for_each(|sequence| counts[sizes.index_of(sequence)] += 1);
        assert_eq!(counts.map(|count| (count + 250) / 500), [14, 4, 2], "{counts:?}");
    }

    #[test]
    fn invalid_sizes_are_refused() {
        for text in ["", "0", "1048577", "10:0", "10:", "10,", "1k", "1:2:3", &["1"; 65].join(",")]
        {
            assert!(text.parse::<Sizes>().is_err(), "{text}");
        }
    }
}
