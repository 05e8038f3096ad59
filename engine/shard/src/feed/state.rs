//! [`StoredFeed`]: decides which commands a shard keeps, and answers questions about them.

use std::cmp::min_by_key;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::LogIndex;

use super::clock::Clock;
use super::files::HistoryFiles;
use super::format::{Entries, HEADER_BYTES, Place, Record};
use super::limits::{
    AGE_STEPS, BATCH_BYTES_MAX, CHEAP_FLUSH_BYTES, CLOCK_CHECK_INTERVAL, HELD_ROOM_PARTS,
    POSITIONS_MAX, READ_BYTES, SEGMENTS_PER_LIMIT, SHARED_FLUSH_BYTES, TIME_STEP,
    TRIMMED_BYTES_MAX, UNREAD_LIMIT_FACTOR,
};
use super::lineage::Lineage;
use super::protocol::{
    Change, Info, Located, Question, Read, Start, decode_positions, is_reserved, put_positions,
    take_number, unix_ms,
};
use super::retained::Retained;
use super::retention::{Retention, WhenFull};
use super::segments::{Appended, Segments};
use super::stamps::Stamps;
use super::writer::{Changes, Deferred, Durability};
use crate::machine::digests::Digest;
use crate::machine::durable::{DiskUse, MachineError};
use crate::machine::hook::HookTimes;
use crate::machine::versions::{Rules, scope};

/// The lowest number of the records that belong to a feed.
pub const RECORDS_FROM: u64 = 4 << 60;
const HEAD: u64 = RECORDS_FROM;
/// The size of that record, with its checksum.
const HEAD_BYTES: usize = 112;
const POSITIONS: u64 = RECORDS_FROM + 1;
const VERSION: u8 = 1;
/// The version of a head whose positions follow [`Stamps`].
const VERSION_STAMPED: u8 = 2;

/// The feed of one shard.
pub struct StoredFeed {
    pub(super) segments: Segments,
    /// The retention in this node's configuration. It takes effect when this replica leads.
    configured: Retention,
    settings: Settings,
    clock: Clock,
    positions: BTreeMap<String, LogIndex>,
    /// The lowest of the `positions`. Each append to a full feed needs it.
    lowest_position: Option<LogIndex>,
    stamps: Stamps,
    /// Whether the positions or the stamps have changed since the last commit.
    pub(super) has_new_positions: bool,
    /// The records of the last commit, until the core takes them.
    appended: Option<Appended>,
}

/// The state that [changes](Change) set.
#[derive(Clone, Copy, Debug, Default)]
struct Settings {
    /// The time of the last tick.
    ticked_ms: u64,
    /// The retention of the last tick.
    ticked: Retention,
    /// The shard's own retention, which overrides the other.
    own: Option<Retention>,
}

impl StoredFeed {
    /// Creates an empty feed.
    pub fn new(files: Arc<dyn HistoryFiles>, retention: Retention, durability: Durability) -> Self {
        Self {
            segments: Segments::new(files, durability),
            configured: retention.rounded(),
            settings: Settings::default(),
            clock: Clock::default(),
            positions: BTreeMap::new(),
            lowest_position: None,
            stamps: Stamps::default(),
            has_new_positions: false,
            appended: None,
        }
    }

    /// Restores the feed that the records of a machine describe.
    pub fn open(&mut self, records: &BTreeMap<u64, Vec<u8>>) -> Result<(), MachineError> {
        let corrupt = || MachineError::damaged("its record of the log is missing or corrupt");
        let head = records.get(&HEAD).ok_or_else(corrupt)?;
        let bounds = self.restore_head(&mut &head[..])?;
        let positions = records.get(&POSITIONS).map_or(&[][..], Vec::as_slice);
        self.restore_positions(head, positions).ok_or_else(corrupt)?;
        self.segments.open(bounds, records)
    }

    /// Reads all commands that are kept, to find any damage.
    pub fn verify(&self) -> Result<(), MachineError> {
        let mut next = LogIndex(0);
        while let Some(entries) = self.read_from(next, READ_BYTES)? {
            next = entries.next_index();
        }
        Ok(())
    }

