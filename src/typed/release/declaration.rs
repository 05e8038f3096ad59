//! [`TableList`]: the tables that a machine declares, without their static types.

use std::any::type_name;
use std::marker::PhantomData;

use coracle_codec::format;
use coracle_codec::format::Shape;
use coracle_codec::key::Key;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions::EventCheck;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::layout::TableId;
use crate::limits::DECLARED_TABLES_MAX;
use crate::typed::Table;
use crate::typed::machine::Emits;

/// Lists the tables of a machine, for [`Machine::TABLES`](crate::Machine::TABLES). Use it only there,
/// because it also looks up the type of the machine's events.
///
/// ```
/// use coracle::{Machine, Table, TableList, tables};
///
/// const GUESTS: Table<u32, String> = Table::new("guests");
/// const PRICES: Table<u32, u64> = Table::new("prices");
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Venue {}
///
/// impl Machine for Venue {
///     const TABLES: TableList = tables![GUESTS, PRICES];
///     // ...
/// #   type Command = (); type Query = (); type Reply = (); type Error = ();
/// #   fn apply(&mut self, _: &mut coracle::Context<Self>, (): ()) -> Result<(), ()> { Ok(()) }
/// #   fn query(&self, _: &coracle::Tables, (): ()) -> Result<(), ()> { Ok(()) }
/// }
/// # let _ = coracle::Kind::of::<Venue>();
/// ```
///
/// A list with two tables of one name does not compile:
///
/// ```compile_fail,E0080
/// # use coracle::{Machine, Table, TableList, tables};
/// const GUESTS: Table<u32, String> = Table::new("guests");
/// const PRICES: Table<u32, u64> = Table::new("guests");
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Venue {}
///
/// impl Machine for Venue {
///     const TABLES: TableList = tables![GUESTS, PRICES];
///     // ...
/// #   type Command = (); type Query = (); type Reply = (); type Error = ();
/// #   fn apply(&mut self, _: &mut coracle::Context<Self>, (): ()) -> Result<(), ()> { Ok(()) }
/// #   fn query(&self, _: &coracle::Tables, (): ()) -> Result<(), ()> { Ok(()) }
/// }
/// # let _ = coracle::Kind::of::<Venue>();
/// ```
#[macro_export]
macro_rules! tables {
    ($($table:expr),* $(,)?) => {{
        #[allow(unused_imports)]
        use $crate::for_macros::NoEvents as _;
        $crate::for_macros::table_list(
            const { &[$($crate::for_macros::AnyTable::of($table)),*] },
            $crate::for_macros::EventsOf::<Self>::EVENTS,
        )
    }};
}

/// The tables of a machine, from [`tables!`](crate::tables).
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct TableList {
    /// `None` if the machine has no list. It then has no tables, and its events are not checked.
    pub(super) tables: Option<&'static [AnyTable]>,
    pub(super) events: Option<AnyEvent>,
}

impl TableList {
    pub(crate) const UNDECLARED: Self = Self { tables: None, events: None };

    /// Stops the compilation of a machine that writes to a table without having a list.
    pub(crate) const fn require(self) {
        assert!(
            self.tables.is_some(),
            "a machine must list the tables that it uses: add `const TABLES: TableList = \
             tables![FIRST, SECOND];` to it, and keep its `VERSION`"
        );
    }
}

/// Creates the list that [`tables!`](crate::tables) expands to.
#[must_use]
pub const fn table_list(tables: &'static [AnyTable], events: Option<AnyEvent>) -> TableList {
    assert!(tables.len() <= DECLARED_TABLES_MAX, "a machine declares at most 256 tables");
    assert!(
        have_distinct_names(tables),
        "two tables in `TABLES` have the same name: rename one, or name the table of an older \
         version only in `change_tables`"
    );
    TableList { tables: Some(tables), events }
}

/// Iterators and `==` on strings are not available in constants.
const fn have_distinct_names(mut tables: &[AnyTable]) -> bool {
    while let [first, later @ ..] = tables {
        let mut others = later;
        while let [other, rest @ ..] = others {
            if are_equal(first.name.as_bytes(), other.name.as_bytes()) {
                return false;
            }
            others = rest;
        }
        tables = later;
    }
    true
}

