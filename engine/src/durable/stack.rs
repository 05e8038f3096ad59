//! [`Stack`]: a durable state machine inside its layers, and the blocking work done on it.

use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};

use super::frozen::Frozen;
use super::layered::Layered;
use super::parts::{Compared, Parts};
use super::records::{Progress, Records};
use crate::feed::{Appended, History, Retained};
use crate::host::{Unanswered, take_reply};
use crate::limits::JOB_REPLY_BYTES;
use crate::machine::durable::{DiskUse, DurableMachine, MachineError};
use crate::machine::hook::{HookCall, HookTimes};
use crate::machine::layers::{Layer, session};
use crate::machine::panics::contain_request;
use crate::machine::run::Pace;
use crate::machine::stored_files::StoredFiles;
use crate::machine::versions::scope::{self, Scope};
use crate::machine::versions::{InEffect, Schema, apply_marker, recheck};
use crate::raft::membership::Configuration;
use crate::raft::{Entry, EntryKind, EntryRun};
use crate::services::{DueTimers, Services, Usage};
use crate::{
    Apply, ApplyRun, Gauges, LogIndex, ShardId, StateMachine, restore_chunks, snapshot_chunks,
};

/// The work of one job, in the order in which it is done.
#[derive(Debug, Default)]
pub(crate) struct Job {
    /// The shard's initial membership, if the machine has applied nothing yet.
    pub(crate) configuration: Option<Configuration>,
    pub(crate) runs: Vec<EntryRun>,
    pub(crate) wants_replies: bool,
    /// Entries whose replies are not needed even so, in order.
    pub(crate) unanswered: Vec<Range<LogIndex>>,
    pub(crate) queries: Vec<Bytes>,
    pub(crate) flushes: bool,
    pub(crate) freezes: bool,
    /// The last entry of `runs`, if the replicas compare their states there.
    pub(crate) digests_at: Option<LogIndex>,
    /// The wall clock, if the shard has a history.
    pub(crate) unix_ms: Option<u64>,
    /// Whether the job has no work, and must leave the files of an empty machine as they are.
    pub(crate) keeps_files: bool,
}

impl Job {
    /// Returns how many entries from `index` on need no reply.
    fn unanswered_from(&self, index: LogIndex) -> usize {
        match self.unanswered.get(self.unanswered.partition_point(|it| it.end <= index)) {
            _ if !self.wants_replies => usize::MAX,
            Some(entries) if entries.start <= index => (entries.end.0 - index.0) as usize,
            _ => 0,
        }
    }
}

/// The results of a job. A job whose replies or writes grow too large leaves some entries and queries undone.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) runs: Vec<EntryRun>,
    pub(crate) applied: LogIndex,
    /// If replies were wanted, one for each applied entry, except for some that are unanswered.
    pub(crate) replies: Vec<(LogIndex, Bytes)>,
    pub(crate) answers: Vec<Result<Bytes, Unanswered>>,
    /// The positions of the answers with data that expires, each with its earliest deadline.
    pub(crate) deadlines: Vec<(usize, u64)>,
    pub(crate) frozen: Option<Frozen>,
    /// The state at [`Job::digests_at`].
    pub(crate) compared: Option<Compared>,
}

/// The state of a machine after a job.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Status {
    /// The index up to which the machine's files are durable.
    pub(crate) flushed: LogIndex,
    pub(crate) disk: DiskUse,
    pub(crate) usage: Usage,
    /// See [`DurableMachine::deadline_ms`].
    pub(crate) deadline_ms: Option<u64>,
    /// Whether a flush has failed since `flushed` was reached.
    pub(super) has_failed_flush: bool,
}

/// A shard's state machine and layers. It moves to a thread for each job.
pub(crate) struct Stack {
    shard: ShardId,
    log_id: [u8; 16],
    layers: Vec<Layer>,
    sessions_since: u32,
    layered: Layered,
    pub(super) schema: Schema,
    records: Records,
    /// Whether the files may hold data that the records do not describe.
    needs_clear: bool,
    status: Status,
    /// The gauges after the last job, until the core takes them.
    pub(super) gauges: Gauges,
}

