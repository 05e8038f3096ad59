//! [`Rewriter`]: the state behind a [lookahead](super::lookahead). It has the machine run each command that the
//! lookahead admits, and copies the entries with [outcomes](outcome) in the place of those commands.
//!
//! It also decides what an outcome may add. If that is too much, the command is undone:
//!
//! | its source | result |
//! |---|---|
//! | a call of a session | the refusal is its outcome, so later calls go on |
//! | a producer, a courier, a timer, or a proposal without a session | an [`Obstacle`], because later commands must not overtake it |
//!
//! On a full disk, refusals would use up the space that is kept for deletes. Entries therefore stay out of the
//! log there if all of them are [futile](Futile).

use bytes::{Bytes, BytesMut};
use coracle_base::collections::payloads::{self, LENGTH_BYTES};
use coracle_base::{LogIndex, ShardId};
use coracle_raft::limits::RUN_COST_BYTES_MAX;
use coracle_raft::{Entry, EntryKind, EntryRun};

use super::MachineState;
use super::lookahead::{DiskRoom, FeedRoom, Futile, Pause, Recorded, Terms, Unattended};
use crate::limits::{MEASURED_ROOM_BYTES, ROW_COST_BYTES};
use crate::machine::contract::Apply;
use crate::machine::digests::Digest;
use crate::machine::durable::MachineError;
use crate::machine::layers::session::OrderedEntry;
use crate::machine::outcome::{self, Obstacle, Recorder, Request, Shortage, Work};
use crate::machine::replies::RunReplies;
use crate::machine::run::{ApplyRun, Pace};
use crate::machine::versions::scope::{self, Source};
use crate::machine::versions::{Marker, Schema, upgrade};
use crate::services::mail::{self, is_mail};
use crate::services::repetition::put_original;

type Fallible = Result<(), MachineError>;

/// The room in an entry that a [`Marker::Part`] needs for itself.
const PART_HEADER_BYTES: usize = 5;

/// The first size of the buffers for outcomes. It suits a few commands, and allocators keep such blocks at hand.
const SCRATCH_BYTES: usize = 1000;

/// The places of the budgets in [`Room::memory`](super::lookahead::Room::memory).
const COMMANDS: usize = 0;
const MESSAGES: usize = 1;
const URGENT_MESSAGES: usize = 2;

pub(super) struct Rewriter<'a, S> {
    machine: &'a mut S,
    schema: &'a Schema,
    terms: &'a Terms,
    feed: FeedRoom,
    /// Only its clock is used.
    pace: Pace<'a>,
    /// Whether the last command has ended long after the pace's time.
    is_overdue: bool,
    recorder: Recorder,
    /// The run whose entries are being copied.
    source: Option<SourceRun>,
    /// Its entries that are copied, in their packed form, and their number.
    packed: Vec<u8>,
    count: u32,
    /// The empty parts in front of that run, and the bytes of an outcome that needs them.
    spare_parts: Vec<EntryRun>,
    parts: Vec<Bytes>,
    /// The budget of the next command, and the id of the timer that it may be from.
    budget: usize,
    timer: Option<u64>,
    /// The size of the entries in `recorded`.
    bytes: usize,
    /// The number of [futile](Futile) entries, and the first that follows a gap in its session.
    futile: u64,
    first_gap: Option<LogIndex>,
    /// The number of markers that only give the next commands the time.
    time_markers: u64,
    recorded: Recorded,
}

struct SourceRun {
    run: EntryRun,
    /// The next entry to copy, and its place in the run's buffer.
    next: LogIndex,
    offset: usize,
}

impl SourceRun {
    /// Returns the entry at `next`, and the offset of the one after it.
    #[inline]
    fn peek(&self) -> (&[u8], usize) {
        let buffer = self.run.buffer();
        if self.run.len() == 1 {
            return (buffer, buffer.len());
        }
        let mut rest = payloads::iter_packed(1, &buffer[self.offset..]);
        let entry = rest.next().unwrap_or_default();
        (entry, self.offset + LENGTH_BYTES + entry.len())
    }
}

