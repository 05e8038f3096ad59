//! The records and operations of the Yahoo! Cloud Serving Benchmark (YCSB).

use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::Zipf;
use serde::Serialize;

/// The exponent of YCSB's Zipfian distribution.
const ZIPF_EXPONENT: f64 = 0.99;
/// The most records that a scan asks for.
const SCAN_RECORDS_MAX: usize = 100;
/// The size of the random bytes that values are cut from. They stay in the processor's cache.
const NOISE_BYTES: usize = 64 << 10;

/// How often each record is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// A few records are very popular, as in YCSB
    Zipfian,
    /// All records are equally popular, so caches help least
    Uniform,
}

/// How keys are spread over the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Placement {
    /// By their hash, so that a scan asks all shards
    Hash,
    /// In ranges of equal size
    Range,
}

/// A mix of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Inserts the initial records.
    Load,
    /// Updates this percentage of the chosen records, and reads the others.
    Updates(u32),
    /// Reads recent records, with 5 % inserts.
    Latest,
    /// Scans, with 5 % inserts.
    Scans,
    /// Reads, of which half are followed by an update.
    Modifies,
    /// Updates, steps of queues, and puts that expire, in equal shares.
    Churn,
}

/// An operation on the record with the given number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Insert,
    Read(u64),
    Update(u64),
    Modify(u64),
    Scan(u64, usize),
    /// Takes the oldest job from the client's queue, and adds a new one.
    Requeue,
    /// Puts a key that is derived from this random number, and expires.
    PutExpiring(u64),
}

/// Chooses operations, and makes values.
pub struct Generator {
    random: SmallRng,
    records: u64,
    zipf: Option<Zipf<f64>>,
    noise: Vec<u8>,
}

impl Generator {
    /// Creates a generator for a store that was loaded with `records` records, at least one.
    pub fn new(records: u64, distribution: Distribution) -> Self {
        let mut random = SmallRng::seed_from_u64(records);
        let zipf = Zipf::new(records as f64, ZIPF_EXPONENT).ok();
        let zipf = zipf.filter(|_| distribution == Distribution::Zipfian);
        let noise = (0..NOISE_BYTES).map(|_| random.random()).collect();
        Self { random, records, zipf, noise }
    }

    /// Returns the next operation. All records below `stored` are known to exist.
    pub fn operation(&mut self, workload: Workload, stored: u64) -> Operation {
        let percentile = self.random.random_range(0..100);
        match workload {
            Workload::Load => Operation::Insert,
            Workload::Latest | Workload::Scans if percentile < 5 => Operation::Insert,
            Workload::Updates(share) if percentile < share => Operation::Update(self.rank()),
            Workload::Modifies if percentile < 50 => Operation::Modify(self.rank()),
            Workload::Updates(_) | Workload::Modifies => Operation::Read(self.rank()),
            Workload::Latest => Operation::Read(stored - 1 - self.rank()),
            Workload::Churn if percentile < 33 => Operation::Requeue,
            Workload::Churn if percentile < 66 => Operation::PutExpiring(self.random.random()),
            Workload::Churn => Operation::Update(self.rank()),
            Workload::Scans => {
                Operation::Scan(self.rank(), self.random.random_range(1..=SCAN_RECORDS_MAX))
            }
        }
    }

    fn rank(&mut self) -> u64 {
        match self.zipf {
            Some(zipf) => (self.random.sample(zipf) as u64).clamp(1, self.records) - 1,
            None => self.random.random_range(0..self.records),
        }
    }

    /// Fills `value`, which has at least 8 bytes, with the record's number and random bytes.
    pub fn fill(&mut self, record: u64, value: &mut [u8]) {
        let start = self.random.random_range(0..=NOISE_BYTES - value.len());
        value.copy_from_slice(&self.noise[start..start + value.len()]);
        value[..8].copy_from_slice(&record.to_le_bytes());
    }
}

/// Returns true if `value` is a value of `record`.
pub fn belongs_to(value: &[u8], record: u64) -> bool {
    value.starts_with(&record.to_le_bytes())
}

/// Returns the key of a record: its SplitMix64 hash in hexadecimal, so that keys come in no order.
pub fn key(record: u64) -> [u8; 16] {
    let mut hash = record.wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^= hash >> 31;
    std::array::from_fn(|at| b"0123456789abcdef"[(hash >> (60 - 4 * at)) as usize & 15])
}

/// Returns the boundaries that give each of `shards` an equal share of the keys.
pub fn boundaries(shards: u32) -> impl Iterator<Item = String> {
    (1..u64::from(shards))
        .map(move |shard| format!("{:016x}", u64::MAX / u64::from(shards) * shard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_the_published_outputs_of_splitmix64() {
        assert_eq!(&key(0), b"e220a8397b1dcdaf");
    }

    #[test]
    fn workloads_have_their_shares_and_choose_existing_records() {
        let mut generator = Generator::new(1000, Distribution::Zipfian);
        let mut count = |workload, is_counted: fn(Operation) -> bool| {
            (0..10_000).filter(|_| is_counted(generator.operation(workload, 1500))).count()
        };
        let updates = count(Workload::Updates(5), |next| matches!(next, Operation::Update(..1000)));
        assert!((400..600).contains(&updates), "{updates}");
        let reads = count(Workload::Latest, |next| matches!(next, Operation::Read(500..1500)));
        assert!((9400..9600).contains(&reads), "{reads}");
        let newest = count(Workload::Latest, |next| next == Operation::Read(1499));
        assert!((1000..1500).contains(&newest), "{newest}");
    }
}
