//! [`DiskApplier`]: opens, stores and replaces the applier of a machine on disk. All this may block.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use coracle_base::panics::contain_request;
use coracle_base::{LogIndex, ShardId};

use super::files::MachineFiles;
use super::frozen::Frozen;
use super::records::{Item, Progress, Records, Stored, seal, unseal};
use crate::apply::{Applier, Journal, StandIn};
use crate::feed::{Durability, HistoryFiles, Retention, StoredFeed};
use crate::limits::JOB_REPLY_BYTES;
use crate::machine::buffered::{BufferedSnapshot, snapshot_chunks};
use crate::machine::contract::{Apply, Restore, SnapshotError};
use crate::machine::durable::{DiskUse, MachineError, in_flush};
use crate::machine::extended::ExtendedMachine;
use crate::machine::gauges::Gauges;
use crate::machine::stored_files::StoredFiles;
use crate::machine::versions::{InEffect, schema, scope};
use crate::services::Usage;
use crate::{feed, services};

/// The applier of a machine on disk.
pub type DiskApplier = Applier<Box<dyn ExtendedMachine>, OnDisk>;

/// The state of a machine's files.
#[derive(Default)]
pub struct OnDisk {
    /// The shard that the files belong to.
    pub shard: ShardId,
    /// The id of the log whose entries the machine applies.
    pub log_id: [u8; 16],
    /// The records that the engine stores with the machine's data.
    pub records: Records,
    /// Whether the files may hold data that the records do not describe.
    pub needs_clear: bool,
    /// The state of the machine after the last job.
    pub status: Status,
    /// The gauges after the last job, until the core takes them.
    pub gauges: Gauges,
    /// Others have only weak references between their steps, so it closes with the machine.
    pub stored: Option<Arc<dyn StoredFiles>>,
    /// Set while the state is [marked](MachineFiles::is_marked) as damaged.
    pub marked_in: Option<Arc<dyn MachineFiles>>,
    /// The last held entry whose rows were read ahead. It is only a hint.
    pub prefetched: LogIndex,
}

/// The state of a machine after a job.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    /// The index up to which the machine's files are durable.
    pub flushed: LogIndex,
    /// The disk space that the machine uses.
    pub disk: DiskUse,
    /// The state of the shard's services.
    pub usage: Usage,
    /// The replies, timers and reserved rows that the engine keeps in memory for the machine.
    pub memory_bytes: u64,
    /// See [`ExtendedMachine::deadline_ms`].
    pub deadline_ms: Option<u64>,
    /// Whether a flush has failed since `flushed` was reached.
    pub has_failed_flush: bool,
}

impl Journal for OnDisk {
    const IS_ON_DISK: bool = true;

    #[inline]
    fn note(&mut self, first: LogIndex, count: usize, header: &[u8], reply: &[u8]) {
        self.records.note(first.0..first.0 + count as u64, header, reply);
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.records.uncommitted_bytes() >= JOB_REPLY_BYTES
    }
}

impl DiskApplier {
    /// Restores a new applier from its machine's records. [`Self::resume`] must follow.
    pub fn open(&mut self) -> Result<(), MachineError> {
        self.disk.stored = self.state.stored_files();
        let (records, stored) = match self.read_records() {
            Err(error) if error.is_damage() => {
                if error.is_in_shared_files {
                    // If those have failed as a whole, this state may be intact.
                    self.state.check()?;
                }
                coracle_wal::log_error!(shard = %self.disk.shard, "the state machine is unusable: {error}");
                Default::default()
            }
            found => found?,
        };
        let Progress { index, in_effect, .. } = records.progress;
        (self.disk.records, self.disk.needs_clear) = (records, index == LogIndex(0));
        self.set_in_effect(in_effect);
        self.replay_sessions(&stored.base, stored.journal)?;
        self.schema = self.describe();
        if let Some(reason) = schema::lacks(&self.schema, in_effect.version) {
            scope::unreadable_state(&format!("at entry {index}, {reason}"));
        } else if !self.disk.needs_clear {
            self.review();
        }
        Ok(())
    }

    /// Passes the records of the services to them, and returns the others.
    fn read_records(&mut self) -> Result<(Records, Stored), MachineError> {
        if self.disk.marked_in.is_some() {
            return Err(MachineError::damaged("damage was found while it was in use"));
        }
        let (mut records, rows) = (self.state.records()?, self.state.reserved_rows());
        self.services_mut().keep_rows_in(rows);
        if !records.is_empty() {
            let own = records.extract_if(.., |(number, _)| *number >= services::RECORDS_FROM);
            self.services_mut().open(&unseal_all(own)?)?;
        }
        Records::decode(records)
    }

