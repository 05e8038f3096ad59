//! [`Table`] and [`Tables`]: typed, ordered maps over a shard's rows.
//!
//! ```text
//! row key = length of the name u8 | name | description of the key's type | 0 | key
//! ```
//!
//! The description lets a program notice a table whose keys have another type, which would
//! otherwise seem empty.

use std::any::type_name;
use std::borrow::Borrow;
use std::cell::OnceCell;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use coracle_base::LogIndex;
use coracle_codec::format;
use coracle_codec::key::{Encode, Key};
use coracle_tables::row_map::Order;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::release::{OpenTable, OpenTables};
use super::rows::{Rows, move_past};
use super::scratch::Scratch;
use crate::limits::ROW_KEY_BYTES_MAX;

/// The name and the types of an ordered table. Each shard has its own rows, and starts with none.
///
/// ```
/// const BALANCES: coracle::Table<String, u64> = coracle::Table::new("balances");
/// ```
///
/// Tables are in memory for [`Kind::of`](crate::Kind::of), and on disk for `Kind::on_disk`. A key
/// and the table's name may have about 4 KiB together, and an encoded value 1 MiB.
///
/// It must be in [`Machine::TABLES`](crate::Machine::TABLES). A later release changes its name or its
/// types with [`Machine::change_tables`](crate::Machine::change_tables).
pub struct Table<K, V> {
    pub(super) name: &'static str,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: Key, V> Table<K, V> {
    /// Defines a table.
    ///
    /// # Panics
    /// Unless the name has 1 to 255 bytes. For a constant, that is a compile error.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        assert!(matches!(name.len(), 1..=255), "the name of a table has 1 to 255 bytes");
        Self { name, types: PhantomData }
    }

    /// Appends the bytes that all row keys of this table start with, unless a change has moved it.
    #[inline]
    pub(super) fn put_prefix(self, out: &mut Vec<u8>) {
        out.push(self.name.len() as u8);
        out.extend_from_slice(self.name.as_bytes());
        K::describe(out);
        out.push(0);
    }

    /// Decodes a key without its prefix.
    #[inline]
    pub(super) fn decode_key(self, mut key: &[u8]) -> Result<K, String> {
        K::decode(&mut key).ok_or_else(|| format!("the table {:?} has an invalid key", self.name))
    }

    #[inline]
    pub(super) fn decode(self, value: &[u8]) -> Result<V, String>
    where
        V: Serialize + DeserializeOwned,
    {
        format::decode_request(value).map_err(|reason| {
            let (name, value_type) = (self.name, type_name::<V>());
            format!("a value in the table {name:?} is not a valid `{value_type}`: {reason}")
        })
    }
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.name).finish()
    }
}

pub(super) enum Access<'a> {
    /// A query, and the reason why it must fail.
    Query(&'a dyn Rows, &'a OnceCell<String>),
    Command(&'a mut dyn Rows, LogIndex),
}

/// Reads the tables of a shard. A [`Context`](super::Context) can also change them.
///
/// Reads return no errors. If the disk fails or a value cannot be decoded, the row seems absent, but
/// the result of the command or query is discarded, and the cause is reported.
pub struct Tables<'a> {
    pub(super) access: Access<'a>,
    pub(super) open: &'a OpenTables,
}

impl<'a> Tables<'a> {
    /// Returns the value of `key`.
    pub fn get<K, Q, V>(&self, table: Table<K, V>, key: &Q) -> Option<V>
    where
        K: Key + Borrow<Q>,
        Q: Encode + ?Sized,
        V: Serialize + DeserializeOwned,
    {
        let mut scratch = Scratch::take();
        let [row, value] = scratch.buffers();
        let open = self.put_key(table, key, row)?;
        self.read(table, open, row, value)
    }

