//! Fuzzes the formats that are too small for a target of their own. The first byte selects one.
//!
//! The inputs have no checksums. A format that needs one computes it.

mod data_dir;
mod replies;
mod stored;
mod text;
mod typed;

use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "formats",
    run,
    mend: None,
    seeds,
    memory: Memory {
        constant: 32 << 20,
        factor: 1000,
        reason: "buffers for chunks; a recovery plans up to 16,384 shards",
    },
};

struct Format {
    name: &'static str,
    /// Returns true if the input was accepted.
    parse: fn(&[u8]) -> bool,
    /// Returns inputs that must be accepted.
    examples: fn() -> Vec<Vec<u8>>,
}

/// Add new formats at the end, because the regression seeds depend on the order.
const FORMATS: &[Format] = &[
    data_dir::FILES,
    replies::FEED,
    replies::LAYER_MAP,
    replies::STORE,
    replies::WATCH_POSITION,
    stored::JOURNAL,
    stored::LAYERS,
    stored::LOG_SUMMARY,
    stored::SERVICES,
    stored::SNAPSHOT_HEADER,
    stored::TREE,
    stored::WAL_SUMMARY,
    text::ACL,
    text::HTTP,
    text::SURVEYS,
    text::WORDS,
    typed::SNAPSHOT,
    typed::VALUE,
];

fn run(data: &[u8]) {
    if let Some((&choice, input)) = data.split_first()
        && let Some(format) = FORMATS.get(usize::from(choice))
    {
        (format.parse)(input);
    }
}

fn seeds() -> Vec<Seed> {
    let (mut seeds, mut refused) = (Vec::new(), Vec::new());
    for (format, choice) in FORMATS.iter().zip(0..) {
        for (example, number) in (format.examples)().iter().zip(1..) {
            let name = format!("{}-{number}", format.name);
            refused.extend((!(format.parse)(example)).then(|| name.clone()));
            seeds.push(Seed::new(name, [&[choice], &example[..]].concat()));
        }
    }
    assert!(refused.is_empty(), "these examples are invalid: {refused:?}");
    seeds
}

/// Encodes each number in eight little-endian bytes.
fn numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    crc32fast::hash(bytes).to_le_bytes()
}

fn cbor(value: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).expect("a vector accepts any value");
    bytes
}
