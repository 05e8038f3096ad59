//! Reads the blocks of a table without the cache, so that work on a whole shard does not evict what
//! its clients read.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::{io, iter};

use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle};
use lsm_tree::{InternalValue, Slice, Table};

use super::limits::STREAM_READ_BYTES;

/// Returns the place and the last key of each block of items.
pub(super) fn all(table: &Table) -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
    let file = File::open(&*table.path)?;
    let top = index(table, &file, table.regions.tli)?;
    if !is_partitioned(table) {
        return Ok(top);
    }
    let parts = top.into_iter().map(|part| index(table, &file, part.into_inner()));
    Ok(parts.collect::<lsm_tree::Result<Vec<_>>>()?.into_iter().flatten().collect())
}

/// Returns the items of one block in the table's `file`.
pub(super) fn items(
    table: &Table,
    file: &File,
    at: BlockHandle,
) -> lsm_tree::Result<Vec<InternalValue>> {
    let compression = table.metadata.data_block_compression;
    let block = DataBlock::new(Block::from_file(file, at, compression)?);
    Ok(block.iter().map(|item| item.materialize(block.as_slice())).collect())
}

/// Returns the items in `range`, and reads many blocks at a time. Stop at the first error.
pub(super) fn stream(
    table: &Table,
    range: Range<Slice>,
) -> Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>> {
    if !is_partitioned(table) {
        // Such a table is new, has little of any range, and would need its whole index read.
        return Box::new(table.range(range));
    }
    match Stream::open(table, range) {
        Ok(mut stream) => Box::new(iter::from_fn(move || stream.next().transpose())),
        Err(error) => Box::new(iter::once(Err(error))),
    }
}

/// Returns the first block of items that ends at or after `key`.
pub(super) fn find(
    table: &Table,
    file: &File,
    key: &Slice,
) -> lsm_tree::Result<Option<BlockHandle>> {
    let find = |at| -> lsm_tree::Result<_> {
        let mut entries = index(table, file, at)?.into_iter();
        Ok(entries.find(|it| it.end_key() >= key).map(KeyedBlockHandle::into_inner))
    };
    match find(table.regions.tli)? {
        Some(part) if is_partitioned(table) => find(part),
        block => Ok(block),
    }
}

struct Stream {
    table: Table,
    range: Range<Slice>,
    /// The blocks that are still to be read.
    blocks: io::Take<BufReader<File>>,
    /// The rest of the current block, in descending order.
    items: Vec<InternalValue>,
}

impl Stream {
    fn open(table: &Table, range: Range<Slice>) -> lsm_tree::Result<Self> {
        let mut file = File::open(&*table.path)?;
        let first = find(table, &file, &range.start)?;
        // This size covers only the blocks of items, which come first.
        let end = table.metadata.file_size;
        let start = file.seek(SeekFrom::Start(first.map_or(end, |block| *block.offset())))?;
        let blocks =
            BufReader::with_capacity(STREAM_READ_BYTES, file).take(end.saturating_sub(start));
        Ok(Self { table: table.clone(), range, blocks, items: Vec::new() })
    }

    fn next(&mut self) -> lsm_tree::Result<Option<InternalValue>> {
        while self.items.is_empty() && self.blocks.limit() > 0 {
            let compression = self.table.metadata.data_block_compression;
            let block = DataBlock::new(Block::from_reader(&mut self.blocks, compression)?);
            let items = block.iter().map(|item| item.materialize(block.as_slice()));
            self.items.extend(items.skip_while(|item| item.key.user_key < self.range.start));
            self.items.reverse();
        }
        Ok(self.items.pop_if(|item| item.key.user_key < self.range.end))
    }
}

/// Returns true if the index has two levels.
fn is_partitioned(table: &Table) -> bool {
    table.regions.index.is_some()
}

fn index(table: &Table, file: &File, at: BlockHandle) -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
    let index =
        IndexBlock::new(Block::from_file(file, at, table.metadata.index_block_compression)?);
    Ok(index.iter().map(|entry| entry.materialize(index.as_slice())).collect())
}
