//! Timers as reserved rows.
//!
//! Each has a row under its deadline and id. To cancel it by its id, its deadline is also in a *page* of
//! consecutive ids. Timers fire in no order of their ids, so changing the page each time would scatter writes.
//! Instead, a page stays until its last timer is gone. Once no more ids join it, that timer is noted in a
//! table of its own.

use super::rows::{Rows, Table, number_in};
use crate::limits::TIMERS_PER_PAGE;
use crate::machine::digests::Digest;
use crate::machine::wire::Wire;

/// The deadline and the id of a timer.
pub(super) type Place = [u64; 2];

/// Returns the timers that a page lists. Some may be gone.
fn page(rows: &Rows, number: u64) -> Vec<Place> {
    let row = rows.get(&Table::TimerPages.at([number]));
    let mut rest = row.as_deref().unwrap_or_default();
    let next = || {
        let id = number * TIMERS_PER_PAGE + u64::take(&mut rest)?;
        Some([u64::take(&mut rest)?, id])
    };
    std::iter::from_fn(next).collect()
}

fn list([at_ms, id]: Place, row: &mut Vec<u8>) {
    [id % TIMERS_PER_PAGE, at_ms].iter().for_each(|it| it.put(row));
}

fn write_page(rows: &mut Rows, number: u64, timers: &[Place]) {
    rows.write_with(Table::TimerPages.at([number]), |row| {
        timers.iter().for_each(|it| list(*it, row))
    });
}

fn exists(rows: &Rows, timer: Place) -> bool {
    rows.get(&Table::TimersByDeadline.at(timer)).is_some()
}

fn set_row(rows: &mut Rows, timer: Place, command: Option<&[u8]>) {
    let (key, totals) = (Table::TimersByDeadline.at(timer), rows.totals_mut());
    totals.timer_hashes ^= u64::from(Digest::of(&key[..]));
    totals.timers = if command.is_some() { totals.timers + 1 } else { totals.timers - 1 };
    rows.set(key, command);
}

/// Adds a timer whose id is higher than all earlier ones.
pub(super) fn add(rows: &mut Rows, timer: Place, command: &[u8]) {
    let (number, open) = (timer[1] / TIMERS_PER_PAGE, rows.totals.timer_page);
    set_row(rows, timer, Some(command));
    rows.no_timer_before = rows.no_timer_before.min(timer);
    let key = Table::TimerPages.at([number]);
    let earlier = (number == open).then(|| rows.get(&key)).flatten();
    if number != open {
        rows.totals_mut().timer_page = number;
        note_last(rows, open);
    }
    rows.write_with(key, |row| {
        row.extend_from_slice(earlier.as_deref().unwrap_or_default());
        list(timer, row);
    });
}

/// Adds the timer that [`remove_first`] has just removed again.
pub(super) fn put_back(rows: &mut Rows, timer: Place, command: &[u8]) {
    let number = timer[1] / TIMERS_PER_PAGE;
    set_row(rows, timer, Some(command));
    rows.no_timer_before = rows.no_timer_before.min(timer);
    if page(rows, number).is_empty() {
        write_page(rows, number, &[timer]);
        note_last(rows, number);
    }
}

/// Adds the timer that [`remove_first`] has just removed again, with another deadline.
pub(super) fn put_back_later(rows: &mut Rows, timer: Place, command: &[u8]) {
    let number = timer[1] / TIMERS_PER_PAGE;
    let is_closed = number != rows.totals.timer_page;
    set_row(rows, timer, Some(command));
    rows.no_timer_before = rows.no_timer_before.min(timer);
    let mut timers = page(rows, number);
    if is_closed && let Some(&last) = timers.iter().max() {
        rows.set(Table::LastTimersOfPages.at(last), None);
    }
    timers.retain(|&[_, id]| id != timer[1]);
    timers.push(timer);
    write_page(rows, number, &timers);
    if is_closed {
        note_last(rows, number);
    }
}

/// Notes the last timer of a page, and takes any later ones out of it. Removes a page that has none.
fn note_last(rows: &mut Rows, number: u64) {
    let mut timers = page(rows, number);
    let count = timers.len();
    timers.sort_unstable();
    while timers.pop_if(|last| !exists(rows, *last)).is_some() {}
    let Some(&last) = timers.last() else { return rows.set(Table::TimerPages.at([number]), None) };
    if timers.len() < count {
        write_page(rows, number, &timers);
    }
    rows.set(Table::LastTimersOfPages.at(last), Some(&[]));
    rows.no_last_timer_before = rows.no_last_timer_before.min(last);
}

/// Removes the timer with this id, and returns whether it existed.
pub(super) fn cancel(rows: &mut Rows, id: u64) -> bool {
    let (number, timers) = (id / TIMERS_PER_PAGE, page(rows, id / TIMERS_PER_PAGE));
    let Some(&timer) = timers.iter().find(|it| it[1] == id && exists(rows, **it)) else {
        return false;
    };
    set_row(rows, timer, None);
    if number != rows.totals.timer_page && timers.iter().max() == Some(&timer) {
        rows.set(Table::LastTimersOfPages.at(timer), None);
        note_last(rows, number);
    }
    true
}

/// Removes the earliest timer. A refused command does not undo this.
pub(super) fn remove_first(rows: &mut Rows, timer: Place) {
    set_row(rows, timer, None);
    rows.no_timer_before = timer;
    if timer >= rows.no_last_timer_before {
        let mut next = Vec::new();
        rows.scan(&Table::LastTimersOfPages.at(timer), |key, _| {
            next.push([number_in(key, 0), number_in(key, 1)]);
            next == [timer]
        });
        if next.first() == Some(&timer) {
            rows.set(Table::LastTimersOfPages.at(timer), None);
            rows.set(Table::TimerPages.at([timer[1] / TIMERS_PER_PAGE]), None);
        }
        rows.no_last_timer_before = next.pop().filter(|it| *it != timer).unwrap_or([u64::MAX; 2]);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn any_timer_can_be_cancelled_and_no_closed_page_outlives_its_timers() {
        let (rows, mut model) = (&mut Rows::default(), BTreeSet::<Place>::new());
        let mix = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        for id in 1..5000 {
            // The deadlines go back now and then, as after the correction of a clock.
            let timer = [id % 1700 + mix(id) % 300, id];
            add(rows, timer, b"ring");
            model.insert(timer);
            let wanted = id.saturating_sub(mix(id + 1) % 150);
            let found = model.iter().copied().find(|it| it[1] == wanted);
            assert_eq!(cancel(rows, wanted), found.is_some_and(|it| model.remove(&it)));
            if let Some(&first) = model.first() {
                remove_first(rows, first);
                put_back(rows, first, b"ring");
            }
            if id % 3 == 0
                && let Some(first @ [at_ms, first_id]) = model.pop_first()
            {
                let later = [at_ms + 1 + mix(id) % 500, first_id];
                remove_first(rows, first);
                put_back_later(rows, later, b"ring");
                model.insert(later);
            }
            let fired =
                if id % 997 == 0 || id == 4999 { model.len() } else { usize::from(id % 5 == 0) };
            (0..fired).filter_map(|_| model.pop_first()).for_each(|it| remove_first(rows, it));
            assert!(model.first().is_none_or(|first| *first >= rows.no_timer_before));
            if model.is_empty() {
                assert!(rows.first(&Table::LastTimersOfPages.key(&[])).is_none());
                let first_page =
                    rows.first(&Table::TimerPages.key(&[])).map(|it| number_in(&it.0, 0));
                assert_eq!((first_page, rows.totals.timers), (Some(id / TIMERS_PER_PAGE), 0));
            }
        }
    }
}
