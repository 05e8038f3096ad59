//! [`Lookup`]: finds a client's key in the tables.
//!
//! In a tree that is much larger than memory, most blocks are read for one key and then not for a long
//! time. `lsm-tree` would cache them all, at the expense of the indexes and filters.

mod prefetch;

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::table::block::BlockType;
use lsm_tree::table::filter::block::FilterBlock;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock};
use lsm_tree::{
    AbstractTree, AnyTree, CompressionType, DescriptorTable, GlobalTableId, InternalValue, Result,
    SeqNo, Slice, Table, TreeId,
};

use super::limits::{BLOCK_BYTES, HITS_WITHOUT_FILTER, TOP_INDEX_BYTES_MAX};
use super::reads::Recent;
use super::seen::Seen;
use super::tables::{LAST_LEVEL, Tables};

/// Shares the cache and the open files of its tree. Threads may lose each other's updates, which
/// affects only the speed.
pub(super) struct Lookup {
    tree: TreeId,
    files: Option<Arc<DescriptorTable>>,
    /// The blocks of items.
    seen: Seen,
    /// The number of consecutive keys that the last level has had, up to [`HITS_WITHOUT_FILTER`].
    hits: AtomicU32,
    device_read: Recent,
}

impl Lookup {
    pub fn new(tree: &AnyTree) -> Self {
        let config = tree.tree_config();
        let blocks = config.cache.capacity() / u64::from(BLOCK_BYTES);
        Self {
            tree: tree.id(),
            files: config.descriptor_table.clone(),
            seen: Seen::new(blocks),
            hits: AtomicU32::new(0),
            device_read: Recent::new(),
        }
    }

    /// Returns the newest value of `key`.
    pub fn get(&self, tables: &Tables, key: &[u8]) -> Result<Option<Slice>> {
        let hash = standard_bloom::Builder::get_hash(key);
        for (level, table) in tables.around(key) {
            let item = match (table.regions.index, table.regions.filter_tli) {
                (Some(_), Some(filters))
                    if table.regions.tli.size().max(filters.size()) <= TOP_INDEX_BYTES_MAX =>
                {
                    let hits = (level == LAST_LEVEL).then(|| self.hits.load(Relaxed));
                    let is_likely = self.skips_filter(level)
                        || self.passes_filter(table, filters, key, hash)?;
                    let item = if is_likely { self.item(table, key)? } else { None };
                    hits.inspect(|hits| self.count_hit(*hits, item.is_some()));
                    item
                }
                // `lsm-tree` keeps the index of a flushed table in memory, and the top of any other.
                _ => table.get(key, SeqNo::MAX, hash)?,
            };
            if let Some(item) = item {
                return Ok((!item.is_tombstone()).then_some(item.value));
            }
        }
        Ok(None)
    }

    /// Returns true if this level has had so many keys in a row that its filters are not worth reading.
    fn skips_filter(&self, level: usize) -> bool {
        level == LAST_LEVEL && self.hits.load(Relaxed) == HITS_WITHOUT_FILTER
    }

    fn count_hit(&self, before: u32, is_hit: bool) {
        let after = if is_hit { HITS_WITHOUT_FILTER.min(before + 1) } else { 0 };
        // Threads share the counter cheaply as long as none writes it.
        if after != before {
            self.hits.store(after, Relaxed);
        }
    }

    fn passes_filter(
        &self,
        table: &Table,
        filters: BlockHandle,
        key: &[u8],
        hash: u64,
    ) -> Result<bool> {
        let Some(filter) = self.search(table, filters, key)? else { return Ok(true) };
        FilterBlock::new(self.block(table, filter, BlockType::Filter)?).maybe_contains_hash(hash)
    }

    /// The versions of a key are stored from the newest, so only their first block matters.
    fn item(&self, table: &Table, key: &[u8]) -> Result<Option<InternalValue>> {
        let Some(index) = self.search(table, table.regions.tli, key)? else { return Ok(None) };
        let Some(items) = self.search(table, index, key)? else { return Ok(None) };
        Ok(DataBlock::new(self.block(table, items, BlockType::Data)?).point_read(key, SeqNo::MAX))
    }

    fn search(&self, table: &Table, index: BlockHandle, key: &[u8]) -> Result<Option<BlockHandle>> {
        Ok(first_block(self.block(table, index, BlockType::Index)?, key))
    }

    /// A block of items is cached only when it is read for the second time.
    fn block(&self, table: &Table, at: BlockHandle, kind: BlockType) -> Result<Block> {
        let id = (self.tree, table.id()).into();
        if let Some(block) = table.cache.get_block(id, at.offset()) {
            return Ok(block);
        }
        let compression = match kind {
            BlockType::Data => table.metadata.data_block_compression,
            BlockType::Index => table.metadata.index_block_compression,
            BlockType::Filter | BlockType::Meta => CompressionType::None,
        };
        let block = Block::from_file(&*self.file(table, id)?, at, compression)?;
        if block.header.block_type != kind {
            return Err(lsm_tree::Error::InvalidTag(("BlockType", block.header.block_type.into())));
        }
        if kind != BlockType::Data
            || self.seen.is_repeated(block.header.checksum.into_u128() as u64)
        {
            table.cache.insert_block(id, at.offset(), block.clone());
        }
        Ok(block)
    }

    /// `lsm-tree` closes the file when it removes the table.
    fn file(&self, table: &Table, id: GlobalTableId) -> Result<Arc<File>> {
        if let Some(file) = self.files.as_ref().and_then(|files| files.access_for_table(&id)) {
            return Ok(file);
        }
        let file = Arc::new(File::open(&*table.path)?);
        if let Some(files) = &self.files {
            files.insert_for_table(id, Arc::clone(&file));
        }
        Ok(file)
    }
}

/// Returns the first block in an `index` that ends at or after `key`.
fn first_block(index: Block, key: &[u8]) -> Option<BlockHandle> {
    let index = IndexBlock::new(index);
    let mut entries = index.iter();
    let entry = if entries.seek(key, SeqNo::MAX) { entries.next() } else { None };
    entry.map(|entry| BlockHandle::new(entry.offset, entry.size))
}
