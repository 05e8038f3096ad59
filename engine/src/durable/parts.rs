//! [`Parts`]: an application's machine together with its [history](super::history), if it has one.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::records::{seal, unseal};
use crate::feed::{self, History, is_reserved};
use crate::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use crate::machine::versions::Schema;
use crate::{Apply, LogIndex};

/// Behaves like one machine. The history's records are stored among those of the engine.
pub(super) struct Parts {
    machine: Box<dyn DurableMachine>,
    pub(super) history: Option<History>,
    /// Whether the next chunk of a transfer belongs to the history.
    is_loading_history: bool,
}

impl Parts {
    pub(super) fn new(machine: Box<dyn DurableMachine>, history: Option<History>) -> Self {
        Self { machine, history, is_loading_history: false }
    }

    /// Returns a view of the application's state, without the history.
    pub(super) fn own_view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        self.machine.view()
    }

    /// Returns true if a flush would let the history remove files.
    pub(super) fn wants_flush(&self, flushed: LogIndex) -> bool {
        self.history.as_ref().is_some_and(|it| it.wants_flush(flushed, self.machine.disk_use()))
    }
}

impl DurableMachine for Parts {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        let mut records = self.machine.records()?;
        let has_history = records.iter().any(|(number, _)| *number >= feed::RECORDS_FROM);
        if !records.is_empty() && has_history != self.history.is_some() {
            // This must not count as damage, or every replica would erase its files.
            let with = if has_history { "with" } else { "without" };
            return Err(MachineError::failed(format!(
                "its files were written {with} a log for readers, which cannot be changed: start \
                 this node with the previous program"
            )));
        }
        if let Some(history) = self.history.as_mut().filter(|_| !records.is_empty()) {
            let own = records.extract_if(.., |(number, _)| *number >= feed::RECORDS_FROM);
            let own: Option<BTreeMap<_, _>> =
                own.map(|(number, record)| Some((number, unseal(record)?))).collect();
            history.open(
                &own.ok_or_else(|| MachineError::damaged("its record of the log is corrupt"))?,
            )?;
        }
        Ok(records)
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.machine.apply(entry, reply)?;
        self.history.as_mut().map_or(Ok(()), |history| history.append(entry.index, entry.payload))
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        let Some(history) = &mut self.history else { return self.machine.commit(commit) };
        let own = history
            .commit(commit.applied)?
            .into_iter()
            .map(|(number, it)| (number, it.and_then(seal)));
        let records = commit.records.iter().cloned().chain(own).collect();
        self.machine.commit(&Commit::new(commit.applied, records))
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        match &self.history {
            Some(history) if is_reserved(request) => history.answer(request, reply),
            _ => self.machine.query(request, reply),
        }
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        self.history.as_mut().map_or(Ok(()), History::sync)?;
        self.machine.flush()
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        let view = self.machine.view()?;
        Ok(match &mut self.history {
            Some(history) => history.view(view),
            None => view,
        })
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        self.machine.clear()?;
        self.is_loading_history = true;
        self.history.as_mut().map_or(Ok(()), History::clear)
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        match &mut self.history {
            Some(history) if self.is_loading_history => {
                self.is_loading_history = !history.load(chunk)?
            }
            _ => self.machine.load(chunk)?,
        }
        Ok(())
    }

    fn disk_use(&self) -> DiskUse {
        let own = self.machine.disk_use();
        DiskUse { bytes: own.bytes + self.history.as_ref().map_or(0, History::disk_bytes), ..own }
    }

    fn schema(&self) -> Schema {
        self.machine.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.machine.migrate(version)
    }

    fn is_batch_full(&self) -> bool {
        self.machine.is_batch_full()
    }

    fn durable_index(&self) -> LogIndex {
        self.machine.durable_index()
    }
}
