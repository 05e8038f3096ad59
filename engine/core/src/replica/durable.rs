//! A replica whose state machine is [durable](crate::durable), and runs on other threads.
//!
//! The replica has at most one job running. Meanwhile, committed entries wait in the log and queries
//! in a queue. The visit after a job starts the next one with everything that has collected.
//! `core/leadership/hang_detector.rs` describes what happens if a job does not end, and
//! `core/job_pacer.rs` which jobs wait for a tick.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{LogIndex, ShardId, Term, opaque_debug};
use coracle_raft::{EntryKind, EntryRun, Role};
use coracle_shard::apply::lookahead::Room;
use coracle_shard::host::Stopped;
use coracle_shard::machine::hook::HookTimes;
use coracle_shard::on_disk::{Frozen, Job, Outcome};

use super::halt::Outage;
use super::reads::{Query, query_error};
use super::upgrade::is_step;
use super::versions::Markers;
use super::{QueryAnswer, Replica};
use crate::durable::{Extent, Failure, Worker};
use crate::intake::command::Position;
use crate::intake::status::CoreCounters;
use crate::limits::{
    FOLLOWER_BACKLOG_FACTOR, HUNG_JOB_TIMEOUTS, HUNG_LEADER_TIMEOUTS, HUNG_SUCCESSOR_TIMEOUTS,
    JOB_ENTRY_BYTES, JOB_QUERIES_MAX, LONG_CALL, MACHINE_BACKLOG_BYTES, MARKER_BACKLOG_BYTES,
    POSTPONED_BYTES_MAX, POSTPONED_TIME_MAX,
};

/// The result of a shard's job.
pub(crate) struct JobDone {
    pub(crate) shard: ShardId,
    result: Result<Outcome, Stopped>,
}

opaque_debug!(JobDone, shard);

impl JobDone {
    /// Returns the time that it took to apply the job's entries, if it had any.
    pub(crate) fn apply_time(&self) -> Option<Duration> {
        self.result.as_ref().ok()?.apply_time
    }
}

/// The state that only replicas with a durable machine have.
pub(crate) struct Durable {
    pub(crate) worker: Rc<Worker>,
    running: Option<Running>,
    /// Queries that may be answered from the applied state, or from a later one, and whether each is
    /// repeated if its answer has data that is due to expire.
    queries: VecDeque<(Bytes, QueryAnswer, bool)>,
    /// The index up to which the machine must be flushed for the next checkpoint.
    flush_goal: Cell<LogIndex>,
    /// Whether that goal has moved before it was reached. Entries then wait for the flush, or a
    /// series of requests could keep it out of reach.
    has_moved_goal: Cell<bool>,
    /// Whether the machine flushes in the background, and is not to be asked again before the next tick.
    is_flushing: bool,
    /// How long the next job has waited for more entries, if it does.
    postponed: Option<Duration>,
    /// The last entry at which the leader waits for a digest of the state.
    last_compared: LogIndex,
    /// Whether the next job is to take a view of the state, for a follower.
    pub(crate) wants_view: bool,
    /// Whether a job is to run even without work, so that the machine checks its files and reports
    /// its disk use.
    pub(crate) wants_status: bool,
    /// Whether the hook was due while a job was running.
    pub(super) missed_hook: bool,
    backlog: Backlog,
    /// The term of the last job, and when its first job began.
    term_began: (Term, Duration),
}

#[derive(Default)]
struct Running {
    has_entries: bool,
    /// Whether it has held entries to run.
    has_held: bool,
    /// Whether it began so soon after an election that its commands may have been the cause.
    follows_election: bool,
    /// Whether another replica has also declined leadership meanwhile.
    may_be_repeat: bool,
    /// The term of the held entries that the job has.
    term: Term,
    /// When the job began, if it has a step or a task of an upgrade.
    upgrade_began: Option<Duration>,
    /// The number of queries at the front of the queue that the job has.
    queries: usize,
    /// How long the job has run, without the time in which the core was paused.
    age: Duration,
    /// The part of that which the shard's load already has.
    counted: Duration,
    /// Whether the replica declines leadership because of this job.
    is_hung: bool,
}

