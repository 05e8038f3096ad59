//! [`ShardTables`]: reads the tables of a shard from the disk, in search of damage.
//!
//! ```text
//! table:  | blocks of items | blocks of indexes and filters | version | metadata | sections | trailer |
//! ```
//!
//! A shard needs its own blocks of items, and all that follows the items. The scrub instead reads each
//! table once as a whole. Only if that fails does each shard read its part, so that the damage is
//! attributed to the right ones.
//!
//! A damaged file whose content is still at hand is written again at once: the list of tables, and a
//! table whose items are intact.

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::Path;

use bytes::BufMut;
use coracle_base::ShardId;
use coracle_io::uncached::Uncached;
use coracle_shard::machine::durable::{MachineError, losing};
use coracle_shard::machine::stored_files::{Cursor, StoredFiles};
use lsm_tree::coding::Decode;
use lsm_tree::file::CURRENT_VERSION_FILE;
use lsm_tree::table::KeyedBlockHandle;
use lsm_tree::table::block::Header;
use lsm_tree::{AbstractTree, SeqNo, Slice, Table};

use super::error::StorageError;
use super::integrity::TRAILER_BYTES;
use super::keys::{Space, contents, range_in_tree, shard_of};
use super::limits::EVACUATED_TABLES_MAX;
use super::shard::ShardKeys;
use super::table_list::{CHECKSUM_TYPE, checksum_of};
use super::tree::Tree;
use super::{blocks, garbage, tables};

/// The byte before a table's metadata.
const TABLE_VERSION: u8 = 3;
/// Stands for the list of tables among the shared files, which are otherwise known by their checksums.
const LIST: u128 = 0;

pub(super) struct ShardTables(pub ShardKeys);

impl StoredFiles for ShardTables {
    fn check(&self, cursor: &mut Cursor) -> Result<bool, MachineError> {
        let tree = &self.0.database;
        tree.check()?;
        let failed = |error| MachineError::from(tree.read_error(error));
        let keys = range_in_tree(self.0.id, &(Space::Records.key(&[])..contents().end));
        let key = |table: &Table| table.checksum().into_u128();
        let known = |key| cursor.shared.as_ref()?.get(&key).copied();
        let is_pending = |it: &Table| cursor.is_pending(it.id()) && known(key(it)) != Some(true);
        // The clone keeps the file on the disk during this step.
        let table =
            tree.tables().select(&keys, is_pending).iter().max_by_key(|it| it.id()).cloned();
        let Some(table) = table else {
            if known(LIST).is_none() {
                mend_list(tree)?;
                remember(cursor, LIST, true);
            }
            return Ok(false);
        };
        let is_whole = cursor.shared.is_some() && known(key(&table)).is_none();
        cursor.enter(table.id());
        match check_part(&table, (!is_whole).then_some(&keys), cursor) {
            Ok(true) => {}
            Ok(false) => {
                remember(cursor, key(&table), is_whole);
                cursor.leave(table.id());
            }
            Err(_) if is_whole => {
                remember(cursor, key(&table), false);
                cursor.seek(cursor.file);
            }
            Err(error) => {
                let (error, lost) = (failed(error), lost_shards(&table, cursor));
                let is_readable = error.is_damage() && lost.is_none();
                if !(is_readable && mend_table(tree, &table).map_err(|it| tree.error(it))?) {
                    return Err(losing(error, lost));
                }
                coracle_wal::log_error!(
                    "replaced a damaged table, whose items were intact: {error}"
                );
                cursor.leave(table.id());
            }
        }
        Ok(true)
    }
}

/// Returns the shards that cannot be copied out of `table`, whose check has failed at `cursor`.
fn lost_shards(table: &Table, cursor: &Cursor) -> Option<RangeInclusive<ShardId>> {
    let (first, last) = (tables::first_key(table), tables::last_key(table));
    let Ok(blocks) = blocks::all(table) else { return Some(shard_of(first)..=shard_of(last)) };
    let at = blocks.iter().position(|it| *it.offset() == cursor.offset);
    let at = at.filter(|_| cursor.offset < cursor.mark)?;
    // A bad sector may cover the adjacent blocks too.
    let file = Uncached::open(&table.path).ok();
    let is_intact = |block: &&KeyedBlockHandle| {
        let read = |file: &Uncached| file.read_exact(*block.offset(), block.size() as usize).ok();
        file.as_ref().and_then(read).is_some_and(|bytes| block_bytes(&bytes).is_some())
    };
    // It also fails a whole step, which may have begun with intact blocks.
    let at = at + blocks[at..].iter().take_while(is_intact).count();
    let end = blocks[at..].iter().take_while(|it| !is_intact(it)).last()?.end_key();
    // A scan reads on until it meets a key of another shard.
    let start = blocks[..at].iter().rfind(is_intact).map_or(first, |it| it.end_key());
    Some(shard_of(start)..=shard_of(end))
}

/// Moves the items of `table` to new files. Returns false if that would fail, or hold up flushes for long.
fn mend_table(tree: &Tree, table: &Table) -> lsm_tree::Result<bool> {
    let (_compactions, _flushes) = (tree.pause_compactions(), tree.pause_flushes());
    let range = tables::span(table);
    let bytes = tree.tables().select(&range, |it| garbage::lies_in(it, &range)).bytes();
    let is_small = bytes <= EVACUATED_TABLES_MAX * tree.table_bytes().max(tables::bytes(table));
    let is_crowded = tree.state().slows_writers();
    let is_listed = || tree.tables().iter().any(|it| it.id() == table.id());
    // An error during the evacuation would stop the tree.
    if is_listed()
        && is_small
        && !is_crowded
        && tree.is_running()
        && tree.make_room(bytes)?
        && garbage::is_readable(tree, &range)
    {
        garbage::evacuate(tree, range)?;
    }
    Ok(!is_listed())
}

