//! [`Lineage`]: the histories of a shard, and whether a reader's [`FeedPosition`] has survived them.
//!
//! ```text
//! history 0   1 2 3 4 5 6      events 5 and 6 were lost in a recovery
//! history A           5 6 7    0:5 is still valid, but 0:6 and 0:7 are rolled back to 5
//! ```
//!
//! A new history always comes with a new cluster or a new shard, and a reader never changes either.
//! A position is therefore checked only when a reader starts.
//!
//! A first history starts with ids that are the same in every cluster: 0, and that of a created shard.
//! Its leader then gives it a unique *name*. Readers may have saved the earlier ids, or may still be
//! using them, so those stay valid until the history ends.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use bytes::{Buf, BufMut};
use coracle_base::ids::began_unix_ms;
use coracle_base::{HistoryId, LogIndex, ShardId};

use super::limits::HISTORIES_MAX;
use crate::directory::FIRST_AFTER_RESTORE;

/// The end of an id that still stands for the current history.
const OPEN: u64 = u64::MAX;

/// How far a reader has read a feed. Unlike a number alone, it lets the reader learn that a restore
/// or a recovery has undone events that it has seen, or that they were those of another cluster.
///
/// Save its two numbers, or its text `HISTORY:NEXT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct FeedPosition {
    /// The history in which the events were read.
    pub history: HistoryId,
    /// The lowest number that was not read yet.
    pub next: u64,
}

impl FeedPosition {
    /// Creates a position from its saved parts.
    #[must_use]
    pub const fn new(history: HistoryId, next: u64) -> Self {
        Self { history, next }
    }
}

impl fmt::Display for FeedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.history.0, self.next)
    }
}

impl FromStr for FeedPosition {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (history, next) = text.split_once(':').unwrap_or((text, ""));
        Ok(Self::new(HistoryId(history.parse()?), next.parse()?))
    }
}

/// The current history of a shard, and the earlier ones that led to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// It is 0 in a first history without a name.
    current: HistoryId,
    /// The end of the feed in each earlier history, oldest first.
    ends: Vec<FeedPosition>,
}

impl Lineage {
    /// Returns the current history of `shard`. Until it is named, the first one of a created shard has
    /// the shard's id, so that readers notice if another shard has taken its place.
    #[must_use]
    pub fn current(&self, shard: ShardId) -> HistoryId {
        if self.is_first() && !shard.is_fixed() { HistoryId(shard.0.into()) } else { self.current }
    }

    /// Returns the number from which the events that a reader has seen may have been undone, or `None`
    /// if the shard has them all. An unknown history may have diverged anywhere.
    #[must_use]
    pub fn rollback(&self, shard: ShardId, position: FeedPosition) -> Option<u64> {
        let known = self.ends.iter().find(|end| end.history == position.history);
        let end = known.map_or(1, |end| end.next);
        let is_current = [self.current, self.current(shard)].contains(&position.history);
        (!is_current && position.next > end).then_some(end)
    }

    /// Returns true if `history` is an id that the current history had before it was named.
    #[must_use]
    pub fn is_alias(&self, history: HistoryId) -> bool {
        self.ends.contains(&FeedPosition::new(history, OPEN))
    }

    /// Returns true if this is the lineage of a copy of the created shard `original`.
    #[must_use]
    pub fn descends_from(&self, original: ShardId) -> bool {
        !original.is_fixed() && self.ends.iter().any(|it| it.history.0 == u64::from(original.0))
    }

    /// Returns the created shard with which the lineage began, once it has more than one history.
    pub(crate) fn original(&self) -> Option<ShardId> {
        let shards = self.ends.iter().filter_map(|it| it.history.0.try_into().ok());
        shards.map(ShardId).find(|it| !it.is_fixed())
    }

    /// Returns the time of the last restore or recovery of this shard, or 0.
    pub(crate) fn restored_unix_ms(&self) -> u64 {
        self.ends.last().filter(|it| it.next != OPEN).map_or(0, |_| began_unix_ms(self.current))
    }

    /// Returns the history that the last restore or recovery began, or else 0. A shard that was created
    /// after one may replace a lost shard, so its name counts as such a history.
    #[inline]
    pub(crate) fn restored(&self) -> HistoryId {
        match self.ends.last() {
            Some(it) if it.next == OPEN && it.history.0 < FIRST_AFTER_RESTORE.0.into() => {
                HistoryId(0)
            }
            _ => self.current,
        }
    }

    /// Names the history of `shard`, unless it already has a unique id.
    pub(crate) fn name(&mut self, name: HistoryId, shard: ShardId) {
        if self.is_first() {
            self.ends =
                [self.current, self.current(shard)].map(|it| FeedPosition::new(it, OPEN)).into();
            self.ends.dedup();
            self.current = name;
        }
    }

