//! Frees the space of deleted and overwritten data.
//!
//! Leveled compaction only acts on levels that grow, so on its own it frees little after deletes.
//! The [`Collector`] [surveys](super::survey) the tables, and takes the first step that applies:
//!
//! | step | when | room that it needs |
//! |---|---|---|
//! | merge all tables | the live data is no larger than an ordinary compaction | the live data |
//! | [evacuate] the range of one table | that range has much garbage | the live data in it |
//! | [drain](levels::drain) the upper levels | their tables are too wide to evacuate | one compaction |

use std::collections::HashMap;
use std::iter;
use std::ops::Range;
use std::time::{Duration, Instant};

use lsm_tree::{AbstractTree, InternalValue, SeqNo, Slice, Table, TableId};

use super::buffer::cost;
use super::levels::{self, Step};
use super::limits::{
    COMPACTION_GENERATIONS, EVACUATED_TABLES_MAX, LEVEL_0_RUNS_WITHOUT_ROOM, LEVEL_0_TABLES,
    TABLE_BYTES_MAX,
};
use super::survey;
use super::tables::{self, Tables};
use super::tree::Tree;

/// Decides how much work the space is worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Writers need the disk's time, and their compactions free space anyway.
    Busy,
    Quiet,
    /// The disk is nearly full.
    Tight,
}

impl Urgency {
    pub fn of(tree: &Tree) -> lsm_tree::Result<Self> {
        Ok(match tree.free_bytes()? < tree.tight_bytes() {
            true => Self::Tight,
            false if tree.state().is_busy() => Self::Busy,
            false => Self::Quiet,
        })
    }

    /// Returns the share of garbage that may stay.
    fn tolerance(self) -> f64 {
        match self {
            Self::Busy => 1.0 / 3.0,
            Self::Quiet => 1.0 / 8.0,
            Self::Tight => 1.0 / 32.0,
        }
    }
}

/// The share of garbage at which a range is so cheap to evacuate that the rest of the tree is irrelevant.
const MOSTLY_GARBAGE: f64 = 0.75;

/// The size of some tables, and the garbage that is known to be in them.
#[derive(Clone, Copy, Default)]
struct Estimate {
    bytes: u64,
    garbage: u64,
}

impl Estimate {
    fn share(self) -> f64 {
        self.garbage as f64 / self.bytes.max(1) as f64
    }

    /// Returns the room for the live data, with a margin for the error of the samples.
    fn room(self) -> u64 {
        self.bytes - self.garbage + self.garbage / 8
    }
}

#[derive(Default)]
pub(super) struct Collector {
    /// Garbage never comes back to life, so old figures are only too low.
    garbage: HashMap<TableId, u64>,
    last: Option<Survey>,
    /// The version of the tables and the urgency for which there was nothing to do.
    settled: Option<(u64, Urgency)>,
}

struct Survey {
    version: u64,
    /// Whether writers were busy, so that a little garbage did not matter.
    is_rough: bool,
    ended: Instant,
    /// The time that it took, without its rests.
    took: Duration,
    /// The count of flushed writes at which much may have changed.
    stale_at: u64,
}

impl Collector {
    /// Returns true if the last survey is outdated, and surveys have taken little enough of the time.
    pub fn is_survey_due(&self, tree: &Tree, urgency: Urgency) -> bool {
        self.last.as_ref().is_none_or(|last| {
            let is_urgent =
                urgency == Urgency::Tight || tree.state().flushed_writes >= last.stale_at;
            let rest = last.took * if is_urgent { 10 } else { 100 };
            let is_too_rough = last.is_rough && urgency != Urgency::Busy;
            (is_too_rough || last.version != tree.tables().version) && last.ended.elapsed() >= rest
        })
    }

    /// Calls `rest` after each table with the time that it took.
    pub fn survey(&mut self, tree: &Tree, urgency: Urgency, mut rest: impl FnMut(Duration)) {
        let is_rough = urgency == Urgency::Busy;
        let mut took = Duration::ZERO;
        let (writes, all) = (tree.state().flushed_writes, tree.tables());
        let (version, items) = (all.version, all.iter().map(|it| it.metadata.item_count));
        let stale_at = writes + items.sum::<u64>() / 4;
        let places = Vec::from_iter(all.iter().map(|table| (table.id(), tables::span(table))));
        // Holding the tables for the whole survey would keep compacted ones on disk.
        drop(all);
        *self = Self::default();
        for (id, range) in places.into_iter().take_while(|_| tree.is_running()) {
            let (began, near) = (Instant::now(), tree.tables().select(&range, |_| true));
            if let Some(table) = near.iter().find(|table| table.id() == id) {
                // Damage is left to the reads, so that it does not stop shards that can do without the table.
                self.garbage.insert(id, survey::garbage_bytes(table, &near, is_rough).unwrap_or(0));
            }
            drop(near);
            took += began.elapsed();
            rest(began.elapsed());
        }
        self.last = Some(Survey { version, is_rough, ended: Instant::now(), took, stale_at });
    }

    /// Frees some of the known garbage. Returns false if none can be freed, or is worth it.
    pub fn collect(&mut self, tree: &Tree, urgency: Urgency) -> lsm_tree::Result<bool> {
        let situation = Some((tree.tables().version, urgency));
        let step =
            if self.settled == situation { Step::NotNeeded } else { self.step(tree, urgency)? };
        match (step, &mut self.last) {
            (Step::NotNeeded, _) => self.settled = situation,
            (Step::Taken, Some(last)) => last.stale_at = 0,
            _ => {}
        }
        Ok(step == Step::Taken)
    }

