//! The replicated work on a shard's tables: bounded steps over their rows, and the switch.
//!
//! The leader measures the next rows, and a step names the key at which it ends. All replicas thus stop
//! at the same row, and a repeated step does nothing. Only the log stops a fill, so a program with a
//! corrected function replays a failed one to the same result.

use std::sync::Arc;

use bytes::Bytes;
use coracle_codec::format;
use coracle_shard::machine::versions;
use coracle_tables::row_map::Order;
use serde::{Deserialize, Serialize};

use super::changes::Action;
use super::description::{Description, Descriptions};
use super::layout::{
    FAILED_FILL_KEY, Filling, GENERATIONS, Layout, TableId, Task, TaskKind, encode_record,
};
use super::open::{Copied, OpenTable, OpenTables};
use super::program::Change;
use crate::limits::{
    REFILL_BYTES_MAX, ROW_OVERHEAD_BYTES, STEP_BYTES, STEP_ROWS_MAX, STEP_ROWS_MIN,
};
use crate::typed::rows::Rows;
use coracle_shard::machine::outcome::Record;

const FILL_HAS_FAILED: &str = "a row could not be copied into a new table";

/// Its parts apply in this order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Step {
    pub description: Option<Description>,
    /// Starts to fill the tables for a switch to this version, unless that has begun.
    pub target: Option<u32>,
    pub pieces: Vec<Piece>,
    /// Whether the hidden tables are discarded.
    pub stops: bool,
}

/// A part of a task.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Piece {
    pub kind: TaskKind,
    pub home: TableId,
    /// The first key that is left, unless the task ends.
    pub until: Option<Vec<u8>>,
}

impl Step {
    pub fn encode(&self) -> Bytes {
        encode_record(self).into()
    }
}

/// The writes that a task makes for one row.
enum Visit {
    Copy(Vec<Copied>),
    Replace(Option<Vec<u8>>),
    Skip,
}

impl Visit {
    fn bytes(&self) -> usize {
        match self {
            Self::Copy(all) => {
                all.iter().map(|it| it.1.len() + it.2.len() + ROW_OVERHEAD_BYTES).sum()
            }
            Self::Replace(value) => value.as_ref().map_or(0, Vec::len),
            Self::Skip => 0,
        }
    }
}

/// Steps.
impl OpenTables {
    /// Returns the step that continues the unfinished tasks.
    pub(crate) fn next_step(&self, rows: &dyn Rows) -> Option<Bytes> {
        if self.has_failed_fill(rows) {
            return Some(Step { stops: true, ..Step::default() }.encode());
        }
        let tasks = &self.layout().tasks;
        // Small steps at first keep the many small shards of a core from holding it for long.
        let most = (tasks.first()?.visited as usize).clamp(STEP_ROWS_MIN, STEP_ROWS_MAX);
        let pieces = self.measure(rows, &mut tasks.iter(), most);
        (!pieces.is_empty()).then(|| Step { pieces, ..Step::default() }.encode())
    }

    /// Like [`next_step`](Self::next_step), but stops a fill, whose rows would keep the node full.
    pub(crate) fn freeing_step(&mut self, rows: &dyn Rows) -> Option<Bytes> {
        let Some(fill) = self.layout().fills().next() else { return self.next_step(rows) };
        let source = &self.layout().table_in(&fill.home)?.name;
        let reason = format!(
            "memory or the disk became full while a table was filled from {source:?}: make room for \
             both tables"
        );
        self.rehearsal.get_or_insert_default().failure.get_or_init(|| reason);
        Some(Step { stops: true, ..Step::default() }.encode())
    }

