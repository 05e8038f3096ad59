//! [`OpenTables`]: resolves each table once, and reads and writes the rows of those that are changing.

use std::any::type_name;
use std::borrow::Cow;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::{iter, ptr};

use coracle_base::LogIndex;
use coracle_codec::key::Key;
use coracle_shard::machine::versions;
use coracle_tables::row_map::Order;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::changes::Action;
use super::declaration::{AnyTable, Fit};
use super::description::Descriptions;
use super::layout::{
    FAILED_FILL_KEY, GENERATIONS, Layout, TableId, generation_of, set_generation,
    without_generation,
};
use super::program::{Declared, Program};
use super::rehearsal::Rehearsal;
use crate::typed::Table;
use crate::typed::replay::Choices;
use crate::typed::rows::{Rows, first_row, past};

/// A replica's knowledge of its tables.
pub(crate) struct OpenTables {
    pub(crate) descriptions: Descriptions,
    pub(crate) choices: Choices,
    /// A copy of the stored layout.
    pub(super) layout: Option<Box<Layout>>,
    /// Present from the first step of a rehearsal to the switch.
    pub(super) rehearsal: Option<Box<Rehearsal>>,
    pub(super) is_migrating: bool,
    /// A list that can grow while a range borrows one of its items.
    first: OnceCell<Box<OpenTable>>,
    /// The old and the new copies of the rows that the current command has written.
    pub(super) mirrored: RefCell<BTreeMap<Vec<u8>, [Vec<Copied>; 2]>>,
}

/// A table in the version in effect.
pub(crate) struct OpenTable {
    /// The name and the type of rows by which the machine refers to it.
    handle: [&'static str; 2],
    pub(super) id: TableId,
    /// The prefix of its home.
    pub(crate) prefix: Vec<u8>,
    pub(super) generation: u8,
    /// The positions of the conversions that some rows still lack.
    conversions: Vec<usize>,
    /// Whether the program's version is not in effect, so that writes need more than a generation.
    pub(crate) is_ahead: bool,
    fit: Fit,
    /// A stored value, as evidence of the old program's type.
    sample: OnceCell<Option<Vec<u8>>>,
    next: OnceCell<Box<Self>>,
}

/// A key and a value for a hidden table, with the position of its fill among the changes.
pub(super) type Copied = (usize, Vec<u8>, Vec<u8>);

impl OpenTable {
    /// Returns true if a stored value needs no conversion.
    #[inline]
    pub(crate) fn is_current(&self, value: &[u8]) -> bool {
        generation_of(value) == self.generation
    }

    /// Marks an encoded value as one that needs no conversion.
    #[inline]
    pub(crate) fn mark<'v>(&self, value: &'v mut [u8]) -> &'v [u8] {
        if self.generation != 0 {
            set_generation(value, self.generation);
        }
        value
    }

    /// Returns true if the values are stored as they are encoded.
    #[inline]
    pub(crate) fn is_plain(&self) -> bool {
        self.generation == 0 && self.conversions.is_empty()
    }

    fn first_value(&self, rows: &dyn Rows) -> Option<Vec<u8>> {
        Some(first_row(rows, &self.prefix, &past(&self.prefix), Order::Ascending)?.1)
    }
}

/// Resolving tables.
impl OpenTables {
    pub(crate) fn new(descriptions: Descriptions, choices: Choices) -> Self {
        let (layout, rehearsal, is_migrating, first, mirrored) = Default::default();
        Self { descriptions, choices, layout, rehearsal, is_migrating, first, mirrored }
    }

    /// Forgets everything about the shard, because its state is being replaced.
    pub(crate) fn clear(&mut self) {
        self.descriptions.clear();
        *self = Self::new(self.descriptions.clone(), self.choices);
    }

    /// Makes each table resolve again, after a change to the version or the layout.
    pub(super) fn close_all(&mut self) {
        let mut next = self.first.take();
        while let Some(mut table) = next {
            next = table.next.take();
        }
    }

