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
use std::cell::{OnceCell, RefCell};
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::format;
use super::key::{Encode, Key};
use super::rows::{Order, Rows};
use super::scratch::Scratch;
use crate::limits::ROW_KEY_BYTES_MAX;
use crate::{LogIndex, versions};

/// The name and the types of an ordered table. Each shard has its own rows, and starts with none.
///
/// ```
/// const BALANCES: coracle::Table<String, u64> = coracle::Table::new("balances");
/// ```
///
/// Tables are in memory for [`Kind::of`](crate::Kind::of), and on disk for `Kind::on_disk`. A key
/// and the table's name may have about 4 KiB together, and an encoded value 1 MiB.
///
/// A later release must still be able to read the stored values, like the fields of its
/// [`Machine`](crate::Machine), and cannot change the type of the keys. Otherwise its replica is
/// [suspended](crate::versions) by the first command that needs them. Use a new table instead.
/// The name identifies the rows, so a renamed table is a new, empty one.
pub struct Table<K, V> {
    name: &'static str,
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

    /// Appends the bytes that all row keys of this table start with.
    #[inline]
    pub(super) fn put_prefix(self, out: &mut Vec<u8>) {
        out.push(self.name.len() as u8);
        out.extend_from_slice(self.name.as_bytes());
        K::describe(out);
        out.push(0);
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

/// The row prefixes of the tables whose types have been checked.
pub(super) type Checked = RefCell<Vec<Vec<u8>>>;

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
    pub(super) checked: &'a Checked,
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
        self.put_key(table, key, row);
        self.read(table, row, value)
    }

    /// Decodes the row that has the key `row`, by way of the empty `buffer`.
    #[inline]
    pub(super) fn read<K, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        row: &[u8],
        buffer: &mut Vec<u8>,
    ) -> Option<V> {
        let is_found = row.len() <= ROW_KEY_BYTES_MAX && self.rows().get(row, buffer);
        if is_found { self.decode(table, buffer) } else { None }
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
    ) -> Scratch {
        let mut bounds = Scratch::take();
        let [start, end] = bounds.buffers();
        self.put_prefix(table, start);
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
        bounds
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
        self.put_key(table, first, start);
        end.extend_from_slice(start);
        move_past(end);
        self.scan(table, bounds, Order::Ascending)
    }

    fn scan<'s, K: Key, V: Serialize + DeserializeOwned>(
        &'s self,
        table: Table<K, V>,
        mut bounds: Scratch,
        order: Order,
    ) -> impl Iterator<Item = (K, V)> + use<'s, 'a, K, V> {
        let [start, end] = bounds.buffers();
        let mut rows = self.rows().scan(start, end, order);
        start.clear();
        table.put_prefix(start);
        let prefix_bytes = start.len();
        std::iter::from_fn(move || {
            let (key, value) = rows.next()?;
            let key = key.get(prefix_bytes..).and_then(|mut key| K::decode(&mut key));
            if key.is_none() {
                self.fail(format!("the table {:?} has an invalid key", table.name));
            }
            key.zip(self.decode(table, value))
        })
    }

    #[inline]
    fn rows(&self) -> &dyn Rows {
        match &self.access {
            Access::Query(rows, _) => *rows,
            Access::Command(rows, _) => &**rows,
        }
    }

    /// Writes the key of a row into the empty `out`.
    #[inline]
    pub(super) fn put_key<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        key: &(impl Encode + ?Sized),
        out: &mut Vec<u8>,
    ) {
        self.put_prefix(table, out);
        key.encode(out);
    }

    #[inline]
    fn put_prefix<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        out: &mut Vec<u8>,
    ) {
        table.put_prefix(out);
        if !RefCell::borrow(self.checked).contains(out) {
            self.check_types(table, out);
        }
    }

    /// Checks the types of a table before its first use, so that a write cannot mix two of them.
    #[cold]
    fn check_types<K, V: Serialize + DeserializeOwned>(&self, table: Table<K, V>, prefix: &[u8]) {
        let (name, named, mut end) = (table.name, &prefix[..=table.name.len()], prefix.to_vec());
        move_past(&mut end);
        let last = [named, &[u8::MAX]].concat();
        let first =
            |start, end| Some(self.rows().scan(start, end, Order::Ascending).next()?.1.to_vec());
        if first(named, prefix).or_else(|| first(&end, &last)).is_some() {
            self.fail(format!("the table {name:?} has other keys than `{}`", type_name::<K>()));
        } else if first(prefix, &end).is_none_or(|value| self.decode(table, &value).is_some()) {
            self.checked.borrow_mut().push(prefix.to_vec());
        }
    }

    fn decode<K, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        value: &[u8],
    ) -> Option<V> {
        let explain = |reason| {
            let (name, value_type) = (table.name, type_name::<V>());
            format!("a value in the table {name:?} is not a valid `{value_type}`: {reason}")
        };
        format::decode_request(value).map_err(|reason| self.fail(explain(reason))).ok()
    }

    #[cold]
    fn fail(&self, reason: String) {
        match self.access {
            Access::Query(_, failure) => drop(failure.set(reason)),
            Access::Command(_, index) => versions::unreadable(index, &reason),
        }
    }
}

/// Turns `prefix`, which has a byte below 255, into the first key after all that start with it.
fn move_past(prefix: &mut Vec<u8>) {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX).unwrap_or(0);
    prefix.truncate(last + 1);
    prefix[last] += 1;
}

coracle_engine::opaque_debug!(Tables<'_>);