    /// Returns at least one of the commands that are kept from `from` on, or `None` if there is none.
    pub(crate) fn read_from(
        &self,
        from: LogIndex,
        max_bytes: usize,
    ) -> Result<Option<Entries>, MachineError> {
        let next = from.max(self.retained().first.last.next());
        if next >= self.end() {
            return Ok(None);
        }
        let read = self.retained().read(next, max_bytes)?.and_then(|it| Entries::decode(it, next));
        let corrupt = || MachineError::damaged(format!("its feed is corrupt at index {next}"));
        read.filter(|it| !it.is_empty()).ok_or_else(corrupt).map(Some)
    }

    /// Removes all commands and all settings.
    pub(crate) fn clear(&mut self) -> Result<(), MachineError> {
        (self.settings, self.positions, self.has_new_positions, self.appended) = Default::default();
        (self.clock, self.stamps, self.lowest_position) = Default::default();
        Ok(self.segments.clear()?)
    }

    /// Encodes the bounds and the settings.
    pub(super) fn put_head(&self, out: &mut Vec<u8>) {
        let (Retained { first, end, .. }, settings) = (self.retained(), self.settings);
        out.push(if self.stamps.is_used() { VERSION_STAMPED } else { VERSION });
        [first, end].into_iter().for_each(|place| place.put(out));
        out.extend_from_slice(&settings.ticked_ms.to_le_bytes());
        settings.ticked.put(out);
        out.push(settings.own.is_some().into());
        settings.own.unwrap_or_default().put(out);
    }

    /// Decodes and adopts the settings, and returns the bounds.
    pub(super) fn restore_head(
        &mut self,
        rest: &mut &[u8],
    ) -> Result<(Place, Place), MachineError> {
        if !matches!(rest.split_off_first(), Some(&(VERSION | VERSION_STAMPED))) {
            return Err(MachineError::failed("its log was written by a newer version of Coracle"));
        }
        let mut decode = || {
            let bounds = (Place::take(rest)?, Place::take(rest)?);
            let (ticked_ms, ticked) = (take_number(rest)?, Retention::take(rest)?);
            let (has_own, own) = (*rest.split_off_first()? != 0, Retention::take(rest)?);
            self.settings = Settings { ticked_ms, ticked, own: has_own.then_some(own) };
            Some(bounds)
        };
        decode().ok_or_else(|| MachineError::damaged("its record of the log is too short"))
    }

    /// Encodes the stamps and the positions.
    pub(super) fn put_positions(&self, out: &mut Vec<u8>) {
        if self.stamps.is_used() {
            self.stamps.put(out);
        }
        put_positions(out, &self.positions);
    }

    /// Decodes and adopts the stamps and the positions that belong to `head`.
    pub(super) fn restore_positions(&mut self, head: &[u8], mut rest: &[u8]) -> Option<()> {
        if head.starts_with(&[VERSION_STAMPED]) {
            self.stamps = Stamps::take(&mut rest)?;
        }
        self.positions = decode_positions(rest)?;
        self.find_lowest_position();
        Some(())
    }

    /// Moves back the positions beyond the end, which Coracle 0.4 has stored. They would skip the next events.
    pub(crate) fn limit_positions(&mut self) {
        let end = self.end();
        for next in self.positions.values_mut().filter(|next| **next > end) {
            *next = end;
            self.has_new_positions = true;
        }
        self.find_lowest_position();
    }

    fn find_lowest_position(&mut self) {
        self.lowest_position = self.positions.values().min().copied();
    }

    /// Returns the feed as of the last commit. Only valid between batches.
    pub fn retained(&self) -> &Retained {
        self.segments.retained()
    }

    /// Returns the retention that all replicas apply.
    fn retention(&self) -> Retention {
        self.settings.own.unwrap_or(self.settings.ticked)
    }

    /// Returns the retention that applies while this replica leads.
    fn intended_retention(&self) -> Retention {
        self.settings.own.unwrap_or(self.configured)
    }