    /// Restores the sessions from `base`, if it has chunks, and applies the `journal` to them.
    fn replay_sessions(
        &mut self,
        base: &[Vec<u8>],
        journal: Vec<Item>,
    ) -> Result<(), MachineError> {
        let mut replay = StandIn::applier(self.format());
        let chunks = base.iter().map(|chunk| Restore::Chunk(chunk));
        let parts = [Restore::Begin].into_iter().chain(chunks).chain([Restore::End]);
        for part in parts.filter(|_| !base.is_empty()) {
            let restored = replay.restore_sessions(part, |_, rest| match rest {
                Restore::Chunk(_) => Err(SnapshotError::Damaged("it has another kind".to_owned())),
                Restore::Begin | Restore::End => Ok(()),
            });
            restored.map_err(MachineError::failed)?;
        }
        let (shard, term, mut reply) = (self.disk.shard, self.progress().term, BytesMut::new());
        for item in journal {
            let payload = &item.payload();
            replay.state.reply = item.reply;
            for index in item.indexes.map(LogIndex) {
                replay.apply_command(Apply { shard, index, term, payload }, true, &mut reply)?;
                reply.clear();
            }
        }
        (self.sessions, self.client_timers) = (replay.sessions, replay.client_timers);
        Ok(())
    }

    /// Makes the opened state durable. `before` is the last status of the machine that it replaces.
    pub fn resume(&mut self, before: Status) -> Result<(), MachineError> {
        let index = self.progress().index;
        if index == before.flushed {
            self.disk.status.flushed = index;
        } else if before.has_failed_flush && index > self.state.durable_index() {
            return Err(MachineError::failed(format!(
                "its files reach entry {index}, which may not be durable because a flush failed"
            )));
        }
        // After a crash of the process alone, the files may be only in the page cache.
        self.flush().map(|()| self.update_status())
    }

    /// Returns the last entry that the machine has applied.
    pub fn progress(&self) -> &Progress {
        &self.disk.records.progress
    }

    /// Stores the batch. `with_base` replaces the journal with a snapshot of the sessions.
    pub(crate) fn commit(&mut self, with_base: bool) -> Result<(), MachineError> {
        // A journal is replayed under the stored rules, so it must have no entries from before them.
        let has_new_rules = self.progress().in_effect.rules != self.in_effect.rules;
        let base = if with_base || has_new_rules { Some(self.session_chunks()?) } else { None };
        let records = &mut self.disk.records;
        (records.progress.log_id, records.progress.in_effect) = (self.disk.log_id, self.in_effect);
        let mut commit = records.commit(base);
        let own;
        (own, commit.rows) = self.services_mut().commit(commit.applied)?;
        commit.records.extend(own.into_iter().map(|(number, it)| (number, it.and_then(seal))));
        // A machine may sync here, so its errors count as those of a flush.
        self.state.commit(&commit).map_err(in_flush)
    }

    /// Returns true if a flush would let the feed remove files.
    pub fn wants_flush(&self) -> bool {
        let feed = self.services.as_ref().and_then(|services| services.feed());
        feed.is_some_and(|it| it.wants_flush(self.disk.status.flushed, self.state.disk_use()))
    }

    pub(crate) fn flush(&mut self) -> Result<(), MachineError> {
        let applied = self.progress().index;
        if self.disk.status.flushed < applied {
            self.flush_files().map_err(in_flush)?;
            self.disk.status.flushed = applied;
        }
        Ok(())
    }

    fn flush_files(&mut self) -> Result<(), MachineError> {
        self.feed_mut().map_or(Ok(()), StoredFeed::sync)?;
        self.state.flush()?;
        self.feed_mut().map_or(Ok(()), |feed| feed.check_synced())
    }

    /// Flushes the machine even if it has applied nothing new, so that it replaces a damaged file.
    pub fn rewrite(&mut self) -> Result<(), MachineError> {
        let flushed = std::mem::take(&mut self.disk.status.flushed);
        match self.flush() {
            // Closing the machine would drop the only intact state.
            Err(error) if error.is_cured_by_flush => {
                coracle_wal::log_error!("a damaged file stays until the next check: {error}");
                self.disk.status.flushed = flushed;
            }
            result => result?,
        }
        self.update_status();
        Ok(())
    }

