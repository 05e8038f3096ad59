//! Chooses the kind and the key of each request.

use std::convert::Infallible;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};

use rand_distr::{Distribution as _, Zipf};

/// The exponent of the zipfian distribution, which is that of YCSB.
const ZIPF_EXPONENT: f64 = 0.99;
/// Number of keys that inserts can add. Further inserts overwrite the oldest keys.
const INSERTS_MAX: u32 = 1 << 20;

/// The popularity of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// A few keys get most requests
    Zipfian,
    /// Like zipfian, and the keys that were inserted last are the most popular
    Latest,
}

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Reads a key.
    Read,
    /// Writes a key.
    Update,
    /// Writes a new key.
    Insert,
    /// Reads a key, and writes it after the reply.
    ReadModifyWrite,
}

/// The percentage of each kind of request. The remaining requests are updates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Shares {
    /// Percentage of reads.
    pub read_percent: u32,
    /// Percentage of inserts.
    pub insert_percent: u32,
    /// Percentage of read-modify-writes.
    pub rmw_percent: u32,
}

/// The requests of a run. All load threads share it.
#[derive(Debug)]
pub struct Mix {
    /// The percentage of each kind of request.
    pub shares: Shares,
    /// The popularity of the keys.
    pub distribution: Distribution,
    keys: u32,
    zipf: Zipf<f64>,
    /// The position of the next insert. Positions start after the initial keys, and wrap around at
    /// [`Mix::capacity`] to give a key.
    next_insert: AtomicU64,
    /// The position below which all inserts have ended.
    inserted: AtomicU64,
    /// Marks the keys at or after `inserted` whose insert has ended. Empty without inserts.
    has_ended: Vec<AtomicBool>,
}

impl Mix {
    /// Creates a mix over `keys` initial keys.
    pub fn new(shares: Shares, distribution: Distribution, keys: u32) -> Self {
        let marks = if shares.insert_percent > 0 { keys + INSERTS_MAX } else { 0 };
        Self {
            shares,
            distribution,
            keys,
            zipf: Zipf::new(keys.max(1).into(), ZIPF_EXPONENT).expect("both are positive"),
            next_insert: AtomicU64::new(keys.into()),
            inserted: AtomicU64::new(keys.into()),
            has_ended: (0..marks).map(|_| AtomicBool::new(false)).collect(),
        }
    }

    /// Creates a mix of uniformly distributed updates.
    pub fn updates(keys: u32) -> Self {
        Self::new(Shares::default(), Distribution::Uniform, keys)
    }

    /// Returns the number of keys, including those that inserts can add.
    pub fn capacity(&self) -> u32 {
        self.keys.max(self.has_ended.len() as u32)
    }

    /// Chooses the kind of a request.
    pub fn kind(&self, random: &mut Random) -> Kind {
        let Shares { read_percent, insert_percent, rmw_percent } = self.shares;
        match random.below(100) {
            draw if draw < read_percent => Kind::Read,
            draw if draw < read_percent + insert_percent => Kind::Insert,
            draw if draw < read_percent + insert_percent + rmw_percent => Kind::ReadModifyWrite,
            _ => Kind::Update,
        }
    }

    /// Chooses the key of a request that is not an insert.
    pub fn key(&self, random: &mut Random) -> u32 {
        let mut rank = || (self.zipf.sample(random) as u32).clamp(1, self.keys);
        match self.distribution {
            // Hashing spreads neighbouring keys over the slots, so the ranks need no scrambling.
            Distribution::Zipfian => rank() - 1,
            Distribution::Latest => self.key_at(self.inserted.load(Relaxed) - u64::from(rank())),
            Distribution::Uniform => random.below(self.keys),
        }
    }

    /// Returns the key of a new insert.
    pub fn begin_insert(&self) -> u32 {
        self.key_at(self.next_insert.fetch_add(1, Relaxed))
    }

    /// Makes `key` available to other requests, once all earlier inserts have ended too.
    pub fn end_insert(&self, key: u32) {
        self.has_ended[key as usize].store(true, SeqCst);
        while self.has_ended[self.key_at(self.inserted.load(SeqCst)) as usize].swap(false, SeqCst) {
            self.inserted.fetch_add(1, SeqCst);
        }
    }

    fn key_at(&self, position: u64) -> u32 {
        (position % u64::from(self.capacity())) as u32
    }
}

/// A small, reproducible random number generator (SplitMix64), sufficient for choosing keys.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator whose output is determined by `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`, which must not be zero.
    pub fn below(&mut self, bound: u32) -> u32 {
        (((self.next() >> 32) * u64::from(bound)) >> 32) as u32
    }
}

impl rand::TryRng for Random {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.next() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.fill_with(|| self.next() as u8);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how often each key is chosen in 10,000 draws.
    fn counts(mix: &Mix, keys: usize) -> Vec<u32> {
        let (mut random, mut counts) = (Random::new(1), vec![0; keys]);
        (0..10_000).for_each(|_| counts[mix.key(&mut random) as usize] += 1);
        counts
    }

    #[test]
    fn random_numbers_stay_below_their_bound_and_reach_all_of_it() {
        let mut random = Random::new(1);
        let mut seen = [false; 10];
        for _ in 0..1000 {
            seen[random.below(10) as usize] = true;
        }
        assert_eq!(seen, [true; 10]);
    }

    #[test]
    fn zipfian_keys_are_chosen_by_rank() {
        // With 100 keys, rank r has the probability 0.189 / r^0.99.
        let counts = counts(&Mix::new(Shares::default(), Distribution::Zipfian, 100), 100);
        assert!(
            (1750..2050).contains(&counts[0]) && (850..1050).contains(&counts[1]),
            "{counts:?}"
        );
        assert!((5..40).contains(&counts[99]), "{counts:?}");
    }

    #[test]
    fn the_latest_key_is_the_last_of_the_inserts_that_have_all_ended() {
        let shares = Shares { insert_percent: 5, ..Shares::default() };
        let mix = Mix::new(shares, Distribution::Latest, 100);
        assert_eq!([(); 3].map(|()| mix.begin_insert()), [100, 101, 102]);
        mix.end_insert(101);
        assert!(counts(&mix, 100)[99] > 1750);
        mix.end_insert(100);
        assert!(counts(&mix, 102)[101] > 1750);
    }
}