impl<'a, S: MachineState> Rewriter<'a, S> {
    pub(super) fn new(
        machine: &'a mut S,
        schema: &'a Schema,
        terms: &'a Terms,
        feed: FeedRoom,
        pace: Pace<'a>,
    ) -> Self {
        let mut recorder = Recorder::with_capacity(SCRATCH_BYTES);
        (recorder.shard, recorder.unix_ms) = (terms.shard, terms.unix_ms);
        recorder.takes_events = feed.takes_events;
        if feed.bytes == Some(0) {
            recorder.feed_obstacle = Some(Obstacle::FullFeed);
        } else if feed.lacks_retention {
            recorder.feed_obstacle = Some(Obstacle::NoRetention);
        }
        recorder.measures = terms.room.memory[COMMANDS].0 < MEASURED_ROOM_BYTES
            || terms.room.disk != DiskRoom::Enough
            || terms.room.last_free_timer.is_some();
        Self {
            machine,
            schema,
            terms,
            feed,
            pace,
            is_overdue: false,
            recorder,
            source: None,
            packed: Vec::new(),
            count: 0,
            spare_parts: Vec::new(),
            parts: Vec::new(),
            budget: COMMANDS,
            timer: None,
            bytes: 0,
            futile: 0,
            first_gap: None,
            time_markers: 0,
            recorded: Recorded::default(),
        }
    }

    pub(super) fn shard(&self) -> ShardId {
        self.terms.shard
    }

    pub(super) fn finish(self) -> Recorded {
        let entries: u64 = self.recorded.runs.iter().map(|run| u64::from(run.len())).sum();
        match self.recorded.runs.last() {
            Some(run) if self.futile > 0 && self.futile + self.time_markers == entries => {
                let futile = Futile { last: run.last(), first_gap: self.first_gap };
                Recorded { pause: Some(Pause::Futile(futile)), ..Recorded::default() }
            }
            _ => self.recorded,
        }
    }

    pub(super) fn lacks_disk(&self) -> bool {
        self.terms.room.disk != DiskRoom::Enough
    }

    /// Records that the session of the entry at `index` has missed an earlier one.
    pub(super) fn note_gap(&mut self, index: LogIndex) {
        self.futile += 1;
        self.first_gap.get_or_insert(index);
    }

    pub(super) fn note_time_marker(&mut self) {
        self.time_markers += 1;
    }

    /// Ends the work after the entries that are copied. The first reason counts.
    pub(super) fn pause(&mut self, reason: Pause) {
        self.recorded.pause.get_or_insert(reason);
    }

    pub(super) fn is_paused(&self) -> bool {
        self.recorded.pause.is_some()
    }

    /// Returns true if the log will differ from what the lookahead has applied, or only the committed feed can tell
    /// what comes next.
    pub(super) fn has_left_lookahead(&self) -> bool {
        self.is_obstructed() || self.recorded.has_parts || self.awaits_feed()
    }

    pub(super) fn coming_event_bytes(&self) -> u64 {
        self.feed.coming_bytes
    }

    #[inline]
    fn awaits_feed(&self) -> bool {
        self.feed.bytes.is_some_and(|room| room > 0 && self.feed.coming_bytes >= room)
    }

    #[inline]
    fn is_obstructed(&self) -> bool {
        matches!(self.recorded.pause, Some(Pause::Obstructed(..)))
    }

    /// Returns true if the outcomes have reached their size, or have taken too long.
    #[inline]
    pub(super) fn must_yield(&self) -> bool {
        self.is_overdue || self.bytes + self.packed.len() >= self.terms.bytes_max
    }

    #[inline]
    fn awaits_memory(&self) -> bool {
        self.recorded.growth.expected() >= self.terms.room.memory[self.budget].1
    }

