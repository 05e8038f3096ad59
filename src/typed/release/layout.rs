//! [`Layout`]: the replicated record of where a shard's tables are, and of the work that they await.
//!
//! The rows of a table share the prefix of its *home*. That is the table's own name and type of keys,
//! until a change moves it. `docs/snapshot-format.md` specifies the encodings.

use std::borrow::Cow;
use std::collections::BTreeMap;

use coracle_codec::format;
use coracle_tables::row_map::Order;
use serde::{Deserialize, Serialize};

use crate::limits::TASK_END_BYTES_MAX;
use crate::typed::rows::{Rows, first_row, move_past, past};

/// The keys of the hidden table 0.
const LAYOUT_KEY: &[u8] = b"\x01#0\0L";
/// Exists if a row could not be copied. As a row, it is undone with a refused command.
pub(super) const FAILED_FILL_KEY: &[u8] = b"\x01#0\0F";
#[cfg(feature = "store")]
pub(crate) const DESCRIPTIONS_KEY: &[u8] = b"\x01#0\0D";

pub(super) const HIDDEN_PREFIX_BYTES_MAX: usize = "\x01#4294967295\0".len();

/// The high bits of a value's first byte count the conversions that its row has had.
const GENERATION_SHIFT: u8 = 4;
pub(super) const GENERATIONS: u8 = 1 << (8 - GENERATION_SHIFT);

/// The name of a table, and the description of its keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct TableId {
    pub name: String,
    pub keys: String,
}

/// Identifies a conversion or a fill in all releases that have it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ChangeId {
    pub version: u32,
    pub table: TableId,
}

/// It is stored only if it differs from the default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// The tables that are not in their own homes.
    pub(super) homes: BTreeMap<TableId, TableId>,
    /// The homes whose rows were ever converted.
    pub(super) converted: BTreeMap<TableId, Converted>,
    pub(super) filling: Option<Filling>,
    /// Fills come first.
    pub(super) tasks: Vec<Task>,
    last_hidden: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Converted {
    pub generation: u8,
    /// The last conversions, if some rows still lack them.
    pub unfinished: Vec<ChangeId>,
}

/// The hidden tables that are being filled for a switch to `target`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Filling {
    pub target: u32,
    pub homes: BTreeMap<ChangeId, TableId>,
}

/// The rows of a home that steps have yet to visit. Its end is fixed, so appends cannot outrun it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Task {
    pub kind: TaskKind,
    pub home: TableId,
    pub start: Vec<u8>,
    pub end: Vec<u8>,
    pub visited: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum TaskKind {
    Fill,
    Convert,
    Delete,
}

impl TableId {
    /// No description of keys starts with a digit.
    fn hidden(number: u32) -> Self {
        Self { name: "#".to_owned(), keys: number.to_string() }
    }

    /// Returns the home of a row.
    pub fn of_row(key: &[u8]) -> Option<Self> {
        let (name, rest) = key.get(1..)?.split_at_checked(key[0].into())?;
        let [name, keys] = [name, &rest[..memchr::memchr(0, rest)?]].map(str::from_utf8);
        Some(Self { name: name.ok()?.to_owned(), keys: keys.ok()?.to_owned() })
    }

    pub fn prefix(&self) -> Vec<u8> {
        [&[self.name.len() as u8], self.name.as_bytes(), self.keys.as_bytes(), &[0]].concat()
    }

    /// Returns the key of this home's last row.
    pub fn last_key(&self, rows: &dyn Rows) -> Option<Vec<u8>> {
        let prefix = self.prefix();
        Some(first_row(rows, &prefix, &past(&prefix), Order::Descending)?.0)
    }
}

impl ChangeId {
    pub fn explain_absence(&self) -> String {
        let Self { version, table: TableId { name, .. } } = self;
        format!(
            "the shard has not finished the change of the table {name:?} in version {version}: keep \
             that in `change_tables` until it has"
        )
    }
}

impl Layout {
    pub(super) const UNUSED: &Self = &Self {
        homes: BTreeMap::new(),
        converted: BTreeMap::new(),
        filling: None,
        tasks: Vec::new(),
        last_hidden: 0,
    };

    pub(super) fn load(rows: &dyn Rows) -> Result<Option<Box<Self>>, String> {
        let mut bytes = Vec::new();
        let layout = rows.get(LAYOUT_KEY, &mut bytes).then(|| format::decode_request(&bytes));
        let layout = layout.transpose();
        layout
            .map(|it| it.map(Box::new))
            .map_err(|it| format!("its list of tables is invalid: {it}"))
    }