impl Durable {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn is_applying(&self) -> bool {
        self.running.as_ref().is_some_and(|job| job.has_entries)
    }

    /// Returns the index up to which the machine has yet to be flushed.
    fn open_flush_goal(&self) -> Option<LogIndex> {
        Some(self.flush_goal.get()).filter(|goal| *goal > self.worker.status().flushed)
    }

    /// Returns true if a job is needed even without entries.
    fn has_other_work(&self) -> bool {
        let flushes = self.open_flush_goal().is_some() && !self.is_flushing;
        flushes || self.wants_view || !self.queries.is_empty()
    }

    /// Removes all queries, including those that the running job has.
    pub(super) fn take_queries(&mut self) -> VecDeque<(Bytes, QueryAnswer)> {
        self.running.iter_mut().for_each(|job| job.queries = 0);
        self.queries.drain(..).map(|(payload, answer, _)| (payload, answer)).collect()
    }

    /// Drops the next queries whose callers have given up, and returns their number.
    fn drop_unwanted_queries(&mut self) -> usize {
        let (before, mut at) = (self.queries.len(), 0);
        while let Some((_, answer, _)) = self.queries.get(at).filter(|_| at < JOB_QUERIES_MAX) {
            if answer.is_wanted() {
                at += 1;
            } else {
                self.queries.remove(at);
            }
        }
        before - self.queries.len()
    }

    pub(super) fn push_query(&mut self, payload: Bytes, answer: QueryAnswer, may_repeat: bool) {
        self.queries.push_back((payload, answer, may_repeat));
    }

    /// Returns the size of the entries that are stored and not applied.
    pub(super) fn backlog_bytes(&self) -> usize {
        self.backlog.bytes()
    }

    /// Counts entries that are about to be stored.
    pub(super) fn note_appended(&mut self, runs: &[EntryRun], markers: &Markers) {
        for run in runs {
            self.backlog.append(run);
            if markers.wants_digest(run) {
                self.last_compared = run.last();
            }
        }
    }
}

/// The size of the entries that are not applied yet.
#[derive(Default)]
struct Backlog {
    /// The last index of each run, and the size of all runs up to it.
    runs: VecDeque<(LogIndex, usize)>,
    /// The size of the runs that were applied.
    applied: usize,
}

impl Backlog {
    fn append(&mut self, run: &EntryRun) {
        self.runs.truncate(self.runs.partition_point(|(last, _)| *last < run.first()));
        let before = self.runs.back().map_or(self.applied, |(_, total)| *total);
        let overhead = if run.kind() == EntryKind::Noop { MARKER_BACKLOG_BYTES } else { 0 };
        self.runs.push_back((run.last(), before + run.cost() + overhead));
    }

    fn remove_to(&mut self, index: LogIndex) {
        self.applied += self.bytes_to(index);
        self.runs.drain(..self.runs.partition_point(|(last, _)| *last <= index));
    }

    fn bytes(&self) -> usize {
        self.runs.back().map_or(0, |(_, total)| total - self.applied)
    }

    fn bytes_to(&self, index: LogIndex) -> usize {
        let count = self.runs.partition_point(|(last, _)| *last <= index);
        count.checked_sub(1).map_or(0, |last| self.runs[last].1 - self.applied)
    }
}

impl Replica {
    /// Lets `worker` run this new replica's machine, which has applied the entries up to `applied`.
    pub(crate) fn make_durable(&mut self, worker: Rc<Worker>, applied: LogIndex) {
        // A machine that is suspended may be behind the snapshot that it refuses.
        self.applied =
            if self.machine.suspended().is_some() { applied.max(self.applied) } else { applied };
        self.raft.offer_only_exports();
        self.durable = Some(Box::new(Durable {
            term_began: Default::default(),
            worker,
            running: None,
            queries: VecDeque::new(),
            flush_goal: Cell::default(),
            has_moved_goal: Cell::default(),
            is_flushing: false,
            postponed: None,
            last_compared: LogIndex(0),
            wants_view: false,
            wants_status: false,
            missed_hook: false,
            backlog: Backlog::default(),
        }));
    }