    /// Returns the parts of `tasks` that fit into a step of at `most` rows.
    pub(super) fn measure(
        &self,
        rows: &dyn Rows,
        tasks: &mut dyn Iterator<Item = &Task>,
        most: usize,
    ) -> Vec<Piece> {
        let (mut pieces, mut count, mut bytes) = (Vec::new(), 0, 0);
        for task in tasks {
            let Ok(table) = self.table_of(task) else { break };
            let piece = |until| Piece { kind: task.kind, home: task.home.clone(), until };
            let (mut scan, before) = (rows.scan(&task.start, &task.end, Order::Ascending), count);
            while let Some((key, value)) = scan.next() {
                let fits = count < most && bytes < STEP_BYTES;
                match fits.then(|| self.visit(rows, task, table.as_ref(), key, value)) {
                    Some(Ok(visit)) => bytes += key.len() + value.len() + visit.bytes(),
                    Some(Err(_)) if task.kind == TaskKind::Fill => bytes = STEP_BYTES,
                    // A step over that row would suspend all replicas, whereas no command may need it.
                    end => {
                        if let Some(Err(reason)) = end {
                            coracle_wal::log_error!(
                                "a conversion waits for a corrected program: {reason}"
                            );
                        }
                        pieces.extend((count > before).then(|| piece(Some(key.to_vec()))));
                        return pieces;
                    }
                }
                count += 1;
            }
            pieces.push(piece(None));
        }
        pieces
    }

    /// Applies an encoded step. After an error, the replica must be suspended.
    pub(crate) fn apply_step(&mut self, rows: &mut dyn Rows, step: &[u8]) -> Result<(), String> {
        let step: Step = format::decode_request(step)?;
        if let Some(target) = step.target {
            self.check_version(target.into())?;
            if let Some(recorder) = rows.recorder() {
                recorder.add(Record::NeedsVersion(target.into()), 0);
            }
        }
        step.description.into_iter().for_each(|it| self.descriptions.record(it));
        step.target.into_iter().for_each(|target| self.start_filling(rows, target));
        self.work(rows, &step.pieces)?;
        if step.stops {
            if self.has_failed_fill(rows) {
                self.fail_rehearsal(FILL_HAS_FAILED.to_owned());
            }
            self.stop_filling(rows);
        }
        self.save(rows);
        Ok(())
    }

    /// Fails unless the program has the version for which a step fills tables.
    pub(crate) fn check_version(&self, needed: u64) -> Result<(), String> {
        let (needed, own) = (needed.try_into().unwrap_or(u32::MAX), self.program().version());
        if needed > own { Err(lacks_version(needed, own)) } else { Ok(()) }
    }

    /// Returns what a step or a switch changes here. A leader puts it back after it has recorded their outcome.
    pub(crate) fn copy_replicated_part(&self) -> (Descriptions, Option<Box<Layout>>) {
        (self.descriptions.clone(), self.layout.clone())
    }

    pub(crate) fn restore_replicated_part(&mut self, part: (Descriptions, Option<Box<Layout>>)) {
        self.close_all();
        (self.descriptions, self.layout) = part;
        // A `migrate` that has panicked has not ended its command.
        self.mirrored.get_mut().clear();
        self.is_migrating = false;
    }

    /// Adopts the layout that the outcome of a step or a switch has stored in `rows`.
    pub(crate) fn follow_outcome(
        &mut self,
        rows: &dyn Rows,
        had_failed_fill: bool,
    ) -> Result<(), String> {
        self.close_all();
        self.layout = Layout::load(rows)?;
        if versions::in_effect() >= self.program().version() {
            self.rehearsal = None;
        } else if had_failed_fill && self.layout().filling.is_none() {
            self.fail_rehearsal(FILL_HAS_FAILED.to_owned());
        }
        self.descriptions.check_changes()
    }

    fn layout_mut(&mut self) -> &mut Layout {
        self.close_all();
        self.layout.get_or_insert_default()
    }

    fn save(&mut self, rows: &mut dyn Rows) {
        self.layout.take_if(|layout| !layout.save(rows));
        rows.end_command(true);
    }

    pub(crate) fn has_failed_fill(&self, rows: &dyn Rows) -> bool {
        self.layout().filling.is_some() && rows.get(FAILED_FILL_KEY, &mut Vec::new())
    }

