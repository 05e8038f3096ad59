//! [`Job`]: the entries, queries and other work for which a thread borrows a shard's applier.

use std::iter::once_with;
use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::panics::contain_request;
use coracle_base::{LogIndex, Payloads};
use coracle_raft::membership::Configuration;
use coracle_raft::{Entry, EntryKind, EntryRun};

use super::frozen::Frozen;
use super::stored::{DiskApplier, ensure_readable};
use crate::apply::Journal;
use crate::apply::lookahead::{Recorded, Terms};
use crate::apply::upgrade::{Found, Task};
use crate::host::{Unanswered, take_reply};
use crate::limits::{
    JOB_ENTRIES_TIME, JOB_HELD_DIVIDED_MIN, JOB_HELD_TIME, JOB_PREFETCH_COMMANDS,
    JOB_PREFETCH_HELD, JOB_QUERIES_TIME, JOB_REPLY_BYTES,
};
use crate::machine::contract::Apply;
use crate::machine::digests::Digest;
use crate::machine::durable::{MachineError, StateView};
use crate::machine::identified::Identified;
use crate::machine::replies::RunReplies;
use crate::machine::run::{Pace, paced};
use crate::machine::versions::{InEffect, scope};
use crate::services::mail;

/// The application's state, and the digest of the services at the same entry.
pub type Compared = (Box<dyn StateView>, Digest);

/// The work of one job, in the order in which it is done.
#[derive(Debug, Default)]
pub struct Job {
    /// The shard's initial membership, if the machine has applied nothing yet.
    pub configuration: Option<Configuration>,
    /// The committed entries to apply.
    pub runs: Vec<EntryRun>,
    /// Whether the replies to the entries are needed.
    pub wants_replies: bool,
    /// Entries whose replies are not needed even so, in order.
    pub unanswered: Vec<Range<LogIndex>>,
    /// The queries to answer.
    pub queries: Vec<Bytes>,
    /// The entries that the leader holds, and the terms on which to run them.
    pub held: Option<(Vec<EntryRun>, Terms)>,
    /// The work for an upgrade, if any.
    pub task: Option<Task>,
    /// Whether to make the machine's files durable.
    pub flushes: bool,
    /// The index that this flush must cover, if the machine may do it in the background.
    pub flush_goal: Option<LogIndex>,
    /// Whether to return a view of the state in [`Outcome::frozen`].
    pub freezes: bool,
    /// The last entry of `runs`, if the replicas compare their states there.
    pub digests_at: Option<LogIndex>,
    /// The wall clock, if the shard has a feed.
    pub unix_ms: Option<u64>,
    /// Whether the job has no work, and must leave the files of an empty machine as they are.
    pub keeps_files: bool,
    /// The clock that times the job. Without one, the job seems to take no time.
    pub clock: Option<fn() -> Duration>,
}

impl Job {
    fn pace(&self, time: Duration) -> Pace<'_> {
        self.clock.as_ref().map_or_else(Pace::unlimited, |clock| Pace::new(clock, time))
    }

    /// Returns whether the entry at `index` needs a reply, and how many from there on are like it.
    fn span_at(&self, index: LogIndex) -> (bool, usize) {
        match self.unanswered.get(self.unanswered.partition_point(|it| it.end <= index)) {
            _ if !self.wants_replies => (false, usize::MAX),
            Some(entries) if entries.start <= index => (false, (entries.end.0 - index.0) as usize),
            Some(entries) => (true, (entries.start.0 - index.0) as usize),
            None => (true, usize::MAX),
        }
    }
}

/// The results of a job. A job whose time, replies or writes grow too large leaves some entries and queries undone.
#[derive(Default)]
pub struct Outcome {
    /// All entries of the job, whether or not they were applied.
    pub runs: Vec<EntryRun>,
    /// The index of the last entry that the machine has applied.
    pub applied: LogIndex,
    /// One for each applied entry that needs a reply.
    pub replies: Vec<(LogIndex, Bytes)>,
    /// The answers to the queries that were run, in order.
    pub answers: Vec<Result<Bytes, Unanswered>>,
    /// The positions of the answers with data that expires, each with its earliest deadline.
    pub deadlines: Vec<(usize, u64)>,
    /// The result of running [`Job::held`].
    pub recorded: Option<Recorded>,
    /// The result of [`Job::task`].
    pub found: Option<Found>,
    /// Whether the flush was left to the background.
    pub is_flushing: bool,
    /// The view of the state, if [`Job::freezes`] was set.
    pub frozen: Option<Frozen>,
    /// The state at [`Job::digests_at`].
    pub compared: Option<Compared>,
    /// The time for the entries, if there were any.
    pub apply_time: Option<Duration>,
    /// The time for the entries, the queries and the task.
    pub time: Duration,
}

