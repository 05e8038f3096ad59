//! [`Program`]: the tables of each version of a machine, and the changes between them.

use std::any::{TypeId, type_name};
use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use coracle_codec::format::digest_stored;

use super::changes::{Action, ListedChange, TableChanges};
use super::declaration::{AnyEvent, AnyTable, Fit};
use super::description::Description;
use super::layout::{ChangeId, TableId, encode_record};
use crate::limits::{DECLARED_TABLES_MAX, TABLE_CHANGES_MAX};
use crate::typed::hosted::{HostedTable, Hosting};
use crate::typed::machine::Machine;

/// All that a machine's type says about its stored data.
pub(super) struct Program {
    pub machine: &'static str,
    /// Is present if the machine is written in another language.
    pub hosting: Option<Hosting>,
    pub description: Arc<Description>,
    /// A hash of the description.
    pub fingerprint: u32,
    pub events: Option<AnyEvent>,
    /// In the order in which they apply.
    pub changes: Vec<Change>,
    /// The tables from each version on. It is empty if the machine has no list.
    tables: BTreeMap<u32, Vec<Declared>>,
    /// Why the program must not run.
    pub mistake: Option<String>,
}

/// The declaration of a machine whose rules are in another language.
#[derive(Clone)]
#[cfg_attr(not(feature = "store"), expect(dead_code, reason = "only `hosted_kind` reads it"))]
pub struct HostedProgram(pub(super) Arc<Program>);

