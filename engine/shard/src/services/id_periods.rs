//! Counts a shard's request ids by the *period* in which they expire, to decide when a sweep is worth it.
//!
//! A sweep reads all ids, so it waits until an eighth of them have expired. Each expired id then pays
//! for at most eight reads, and a new id costs no row of its own besides the one that it has.
//!
//! An id that no period counts is taken for expired. It may be from Coracle 0.4, or from before the clock
//! was set back. That is safe, because a sweep goes by the deadlines in the rows, and counts anew.

use std::collections::BTreeMap;

use super::pages::Key;
use super::rows::{Rows, Table, number_in};
use crate::limits::{ID_PERIOD_MS_MIN, ID_PERIODS_PER_LIFETIME, SWEEP_EXPIRED_ONE_IN};

/// Returns the end of the period for `deadline_ms`. Lengths are powers of two, so that ids with different
/// lifetimes share their periods, and a shard has a few hundred at most.
pub(super) fn end_of(now_ms: u64, deadline_ms: u64) -> u64 {
    let longest_ms = deadline_ms.saturating_sub(now_ms) / ID_PERIODS_PER_LIFETIME;
    let length_ms = 1 << longest_ms.max(ID_PERIOD_MS_MIN).ilog2();
    deadline_ms.checked_next_multiple_of(length_ms).unwrap_or(u64::MAX)
}

/// Adds `ids` to the period that ends at `end_ms`.
pub(super) fn add(rows: &mut Rows, end_ms: u64, ids: u64) {
    let key = Table::IdPeriods.at([end_ms]);
    let earlier: u64 = rows.read(&key).unwrap_or(0);
    rows.write(key, &earlier.saturating_add(ids));
}

/// Adds an id for each of these deadlines.
pub(super) fn add_all(rows: &mut Rows, now_ms: u64, deadlines_ms: &[u64]) {
    let mut counts = BTreeMap::new();
    for &deadline_ms in deadlines_ms {
        *counts.entry(end_of(now_ms, deadline_ms)).or_insert(0) += 1;
    }
    for (end_ms, ids) in counts {
        add(rows, end_ms, ids);
    }
}

/// Removes the periods that end by `last_ms`. Returns the end and the count of each other one, in order.
pub(super) fn remove_until(rows: &mut Rows, last_ms: u64) -> Vec<(u64, u64)> {
    let mut ended: Vec<Key> = Vec::new();
    let mut others = Vec::new();
    rows.scan(&Table::IdPeriods.key(&[]), |key, count| {
        let end_ms = number_in(key, 0);
        if end_ms <= last_ms {
            ended.push(key.into());
        } else {
            let ids = rows.decode(count).unwrap_or(0);
            others.push((end_ms, ids));
        }
        true
    });
    for key in ended {
        rows.set(key, None);
    }
    others
}

/// Returns the time from which enough ids have expired for a sweep. It is `now_ms` if they already have.
pub(super) fn next_sweep_ms(rows: &mut Rows, now_ms: u64) -> u64 {
    let periods = remove_until(rows, now_ms);
    let survivors_max = rows.totals.ids - rows.totals.ids.div_ceil(SWEEP_EXPIRED_ONE_IN);
    let mut survivors: u64 = periods.iter().map(|(_, count)| count).sum();
    let mut sweep_ms = now_ms;
    for (end_ms, count) in periods {
        if survivors <= survivors_max {
            break;
        }
        survivors -= count;
        sweep_ms = end_ms;
    }
    sweep_ms
}
