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
use super::rows::{Rows, Scan};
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
        let key = Some(self.row_key(table, key)).filter(|key| key.len() <= ROW_KEY_BYTES_MAX)?;
        self.decode(table, &self.rows().get(&key)?)
    }

    /// Returns the rows whose keys are in `range`, in ascending order. They are read on demand, so
    /// `range(TABLE, ..).next()` is cheap. Bound their number, because the shard waits meanwhile.
    pub fn range<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<K>,
    ) -> impl Iterator<Item = (K, V)> {
        let (start, end) = self.bounds(table, range);
        self.decoded(table, self.rows().scan(&start, &end))
    }

    /// Like [`range`](Self::range), in descending order.
    pub fn range_rev<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<K>,
    ) -> impl Iterator<Item = (K, V)> {
        let (start, end) = self.bounds(table, range);
        self.decoded(table, self.rows().scan_rev(&start, &end))
    }

    fn bounds<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<K>,
    ) -> (Vec<u8>, Vec<u8>) {
        let after = |key| [self.row_key(table, key), vec![0]].concat();
        let start = match range.start_bound() {
            Bound::Included(key) => self.row_key(table, key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => self.prefix(table),
        };
        let end = match range.end_bound() {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => self.row_key(table, key),
            Bound::Unbounded => end_of(&self.prefix(table)),
        };
        (start, end)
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
        let start = self.row_key(table, first);
        self.decoded(table, self.rows().scan(&start, &end_of(&start)))
    }

    fn decoded<'s, K: Key, V: Serialize + DeserializeOwned>(
        &'s self,
        table: Table<K, V>,
        rows: Scan<'s>,
    ) -> impl Iterator<Item = (K, V)> + use<'s, 'a, K, V> {
        let prefix = self.prefix(table);
        rows.map_while(move |(key, value)| {
            let key = key.get(prefix.len()..).and_then(|mut key| K::decode(&mut key));
            if key.is_none() {
                self.fail(format!("the table {:?} has an invalid key", table.name));
            }
            key.zip(self.decode(table, &value))
        })
    }

    fn rows(&self) -> &dyn Rows {
        match &self.access {
            Access::Query(rows, _) => *rows,
            Access::Command(rows, _) => &**rows,
        }
    }

    pub(super) fn row_key<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
        key: &(impl Encode + ?Sized),
    ) -> Vec<u8> {
        let mut bytes = self.prefix(table);
        key.encode(&mut bytes);
        bytes
    }

    fn prefix<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table @ Table { name, .. }: Table<K, V>,
    ) -> Vec<u8> {
        let mut prefix = Vec::with_capacity(64);
        prefix.push(name.len() as u8);
        prefix.extend_from_slice(name.as_bytes());
        K::describe(&mut prefix);
        prefix.push(0);
        if !RefCell::borrow(self.checked).contains(&prefix) {
            self.check_types(table, &prefix);
        }
        prefix
    }

    /// Checks the types of a table before its first use, so that a write cannot mix two of them.
    #[cold]
    fn check_types<K, V: Serialize + DeserializeOwned>(&self, table: Table<K, V>, prefix: &[u8]) {
        let (name, end) = (table.name, end_of(prefix));
        let (named, first) =
            (&prefix[..=name.len()], |start, end| self.rows().scan(start, end).next());
        let last = [named, &[u8::MAX]].concat();
        if first(named, prefix).or_else(|| first(&end, &last)).is_some() {
            self.fail(format!("the table {name:?} has other keys than `{}`", type_name::<K>()));
        } else if first(prefix, &end).is_none_or(|(_, value)| self.decode(table, &value).is_some())
        {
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

/// Returns the first key after all that start with `prefix`, which has a byte below 255.
fn end_of(prefix: &[u8]) -> Vec<u8> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX).unwrap_or(0);
    [&prefix[..last], &[prefix[last] + 1]].concat()
}

coracle_engine::opaque_debug!(Tables<'_>);