impl HostedProgram {
    /// Declares a machine. Each of its `tables` has a distinct name, and the description of its keys.
    #[must_use]
    pub fn new(
        name: &'static str,
        tables: &[(HostedTable, &'static str)],
        hosting: Hosting,
    ) -> Self {
        let tables = Vec::from_iter(tables.iter().map(|(it, keys)| AnyTable::with_keys(*it, keys)));
        Self(Arc::new(Program::hosted(name, &tables, hosting)))
    }
}

/// A table in some version.
#[derive(Clone)]
pub(super) struct Declared {
    /// Has the name of that version, whereas `table` may have a later one.
    pub id: TableId,
    pub table: AnyTable,
}

pub(super) struct Change {
    /// The version, and the resulting table.
    pub id: ChangeId,
    pub old: Declared,
    pub action: Action,
    /// Fits a value of the resulting table.
    pub fit: Fit,
}

/// Takes the position of a fill among the changes, and a key and a value for its table.
pub(super) type TakeRow<'a> = dyn FnMut(usize, &[u8], Vec<u8>) -> Result<(), String> + 'a;

impl Program {
    /// Returns the program of `M`. A kind with parameters asks for it for each shard.
    pub fn of<M: Machine>() -> Arc<Self> {
        thread_local! {
            static MADE: RefCell<BTreeMap<TypeId, Arc<Program>>> = RefCell::default();
        }
        MADE.with_borrow(|made| made.get(&TypeId::of::<M>()).cloned()).unwrap_or_else(|| {
            let mut changes = TableChanges { listed: Vec::new(), oldest: 1 };
            M::change_tables(&mut changes);
            let mut program = Self {
                machine: type_name::<M>(),
                hosting: None,
                description: Arc::new(Description::of::<M>()),
                fingerprint: 0,
                events: M::TABLES.events,
                changes: Vec::new(),
                tables: BTreeMap::new(),
                mistake: None,
            };
            let mistake = program.declare(M::TABLES.tables, changes.listed).err();
            program.mistake = mistake.map(|it| format!("`{}` {it}", program.machine));
            let own = Arc::make_mut(&mut program.description);
            own.oldest = changes.oldest;
            own.changes
                .extend(program.changes.iter().map(|it| (it.id.clone(), it.action.name().into())));
            program.fingerprint = crc32fast::hash(&encode_record(own));
            let program = Arc::new(program);
            MADE.with_borrow_mut(|made| made.insert(TypeId::of::<M>(), program.clone()));
            program
        })
    }

    fn hosted(machine: &'static str, tables: &[AnyTable], hosting: Hosting) -> Self {
        let description = Description::hosted();
        let is_too_long = tables.len() > DECLARED_TABLES_MAX;
        Self {
            machine,
            hosting: Some(hosting),
            fingerprint: crc32fast::hash(&encode_record(&description)),
            description: Arc::new(description),
            events: None,
            changes: Vec::new(),
            tables: BTreeMap::from([(0, tables.iter().map(Declared::new).collect())]),
            mistake: is_too_long
                .then(|| format!("`{machine}` has over {DECLARED_TABLES_MAX} tables")),
        }
    }

    /// Finds the tables of the earlier versions by undoing the changes.
    fn declare(
        &mut self,
        newest: Option<&[AnyTable]>,
        mut listed: Vec<ListedChange>,
    ) -> Result<(), String> {
        let Some(newest) = newest else {
            let mistake = "has `change_tables`, so it must list its tables in `TABLES`";
            return if listed.is_empty() { Ok(()) } else { Err(mistake.to_owned()) };
        };
        if listed.len() > TABLE_CHANGES_MAX {
            return Err(format!("has over {TABLE_CHANGES_MAX} changes of tables: delete old ones"));
        }
        let mut tables = Vec::from_iter(newest.iter().map(Declared::new));
        listed.sort_by_key(|change| change.version);
        for change in listed.into_iter().rev() {
            let (version, name, own) = (change.version, change.new.name, self.version());
            let explain =
                |why| format!("changes the table {name:?} in version {version}, but {why}");
            if !(2..=own).contains(&version) {
                return Err(explain(format!("that must be from 2 to its `VERSION`, {own}")));
            }
            self.tables.entry(version).or_insert_with(|| tables.clone());
            let change = undo(change, &mut tables).map_err(explain)?;
            let action = change.action.name();
            if self.changes.iter().any(|it| it.id == change.id && it.action.name() == action) {
                return Err(explain("does so twice: combine the two calls".to_owned()));
            }
            self.changes.insert(0, change);
        }
        self.tables.insert(0, tables);
        Ok(())
    }

    #[inline]
    pub fn version(&self) -> u32 {
        self.description.version
    }

    /// Returns the tables of `version`. A table that starts empty belongs to the earlier versions too.
    pub fn tables_at(&self, version: u32) -> &[Declared] {
        self.tables.range(..=version).next_back().map_or(&[], |(_, tables)| tables)
    }

    /// Fails if the program no longer knows how to change the tables of `version`.
    pub fn check_version(&self, version: u32) -> Result<(), String> {
        let oldest = self.description.oldest;
        if version >= oldest {
            return Ok(());
        }
        Err(format!(
            "its tables have version {version}, but this program's oldest is {oldest}: upgrade it \
             with an earlier release first, and take a snapshot"
        ))
    }

    /// Returns the positions of the changes that lead from one version to another.
    pub fn between(&self, from: u32, to: u32) -> Range<usize> {
        let after = |version| self.changes.partition_point(|it| it.id.version <= version);
        after(from)..after(to.max(from))
    }

    /// Returns the position of a conversion that a shard has not finished.
    pub fn conversion(&self, id: &ChangeId) -> Result<usize, String> {
        let is_it = |it: &Change| it.id == *id && matches!(it.action, Action::Convert(_));
        self.changes.iter().position(is_it).ok_or_else(|| id.explain_absence())
    }

    /// Returns the `changes` that the rows of `table` meet, with their positions.
    pub fn path<'a>(
        &'a self,
        table: &'a TableId,
        changes: Range<usize>,
    ) -> impl Iterator<Item = (usize, &'a Change)> {
        let mut table = Some(table);
        changes.map(|at| (at, &self.changes[at])).filter(move |(_, change)| {
            let is_met = table == Some(&change.old.id);
            match change.action {
                Action::Convert(_) | Action::Rename if is_met => table = Some(&change.id.table),
                Action::Clear | Action::Drop if is_met => table = None,
                _ => {}
            }
            is_met
        })
    }

    /// Passes a row of `table` through `changes`, and gives the rows of filled tables to `take`.
    pub fn follow_row(
        &self,
        table: &TableId,
        changes: Range<usize>,
        (key, value): (&[u8], &[u8]),
        take: &mut TakeRow<'_>,
    ) -> Result<(), String> {
        let mut value = Cow::Borrowed(value);
        for (at, change) in self.path(table, changes.clone()) {
            match &change.action {
                Action::Convert(convert) => value = convert(&value)?.into(),
                Action::Fill(rows) => {
                    for (key, value) in rows(key, &value)? {
                        self.follow_row(
                            &change.id.table,
                            at + 1..changes.end,
                            (&key, &value),
                            take,
                        )?;
                        take(at, &key, value)?;
                    }
                }
                Action::Rename | Action::Clear | Action::Drop => {}
            }
        }
        Ok(())
    }

    /// Fails if a conversion among the `changes` has two results for this `value` of `table`. Each read converts a
    /// row anew until a step has rewritten it, so the row would seem to change by itself.
    pub fn check_conversions(
        &self,
        table: &TableId,
        changes: Range<usize>,
        value: &[u8],
    ) -> Result<(), String> {
        let mut value = Cow::Borrowed(value);
        for (_, change) in self.path(table, changes) {
            let Action::Convert(convert) = &change.action else { continue };
            let (first, second) = (convert(&value)?, convert(&value)?);
            // Equal hash maps may have other bytes.
            if first != second && digest_stored(&first) != digest_stored(&second) {
                return Err(format!(
                    "`convert` gives a value in the table {:?} another result each time: to give rows \
                     random values or the time, `fill` a new table and `drop` the old one",
                    change.old.id.name
                ));
            }
            value = first.into();
        }
        Ok(())
    }
}

impl Change {
    pub fn is_fill(&self) -> bool {
        matches!(self.action, Action::Fill(_))
    }

