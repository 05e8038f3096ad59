//! The commands of a link's messages, by their numbers, which start at 1.
//!
//! A row for each would be the main cost of a message, so [`MESSAGES_PER_ROW`] consecutive ones share
//! a row. A command above [`SHARED_MESSAGE_BYTES_MAX`] is *large*, and has a row of its own.
//!
//! ```text
//! shared row   (link, (number - 1) / MESSAGES_PER_ROW)   for each: machine, length, command unless large
//! large row    (link, number)                            command
//! ```
//!
//! A shared row is removed with its last message, or when the link becomes empty. A range of
//! `counts` stands for the messages after `counts.start`, up to the number `counts.end`.

use std::ops::Range;

use crate::limits::{MESSAGES_PER_ROW, SHARED_MESSAGE_BYTES_MAX};
use crate::machine::wire::Wire;
use crate::services::pages::Key;
use crate::services::rows::{Rows, Table};

/// A message in a shared row.
struct Slot<'a> {
    machine: u64,
    command: Command<'a>,
}

enum Command<'a> {
    Shared(&'a [u8]),
    /// The command has a row of its own.
    Large {
        len: usize,
    },
}

impl<'a> Slot<'a> {
    /// Takes the first message from `row`. Returns `None` if the row ends too early.
    fn take(row: &mut &'a [u8]) -> Option<Self> {
        let machine = u64::take(row)?;
        let len = u64::take(row)? as usize;
        let command = if len <= SHARED_MESSAGE_BYTES_MAX {
            Command::Shared(row.split_off(..len)?)
        } else {
            Command::Large { len }
        };
        Some(Self { machine, command })
    }
}

/// Returns the key of the row that has the message after this `count`.
fn row_after(link: u64, count: u64) -> Key {
    Table::Messages.at([link, count / MESSAGES_PER_ROW])
}

/// Adds the message after the first `count`.
pub(super) fn push(rows: &mut Rows, link: u64, count: u64, machine: u64, command: &[u8]) {
    let key = row_after(link, count);
    let place = (count % MESSAGES_PER_ROW) as usize;
    let earlier = if place > 0 { rows.get(&key) } else { None };
    let is_shared = command.len() <= SHARED_MESSAGE_BYTES_MAX;
    rows.write_with(key, |row| {
        match earlier {
            Some(earlier) => row.extend_from_slice(&earlier),
            // The row was removed with the link's last message. Each earlier place gets an empty
            // message, which is a zero for the machine and one for the length.
            None => row.resize(2 * place, 0),
        }
        machine.put(row);
        (command.len() as u64).put(row);
        if is_shared {
            row.extend_from_slice(command);
        }
    });
    if !is_shared {
        rows.set(Table::LargeMessages.at([link, count + 1]), Some(command));
    }
}

/// Passes the number and the slot of each message in `counts` to `visit`, until that returns false.
/// Also stops at a row that is missing or too short.
fn visit_slots(
    rows: &Rows,
    link: u64,
    counts: Range<u64>,
    mut visit: impl FnMut(u64, Slot<'_>) -> bool,
) {
    let mut start = counts.start;
    while start < counts.end {
        let Some(row) = rows.get(&row_after(link, start)) else { return };
        let row_start = start - start % MESSAGES_PER_ROW;
        let row_end = row_start + MESSAGES_PER_ROW;
        let mut rest = &row[..];
        for count in row_start..counts.end.min(row_end) {
            let Some(slot) = Slot::take(&mut rest) else { return };
            // Slots differ in length, so those before the range have to be read as well.
            if count < start {
                continue;
            }
            if !visit(count + 1, slot) {
                return;
            }
        }
        start = row_end;
    }
}

/// Passes the machine and the command of each message in `counts` to `take`, until that returns
/// false.
pub(super) fn read(
    rows: &Rows,
    link: u64,
    counts: Range<u64>,
    mut take: impl FnMut(u64, &[u8]) -> bool,
) {
    visit_slots(rows, link, counts, |number, slot| match slot.command {
        Command::Shared(command) => take(slot.machine, command),
        Command::Large { .. } => {
            let row = rows.get(&Table::LargeMessages.at([link, number]));
            take(slot.machine, row.as_deref().unwrap_or_default())
        }
    });
}

/// Removes the first messages of a link whose newest one has the number `last`. Passes their
/// lengths to `note`.
pub(super) fn remove(
    rows: &mut Rows,
    link: u64,
    counts: Range<u64>,
    last: u64,
    mut note: impl FnMut(usize),
) {
    let mut keys = Vec::new();
    visit_slots(rows, link, counts, |number, slot| {
        match slot.command {
            Command::Shared(command) => note(command.len()),
            Command::Large { len } => {
                note(len);
                keys.push(Table::LargeMessages.at([link, number]));
            }
        }
        let is_last_in_row = number % MESSAGES_PER_ROW == 0 || number == last;
        if is_last_in_row {
            keys.push(row_after(link, number - 1));
        }
        true
    });
    for key in keys {
        rows.set(key, None);
    }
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
            read(rows, 7, settled..last, |machine, command| {
                found.push(command.to_vec());
                machine == 300
            });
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