impl Stack {
    /// Creates a stack without a machine. [`Stack::open`] must be its first job.
    pub(super) fn new(
        shard: ShardId,
        log_id: [u8; 16],
        layers: Vec<Layer>,
        sessions_since: u32,
    ) -> Self {
        let (layered, records) =
            (Layered::new(&layers, sessions_since, |_| false), Records::default());
        Self {
            shard,
            log_id,
            layers,
            sessions_since,
            layered,
            gauges: Gauges::default(),
            schema: Schema::default(),
            records,
            needs_clear: true,
            status: Status::default(),
        }
    }

    /// Adopts `machine`, and restores the layers from its records.
    pub(super) fn open(&mut self, mut machine: Parts) -> Result<(), MachineError> {
        let (records, stored) = match machine.records().and_then(Records::decode) {
            Err(error) if error.is_damage() => {
                if error.is_in_shared_files {
                    // If those have failed as a whole, this state may be intact.
                    machine.check()?;
                }
                tracing::error!(shard = %self.shard, "the state machine is unusable: {error}");
                Default::default()
            }
            found => found?,
        };
        Scope::update(records.progress.in_effect);
        self.restore_layers(&stored.base)?;
        let (shard, term, mut reply) = (self.shard, records.progress.term, BytesMut::new());
        for item in stored.journal {
            let payload = &item.payload();
            self.layered.inner().reply = item.reply;
            for index in item.indexes.map(LogIndex) {
                self.layered.outer().apply(Apply { shard, index, term, payload }, &mut reply);
                reply.clear();
            }
        }
        self.layered.inner().machine = Some(machine);
        self.needs_clear = records.progress.index == LogIndex(0);
        self.records = records;
        self.schema = self.layered.outer().schema();
        let Progress { index, in_effect, .. } = *self.progress();
        if let Some(reason) = self.schema.lacks(in_effect.version) {
            scope::unreadable_state(&format!("at entry {index}, {reason}"));
        }
        let before = std::mem::take(&mut self.status);
        if index == before.flushed {
            self.status.flushed = index;
        } else if before.has_failed_flush && index > self.machine()?.durable_index() {
            return Err(MachineError::failed(format!(
                "its files reach entry {index}, which may not be durable because a flush failed"
            )));
        }
        // After a crash of the process alone, the files may be only in the page cache.
        self.flush()?;
        self.update_status()
    }

    /// Tells a new stack the last status of the one that it replaces.
    pub(super) fn inherit(&mut self, status: Status) {
        self.status = status;
    }

    pub(super) fn has_machine(&mut self) -> bool {
        self.layered.inner().machine.is_some()
    }

    pub(super) fn stored_files(&mut self) -> Option<Weak<dyn StoredFiles>> {
        self.layered.inner().machine.as_ref()?.stored.as_ref().map(Arc::downgrade)
    }

    pub(super) fn progress(&self) -> &Progress {
        &self.records.progress
    }

    pub(super) fn status(&self) -> Status {
        self.status
    }

    pub(super) fn layers(&mut self) -> &mut dyn StateMachine {
        self.layered.outer()
    }

    fn services(&mut self) -> Option<&mut Services> {
        Some(&mut self.layered.inner().machine.as_mut()?.services)
    }

    /// Returns the machine, if its jobs need not block for its own sake.
    pub(super) fn parts_on_core(&mut self) -> Option<&mut Parts> {
        let is_plain = !self.needs_clear && self.layers.iter().all(|it| it.kind() != Layer::Timers);
        self.layered.inner().machine.as_mut().filter(|it| is_plain && it.runs_on_core())
    }

    pub(super) fn history(&mut self) -> Option<&mut History> {
        self.services()?.feed_mut()
    }

    /// Returns the history, unless the state is missing or incomplete, and its last batch.
    pub(super) fn take_history(&mut self) -> (Option<Retained>, Option<Appended>) {
        let is_whole = self.progress().index > LogIndex(0);
        let history = self.history().filter(|_| is_whole);
        history.map_or((None, None), |it| (Some(it.retained().clone()), it.take_appended()))
    }