    pub(crate) fn update_status(&mut self) {
        let durable = self.state.durable_index().min(self.progress().index);
        let (mut disk, is_paused) = (self.state.disk_use(), self.state.is_feed_paused());
        let replies = self.sessions.as_ref().map_or(0, |sessions| sessions.table.kept_bytes());
        let timers = self.client_timers.as_ref().map_or(0, |timers| timers.table.bytes());
        let services = self.services_mut();
        let memory_bytes = replies + timers + services.memory_bytes();
        disk.bytes += services.feed().map_or(0, StoredFeed::disk_bytes);
        let mut usage = services.usage();
        usage.room.take_if(|_| is_paused && !services.keeps_commands());
        self.disk.gauges = Gauges::default();
        let _ = contain_request("gauges", || self.state.gauges(&mut self.disk.gauges));
        let (flushed, deadline_ms) =
            (self.disk.status.flushed.max(durable), self.state.deadline_ms());
        self.disk.status =
            Status { flushed, disk, usage, memory_bytes, deadline_ms, has_failed_flush: false };
    }

    pub(crate) fn freeze(&mut self) -> Result<Frozen, MachineError> {
        let (sessions, view) = (self.session_chunks()?, self.state.view()?);
        Ok(Frozen::new(self.progress().clone(), sessions, self.services_mut().view(view)))
    }

    /// Encodes the sessions as the chunks of a snapshot.
    pub fn session_chunks(&mut self) -> Result<Vec<Vec<u8>>, MachineError> {
        let nothing = Box::new(BufferedSnapshot::new(Vec::new()));
        snapshot_chunks(self.snapshot_sessions(nothing)).map_err(MachineError::failed)
    }

    /// Makes the state empty. The files are cleared only by the next job, because they may be the
    /// last copy until a leader has been found.
    pub fn forget(&mut self) {
        self.reset();
        (self.disk.records, self.disk.needs_clear) = (Records::default(), true);
        self.disk.status.flushed = LogIndex(0);
    }

    /// Removes the whole state. The next one, which may be [loaded](Self::load), has this version.
    pub fn clear(&mut self, in_effect: InEffect) -> Result<(), MachineError> {
        self.forget();
        self.state.clear()?;
        self.set_in_effect(in_effect);
        self.schema = self.describe();
        (self.disk.stored, self.disk.needs_clear) = (self.state.stored_files(), false);
        let durability = Durability::of(&*self.state);
        self.services_mut().set_durability(durability);
        self.services_mut().clear()?;
        let rows = self.state.reserved_rows();
        self.services_mut().keep_rows_in(rows);
        self.disk.marked_in.take().map_or(Ok(()), |files| files.unmark(self.disk.shard))
    }

    /// Removes the whole state, durably. The machine is then like a new one.
    pub fn free(&mut self) -> Result<(), MachineError> {
        self.clear(InEffect::INITIAL)?;
        self.disk.needs_clear = true;
        self.flush_files().map(|()| self.update_status())
    }

    /// Adds a chunk of another replica's state.
    pub fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        self.disk.needs_clear = true;
        if !self.services_mut().load(chunk)? {
            self.state.load(chunk)?;
        }
        ensure_readable()
    }

    /// Completes the loaded state with its `sessions`, and makes it durable.
    pub fn install(&mut self, at: Progress, sessions: &[Vec<u8>]) -> Result<(), MachineError> {
        self.replay_sessions(sessions, Vec::new())?;
        (self.disk.records.progress, self.disk.needs_clear) = (at, false);
        self.commit(true)?;
        self.services_mut().end_call()?;
        self.review();
        self.flush().map(|()| self.update_status())
    }
}

/// Ends a job that has met unreadable data, before it commits anything.
#[inline]
pub(crate) fn ensure_readable() -> Result<(), MachineError> {
    if scope::has_unreadable() { Err(MachineError::failed("it is suspended")) } else { Ok(()) }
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
    let mut feed = StoredFeed::new(files, Retention::new(), Durability::AtFlush);
    if own.is_empty() { Ok(()) } else { feed.open(&own).and_then(|()| feed.verify()) }
}

fn unseal_all(
    records: impl Iterator<Item = (u64, Vec<u8>)>,
) -> Result<BTreeMap<u64, Vec<u8>>, MachineError> {
    let corrupt = || MachineError::damaged("a record of its timers or its feed is corrupt");
    records.map(|(number, record)| Ok((number, unseal(record).ok_or_else(corrupt)?))).collect()
}