    /// Returns true if the lookahead may go on with `entry`, and pauses otherwise.
    pub(super) fn may_run(&mut self, entry: &[u8]) -> bool {
        self.budget = match mail::Entry::is_delivery(entry) {
            true if mail::Entry::is_urgent(entry) => URGENT_MESSAGES,
            true => MESSAGES,
            false => COMMANDS,
        };
        if self.must_yield() {
            self.pause(Pause::Yielded);
        } else if self.awaits_memory() {
            self.pause(Pause::AwaitsMemory);
        } else if self.awaits_feed() {
            self.pause(Pause::AwaitsApply);
        }
        !self.is_paused()
    }

    pub(super) fn expect_timer(&mut self, id: Option<u64>) {
        self.timer = id;
    }

    /// Keeps an empty part for the next run.
    pub(super) fn reserve_part(&mut self, part: &EntryRun) {
        self.spare_parts.push(part.clone());
    }

    /// Copies the empty parts that no run follows.
    pub(super) fn pass_unused_parts(&mut self) {
        self.recorded.runs.extend(self.spare_parts.drain(..));
    }

    pub(super) fn begin_run(&mut self, run: &EntryRun) {
        self.packed.reserve((2 * run.buffer().len()).max(SCRATCH_BYTES));
        self.source = Some(SourceRun { run: run.clone(), next: run.first(), offset: 0 });
    }

    /// Copies the entries before `end` as they are, unless they are copied already.
    #[inline]
    pub(super) fn pass_until(&mut self, end: LogIndex) {
        while !self.is_obstructed()
            && let Some(source) = self.source.as_mut().filter(|source| source.next < end)
        {
            let (entry, offset) = source.peek();
            self.packed.extend_from_slice(&(entry.len() as u32).to_le_bytes());
            self.packed.extend_from_slice(entry);
            (source.next, source.offset) = (source.next.next(), offset);
            self.count += 1;
        }
    }

    /// Adds the copied entries to the result, behind their parts. Without any, the parts wait too.
    pub(super) fn end_run(&mut self) {
        let Some(SourceRun { run, .. }) = self.source.take().filter(|_| self.count > 0) else {
            return;
        };
        let marker = |run: &EntryRun, payload| {
            EntryRun::from(Entry {
                term: run.term(),
                index: run.first(),
                kind: run.kind(),
                payload,
            })
        };
        let mut parts = (0..).zip(self.parts.drain(..));
        for spare in self.spare_parts.drain(..) {
            self.recorded.runs.push(match parts.next() {
                Some((number, part)) => marker(&spare, Marker::Part(number).with_step(&part)),
                None => spare,
            });
        }
        self.bytes += self.packed.len();
        // The log would keep any spare room, and count none of it.
        let packed = Bytes::copy_from_slice(&self.packed);
        self.packed.clear();
        let count = std::mem::take(&mut self.count);
        if run.kind() != EntryKind::Normal {
            return self.recorded.runs.push(marker(&run, packed.slice(LENGTH_BYTES..)));
        }
        let mut rest =
            Some(EntryRun::new(run.term(), run.first(), payloads::from_valid(count, packed)));
        while let Some((first, more)) = rest.map(|run| run.split_within(RUN_COST_BYTES_MAX)) {
            self.recorded.runs.push(first);
            rest = more;
        }
    }

    /// Returns true if `entry` is a call or a message, whose sender can try again. A timer cannot, and a returned
    /// message leaves the outbox.
    #[inline]
    fn can_be_refused(&self, entry: &[u8]) -> bool {
        !scope::is_timer() && (self.budget != COMMANDS || !is_mail(entry))
    }

