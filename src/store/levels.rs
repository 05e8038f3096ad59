//! Drives the leveled compaction of `lsm-tree`: the sizes of the levels, and the room for each step.

use std::sync::Arc;

use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};
use lsm_tree::{AbstractTree, SeqNo};

use super::limits::{
    LEVEL_0_RUNS_WHILE_LOADING, LEVEL_0_TABLES, LEVEL_RATIO_MAX, SQUEEZED_TABLE_DIVISORS,
};
use super::tables::{self, LAST_LEVEL, Tables};
use super::tree::Tree;

/// A ratio that no level exceeds.
const UNLIMITED_RATIO: f32 = 1e9;

/// The result of an attempt to compact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Taken,
    NotNeeded,
    NoRoom,
}

/// Takes one step that brings the levels closer to their usual sizes.
pub(super) fn balance(tree: &Tree) -> lsm_tree::Result<Step> {
    tree.check_room()?;
    let plan = tree.plan(&tree.state());
    if (plan.empties_level_0_early() || plan.joins_level_0()) && merge_runs(tree)? == Step::Taken {
        return Ok(Step::Taken);
    }
    let compacting = tree.share_compactions();
    let plan = tree.plan(&tree.state());
    if plan.is_loading() && plan.level_0_tables >= LEVEL_0_TABLES.into() {
        tree.state().allow_runs(LEVEL_0_RUNS_WHILE_LOADING);
    }
    if plan.defers_steps() {
        return Ok(Step::NotNeeded);
    }
    let shape = Shape::usual(&tree.tables(), plan.table_bytes, plan.top_tables());
    let step = shape.step(tree)?;
    drop(compacting);
    if step != Step::NotNeeded || !tree.state().is_level_0_at_limit() {
        return Ok(step);
    }
    // The strategy only looks at the fullest level, and may find no step there while writers wait.
    let _compactions = tree.pause_compactions();
    if !tree.is_running() {
        return Ok(Step::NotNeeded);
    }
    let step = shape.step(tree)?;
    if step != Step::NotNeeded || !tree.state().is_level_0_at_limit() {
        return Ok(step);
    }
    empty_level_0(tree)
}

/// Merges the runs of level 0, unless a running compaction turns out to have done so.
fn merge_runs(tree: &Tree) -> lsm_tree::Result<Step> {
    let _compactions = tree.pause_compactions();
    if !tree.is_running() {
        return Ok(Step::NotNeeded);
    }
    let plan = tree.plan(&tree.state());
    if plan.empties_level_0_early() && empty_level_0(tree)? == Step::Taken {
        return Ok(Step::Taken);
    }
    // The result becomes the newest run.
    let _flushes = tree.pause_flushes();
    let plan = tree.plan(&tree.state());
    match plan.joins_level_0() {
        true => run(tree, PullDown(0, 0), plan.level_0_bytes),
        false => Ok(Step::NotNeeded),
    }
}

/// Merges level 0 into level 1. Compactions must be paused.
fn empty_level_0(tree: &Tree) -> lsm_tree::Result<Step> {
    let tables = tree.tables();
    let top = tables.top_level();
    let bytes = tables.level_bytes(0) + tables.level_bytes(top);
    drop(tables);
    run(tree, PullDown(0, top as u8), bytes)
}

/// Takes one step that moves data towards the last level.
pub(super) fn drain(tree: &Tree) -> lsm_tree::Result<Step> {
    let _compacting = tree.share_compactions();
    let shape = Shape::drained(&tree.tables(), tree.table_bytes());
    shape.step(tree)
}

/// Runs a compaction that needs room for `bytes`.
pub(super) fn run(
    tree: &Tree,
    strategy: impl CompactionStrategy + 'static,
    bytes: u64,
) -> lsm_tree::Result<Step> {
    let Some(_room) = tree.claim_room(bytes)? else { return Ok(Step::NoRoom) };
    let before = tree.tables().version;
    tree.update_list(|lsm| lsm.compact(Arc::new(strategy), SeqNo::MAX))?;
    Ok(if tree.tables().version == before { Step::NotNeeded } else { Step::Taken })
}

/// The sizes that the levels should have.
struct Shape {
    table_bytes: u64,
    /// The number of tables in each of the levels 0 and 1.
    top_tables: u8,
    /// The size of each further level relative to the one above it.
    ratios: [f32; LAST_LEVEL],
}