    pub fn explain_duplicate(&self) -> String {
        format!(
            "the table {:?} cannot be filled, because two rows of {:?} give the same key: change one \
             of them, or make their own keys a part of the new ones",
            self.id.table.name, self.old.id.name
        )
    }
}

impl Declared {
    fn new(table: &AnyTable) -> Self {
        Self { id: table.id(), table: *table }
    }

    /// Returns the position of `wanted`. It may have a later name that no table has yet.
    pub fn find(tables: &[Self], wanted: &AnyTable) -> Option<usize> {
        let fits = |it: &Self| (it.table.row_type)() == (wanted.row_type)();
        let by_name = tables.iter().position(|it| it.id.name == wanted.name && fits(it));
        by_name.or_else(|| tables.iter().position(|it| it.table.name == wanted.name && fits(it)))
    }
}

/// Turns the `tables` after a change into those before it.
fn undo(change: ListedChange, tables: &mut Vec<Declared>) -> Result<Change, String> {
    let ListedChange { version, old, new, action } = change;
    let find = |tables: &[Declared], table: &AnyTable| {
        Declared::find(tables, table).ok_or_else(|| {
            format!(
                "then has no table {:?} with rows of `{}`: list it in `TABLES` or in a later change, \
                 and check the order of the changes and the old names in later ones",
                table.name,
                (table.row_type)()
            )
        })
    };
    let after = match action {
        Action::Drop => Declared::new(&old),
        _ => find(tables, &new).map(|at| tables.remove(at))?,
    };
    let before = match action {
        Action::Fill(_) => tables[find(tables, &old)?].clone(),
        Action::Rename => Declared { id: old.id(), table: after.table },
        Action::Clear => after.clone(),
        // A later version may have renamed both.
        Action::Convert(_) if old.name == new.name => Declared { id: after.id.clone(), table: old },
        Action::Convert(_) | Action::Drop => Declared::new(&old),
    };
    // Any other table with that name is new.
    tables.retain(|it| it.id != before.id);
    tables.push(before.clone());
    Ok(Change { id: ChangeId { version, table: after.id }, old: before, action, fit: new.fit })
}