    /// Records the wall clock at the start of a job. It has no effect on the replicated state.
    pub(crate) fn note_clock(&mut self, now_ms: u64) {
        let is_first = self.clock.job_ms.is_none();
        self.clock.note_job(now_ms, self.settings.ticked_ms);
        if is_first {
            // The next tick repeats a read that fails here, and reports the error.
            self.clock.may_count = self.is_all_ahead().unwrap_or(false);
        }
    }

    /// Appends a command that the state machine has seen.
    pub(crate) fn append(&mut self, index: LogIndex, command: &[u8]) -> Result<(), MachineError> {
        let size = self.retention().segment_bytes();
        if self.segments.newest_bytes().is_none_or(|bytes| bytes >= size) {
            self.segments.roll()?;
            // The previous segment may be trimmed to its end.
            self.segments.drop_before(self.retained().first);
        }
        self.segments.append(&Record::Command(index, command));
        self.clock.note_command(self.settings.ticked_ms);
        self.keep_size()
    }

    /// Appends an event, whose number takes the place of an index.
    pub(crate) fn append_event(&mut self, event: &[u8]) -> Result<(), MachineError> {
        self.append(self.end(), event)
    }

    /// Returns the index after the newest command.
    pub fn end(&self) -> LogIndex {
        self.retained().end.last.next()
    }

    /// Applies an entry with the reserved prefix. `restored_ms` is the time of the last restore, or 0.
    pub(crate) fn change(
        &mut self,
        entry: &[u8],
        restored_ms: u64,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let Some((change, stamp)) = Change::decode(entry) else { return Ok(()) };
        let has_new_rules = scope::rules() >= Rules::V05;
        if change.needs_new_rules() && !has_new_rules {
            return Ok(());
        }
        if let Change::SetPosition(name, Some(next)) = &change {
            if self.positions.len() >= POSITIONS_MAX && !self.positions.contains_key(name) {
                return Ok(());
            }
            if has_new_rules && *next > self.end() {
                reply.extend_from_slice(Change::BEYOND_END);
                return Ok(());
            }
        }
        if let Err(outcome) = self.stamps.admit(&change, stamp) {
            reply.extend_from_slice(outcome);
            return Ok(());
        }
        match change {
            Change::Tick(now_ms, retention) => {
                (self.settings.ticked_ms, self.settings.ticked) = (now_ms, retention);
                self.mark_and_expire(now_ms, restored_ms)?;
            }
            Change::Trim(before) => {
                let place = self.segments.readable()?.place_of(before)?;
                self.trim(place, TRIMMED_BYTES_MAX)?;
            }
            Change::SetRetention(retention) => {
                self.settings.own = retention;
                self.has_new_positions |= self.stamps.is_used();
            }
            Change::SetPosition(name, index) => {
                match index {
                    Some(index) => self.positions.insert(name, index),
                    None => self.positions.remove(&name),
                };
                self.find_lowest_position();
                self.has_new_positions = true;
            }
        }
        reply.extend_from_slice(Change::DONE);
        self.keep_size()
    }

    fn mark_and_expire(&mut self, now_ms: u64, restored_ms: u64) -> Result<(), MachineError> {
        let end = self.retained().end;
        if end.is_unmarked {
            self.segments.append(&Record::Mark(now_ms.max(end.time_ms.saturating_add(1))));
            self.clock.note_mark(now_ms);
        }
        if let Some(age_ms) = self.retention().max_age_ms() {
            // Readers get a whole period for the events of a backup, however old that is.
            let is_held = restored_ms != 0 && now_ms.abs_diff(restored_ms) < age_ms;
            let mut place = self.segments.readable()?.place_at(now_ms.saturating_sub(age_ms))?;
            if is_held {
                let needed = self.place_for_room()?;
                place = place.zip(needed).map(|(a, b)| min_by_key(a, b, |it| it.offset));
            }
            // End the segment at once, so that expired commands also leave the disk.
            place.map_or(Ok(()), |place| self.trim(place, 1))?;
        }
        self.clock.may_count = self.is_all_ahead()?;
        Ok(())
    }

