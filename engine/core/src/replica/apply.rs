//! Applies committed entries to a replica's state machine, run by run.
//!
//! Entries whose replies are not needed go to
//! [`StateMachine::apply_run`](coracle_shard::StateMachine::apply_run). The others go to `apply`, which
//! a [round](super::round) calls in a tight loop.
//!
//! The loop reads evicted entries from disk when [`Replica::wants_log_read`] requests them,
//! and they wait in `fetched` until they are applied.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::LogIndex;
use coracle_raft::{EntryKind, EntryRun, Runs};
use coracle_shard::Apply;
use coracle_shard::limits::PREFETCHED;
use coracle_shard::machine::run::{Pace, into_rest, pace_of, paced};
use coracle_shard::machine::versions::scope::LongCall;
use coracle_wal::sometimes;
use smallvec::SmallVec;

use super::Replica;
use super::upgrade::is_step;
use super::waiting::Waiting;
use crate::intake::command::Position;
use crate::intake::status::CoreCounters;

impl Replica {
    /// Applies committed entries and answers the requests and reads that waited for them. Returns
    /// true if entries or queries are left for the next turn, because there were too many or they took
    /// longer than `share` from the time `began`, by the clock `now`.
    pub(crate) fn apply(
        &mut self,
        counters: &mut CoreCounters,
        now: impl Fn() -> Duration,
        (began, share): (Duration, Duration),
    ) -> bool {
        let commit = self.raft.commit();
        if self.restoring || self.halted().is_some() {
            self.redirect_due_queries();
            return false;
        }
        if self.suspended().is_some() {
            self.confirm_reads();
            return false;
        }
        assert!(self.applied <= commit, "applied {} > commit {commit}", self.applied);
        let last = commit.min(LogIndex(self.applied.0 + self.limits.entries_per_turn_max));
        let is_in_memory = self.durable.is_none(); // a durable machine gets its entries in jobs
        let has_calls = self.applied < last || self.reads_count > 0;
        if has_calls && !self.has_turn(began) {
            self.confirm_reads();
            return false;
        }
        let was_digesting = self.is_digesting;
        if self.applied < last && is_in_memory && self.machine.suspended().is_none() {
            let mut pace = Pace::since(&now, began, share, self.applies_quickly);
            self.apply_until(last, &mut pace, counters);
            sometimes!(apply_paused, pace.is_over());
        }
        self.confirm_reads();
        let has_queries = self.has_other_requests() && {
            self.answer_reads();
            self.answer_fresh();
            !self.is_digesting && self.answer_due(&now, share)
        };
        sometimes!(entries_left_over, self.applied < commit);
        if !is_in_memory {
            return false;
        }
        // If a snapshot in progress is blocking entries, its progress event schedules the next
        // turn.
        has_queries
            || was_digesting && !self.is_digesting
            || self.applied < commit && !self.lacks_next() && !self.machine.is_snapshot_behind()
    }

    /// Applies entries up to `last`, until one is missing, the time is up, or the state machine
    /// cannot go on.
    fn apply_until(&mut self, last: LogIndex, pace: &mut Pace<'_>, counters: &mut CoreCounters) {
        let before = self.applied;
        if self.machine.services().is_some() {
            self.machine.note_clock(self.unix_ms());
        }
        let scratch = self.scratch.clone();
        let scratch = &mut *scratch.replies.borrow_mut();
        while self.applied < last
            && let Some(run) = self.run_at(self.applied.next(), last)
            && self.apply_run(&run, pace, scratch)
        {}
        scratch.clear();
        if self.machine.services().is_some() {
            self.hook.get_or_insert_default();
        }
        counters.applied += self.applied.0 - before.0;
        if !self.fetched.is_empty() {
            let applied = self.applied;
            self.fetched.retain(|run| run.last() > applied);
        }
    }

    /// Returns the entries to apply that start at `next`, up to `last`.
    #[inline]
    pub(super) fn run_at(&self, next: LogIndex, last: LogIndex) -> Option<EntryRun> {
        let log = self.raft.log();
        if next >= log.first_in_memory() {
            return log.run_at(next, last);
        }
        let run = self.fetched.get(self.fetched.partition_point(|run| run.last() < next))?;
        run.slice(next, last).filter(|run| run.first() == next)
    }

