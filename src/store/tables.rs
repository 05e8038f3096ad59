//! [`Tables`]: the files of a tree at one moment.
//!
//! Reads go through this instead of `lsm-tree`'s own calls, which wait while it syncs its list of
//! tables. A snapshot of `lsm-tree` would also keep the old tables of all shards on disk.

use std::iter::FlatMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;
use std::sync::Arc;

use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, KvPair, SeqNo, Slice, Table};

use super::blocks;

/// The level that holds the oldest data. `lsm-tree` adds levels above it as the tree grows.
pub(super) const LAST_LEVEL: usize = 6;

/// Tables that stay on disk until this is dropped, even if they are compacted.
#[derive(Default)]
pub(super) struct Tables {
    /// Changes whenever the tree's set of tables does.
    pub version: u64,
    /// The newest run is first.
    runs: Vec<Run>,
}

/// Tables that do not overlap, in the order of their keys.
struct Run {
    level: usize,
    tables: Arc<[Table]>,
}

impl Run {
    /// Returns the positions of the tables that overlap `range`.
    fn overlap(&self, range: &Range<Slice>) -> Range<usize> {
        let start = self.tables.partition_point(|it| *last_key(it) < range.start);
        start..self.tables.partition_point(|it| *first_key(it) < range.end).max(start)
    }
}

impl Tables {
    pub fn of(tree: &AnyTree) -> Self {
        let version = tree.current_version();
        let runs = version.iter_levels().enumerate().flat_map(|(level, runs)| {
            runs.iter().map(move |run| Run { level, tables: run.iter().cloned().collect() })
        });
        Self { version: version.id(), runs: runs.collect() }
    }

    /// Takes sorted `tables` that do not overlap.
    pub fn of_run(tables: Vec<Table>) -> Self {
        Self { version: 0, runs: vec![Run { level: LAST_LEVEL, tables: tables.into() }] }
    }

    /// Returns those of the tables that overlap `range` and are `wanted`.
    pub fn select(&self, range: &Range<Slice>, wanted: impl Fn(&Table) -> bool) -> Self {
        self.select_from(|run| &run.tables[run.overlap(range)], wanted)
    }

    /// Returns those of the tables that are `wanted`.
    pub fn filter(&self, wanted: impl Fn(&Table) -> bool) -> Self {
        self.select_from(|run| &run.tables, wanted)
    }

    fn select_from(
        &self,
        part: impl Fn(&Run) -> &[Table],
        wanted: impl Fn(&Table) -> bool,
    ) -> Self {
        let runs = self.runs.iter().map(|run| {
            let tables = part(run).iter().filter(|it| wanted(it));
            Run { level: run.level, tables: tables.cloned().collect() }
        });
        Self { version: self.version, runs: runs.filter(|run| !run.tables.is_empty()).collect() }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flat_map(|run| &*run.tables)
    }

    pub fn level(&self, level: usize) -> impl Iterator<Item = &Table> {
        self.runs.iter().filter(move |run| run.level == level).flat_map(|run| &*run.tables)
    }

    /// Returns each run with its level, from the newest.
    pub fn runs(&self) -> impl Iterator<Item = (usize, &[Table])> {
        self.runs.iter().map(|run| (run.level, &*run.tables))
    }

    pub fn bytes(&self) -> u64 {
        self.iter().map(bytes).sum()
    }

    pub fn level_bytes(&self, level: usize) -> u64 {
        self.level(level).map(bytes).sum()
    }

    pub fn level_0_runs(&self) -> usize {
        self.runs.partition_point(|run| run.level == 0)
    }

    /// Returns the size of level 0 without its oldest run.
    pub fn newer_level_0_bytes(&self) -> u64 {
        let newer = &self.runs[..self.level_0_runs().saturating_sub(1)];
        newer.iter().flat_map(|run| &*run.tables).map(bytes).sum()
    }

    /// Returns the level that serves as level 1.
    pub fn top_level(&self) -> usize {
        self.runs.get(self.level_0_runs()).map_or(LAST_LEVEL, |run| run.level)
    }

    /// Returns the newest item of `key`, which may be a tombstone.
    pub fn find(&self, key: &[u8]) -> lsm_tree::Result<Option<InternalValue>> {
        let hash = standard_bloom::Builder::get_hash(key);
        let get = |(_, table): (_, &Table)| table.get(key, SeqNo::MAX, hash).transpose();
        self.around(key).find_map(get).transpose()
    }

    /// Returns the tables whose ranges include `key`, from the newest and with their levels.
    pub fn around(&self, key: &[u8]) -> impl Iterator<Item = (usize, &Table)> {
        self.runs.iter().filter_map(|Run { level, tables }| {
            let table = tables.get(tables.partition_point(|it| last_key(it)[..] < *key))?;
            (first_key(table)[..] <= *key).then_some((*level, table))
        })
    }

    /// Returns the newest item of each key in `range`, including tombstones.
    pub fn items(
        &self,
        range: &Range<Slice>,
    ) -> impl DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + use<> {
        // Each bound costs a search in the index and in every block that is read.
        let read = |table: &Table, Range { start, end }| {
            let start = if *first_key(table) < start { Included(start) } else { Unbounded };
            let end = if *last_key(table) >= end { Excluded(end) } else { Unbounded };
            // The iterator is large, and the merge has room for two of them in each run.
            Box::new(table.range((start, end)))
        };
        MvccStream::new(self.merge(range, read))
    }

    /// Returns the live pairs in a large `range`, mostly without using the cache. Stop at the first error.
    pub fn range(
        &self,
        range: &Range<Slice>,
    ) -> impl Iterator<Item = lsm_tree::Result<KvPair>> + use<> {
        let mut previous = None;
        let mut if_live = move |InternalValue { key, value }| {
            let is_newest = previous.replace(key.user_key.clone()) != previous;
            (is_newest && !key.is_tombstone()).then_some((key.user_key, value))
        };
        self.merge(range, blocks::stream).filter_map(move |item| item.map(&mut if_live).transpose())
    }

    /// Returns all items in `range`, by key and from the newest, as `read` gives them for each table.
    fn merge<I: Iterator<Item = lsm_tree::Result<InternalValue>>>(
        &self,
        range: &Range<Slice>,
        read: fn(&Table, Range<Slice>) -> I,
    ) -> Merger<FlatMap<Range<usize>, I, impl FnMut(usize) -> I + use<I>>> {
        let overlaps = self.runs.iter().map(|run| (run, run.overlap(range)));
        let runs = overlaps.filter(|(_, overlap)| !overlap.is_empty()).map(|(run, overlap)| {
            let (tables, range) = (Arc::clone(&run.tables), range.clone());
            overlap.flat_map(move |at| read(&tables[at], range.clone()))
        });
        Merger::new(runs.collect())
    }
}

pub(super) fn first_key(table: &Table) -> &Slice {
    table.metadata.key_range.min()
}

pub(super) fn last_key(table: &Table) -> &Slice {
    table.metadata.key_range.max()
}

/// Returns the smallest range that has all keys of `table`.
pub(super) fn span(table: &Table) -> Range<Slice> {
    first_key(table).clone()..[last_key(table), &[0][..]].concat().into()
}

/// Returns the size of a table's file, without a trailer of about 200 bytes. The size that `lsm-tree`
/// reports omits the indexes and filters.
pub(super) fn bytes(table: &Table) -> u64 {
    let last = &table.regions.metadata;
    *last.offset() + u64::from(last.size())
}
