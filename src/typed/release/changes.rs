//! [`TableChanges`]: what each version of a machine does to the tables of the one before.

use std::collections::BTreeMap;

use coracle_base::panics::contain_panic;
use coracle_codec::format;
use coracle_codec::format::{Form, Readers};
use coracle_codec::key::Key;
use coracle_shard::services::effects::check_size;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::declaration::AnyTable;
use super::layout::HIDDEN_PREFIX_BYTES_MAX;
use crate::limits::{EFFECT_BYTES_MAX, ROW_KEY_BYTES_MAX, ROW_OVERHEAD_BYTES, ROW_VALUE_BYTES_MAX};
use crate::typed::Table;

/// Collects the changes that each version makes to a machine's tables. See
/// [`Machine::change_tables`](crate::Machine::change_tables).
///
/// ```
/// use coracle::{Table, TableChanges};
///
/// const EUROS: Table<u64, u32> = Table::new("balances");
/// const CENTS: Table<u64, u64> = Table::new("balances");
/// const RICHEST: Table<(u64, u64), ()> = Table::new("richest");
///
/// fn change_tables(changes: &mut TableChanges) {
///     changes
///         .version(2)
///         .convert(EUROS, CENTS, |euros| u64::from(euros) * 100)
///         .fill(RICHEST, CENTS, |account, cents| [((cents, account), ())]);
/// }
/// ```
#[non_exhaustive]
pub struct TableChanges {
    pub(super) listed: Vec<ListedChange>,
    pub(super) oldest: u32,
}

/// The changes of one version. They apply in the order of the calls, before
/// [`migrate`](crate::Machine::migrate).
///
/// They work for tables of any size, while the shard serves. The machine sees all of them at once,
/// when the version [takes effect](crate::versions::in_effect). Until then, it must use the old tables.
///
/// The functions may be called several times for a row, so converted values and filled keys must depend only on
/// their arguments. If one panics or returns too large a row, the rehearsal fails.
#[non_exhaustive]
pub struct VersionChanges<'a> {
    version: u32,
    listed: &'a mut Vec<ListedChange>,
}

pub(super) struct ListedChange {
    pub version: u32,
    pub old: AnyTable,
    pub new: AnyTable,
    pub action: Action,
}

type Convert = dyn Fn(&[u8]) -> Result<Vec<u8>, String> + Send + Sync;

/// Takes a key and a value. The keys on both sides lack the prefix of their table.
type Fill = dyn Fn(&[u8], &[u8]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, String> + Send + Sync;

pub(super) enum Action {
    Convert(Box<Convert>),
    Fill(Box<Fill>),
    Rename,
    Clear,
    Drop,
}

impl Action {
    /// Returns the name of its method, which descriptions store.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Convert(_) => "convert",
            Self::Fill(_) => "fill",
            Self::Rename => "rename",
            Self::Clear => "clear",
            Self::Drop => "drop",
        }
    }
}

impl TableChanges {
    /// Replaces the changes up to and including `version`, once no shard needs them. The tables of an
    /// earlier version, as from an old backup, are then refused.
    pub fn oldest_version(&mut self, version: u32) {
        self.oldest = version;
    }

    /// Starts the changes of `version`, which is from 2 to [`VERSION`](crate::Machine::VERSION).
    #[must_use]
    pub fn version(&mut self, version: u32) -> VersionChanges<'_> {
        VersionChanges { version, listed: &mut self.listed }
    }
}