    pub(super) fn program(&self) -> &Program {
        self.descriptions.program()
    }

    pub(crate) fn layout(&self) -> &Layout {
        self.layout.as_deref().unwrap_or(Layout::UNUSED)
    }

    #[inline]
    pub(super) fn iter(&self) -> impl Iterator<Item = &OpenTable> {
        iter::successors(self.first.get(), |table| table.next.get()).map(|table| &**table)
    }

    /// Returns `table` if it is open.
    #[inline]
    pub(crate) fn find<K, V>(&self, table: Table<K, V>) -> Option<&OpenTable> {
        let same = |one: &str, other: &str| ptr::eq(one, other) || one == other;
        let row_type = type_name::<(K, V)>();
        self.iter().find(|it| same(it.handle[0], table.name) && same(it.handle[1], row_type))
    }

    /// Opens `table` for its first use. Fails unless the version in effect has it, with these types.
    #[cold]
    pub(crate) fn open<K: Key, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
    ) -> Result<&OpenTable, String> {
        self.open_any(&AnyTable::of(table))
    }

    fn open_any(&self, table: &AnyTable) -> Result<&OpenTable, String> {
        self.descriptions.mistake().map_or(Ok(()), Err)?;
        let open = self.resolve(self.declared_id(table)?, table)?;
        let end = self.iter().last().map_or(&self.first, |last| &last.next);
        Ok(end.get_or_init(|| Box::new(open)))
    }

    fn declared_id(&self, table: &AnyTable) -> Result<TableId, String> {
        let version = versions::in_effect();
        let declared = self.program().tables_at(version);
        if !self.is_migrating {
            self.program().check_version(version)?;
        }
        let dropped = if self.is_migrating { self.dropped_last(version) } else { Vec::new() };
        let find = |tables: &[Declared]| Some(tables[Declared::find(tables, table)?].id.clone());
        find(declared).or_else(|| find(&dropped)).ok_or_else(|| {
            format!(
                "version {version} is in effect, and has no table {:?} with rows of `{}`: use a table \
                 that changes only in its own versions, and list any other in `TABLES`",
                table.name,
                (table.row_type)()
            )
        })
    }

    /// Returns the tables that `version` drops only after its `migrate`.
    pub(super) fn dropped_last(&self, version: u32) -> Vec<Declared> {
        let program = self.program();
        let changes = &program.changes[program.between(version - 1, version)];
        let kept = program.tables_at(version);
        let is_last = |at: &usize| {
            let id = &changes[*at].old.id;
            matches!(changes[*at].action, Action::Drop)
                && kept.iter().all(|it| it.id != *id)
                && changes[at + 1..].iter().all(|it| it.id.table != *id && it.old.id != *id)
        };
        (0..changes.len()).filter(is_last).map(|at| changes[at].old.clone()).collect()
    }

    pub(super) fn resolve(&self, id: TableId, table: &AnyTable) -> Result<OpenTable, String> {
        let (program, home) = (self.program(), self.layout().home_of(&id));
        let converted = self.layout().converted.get(home);
        let unfinished = converted.into_iter().flat_map(|it| &it.unfinished);
        Ok(OpenTable {
            handle: [table.name, (table.row_type)()],
            prefix: home.prefix(),
            generation: converted.map_or(0, |it| it.generation),
            conversions: unfinished.map(|it| program.conversion(it)).collect::<Result<_, _>>()?,
            is_ahead: program.version() > versions::in_effect(),
            fit: table.fit,
            sample: OnceCell::new(),
            next: OnceCell::new(),
            id,
        })
    }

    /// Returns the declared table whose rows are in `home`, unless they belong to no table.
    pub(super) fn declared_in(&self, home: &TableId) -> Result<Option<&Declared>, String> {
        self.layout().table_in(home).map(|id| self.declared(id)).transpose()
    }

    pub(super) fn declared(&self, id: &TableId) -> Result<&Declared, String> {
        self.program().check_version(versions::in_effect())?;
        let declared = self.program().tables_at(versions::in_effect());
        declared.iter().find(|it| it.id == *id).ok_or_else(|| {
            let (name, machine) = (&id.name, self.program().machine);
            match declared.iter().find(|it| it.id.name == *name) {
                _ if self.program().hosting.is_some() => format!(
                    "the shard has rows in the table {name:?}, which `{machine}` does not declare with their \
                     keys: list it in `TABLES` as it was, and move the rows to a new table with a command"
                ),
                Some(other) => format!(
                    "the table {name:?} has other keys than `{}`: in `change_tables`, fill the new \
                     table and drop the old one",
                    (other.table.key_type)()
                ),
                None => format!(
                    "the shard has the table {name:?}, which `{machine}` does not declare: list it \
                     in `TABLES`, or rename or drop it in `change_tables` with a new version"
                ),
            }
        })
    }

    /// Fails unless the program declares the table of this row. A hosted machine has no description that would tell.
    pub(crate) fn check_declared(&self, key: &[u8]) -> Result<(), String> {
        if self.iter().any(|table| key.starts_with(&table.prefix)) {
            return Ok(());
        }
        let Some(home) = TableId::of_row(key) else { return Ok(()) };
        // Once the table is open, its further rows pass above.
        self.open_any(&self.declared(&home)?.table).map(drop)
    }

    /// Suspends the replica at the entry `index`, or fails the trial.
    #[cold]
    pub(crate) fn fail(&self, index: LogIndex, reason: String) {
        match &self.rehearsal {
            Some(trial) if trial.is_trial => self.fail_rehearsal(reason),
            _ => versions::unreadable(index, &reason),
        }
    }

    pub(crate) fn has_failed_rehearsal(&self) -> bool {
        self.rehearsal.as_ref().is_some_and(|it| it.failure.get().is_some())
    }

    pub(crate) fn forget_failed_rehearsal(&mut self) {
        if let Some(rehearsal) = &mut self.rehearsal {
            rehearsal.failure.take();
        }
    }

    pub(super) fn fail_rehearsal(&self, reason: String) {
        if let Some(rehearsal) = &self.rehearsal {
            rehearsal.failure.get_or_init(|| reason);
        }
    }
}