    pub(super) fn work(&mut self, rows: &mut dyn Rows, pieces: &[Piece]) -> Result<(), String> {
        for Piece { kind, home, until } in pieces {
            let tasks = &self.layout().tasks;
            if let Some(at) = tasks.iter().position(|it| it.kind == *kind && it.home == *home) {
                let table = self.table_of(&tasks[at])?;
                while !self.advance(rows, at, table.as_ref(), until.as_deref())? {}
            }
        }
        Ok(())
    }

    /// Visits some rows of the task at `at`. Returns true if it has reached `until`, or else its end.
    fn advance(
        &mut self,
        rows: &mut dyn Rows,
        at: usize,
        table: Option<&OpenTable>,
        until: Option<&[u8]>,
    ) -> Result<bool, String> {
        let (task, mut visits) = (&self.layout().tasks[at], Vec::new());
        let until = until.map(|it| it.min(&task.end[..]).max(&task.start[..]));
        let mut scan = rows.scan(&task.start, until.unwrap_or(&task.end), Order::Ascending);
        let (next, has_arrived) = loop {
            match scan.next() {
                None => break (until.map(<[u8]>::to_vec), true),
                Some((key, _)) if visits.len() >= STEP_ROWS_MAX => {
                    break (Some(key.to_vec()), false);
                }
                Some((key, it)) => {
                    visits.push((key.to_vec(), self.visit(rows, task, table, key, it)))
                }
            }
        };
        drop(scan);
        let count = visits.len();
        let written = visits.into_iter().try_for_each(|(key, visit)| {
            match visit? {
                Visit::Copy(copies) => self.add_copies(rows, copies)?,
                Visit::Replace(value) => rows.set(&key, value.as_deref()),
                Visit::Skip => {}
            }
            Ok(())
        });
        match written {
            Err(reason) if task.kind == TaskKind::Fill => self.fail_fill(rows, reason),
            written => written?,
        }
        let layout = self.layout_mut();
        if let Some(next) = next {
            let task = &mut layout.tasks[at];
            (task.start, task.visited) = (next, task.visited + count as u64);
        } else if let Task { kind: TaskKind::Convert, home, .. } = layout.tasks.remove(at) {
            layout.converted.entry(home).or_default().unfinished.clear();
        }
        Ok(has_arrived)
    }

    /// Returns the table whose rows `task` visits, unless it deletes them.
    fn table_of(&self, task: &Task) -> Result<Option<OpenTable>, String> {
        self.declared_in(&task.home)?.map(|it| self.resolve(it.id.clone(), &it.table)).transpose()
    }

    fn visit(
        &self,
        rows: &dyn Rows,
        task: &Task,
        table: Option<&OpenTable>,
        key: &[u8],
        stored: &[u8],
    ) -> Result<Visit, String> {
        Ok(match (task.kind, table) {
            (TaskKind::Delete, _) => Visit::Replace(None),
            (TaskKind::Fill, Some(table)) => {
                Visit::Copy(self.copies(table, key, &self.current(table, stored)?)?)
            }
            (TaskKind::Convert, Some(table)) if !table.is_current(stored) => {
                let mut value = self.current(table, stored)?.into_owned();
                if table.is_ahead {
                    self.fit(rows, table, key, &mut value)?;
                }
                table.mark(&mut value);
                Visit::Replace(Some(value))
            }
            _ => Visit::Skip,
        })
    }

    pub(super) fn start_filling(&mut self, rows: &mut dyn Rows, target: u32) {
        let (program, version) = (Arc::clone(self.descriptions.program()), versions::in_effect());
        if target <= version || self.layout().filling.as_ref().is_some_and(|it| it.target == target)
        {
            return;
        }
        self.stop_filling(rows);
        let changes = program.between(version, target);
        let fills = program.changes[changes].iter().filter(|it| it.is_fill());
        let homes = Vec::from_iter(fills.map(|it| (it.id.clone(), self.layout_mut().new_home())));
        if homes.is_empty() {
            return;
        }
        self.layout_mut().filling = Some(Filling { target, homes: homes.into_iter().collect() });
        self.add_fills(rows, target);
    }

