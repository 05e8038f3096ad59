//! [`Index`] finds a batch shortly before a position, because reading must start at a batch.

use std::collections::VecDeque;

use coracle_wal::Lsn;

use super::limits::{INDEX_RECENT_MAX, INDEX_STEP_BYTES};

/// A place at which a reader can start.
#[derive(Clone, Copy, Default)]
pub(super) struct Start {
    pub(super) batch: Lsn,
    /// The end of the last record before `batch`, or 0 for the first start.
    pub(super) after: Lsn,
}

/// Starts in ascending order.
pub(super) struct Index {
    /// About one per [`INDEX_STEP_BYTES`]. There is always at least one.
    sparse: VecDeque<Start>,
    /// One for each of the last batches, which followers read.
    recent: VecDeque<Start>,
}

impl Index {
    pub(super) fn new() -> Self {
        Self { sparse: VecDeque::from([Start::default()]), recent: VecDeque::new() }
    }

    /// Records that the record that follows the position `after` is in the batch at `batch`.
    pub(super) fn add(&mut self, batch: Lsn, after: Lsn) {
        if after > batch {
            return;
        }
        if self.recent.len() == INDEX_RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(Start { batch, after });
        if self.sparse.back().is_none_or(|last| batch.0 >= last.batch.0 + INDEX_STEP_BYTES) {
            self.sparse.push_back(Start { batch, after });
        }
    }

    /// Returns the last start at or before `position`, and the one after that.
    pub(super) fn around(&self, position: Lsn) -> (Start, Option<Start>) {
        let is_recent = self.recent.front().is_some_and(|first| first.after <= position);
        let starts = if is_recent { &self.recent } else { &self.sparse };
        let next = starts.partition_point(|start| start.after <= position);
        (starts[next - 1], starts.get(next).copied())
    }

    /// Forgets the positions before `segment`, the start of the oldest segment that is kept.
    pub(super) fn trim(&mut self, segment: Lsn) {
        for starts in [&mut self.sparse, &mut self.recent] {
            starts.drain(..starts.partition_point(|start| start.batch <= segment));
        }
        self.sparse.push_front(Start { batch: segment, after: Lsn(0) });
    }
}
