//! [`Findings`]: what a replica's state machine has reported, and the core has not dealt with yet.

use crate::LogIndex;
use crate::limits::SAMPLES_PER_VISIT_MAX;
use crate::machine::digests::Digest;

/// The digests of sampled results, and that of the whole state if it was asked for.
pub(crate) type Digests = (Vec<(LogIndex, Digest)>, Option<(LogIndex, Option<Digest>)>);

#[derive(Default)]
pub(super) struct Findings {
    pub(super) digests: Digests,
    pub(super) skips: Option<Skips>,
}

/// The unchecked commands that a replica has skipped since it started.
#[derive(Clone)]
pub(crate) struct Skips {
    pub(crate) count: u64,
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    /// Why the first one could not be read.
    pub(crate) reason: String,
}

impl Findings {
    pub(super) fn add_sample(&mut self, index: LogIndex, digest: Digest) {
        if self.digests.0.len() < SAMPLES_PER_VISIT_MAX {
            self.digests.0.push((index, digest));
        }
    }

    pub(super) fn add_skip(&mut self, index: LogIndex, reason: String) {
        let skips = self.skips.get_or_insert(Skips { count: 0, first: index, last: index, reason });
        (skips.count, skips.last) = (skips.count + 1, index);
    }
}
