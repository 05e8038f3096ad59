//! Copies the intact shards out of a damaged tree. Their other replicas may be damaged too, and a
//! local copy is faster than a download.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;

use lsm_tree::{Slice, Table};

use super::blocks;
use super::bulk::{Bulk, Placed};
use super::database::Database;
use super::error::StorageError;
use super::keys::{in_tree, shard_of};
use super::options::Options;
use super::tables::{self, Tables};
use crate::ShardId;

/// Creates a durable tree in `to` with each shard that can be read completely, unless it is `marked`.
/// Fails if one of the `required` shards would be left out.
pub(super) fn copy(
    from: &Path,
    to: &Path,
    options: Options,
    marked: &[ShardId],
    required: &BTreeSet<ShardId>,
) -> Result<(), StorageError> {
    let lost = |id| StorageError::damaged(from, format_args!("shard {id} cannot be read"));
    if let Some(id) = marked.iter().find(|id| required.contains(id)) {
        return Err(lost(*id));
    }
    let old = Database::without_threads(from, options)?;
    let all = old.tables();
    let (mut intact, mut bytes) = (Vec::new(), 0);
    for id in &shards(&all).filter(|id| !marked.contains(id)).collect::<BTreeSet<_>>() | required {
        let sizes = all.range(&keys(id)).map(|it| it.map(|(key, value)| key.len() + value.len()));
        match sizes.sum::<lsm_tree::Result<usize>>() {
            Ok(size) => {
                intact.push(id);
                bytes += size as u64;
            }
            Err(lsm_tree::Error::Io(error)) if is_shortage(&error) => return Err(old.error(error)),
            Err(_) if required.contains(&id) => return Err(lost(id)),
            Err(_) => {}
        }
    }
    if bytes == 0 {
        return Ok(());
    }
    let needed = bytes.min(all.bytes()) + old.disk_use().reserve_bytes;
    if !old.make_room(needed).map_err(|it| old.error(it))? {
        return Err(StorageError::full(from));
    }
    let pairs = intact.into_iter().flat_map(|id| all.range(&keys(id)));
    let new = Database::without_threads(to, options)?;
    match Bulk::write(&new, pairs).and_then(|it| it.place(&new)).map_err(|it| new.error(it))? {
        Placed::Yes { .. } => Ok(()),
        Placed::No(_) => Err(StorageError::full(from)),
    }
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