    /// Returns the place up to which a feed that is about to refuse commands would have to be trimmed.
    fn place_for_room(&mut self) -> Result<Option<Place>, MachineError> {
        let limit = self.retention().limit(WhenFull::Refuse).unwrap_or(u64::MAX);
        let Retained { first, end, .. } = *self.retained();
        let offset = end.offset.saturating_sub(limit - limit / HELD_ROOM_PARTS);
        if offset <= first.offset {
            return Ok(None);
        }
        Ok(Some(self.segments.readable()?.find(|place: &Place| place.offset >= offset, 0)?.after))
    }

    /// Returns true if all retained commands have times that are ahead of this replica's clock.
    fn is_all_ahead(&mut self) -> Result<bool, MachineError> {
        let Retained { first, end, .. } = *self.retained();
        let is_ahead = |ms: &u64| end.time_ms.saturating_sub(*ms) > TIME_STEP.as_millis() as u64;
        let Some(wall_ms) = self.clock.job_ms.filter(is_ahead) else { return Ok(false) };
        Ok(self.segments.readable()?.place_at(wall_ms)?.is_none_or(|it| it.last <= first.last))
    }

    /// Returns the lowest index that a stored position keeps from being dropped.
    fn held_from(&self) -> Option<LogIndex> {
        self.lowest_position.filter(|_| self.retention().spares_unread)
    }

    /// Drops the oldest commands while the feed is above its size limit. The newest command stays, and so do
    /// those that a stored position holds.
    fn keep_size(&mut self) -> Result<(), MachineError> {
        let Some(limit) = self.retention().limit(WhenFull::DropOldest) else { return Ok(()) };
        let step = limit / SEGMENTS_PER_LIMIT;
        while self.retained().bytes() > limit {
            let retained = self.retained();
            let (first, end) = (retained.first, retained.end);
            let needed = self.held_from().map_or(end.last, |held| held.min(end.last));
            if self.held_from().is_some_and(|held| held <= first.last.next()) {
                break; // saves a search for each append while a reader is away
            }
            let keeps_needed = |place: &Place| place.last < needed;
            let keeps_enough = |place: &Place| end.offset - place.offset >= limit - 2 * step;
            let second = retained.segments.get(1).map(|segment| segment.start);
            let place = match second.filter(keeps_needed).filter(keeps_enough) {
                Some(place) => place,
                None => {
                    let offset = end.offset - (limit - step);
                    let is_reached = |place: &Place| place.offset >= offset || !keeps_needed(place);
                    if is_reached(&first) {
                        break;
                    }
                    let found = self.segments.readable()?.find(is_reached, 0)?;
                    Some(found.after).filter(keeps_needed).unwrap_or(found.before)
                }
            };
            if place.offset <= first.offset {
                break;
            }
            self.trim(place, TRIMMED_BYTES_MAX)?;
        }
        Ok(())
    }

    /// Drops the records before `place`. Ends the newest segment if `trimmed_max` bytes of it are
    /// dropped.
    fn trim(&mut self, place: Place, trimmed_max: u64) -> Result<(), MachineError> {
        let newest = self.retained().segments.last();
        if newest.is_some_and(|newest| place.offset >= newest.start.offset + trimmed_max) {
            self.segments.roll()?;
        }
        self.segments.drop_before(place);
        Ok(())
    }

    pub(crate) fn is_batch_full(&self) -> bool {
        self.segments.batch_bytes() >= BATCH_BYTES_MAX
    }

    /// Ends a batch, and returns the changes to the machine's records.
    pub(crate) fn commit(&mut self, applied: LogIndex) -> Result<Changes, MachineError> {
        self.appended = self.segments.end_batch()?;
        let (mut changes, mut head) =
            (self.segments.commit(applied)?, Vec::with_capacity(HEAD_BYTES));
        self.put_head(&mut head);
        changes.insert(HEAD, Some(head));
        if std::mem::take(&mut self.has_new_positions) {
            let mut record = Vec::new();
            self.put_positions(&mut record);
            changes.insert(POSITIONS, Some(record));
        }
        Ok(changes)
    }

    /// Ends a batch of a machine that has no records, and frees the dropped files.
    pub(crate) fn commit_in_memory(&mut self) -> Result<(), MachineError> {
        self.appended = self.segments.end_batch()?;
        self.segments.commit(LogIndex(0))?;
        self.tidy(LogIndex(0))
    }

