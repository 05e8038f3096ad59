//! The commands of a link's messages, by their numbers, which start at 1.
//!
//! A row for each would be the main cost of a message, so consecutive ones share a row. That has the machine
//! and the length of each, followed by the command unless it is large and has a row of its own.

use std::ops::Range;

use crate::limits::{MESSAGES_PER_ROW, SHARED_MESSAGE_BYTES_MAX};
use crate::machine::small_bytes::SmallBytes;
use crate::machine::wire::Wire;
use crate::services::pages::Key;
use crate::services::rows::{Rows, Table};

/// Returns the key of the row that has the message after this `count`.
fn row_after(link: u64, count: u64) -> Key {
    Table::Messages.at([link, count / MESSAGES_PER_ROW])
}

/// Adds the message after the first `count`.
pub(super) fn push(rows: &mut Rows, link: u64, count: u64, machine: u64, command: &[u8]) {
    let (key, place) = (row_after(link, count), (count % MESSAGES_PER_ROW) as usize);
    let earlier = (place > 0).then(|| rows.get(&key)).flatten();
    let is_shared = command.len() <= SHARED_MESSAGE_BYTES_MAX;
    rows.write_with(key, |row| {
        match earlier {
            Some(earlier) => row.extend_from_slice(&earlier),
            // The row was removed with the link's last message.
            None => row.resize(2 * place, 0),
        }
        [machine, command.len() as u64].iter().for_each(|it| it.put(row));
        row.extend_from_slice(if is_shared { command } else { &[] });
    });
    if !is_shared {
        rows.set(Table::LargeMessages.at([link, count + 1]), Some(command));
    }
}

/// Passes the messages after `counts.start`, up to the number `counts.end`, to `visit` until that returns false.
/// It gets the number, the machine, the length, and the command unless that is large.
fn visit(
    rows: &Rows,
    link: u64,
    Range { mut start, end }: Range<u64>,
    mut visit: impl FnMut(u64, u64, usize, Option<&[u8]>) -> bool,
) -> Option<()> {
    while start < end {
        let (row, first) = (rows.get(&row_after(link, start))?, start - start % MESSAGES_PER_ROW);
        let mut rest = &row[..];
        for count in first..end.min(first + MESSAGES_PER_ROW) {
            let (machine, len) = (u64::take(&mut rest)?, u64::take(&mut rest)? as usize);
            let command =
                if len <= SHARED_MESSAGE_BYTES_MAX { Some(rest.split_off(..len)?) } else { None };
            (count < start || visit(count + 1, machine, len, command)).then_some(())?;
        }
        start = first + MESSAGES_PER_ROW;
    }
    Some(())
}

/// Passes the machines and commands after `counts.start` to `take`, up to the number `counts.end` or until it returns false.
pub(super) fn read(
    rows: &Rows,
    link: u64,
    counts: Range<u64>,
    mut take: impl FnMut(u64, &[u8]) -> bool,
) {
    visit(rows, link, counts, |number, machine, _, command| match command {
        Some(command) => take(machine, command),
        None => take(
            machine,
            &rows.get(&Table::LargeMessages.at([link, number])).unwrap_or(SmallBytes::EMPTY),
        ),
    });
}

/// Removes the first messages of a link whose newest one has the number `last`. Passes their lengths to `note`.
pub(super) fn remove(
    rows: &mut Rows,
    link: u64,
    counts: Range<u64>,
    last: u64,
    mut note: impl FnMut(usize),
) {
    let mut keys = Vec::new();
    visit(rows, link, counts, |number, _, len, command| {
        note(len);
        keys.extend(command.is_none().then(|| Table::LargeMessages.at([link, number])));
        keys.extend(
            (number % MESSAGES_PER_ROW == 0 || number == last).then(|| row_after(link, number - 1)),
        );
        true
    });
    keys.into_iter().for_each(|key| rows.set(key, None));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_works_like_a_queue_and_leaves_no_rows() {
        let (rows, mut model, mut settled) = (&mut Rows::default(), Vec::new(), 0);
        for step in 0..400_u64 {
            for nth in 0..step % 23 {
                model.push(vec![nth as u8; ((step + nth) % 5 * 64) as usize]);
                push(rows, 7, model.len() as u64 - 1, 300, &model[model.len() - 1]);
            }
            let (last, mut found, mut lengths) = (model.len() as u64, Vec::new(), Vec::new());
            read(rows, 7, settled..last, |machine, it| (found.push(it.to_vec()), machine == 300).1);
            assert_eq!(found, model[settled as usize..]);
            let until = if step % 3 == 0 { last } else { last.min(settled + step % 19) };
            remove(rows, 7, settled..until, last, |len| lengths.push(len));
            assert!(found.iter().map(Vec::len).take((until - settled) as usize).eq(lengths));
            settled = until;
            let is_empty = |table: Table| rows.first(&table.key(&[])).is_none();
            assert!(until < last || is_empty(Table::Messages) && is_empty(Table::LargeMessages));
        }
    }
}