    /// Starts a task for each table from which the versions up to `target` fill others.
    fn add_fills(&mut self, rows: &dyn Rows, target: u32) {
        let (program, version) = (Arc::clone(self.descriptions.program()), versions::in_effect());
        let (changes, layout) = (program.between(version, target), self.layout_mut());
        let mut sources = Vec::from_iter(program.tables_at(version).iter().map(|it| &it.id));
        sources.retain(|id| program.path(id, changes.clone()).any(|(_, it)| it.is_fill()));
        // Another release may declare them in another order.
        sources.sort_unstable();
        for id in sources {
            layout.add_task(rows, TaskKind::Fill, &layout.home_of(id).clone());
        }
    }

    fn stop_filling(&mut self, rows: &mut dyn Rows) {
        let Some(filling) = self.layout.as_mut().and_then(|it| it.filling.take()) else { return };
        let layout = self.layout_mut();
        layout.tasks.retain(|task| task.kind != TaskKind::Fill);
        filling.homes.values().for_each(|home| layout.discard(rows, home));
        rows.set(FAILED_FILL_KEY, None);
    }
}

/// The switch.
impl OpenTables {
    /// Takes the tables to `version`, which follows the one that they have, and calls `migrate`.
    pub(crate) fn migrate(
        &mut self,
        rows: &mut dyn Rows,
        version: u32,
        migrate: &mut dyn FnMut(&mut dyn Rows, &Self) -> Result<(), String>,
    ) -> Result<(), String> {
        versions::with_version(version, || {
            self.finish_filling(rows, version)?;
            self.switch(rows, version, migrate)
        })
    }

    /// Completes the tables that `version` fills. That is left to do only behind a wrapper that keeps
    /// the engine's steps from the machine, or if a fill has failed here but not on the leader.
    fn finish_filling(&mut self, rows: &mut dyn Rows, version: u32) -> Result<(), String> {
        versions::with_version(version.saturating_sub(1), || {
            if self.layout().filling.is_none() {
                self.start_filling(rows, version);
            } else if self.has_failed_fill(rows) {
                self.restart_filling(rows)?;
            }
            let whole = |it: &Task| Piece { kind: it.kind, home: it.home.clone(), until: None };
            let pieces = Vec::from_iter(self.layout().fills().map(whole));
            self.work(rows, &pieces)
        })
    }

    /// Empties the hidden tables, and starts their fills again. The build that has failed them may have
    /// been corrected since.
    fn restart_filling(&mut self, rows: &mut dyn Rows) -> Result<(), String> {
        let Some(Filling { target, homes }) = self.layout().filling.clone() else { return Ok(()) };
        homes.values().for_each(|home| self.layout_mut().discard(rows, home));
        self.add_fills(rows, target);
        let is_hidden = |home: &TableId| homes.values().any(|it| it == home);
        let mut bytes = 0;
        for task in &self.layout().tasks {
            let mut scan = rows.scan(&task.start, &task.end, Order::Ascending);
            let counts = task.kind == TaskKind::Fill || is_hidden(&task.home);
            while counts && let Some((key, value)) = scan.next() {
                bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
                if bytes > REFILL_BYTES_MAX {
                    return Err(format!(
                        "{FILL_HAS_FAILED}, which is too large to fill again at once: correct the \
                         program, and then replace this replica"
                    ));
                }
            }
        }
        rows.set(FAILED_FILL_KEY, None);
        let whole = |home| Piece { kind: TaskKind::Delete, home, until: None };
        self.work(rows, &Vec::from_iter(homes.into_values().map(whole)))
    }