    fn step(&self, tree: &Tree, urgency: Urgency) -> lsm_tree::Result<Step> {
        let (all, table_bytes) = (self.estimate(&tree.tables()), tree.table_bytes());
        let least = table_bytes / if urgency == Urgency::Busy { 2 } else { 512 };
        // The next compaction of level 0 frees that much anyway.
        let can_wait = urgency == Urgency::Busy
            && tree.state().has_ample_room
            && all.garbage < table_bytes * u64::from(LEVEL_0_TABLES);
        let is_excessive = all.share() >= urgency.tolerance() && all.garbage >= least && !can_wait;
        let small = COMPACTION_GENERATIONS * table_bytes;
        if is_excessive && all.room() <= small && all.bytes <= 2 * small {
            let _compactions = tree.pause_compactions();
            let all = self.estimate(&tree.tables());
            if all.share() < urgency.tolerance() || !tree.is_running() {
                return Ok(Step::NotNeeded); // a compaction has done it meanwhile, or has failed
            }
            if let Some(_room) = tree.claim_room(all.room())? {
                tree.update_list(|lsm| lsm.major_compact(table_bytes, SeqNo::MAX))?;
                return Ok(Step::Taken);
            }
        }
        let share = if is_excessive { urgency.tolerance() } else { MOSTLY_GARBAGE };
        let best = || self.best_range(tree, |it| it.share() >= share && it.garbage >= least);
        if best().is_none() {
            let drains = is_excessive && urgency != Urgency::Busy;
            return if drains { levels::drain(tree) } else { Ok(Step::NotNeeded) };
        }
        let plan = tree.plan(&tree.state());
        let is_crowded = match tree.state().cannot_compact {
            true => plan.level_0_runs >= LEVEL_0_RUNS_WITHOUT_ROOM,
            false => plan.level_0_tables > plan.top_tables().into(),
        };
        if is_crowded {
            return Ok(Step::NoRoom);
        }
        let (_compactions, _flushes) = (tree.pause_compactions(), tree.pause_flushes());
        best()
            .filter(|_| tree.is_running())
            .map_or(Ok(Step::NotNeeded), |range| evacuate(tree, range))
    }

    fn estimate(&self, tables: &Tables) -> Estimate {
        let garbage = tables.iter().filter_map(|table| self.garbage.get(&table.id())).sum();
        Estimate { bytes: tables.bytes(), garbage }
    }

    /// Returns the range of a table with the largest share of garbage. Flushes wait for its evacuation,
    /// so it must be small.
    fn best_range(&self, tree: &Tree, pays: impl Fn(Estimate) -> bool) -> Option<Range<Slice>> {
        let all = tree.tables();
        let ranges = all.iter().filter_map(|table| {
            self.garbage.get(&table.id()).filter(|garbage| **garbage > 0)?;
            let (range, unit) = (tables::span(table), tree.table_bytes().max(tables::bytes(table)));
            let inside = self.estimate(&all.select(&range, |it| lies_in(it, &range)));
            let is_small = inside.bytes <= EVACUATED_TABLES_MAX * unit && inside.room() <= 2 * unit;
            (is_small && pays(inside)).then(|| (inside.share(), range))
        });
        ranges.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, range)| range)
    }
}

pub(super) fn lies_in(table: &Table, range: &Range<Slice>) -> bool {
    range.contains(tables::first_key(table)) && range.contains(tables::last_key(table))
}

/// Returns the tables that lie wholly in `range`, and the others that overlap it.
fn split(all: &Tables, range: &Range<Slice>) -> [Tables; 2] {
    [true, false].map(|is| all.select(range, |it| lies_in(it, range) == is))
}

/// Returns true if all that an [evacuation](evacuate) of `range` needs can be read.
pub(super) fn is_readable(tree: &Tree, range: &Range<Slice>) -> bool {
    let [inside, others] = split(&tree.tables(), range);
    survey::needed_items(&inside, range, &others).all(|item| item.is_ok())
}

/// Removes the tables that lie wholly in `range`, after writing their needed items again like a flush.
/// The tree reads the same after each step, so a crash does no harm. Flushes and compactions must be
/// paused.
///
/// `lsm-tree` can only drop all tables in a range. Each new table therefore also repeats one key
/// beyond it.
pub(super) fn evacuate(tree: &Tree, range: Range<Slice>) -> lsm_tree::Result<Step> {
    let all = tree.tables();
    let [inside, others] = split(&all, &range);
    let Some(key) = inside.iter().map(tables::last_key).max().and_then(|it| key_after(it)) else {
        return Ok(Step::NotNeeded);
    };
    let dropped = range.start.clone()..range.end.clone().min(key.clone());
    let beyond = all.find(&key)?.unwrap_or_else(|| InternalValue::new_tombstone(key, 0));
    let needed = survey::needed_items(&inside, &range, &others);
    let (mut needed, most) = (needed.peekable(), inside.bytes());
    // `lsm-tree` splits a flush at 64 MiB, and only the last part would get that key.
    const _: () = assert!(TABLE_BYTES_MAX <= 32 << 20);
    while needed.peek().is_some() {
        let mut room = tree.table_bytes();
        let Some(_room) = tree.claim_room(room.min(most))? else { return Ok(Step::NoRoom) };
        let part = iter::from_fn(|| {
            let count = |it: &InternalValue| cost(&it.key.user_key, Some(&it.value)) as u64;
            Some(needed.next_if(|_| room > 0)?.inspect(|it| room = room.saturating_sub(count(it))))
        });
        tree.add_run(part.chain([Ok(beyond.clone())]))?;
    }
    tree.drop_range(dropped)?;
    Ok(Step::Taken)
}

/// Returns a key that follows `key` closely, and is no longer.
fn key_after(key: &[u8]) -> Option<Slice> {
    let last = key.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&key[..last], &[key[last] + 1]].concat().into())
}