    pub(crate) fn worker(&self) -> Option<&Rc<Worker>> {
        self.durable.as_ref().map(|durable| &durable.worker)
    }

    /// Returns why the durable machine must be opened again, if it must.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.worker()?.failure()
    }

    /// Returns the extent of the damage that a check has found, if the machine still works.
    #[inline]
    pub(crate) fn known_damage(&self) -> Option<Extent> {
        self.worker()?.damage().filter(|_| self.has_state())
    }

    /// Continues with a machine that was opened again. The replica stays suspended until the machine
    /// has applied all that is committed now, so that no client sees the state go back.
    pub(crate) fn replace_worker(&mut self, worker: Rc<Worker>) {
        self.machine = worker.machine().clone();
        let is_open = self.machine.check_running().is_ok();
        let applied = if is_open { worker.progress().index } else { self.applied };
        self.make_durable(worker, applied);
        (self.restoring, self.refuses, self.freshness) = (false, false, None);
        self.fetched.free();
        self.upgrade = None;
        self.end_lookahead();
        self.markers.replay_to(self.raft.commit());
        if let Some(reason) = self.machine.suspended() {
            self.outage = Some(Outage::Suspended(reason.to_string()).into());
        }
    }

    /// Returns true if the machine is so far behind that this leader must refuse proposals.
    pub(super) fn refuses_proposals(&self) -> bool {
        self.is_backlog_above(1)
    }

    /// Returns true if the machine is so far behind that this follower must drop entries. The
    /// leader sends them again.
    pub(crate) fn refuses_entries(&self) -> bool {
        self.is_backlog_above(FOLLOWER_BACKLOG_FACTOR)
    }

    /// Counts only committed entries, because the others may need further entries to commit.
    #[inline]
    fn is_backlog_above(&self, factor: usize) -> bool {
        self.durable.as_ref().is_some_and(|durable| {
            let max = factor * MACHINE_BACKLOG_BYTES.min(self.limits.uncommitted_bytes_max);
            durable.backlog.bytes_to(self.raft.commit()) > max
        })
    }

    /// Makes the next checkpoint cover everything that is applied now.
    pub(crate) fn request_flush(&self) {
        let Some(durable) = &self.durable else { return };
        let has_moved = |goal| goal < self.applied || durable.has_moved_goal.get();
        durable.has_moved_goal.set(durable.open_flush_goal().is_some_and(has_moved));
        durable.flush_goal.set(self.applied);
    }

    /// Returns the index for a snapshot that follows the one at `newest`. Returns `None` if a
    /// durable machine has to be flushed first, which its next job does.
    pub(crate) fn snapshot_index(&self, newest: LogIndex) -> Option<LogIndex> {
        let Some(durable) = &self.durable else { return Some(self.applied) };
        // The worker learns of a job's end before the replica does.
        let flushed = durable.worker.status().flushed.min(self.applied);
        let is_idle = durable.flush_goal.get() <= flushed;
        if self.raft.awaits_snapshot() || (is_idle && flushed <= newest) {
            self.request_flush();
        }
        (durable.flush_goal.get() <= flushed).then_some(flushed.max(newest))
    }

    /// Returns true if a job of the machine is running.
    pub(crate) fn has_job(&self) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.is_running())
    }

    /// Returns true if the machine flushes in the background.
    pub(crate) fn is_flushing(&self) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.is_flushing)
    }

    /// Decides whether the next job waits for more entries. It begins to only on a core that
    /// `is_crowded`.
    pub(crate) fn postpone_job(&mut self, is_crowded: bool) -> bool {
        let Some(waited) = self.durable.as_ref().map(|it| it.postponed) else { return false };
        let waits = (is_crowded || waited.is_some()) && self.can_job_wait();
        self.durable
            .iter_mut()
            .for_each(|it| it.postponed = waits.then(|| waited.unwrap_or_default()));
        waits
    }

    #[inline]
    pub(super) fn is_job_postponed(&self) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.postponed.is_some())
    }

    /// Returns true if the next job would only apply a few entries, and no client waits for them.
    fn can_job_wait(&self) -> bool {
        let Some(durable) = &self.durable else { return false };
        let time_max = self.raft.config().election_timeout.min(POSTPONED_TIME_MAX);
        self.raft.role() == Role::Follower
            && self.lag.is_caught_up
            && self.outage.is_none()
            && (durable.last_compared..self.raft.commit()).contains(&self.applied)
            && durable.backlog_bytes() < POSTPONED_BYTES_MAX
            && durable.postponed.is_none_or(|waited| waited < time_max)
            && !(durable.is_running() || durable.has_other_work() || durable.wants_status)
            && !self.has_queued_task()
            && !(self.is_busy() || self.has_other_requests() || self.machine.is_followed())
    }

    /// Adds `elapsed` to the wait of the next job. Returns true if it goes on waiting.
    pub(crate) fn age_next_job(&mut self, elapsed: Duration) -> bool {
        let Some(durable) = &mut self.durable else { return false };
        durable.is_flushing = false;
        durable.postponed.as_mut().map(|waited| *waited += elapsed).is_some() && self.can_job_wait()
    }

    /// Starts a job if there is work for one, and none is running.
    pub(crate) fn start_job(
        &mut self,
        unix_ms: &dyn Fn() -> u64,
    ) -> Option<impl Future<Output = JobDone> + use<>> {
        if self.has_job() || self.worker()?.is_lent() || !self.has_state() {
            return None;
        }
        let mut runs = self.next_runs();
        let (task, log) = (self.take_task(&mut runs), self.raft.log());
        let is_upgrade = task.is_some() || runs.first().is_some_and(is_step);
        let upgrade_began = is_upgrade.then(|| self.now());
        let unanswered = runs.last().map(|run| self.unanswered(run.last())).unwrap_or_default();
        // The job's own entries may be those that the held ones wait for.
        let may_run_held = self.may_run_held();
        let held =
            if may_run_held || !runs.is_empty() { self.held_entries(Room::ENOUGH) } else { None };
        let now = self.now();
        let durable = self.durable.as_mut()?;
        if durable.term_began.0 != self.raft.term() {
            durable.term_began = (self.raft.term(), now);
        }
        let retry_time = self.raft.config().election_timeout * HUNG_LEADER_TIMEOUTS;
        self.reads_count -= durable.drop_unwanted_queries();
        let is_new = self.applied == LogIndex(0);
        let has_work = !runs.is_empty() || may_run_held || is_upgrade || durable.has_other_work();
        let flush_goal = durable.open_flush_goal();
        let queries = durable.queries.iter().take(JOB_QUERIES_MAX);
        let job = Job {
            configuration: is_new.then(|| log.configuration_at(self.applied).clone()),
            digests_at: runs
                .last()
                .filter(|run| self.markers.wants_digest(run))
                .map(EntryRun::last),
            runs,
            wants_replies: !self.waiting.is_empty(),
            unanswered,
            queries: queries.map(|(payload, ..)| payload.clone()).collect(),
            held,
            task,
            flushes: flush_goal.is_some(),
            flush_goal: flush_goal.filter(|_| !durable.has_moved_goal.get()),
            freezes: std::mem::take(&mut durable.wants_view),
            unix_ms: self.machine.offers_feed().then(unix_ms),
            // A damaged replica's first job would clear files that may be the last copy.
            keeps_files: is_new && !has_work,
            clock: None,
        };
        let running = Running {
            has_entries: !job.runs.is_empty(),
            has_held: job.held.is_some(),
            follows_election: now <= durable.term_began.1 + retry_time,
            term: self.raft.term(),
            upgrade_began,
            queries: job.queries.len(),
            ..Running::default()
        };
        if !(std::mem::take(&mut durable.wants_status)
            || has_work
            || durable.worker.wants_rewrite())
        {
            return None;
        }
        durable.running = Some(running);
        durable.worker.note_voters(&self.raft);
        let (shard, result) = (self.id, durable.worker.start(job));
        Some(async move { JobDone { shard, result: result.await } })
    }

    /// Returns the entries for the next job. They must be durable in the local log, so that the
    /// machine's files never get ahead of it.
    fn next_runs(&self) -> Vec<EntryRun> {
        let last = self.raft.commit().min(self.raft.log().durable());
        let last = last.min(LogIndex(self.applied.0 + self.limits.entries_per_turn_max));
        let (mut runs, mut next, mut bytes) = (Vec::new(), self.applied.next(), 0);
        while next <= last
            && bytes < JOB_ENTRY_BYTES
            && !runs.last().is_some_and(|run| self.markers.wants_digest(run) || is_step(run))
            && let Some(run) = self.run_at(next, last)
            && (runs.is_empty() || !is_step(&run))
        {
            (next, bytes) = (run.last().next(), bytes + run.cost());
            runs.push(run);
        }
        runs
    }

    /// Adds `elapsed` to the age of the running job. Returns true if the job hangs, and
    /// [`Replica::step_aside`] may have something to do.
    pub(crate) fn age_job(&mut self, elapsed: Duration) -> bool {
        let Some(job) = self.durable.as_mut().and_then(|it| it.running.as_mut()) else {
            return false;
        };
        job.age += elapsed;
        if let Some(clock) = self.scratch.clock.get().filter(|_| job.age >= LONG_CALL) {
            job.counted += elapsed;
            self.machine.load().add(0, elapsed, clock());
        }
        let leads = self.raft.role() == Role::Leader;
        if job.is_hung {
            return leads || self.reads_count > 0;
        }
        job.may_be_repeat |= job.follows_election && self.raft.has_declining_follower();
        let timeouts = match (leads, job.has_held) {
            (false, _) => HUNG_JOB_TIMEOUTS,
            (true, false) => HUNG_LEADER_TIMEOUTS,
            (true, true) if job.may_be_repeat => HUNG_SUCCESSOR_TIMEOUTS,
            // A command that barely exceeds the limit ends before the successor learns of it. The limit
            // therefore differs between terms.
            (true, true) => HUNG_LEADER_TIMEOUTS + (job.term.0 % 2) as u32,
        };
        job.age >= self.raft.config().election_timeout * timeouts
    }

    /// Leaves the shard and its clients to the other replicas, because the running job hangs.
    /// Proposals end as they do after any loss of leadership.
    pub(crate) fn step_aside(&mut self) {
        let Some(job) = self.durable.as_mut().and_then(|it| it.running.as_mut()) else { return };
        if !std::mem::replace(&mut job.is_hung, true) {
            coracle_wal::log_warn!(
                shard = %self.id,
                "the state machine has not responded for {:.1?}: until it does, this replica leads \
                 only if no other can",
                job.age
            );
            self.raft.set_hung(true, &mut self.ready);
            self.give_up_held_requests();
        }
        if self.raft.transferring_to().is_some() {
            return;
        }
        if self.is_led_here() {
            self.transfer(None, None);
        } else if self.raft.role() != Role::Leader {
            self.redirect_blocked_queries();
        }
    }

    /// Redirects the queries that wait for a hung job. Those inside it stay: one of them may be what
    /// takes so long, and would hold up one replica after another without being answered.
    fn redirect_blocked_queries(&mut self) {
        let error = self.redirect();
        let Some(Durable { running: Some(job), queries, .. }) = self.durable.as_deref_mut() else {
            return;
        };
        let queued =
            queries.drain(job.queries..).map(|(payload, answer, _)| Query::State(payload, answer));
        let batches = self.reads.iter_mut().flat_map(|reads| reads.take_submitted());
        for query in queued.chain(batches) {
            self.reads_count -= 1;
            query.refuse(error.clone());
        }
    }

    /// Starts to compute the digest of the state, if the job that has ended took a view for that.
    pub(crate) fn start_digest(
        &self,
        done: &mut JobDone,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let outcome = done.result.as_mut().ok()?;
        Some(
            self.durable.as_ref()?.worker.clone().digest(outcome.applied, outcome.compared.take()?),
        )
    }

    /// Answers the requests of a job that has ended. Returns the view that it took, if any.
    pub(crate) fn end_job(&mut self, done: JobDone, counters: &mut CoreCounters) -> Option<Frozen> {
        let durable = self.durable.as_mut()?;
        let Running { queries: asked, term, age, counted, is_hung, upgrade_began, .. } =
            durable.running.take()?;
        if is_hung && self.outage.is_none() {
            tracing::info!(shard = %self.id, "the state machine responds again after {age:.1?}");
            self.raft.set_hung(false, &mut self.ready);
        }
        // After an error, the visit halts the replica.
        let Outcome {
            runs,
            applied,
            replies,
            answers,
            mut deadlines,
            frozen,
            is_flushing,
            found,
            recorded,
            time,
            ..
        } = done.result.ok()?;
        durable.is_flushing = is_flushing;
        durable.backlog.remove_to(applied);
        if durable.worker.hook_times() != HookTimes::NEVER {
            self.hook.get_or_insert_default();
        }
        let count = asked.min(answers.len());
        if !deadlines.is_empty() && self.scratch.wall_clock.get().is_some() {
            let now_ms = self.scratch.unix_ms();
            deadlines.retain(|(_, deadline_ms)| *deadline_ms <= now_ms);
        }
        let now = self.scratch.clock.get().map_or(Duration::ZERO, |clock| clock());
        self.machine.load().add(0, time.saturating_sub(counted), now);
        let answered = durable.queries.drain(..count).zip(answers).enumerate();
        for (at, ((payload, answer, may_repeat), result)) in answered {
            if may_repeat && deadlines.binary_search_by_key(&at, |it| it.0).is_ok() {
                self.reads.get_or_insert_default().repeat(Query::State(payload, answer));
            } else {
                self.machine.load().add(1, Duration::ZERO, now);
                self.scratch
                    .calls
                    .get()
                    .inspect(|it| it.count_queries(self.id, 1, answer.arrived, now));
                answer.send(result.map_err(|error| query_error(self.id, error)));
                self.reads_count -= 1;
            }
        }
        if let Some(began) = upgrade_began {
            self.end_upgrade_job(began, !runs.is_empty(), found);
        }
        if !runs.is_empty() {
            self.answer_applied(&runs, applied, &replies, counters);
        }
        if let Some(recorded) = recorded {
            self.end_held_job(term, recorded, counters);
        }
        frozen
    }

    /// Answers the proposals in `runs`, which a job has `applied` up to this entry.
    fn answer_applied(
        &mut self,
        runs: &[EntryRun],
        applied: LogIndex,
        replies: &[(LogIndex, Bytes)],
        counters: &mut CoreCounters,
    ) {
        counters.applied += applied.0 - self.applied.0;
        self.applied = applied;
        self.fetched.retain(|run| run.last() > applied);
        let scratch = self.scratch.clone();
        let scratch = &mut *scratch.replies.borrow_mut();
        let mut replies = replies.iter().peekable();
        for run in runs {
            let (term, mut entries) = (run.term(), (run.first().0..).zip(run.payloads()));
            while let Some((index, reply)) = replies.next_if(|(index, _)| *index <= run.last())
                && let Some((_, payload)) = entries.find(|(at, _)| *at == index.0)
            {
                scratch.extend_from_slice(reply);
                self.settle(Position { term, index: *index }, payload, scratch);
            }
            // A batch that is interrupted reports how many of its commands were applied.
            let index = run.last().min(applied);
            if index >= run.first() && index <= self.unanswered_until() {
                self.settle(Position { term, index }, &[], scratch);
            }
        }
    }

    /// Returns true, once, if the hook was due during the last job.
    pub(crate) fn take_missed_hook(&mut self) -> bool {
        self.durable.as_mut().is_some_and(|durable| std::mem::take(&mut durable.missed_hook))
    }

    /// Redirects the queries that wait for a job, because a restore can take long.
    pub(super) fn redirect_queued_queries(&mut self) {
        let queries = self.durable.as_mut().map(|it| it.take_queries()).unwrap_or_default();
        self.reads_count -= queries.len();
        queries.into_iter().for_each(|(_, answer)| answer.send(Err(self.redirect())));
    }

    /// Stops counting the entries that a restored snapshot at `index` covers.
    pub(super) fn skip_backlog(&mut self, index: LogIndex) {
        self.durable.iter_mut().for_each(|durable| durable.backlog.remove_to(index));
    }
}