    pub(crate) fn take_appended(&mut self) -> Option<Appended> {
        self.appended.take()
    }

    /// Makes the feed durable. The machine may be flushed only after this.
    pub fn sync(&mut self) -> Result<(), MachineError> {
        Ok(self.segments.sync()?)
    }

    /// Fails if a machine that has just been flushed has left the files unsynced.
    pub(crate) fn check_synced(&self) -> Result<(), MachineError> {
        match self.segments.writer.unsynced.awaits_machine() {
            true => Err(MachineError::failed(
                "it has a `feed_sync`, but its `flush` has not called `FeedSync::sync`",
            )),
            false => Ok(()),
        }
    }

    /// Returns true if another flush of a machine that is durable up to `flushed` would let enough
    /// files be removed.
    pub(crate) fn wants_flush(&self, flushed: LogIndex, machine: DiskUse) -> bool {
        let cost = machine.bytes + machine.shared_bytes.min(SHARED_FLUSH_BYTES);
        !self.is_on_core()
            && self.segments.unflushed_dropped_bytes(flushed)
                > cost.saturating_sub(CHEAP_FLUSH_BYTES)
    }

    /// Removes the files that are not needed once the machine is durable up to `flushed`.
    pub(crate) fn tidy(&mut self, flushed: LogIndex) -> Result<(), MachineError> {
        if self.is_on_core() { Ok(()) } else { Ok(self.segments.remove_dropped(flushed)?) }
    }

    pub(crate) fn set_durability(&mut self, durability: Durability) {
        self.segments.writer.durability = durability;
    }

    /// Returns the size of the feed's files.
    pub fn disk_bytes(&self) -> u64 {
        self.segments.disk_bytes()
    }

    /// Returns a digest of the bounds. The records have checksums of their own.
    pub(crate) fn digest(&self) -> Digest {
        let Retained { first, end, .. } = self.retained();
        Digest::of([first.last.0, end.last.0, end.offset].map(u64::to_le_bytes).as_flattened())
    }

    pub(crate) fn kept_and_dropped_bytes(&self) -> (u64, u64) {
        (self.retained().bytes(), self.retained().first.offset)
    }

    /// Returns the distance from the lowest stored position to the end.
    pub(crate) fn reader_lag(&self) -> u64 {
        self.lowest_position.map_or(0, |lowest| self.end().0.saturating_sub(lowest.0.max(1)))
    }

    /// Returns true if the feed has outgrown its limit, which takes effect only with the first tick.
    pub(crate) fn awaits_first_tick(&self) -> bool {
        let limit = self.configured.limit(WhenFull::DropOldest);
        let has_retention = self.settings.own.is_some() || self.settings.ticked_ms > 0;
        !has_retention && limit.is_some_and(|limit| self.retained().bytes() > limit)
    }

    /// Returns the size limit if stored positions keep the feed above it.
    fn exceeded_limit(&self) -> Option<u64> {
        let (held, limit) = (self.held_from()?, self.retention().max_bytes?);
        (held < self.end() && self.retained().bytes() > limit).then_some(limit)
    }

    /// Returns the name of the stored position that keeps the feed above its size limit.
    pub fn holding_reader(&self) -> Option<&str> {
        self.exceeded_limit()?;
        let (name, _) = self.positions.iter().min_by_key(|(_, next)| **next)?;
        Some(name)
    }

    /// Returns the bytes that are left before a leader refuses proposals, if it ever does.
    pub fn room(&self) -> Option<u64> {
        if let Some(limit) = self.exceeded_limit() {
            let unread_max = limit.saturating_mul(UNREAD_LIMIT_FACTOR);
            return Some(unread_max.saturating_sub(self.retained().bytes()));
        }
        let (retained, limit) =
            (self.retained(), self.intended_retention().limit(WhenFull::Refuse)?);
        // A mark may remain after all commands are trimmed.
        let is_empty = retained.first.last == retained.end.last;
        Some(limit.saturating_sub(if is_empty { 0 } else { retained.bytes() }))
    }