    /// Ends the current history of `origin` at the feed's `end`, unless it is `history`.
    pub(crate) fn begin(&mut self, history: HistoryId, origin: ShardId, end: LogIndex) {
        if history != self.current {
            self.ends.iter_mut().filter(|it| it.next == OPEN).for_each(|it| it.next = end.0);
            self.ends.drain(..self.ends.len().saturating_sub(HISTORIES_MAX - 1));
            self.ends.push(FeedPosition::new(self.current(origin), end.0));
            self.current = history;
        }
    }

    /// Returns true in a first history without a name.
    pub(crate) fn is_first(&self) -> bool {
        self.ends.is_empty()
    }

    /// Appends the encoding, which is empty in a first history without a name.
    pub(crate) fn put(&self, out: &mut impl BufMut) {
        let current = (!self.is_first()).then_some(self.current.0);
        let ends = self.ends.iter().flat_map(|end| [end.history.0, end.next]);
        current.into_iter().chain(ends).for_each(|number| out.put_u64_le(number));
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut this = Self::default();
        if !bytes.is_empty() {
            this.current = HistoryId(bytes.try_get_u64_le().ok()?);
        }
        while !bytes.is_empty() && this.ends.len() < HISTORIES_MAX {
            let history = HistoryId(bytes.try_get_u64_le().ok()?);
            this.ends.push(FeedPosition::new(history, bytes.try_get_u64_le().ok()?));
        }
        bytes.is_empty().then_some(this)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_in_a_deleted_shard_is_invalid_in_its_successor_and_in_copies_of_that() {
        let [deleted, successor, copy] = [1, 2, 3].map(|it| ShardId(ShardId::CATALOG.0 + it));
        let mut lineage = Lineage::default();
        let saved = [deleted, successor].map(|it| FeedPosition::new(lineage.current(it), 100));
        assert_eq!(saved.map(|it| lineage.rollback(successor, it)), [Some(1), None]);
        lineage.begin(HistoryId(u64::MAX), successor, LogIndex(500));
        assert_eq!(saved.map(|it| lineage.rollback(copy, it)), [Some(1), None]);
    }

    #[test]
    fn earlier_ids_of_a_named_history_are_valid_until_it_ends() {
        let (mut lineage, shard) = (Lineage::default(), ShardId(ShardId::CATALOG.0 + 1));
        [7, 8].into_iter().for_each(|name| lineage.name(HistoryId(name), shard));
        assert_eq!([lineage.current(shard), lineage.restored()], [7, 0].map(HistoryId));
        let saved = [0, shard.0.into(), 7, 8].map(|id| FeedPosition::new(HistoryId(id), 100));
        assert_eq!(saved.map(|it| lineage.rollback(shard, it)), [None, None, None, Some(1)]);

        lineage.begin(HistoryId(9), shard, LogIndex(50));
        assert_eq!(saved.map(|it| lineage.rollback(shard, it)), [50, 50, 50, 1].map(Some));
        assert_eq!(lineage.restored(), HistoryId(9));
    }

    #[test]
    fn the_name_of_a_shard_that_is_created_after_a_restore_counts_as_a_restored_history() {
        let mut lineage = Lineage::default();
        lineage.name(HistoryId(7 << 40), FIRST_AFTER_RESTORE);
        assert_eq!(lineage.restored(), HistoryId(7 << 40));
    }

    #[test]
    fn a_position_is_valid_up_to_the_end_of_its_history() {
        let mut lineage = Lineage::default();
        for (history, end) in [(7, 5), (7, 6), (9, 20)] {
            lineage.begin(HistoryId(history), ShardId(0), LogIndex(end));
        }
        let rollback =
            |lineage: &Lineage, text: &str| text.parse().map(|it| lineage.rollback(ShardId(0), it));
        for text in ["0:5", "7:20", "9:99", "8:1"] {
            assert_eq!(rollback(&lineage, text), Ok(None), "{text}");
        }
        for (text, from) in [("0:6", 5), ("7:21", 20), ("8:2", 1)] {
            assert_eq!(rollback(&lineage, text), Ok(Some(from)), "{text}");
        }
        let mut bytes = Vec::new();
        lineage.put(&mut bytes);
        assert_eq!(bytes, [9, 0, 5, 7, 20].map(u64::to_le_bytes).as_flattened());
        assert_eq!(Lineage::decode(&bytes).as_ref(), Some(&lineage));

        (10..)
            .take(HISTORIES_MAX)
            .for_each(|id| lineage.begin(HistoryId(id), ShardId(0), LogIndex(30)));
        assert_eq!(rollback(&lineage, "9:31"), Ok(Some(30)));
        assert_eq!(rollback(&lineage, "7:20"), Ok(Some(1)), "it is forgotten");
    }
}