    /// Returns the most that the next command may add, if there is a limit.
    #[inline]
    fn growth_max(&self, has_id: bool) -> Option<(i64, Shortage)> {
        let room = &self.terms.room;
        let is_message = self.budget != COMMANDS;
        if !self.recorder.can_be_refused {
            // A timer that sets itself again would grow the state without a limit.
            let is_late = scope::is_timer()
                && room.last_free_timer.is_some_and(|last| self.timer > Some(last));
            return if is_late { Some((0, Shortage::Memory)) } else { None };
        }
        // Whatever it stores takes space in the log, so it must free more.
        if room.disk == DiskRoom::None || room.disk == DiskRoom::ForMessages && !is_message {
            return Some((-1, Shortage::Disk));
        }
        let left = room.memory[self.budget].0.saturating_sub(self.recorded.growth.expected());
        let id_bytes = if has_id && room.counts_ids { ROW_COST_BYTES as i64 } else { 0 };
        Some((i64::try_from(left).ok()? - id_bytes, Shortage::Memory))
    }

    /// Returns `None` unless the `work` of `entry` is a timer or a message.
    #[inline]
    fn identify(&self, entry: &[u8], work: Work<'_>) -> Option<Unattended> {
        let Work::Command(command) = work else { return None };
        match scope::source() {
            Source::Client | Source::Producer(_) => None,
            Source::Timer => self.timer.map(Unattended::Timer),
            Source::Message(sender) => {
                let envelope = mail::Entry::envelope_in(entry)?;
                Some(Unattended::Message(sender, envelope.epoch, envelope.number))
            }
            Source::Returned => Some(Unattended::Returned(Digest::of(command))),
        }
    }

    /// Has the machine do the `work` of the entry at `index`, and copies that entry with the outcome.
    #[inline]
    pub(super) fn run(&mut self, index: LogIndex, work: Work<'_>) -> Fallible {
        self.record(index, work, false)
    }

    fn record(&mut self, index: LogIndex, work: Work<'_>, has_id: bool) -> Fallible {
        self.pass_until(index);
        let Some(source) = self.source.as_ref().filter(|_| !self.is_obstructed()) else {
            return Ok(());
        };
        let (entry, offset) = source.peek();
        let is_command = matches!(work, Work::Command(_));
        self.recorder.can_be_refused = is_command && self.can_be_refused(entry);
        self.recorder.growth_max = if is_command { self.growth_max(has_id) } else { None };
        let unattended = self.identify(entry, work);
        self.recorder.is_too_slow = unattended.is_some_and(|it| self.terms.too_slow.contains(&it));
        self.recorder.begin();
        let began = unattended.map(|_| self.pace.now());
        self.machine.serve_outcomes(Request::Run(index, work, &self.recorder))?;
        // The pace reads its clock only now and then. Slow commands between two readings could cost the
        // leadership, and with it their outcomes, so that each successor would begin with the same commands.
        let ended = self.pace.now();
        self.is_overdue = self.pace.is_overdue_at(ended);
        if began.is_some_and(|began| ended.saturating_sub(began) > self.terms.time_max) {
            self.recorded.too_slow = unattended;
        }
        if let Some(shortage) = self.recorder.shortage() {
            if scope::source() == Source::Client && OrderedEntry::payload_of(entry).is_some() {
                let earlier = self.recorded.refused.map_or(0, |(count, _)| count);
                self.recorded.refused = Some((earlier + 1, shortage));
            } else {
                self.recorder.obstruct(Obstacle::NoRoom(shortage));
            }
        }

        let start = self.packed.len();
        self.packed.extend_from_slice(&[0; LENGTH_BYTES]);
        match work {
            _ if source.run.kind() == EntryKind::Noop => {
                let step = Marker::split(entry).map_or(0, |(_, step)| step.len());
                self.packed.extend_from_slice(&entry[..entry.len() - step]);
            }
            Work::Command(command) if !is_mail(entry) => {
                // The command is the end of its entry.
                self.packed.extend_from_slice(&entry[..entry.len() - command.len()]);
                if has_id {
                    let mut note = Vec::new();
                    put_original(self.schema, command, &mut note);
                    outcome::put_original(&note, &mut self.packed);
                }
            }
            _ => outcome::put_mail(&mail::Entry::without_command(entry), &mut self.packed),
        }
        match self.append_outcome(start) {
            Ok(()) => {
                self.futile += u64::from(self.recorder.shortage() == Some(Shortage::Disk));
                self.end_entry(start, offset);
            }
            Err(obstacle) => {
                self.packed.truncate(start);
                self.pause(Pause::Obstructed(index, obstacle));
            }
        }
        Ok(())
    }

