//! [`Index`] finds a batch shortly before a position, because reading must start at a batch.

use std::collections::VecDeque;

use coracle_wal::Lsn;

use super::limits::INDEX_STEP_BYTES;

/// Ascending positions at which a reader can start. There is always at least one.
pub(super) struct Index(VecDeque<Lsn>);

impl Index {
    pub(super) fn new() -> Self {
        Self(VecDeque::from([Lsn(0)]))
    }

    /// Records that a batch starts at `batch`.
    pub(super) fn add(&mut self, batch: Lsn) {
        if self.0.back().is_none_or(|last| batch.0 >= last.0 + INDEX_STEP_BYTES) {
            self.0.push_back(batch);
        }
    }

    /// Returns a position from which a reader reaches the record that ends at `position`.
    pub(super) fn before(&self, position: Lsn) -> Lsn {
        self.0[self.0.partition_point(|start| *start < position).saturating_sub(1)]
    }

    /// Forgets the positions before `segment`, the start of the oldest segment that is kept.
    pub(super) fn trim(&mut self, segment: Lsn) {
        self.0.drain(..self.0.partition_point(|start| *start <= segment));
        self.0.push_front(segment);
    }
}
