//! The checks of a shard's data against its program. None of them changes the shard.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashSet;

use coracle_base::LogIndex;
use coracle_base::panics::contain_panic;
use coracle_codec::format;
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::upgrade::Answer;
use coracle_tables::row_map::Order;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::changes::Action;
use super::description::Part;
use super::layout::{Layout, TableId};
use super::open::{OpenTable, OpenTables};
use super::program::Declared;
use super::steps::{Step, lacks_version};
use crate::limits::{
    REHEARSED_KEYS_MAX, RETRIED_FIELDS_BYTES_MAX, STEP_BYTES, STEP_ROWS_MAX, SWITCH_ROWS_MAX,
};
use crate::typed::Context;
use crate::typed::machine::Machine;
use crate::typed::overlay::Overlay;
use crate::typed::rows::{Rows, first_row, past};
use crate::typed::runner::decode_fields;

/// The keys of all rows lie between these. No name of a table starts with the byte 255.
const ALL_ROWS: [&[u8]; 2] = [&[1], &[u8::MAX; 2]];

/// The progress of a replica's rehearsal. Writes are checked too while it exists, so a row need not
/// be read again.
#[derive(Default)]
pub(super) struct Rehearsal {
    /// The rows that are left to read.
    unread: Vec<Unread>,
    /// The hashes of the first keys of filled tables.
    keys: RefCell<HashSet<u64>>,
    pub failure: OnceCell<String>,
    /// The highest version that fields which take long to copy have reached in a trial.
    reached_by_large_fields: u32,
    /// Whether this belongs to the copy of the tables on which `migrate` is tried.
    pub is_trial: bool,
    /// Whether `migrate` has asked for the shard's name in this trial, before the log had it.
    lacked_name: Cell<bool>,
}

struct Unread {
    home: TableId,
    start: Vec<u8>,
    end: Vec<u8>,
}

impl OpenTables {
    /// Reads the layout of a state that was opened or received. Fails unless the program knows all its
    /// tables, and can read the first row of each.
    pub(crate) fn load(&mut self, rows: &dyn Rows) -> Result<(), String> {
        self.close_all();
        self.layout = Layout::load(rows)?;
        self.descriptions.mistake().map_or(Ok(()), Err)?;
        self.descriptions.check_changes()?;
        let (program, layout) = (self.program(), self.layout());
        if let Some(filling) = &layout.filling {
            if filling.target > program.version() {
                return Err(lacks_version(filling.target, program.version()));
            }
            let changes = &program.changes[program.between(versions::in_effect(), filling.target)];
            let fills = Vec::from_iter(changes.iter().filter(|it| it.is_fill()).map(|it| &it.id));
            if fills.len() != filling.homes.len()
                || filling.homes.keys().any(|it| !fills.contains(&it))
            {
                return Err(format!(
                    "it fills other tables for version {} than this program: restore that version's \
                     part of `change_tables`",
                    filling.target
                ));
            }
        }
        let mut unfinished = layout.converted.values().flat_map(|it| &it.unfinished);
        unfinished.try_for_each(|it| program.conversion(it).map(drop))?;
        // A machine without a list reads no rows. Any that it has left behind hold up its next version.
        if program.description.tables.is_none() {
            return Ok(());
        }
        for (home, value) in stored_homes(rows) {
            if let Some(Declared { id, table }) = self.kept_in(&home)? {
                let value = self.current(&self.resolve(id.clone(), table)?, &value)?;
                (table.check_value)(table.name, &value).map_err(advise)?;
            }
        }
        Ok(())
    }

    /// Returns the table in `home`, unless the next version discards its rows.
    fn kept_in(&self, home: &TableId) -> Result<Option<&Declared>, String> {
        let program = self.program();
        let later = program.between(versions::in_effect(), u32::MAX);
        Ok(self.declared_in(home)?.filter(|table| {
            let next = program.path(&table.id, later).next();
            !next.is_some_and(|(_, change)| matches!(change.action, Action::Drop))
        }))
    }