    /// Returns the schedule of the layers' hook and of the services.
    pub(super) fn hook_times(&mut self) -> HookTimes {
        let layers = HookTimes::of(self.layers().hook());
        let deadline_ms = self.status.deadline_ms.filter(|it| *it < u64::MAX);
        self.services().map_or(layers, |services| services.hook_times(layers).or_at(deadline_ms))
    }

    /// Returns the payloads to propose, and the timers to fire. It does not block.
    pub(super) fn call_hook(&mut self, call: HookCall) -> (Vec<Bytes>, Option<DueTimers>) {
        let hook = self.layers().hook();
        let mut payloads = hook.map(|it| Services::call_machine(it, call)).unwrap_or_default();
        let has_expired = self.status.deadline_ms.is_some_and(|it| it <= call.unix_ms);
        let timers =
            self.services().and_then(|it| it.call_hook(call.unix_ms, has_expired, &mut payloads));
        (payloads, timers)
    }

    /// Makes the state empty. The files are cleared only by the next job, because they may be the
    /// last copy until a leader has been found.
    pub(super) fn forget(&mut self) {
        let machine = self.layered.inner().machine.take();
        self.layered = Layered::new(&self.layers, self.sessions_since, |_| false);
        self.layered.inner().machine = machine;
        (self.records, self.needs_clear) = (Records::default(), true);
        self.status.flushed = LogIndex(0);
    }

    fn machine(&mut self) -> Result<&mut Parts, MachineError> {
        let machine = self.layered.inner().machine.as_mut();
        machine.ok_or_else(|| MachineError::failed("it has not been opened"))
    }

    pub(super) fn run(&mut self, mut job: Job) -> Result<Outcome, MachineError> {
        self.machine()?.check()?;
        if job.keeps_files {
            return Ok(Outcome::default());
        }
        if self.needs_clear {
            self.clear()?;
            Scope::update(InEffect::INITIAL);
        }
        if let Some((history, unix_ms)) = self.history().zip(job.unix_ms) {
            history.note_clock(unix_ms);
        }
        if let Some(configuration) = job.configuration.take() {
            self.records.progress.configuration = configuration;
        }
        let mut replies = Vec::new();
        if !job.runs.is_empty() {
            // The files that a failed machine has left may be what fills the disk.
            self.tidy()?;
            self.apply_all(&job, &mut replies)?;
            self.commit(self.records.wants_base())?;
        }
        let mut deadlines = Vec::new();
        let answers = self.answer(&job.queries, &mut deadlines)?;
        let flushed = self.status.flushed;
        if job.flushes || self.machine()?.wants_flush(flushed) {
            self.flush()?;
        }
        self.tidy()?;
        let frozen = job.freezes.then(|| self.freeze()).transpose()?;
        let applied = self.progress().index;
        let compared =
            (job.digests_at == Some(applied)).then(|| self.machine()?.compared()).transpose()?;
        self.update_status()?;
        Ok(Outcome { runs: job.runs, applied, replies, answers, deadlines, frozen, compared })
    }

    fn tidy(&mut self) -> Result<(), MachineError> {
        let flushed = self.status.flushed;
        self.history().map_or(Ok(()), |history| history.tidy(flushed))
    }

