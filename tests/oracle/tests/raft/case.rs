//! Randomly generated parameters of a test run, generic over its operations.

use proptest::prelude::*;

use crate::pair::Speaker;

/// A test case.
#[derive(Clone, Debug)]
pub struct Case<Op> {
    /// Number of voters.
    pub size: u64,
    pub seed: u64,
    pub speaker: Speaker,
    /// Whether disk writes complete immediately, rather than on an explicit persist operation.
    pub quick_disk: bool,
    pub ops: Vec<Op>,
}

/// Generates random cases from the given cluster sizes and operations.
pub fn cases<Op: std::fmt::Debug>(
    size: impl Strategy<Value = u64>,
    ops: impl Strategy<Value = Vec<Op>>,
) -> impl Strategy<Value = Case<Op>> {
    let speaker = prop_oneof![Just(Speaker::Ours), Just(Speaker::Theirs)];
    (size, any::<u64>(), speaker, any::<bool>(), ops).prop_map(
        |(size, seed, speaker, quick_disk, ops)| Case { size, seed, speaker, quick_disk, ops },
    )
}
