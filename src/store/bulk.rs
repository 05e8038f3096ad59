//! [`Bulk`]: sorted pairs that are written once, into tables for the last level.
//!
//! `lsm-tree` adds tables only to level 0, and moves only whole levels. [`Bulk::place`] therefore
//! takes these steps. Other keys read the same after each, so a crash does no harm.
//!
//! 1. It [evacuates](evacuate) the tables of the last level that are in the way.
//! 2. It merges level 0 into an unused level.
//! 3. It adds the new tables to level 0, and moves them to the last level. After a crash in between,
//!    the next start [moves them](finish_placing).
//! 4. It moves the former level 0 back.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io, mem, thread};

use lsm_tree::compaction::{MoveDown, PullDown};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::table::Writer;
use lsm_tree::{
    AbstractTree, Checksum, DescriptorTable, InternalValue, KvPair, SeqNo, Slice, Table, ValueType,
};

use super::features::open_table;
use super::garbage::{evacuate, lies_in};
use super::gate::Gate;
use super::keys::join;
use super::levels::{self, Step};
use super::limits::{
    BLOCK_BYTES, EVACUATED_TABLES_MAX, LEVEL_0_RUNS_WITHOUT_ROOM, PARKED_TABLES_MAX, POLL_INTERVAL,
};
use super::tables::{self, LAST_LEVEL, Tables};
use super::tree::{Tree, Unlisted};
use crate::durable::sync_name;

/// The file that lists the tables which are on their way through level 0.
const PLACING: &str = "placing";

/// Durable tables that the tree does not list yet. Dropping them removes their files, and so does the
/// next start after a crash.
#[derive(Default)]
pub(super) struct Bulk {
    drafts: Vec<(Draft, Checksum, Unlisted)>,
    keys: Range<Slice>,
    bytes: u64,
}

/// A file that is removed when this is dropped, unless its path was taken.
struct Draft(PathBuf, Arc<Gate>);

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.1.keeps_files() {
            let _ = fs::remove_file(&self.0);
        }
    }
}

/// The result of [`Bulk::place`].
pub(super) enum Placed {
    /// The tree has the tables. Any tombstones that it had `before` may still hide their keys.
    Yes { keys: Range<Slice>, before: Tables, added: Tables },
    /// That would cost more than it saves, or there is no room.
    No(Bulk),
}

impl Bulk {
    /// Writes `pairs`, which must be in ascending order.
    pub fn write(
        tree: &Tree,
        pairs: impl Iterator<Item = lsm_tree::Result<KvPair>>,
    ) -> lsm_tree::Result<Self> {
        let (mut bulk, mut pairs, seqno) = (Self::default(), pairs.peekable(), tree.next_seqno());
        if let Some(Ok((first, _))) = pairs.peek() {
            bulk.keys.start = Slice::new(first);
        }
        let mut write_back = tree.write_back.clone();
        while pairs.peek().is_some() {
            wait_for_room(tree)?;
            tree.gate.pass()?;
            let id = tree.lsm.get_next_table_id();
            let path = tree.path.join(TABLES_FOLDER).join(id.to_string());
            let table =
                Writer::new(path.clone(), id, LAST_LEVEL as u8)?.use_data_block_size(BLOCK_BYTES);
            let (draft, mut table) = (
                Draft(path, Arc::clone(&tree.gate)),
                table.use_partitioned_index().use_partitioned_filter(),
            );
            let (mut bytes, mut last) = (0, Slice::default());
            while let Some((key, value)) =
                pairs.next_if(|_| bytes < tree.table_bytes()).transpose()?
            {
                tree.gate.pass()?;
                bytes += (key.len() + value.len()) as u64;
                write_back.note(key.len() + value.len());
                last = key.clone();
                table.write(InternalValue::from_components(key, value, seqno, ValueType::Value))?;
            }
            bulk.bytes += bytes;
            bulk.keys.end = join(&last, &[0]);
            // A shortage costs only this draft, which is removed and never synced again.
            let written = tree.gate.write(|| match table.finish() {
                Err(lsm_tree::Error::Io(error)) if is_shortage(&error) => Ok(Err(error)),
                finished => finished.map(Ok),
            })??;
            bulk.drafts
                .extend(written.map(|(_, checksum)| (draft, checksum, tree.count_unlisted(bytes))));
        }
        Ok(bulk)
    }

    /// Adds the tables to the last level. The tree must have no live key in their range, and no write
    /// to it in memory.
    pub fn place(mut self, tree: &Tree) -> lsm_tree::Result<Placed> {
        if !self.is_worth_placing(tree) {
            return Ok(Placed::No(self));
        }
        let _compactions = tree.pause_compactions();
        if tree.check().is_err() {
            return Ok(Placed::No(self));
        }
        if let Some((top, bytes)) = first_compaction(tree)
            && levels::run(tree, PullDown(0, top), bytes)? != Step::Taken
        {
            return Ok(Placed::No(self));
        }
        let _flushes = tree.pause_flushes();
        if tree.check().is_err() || !self.is_worth_placing(tree) {
            return Ok(Placed::No(self));
        }
        for obstacle in self.obstacles(&tree.tables()) {
            evacuate(tree, obstacle)?;
        }
        let all = tree.tables();
        let (spare, level_0) = (all.top_level() as u8 - 1, all.level_bytes(0));
        if !self.obstacles(&all).is_empty()
            || level_0 > 0 && levels::run(tree, PullDown(0, spare), level_0)? != Step::Taken
        {
            return Ok(Placed::No(self));
        }
        drop(all);
        let descriptors = &tree.lsm.tree_config().descriptor_table;
        let opened = self.drafts.iter().map(|draft| open(tree, draft, descriptors.clone()));
        let added = opened.collect::<lsm_tree::Result<Vec<_>>>()?;
        let before = tree.tables().select(&self.keys, |_| true);
        tree.gate.write(|| Ok(note_placing(tree, &added)?))?;
        // The list on disk may name the files even if the next step fails.
        self.drafts.iter_mut().for_each(|(draft, ..)| drop(mem::take(&mut draft.0)));
        tree.gate.update(|| tree.lsm.register_tables(&added, None, None, &[], SeqNo::MAX))?;
        for (from, to) in [(0, LAST_LEVEL as u8), (spare, 0)] {
            tree.gate.update(|| tree.lsm.compact(Arc::new(MoveDown(from, to)), SeqNo::MAX))?;
        }
        tree.note_tables();
        tree.gate.write(|| Ok(fs::remove_file(tree.path.join(PLACING))?))?;
        Ok(Placed::Yes { keys: self.keys, before, added: Tables::of_run(added) })
    }

