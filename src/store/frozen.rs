//! [`Frozen`]: the tables that hold a range of keys at one moment.
//!
//! A snapshot of `lsm-tree` would keep the old tables of all shards on disk, instead of one's.

use std::ops::{Bound, Range};

use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{AbstractTree, AnyTree, KvPair, Slice, Table};

/// Tables that stay on disk until this is dropped, even if they are compacted.
#[derive(Default)]
pub(super) struct Frozen {
    /// The tables of a run are in the order of their keys, and do not overlap.
    runs: Vec<Vec<Table>>,
}

impl Frozen {
    /// Takes the current tables of `tree` that have keys in `range`.
    pub fn new(tree: &AnyTree, range: &Range<Slice>) -> Self {
        let version = tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let runs = runs.map(|run| run.iter().filter(|it| overlaps(it, range)).cloned().collect());
        Self { runs: runs.collect() }
    }

    pub fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten()
    }

    /// Returns the pairs in `range`, which must lie in the range that was frozen.
    pub fn range<'a>(
        &'a self,
        range: &'a Range<Slice>,
    ) -> impl Iterator<Item = lsm_tree::Result<KvPair>> + 'a {
        let read = |run: &'a Vec<Table>| {
            run.iter().filter(|it| overlaps(it, range)).flat_map(|it| it.range(range.clone()))
        };
        let newest = MvccStream::new(Merger::new(self.runs.iter().map(read).collect()));
        let live = newest.filter(|item| !item.as_ref().is_ok_and(|item| item.key.is_tombstone()));
        live.map(|item| item.map(|item| (item.key.user_key, item.value)))
    }
}

fn overlaps(table: &Table, range: &Range<Slice>) -> bool {
    let bounds = (Bound::Included(&range.start[..]), Bound::Excluded(&range.end[..]));
    table.metadata.key_range.overlaps_with_bounds(&bounds)
}
