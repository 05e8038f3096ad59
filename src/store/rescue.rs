//! Copies the intact shards out of a damaged tree. Their other replicas may be damaged too, and a
//! local copy is faster than a download.
//!
//! The copy has the same levels and runs. It links the tables that it needs whole, and rewrites only
//! those that are damaged or shared with a lost shard, so it takes little room.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use coracle_base::ShardId;
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::table::Writer;
use lsm_tree::{Slice, Table};

use super::database::Database;
use super::error::StorageError;
use super::keys::{in_tree, shard_of};
use super::limits::{BLOCK_BYTES, ROOM_MARGIN_BYTES};
use super::options::Options;
use super::table_list::{self, Levels, checksum_of};
use super::tables::{self, Tables};
use super::{blocks, bulk};

/// Creates a durable tree in `to` with each shard that can be read completely, unless it is `marked`.
/// Fails if one of the `required` shards would be left out. Sets `room` to the space that it needs.
///
/// If the tree cannot be opened, this reads the tables that it had when it was `closed`.
pub(super) fn copy(
    (from, closed): (&Path, Option<&Arc<Tables>>),
    to: &Path,
    options: Options,
    marked: &[ShardId],
    required: &BTreeSet<ShardId>,
    room: &Cell<u64>,
) -> Result<(), StorageError> {
    let lost = |id| StorageError::damaged(from, format_args!("shard {id} cannot be read"));
    if let Some(id) = marked.iter().find(|id| required.contains(id)) {
        return Err(lost(*id));
    }
    let (_old, all) = match (Database::without_threads(from, options), closed) {
        (Err(error), Some(tables)) if error.is_damage() => (None, Arc::clone(tables)),
        (old, _) => {
            let old = old?;
            bulk::finish_placing(&old).map_err(|it| old.error(it))?;
            let all = old.tables();
            (Some(old), all)
        }
    };
    let (mut intact, mut dropped) = (BTreeSet::new(), BTreeSet::from_iter(marked.iter().copied()));
    for id in &shards(&all).filter(|id| !marked.contains(id)).collect::<BTreeSet<_>>() | required {
        match all.range(&keys(id)).try_for_each(|it| it.map(drop)) {
            Ok(()) => intact.insert(id),
            Err(lsm_tree::Error::Io(error)) if is_shortage(&error) => {
                return Err(StorageError::of(from, error));
            }
            Err(_) if required.contains(&id) => return Err(lost(id)),
            Err(_) => dropped.insert(id),
        };
    }
    if intact.is_empty() {
        return Ok(());
    }
    fill(&all, to, options, (&intact, &dropped), room).map_err(|it| StorageError::of(to, it))
}

fn fill(
    all: &Tables,
    to: &Path,
    options: Options,
    (intact, dropped): (&BTreeSet<ShardId>, &BTreeSet<ShardId>),
    room: &Cell<u64>,
) -> lsm_tree::Result<()> {
    let folder = to.join(TABLES_FOLDER);
    let span = |it: &Table| shard_of(tables::first_key(it))..=shard_of(tables::last_key(it));
    let is_needed = |it: &&Table| intact.range(span(it)).next().is_some();
    let path = |it: &Table| folder.join(it.id().to_string());
    fs::create_dir(&folder)?;
    let mut linked = BTreeSet::new();
    room.set(0);
    for table in all.iter().filter(is_needed) {
        let is_whole = dropped.range(span(table)).next().is_none()
            && File::open(&*table.path).and_then(checksum_of).ok()
                == Some(table.checksum().into_u128());
        if is_whole && fs::hard_link(&*table.path, path(table)).is_ok() {
            linked.insert(table.id());
        } else {
            room.set(room.get() + tables::bytes(table));
        }
    }
    if (options.free_bytes)(to)? < room.get() + ROOM_MARGIN_BYTES {
        return Err(io::Error::from(io::ErrorKind::StorageFull).into());
    }
    let mut levels = Levels::default();
    for (level, run) in all.runs() {
        let mut kept = Vec::new();
        for table in run.iter().filter(is_needed) {
            let checksum = match linked.contains(&table.id()) {
                true => Some(table.checksum()),
                false => rewrite(table, level, intact.range(span(table)), &path(table))?,
            };
            kept.extend(checksum.map(|it| (table.id(), it.into_u128())));
        }
        levels[level].extend((!kept.is_empty()).then_some(kept));
    }
    File::open(&folder)?.sync_all()?;
    table_list::create(to, &levels)
}

/// Writes the items of `shards` in `table` to a new file, durably, unless there are none.
fn rewrite<'a>(
    table: &Table,
    level: usize,
    shards: impl Iterator<Item = &'a ShardId>,
    to: &Path,
) -> lsm_tree::Result<Option<lsm_tree::Checksum>> {
    let new = Writer::new(to.into(), table.id(), level as u8)?.use_data_block_size(BLOCK_BYTES);
    let mut new = new.use_partitioned_index().use_partitioned_filter();
    for item in shards.flat_map(|id| blocks::stream(table, keys(*id))) {
        new.write(item?)?;
    }
    Ok(new.finish()?.map(|(_, checksum)| checksum))
}

/// Removes the tables that `tree` has linked from the damaged files `aside`. They would otherwise keep
/// their space after a compaction.
pub(super) fn unlink_shared(tree: &Path, aside: &Path) -> io::Result<()> {
    for entry in fs::read_dir(aside.join(TABLES_FOLDER))? {
        let (entry, identity) = (entry?, |it: fs::Metadata| (it.dev(), it.ino()));
        let used = fs::symlink_metadata(tree.join(TABLES_FOLDER).join(entry.file_name()));
        if used.ok().filter(|it| it.nlink() > 1).map(identity) == Some(identity(entry.metadata()?))
        {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the shards that cannot be read. It searches only while the result `is_wanted`.
pub(super) fn unreadable(all: &Tables, is_wanted: impl Fn() -> bool) -> Vec<ShardId> {
    let fails =
        |id: &ShardId| all.range(&keys(*id)).take_while(|_| is_wanted()).any(|it| it.is_err());
    shards(all).take_while(|_| is_wanted()).filter(fails).collect()
}

/// Returns true for a lack of memory or descriptors, which says nothing about the files.
fn is_shortage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::OutOfMemory || super::error::lack_of_descriptors(error).is_some()
}

/// No key space has the last number.
fn keys(shard: ShardId) -> Range<Slice> {
    in_tree(shard, &[])..in_tree(shard, &[u8::MAX])
}

/// Returns the shards that have items, in order. It may omit those that cannot be read.
pub(super) fn shards(all: &Tables) -> impl Iterator<Item = ShardId> {
    let first_from = |id| {
        let start = in_tree(ShardId(id), &[]);
        Some(shard_of(&all.iter().filter_map(|table| first_key_from(table, &start)).min()?))
    };
    std::iter::successors(first_from(0), move |last| first_from(last.0.checked_add(1)?))
}

/// Skips to the end of a block that is damaged.
fn first_key_from(table: &Table, start: &Slice) -> Option<Slice> {
    let (first, last) = (tables::first_key(table), tables::last_key(table));
    if !(first..=last).contains(&start) {
        return (start < first).then(|| first.clone());
    }
    Some(match table.range(start.clone()..).next()? {
        Ok(item) => item.key.user_key,
        Err(_) => {
            let blocks = blocks::all(table).unwrap_or_default();
            blocks.iter().map(|it| it.end_key()).find(|end| *end >= start).unwrap_or(last).clone()
        }
    })
}
