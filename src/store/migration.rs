//! Moves shards to the trees of their cores, after an upgrade or a change in the number of cores.
//!
//! Keys move in batches. A batch is durable in its new tree before it is deleted from the old one, so
//! a shard is always the union of its keys in all trees, and needs no room for a second copy. After a
//! crash, the next start moves the rest, even if the number of cores has changed again.
//!
//! The file `store.moving` exists while shards may be split, and holds the number of trees.
//!
//! | found at a start | result |
//! |---|---|
//! | that file, and a damaged or missing tree | shards may be incomplete, so all trees are damaged |
//! | no such file, and a shard in two trees | one is an old copy, so all trees are damaged |
//! | no such file, and a damaged tree | only its shards are rebuilt |
//! | no such file, and damage in an only copy | the old number of trees stays |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use std::{mem, panic, thread};

use coracle_base::ShardId;
use coracle_io::directory::if_found;
use coracle_shard::machine::durable::MachineError;
use lsm_tree::Slice;

use super::buffer::{Writes, cost};
use super::database::Database;
use super::error::StorageError;
use super::keys::{in_tree, shard_of};
use super::limits::POLL_INTERVAL;
use super::shard::ShardKeys;
use super::trees::Trees;
use super::{files, rescue};
use crate::durable::{damage, sync_name, unless_missing};

/// Puts each shard into the tree of its core, and returns the number of trees. That is `count`,
/// unless an only copy is found to be damaged.
pub(super) fn run(node: &Trees, count: u16, memory_mib: Option<u64>) -> Result<u16, MachineError> {
    let found = files::count(&node.root)?;
    if !marker(node).try_exists()? && (found == 0 || found == 1 && count == 1) {
        return Ok(count);
    }
    match sort(node, count, memory_mib, Damage::Refuse) {
        Err(error) if error.is_damage() && node.can_rebuild(|_| true) => {
            // No start accepts this number, so a crash cannot leave some of the trees in use.
            write_marker(node, u16::MAX)?;
            (0..found.max(count)).try_for_each(|it| damage::set_aside(&node.path(it), &error))?;
            remove_marker(node)?;
            Ok(count)
        }
        Err(error) if error.is_damage() && !marker(node).try_exists()? => {
            // An earlier attempt may have added empty trees.
            let is_used = |number: &u16| !files::is_empty(&node.path(*number)).unwrap_or(false);
            let least = (0..found).rfind(is_used).unwrap_or(0) + 1;
            let mut counts = (least..=found).rev();
            let Some(old) = counts.find(|old| sort(node, *old, memory_mib, Damage::Keep).is_ok())
            else {
                return Err(error);
            };
            if old != count {
                coracle_wal::log_error!(
                    trees = old,
                    "the cores share the store's trees until the damaged shard is deleted and the \
                     node is restarted: {error}"
                );
            }
            Ok(old)
        }
        sorted => sorted.map(|()| count),
    }
}

/// The handling of a bad block that no repair can remove.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Damage {
    Refuse,
    /// Open its tree, but move no shard, because a move could not be finished.
    Keep,
}

fn sort(
    node: &Trees,
    count: u16,
    memory_mib: Option<u64>,
    damage: Damage,
) -> Result<(), MachineError> {
    let found = files::count(&node.root)?;
    let (was_moving, all) = (was_moving(node)?, found.max(count));
    let open = |number| {
        let shares = if number < count { count } else { all };
        let is_affected = |shard| {
            let (old, new) = (node.home(shard, found), node.home(shard, count));
            // An empty tree may have been created while its shards were in any other.
            let is_elsewhere =
                old != number && files::is_empty(&node.path(old)).is_ok_and(|is| !is);
            found > count || !is_elsewhere || new == number
        };
        let is_stray = |shard| node.home(shard, count) != number;
        let opened = node.open_or_replace(number, !was_moving, is_affected, || {
            let tree = Arc::new(node.start(number, shares, memory_mib)?);
            let strays = strays(&tree, is_stray)?;
            // Once the move has begun, damage would cost all trees, and not only one shard.
            for id in strays.iter().filter(|_| !was_moving) {
                let shard = ShardKeys::new(Arc::clone(&tree), *id);
                shard.range(&keys_from(&[])).try_for_each(|pair| pair.map(drop))?;
            }
            Ok((tree, strays))
        });
        match opened {
            Err(error) if error.is_damage() && number < count && damage == Damage::Keep => {
                let tree = node.start(number, shares, memory_mib).ok().map(Arc::new);
                let is_sorted = |tree: &Arc<Database>| {
                    let is_empty =
                        |id| matches!(has_keys(&ShardKeys::new(Arc::clone(tree), id)), Ok(false));
                    rescue::shards(&tree.tables()).filter(|id| is_stray(*id)).all(is_empty)
                };
                Ok((tree.filter(is_sorted).ok_or(error)?, Vec::new()))
            }
            opened => opened,
        }
    };
    let (mut trees, strays) = thread::scope(|scope| {
        let start = |number| thread::Builder::new().spawn_scoped(scope, move || open(number));
        let threads = (0..all).map(start).collect::<io::Result<Vec<_>>>()?.into_iter();
        let opened = threads.map(|it| it.join().unwrap_or_else(|it| panic::resume_unwind(it)));
        opened.collect::<Result<(Vec<_>, Vec<_>), _>>()
    })?;
    let (mut moves, mut moved) = (Vec::new(), BTreeSet::new());
    for (tree, strays) in trees.iter().zip(strays) {
        for id in strays {
            let to = ShardKeys::new(Arc::clone(&trees[usize::from(node.home(id, count))]), id);
            if !was_moving && (!moved.insert(id) || has_keys(&to)?) {
                let cause =
                    format_args!("shard {} is also in another directory of the store", id.0);
                return Err(StorageError::damaged(&tree.path, cause).into());
            }
            moves.push((ShardKeys::new(Arc::clone(tree), id), to));
        }
    }
    if !moves.is_empty() {
        if damage == Damage::Keep {
            return Err(StorageError::damaged(&node.root, "its shards cannot be moved").into());
        }
        tracing::info!(
            shards = moves.len(),
            "moving the store's shards to the files of their cores"
        );
        write_marker(node, all)?;
        move_all(moves)?;
    }
    remove_marker(node)?;
    trees.truncate(count.into());
    (count..all).rev().try_for_each(|number| remove(&node.path(number)))?;
    (0..).zip(trees).for_each(|(number, tree)| node.keep(number, tree));
    Ok(())
}

