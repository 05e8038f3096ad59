//! [`SortedRows`]: all rows of a buffer, in order.

use std::sync::Arc;
use std::vec;

use super::Rows;
use super::hashed::HashedRows;
use super::sort::Sorted;
use crate::row_map::{Cursor, Row, RowMap};

/// Lends one row at a time.
pub struct SortedRows {
    current: Option<Pass>,
    later: vec::IntoIter<Rows>,
}

/// A table, with the place of its next row.
enum Pass {
    Hashed(Arc<HashedRows>, Sorted),
    Ordered(Arc<RowMap>, Cursor),
}

impl SortedRows {
    pub(super) fn new(tables: Vec<Rows>) -> Self {
        Self { current: None, later: tables.into_iter() }
    }

    /// Returns the next row.
    #[inline]
    pub fn next_row(&mut self) -> Option<Row<'_>> {
        while self.current.as_ref().is_none_or(Pass::has_ended) {
            // The order of one table is freed before the next one is sorted.
            self.current = None;
            self.current = Some(Pass::over(self.later.next()?));
        }
        match self.current.as_mut()? {
            Pass::Hashed(rows, sorted) => rows.next(sorted),
            Pass::Ordered(rows, cursor) => rows.next(cursor),
        }
    }
}

impl Pass {
    fn over(table: Rows) -> Self {
        match table {
            Rows::Hashed(rows) => {
                let sorted = rows.sort();
                Self::Hashed(rows, sorted)
            }
            Rows::Ordered(rows) => {
                let cursor = rows.cursor(&[], None);
                Self::Ordered(rows, cursor)
            }
        }
    }

    #[inline]
    fn has_ended(&self) -> bool {
        match self {
            Self::Hashed(_, sorted) => sorted.has_ended(),
            Self::Ordered(rows, cursor) => rows.next(&mut { *cursor }).is_none(),
        }
    }
}