impl Shape {
    /// The levels grow by equal ratios up to the size of the tree. With a fixed ratio, the last two
    /// levels can be equally large, which doubles the disk use.
    fn usual(tables: &Tables, table_bytes: u64, top_tables: u8) -> Self {
        let all_tables = tables.bytes() as f64 / table_bytes as f64;
        let growth = |top_tables: u8| (all_tables / f64::from(top_tables)).max(2.0);
        // The number of levels does not depend on a load, and a tree that has shrunk still has its own.
        let steps = growth(LEVEL_0_TABLES).log(LEVEL_RATIO_MAX).ceil();
        let steps = steps.max((LAST_LEVEL - tables.top_level()) as f64);
        let ratios = [growth(top_tables).powf(steps.recip()) as f32; LAST_LEVEL];
        Self { table_bytes, top_tables, ratios }
    }

    /// Only the last level is large. The others keep up to three tables, because the strategy may be
    /// unable to move the first and the last one.
    fn drained(tables: &Tables, table_bytes: u64) -> Self {
        let mut ratios = [1.0; LAST_LEVEL];
        ratios[0] = 3.0;
        ratios[(LAST_LEVEL - 1).saturating_sub(tables.top_level())] = UNLIMITED_RATIO;
        Self { table_bytes, top_tables: 1, ratios }
    }

    /// Level 0 stays as it is, and level 1 moves down. The strategy ties the size of level 1 to the
    /// number of tables in level 0, so only smaller tables can make it small.
    fn squeezed(&self, level_0_tables: usize, divisor: u64) -> Self {
        let mut ratios = [1.0; LAST_LEVEL];
        ratios[0] = UNLIMITED_RATIO;
        // A flush may add a table meanwhile.
        let top_tables = u8::try_from(level_0_tables + 2).unwrap_or(u8::MAX);
        Self { table_bytes: self.table_bytes / divisor, top_tables, ratios }
    }

    /// If there is no room to merge the levels 0 and 1, this makes level 1 smaller instead.
    fn step(&self, tree: &Tree) -> lsm_tree::Result<Step> {
        let step = self.try_step(tree)?;
        let level_0_tables = tree.tables().level(0).count();
        let is_due = level_0_tables >= self.top_tables.into();
        if step == Step::NoRoom && is_due && !tree.is_room_claimed() {
            for divisor in SQUEEZED_TABLE_DIVISORS {
                if self.squeezed(level_0_tables, divisor).try_step(tree)? == Step::Taken {
                    return Ok(Step::Taken);
                }
            }
        }
        Ok(step)
    }

    fn try_step(&self, tree: &Tree) -> lsm_tree::Result<Step> {
        let strategy = Leveled::default()
            .with_l0_threshold(self.top_tables)
            .with_table_target_size(self.table_bytes)
            .with_level_ratio_policy(self.ratios.into());
        let bytes = self.step_bytes(&tree.tables());
        run(tree, strategy, bytes)
    }

    /// Estimates the input of the next step. The strategy takes all of level 0, or the cheapest part
    /// of another level that is too large.
    fn step_bytes(&self, tables: &Tables) -> u64 {
        let (top, mut bytes) = (tables.top_level(), 0);
        let mut target = self.table_bytes * u64::from(self.top_tables);
        if tables.level(0).count() >= self.top_tables.into() {
            // If the only level is too large, a new one is added above it.
            let most = if top == LAST_LEVEL { target } else { u64::MAX };
            bytes = tables.level_bytes(0) + tables.level_bytes(top).min(most);
        }
        for (level, ratio) in (top..LAST_LEVEL).zip(self.ratios) {
            if tables.level_bytes(level) > target {
                let below = |it| tables.select(&tables::span(it), |_| true).level_bytes(level + 1);
                let costs =
                    Vec::from_iter(tables.level(level).map(|it| tables::bytes(it) + below(it)));
                let inner = costs.get(1..costs.len() - 1).and_then(|inner| inner.iter().min());
                bytes = inner.or(costs.iter().max()).map_or(bytes, |cost| bytes.max(*cost));
            }
            target = (target as f32 * ratio) as u64;
        }
        bytes
    }
}