    /// Answers a query with the reserved prefix.
    pub(crate) fn answer(
        &self,
        query: &[u8],
        lineage: &Lineage,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let retained = self.retained();
        let (first, end) = (retained.first.last.next(), retained.end.last.next());
        match Question::decode(query) {
            None => {}
            Some(Question::Changes) => reply.extend_from_slice(&self.stamps.count.to_le_bytes()),
            Some(question @ (Question::Info | Question::ExactInfo)) => {
                let known_to_client =
                    if question == Question::Info { Rules::V04 } else { Rules::V05 };
                let retention = self.intended_retention().under(known_to_client);
                let positions = self.positions.clone();
                Info { first, end, bytes: retained.bytes(), retention, positions }.put(reply);
            }
            Some(Question::Locate(start)) => match self.locate(start) {
                Ok(from) => {
                    Located { from, first, end }.put(reply);
                    lineage.put(reply);
                }
                Err(error) if error.is_damage() => return Err(error),
                Err(error) => {
                    coracle_wal::log_warn!(%error, "cannot read a shard's log");
                    reply.extend_from_slice(Question::UNREADABLE);
                }
            },
        }
        Ok(())
    }

    fn locate(&self, start: Start) -> Result<LogIndex, MachineError> {
        let retained @ Retained { first, end, .. } = self.retained();
        // A clock that is behind the leader's dates a command too early, until a tick marks it.
        let is_dated = !(end.is_unmarked && self.clock.is_behind(self.settings.ticked_ms));
        Ok(match start {
            Start::First => Read::FIRST,
            Start::Last if first.last < end.last => end.last,
            Start::Last | Start::End => end.last.next(),
            Start::Index(index) => index.max(LogIndex(1)),
            Start::Position(position) => LogIndex(position.next.max(1)),
            Start::Stored(name) => {
                self.positions.get(&name).map_or(Read::FIRST, |index| LogIndex(index.0.max(1)))
            }
            Start::Time(time) if is_dated && self.clock.is_after_commands(unix_ms(time)) => {
                end.last.next()
            }
            Start::Time(time) => match retained.place_at(unix_ms(time))? {
                Some(place) => place.last.next(),
                None if first.last == LogIndex(0) => LogIndex(1),
                None if !first.is_unmarked && first.time_ms < unix_ms(time) => first.last.next(),
                // A dropped command may be that recent, so the read must fail.
                None => first.last,
            },
        })
    }

    /// Returns when a leader should call [`StoredFeed::tick`].
    pub(crate) fn tick_times(&self) -> HookTimes {
        let at_unix_ms = self.tick_due_ms();
        HookTimes { every: at_unix_ms.map(|_| CLOCK_CHECK_INTERVAL), at_unix_ms }
    }

    /// Returns the configured retention, as far as all replicas can apply it.
    fn configured_for_tick(&self) -> Retention {
        self.configured.under(scope::rules())
    }

    fn tick_due_ms(&self) -> Option<u64> {
        let (Retained { first, end, .. }, step_ms) =
            (self.retained(), TIME_STEP.as_millis() as u64);
        let pause_ms = if self.settings.ticked != self.configured_for_tick() {
            0
        } else if end.is_unmarked {
            step_ms
        } else {
            let age_ms = self.retention().max_age_ms().filter(|_| first.last < end.last)?;
            step_ms.max(age_ms / AGE_STEPS)
        };
        let ticked_ms = self.settings.ticked_ms;
        if self.clock.is_behind(ticked_ms) {
            return Some(0);
        }
        // A change of leader loses the time since the last counted tick.
        let pause_ms = match self.clock.is_counting(ticked_ms) {
            true => pause_ms.min(CLOCK_CHECK_INTERVAL.as_millis() as u64),
            false => pause_ms,
        };
        Some(self.clock.wall_ms(ticked_ms).saturating_add(pause_ms))
    }