/// Returns the shards that have keys in `tree` and do not belong there.
fn strays(
    tree: &Arc<Database>,
    is_stray: impl Fn(ShardId) -> bool,
) -> Result<Vec<ShardId>, StorageError> {
    let (mut strays, mut next) = (Vec::new(), Some(0));
    while let Some(first) = next
        && let Some(item) = tree.range(in_tree(ShardId(first), &[])..[u8::MAX; 5].into()).next()
    {
        let id = shard_of(&item?.0);
        if is_stray(id) && has_keys(&ShardKeys::new(Arc::clone(tree), id))? {
            strays.push(id);
        }
        next = id.0.checked_add(1);
    }
    Ok(strays)
}

/// Returns the keys of a shard from `start` on. No key space has the last number.
fn keys_from(start: &[u8]) -> Range<Slice> {
    start.into()..[u8::MAX].into()
}

fn has_keys(shard: &ShardKeys) -> Result<bool, StorageError> {
    Ok(shard.range(&keys_from(&[])).next().transpose()?.is_some())
}

fn move_all(moves: Vec<(ShardKeys, ShardKeys)>) -> Result<(), StorageError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for (from, to) in &moves {
        let (mut rest, batch_bytes) = (keys_from(&[]), to.database.generation_bytes());
        loop {
            let mut pairs = Writes::default();
            for pair in from.range(&rest) {
                let (key, value) = pair?;
                bytes += cost(&key, Some(&value)) as u64;
                pairs.push(&key, Some(&value));
                if bytes >= batch_bytes {
                    break;
                }
            }
            let Some((last, _)) = pairs.iter().next_back() else { break };
            rest = keys_from(&[last, &[0][..]].concat());
            batch.push((from, to, pairs));
            if bytes >= batch_bytes {
                move_batch(mem::take(&mut batch), mem::take(&mut bytes))?;
            }
        }
    }
    move_batch(batch, bytes)
}

fn move_batch(
    batch: Vec<(&ShardKeys, &ShardKeys, Writes)>,
    bytes: u64,
) -> Result<(), StorageError> {
    let Some(tree) = batch.first().map(|(from, ..)| &from.database) else { return Ok(()) };
    // The deletions need room too, and so does freeing the keys that have moved already.
    let began = Instant::now();
    while !tree.make_room(4 * bytes).map_err(|error| tree.error(error))? {
        if began.elapsed() > tree.options.wait_max {
            return Err(StorageError::full(&tree.path));
        }
        thread::sleep(POLL_INTERVAL);
    }
    let without_values =
        |pairs: &Writes| pairs.iter().map(|(key, _)| (Slice::new(key), None)).collect();
    let deletions = batch.iter().map(|(from, _, pairs)| (*from, without_values(pairs))).collect();
    store(batch.into_iter().map(|(_, to, pairs)| (to, pairs)).collect())?;
    store(deletions)
}

fn store(writes: Vec<(&ShardKeys, Writes)>) -> Result<(), StorageError> {
    let written = writes.into_iter().map(|(shard, writes)| Ok((shard, shard.write(writes)?)));
    let written = written.collect::<Result<Vec<_>, StorageError>>()?;
    written.into_iter().try_for_each(|(shard, generation)| shard.database.flush(generation))
}

fn marker(node: &Trees) -> PathBuf {
    node.root.join("store.moving")
}

/// Returns true if a migration was interrupted. Fails unless all its trees still exist.
fn was_moving(node: &Trees) -> Result<bool, MachineError> {
    let Some(content) = if_found(fs::read(marker(node)))? else { return Ok(false) };
    for number in 0..content.try_into().map_or(u16::MAX, u16::from_le_bytes) {
        if !files::exists(&node.path(number))? {
            let cause = "it was lost while shards were being moved between the cores";
            return Err(StorageError::damaged(&node.path(number), cause).into());
        }
    }
    Ok(true)
}

fn write_marker(node: &Trees, trees: u16) -> io::Result<()> {
    let draft = marker(node).with_added_extension("new");
    let mut file = File::create(&draft)?;
    file.write_all(&trees.to_le_bytes())?;
    file.sync_all()?;
    fs::rename(draft, marker(node))?;
    File::open(&node.root)?.sync_all()
}

fn remove_marker(node: &Trees) -> io::Result<()> {
    unless_missing(fs::remove_file(marker(node)))?;
    File::open(&node.root)?.sync_all()
}

/// Removes a tree without keys. It is renamed first, because a part of it would look damaged.
fn remove(path: &Path) -> io::Result<()> {
    let unused = path.with_file_name("store.unused");
    unless_missing(fs::remove_dir_all(&unused))?;
    fs::rename(path, &unused)?;
    sync_name(path)?;
    fs::remove_dir_all(unused)
}
