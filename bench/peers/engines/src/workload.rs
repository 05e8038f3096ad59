//! Generates the keys, values and operations of the YCSB workloads.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::Zipf;

use crate::options::{Distribution, NOISE_BYTES, Options, Workload};

pub type Key = [u8; 16];

pub const SCAN_RECORDS_MAX: usize = 100;

static NOISE: LazyLock<Vec<u8>> =
    LazyLock::new(|| (0..NOISE_BYTES as u64 / 8).flat_map(|n| mix(n).to_le_bytes()).collect());

/// An operation on a record number.
pub enum Operation {
    Read(u64),
    Scan(u64, usize),
    Insert(u64, &'static [u8]),
    Update(u64, &'static [u8]),
    ReadModifyWrite(u64, &'static [u8]),
}

/// One run of a workload, shared by all threads.
pub struct Phase {
    pub workload: Workload,
    /// The number of records from which reads and updates choose.
    pub records: u64,
    zipf: Option<Zipf<f64>>,
    value_bytes: usize,
    start: Instant,
    duration: Duration,
    next_insert: AtomicU64,
    /// All records below this number can be read.
    stored: AtomicU64,
    /// Inserts that finished before an earlier one.
    stored_early: Mutex<BTreeSet<u64>>,
}

impl Phase {
    /// Starts a workload over `records` records. With earlier inserts, the engine holds `stored`.
    pub fn start(workload: Workload, options: &Options, records: u64, stored: u64) -> Self {
        LazyLock::force(&NOISE);
        let (stored, duration) = match workload {
            Workload::Load => (0, options.load_seconds_max.unwrap_or(Duration::MAX)),
            _ => (stored, options.seconds),
        };
        let zipf = (options.distribution == Distribution::Zipfian)
            .then(|| Zipf::new(records as f64, 0.99).expect("there is at least one record"));
        Self {
            workload,
            records,
            zipf,
            value_bytes: options.value_bytes,
            start: Instant::now(),
            duration,
            next_insert: stored.into(),
            stored: stored.into(),
            stored_early: Mutex::default(),
        }
    }

    /// Returns a generator whose sequence differs for each workload and client.
    pub fn rng(&self, client: usize) -> SmallRng {
        SmallRng::seed_from_u64((self.workload as u64) << 32 | client as u64)
    }

    /// Returns the next operation, or `None` when the load has handed out all records.
    pub fn next(&self, rng: &mut SmallRng) -> Option<Operation> {
        let percent = rng.random_range(0..100);
        Some(match (self.workload, percent) {
            (Workload::Load, _) => {
                let record = Some(self.claim()).filter(|&record| record < self.records)?;
                Operation::Insert(record, self.value(rng))
            }
            (Workload::A, ..50) | (Workload::B, ..5) => {
                Operation::Update(self.choose(rng), self.value(rng))
            }
            (Workload::D | Workload::E, ..5) => Operation::Insert(self.claim(), self.value(rng)),
            (Workload::D, _) => Operation::Read(self.stored() - 1 - self.choose(rng)),
            (Workload::E, _) => {
                Operation::Scan(self.choose(rng), rng.random_range(1..=SCAN_RECORDS_MAX))
            }
            (Workload::F, ..50) => Operation::ReadModifyWrite(self.choose(rng), self.value(rng)),
            _ => Operation::Read(self.choose(rng)),
        })
    }

    /// Makes committed inserts available to reads.
    pub fn acknowledge(&self, records: impl IntoIterator<Item = u64>) {
        let mut early = self.stored_early.lock().expect("panics abort");
        let mut stored = self.stored();
        for record in records {
            if record == stored {
                stored += 1;
            } else {
                early.insert(record);
            }
            while early.remove(&stored) {
                stored += 1;
            }
        }
        self.stored.store(stored, Ordering::Release);
    }

    pub fn stored(&self) -> u64 {
        self.stored.load(Ordering::Acquire)
    }

    pub fn is_over(&self) -> bool {
        self.start.elapsed() >= self.duration
    }

    fn claim(&self) -> u64 {
        self.next_insert.fetch_add(1, Ordering::Relaxed)
    }

    fn choose(&self, rng: &mut SmallRng) -> u64 {
        match self.zipf {
            Some(zipf) => (rng.sample(zipf) as u64).clamp(1, self.records) - 1,
            None => rng.random_range(0..self.records),
        }
    }

    fn value(&self, rng: &mut SmallRng) -> &'static [u8] {
        &NOISE[rng.random_range(0..=NOISE_BYTES - self.value_bytes)..][..self.value_bytes]
    }
}

pub fn key(record: u64) -> Key {
    hex(mix(record))
}

pub fn hex(number: u64) -> Key {
    std::array::from_fn(|digit| b"0123456789abcdef"[(number >> (60 - 4 * digit)) as usize & 15])
}

/// The SplitMix64 finaliser, a bijection that scatters the records over the key space.
pub fn mix(number: u64) -> u64 {
    let z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}