    /// Makes the changes of `version`, which has just taken effect, and calls `migrate`.
    pub(crate) fn switch(
        &mut self,
        rows: &mut dyn Rows,
        version: u32,
        migrate: &mut dyn FnMut(&mut dyn Rows, &Self) -> Result<(), String>,
    ) -> Result<(), String> {
        self.descriptions.mistake().map_or(Ok(()), Err)?;
        self.descriptions.advance(version);
        self.descriptions.check_changes()?;
        let (program, last) = (Arc::clone(self.descriptions.program()), self.dropped_last(version));
        for change in &program.changes[program.between(version - 1, version)] {
            if !(matches!(change.action, Action::Drop)
                && last.iter().any(|it| it.id == change.old.id))
            {
                self.change(rows, change)?;
            }
        }
        self.layout.iter_mut().for_each(|it| drop(it.filling.take_if(|it| it.homes.is_empty())));
        self.close_all();
        self.is_migrating = true;
        migrate(rows, self)
            .map_err(|it| format!("the migration to version {version} fails: {it}"))?;
        self.is_migrating = false;
        last.iter().for_each(|table| self.empty(rows, &table.id));
        self.save(rows);
        // The switch of a lookahead may never be committed.
        let is_final = version == program.version() && rows.recorder().is_none();
        self.rehearsal.take_if(|it| !it.is_trial && is_final);
        Ok(())
    }

    fn change(&mut self, rows: &mut dyn Rows, change: &Change) -> Result<(), String> {
        let (old, new) = (&change.old.id, &change.id.table);
        let home = match change.action {
            Action::Clear | Action::Drop => {
                self.empty(rows, old);
                None
            }
            Action::Fill(_) => {
                let is_whole = !self.has_failed_fill(rows);
                let filling = self.layout_mut().filling.as_mut().filter(|_| is_whole);
                let home = filling.and_then(|it| it.homes.remove(&change.id));
                Some(home.ok_or(FILL_HAS_FAILED)?).filter(|it| it.last_key(rows).is_some())
            }
            Action::Convert(_) | Action::Rename => {
                if matches!(change.action, Action::Convert(_)) {
                    self.start_converting(rows, change)?;
                }
                if old == new { None } else { self.layout_mut().move_out(rows, old) }
            }
        };
        home.into_iter().for_each(|home| self.layout_mut().move_in(new, home));
        Ok(())
    }

    fn empty(&mut self, rows: &dyn Rows, table: &TableId) {
        let layout = self.layout_mut();
        layout.move_out(rows, table).inspect(|home| layout.discard(rows, home));
    }

    fn start_converting(&mut self, rows: &mut dyn Rows, change: &Change) -> Result<(), String> {
        let home = self.layout().home_of(&change.old.id).clone();
        let is_full = |layout: &Layout| {
            layout
                .converted
                .get(&home)
                .is_some_and(|it| it.unfinished.len() + 1 >= GENERATIONS.into())
        };
        // A new shard takes the rows of its first `migrate` through all versions at once.
        let is_its_task = |task: &Task| task.kind == TaskKind::Convert && task.home == home;
        if is_full(self.layout())
            && let Some(at) = self.layout().tasks.iter().position(is_its_task)
        {
            let mut table = self.resolve(change.old.id.clone(), &change.old.table)?;
            table.is_ahead = false;
            self.advance(rows, at, Some(&table), None)?;
        }
        let layout = self.layout_mut();
        if is_full(layout) {
            let name = &change.old.id.name;
            return Err(format!(
                "the table {name:?} cannot take {GENERATIONS} conversions at once: run an earlier \
                 release first"
            ));
        }
        if layout.add_task(rows, TaskKind::Convert, &home) {
            let converted = layout.converted.entry(home).or_default();
            converted.generation = converted.generation.wrapping_add(1) % GENERATIONS;
            converted.unfinished.push(change.id.clone());
        }
        Ok(())
    }
}

pub(super) fn lacks_version(needed: u32, own: u32) -> String {
    format!("it fills tables for machine version {needed}, but this program has version {own}")
}