    /// Stores the layout. Returns false if it is the default.
    pub(super) fn save(&mut self, rows: &mut dyn Rows) -> bool {
        if self.homes.is_empty() && self.filling.is_none() && self.tasks.is_empty() {
            self.last_hidden = 0;
        }
        let is_used = self != Self::UNUSED;
        rows.set(LAYOUT_KEY, is_used.then(|| encode_record(self)).as_deref());
        is_used
    }

    pub(super) fn home_of<'a>(&'a self, table: &'a TableId) -> &'a TableId {
        self.homes.get(table).unwrap_or(table)
    }

    /// Replaces the `prefix` of a table with that of its home.
    #[inline]
    pub(crate) fn redirect(&self, prefix: &mut Vec<u8>) {
        if !self.homes.is_empty()
            && let Some(table) = TableId::of_row(prefix)
        {
            *prefix = self.home_of(&table).prefix();
        }
    }

    /// Returns the table that lives in `home`, unless the rows there are hidden or being deleted.
    pub(super) fn table_in<'a>(&'a self, home: &'a TableId) -> Option<&'a TableId> {
        let is_hidden = home.keys.starts_with(|it: char| it.is_ascii_digit());
        let moved = self.homes.iter().find(|(_, it)| *it == home).map(|(table, _)| table);
        moved.or_else(|| (!is_hidden && !self.homes.contains_key(home)).then_some(home))
    }

    pub(super) fn new_home(&mut self) -> TableId {
        self.last_hidden += 1;
        TableId::hidden(self.last_hidden)
    }

    /// Leaves `table` empty, and returns the home of its rows, if it had any.
    pub(super) fn move_out(&mut self, rows: &dyn Rows, table: &TableId) -> Option<TableId> {
        let home = self.home_of(table).clone();
        if home.last_key(rows).is_none() {
            self.forget(&home);
            return None;
        }
        let empty = self.new_home();
        self.homes.insert(table.clone(), empty);
        Some(home)
    }

    /// Gives the rows in `home` to `table`, which has none.
    pub(super) fn move_in(&mut self, table: &TableId, home: TableId) {
        let empty = self.homes.insert(table.clone(), home);
        self.forget(empty.as_ref().unwrap_or(table));
    }

    /// Starts to delete the rows of a home that no table uses any more.
    pub(super) fn discard(&mut self, rows: &dyn Rows, home: &TableId) {
        self.forget(home);
        self.add_task(rows, TaskKind::Delete, home);
    }

    fn forget(&mut self, home: &TableId) {
        self.converted.remove(home);
        self.tasks.retain(|task| task.home != *home);
    }

    /// Starts a task over all rows of `home`, in place of any of its kind. Returns false, and does
    /// nothing, if there are no rows.
    pub(super) fn add_task(&mut self, rows: &dyn Rows, kind: TaskKind, home: &TableId) -> bool {
        let (start, Some(mut end)) = (home.prefix(), home.last_key(rows)) else { return false };
        end.truncate(start.len() + TASK_END_BYTES_MAX);
        move_past(&mut end);
        self.tasks.retain(|task| (task.kind, &task.home) != (kind, home));
        let at = if kind == TaskKind::Fill { 0 } else { self.tasks.len() };
        self.tasks.insert(at, Task { kind, home: home.clone(), start, end, visited: 0 });
        true
    }

    pub(super) fn fills(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter().take_while(|task| task.kind == TaskKind::Fill)
    }
}

/// Encodes one of the records of this module's parent.
pub(super) fn encode_record(record: &(impl Serialize + serde::de::DeserializeOwned)) -> Vec<u8> {
    format::with_request(record, |bytes| bytes.clone()).expect("a record is plain and shallow")
}

#[inline]
pub(super) fn generation_of(value: &[u8]) -> u8 {
    value.first().map_or(0, |first| first >> GENERATION_SHIFT)
}

#[inline]
pub(super) fn set_generation(value: &mut [u8], generation: u8) {
    if let Some(first) = value.first_mut() {
        *first = *first & ((1 << GENERATION_SHIFT) - 1) | generation << GENERATION_SHIFT;
    }
}

/// Returns a stored value as it was encoded.
pub(super) fn without_generation(value: &[u8]) -> Cow<'_, [u8]> {
    let mut value = Cow::Borrowed(value);
    if generation_of(&value) != 0 {
        set_generation(value.to_mut(), 0);
    }
    value
}
