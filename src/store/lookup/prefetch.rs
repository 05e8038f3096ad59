//! Asks the kernel for the blocks of many keys at once, so that the device reads them concurrently.
//!
//! The blocks go to the page cache, and a later get reads and checks them as always. Errors are left
//! for it to find.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::IoSliceMut;
use std::num::NonZeroU64;

use lsm_tree::table::block::BlockType;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{Block, BlockHandle};
use lsm_tree::{Slice, Table, TableId};
use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};

use super::{Lookup, first_block};
use crate::store::tables::Tables;

impl Lookup {
    /// Returns true if a recent prefetch has needed the device.
    pub fn needs_device(&self) -> bool {
        self.device_read.has_happened()
    }

    /// Starts to read the blocks that gets of `keys` will need. Returns how many it has requested.
    pub fn prefetch(&self, tables: &Tables, mut keys: Vec<Slice>) -> usize {
        let mut round = Round { lookup: self, tops: HashMap::new(), waits: false, requested: 0 };
        keys.retain(|key| round.follow(tables, key).is_none());
        // These keys lacked a filter or an index, all of which are on their way now.
        round.waits = true;
        for key in &keys {
            round.follow(tables, key);
        }
        round.requested
    }
}

struct Round<'a> {
    lookup: &'a Lookup,
    /// The top levels of indexes, by table and offset. They may be too large for the cache.
    tops: HashMap<(TableId, u64), Block>,
    /// Whether it reads the filters and indexes that are not cached, or only requests them.
    waits: bool,
    requested: usize,
}

impl Round<'_> {
    /// Requests the block of the newest table that seems to have `key`. Returns `None` if it did not
    /// get that far.
    fn follow(&mut self, tables: &Tables, key: &[u8]) -> Option<()> {
        let hash = standard_bloom::Builder::get_hash(key);
        for (level, table) in tables.around(key) {
            let passes = |filter: &FilterBlock| filter.maybe_contains_hash(hash).ok();
            let is_likely = match (&table.pinned_filter_block, &table.regions) {
                (Some(filter), _) => passes(filter)?,
                (None, _) if self.lookup.skips_filter(level) => true,
                (None, regions) => {
                    let part = regions.filter_tli.map(|top| self.search_top(table, top, key));
                    let filter =
                        self.block(table, part.unwrap_or(regions.filter)?, BlockType::Filter);
                    passes(&FilterBlock::new(filter?))?
                }
            };
            if is_likely {
                let mut items = self.search_top(table, table.regions.tli, key)?;
                if table.regions.index.is_some() {
                    items = first_block(self.block(table, items, BlockType::Index)?, key)?;
                }
                self.cached_or_request(table, items);
                break;
            }
        }
        Some(())
    }

    fn search_top(&mut self, table: &Table, top: BlockHandle, key: &[u8]) -> Option<BlockHandle> {
        let index = match self.tops.entry((table.id(), *top.offset())) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(self.lookup.block(table, top, BlockType::Index).ok()?),
        };
        first_block(index.clone(), key)
    }

    fn block(&mut self, table: &Table, at: BlockHandle, kind: BlockType) -> Option<Block> {
        match self.waits {
            true => self.lookup.block(table, at, kind).ok(),
            false => self.cached_or_request(table, at),
        }
    }

    fn cached_or_request(&mut self, table: &Table, at: BlockHandle) -> Option<Block> {
        let (id, offset) = ((self.lookup.tree, table.id()).into(), *at.offset());
        if let cached @ Some(_) = table.cache.get_block(id, at.offset()) {
            return cached;
        }
        let (file, bytes) = (self.lookup.file(table, id).ok()?, NonZeroU64::new(at.size().into())?);
        // One block of each round is enough to notice that the page cache is too small.
        let (byte, middle) = (&mut [0], offset + bytes.get() / 2);
        if self.requested == 0
            && preadv2(&*file, &mut [IoSliceMut::new(byte)], middle, ReadWriteFlags::NOWAIT)
                .is_err()
        {
            self.lookup.device_read.note();
        }
        fadvise(&*file, offset, Some(bytes), Advice::WillNeed).ok()?;
        self.requested += 1;
        None
    }
}