impl VersionChanges<'_> {
    /// Turns `old` into `new`, and passes each value through `convert`. The two may have one name, or
    /// even be the same table. Rows are rewritten in place, so the table needs no second copy.
    ///
    /// Until a row is rewritten, each read converts it anew. The rehearsal therefore fails if `convert` has two
    /// results for one value. To give rows random values or the time, [`fill`](Self::fill) a new table.
    pub fn convert<K, A, B>(self, old: Table<K, A>, new: Table<K, B>, convert: fn(A) -> B) -> Self
    where
        K: Key + 'static,
        A: Serialize + DeserializeOwned + 'static,
        B: Serialize + DeserializeOwned + 'static,
    {
        let on_bytes = move |bytes: &[u8]| {
            let value = old.decode(bytes)?;
            call(|| convert(value)).and_then(|value| encode(&value)).map_err(|reason| {
                format!("a value in the table {:?} cannot be converted: {reason}", old.name)
            })
        };
        self.add(AnyTable::of(old), AnyTable::of(new), Action::Convert(Box::new(on_bytes)))
    }

    /// Starts the table `new` with the `rows` for each row of `source`. Two rows of `source` must
    /// not give the same key. Once the version is in effect, the machine keeps `new` up to date itself.
    ///
    /// To change the type of a table's keys, fill a new table, which may have the same name, and
    /// [`drop`](Self::drop) the old one.
    pub fn fill<K, V, L, W, R>(
        self,
        new: Table<L, W>,
        source: Table<K, V>,
        rows: fn(K, V) -> R,
    ) -> Self
    where
        K: Key + 'static,
        V: Serialize + DeserializeOwned + 'static,
        L: Key + 'static,
        W: Serialize + DeserializeOwned + 'static,
        R: IntoIterator<Item = (L, W)> + 'static,
    {
        let prefix_bytes = AnyTable::of(new).id().prefix().len().max(HIDDEN_PREFIX_BYTES_MAX);
        let on_bytes = move |key: &[u8], value: &[u8]| {
            let (key, value) = (source.decode_key(key)?, source.decode(value)?);
            let made = call(|| rows(key, value).into_iter());
            made.and_then(|rows| encode_rows(rows, prefix_bytes)).map_err(|reason| {
                format!(
                    "the table {:?} cannot be filled from {:?}: {reason}",
                    new.name, source.name
                )
            })
        };
        self.add(AnyTable::of(source), AnyTable::of(new), Action::Fill(Box::new(on_bytes)))
    }

    /// Gives the table that was called `old` the name of `new`. The machine can use `new` in the
    /// earlier versions too, unless they have another table of that name.
    ///
    /// # Panics
    /// Unless `old` has 1 to 255 bytes.
    pub fn rename<K: Key, V: Serialize + DeserializeOwned>(
        self,
        old: &'static str,
        new: Table<K, V>,
    ) -> Self {
        self.add(AnyTable::of(Table::<K, V>::new(old)), AnyTable::of(new), Action::Rename)
    }

    /// Removes all rows of `table`.
    pub fn clear<K: Key, V: Serialize + DeserializeOwned>(self, table: Table<K, V>) -> Self {
        self.add(AnyTable::of(table), AnyTable::of(table), Action::Clear)
    }

    /// Removes `table`. The version's `migrate` can still read it, unless another table takes its name.
    pub fn drop<K: Key, V: Serialize + DeserializeOwned>(self, table: Table<K, V>) -> Self {
        self.add(AnyTable::of(table), AnyTable::of(table), Action::Drop)
    }

    fn add(self, old: AnyTable, new: AnyTable, action: Action) -> Self {
        self.listed.push(ListedChange { version: self.version, old, new, action });
        self
    }
}

fn call<T>(function: impl FnOnce() -> T) -> Result<T, String> {
    contain_panic(function).map_err(|text| format!("the function panicked: {text}"))
}

fn encode<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(ROW_OVERHEAD_BYTES);
    format::put_effect(value, Form::Compact, Readers::Replicas, &mut bytes)?;
    check_size("the new value", bytes.len(), ROW_VALUE_BYTES_MAX)?;
    Ok(bytes)
}

fn encode_rows<K: Key, V: Serialize + DeserializeOwned>(
    mut rows: impl Iterator<Item = (K, V)>,
    prefix_bytes: usize,
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, String> {
    let (mut encoded, mut sum) = (BTreeMap::new(), 0);
    while let Some((key, value)) = call(|| rows.next())? {
        let (mut row, value) = (Vec::new(), encode(&value)?);
        key.encode(&mut row);
        let key_bytes = prefix_bytes + row.len();
        sum += key_bytes + value.len() + ROW_OVERHEAD_BYTES;
        check_size("a key with its table's name", key_bytes, ROW_KEY_BYTES_MAX)?;
        check_size("the result for one row", sum, EFFECT_BYTES_MAX)?;
        encoded.insert(row, value);
    }
    Ok(encoded)
}

coracle_base::opaque_debug!(TableChanges);
coracle_base::opaque_debug!(VersionChanges<'_>, version);