    /// Decodes the row that has the key `row`, by way of the empty `buffer`.
    #[inline]
    pub(super) fn read<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        open: &OpenTable,
        row: &[u8],
        buffer: &mut Vec<u8>,
    ) -> Option<V> {
        let is_found = row.len() <= ROW_KEY_BYTES_MAX && self.rows().get(row, buffer);
        if !is_found {
            return None;
        } else if !open.is_plain() {
            self.or_fail(self.open.make_current(open, buffer))?;
        }
        self.or_fail(table.decode(buffer))
    }

    /// Returns the rows whose keys are in `range`, in ascending order. They are read on demand, so
    /// `range(TABLE, ..).next()` is cheap. Bound their number, because the shard waits meanwhile.
    pub fn range<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<K>,
    ) -> impl Iterator<Item = (K, V)> {
        self.scan(table, self.bounds(table, range), Order::Ascending)
    }

    /// Like [`range`](Self::range), in descending order.
    pub fn range_rev<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<K>,
    ) -> impl Iterator<Item = (K, V)> {
        self.scan(table, self.bounds(table, range), Order::Descending)
    }

    fn bounds<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<K>,
    ) -> Option<(&'a OpenTable, Scratch)> {
        let mut bounds = Scratch::take();
        let [start, end] = bounds.buffers();
        let open = self.put_prefix(table, start)?;
        end.extend_from_slice(start);
        let put_after = |key: &K, out: &mut Vec<u8>| {
            key.encode(out);
            out.push(0);
        };
        match range.start_bound() {
            Bound::Included(key) => key.encode(start),
            Bound::Excluded(key) => put_after(key, start),
            Bound::Unbounded => {}
        }
        match range.end_bound() {
            Bound::Included(key) => put_after(key, end),
            Bound::Excluded(key) => key.encode(end),
            Bound::Unbounded => move_past(end),
        }
        Some((open, bounds))
    }

    /// Like [`range`](Self::range), for the rows whose keys are pairs that start with `first`.
    pub fn prefixed<A, B, Q, V>(
        &self,
        table: Table<(A, B), V>,
        first: &Q,
    ) -> impl Iterator<Item = ((A, B), V)> + use<'_, 'a, A, B, Q, V>
    where
        A: Key + Borrow<Q>,
        B: Key,
        Q: Encode + ?Sized,
        V: Serialize + DeserializeOwned,
    {
        let mut bounds = Scratch::take();
        let [start, end] = bounds.buffers();
        let open = self.put_key(table, first, start).inspect(|_| {
            end.extend_from_slice(start);
            move_past(end);
        });
        self.scan(table, open.zip(Some(bounds)), Order::Ascending)
    }

    fn scan<'s, K: Key, V: Serialize + DeserializeOwned>(
        &'s self,
        table: Table<K, V>,
        bounds: Option<(&'a OpenTable, Scratch)>,
        order: Order,
    ) -> impl Iterator<Item = (K, V)> + use<'s, 'a, K, V> {
        let mut rest = bounds.map(|(open, mut bounds)| {
            let [start, end] = bounds.buffers();
            (open, self.rows().scan(start, end, order), Vec::new())
        });
        std::iter::from_fn(move || {
            let (open, rows, converted) = rest.as_mut()?;
            let (key, mut value) = rows.next()?;
            if !open.is_plain() {
                value.clone_into(converted);
                self.or_fail(self.open.make_current(open, converted))?;
                value = converted;
            }
            let key = table.decode_key(key.get(open.prefix.len()..).unwrap_or_default());
            Some((self.or_fail(key)?, self.or_fail(table.decode(value))?))
        })
    }

    #[inline]
    pub(super) fn rows(&self) -> &dyn Rows {
        match &self.access {
            Access::Query(rows, _) => *rows,
            Access::Command(rows, _) => &**rows,
        }
    }

    /// Writes the key of a row into the empty `out`.
    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn put_key<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        key: &(impl Encode + ?Sized),
        out: &mut Vec<u8>,
    ) -> Option<&'a OpenTable> {
        self.put_prefix(table, out).inspect(|_| key.encode(out))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn put_prefix<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        out: &mut Vec<u8>,
    ) -> Option<&'a OpenTable> {
        let open = self.open.find(table).or_else(|| self.first_use(table))?;
        out.extend_from_slice(&open.prefix);
        Some(open)
    }

    #[cold]
    #[inline(never)]
    fn first_use<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
    ) -> Option<&'a OpenTable> {
        self.or_fail(self.open.open(table))
    }

    /// After an error, the result of the command or query is discarded.
    #[inline]
    pub(super) fn or_fail<T>(&self, result: Result<T, String>) -> Option<T> {
        result.map_err(|reason| self.fail(reason)).ok()
    }

    #[cold]
    pub(super) fn fail(&self, reason: String) {
        match self.access {
            Access::Query(_, failure) => drop(failure.set(reason)),
            Access::Command(_, index) => self.open.fail(index, reason),
        }
    }
}

coracle_base::opaque_debug!(Tables<'_>);