    fn apply_all(
        &mut self,
        job: &Job,
        replies: &mut Vec<(LogIndex, Bytes)>,
    ) -> Result<(), MachineError> {
        let (shard, mut reply, mut reply_bytes) = (self.shard, BytesMut::new(), 0);
        // Other machines are asked after each entry whether their batch is full.
        let takes_runs = self.parts_on_core().is_some()
            && self.layers[0].is_sessions()
            && !self.schema.is_rechecked_before_apply();
        for run in &job.runs {
            let start @ (term, first) = (run.term(), run.first());
            assert_eq!(first, self.progress().index.next(), "entries are applied in order");
            let mut rest =
                ApplyRun::paced(shard, start, run.buffer(), run.payloads(), Pace::unlimited());
            while let Some((index, payload)) = rest.next() {
                let entry = Apply { shard, index, term, payload: &rest.share(payload) };
                if run.kind() == EntryKind::Normal {
                    self.apply(entry, &mut reply)?;
                } else if run.kind() == EntryKind::Noop {
                    let schema = self.schema.clone();
                    self.records.progress.in_effect =
                        apply_marker(&schema, entry, |version| self.machine()?.migrate(version))?;
                    self.machine()?.apply_noop(entry)?;
                } else if let Some(configuration) = run.as_entry().and_then(Entry::configuration) {
                    self.records.progress.configuration = configuration;
                }
                ensure_readable()?;
                reply_bytes += reply.len();
                match job.wants_replies {
                    true => replies.push((index, take_reply(&mut reply))),
                    false => reply.clear(),
                }
                if takes_runs {
                    self.apply_commands(&mut rest, job.unanswered_from(index.next()), &mut reply)?;
                }
                (self.records.progress.index, self.records.progress.term) =
                    (rest.next_index().prev(), term);
                if reply_bytes >= JOB_REPLY_BYTES || self.machine()?.is_batch_full() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Applies up to `count` entries that continue a producer's round. The sessions keep none of their
    /// replies, and take them together.
    fn apply_commands(
        &mut self,
        run: &mut ApplyRun<'_>,
        count: usize,
        scratch: &mut BytesMut,
    ) -> Result<(), MachineError> {
        const HEADER: &[u8] = &[session::RoundHeader::COMMAND];
        let count = run.peek().take(count).take_while(|entry| entry.starts_with(HEADER)).count();
        let first = run.next_index();
        if count > 0 {
            run.narrow(count, 0, |run| self.layered.outer().apply_run(run, scratch));
            self.records.note(first.0..run.next_index().0, HEADER, &[]);
        }
        self.layered.inner().error.take().map_or_else(ensure_readable, Err)
    }

    /// Passes an entry through the layers to the machine, and adds it to the journal.
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        if let Some(services) = self.services().filter(|it| it.is_change(entry.payload)) {
            return services.change(entry.payload, reply);
        }
        if self.schema.is_rechecked_before_apply() && scope::is_checked(entry.term) {
            recheck(&self.schema, entry.index, entry.payload);
            ensure_readable()?;
        }
        let inner = self.layered.inner();
        inner.keeps_reply = self.layers[0].is_sessions() && session::may_keep_reply(entry.payload);
        inner.reply.clear();
        self.layered.outer().apply(entry, reply);
        let inner = self.layered.inner();
        if let Some(error) = inner.error.take() {
            return Err(error);
        }
        if self.layers[0] != Layer::Durable {
            // The machine's payload is the end of the entry, unless it is that of a timer.
            let end = entry.payload.as_ptr_range().end.addr();
            let own = inner.received.take().filter(|(at, _)| *at == end).map_or(0, |(_, len)| len);
            let header = &entry.payload[..entry.payload.len().saturating_sub(own)];
            self.records.note(entry.index.0..entry.index.next().0, header, &inner.reply);
        }
        Ok(())
    }

    fn commit(&mut self, with_base: bool) -> Result<(), MachineError> {
        let base = with_base.then(|| self.layer_chunks()).transpose()?;
        self.records.progress.log_id = self.log_id;
        let commit = self.records.commit(base);
        self.machine()?.commit(&commit)
    }

    fn answer(
        &mut self,
        queries: &[Bytes],
        deadlines: &mut Vec<(usize, u64)>,
    ) -> Result<Vec<Result<Bytes, Unanswered>>, MachineError> {
        let (machine, mut reply, mut reply_bytes) = (self.machine()?, BytesMut::new(), 0);
        let mut answers = Vec::with_capacity(queries.len());
        scope::DEADLINE_MS.set(None);
        for request in queries {
            let answered = contain_request("query", || machine.query(request, &mut reply))
                .map_err(Unanswered::Panicked);
            reply_bytes += reply.len();
            let reply = take_reply(&mut reply);
            deadlines.extend(scope::DEADLINE_MS.take().map(|it| (answers.len(), it)));
            answers.push(match answered {
                Ok(result) => Ok(result.map(|()| reply)?),
                Err(panicked) => Err(panicked),
            });
            if reply_bytes >= JOB_REPLY_BYTES {
                break;
            }
        }
        Ok(answers)
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        let applied = self.progress().index;
        if self.status.flushed < applied {
            self.machine()?.flush().map_err(MachineError::in_flush)?;
            self.status.flushed = applied;
        }
        Ok(())
    }

    /// Flushes the machine even if it has applied nothing new, so that it replaces a damaged file.
    pub(super) fn rewrite(&mut self) -> Result<(), MachineError> {
        let flushed = std::mem::take(&mut self.status.flushed);
        match self.flush() {
            // Closing the machine would drop the only intact state.
            Err(error) if error.is_cured_by_flush => {
                tracing::error!("a damaged file stays until the next check: {error}");
                self.status.flushed = flushed;
            }
            result => result?,
        }
        self.update_status()
    }

    fn update_status(&mut self) -> Result<(), MachineError> {
        let (applied, machine) = (self.progress().index, self.machine()?);
        let (durable, disk) = (machine.durable_index().min(applied), machine.disk_use());
        let (mut usage, mut gauges) = (machine.services.usage(), Gauges::default());
        usage.room.take_if(|_| machine.is_feed_paused());
        let deadline_ms = machine.deadline_ms();
        let _ = contain_request("gauges", || machine.gauges(&mut gauges));
        self.gauges = gauges;
        let flushed = self.status.flushed.max(durable);
        self.status = Status { flushed, disk, usage, deadline_ms, has_failed_flush: false };
        Ok(())
    }

    fn freeze(&mut self) -> Result<Frozen, MachineError> {
        let layers = self.layer_chunks()?;
        Ok(Frozen::new(self.progress().clone(), layers, self.machine()?.view()?))
    }

    fn layer_chunks(&mut self) -> Result<Vec<Vec<u8>>, MachineError> {
        self.layered.outer().snapshot().and_then(snapshot_chunks).map_err(MachineError::failed)
    }

    /// Restores empty layers from `chunks`, if there are any.
    fn restore_layers(&mut self, chunks: &[Vec<u8>]) -> Result<(), MachineError> {
        match chunks {
            [] => Ok(()),
            _ => restore_chunks(self.layered.outer(), chunks).map_err(MachineError::failed),
        }
    }

    /// Removes the whole state.
    pub(super) fn clear(&mut self) -> Result<(), MachineError> {
        self.forget();
        self.needs_clear = false;
        self.machine()?.clear()
    }

    /// Removes the whole state, durably. The machine is then like a new one.
    pub(super) fn free(&mut self) -> Result<(), MachineError> {
        self.clear()?;
        self.machine()?.flush()?;
        self.needs_clear = true;
        self.update_status()
    }

    /// Removes the whole state, in order to load one of another replica.
    pub(super) fn begin_load(&mut self, in_effect: InEffect) -> Result<(), MachineError> {
        self.clear()?;
        self.records.progress.in_effect = in_effect;
        Ok(())
    }

    /// Adds a chunk of another replica's state, after [`Stack::begin_load`].
    pub(super) fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        self.needs_clear = true;
        self.machine()?.load(chunk)?;
        ensure_readable()
    }

    /// Completes the loaded state, and makes it durable.
    pub(super) fn install(
        &mut self,
        progress: Progress,
        layers: &[Vec<u8>],
    ) -> Result<(), MachineError> {
        self.restore_layers(layers)?;
        (self.records.progress, self.needs_clear) = (progress, false);
        self.commit(true)?;
        self.flush()?;
        self.update_status()
    }
}

/// Ends a job that has met unreadable data, before it commits anything.
#[inline]
fn ensure_readable() -> Result<(), MachineError> {
    if scope::has_unreadable() { Err(MachineError::failed("it is suspended")) } else { Ok(()) }
}