    /// Returns the tick to propose, if one is due or the last one came from a clock that was ahead.
    pub(crate) fn tick(&mut self, now_ms: u64) -> Option<Bytes> {
        let (ticked_ms, marked_ms) = (self.settings.ticked_ms, self.retained().end.time_ms);
        if (self.clock.wall_ms(ticked_ms)..self.tick_due_ms()?).contains(&now_ms) {
            return None;
        }
        let is_ahead = marked_ms.saturating_sub(now_ms) > TIME_STEP.as_millis() as u64;
        let time_ms =
            match is_ahead && self.clock.may_count && self.intended_retention().max_age.is_some() {
                true => self.clock.count_on(now_ms, ticked_ms, marked_ms),
                false => now_ms,
            };
        Some(Change::Tick(time_ms, self.configured_for_tick()).encode())
    }
}

/// Jobs on the core, which leave all use of the files for later.
impl StoredFeed {
    /// Starts such a job and returns true, unless its `entries` or `queries` may read the files. An
    /// entry must append at most its own bytes. `now_ms` is the job's wall clock.
    pub fn begin_on_core<'a>(
        &mut self,
        entries: impl Iterator<Item = &'a [u8]>,
        queries: &[Bytes],
        now_ms: u64,
    ) -> bool {
        let (mut bytes, mut marked_ms) = (0, self.retained().end.time_ms);
        for entry in entries {
            bytes += HEADER_BYTES + entry.len();
            match is_reserved(entry).then(|| Change::decode(entry)).flatten().map(|it| it.0) {
                None | Some(Change::SetPosition(..)) => {}
                Some(Change::Tick(time_ms, retention)) => {
                    marked_ms = time_ms.max(marked_ms.saturating_add(1));
                    let is_ahead = marked_ms.saturating_sub(now_ms) > TIME_STEP.as_millis() as u64;
                    let expires = self.retention().max_age.is_some();
                    if is_ahead || expires || retention != self.settings.ticked {
                        return false;
                    }
                }
                Some(_) => return false,
            }
        }
        let searches =
            |it: &Bytes| matches!(Question::decode(it), Some(Question::Locate(Start::Time(_))));
        if matches!(self.segments.writer.durability, Durability::AtFlush)
            && self.clock.job_ms.is_some()
            && self.drops_whole_segments(bytes as u64)
            && !queries.iter().any(searches)
        {
            self.segments.usual_bytes = bytes;
            self.segments.writer.deferred = Some(Deferred::new());
        }
        self.is_on_core()
    }

    /// Returns true if [`StoredFeed::keep_size`] can make room for `bytes` without a search.
    fn drops_whole_segments(&self, bytes: u64) -> bool {
        let Some(limit) = self.retention().limit(WhenFull::DropOldest) else { return true };
        let Retained { segments, first, end, .. } = self.retained();
        let (mut first, mut starts) = (first.offset, segments.iter().skip(1).map(|it| it.start));
        while end.offset + bytes - first > limit {
            let is_near = |it: &Place| it.offset - first <= limit / SEGMENTS_PER_LIMIT * 2;
            match starts.next().filter(is_near).filter(|it| it.last < end.last) {
                Some(start) => first = start.offset,
                None => return false,
            }
        }
        true
    }

    pub(crate) fn is_on_core(&self) -> bool {
        self.segments.writer.deferred.is_some()
    }

    /// Ends the job. Its writes must be complete before the feed is used again.
    pub fn end_on_core(&mut self) -> Deferred {
        self.segments.writer.deferred.take().unwrap_or_default()
    }

    /// Returns the unsynced files that the core can sync.
    pub fn unsynced_by_core(&mut self) -> Vec<u64> {
        let writer = &mut self.segments.writer;
        writer
            .unsynced
            .files_of_core()
            .filter(|it| !writer.files.was_closed_unsynced(*it))
            .collect()
    }

    /// Records that the core has synced a file.
    pub fn note_synced(&mut self, file: u64) {
        if !self.retained().files.was_closed_unsynced(file) {
            self.segments.writer.unsynced.forget(file);
        }
    }

    /// Returns true if `StoredFeed::tidy` has a file to remove.
    pub fn is_untidy(&self, flushed: LogIndex) -> bool {
        self.segments.unused(flushed).is_some()
    }
}