/// Replaces the list of tables if it is damaged, and the disk has room.
fn mend_list(tree: &Tree) -> Result<(), StorageError> {
    match check_list(&tree.path).map_err(|error| tree.read_error(error.into())) {
        Err(error) if error.is_damage() && tree.make_room(0).unwrap_or(false) => {
            coracle_wal::log_error!("replacing the list of tables from memory: {error}");
            let _flushes = tree.pause_flushes();
            let written =
                tree.update_list(|lsm| lsm.register_tables(&[], None, None, &[], SeqNo::MAX));
            written.map_err(|error| tree.error(error))
        }
        checked => checked,
    }
}

fn remember(cursor: &mut Cursor, file: u128, is_intact: bool) {
    if let Some(shared) = &mut cursor.shared {
        shared.insert(file, is_intact);
    }
}

/// Verifies the next part of `table`, and returns true if more is left. The cursor's mark is the end
/// of the blocks with `keys`, or of all items.
fn check_part(
    table: &Table,
    keys: Option<&Range<Slice>>,
    cursor: &mut Cursor,
) -> lsm_tree::Result<bool> {
    let (file, items_end) = (Uncached::open(&table.path)?, table.metadata.file_size);
    if cursor.mark == 0 {
        check_end(table, &file, cursor)?;
        (cursor.offset, cursor.mark) = keys.map_or(Ok((0, items_end)), |keys| span(table, keys))?;
    }
    let blocks_end = *table.regions.metadata.offset() - 1;
    if cursor.offset >= cursor.mark {
        cursor.offset = cursor.offset.max(items_end);
    }
    let left = if cursor.offset < cursor.mark { cursor.mark } else { blocks_end } - cursor.offset;
    let mut bytes = file.read_exact(cursor.offset, Cursor::STEP_BYTES.min(left as usize))?;
    if let Some((_, size)) =
        header(&bytes).filter(|(_, it)| *it > bytes.len() && *it as u64 <= left)
    {
        bytes = file.read_exact(cursor.offset, size)?;
    }
    cursor.bytes += bytes.len() as u64;
    // Later damage only ends this step. The next one starts there, and reports it.
    let mut intact = block_bytes(&bytes).ok_or_else(|| corrupt(table, cursor.offset))?;
    while let Some(size) = block_bytes(&bytes[intact..]) {
        intact += size;
    }
    cursor.offset += intact as u64;
    Ok(cursor.offset < blocks_end)
}

/// Returns the start and the end of the blocks that a read of `keys` needs.
fn span(table: &Table, keys: &Range<Slice>) -> lsm_tree::Result<(u64, u64)> {
    let (file, end) = (File::open(&*table.path)?, table.metadata.file_size);
    let (first, last) =
        (blocks::find(table, &file, &keys.start)?, blocks::find(table, &file, &keys.end)?);
    Ok((
        first.map_or(end, |it| *it.offset()),
        last.map_or(end, |it| *it.offset() + u64::from(it.size())),
    ))
}

/// Returns the header and the size of the block that starts in `bytes`.
fn header(mut bytes: &[u8]) -> Option<(Header, usize)> {
    let header = Header::decode_from(&mut bytes).ok()?;
    Some((header, Header::serialized_len() + header.data_length as usize))
}

/// Returns the size of the first block in `bytes`, unless it is incomplete or damaged.
fn block_bytes(bytes: &[u8]) -> Option<usize> {
    let (header, size) = header(bytes)?;
    let found = checksum_of(bytes.get(Header::serialized_len()..size)?).ok()?;
    (found == header.checksum.into_u128()).then_some(size)
}

/// Verifies all that follows the indexes and filters.
fn check_end(table: &Table, file: &Uncached, cursor: &mut Cursor) -> io::Result<()> {
    let (start, metadata_bytes) =
        (*table.regions.metadata.offset() - 1, table.regions.metadata.size());
    let bytes = file.read(start, metadata_bytes as usize + Cursor::STEP_BYTES)?;
    cursor.bytes += bytes.len() as u64;
    let verify = || {
        let metadata = bytes.strip_prefix(&[TABLE_VERSION])?;
        let rest = &metadata[block_bytes(metadata)?..];
        let (sections, trailer) = rest.split_last_chunk::<{ TRAILER_BYTES as usize }>()?;
        let mut expected =
            [&b"SFA!\x01"[..], &[CHECKSUM_TYPE], &checksum_of(sections).ok()?.to_le_bytes()]
                .concat();
        expected.put_u64_le(tables::bytes(table));
        expected.put_u64_le(sections.len() as u64);
        (expected == trailer).then_some(())
    };
    verify().ok_or_else(|| corrupt(table, start))
}

/// Verifies the list of tables of the tree in `path`, unless it is replaced meanwhile.
fn check_list(path: &Path) -> io::Result<()> {
    let read = |name: &str| Uncached::open(&path.join(name))?.read(0, usize::MAX);
    let current = read(CURRENT_VERSION_FILE)?;
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "its list of tables is corrupt");
    let (version, checksum) = current.split_first_chunk().ok_or_else(corrupt)?;
    match read(&format!("v{}", u64::from_le_bytes(*version))) {
        Ok(list) if checksum.starts_with(&checksum_of(&*list)?.to_le_bytes()) => Ok(()),
        _ if read(CURRENT_VERSION_FILE)? != current => Ok(()),
        list => list.and_then(|_| Err(corrupt())),
    }
}

fn corrupt(table: &Table, offset: u64) -> io::Error {
    let text = format!("table {} is corrupt after byte {offset}", table.id());
    io::Error::new(io::ErrorKind::InvalidData, text)
}