/// Reading and writing rows.
impl OpenTables {
    /// Returns the encoding of a `stored` value, after the conversions that it lacks.
    pub(super) fn current<'v>(
        &self,
        table: &OpenTable,
        stored: &'v [u8],
    ) -> Result<Cow<'v, [u8]>, String> {
        let mut value = Cow::Borrowed(stored);
        if !table.is_plain() {
            self.make_current(table, value.to_mut())?;
        }
        Ok(value)
    }

    /// Like [`current`](Self::current), in place.
    pub(crate) fn make_current(
        &self,
        table: &OpenTable,
        value: &mut Vec<u8>,
    ) -> Result<(), String> {
        let lacking = table.generation.wrapping_sub(generation_of(value)) % GENERATIONS;
        let done = table.conversions.len().checked_sub(lacking.into()).ok_or_else(|| {
            format!("a value in the table {:?} has missed a conversion", table.id.name)
        })?;
        set_generation(value, 0);
        for at in &table.conversions[done..] {
            if let Action::Convert(convert) = &self.program().changes[*at].action {
                *value = convert(value)?;
            }
        }
        Ok(())
    }

    /// Gives `value` the shape that the program of the version in effect would store under `key`.
    pub(crate) fn fit(
        &self,
        rows: &dyn Rows,
        table: &OpenTable,
        key: &[u8],
        value: &mut Vec<u8>,
    ) -> Result<(), String> {
        let sample = || {
            let mut stored = Vec::new();
            if !rows.get(key, &mut stored) {
                stored = table.sample.get_or_init(|| table.first_value(rows)).clone()?;
            }
            table.is_current(&stored).then(|| without_generation(&stored).into_owned())
        };
        let version = versions::in_effect();
        let next = self.program().between(0, version).end;
        self.descriptions.fit_row((version, next), &table.id, value, (table.fit, &sample))
    }

    /// Keeps the rehearsal and the hidden tables up to date with a write that is about to happen.
    pub(crate) fn before_write(
        &self,
        rows: &mut dyn Rows,
        table: &OpenTable,
        key: &[u8],
        value: Option<&[u8]>,
    ) {
        let (program, layout, version) = (self.program(), self.layout(), versions::in_effect());
        let is_source = |target| {
            program.path(&table.id, program.between(version, target)).any(|it| it.1.is_fill())
        };
        let mut tried = version;
        if let Some(filling) = layout.filling.as_ref().filter(|it| is_source(it.target))
            && !layout.fills().any(|task| (&task.start[..]..&task.end[..]).contains(&key))
        {
            tried = filling.target;
            if let Err(reason) = self.mirror(rows, table, key, value) {
                self.fail_fill(rows, reason);
            }
        }
        if tried < program.version() {
            self.rehearse_write(rows, table, key, value);
        }
    }

    fn mirror(
        &self,
        rows: &mut dyn Rows,
        table: &OpenTable,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), String> {
        let (mut stored, mut old) = (Vec::new(), Vec::new());
        if rows.get(key, &mut stored) {
            self.make_current(table, &mut stored)?;
            old = self.copies(table, key, &stored)?;
        }
        let new = value.map_or(Ok(Vec::new()), |value| self.copies(table, key, value))?;
        self.mirrored.borrow_mut().entry(key.to_vec()).or_insert([old, Vec::new()])[1] = new;
        Ok(())
    }

    /// Updates the hidden tables. Within a command, two rows may briefly give the same key.
    #[inline]
    pub(crate) fn end_command(&self, rows: &mut dyn Rows, has_succeeded: bool) {
        if self.layout().filling.is_some() {
            let mut changed = self.mirrored.take();
            changed.retain(|_, [old, new]| has_succeeded && old != new);
            changed.values().flat_map(|[old, _]| old).for_each(|(_, key, _)| rows.set(key, None));
            let added = changed.into_values().try_for_each(|[_, new]| self.add_copies(rows, new));
            added.unwrap_or_else(|reason| self.fail_fill(rows, reason));
        }
    }

    /// Returns the rows that the hidden tables get for a row of `table`.
    pub(super) fn copies(
        &self,
        table: &OpenTable,
        key: &[u8],
        value: &[u8],
    ) -> Result<Vec<Copied>, String> {
        let (program, mut copies) = (self.program(), Vec::new());
        let Some(filling) = &self.layout().filling else { return Ok(copies) };
        let changes = program.between(versions::in_effect(), filling.target);
        let row = (&key[table.prefix.len()..], value);
        program.follow_row(&table.id, changes, row, &mut |at, key, mut value| {
            let (change, after) = (&program.changes[at], (filling.target, at + 1));
            let home = filling.homes.get(&change.id).ok_or_else(|| change.id.explain_absence())?;
            // All replicas must go on alike, whichever descriptions they have.
            let _ = self.descriptions.fit_row(
                after,
                &change.id.table,
                &mut value,
                (change.fit, &|| None),
            );
            copies.push((at, [&home.prefix(), key].concat(), value));
            Ok(())
        })?;
        Ok(copies)
    }

    pub(super) fn add_copies(
        &self,
        rows: &mut dyn Rows,
        copies: Vec<Copied>,
    ) -> Result<(), String> {
        for (at, key, value) in copies {
            if rows.get(&key, &mut Vec::new()) {
                return Err(self.program().changes[at].explain_duplicate());
            }
            rows.set(&key, Some(&value));
        }
        Ok(())
    }

    /// The reason is not replicated, because its text depends on the program.
    pub(super) fn fail_fill(&self, rows: &mut dyn Rows, reason: String) {
        rows.set(FAILED_FILL_KEY, Some(&[]));
        self.fail_rehearsal(reason);
    }
}

impl Drop for OpenTables {
    fn drop(&mut self) {
        self.close_all();
    }
}
