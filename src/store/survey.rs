//! Estimates the *garbage* in a table: values that were deleted or overwritten, and tombstones that
//! hide nothing. Counting tombstones would not tell how large the values behind them are.

use std::cmp::Ordering;
use std::fs::File;
use std::ops::Range;

use lsm_tree::table::{BlockHandle, KeyedBlockHandle};
use lsm_tree::{InternalValue, SeqNo, Slice, Table};

use super::blocks;
use super::limits::{ROUGH_SAMPLE_BLOCKS, SAMPLE_BLOCKS, SAMPLE_ITEMS, STEPS_PER_GET};
use super::tables::{self, Tables};

/// Returns false if the tree reads the same without `item`. `other` is what a get would then find.
fn is_needed(item: &InternalValue, other: Option<SeqNo>) -> bool {
    // Even an older tombstone needs covering, because a newer `Bulk` may lie below it.
    other.map_or(!item.is_tombstone(), |other| other <= item.key.seqno)
}

/// Returns the items in a `range` of `tables` that are needed if only the `others` remain.
pub(super) fn needed_items(
    tables: &Tables,
    range: &Range<Slice>,
    others: &Tables,
) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> + use<> {
    let mut runs = Vec::from_iter(others.runs().map(|(_, run)| finder(run, range)));
    let mut if_needed = move |count, item: InternalValue| {
        let mut found = runs.iter_mut().filter_map(|it| it(count, &item.key.user_key).transpose());
        Ok(is_needed(&item, found.next().transpose()?).then_some(item))
    };
    (1..)
        .zip(tables.items(range))
        .filter_map(move |(count, item)| item.and_then(|item| if_needed(count, item)).transpose())
}

/// Returns a function that finds ascending keys of `range` in a `run`, given how many there have been. It
/// reads along, unless the run has far more keys or is damaged.
fn finder(
    run: &[Table],
    range: &Range<Slice>,
) -> impl FnMut(u64, &[u8]) -> lsm_tree::Result<Option<SeqNo>> + use<> {
    let run = Tables::of_run(run.to_vec());
    let (mut items, mut steps) = (Some(run.items(range).peekable()), 0);
    move |count, key| {
        while let Some(rest) = &mut items {
            match rest.peek().map(|it| it.as_ref().map(|it| (it.key.user_key[..].cmp(key), it))) {
                None | Some(Ok((Ordering::Greater, _))) => return Ok(None),
                Some(Ok((Ordering::Equal, item))) => return Ok(Some(item.key.seqno)),
                Some(Ok(_)) if steps < (count + STEPS_PER_GET) * STEPS_PER_GET => {
                    (_, steps) = (rest.next(), steps + 1);
                }
                Some(_) => items = None,
            }
        }
        Ok(run.find(key)?.map(|it| it.key.seqno))
    }
}

/// Returns the bytes of garbage in `table`, which is one of `all`. A rough estimate is cheaper, and
/// may overlook garbage in up to a third of the table.
pub(super) fn garbage_bytes(table: &Table, all: &Tables, is_rough: bool) -> lsm_tree::Result<u64> {
    let others = all.select(&tables::span(table), |other| other.id() != table.id());
    if others.iter().next().is_none() && table.tombstone_count() == 0 {
        return Ok(0);
    }
    let blocks = blocks::all(table)?;
    let share = |picks| garbage_share(table, &others, sample(table, &blocks, picks));
    if is_rough && share(ROUGH_SAMPLE_BLOCKS)? == 0.0 {
        return Ok(0);
    }
    Ok((share(SAMPLE_BLOCKS)? * tables::bytes(table) as f64) as u64)
}

fn garbage_share(
    table: &Table,
    others: &Tables,
    sample: Vec<(BlockHandle, f64)>,
) -> lsm_tree::Result<f64> {
    let (mut shares, mut random) = (0.0, fastrand::Rng::with_seed(table.id()));
    let file = File::open(&*table.path)?;
    for (block, weight) in sample {
        let items = blocks::items(table, &file, block)?;
        let size = |item: &InternalValue| item.key.user_key.len() + item.value.len();
        let bytes = items.iter().map(size).sum::<usize>().max(1);
        // Items are picked in proportion to their size too.
        let (mut passed, offset) = (0, random.usize(..bytes));
        let picks_within = |passed| (passed * SAMPLE_ITEMS + offset) / bytes;
        for item in &items {
            let picks = picks_within(passed + size(item)) - picks_within(passed);
            passed += size(item);
            if picks > 0
                && !is_needed(item, others.find(&item.key.user_key)?.map(|it| it.key.seqno))
            {
                shares += weight * picks as f64 / SAMPLE_ITEMS as f64;
            }
        }
    }
    Ok(shares.min(1.0))
}

/// Picks blocks in proportion to their size. Returns the place of each, and its share of the picks.
fn sample(table: &Table, blocks: &[KeyedBlockHandle], count: u64) -> Vec<(BlockHandle, f64)> {
    // Always the same picks, or repeated surveys would sooner or later overrate every table.
    let mut random = fastrand::Rng::with_seed(table.id());
    let stride = table.metadata.file_size.div_ceil(count).max(1);
    let offsets = (0..count).map(|nth| nth * stride + random.u64(..stride));
    let picks = Vec::from_iter(offsets.map(|at| blocks.partition_point(|it| *it.offset() <= at)));
    let picked = |same: &[usize]| {
        let block = blocks.get(same[0].checked_sub(1)?)?;
        Some((block.clone().into_inner(), same.len() as f64 / count as f64))
    };
    picks.chunk_by(PartialEq::eq).filter_map(picked).collect()
}