    /// Passes each pair to `take`, and removes each table once it has been read.
    pub fn drain<E>(
        self,
        tree: &Tree,
        error: impl Fn(lsm_tree::Error) -> E,
        mut take: impl FnMut(KvPair) -> Result<(), E>,
    ) -> Result<(), E> {
        for draft in self.drafts {
            // The cache of descriptors would keep the removed file on disk.
            for item in open(tree, &draft, None).and_then(|it| it.scan()).map_err(&error)? {
                let InternalValue { key, value } = item.map_err(&error)?;
                take((key.user_key, value))?;
            }
        }
        Ok(())
    }

    /// Returns the ranges of the tables in the last level that overlap these.
    fn obstacles(&self, all: &Tables) -> Vec<Range<Slice>> {
        all.select(&self.keys, |_| true).level(LAST_LEVEL).map(tables::span).collect()
    }

    /// Returns true if making way takes a bounded time, and less than passing through all levels.
    fn is_worth_placing(&self, tree: &Tree) -> bool {
        let (all, unit) = (tree.tables(), tree.table_bytes());
        let inside = |range: &Range<Slice>| all.select(range, |it| lies_in(it, range)).bytes();
        let evacuated: u64 = self.obstacles(&all).iter().map(inside).sum();
        let merged = first_compaction(tree).map_or(all.level_bytes(0), |(_, bytes)| bytes);
        // Many small tables would slow down reads and compactions.
        (self.bytes >= unit / 4 || self.bytes > 0 && all.bytes() == 0)
            && 2 * evacuated + merged <= 3 * self.bytes
            && evacuated <= EVACUATED_TABLES_MAX * unit
            && all.level_0_runs() < LEVEL_0_RUNS_WITHOUT_ROOM / 2
            && all.top_level() > 1
            && tree.make_room(evacuated + merged).unwrap_or(false)
    }
}

fn is_shortage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || super::error::lack_of_descriptors(error).is_some()
}

fn ids<'a>(tables: impl IntoIterator<Item = &'a Table>) -> Vec<u8> {
    tables.into_iter().flat_map(|table| table.id().to_le_bytes()).collect()
}

pub(super) fn note_placing(tree: &Tree, tables: &[Table]) -> io::Result<()> {
    let path = tree.path.join(PLACING);
    fs::write(&path, ids(tables))?;
    fs::File::open(&path)?.sync_all()?;
    sync_name(&path)
}

pub(super) fn is_placing(tree: &Tree) -> bool {
    tree.path.join(PLACING).try_exists().unwrap_or(true)
}

/// Moves down the tables that a crash has left in level 0. They may lie above newer tombstones there,
/// and compacting them would need room for a second copy.
pub(super) fn finish_placing(tree: &Tree) -> lsm_tree::Result<()> {
    let path = tree.path.join(PLACING);
    if path.try_exists()? {
        if fs::read(&path)? == ids(tree.tables().level(0)) {
            tree.update_list(|lsm| {
                lsm.compact(Arc::new(MoveDown(0, LAST_LEVEL as u8)), SeqNo::MAX)
            })?;
        }
        // The ids of tables that were never added will be used again.
        fs::remove_file(&path)?;
        sync_name(&path)?;
    }
    Ok(())
}

/// Flushes would wait too long for a large level 0, so it is compacted as usual first. Returns the
/// level for the result, and the size of the input.
fn first_compaction(tree: &Tree) -> Option<(u8, u64)> {
    let all = tree.tables();
    let (level_0, top) = (all.level_bytes(0), all.top_level().min(LAST_LEVEL - 1));
    let is_large = level_0 > PARKED_TABLES_MAX * tree.table_bytes();
    is_large.then(|| (top as u8, level_0 + all.level_bytes(top)))
}

/// Fails unless a table fits beside a flush, now or once the running compactions have ended.
fn wait_for_room(tree: &Tree) -> io::Result<()> {
    let (began, bytes) = (Instant::now(), tree.table_bytes() + tree.generation_bytes());
    while tree.claim_room(bytes)?.is_none() {
        if !tree.is_room_claimed() || began.elapsed() > tree.options.wait_max {
            return tree.make_room(bytes)?.then_some(()).ok_or(io::ErrorKind::StorageFull.into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn open(
    tree: &Tree,
    (Draft(path, _), checksum, _): &(Draft, Checksum, Unlisted),
    descriptors: Option<Arc<DescriptorTable>>,
) -> lsm_tree::Result<Table> {
    open_table(&tree.lsm, path, *checksum, descriptors)
}
