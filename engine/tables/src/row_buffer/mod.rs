//! [`RowBuffer`]: the latest changes to the rows of a shard, until they are written to a file.
//!
//! A file needs its rows in order only once, and most tables are not scanned before that. Keeping them
//! in order meanwhile would cost a search for each write. So each table of a buffer is in one of two forms:
//!
//! | form | a write or a get | a scan | writing the file |
//! |---|---|---|---|
//! | hashed, at first | is one probe | picks its rows in one pass over all | sorts the rows |
//! | ordered, once scans have cost as much as ordering it | searches a tree | searches a tree | walks the tree |
//!
//! A row is never removed, because its deletion must reach the file too. A table takes twice its memory
//! while it changes its form, or until a clone with the old form is dropped.

mod hashed;
mod records;
mod sort;
mod sorted_rows;
#[cfg(test)]
mod tests;

use std::iter;
use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use self::hashed::HashedRows;
pub use self::sorted_rows::SortedRows;
use crate::row_log::RowLog;
use crate::row_map::{Row, RowMap, Value, compare};

/// Returns the start of a key that names its table. Unless that is the whole key, all keys with this
/// start must get the same result.
pub type TableOf = fn(&[u8]) -> &[u8];

/// Number of passes over a hashed table that take about as long as ordering it.
const PASSES_MAX: u8 = 8;

/// A pass that finds more than one in this many rows is not much cheaper than that either.
const PICKED_ONE_IN: usize = 4;

/// Keys must be shorter than 64 KiB. A clone shares the rows.
#[derive(Clone)]
pub struct RowBuffer {
    table_of: TableOf,
    /// In the order of their keys.
    tables: Vec<Table>,
}

#[derive(Clone)]
struct Table {
    prefix: SmallVec<u8, 24>,
    rows: Rows,
    /// Whether a get has found a row.
    is_read: bool,
    /// The number of scans while it was hashed.
    passes: u8,
}

#[derive(Clone)]
enum Rows {
    Hashed(Arc<HashedRows>),
    Ordered(Arc<RowMap>),
}

impl RowBuffer {
    /// Creates an empty buffer.
    pub fn new(table_of: TableOf) -> Self {
        Self { table_of, tables: Vec::new() }
    }

    /// Returns the memory that the rows use, with that for sorting them.
    pub fn memory_bytes(&self) -> usize {
        self.tables.iter().map(Table::memory_bytes).sum()
    }

    /// Returns the last value of `key`, if it has changed.
    #[inline]
    pub fn get(&mut self, key: &[u8]) -> Option<Value<'_>> {
        let at = self.find((self.table_of)(key)).ok()?;
        let Table { rows, is_read, .. } = &mut self.tables[at];
        let value = match rows {
            Rows::Hashed(rows) => rows.get(key)?,
            Rows::Ordered(rows) => rows.get(key)?,
        };
        *is_read = true;
        Some(value)
    }

    /// Applies `changes`, and passes each key that the buffer did not have to `note_new`.
    pub fn add(&mut self, changes: &RowLog, note_new: &mut dyn FnMut(&[u8])) {
        // The rows of one table can wait for memory together.
        for (prefix, rows) in by_table(changes, self.table_of) {
            let at = self.find(prefix).unwrap_or_else(|at| {
                self.tables.insert(at, Table::new(prefix));
                at
            });
            match &mut self.tables[at].rows {
                Rows::Hashed(table) => Arc::make_mut(table).insert_all(&rows, note_new),
                Rows::Ordered(table) => Arc::make_mut(table).insert_all(&rows, note_new),
            }
        }
    }

    /// Returns maps, in the order of their keys, that have at least the rows in `keys`. The next
    /// [`add`](Self::add) copies a map that is still in use.
    pub fn ordered(&mut self, keys: Range<&[u8]>) -> SmallVec<Arc<RowMap>, 1> {
        let (Ok(first) | Err(first)) = self.find((self.table_of)(keys.start));
        let tables = self.tables[first..].iter_mut().take_while(|table| *table.prefix < *keys.end);
        tables.map(|table| table.ordered(&keys)).collect()
    }

    /// Returns all rows in order. Each table is sorted when its turn comes, and let go afterwards.
    pub fn into_rows(self) -> SortedRows {
        SortedRows::new(self.tables.into_iter().map(|table| table.rows).collect())
    }

    /// Drops the tables in which no get has found a row.
    pub fn forget_unread(&mut self) {
        self.tables.retain(|table| table.is_read);
    }

    /// Puts the tables in the form that suits gets. One that has only been scanned is not worth that, and is dropped.
    pub fn into_cache(mut self) -> Self {
        self.tables.retain(|table| table.is_read || matches!(table.rows, Rows::Hashed(_)));
        for table in &mut self.tables {
            if let Rows::Ordered(rows) = &table.rows {
                table.rows = Rows::Hashed(Arc::new(rows.iter().collect()));
            }
        }
        self
    }

    /// Returns the place of the table with this `prefix`, or the one that it would have.
    #[inline]
    fn find(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.tables.binary_search_by(|table| compare(&table.prefix, prefix))
    }
}

impl Table {
    fn new(prefix: &[u8]) -> Self {
        Self {
            prefix: prefix.into(),
            rows: Rows::Hashed(Arc::default()),
            is_read: false,
            passes: 0,
        }
    }

    fn memory_bytes(&self) -> usize {
        let rows = match &self.rows {
            Rows::Hashed(rows) => size_of::<HashedRows>() + rows.memory_bytes(),
            Rows::Ordered(rows) => size_of::<RowMap>() + rows.memory_bytes(),
        };
        size_of::<Self>() + rows
    }

    /// Returns a map that has at least the rows in `keys`.
    fn ordered(&mut self, keys: &Range<&[u8]>) -> Arc<RowMap> {
        let hashed = match &self.rows {
            Rows::Hashed(rows) => rows,
            Rows::Ordered(rows) => return Arc::clone(rows),
        };
        if self.passes < PASSES_MAX {
            self.passes += 1;
            let picked_max = hashed.len() / PICKED_ONE_IN;
            let is_wanted =
                |(key, _): &Row| compare(keys.start, key).is_le() && compare(key, keys.end).is_lt();
            let picked = Vec::from_iter(hashed.iter().filter(is_wanted).take(picked_max + 1));
            if picked.len() <= picked_max {
                return Arc::new(picked.into_iter().collect());
            }
        }
        let mut pass = hashed.sort();
        let all = Arc::new(RowMap::from_iter(iter::from_fn(|| hashed.next(&mut pass))));
        self.rows = Rows::Ordered(Arc::clone(&all));
        all
    }
}

/// Returns the prefix of each table that has `changes`, with those in their order.
fn by_table(changes: &RowLog, table_of: TableOf) -> Vec<(&[u8], Vec<Row<'_>>)> {
    let mut tables: Vec<(&[u8], Vec<Row>)> = Vec::new();
    for (key, value) in changes.iter() {
        let prefix = table_of(key);
        match tables.binary_search_by(|(other, _)| compare(other, prefix)) {
            Ok(at) => tables[at].1.push((key, value)),
            Err(at) => tables.insert(at, (prefix, vec![(key, value)])),
        }
    }
    tables
}