impl DiskApplier {
    /// Does the work of `job`, or as much of it as the limits of a job allow.
    pub fn run(&mut self, mut job: Job) -> Result<Outcome, MachineError> {
        let mut outcome = Outcome::default();
        self.state.check()?;
        if job.keeps_files {
            return Ok(outcome);
        }
        if self.disk.needs_clear {
            self.clear(InEffect::INITIAL)?;
        }
        if let Some((feed, unix_ms)) = self.feed_mut().zip(job.unix_ms) {
            feed.note_clock(unix_ms);
        }
        if let Some(configuration) = job.configuration.take() {
            self.disk.records.progress.configuration = configuration;
        }
        let now = job.clock.unwrap_or(|| Duration::ZERO);
        let began = now();
        if !job.runs.is_empty() {
            // The files that a failed machine has left may be what fills the disk.
            self.tidy()?;
            self.apply_entries(&job, &mut outcome.replies)?;
            self.commit(self.disk.records.wants_base())?;
            self.advance_lookahead(self.progress().index)?;
            outcome.apply_time = Some(now().saturating_sub(began));
        }
        if let Some((held, terms)) = &job.held {
            outcome.recorded = Some(self.run_held(held, terms, &job)?);
            outcome.apply_time = Some(now().saturating_sub(began));
        }
        if !job.queries.is_empty() {
            self.answer(&job.queries, job.pace(JOB_QUERIES_TIME), &mut outcome)?;
        }
        outcome.found = job.task.take().map(|task| self.run_task(task)).transpose()?;
        outcome.time = now().saturating_sub(began);
        outcome.is_flushing = job.flush_goal.is_some_and(|goal| self.state.start_flush(goal));
        if job.flushes && !outcome.is_flushing || self.wants_flush() {
            self.flush()?;
        }
        self.tidy()?;
        outcome.frozen = job.freezes.then(|| self.freeze()).transpose()?;
        outcome.applied = self.progress().index;
        if job.digests_at == Some(outcome.applied) {
            outcome.compared = Some((self.state.view()?, self.digest()?));
        }
        self.update_status();
        Ok(Outcome { runs: job.runs, ..outcome })
    }

    fn run_held(
        &mut self,
        held: &[EntryRun],
        terms: &Terms,
        job: &Job,
    ) -> Result<Recorded, MachineError> {
        if self.state.wants_prefetch() {
            let commands = next_to_prefetch(held, &mut self.disk.prefetched);
            self.prefetch_entries(commands);
        }
        // Queries and tasks have their own time in each job, which short jobs would multiply.
        let is_alone = job.queries.is_empty() && job.task.is_none();
        let is_large = held.iter().map(EntryRun::len).sum::<u32>() >= JOB_HELD_DIVIDED_MIN;
        let pace = job.pace(if is_alone && is_large { JOB_HELD_TIME } else { JOB_ENTRIES_TIME });
        let recorded = self.run_ahead(self.progress().index, held, terms, pace)?;
        ensure_readable()?;
        Ok(recorded)
    }

    fn tidy(&mut self) -> Result<(), MachineError> {
        let flushed = self.disk.status.flushed;
        self.feed_mut().map_or(Ok(()), |feed| feed.tidy(flushed))
    }

