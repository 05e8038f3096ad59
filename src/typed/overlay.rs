//! [`Overlay`]: rows whose changes never reach the shard.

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
        Box::new(OverlayScan {
            changed: &self.changed,
            cursor: self.changed.cursor(start, Some(end)),
            below: self.below.scan(start, end, order),
            order,
            old: None,
            has_passed_old: true,
        })
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.changed.insert(key, value);
    }

    fn end_command(&mut self, _: bool) {}
}

struct OverlayScan<'a> {
    changed: &'a RowMap,
    cursor: Cursor,
    below: Box<dyn Scan + 'a>,
    order: Order,
    /// The last result of `below`.
    old: Option<(Vec<u8>, Vec<u8>)>,
    has_passed_old: bool,
}

impl Scan for OverlayScan<'_> {
    fn next(&mut self) -> Option<(&[u8], &[u8])> {
        loop {
            if self.has_passed_old {
                self.old = self.below.next().map(|(key, value)| (key.to_vec(), value.to_vec()));
            }
            let (mut after, old_key) = (self.cursor, self.old.as_ref().map(|(key, _)| &key[..]));
            let is_next = |key: &[u8]| {
                old_key.is_none_or(|old| match self.order {
                    Order::Ascending => key <= old,
                    Order::Descending => key >= old,
                })
            };
            let new = self.changed.step(&mut after, self.order).filter(|(key, _)| is_next(key));
            let Some((key, value)) = new else { break };
            (self.cursor, self.has_passed_old) = (after, old_key == Some(key));
            if let Some(value) = value {
                return Some((key, value));
            }
        }
        self.has_passed_old = self.old.is_some();
        self.old.as_ref().map(|(key, value)| (&key[..], &value[..]))
    }
}
