//! Reads the blocks of a table without the cache, so that work on a whole shard does not evict what
//! its clients read.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::{io, iter};

use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle};
use lsm_tree::{CompressionType, InternalValue, Slice, Table};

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

/// Reads the table's indexes and filters, and its items in `range`, from the file.
pub(super) fn verify(table: &Table, range: &Range<Slice>) -> lsm_tree::Result<()> {
    let (file, regions) = (File::open(&*table.path)?, table.regions);
    let filters = match regions.filter_tli {
        Some(top) => {
            index(table, &file, top)?.into_iter().map(KeyedBlockHandle::into_inner).collect()
        }
        None => Vec::from_iter(regions.filter),
    };
    for block in filters.into_iter().chain([regions.metadata]) {
        Block::from_file(&file, block, CompressionType::None)?;
    }
    for block in all(table)?.into_iter().skip_while(|it| *it.end_key() < range.start) {
        let is_last = *block.end_key() >= range.end;
        Block::from_file(&file, block.into_inner(), table.metadata.data_block_compression)?;
        if is_last {
            break;
        }
    }
    Ok(())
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
        let find = |at| -> lsm_tree::Result<_> {
            let mut entries = index(table, &file, at)?.into_iter();
            Ok(entries.find(|it| *it.end_key() >= range.start).map(KeyedBlockHandle::into_inner))
        };
        let first = find(table.regions.tli)?.map_or(Ok(None), find)?;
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
