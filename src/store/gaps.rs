//! [`Gaps`]: ranges of a shard in which scans have found only deleted keys.
//!
//! A deleted key leaves a tombstone until a compaction drops it. Without this cache, each look at the
//! head of a queue would step over the tombstones of all finished jobs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::iter;
use std::ops::Bound::{Included, Unbounded};
use std::ops::Range;

use coracle_tables::row_map::Order;
use lsm_tree::{KvPair, Slice};

use super::buffer::{Item, cost};
use super::limits::{GAP_KEYS_MIN, GAP_SPLITS_MAX, GAPS_BYTES};

/// Disjoint ranges without a live key. Forgetting one is always safe.
#[derive(Default)]
pub(super) struct Gaps {
    by_start: BTreeMap<Slice, Gap>,
    bytes: usize,
    /// The number of calls of `add` so far.
    uses: u64,
}

struct Gap {
    end: Slice,
    last_use: u64,
    /// The number of splits since then.
    splits: u8,
}

impl Gaps {
    /// Returns the gap that contains `key`.
    pub fn around(&self, key: &[u8]) -> Option<Range<Slice>> {
        let (start, gap) =
            self.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        (*key < *gap.end).then(|| start.clone()..gap.end.clone())
    }

    /// Records that `range` has no live key, and merges it with the gaps that it touches.
    pub fn add(&mut self, mut range: Range<Slice>) {
        while let Some((start, gap)) = self.by_start.range::<Slice, _>(..=&range.end).next_back()
            && gap.end >= range.start
        {
            let (start, end) = (start.clone(), gap.end.clone());
            self.remove(&start);
            range = range.start.min(start)..range.end.max(end);
        }
        self.uses += 1;
        self.insert(range.start, Gap { end: range.end, last_use: self.uses, splits: 0 });
    }

    /// Records that `key` has a value now.
    #[inline]
    pub fn fill(&mut self, key: &[u8]) {
        if !self.by_start.is_empty()
            && let Some(Range { start, .. }) = self.around(key)
            && let Some(gap) = self.remove(&start)
        {
            let splits = gap.splits.saturating_add(1);
            self.insert(start, Gap { end: key.into(), splits, ..gap });
            if splits <= GAP_SPLITS_MAX {
                self.insert([key, &[0][..]].concat().into(), Gap { splits, ..gap });
            }
        }
    }

    fn insert(&mut self, start: Slice, gap: Gap) {
        if start < gap.end {
            self.bytes += cost(&start, Some(&gap.end));
            self.by_start.insert(start, gap);
        }
        while self.bytes > GAPS_BYTES
            && let Some((oldest, _)) = self.by_start.iter().min_by_key(|(_, gap)| gap.last_use)
        {
            self.remove(&oldest.clone());
        }
    }

    fn remove(&mut self, start: &Slice) -> Option<Gap> {
        let gap = self.by_start.remove(start)?;
        self.bytes -= cost(start, Some(&gap.end));
        Some(gap)
    }
}

/// Returns the live pairs among the items that `seek` finds. Skips known gaps, and records new ones.
pub(super) fn live_pairs<'a, E, I, F>(
    gaps: &'a RefCell<Gaps>,
    range: &Range<Slice>,
    order: Order,
    seek: F,
) -> impl Iterator<Item = Result<KvPair, E>> + use<'a, E, I, F>
where
    I: Iterator<Item = Result<Item, E>>,
    F: Fn(&Range<Slice>) -> I,
{
    let (mut items, range) = (Some(seek(range)), range.clone());
    iter::from_fn(move || {
        let (mut passed, mut deleted) = (None::<Range<Slice>>, 0);
        let pair = loop {
            let key = match items.as_mut().and_then(Iterator::next) {
                Some(Ok((key, None))) => key,
                Some(Ok((key, Some(value)))) => break Some(Ok((key, value))),
                Some(Err(error)) => {
                    // Later items would lack the keys of the table that failed.
                    items = None;
                    return Some(Err(error));
                }
                None => break None,
            };
            let gap = gaps.borrow().around(&key);
            if let Some(gap) = &gap {
                let rest = match order {
                    Order::Ascending => gap.end.clone()..range.end.clone(),
                    Order::Descending => range.start.clone()..gap.start.clone(),
                };
                items = (!rest.is_empty()).then(|| seek(&rest));
            }
            deleted += if gap.is_some() { GAP_KEYS_MIN } else { 1 };
            let step = gap.unwrap_or_else(|| key.clone()..key);
            passed = Some(match (passed, order) {
                (None, _) => step,
                (Some(passed), Order::Ascending) => passed.start..step.end,
                (Some(passed), Order::Descending) => step.start..passed.end,
            });
        };
        if let Some(passed) = passed.filter(|_| deleted >= GAP_KEYS_MIN) {
            // A key from the tree may keep its whole block in memory.
            gaps.borrow_mut().add(Slice::new(&passed.start)..Slice::new(&passed.end));
        }
        pair
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u16) -> Slice {
        number.to_be_bytes().into()
    }

    #[test]
    fn gaps_cover_new_ranges_and_never_a_filled_key() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut gaps, mut is_empty) = (Gaps::default(), [false; 64]);
        for _ in 0..1000 {
            let (start, filled) = (random.u16(..56), random.u16(..64));
            let end = start + random.u16(..8);
            gaps.add(key(start)..key(end));
            is_empty[start.into()..end.into()].fill(true);
            assert!((start..end).all(|number| gaps.around(&key(number)).is_some()));
            gaps.fill(&key(filled));
            is_empty[usize::from(filled)] = false;
            assert!(
                (0..64)
                    .zip(is_empty)
                    .all(|(at, is_empty)| is_empty || gaps.around(&key(at)).is_none())
            );
        }
    }

    #[test]
    fn refilling_a_gap_splits_it_and_evicts_no_other() {
        let mut gaps = Gaps::default();
        gaps.add(key(0)..key(1));
        gaps.add(key(2)..key(2000));
        gaps.fill(&key(3));
        assert!([2, 4].iter().all(|number| gaps.around(&key(*number)).is_some()));
        (4..2000).for_each(|number| gaps.fill(&key(number)));
        assert!(gaps.around(&key(0)).is_some());
    }

    #[test]
    fn the_least_recently_used_gaps_make_room() {
        let mut gaps = Gaps::default();
        for number in 1..1000 {
            gaps.add(key(0)..key(1));
            gaps.add(key(2 * number)..key(2 * number + 1));
        }
        let known = [0, 2, 1998].map(|number| gaps.around(&key(number)).is_some());
        assert_eq!(known, [true, false, true]);
    }
}