    /// Applies `run`, which starts at the next entry. Returns false if the next run must wait.
    fn apply_run(&mut self, run: &EntryRun, pace: &mut Pace<'_>, scratch: &mut BytesMut) -> bool {
        let term = run.term();
        if let Some(entry) = run.as_entry() {
            // A step takes as long as thousands of commands, so it ends the visit.
            return self.apply_entry(run, &entry.payload, pace, scratch) && !is_step(run);
        }
        let mut payloads = run.payloads();
        while self.applied < run.last() {
            let unanswered = self.unanswered_until().0.saturating_sub(self.applied.0);
            let mut count = PREFETCHED;
            // A snapshot in progress can block any entry, so entries are then applied one at a
            // time.
            if unanswered > 1 && !self.machine.is_writing_snapshot() {
                let start = (term, self.applied.next());
                let mut rest = paced(self.id, start, run.buffer(), payloads, *pace);
                let outcome = self.machine.apply_run(&mut rest, unanswered, None, scratch);
                let taken = rest.next_index().prev();
                pace.follow(pace_of(&rest));
                payloads = into_rest(rest);
                if outcome.is_err() {
                    return false;
                }
                if taken > self.applied {
                    self.applied = taken;
                    self.settle(Position { term, index: taken }, &[], scratch);
                    continue;
                }
                count = 1; // the machine took nothing, so it gets the next entry through `apply`
            } else if let inside @ 2.. = self.entries_inside_round(term)
                && !self.machine.is_writing_snapshot()
            {
                let start = (term, self.applied.next());
                let mut rest = paced(self.id, start, run.buffer(), payloads, *pace);
                let Some(is_ordinary) = self.apply_round(&mut rest, inside, scratch) else {
                    return false;
                };
                pace.follow(pace_of(&rest));
                payloads = into_rest(rest);
                if is_ordinary {
                    continue;
                }
            }
            let window = payloads.by_ref().take(count).map(|it| run.buffer().slice_ref(it));
            let window: SmallVec<Bytes, PREFETCHED> = window.collect();
            if window.len() > 1 && pace.allows_prefetch {
                self.prefetch(&window);
            }
            if !window.iter().all(|payload| self.apply_entry(run, payload, pace, scratch)) {
                return false;
            }
        }
        true
    }

    /// Applies the next entry, which is in `run`. Returns false if it was not applied.
    #[inline]
    fn apply_entry(
        &mut self,
        run: &EntryRun,
        payload: &Bytes,
        pace: &mut Pace<'_>,
        scratch: &mut BytesMut,
    ) -> bool {
        if self.machine.is_snapshot_behind() || !pace.admit() {
            return false;
        }
        let (term, index) = (run.term(), self.applied.next());
        if run.kind() == EntryKind::Normal {
            let entry = Apply { shard: self.id, index, term, payload };
            if self.machine.apply(entry, index > self.unanswered_until(), scratch).is_err() {
                return false;
            }
        } else if run.kind() == EntryKind::Noop && !payload.is_empty() {
            let wants_digest = self.markers.wants_digest(run);
            // The marker does not change the state.
            self.is_digesting = wants_digest && self.machine.prepare(LongCall::Digest);
            if self.is_digesting {
                return false;
            }
            let step_began = is_step(run).then(|| self.now());
            if self.machine.apply_noop(Apply { shard: self.id, index, term, payload }).is_err() {
                return false;
            }
            if let Some(began) = step_began {
                self.note_step(began);
            }
            if wants_digest {
                self.machine.note_state(index, self.machine.digest());
            }
        }
        self.applied = index;
        self.settle(Position { term, index }, payload, scratch);
        true
    }

    /// Lets the state machine prefetch data for the next entries and the reads that follow them.
    fn prefetch(&self, payloads: &[Bytes]) {
        self.machine.prefetch(&mut payloads.iter());
        let last = LogIndex(self.applied.0 + payloads.len() as u64);
        let next = self.waiting.iter().take_while(|waiting| waiting.position.index <= last);
        let mut reads = next.filter_map(Waiting::read).peekable();
        if reads.peek().is_some() {
            self.machine.prefetch(&mut reads.take(PREFETCHED));
        }
    }

    /// Returns true if the next committed entry is evicted and has not been read back yet.
    fn lacks_next(&self) -> bool {
        let next = self.applied.next();
        next <= self.raft.commit()
            && next < self.raft.log().first_in_memory()
            && self.fetched.back().is_none_or(|run| run.last() < next)
    }

    /// Returns the first committed entry that must be read from disk, unless a read is in progress.
    pub(crate) fn wants_log_read(&self) -> Option<LogIndex> {
        let is_next = || !self.durable.as_ref().is_some_and(|durable| durable.is_applying());
        let wants = self.lacks_next() && !self.reading_log && self.has_state() && is_next();
        wants.then(|| self.applied.next())
    }

    /// Applies entries that were read back, if they include the one that
    /// [`Replica::wants_log_read`] names. Entries that have been replaced since they were written
    /// are left out.
    pub(crate) fn apply_old(&mut self, run: EntryRun, counters: &mut CoreCounters) {
        let (log, next) = (self.raft.log(), self.applied.next());
        if (run.first()..=run.last()).contains(&next) && log.term_at(next) == Some(run.term()) {
            let last = run.last().min(log.term_end(next)).min(self.raft.commit());
            self.fetched.push_back(run);
            self.apply_until(last, &mut Pace::unlimited(), counters);
            self.fetched.clear();
        }
    }

    /// Applies the committed entries that are in memory, without a limit on the time. No request may be waiting.
    pub(crate) fn apply_committed(&mut self, counters: &mut CoreCounters) {
        self.apply_until(self.raft.commit(), &mut Pace::unlimited(), counters);
    }

    /// Marks the read for [`Replica::wants_log_read`] as started.
    pub(crate) fn begin_log_read(&mut self) {
        self.reading_log = true;
    }

    /// Finishes the log read that `begin_log_read` started, and keeps its `runs` for applying.
    pub(crate) fn end_log_read(&mut self, runs: Runs) {
        self.reading_log = false;
        self.fetched = VecDeque::from(runs.into_vec()).into();
    }
}
