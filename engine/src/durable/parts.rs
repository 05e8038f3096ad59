//! [`Parts`]: an application's machine together with its [`Services`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::host::MachineFiles;
use super::records::{seal, unseal};
use crate::feed::{self, Durability, History, HistoryFiles, Retention, is_reserved};
use crate::machine::digests::Digest;
use crate::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use crate::machine::gauges::Gauges;
use crate::machine::stored_files::StoredFiles;
use crate::machine::versions::{Marker, Schema, scope};
use crate::services::{self, Services};
use crate::{Apply, ApplyRun, LogIndex, ShardId};

/// The application's state, and the digest of the services at the same entry.
pub(crate) type Compared = (Box<dyn StateView>, Digest);

/// Behaves like one machine. The records of the services are stored among those of the engine.
pub(super) struct Parts {
    machine: Box<dyn DurableMachine>,
    /// Others have only weak references between their steps, so it closes with the machine.
    pub(super) stored: Option<Arc<dyn StoredFiles>>,
    pub(super) services: Services,
    /// Whether questions about the feed are answered before it has started.
    pub(super) offers_feed: bool,
    /// Set while the state is [marked](MachineFiles::is_marked) as damaged.
    pub(super) mark: Option<(Arc<dyn MachineFiles>, ShardId)>,
}

impl Parts {
    pub(super) fn new(machine: Box<dyn DurableMachine>, services: Services) -> Self {
        Self { stored: machine.stored_files(), machine, services, offers_feed: false, mark: None }
    }

    /// Returns the state that the replicas compare.
    pub(super) fn compared(&mut self) -> Result<Compared, MachineError> {
        Ok((self.machine.view()?, self.services.digest(&self.machine.schema())))
    }

    /// Returns true if a flush would let the feed remove files.
    pub(super) fn wants_flush(&self, flushed: LogIndex) -> bool {
        self.services.feed().is_some_and(|it| it.wants_flush(flushed, self.machine.disk_use()))
    }

    /// Applies all entries of `run`, and drops their replies.
    pub(super) fn apply_run(
        &mut self,
        run: &mut ApplyRun<'_>,
        scratch: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let mut commands = (run.next_index().0..).map(LogIndex).zip(run.peek());
        self.services.run(|| {
            while let Some((_, payload)) = run.next() {
                self.machine.apply_borrowed(run, payload, scratch)?;
                scratch.clear();
            }
            Ok(())
        })?;
        commands.try_for_each(|(index, command)| self.services.keep(index, command))
    }

    /// Applies a no-op to the services, and then any timer that it fires.
    pub(super) fn apply_noop(&mut self, entry: Apply<'_>) -> Result<(), MachineError> {
        let Some(marker) = Marker::decode(entry.payload) else { return Ok(()) };
        if marker == Marker::Feed {
            self.services.sample(entry.index);
        }
        let fired = self.services.apply_marker(marker)?;
        if let Marker::Expire(_) = marker {
            return self.services.run(|| self.machine.expire());
        }
        let Some(command) = fired else { return Ok(()) };
        scope::as_timer(|| self.apply(Apply { payload: &command, ..entry }, &mut BytesMut::new()))
    }
}

impl DurableMachine for Parts {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        if self.mark.is_some() {
            return Err(MachineError::damaged("damage was found while it was in use"));
        }
        let mut records = self.machine.records()?;
        if !records.is_empty() {
            let own = records.extract_if(.., |(number, _)| *number >= services::RECORDS_FROM);
            self.services.open(&unseal_all(own)?)?;
        }
        Ok(records)
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.services.run(|| self.machine.apply(entry, reply))?;
        self.services.keep(entry.index, entry.payload)
    }

    /// A machine may sync here, so its errors count as those of a flush.
    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        let own = self.services.commit(commit.applied)?;
        if own.is_empty() {
            return self.machine.commit(commit).map_err(MachineError::in_flush);
        }
        let own = own.into_iter().map(|(number, it)| (number, it.and_then(seal)));
        let records = commit.records.iter().cloned().chain(own).collect();
        self.machine.commit(&Commit::new(commit.applied, records)).map_err(MachineError::in_flush)
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        match is_reserved(request) && (self.offers_feed || self.services.has_feed()) {
            true => self.services.answer(request, reply),
            false => self.machine.query(request, reply),
        }
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        self.services.feed_mut().map_or(Ok(()), History::sync)?;
        self.machine.flush()?;
        self.services.feed().map_or(Ok(()), History::check_synced)
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(self.services.view(self.machine.view()?))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        self.machine.clear()?;
        self.stored = self.machine.stored_files();
        self.services.set_durability(Durability::of(&*self.machine));
        self.services.clear()?;
        self.mark.take().map_or(Ok(()), |(files, shard)| files.unmark(shard))
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        if self.services.load(chunk)? { Ok(()) } else { self.machine.load(chunk) }
    }

    fn disk_use(&self) -> DiskUse {
        let own = self.machine.disk_use();
        DiskUse { bytes: own.bytes + self.services.feed().map_or(0, History::disk_bytes), ..own }
    }

    fn gauges(&self, gauges: &mut Gauges) {
        self.machine.gauges(gauges);
    }

    fn schema(&self) -> Schema {
        self.machine.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.services.run(|| self.machine.migrate(version))
    }

    fn is_batch_full(&self) -> bool {
        self.machine.is_batch_full() || self.services.feed().is_some_and(History::is_batch_full)
    }

    fn runs_on_core(&self) -> bool {
        self.machine.runs_on_core()
    }

    fn deadline_ms(&self) -> Option<u64> {
        self.machine.deadline_ms()
    }

    fn is_feed_paused(&self) -> bool {
        !self.services.keeps_commands() && self.machine.is_feed_paused()
    }

    fn durable_index(&self) -> LogIndex {
        self.machine.durable_index()
    }

    fn check(&self) -> Result<(), MachineError> {
        self.machine.check()
    }
}

/// Opens the feed that a machine's `records` describe, if they describe one, and reads all of it.
///
/// # Errors
/// The feed is damaged, or cannot be read.
pub fn verify_feed(
    records: &[(u64, Vec<u8>)],
    files: Arc<dyn HistoryFiles>,
) -> Result<(), MachineError> {
    let own =
        unseal_all(records.iter().filter(|(number, _)| *number >= feed::RECORDS_FROM).cloned())?;
    let mut feed = History::new(files, Retention::new(), Durability::AtFlush);
    if own.is_empty() { Ok(()) } else { feed.open(&own).and_then(|()| feed.verify()) }
}

fn unseal_all(
    records: impl Iterator<Item = (u64, Vec<u8>)>,
) -> Result<BTreeMap<u64, Vec<u8>>, MachineError> {
    let corrupt = || MachineError::damaged("a record of its timers or its feed is corrupt");
    records.map(|(number, record)| Ok((number, unseal(record).ok_or_else(corrupt)?))).collect()
}
