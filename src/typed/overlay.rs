//! [`Overlay`]: rows whose changes never reach the shard.

use std::cmp::Ordering;
use std::ops::Range;

use coracle_tables::row_map::{Cursor, Order, RowMap};

use super::rows::{Rows, Scan};

/// It cannot undo a command, so it must be dropped after one has failed.
pub(super) struct Overlay<'a> {
    below: &'a dyn Rows,
    changed: RowMap,
}

impl<'a> Overlay<'a> {
    pub fn new(below: &'a dyn Rows) -> Self {
        Self { below, changed: RowMap::default() }
    }
}

impl Rows for Overlay<'_> {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> bool {
        match self.changed.get(key) {
            Some(changed) => changed.inspect(|it| value.extend_from_slice(it)).is_some(),
            None => self.below.get(key, value),
        }
    }

    fn scan(&self, start: &[u8], end: &[u8], order: Order) -> Box<dyn Scan + '_> {
        merge(&self.changed, self.below.scan(start, end, order), start..end, order)
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.changed.insert(key, value);
    }

    fn end_command(&mut self, _: bool) {}
}

/// Returns the rows of `below`, a scan of `keys`, with the changes that `changed` has for them.
pub(super) fn merge<'a>(
    changed: &'a RowMap,
    below: Box<dyn Scan + 'a>,
    keys: Range<&[u8]>,
    order: Order,
) -> Box<dyn Scan + 'a> {
    let cursor = changed.cursor(keys.start, Some(keys.end));
    Box::new(OverlayScan {
        changed,
        cursor,
        below,
        order,
        old: Default::default(),
        next_old: NextOld::Unread,
    })
}

struct OverlayScan<'a> {
    changed: &'a RowMap,
    cursor: Cursor,
    below: Box<dyn Scan + 'a>,
    order: Order,
    /// The key and the value of the last row of `below`.
    old: (Vec<u8>, Vec<u8>),
    next_old: NextOld,
}

/// Where the next row of the scan below is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextOld {
    Unread,
    Copied,
    None,
}

impl<'a> OverlayScan<'a> {
    /// Returns the next change unless a row of `below` precedes it, with the cursor behind it, and whether it
    /// replaces that row.
    fn next_change(&mut self) -> Option<(Change<'a>, Cursor, bool)> {
        if self.next_old == NextOld::Unread {
            self.next_old = NextOld::None;
            if let Some((key, value)) = self.below.next() {
                key.clone_into(&mut self.old.0);
                value.clone_into(&mut self.old.1);
                self.next_old = NextOld::Copied;
            }
        }
        let mut after = self.cursor;
        let change @ (key, _) = self.changed.step(&mut after, self.order)?;
        match self.next_old {
            NextOld::Copied => match self.order.compare(key, &self.old.0) {
                Ordering::Less => Some((change, after, false)),
                Ordering::Equal => Some((change, after, true)),
                Ordering::Greater => None,
            },
            NextOld::Unread | NextOld::None => Some((change, after, false)),
        }
    }

    fn pass(&mut self, after: Cursor, replaces_old: bool) {
        self.cursor = after;
        if replaces_old {
            self.next_old = NextOld::Unread;
        }
    }
}

/// A key, and its value unless it is removed.
type Change<'a> = (&'a [u8], Option<&'a [u8]>);

impl Scan for OverlayScan<'_> {
    fn next(&mut self) -> Option<(&[u8], &[u8])> {
        while let Some(((key, value), after, replaces_old)) = self.next_change() {
            self.pass(after, replaces_old);
            if let Some(value) = value {
                return Some((key, value));
            }
        }
        if self.next_old == NextOld::None {
            return None;
        }
        self.next_old = NextOld::Unread;
        Some((&self.old.0, &self.old.1))
    }

    fn skip_removed(&mut self) -> usize {
        let mut count =
            if self.next_old == NextOld::Unread { self.below.skip_removed() } else { 0 };
        while let Some(((_, None), after, replaces_old)) = self.next_change() {
            self.pass(after, replaces_old);
            count += 1;
        }
        count
    }
}