    /// Passes the next rows through all later versions.
    pub(crate) fn rehearse(&mut self, rows: &dyn Rows, from_start: bool) -> Answer {
        let from_start = from_start || self.rehearsal.is_none();
        let mut rehearsal = self.rehearsal.take().unwrap_or_default();
        let read = contain_panic(|| {
            if from_start {
                (rehearsal.failure, rehearsal.keys) = Default::default();
                rehearsal.unread = self.rows_to_read(rows)?;
            }
            self.read_next(rows, &mut rehearsal)
        });
        if let Err(reason) = read.and_then(|it| it) {
            rehearsal.failure.get_or_init(|| reason);
        }
        let answer = match rehearsal.failure.get() {
            Some(reason) => Answer::Failed(reason.clone()),
            None if rehearsal.unread.is_empty() => Answer::Done,
            None => Answer::More,
        };
        if answer != Answer::More {
            (rehearsal.unread, rehearsal.keys) = Default::default();
        }
        self.rehearsal = Some(rehearsal);
        answer
    }

    fn rows_to_read(&self, rows: &dyn Rows) -> Result<Vec<Unread>, String> {
        let mut unread = Vec::new();
        // A replica that runs the old program may write to a table that is empty here.
        let described = self.descriptions.binding().and_then(|it| it.tables.as_ref());
        described.into_iter().flatten().try_for_each(|(id, _)| self.declared(id).map(drop))?;
        for (home, _) in stored_homes(rows) {
            let changed = self.kept_in(&home)?.filter(|table| !self.is_unchanged(&table.id));
            if let Some(last) = changed.and_then(|_| home.last_key(rows)) {
                unread.push(Unread { start: home.prefix(), end: past(&last), home });
            }
        }
        Ok(unread)
    }

    /// Returns true if this program reads the rows of `table` exactly as the one of the version in effect does. A
    /// replayed kind may have changed its types without a new version, so its description proves nothing.
    fn is_unchanged(&self, table: &TableId) -> bool {
        let program = self.program();
        let later = program.between(versions::in_effect(), u32::MAX);
        let old = self.descriptions.binding().and_then(|it| it.tables.as_ref()?.get(table));
        let new = program.description.tables.as_ref().and_then(|tables| tables.get(table));
        !self.choices.is_replayed
            && old.is_some_and(|old| old.is_complete() && Some(old) == new)
            && program.path(table, later).next().is_none()
    }

    fn read_next(&self, rows: &dyn Rows, rehearsal: &mut Rehearsal) -> Result<(), String> {
        let (program, mut count, mut bytes) = (self.program(), 0, 0);
        let later = program.between(versions::in_effect(), u32::MAX);
        while let Some(unread) = rehearsal.unread.pop() {
            let Some(Declared { id, table }) = self.kept_in(&unread.home)? else { continue };
            let open = self.resolve(id.clone(), table)?;
            let old = self.descriptions.binding().and_then(|it| it.tables.as_ref()?.get(id));
            let mut scan = rows.scan(&unread.start, &unread.end, Order::Ascending);
            while let Some((key, stored)) = scan.next() {
                if count >= STEP_ROWS_MAX || bytes >= STEP_BYTES {
                    rehearsal.unread.push(Unread { start: key.to_vec(), ..unread });
                    return Ok(());
                }
                (count, bytes) = (count + 1, bytes + key.len() + stored.len());
                let (key, value) = (&key[open.prefix.len()..], self.current(&open, stored)?);
                (table.check_value)(table.name, &value).map_err(advise)?;
                old.map_or(Ok(()), |old| (table.check_growth)(&value, old))
                    .map_err(|it| format!("in the table {:?}, {it}", table.name))?;
                program.check_conversions(id, later.clone(), &value)?;
                program.follow_row(id, later.clone(), (key, &value), &mut |at, key, value| {
                    bytes += key.len() + value.len();
                    let (keys, hash) = (rehearsal.keys.get_mut(), hash_key(at, key));
                    let has_room = keys.len() < REHEARSED_KEYS_MAX;
                    let is_new = if has_room { keys.insert(hash) } else { !keys.contains(&hash) };
                    if is_new { Ok(()) } else { Err(program.changes[at].explain_duplicate()) }
                })?;
            }
        }
        Ok(())
    }

