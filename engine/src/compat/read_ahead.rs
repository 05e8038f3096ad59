//! [`ReadAhead`], which readers no longer need, because nodes read ahead for them.

use crate::LogIndex;
use crate::feed::Entries;

/// A follower's position, and its read in flight of type `R`.
#[derive(Debug)]
#[non_exhaustive]
pub struct ReadAhead<R> {
    next: LogIndex,
    read: Option<R>,
}

impl<R> ReadAhead<R> {
    /// Creates the state for a follower that starts at `next`.
    #[must_use]
    pub fn new(next: LogIndex) -> Self {
        Self { next, read: None }
    }

    /// Returns the read to wait for. If there is none, calls `start` with its index and `false`.
    pub fn fill(&mut self, mut start: impl FnMut(LogIndex, bool) -> R) -> &mut R {
        self.read.get_or_insert_with(|| start(self.next, false))
    }

    /// Takes the result of that read, and returns its commands.
    pub fn advance(&mut self, entries: Entries, _max_bytes: usize) -> Entries {
        *self = Self::new(self.next.max(entries.next_index()));
        entries
    }

    /// Drops the read. Returns false, because its error always applies to the follower.
    pub fn reset(&mut self) -> bool {
        self.read = None;
        false
    }
}