/// Starts at the end, where similar names differ, because the compiler limits the steps of a constant.
const fn are_equal(one: &[u8], other: &[u8]) -> bool {
    if one.len() != other.len() {
        return false;
    }
    let mut left = one.len();
    while left > 0 && one[left - 1] == other[left - 1] {
        left -= 1;
    }
    left == 0
}

/// [`format::fit`] for one type.
pub(super) type Fit = fn(&mut Vec<u8>, &Shape, &dyn Fn() -> Option<Vec<u8>>) -> Result<(), String>;

/// A table, and the functions that depend on its types.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct AnyTable {
    pub(super) name: &'static str,
    describe_key: fn(&mut Vec<u8>),
    /// The description of the keys of a hosted machine, whose type has none.
    hosted_keys: &'static str,
    pub(super) key_type: fn() -> &'static str,
    /// Tells apart the tables that had one name in different versions.
    pub(super) row_type: fn() -> &'static str,
    pub(super) shape: fn() -> Shape,
    pub(super) check_value: fn(&'static str, &[u8]) -> Result<(), String>,
    pub(super) check_growth: fn(&[u8], &Shape) -> Result<(), String>,
    pub(super) fit: Fit,
    pub(super) digest: fn(&[u8]) -> Digest,
    pub(super) digest_of_lists: fn(&[u8]) -> Option<u64>,
}

impl AnyTable {
    /// Erases the types of `table`.
    #[must_use]
    pub const fn of<K: Key, V: Serialize + DeserializeOwned>(table: Table<K, V>) -> Self {
        Self {
            name: table.name,
            describe_key: K::describe,
            hosted_keys: "",
            key_type: type_name::<K>,
            row_type: type_name::<(K, V)>,
            shape: Shape::of::<V>,
            check_value: |name, bytes| Table::<K, V>::new(name).decode(bytes).map(drop),
            check_growth: format::check_growth::<V>,
            fit: format::fit::<V>,
            digest: format::digest_stored_as::<V>,
            digest_of_lists: format::digest_of_lists::<V>,
        }
    }

    pub(super) fn with_keys<K: Key, V: Serialize + DeserializeOwned>(
        table: Table<K, V>,
        description: &'static str,
    ) -> Self {
        Self { hosted_keys: description, ..Self::of(table) }
    }

    pub(super) fn id(&self) -> TableId {
        let mut keys = Vec::from(self.hosted_keys);
        (self.describe_key)(&mut keys);
        TableId { name: self.name.to_owned(), keys: String::from_utf8_lossy(&keys).into_owned() }
    }
}

/// The functions that depend on the type of a machine's events.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct AnyEvent {
    pub(super) shape: fn() -> Shape,
    pub(super) check_exactly: EventCheck,
    pub(super) check_as_reader: EventCheck,
}

/// Its `EVENTS` is the inherent constant if `M` emits events, and that of [`NoEvents`] otherwise.
#[non_exhaustive]
pub struct EventsOf<M>(PhantomData<M>);

impl<M: Emits> EventsOf<M> {
    /// The machine's events.
    pub const EVENTS: Option<AnyEvent> = Some(AnyEvent {
        shape: Shape::of::<M::Event>,
        check_exactly: |bytes| Self::explain(format::decode_request(bytes)),
        check_as_reader: |bytes| Self::explain(format::decode_event(bytes)),
    });

    fn explain(event: Result<M::Event, String>) -> Result<(), String> {
        let name = type_name::<M::Event>();
        event.map(drop).map_err(|reason| format!("it is not a valid `{name}`: {reason}"))
    }
}

/// See [`EventsOf`].
pub trait NoEvents {
    /// The machine has no events.
    const EVENTS: Option<AnyEvent> = None;
}

impl<M> NoEvents for EventsOf<M> {}

coracle_base::opaque_debug!(TableList);