    /// Checks a write that is about to happen, because its row may have been read already.
    pub(super) fn rehearse_write(
        &self,
        rows: &dyn Rows,
        table: &OpenTable,
        key: &[u8],
        value: Option<&[u8]>,
    ) {
        let (program, Some(rehearsal)) = (self.program(), &self.rehearsal) else { return };
        let later = program.between(versions::in_effect(), u32::MAX);
        let (own, mut old, mut keys) =
            (&key[table.prefix.len()..], Vec::new(), rehearsal.keys.borrow_mut());
        // A row that is still unread may take over one of its keys.
        if !keys.is_empty() && rows.get(key, &mut old) && self.make_current(table, &mut old).is_ok()
        {
            let _ = program.follow_row(&table.id, later.clone(), (own, &old), &mut |at, key, _| {
                keys.remove(&hash_key(at, key));
                Ok(())
            });
        }
        let Some(value) = value else { return };
        let passed = program.check_conversions(&table.id, later.clone(), value).and_then(|()| {
            program.follow_row(&table.id, later, (own, value), &mut |_, _, _| Ok(()))
        });
        if let Err(reason) = passed {
            self.fail_rehearsal(reason);
        }
    }

    /// Like [`rehearse_write`](Self::rehearse_write), for a row of an outcome. Its leader may have the old program.
    #[inline]
    pub(crate) fn rehearse_stored_write(&self, rows: &dyn Rows, key: &[u8], stored: Option<&[u8]>) {
        // A leader that fills tables has the new program, and has checked the write itself.
        let is_rehearsing = self.rehearsal.is_some() && self.layout().filling.is_none();
        if is_rehearsing && let Err(reason) = self.rehearse_stored(rows, key, stored) {
            self.fail_rehearsal(reason);
        }
    }

    fn rehearse_stored(
        &self,
        rows: &dyn Rows,
        key: &[u8],
        stored: Option<&[u8]>,
    ) -> Result<(), String> {
        let is_row = (ALL_ROWS[0]..ALL_ROWS[1]).contains(&key);
        let is_ahead = self.program().version() > versions::in_effect();
        let Some(home) = TableId::of_row(key).filter(|_| is_row && is_ahead) else { return Ok(()) };
        let Some(Declared { id, table }) = self.kept_in(&home)? else { return Ok(()) };
        let open = self.resolve(id.clone(), table)?;
        let value = stored.map(|stored| self.current(&open, stored)).transpose()?;
        if let Some(value) = &value {
            (table.check_value)(table.name, value).map_err(advise)?;
        }
        contain_panic(|| self.rehearse_write(rows, &open, key, value.as_deref()))
    }

    /// Tries the switch to `target` on a copy of the `fields`, and on an overlay of the `rows`.
    pub(crate) fn try_switch<M: Machine>(
        &mut self,
        (fields, rows): (&M, &dyn Rows),
        target: u32,
        index: LogIndex,
    ) -> Answer {
        if self.has_failed_fill(rows) {
            let stop = |()| Answer::Step(Step { stops: true, ..Step::default() }.encode());
            return self.verdict().map_or_else(Answer::Failed, stop);
        }
        let mut rows = Overlay::new(rows);
        let mut try_all = || {
            self.verdict()?;
            let (mut trial, answer) = self.begin_trial(&mut rows, target)?;
            if self.rehearsal.get_or_insert_default().reached_by_large_fields >= target {
                return Ok(answer);
            }
            let bytes = format::encode_state(fields)
                .map_err(|reason| format!("its fields cannot be saved: {reason}"))?;
            let is_large = bytes.len() > RETRIED_FIELDS_BYTES_MAX;
            let mut copy = self.copy_fields::<M>(bytes)?;
            let is_conclusive = trial.migrate_to(&mut rows, target, &mut |rows, tables| {
                Context::migrate(&mut copy, rows, tables, index)
            })?;
            if is_large && is_conclusive {
                self.rehearsal.get_or_insert_default().reached_by_large_fields = target;
            }
            Ok(answer)
        };
        contain_panic(&mut try_all).and_then(|it| it).unwrap_or_else(Answer::Failed)
    }

    fn verdict(&self) -> Result<(), String> {
        self.rehearsal.as_ref().and_then(|it| it.failure.get().cloned()).map_or(Ok(()), Err)
    }