    /// Applies the entries of `job`, until the batch is full or the time is up.
    fn apply_entries(
        &mut self,
        job: &Job,
        replies: &mut Vec<(LogIndex, Bytes)>,
    ) -> Result<(), MachineError> {
        let (shard, mut reply, mut reply_bytes) = (self.disk.shard, BytesMut::new(), 0);
        let mut ahead = job.runs.iter().flat_map(EntryRun::payloads);
        let mut prefetched = self.state.wants_prefetch().then(|| self.progress().index.0);
        let mut pace = job.pace(JOB_ENTRIES_TIME);
        for run in &job.runs {
            let start @ (term, first) = (run.term(), run.first());
            assert_eq!(first, self.progress().index.next(), "entries are applied in order");
            let mut rest = paced(shard, start, run.buffer(), run.payloads(), pace);
            while rest.next_index() <= run.last() {
                if rest.peek_in_time().is_none() {
                    return Ok(());
                }
                let (first, mut packed) = (rest.next_index(), RunReplies::default());
                let (is_answered, mut count) = job.span_at(first);
                if let Some(last) = &mut prefetched {
                    count = count.min(JOB_PREFETCH_COMMANDS);
                    while *last < first.0 + JOB_PREFETCH_COMMANDS as u64 {
                        self.prefetch_entries(ahead.by_ref().take(JOB_PREFETCH_COMMANDS));
                        *last += JOB_PREFETCH_COMMANDS as u64;
                    }
                }
                // A run is rechecked in advance, which would be repeated whenever the batch is full.
                if first < run.last() && !self.rechecks(term) {
                    self.apply_run(
                        &mut rest,
                        count,
                        is_answered.then_some(&mut packed),
                        &mut reply,
                    )?;
                }
                if rest.next_index() == first
                    && let Some((index, payload)) = rest.next()
                {
                    let entry = Apply { shard, index, term, payload: &rest.share(payload) };
                    if run.kind() == EntryKind::Normal {
                        self.apply(entry, is_answered, &mut reply)?;
                    } else if run.kind() == EntryKind::Noop {
                        self.apply_marker(entry, &mut reply)?;
                    } else if let Some(members) = run.as_entry().and_then(Entry::configuration) {
                        self.disk.records.progress.configuration = members;
                    }
                }
                ensure_readable()?;
                if is_answered {
                    let (packed, last) = (packed.take(), once_with(|| reply.split().freeze()));
                    let all = packed.iter().flat_map(Payloads::iter_shared).chain(last);
                    let all = all.inspect(|reply| reply_bytes += reply.len());
                    replies.extend((first.0..rest.next_index().0).map(LogIndex).zip(all));
                }
                reply.clear();
                let progress = &mut self.disk.records.progress;
                (progress.index, progress.term) = (rest.next_index().prev(), term);
                if reply_bytes >= JOB_REPLY_BYTES
                    || self.disk.is_full()
                    || self.state.is_batch_full()
                    || self.feed_mut().is_some_and(|feed| feed.is_batch_full())
                {
                    return Ok(());
                }
            }
            pace.follow(&rest.pace);
        }
        Ok(())
    }

    fn prefetch_entries<'a>(&self, entries: impl Iterator<Item = &'a [u8]>) {
        let header_bytes = self.sessions.as_ref().map(|sessions| sessions.header_bytes());
        let start = |entry| header_bytes.as_ref().map_or(Some(0), |of| of(entry));
        let mut commands = entries.filter_map(|entry| match start(entry) {
            Some(start) => entry.get(start..).map(Identified::strip),
            None => mail::Entry::command_in(entry),
        });
        let _ = contain_request("prefetch", || self.state.prefetch(&mut commands));
        // A panic may have left some.
        commands.for_each(drop);
    }

    fn answer(
        &self,
        queries: &[Bytes],
        mut pace: Pace<'_>,
        outcome: &mut Outcome,
    ) -> Result<(), MachineError> {
        let (Outcome { answers, deadlines, .. }, mut reply_bytes) = (outcome, 0);
        let mut reply = BytesMut::new();
        answers.reserve(queries.len());
        scope::DEADLINE_MS.set(None);
        for request in queries.iter().take_while(|_| pace.admit()) {
            let answered = contain_request("query", || self.query(request, &mut reply))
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
        Ok(())
    }
}

/// Returns the first commands in `held`, without those that are `prefetched` already, and moves that past them.
fn next_to_prefetch<'a>(
    held: &'a [EntryRun],
    prefetched: &mut LogIndex,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let before = held.first().map_or(*prefetched, |run| run.first().prev());
    let last = held.last().map_or(before, EntryRun::last);
    let last = last.min(LogIndex(before.0 + JOB_PREFETCH_HELD));
    let new = std::mem::replace(prefetched, last).next()..=last;
    let runs = held.iter().filter(|run| run.kind() == EntryKind::Normal);
    let entries = runs.flat_map(|run| (run.first().0..).map(LogIndex).zip(run.payloads()));
    let entries = entries.take_while(move |(index, _)| *index <= last);
    entries.filter_map(move |(index, payload)| new.contains(&index).then_some(payload))
}

#[cfg(test)]
mod tests {
    use coracle_base::Term;

    use super::*;

    #[test]
    fn each_held_command_is_prefetched_once_when_it_nears_the_front() {
        let mut prefetched = LogIndex(0);
        let mut prefetch = |held: Range<u64>| {
            let payloads = held.clone().map(|index| Bytes::from(vec![0; index as usize])).collect();
            let held = [EntryRun::new(Term(1), LogIndex(held.start), payloads)];
            Vec::from_iter(next_to_prefetch(&held, &mut prefetched).map(|it| it.len() as u64))
        };
        assert_eq!(prefetch(5..8), [5, 6, 7]);
        assert_eq!(prefetch(6..1000), Vec::from_iter(8..6 + JOB_PREFETCH_HELD));
        assert_eq!(prefetch(6..1000), [0; 0]);
        assert_eq!(prefetch(7..1000), [6 + JOB_PREFETCH_HELD]);
        assert_eq!(prefetch(998..1000), [998, 999]);
    }
}