    /// Appends the recorded outcome to the entry that begins at `start`. What does not fit becomes its parts.
    #[inline]
    fn append_outcome(&mut self, start: usize) -> Result<(), Obstacle> {
        let outcome = self.recorder.finish()?;
        let entry_bytes = self.packed.len() - start - LENGTH_BYTES;
        let room = self.terms.entry_bytes_max.saturating_sub(entry_bytes);
        if outcome.len() <= room {
            self.packed.extend_from_slice(&outcome);
            return Ok(());
        }
        let (beginning, end) = outcome.split_at(outcome.len() - room.saturating_sub(1));
        let parts = beginning.chunks(self.terms.entry_bytes_max - PART_HEADER_BYTES);
        // A shard keeps the parts of one outcome at a time.
        if parts.len() > self.spare_parts.len() || self.recorded.has_parts {
            return Err(Obstacle::NeedsParts(parts.len()));
        }
        self.parts.extend(parts.map(Bytes::copy_from_slice));
        self.recorded.has_parts = true;
        self.packed.push(outcome::END);
        self.packed.extend_from_slice(end);
        Ok(())
    }

    /// Completes the entry that begins at `start`. The next one to copy is at `offset`.
    #[inline]
    fn end_entry(&mut self, start: usize, offset: usize) {
        let bytes = self.packed.len() - start - LENGTH_BYTES;
        self.packed[start..][..LENGTH_BYTES].copy_from_slice(&(bytes as u32).to_le_bytes());
        self.count += 1;
        if let Some(source) = &mut self.source {
            (source.next, source.offset) = (source.next.next(), offset);
        }
        self.recorded.has_outcomes = true;
        self.feed.coming_bytes += self.recorder.event_bytes();
        // Unless it is measured, the growth counts each row as new. That part is only an estimate.
        let growth = u64::try_from(self.recorder.growth()).unwrap_or(0);
        let stated = if self.recorder.measures { growth } else { growth.min(bytes as u64) };
        self.recorded.growth.stated += stated;
        self.recorded.growth.surplus += growth - stated;
    }
}

impl<S: MachineState> MachineState for Rewriter<'_, S> {
    const IS_LOOKAHEAD: bool = true;

    fn apply(&mut self, entry: Apply<'_>, _: bool, _: &mut BytesMut) -> Fallible {
        self.run(entry.index, Work::Command(entry.payload))
    }

    fn apply_with_id(&mut self, entry: Apply<'_>, _: &mut BytesMut) -> Fallible {
        self.record(entry.index, Work::Command(entry.payload), true)
    }

    #[inline]
    fn apply_borrowed(&mut self, run: &ApplyRun, command: &[u8], _: &mut BytesMut) -> Fallible {
        self.run(run.next_index().prev(), Work::Command(command))
    }

    fn apply_run(
        &mut self,
        run: &mut ApplyRun<'_>,
        _: Option<&mut RunReplies>,
        _: &mut BytesMut,
    ) -> Fallible {
        for (index, command) in run {
            self.run(index, Work::Command(command))?;
            if self.is_full() {
                break;
            }
        }
        Ok(())
    }

    // The lookahead ends at the entries that would need the next four.

    fn migrate(&mut self, _: u32) -> Fallible {
        Ok(())
    }

    fn serve_upgrade(&mut self, _: upgrade::Request<'_>) -> Result<upgrade::Answer, MachineError> {
        Ok(upgrade::Answer::Done)
    }

    fn serve_outcomes(&mut self, _: Request<'_>) -> Fallible {
        Ok(())
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) -> Fallible {
        Ok(())
    }

    fn schema(&self) -> Schema {
        self.schema.clone()
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.is_paused() || self.must_yield() || self.awaits_memory() || self.awaits_feed()
    }
}