    /// Fields that the old program could not store differ between replicas, depending on the entry
    /// from which each has run this program.
    fn copy_fields<M: Machine>(&self, mut bytes: Vec<u8>) -> Result<M, String> {
        let fit =
            |it: &mut _| self.descriptions.fit(Part::Fields, it, format::fit_state::<M>, &|| None);
        if let Ok(mut first) = format::encode_state(&M::default()) {
            fit(&mut first).map_err(|it| format!("its `Default` state has changed: {it}"))?;
        }
        fit(&mut bytes)?;
        decode_fields(&bytes)
    }

    /// Returns a copy of the tables that has taken the step of a switch, and the answer if it passes.
    fn begin_trial(&self, rows: &mut dyn Rows, target: u32) -> Result<(Self, Answer), String> {
        let (mut trial, next) =
            (Self::new(self.descriptions.clone(), self.choices), self.descriptions.exactly(target));
        trial.layout.clone_from(&self.layout);
        trial.rehearsal = Some(Box::new(Rehearsal { is_trial: true, ..Rehearsal::default() }));
        next.iter().for_each(|it| trial.descriptions.assume(it.clone()));
        trial.start_filling(rows, target);
        let pieces = trial.measure(rows, &mut trial.layout().fills(), SWITCH_ROWS_MAX);
        trial.work(rows, &pieces)?;
        trial.verdict()?;
        let next = next.map(|next| self.descriptions.with_messages(next, versions::scope::rules()));
        let description = next.as_deref().cloned();
        let step = Step { description, target: Some(target), pieces, stops: false };
        let answer = match trial.layout().fills().next() {
            None => Answer::Switch(step.encode()),
            Some(_) => Answer::Step(Step { pieces: Vec::new(), ..step }.encode()),
        };
        Ok((trial, answer))
    }

    /// Returns true if this is a trial, which then decides nothing. Only a leader with the new program
    /// puts the name in the log, and all replicas repeat their trial after that.
    pub(crate) fn excuses_missing_name(&self) -> bool {
        let Some(trial) = self.rehearsal.as_ref().filter(|rehearsal| rehearsal.is_trial) else {
            return false;
        };
        trial.lacked_name.set(true);
        true
    }

    /// Returns false if only a later trial can tell, because `migrate` needs the rows of the last step, or
    /// the shard's name.
    fn migrate_to(
        &mut self,
        rows: &mut dyn Rows,
        target: u32,
        migrate: &mut dyn FnMut(&mut dyn Rows, &Self) -> Result<(), String>,
    ) -> Result<bool, String> {
        let filling = self.layout().filling.as_ref().filter(|_| self.layout().fills().count() > 0);
        let partial = Vec::from_iter(filling.iter().flat_map(|it| it.homes.keys().cloned()));
        let mut has_seen_a_part = false;
        let mut migrate = |rows: &mut dyn Rows, tables: &Self| {
            let result = contain_panic(|| migrate(rows, tables));
            has_seen_a_part |=
                tables.iter().any(|open| partial.iter().any(|it| it.table == open.id));
            result.unwrap_or_else(|text| Err(format!("it panicked: {text}")))
        };
        let result = (versions::in_effect() + 1..=target).try_for_each(|version| {
            versions::with_version(version, || self.switch(rows, version, &mut migrate))
        });
        if self.rehearsal.as_ref().is_some_and(|trial| trial.lacked_name.get()) {
            return Ok(false);
        }
        self.verdict().and(if has_seen_a_part { Ok(false) } else { result.map(|()| true) })
    }
}

fn hash_key(fill: usize, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, fill as u64)
}

/// Returns each home that has rows, with its first value.
fn stored_homes(rows: &dyn Rows) -> impl Iterator<Item = (TableId, Vec<u8>)> {
    let mut start = ALL_ROWS[0].to_vec();
    std::iter::from_fn(move || {
        let (key, value) = first_row(rows, &start, ALL_ROWS[1], Order::Ascending)?;
        let home = TableId::of_row(&key)?;
        start = past(&home.prefix());
        Some((home, value))
    })
}

fn advise(reason: String) -> String {
    format!(
        "{reason}; keep the old type, give old names a `#[serde(alias)]`, or convert the table in \
         `change_tables` with a new version"
    )
}
