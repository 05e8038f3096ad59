//! The log's state, shared by appends, writes and background work. This module is synchronous; the
//! driver performs all I/O.
//!
//! ```text
//! trimmed <= durable <= submitted <= appended
//!
//!   segment 7            segment 8 (current)                    segment 9 (ready)
//!   [#######]            [####|####|....:....:          ]       [                ]
//!                             ^durable  ^full   ^open            prepared by the driver
//!                              in flight
//! ```
//!
//! A record's position is fixed when it is appended. The position of its batch is known by then,
//! because all earlier batches have their final size, and because the next segment starts where the
//! current one ends even if its file is still being prepared.

mod place;
mod refused;
mod sealed;
mod space;

use std::collections::VecDeque;
use std::task::Waker;

pub(crate) use self::place::{Locate, Spot};
pub(crate) use self::refused::Refused;
use self::sealed::SealedSegment;
pub(crate) use self::space::Task;
use crate::batch::{Batch, Pool, Sealed};
use crate::buf::AlignedBuf;
use crate::commit::InflightWrites;
use crate::error::{AppendError, WalFailure};
use crate::format::{BATCH_HEADER_BYTES, FIRST_BATCH_OFFSET, FLAG_CLOSE, SegmentId, record_bytes};
use crate::limits::{BLOCK_BYTES, MARK_RESERVE_BYTES, RECORD_HEADER_BYTES, REFUSALS_BEFORE_RETRY};
use crate::options::Options;
use crate::scan::Live;
use crate::segment::Tail;
use crate::summary::Tally;
use crate::transfer::Effort;
use crate::types::{Appended, Lsn, Record, Stats};
use crate::waiters::Waiters;

/// A durable write for the driver.
pub(crate) struct Write<F> {
    pub(crate) number: u64,
    pub(crate) file: F,
    pub(crate) sequence: u64,
    pub(crate) batch: Sealed,
}

/// The initial state, produced by opening the log.
pub(crate) struct Start<F> {
    pub(crate) id: SegmentId,
    pub(crate) file: F,
    pub(crate) offset: u64,
    /// Totals for the segment's batches.
    pub(crate) tally: Tally,
    /// Whether the segment has batches from before the log was opened.
    pub(crate) continues: bool,
    pub(crate) trimmed: Lsn,
    pub(crate) live: VecDeque<Live>,
    pub(crate) spares: Vec<String>,
    /// A number higher than that in the name of any spare file.
    pub(crate) next_spare: u64,
}

pub(crate) struct State<F> {
    pub(crate) options: Options,
    group_bytes_max: usize,
    /// The segment of the open batch or, if none is open, of the next batch. `offset` is that
    /// batch's offset in the segment.
    id: SegmentId,
    offset: u64,
    open: Option<Batch>,
    full: VecDeque<Batch>,
    /// Bytes of records that are not durable yet.
    backlog: usize,
    flights: InflightWrites,
    /// The bytes of records in each write in flight, in submission order.
    flight_bytes: VecDeque<usize>,
    /// The segment of the last submitted batch, and the totals for its batches so far.
    tail: (SegmentId, Tally),
    /// Sealed segments, starting with the oldest one that has no summary yet.
    sealed: VecDeque<SealedSegment>,
    /// Open segment files, from the oldest one with batches left to write (or else the current one)
    /// to the last one prepared in advance.
    files: VecDeque<(SegmentId, F)>,
    /// Size of the file that the background task is currently creating or processing.
    in_work_bytes: u64,
    live: VecDeque<Live>,
    /// End of the last segment that was removed.
    gone: Lsn,
    spares: Vec<String>,
    next_spare: u64,
    /// Number of spare files that are due for removal.
    surplus: usize,
    /// The last segment that was created, as recorded in the name of the `tail-N-G` file.
    marked_tail: Tail,
    /// The segment from before the restart in which writing continued, if any. The log's owner has
    /// not seen all its records and cannot summarize it.
    continued: Option<u64>,
    appended: Lsn,
    pub(crate) durable: Lsn,
    pub(crate) trimmed: Lsn,
    trim_submitted: Lsn,
    trim_durable: Lsn,
    /// End of the last submitted batch with records.
    recorded: Lsn,
    /// The durable position recorded in the last submitted batch.
    vouched: Lsn,
    /// Whether a batch without records should be written to record that everything is durable.
    vouches: bool,
    pub(crate) failure: Option<WalFailure>,
    pub(crate) closing: bool,
    close_submitted: bool,
    pub(crate) closed: bool,
    pub(crate) out_of_space: bool,
    retry: bool,
    /// Whether a segment may be created beyond the budget. Set when a segment is archived while the
    /// log is over budget and has no other segment to continue in.
    may_replace: bool,
    /// Whether removing a file failed. The removal is retried after the next `Wal::retry_space`
    /// call or trim.
    removal_postponed: bool,
    /// Writes that were rejected for lack of space and are waiting to be resubmitted.
    pub(crate) refused_writes: Refused,
    refusals: u32,
    /// The size of the small segments that were removed since the disk has been full.
    freed_bytes: u64,
    /// The sequence number and size of a segment that does not follow the usual growth.
    resized: Option<(u64, u64)>,
    /// A moving average of the size of batches.
    recent_batch_bytes: usize,
    pool: Pool,
    pub(crate) waiters: Waiters,
    pub(crate) driver: Option<Waker>,
    stats: Stats,
}

impl<F: Clone> State<F> {
    pub(crate) fn new(options: Options, start: Start<F>) -> Self {
        let end = start.id.lsn(start.offset);
        Self {
            group_bytes_max: options.group_bytes_max(),
            id: start.id,
            offset: start.offset,
            open: None,
            full: VecDeque::new(),
            backlog: 0,
            flights: InflightWrites::new(options.writes_in_flight),
            flight_bytes: VecDeque::new(),
            tail: (start.id, start.tally),
            sealed: VecDeque::new(),
            files: VecDeque::from([(start.id, start.file)]),
            in_work_bytes: 0,
            gone: start.live.front().map_or(Lsn(0), |live| live.start),
            live: start.live,
            spares: start.spares,
            next_spare: start.next_spare,
            surplus: 0,
            marked_tail: Tail::of(&start.id),
            continued: start.continues.then_some(start.id.sequence),
            appended: end,
            durable: end,
            trimmed: start.trimmed,
            trim_submitted: start.trimmed,
            trim_durable: start.trimmed,
            recorded: Lsn(0),
            vouched: Lsn(0),
            vouches: false,
            failure: None,
            closing: false,
            close_submitted: false,
            closed: false,
            out_of_space: false,
            retry: false,
            may_replace: false,
            removal_postponed: false,
            refused_writes: Refused::default(),
            refusals: 0,
            freed_bytes: 0,
            resized: None,
            recent_batch_bytes: 0,
            pool: Pool::new(options.writes_in_flight + 2),
            waiters: Waiters::default(),
            driver: None,
            stats: Stats::default(),
            options,
        }
    }

    /// `sum` returns the checksum of the body of the record at a position, if it is known.
    #[inline]
    pub(crate) fn append(
        &mut self,
        records: &[Record<'_>],
        sum: impl Fn(usize) -> Option<u32>,
    ) -> Result<Appended, AppendError> {
        let bytes: usize = records.iter().map(record_bytes).sum();
        let fits = self.open.as_ref().is_some_and(|open| open.fits(bytes));
        let usual = fits && self.failure.is_none() && !self.closing;
        if !usual || self.backlog + bytes > self.options.buffer_bytes_max {
            self.admit(bytes)?;
        }
        let nothing = Appended { batch: self.appended, end: self.appended };
        if records.is_empty() {
            return Ok(nothing);
        }
        if !fits {
            self.open_batch(bytes)?;
        }
        let Some(open) = &mut self.open else { return Ok(nothing) };
        open.reserve(bytes, &mut self.pool);
        for (at, record) in records.iter().enumerate() {
            open.push(record, sum(at));
        }
        let appended = Appended { batch: open.position(), end: open.end() };
        self.appended = appended.end;
        self.backlog += bytes;
        self.stats.records += records.len() as u64;
        self.stats.payload_bytes += (bytes - records.len() * RECORD_HEADER_BYTES) as u64;
        if self.may_begin() {
            self.wake_driver();
        }
        Ok(appended)
    }

    /// Rejects an append that is not possible. The most important error is checked first.
    #[cold]
    fn admit(&self, bytes: usize) -> Result<(), AppendError> {
        if let Some(failure) = &self.failure {
            return Err(AppendError::Failed(failure.clone()));
        }
        if self.closing {
            return Err(AppendError::Closed);
        }
        if bytes > self.group_bytes_max {
            return Err(AppendError::TooLarge { bytes, max: self.group_bytes_max });
        }
        if self.backlog + bytes > self.options.buffer_bytes_max {
            sometimes!(append_refused_backlog);
            return Err(AppendError::Full { backlog_bytes: self.backlog });
        }
        Ok(())
    }

    /// Opens a batch for `bytes` of records, in the next segment if necessary.
    #[cold]
    fn open_batch(&mut self, bytes: usize) -> Result<(), AppendError> {
        let needed = BATCH_HEADER_BYTES + bytes;
        if let Some(open) = self.open.take() {
            self.offset += open.padded_bytes() as u64;
            self.full.push_back(open);
        }
        while (self.room() as usize) < needed {
            if self.offset == FIRST_BATCH_OFFSET {
                self.mark_skipped_segment();
            }
            if self.enter_next_segment() {
                continue;
            }
            self.refusals += 1;
            if self.refusals >= REFUSALS_BEFORE_RETRY {
                self.retry_space();
            }
            sometimes!(append_refused_no_space);
            return Err(AppendError::NoSpace);
        }
        let limit = self.options.batch_bytes_max.min(self.room() as usize);
        self.open = Some(Batch::new(self.id, self.offset, limit, bytes, &mut self.pool));
        Ok(())
    }

    /// Queues a batch without records for a segment of a growing log that is too small for the next
    /// group. Recovery would report a segment without any batch as damage.
    fn mark_skipped_segment(&mut self) {
        let batch = Batch::new(self.id, self.offset, BLOCK_BYTES, 0, &mut self.pool);
        self.offset += batch.padded_bytes() as u64;
        self.stats.marks += 1;
        self.full.push_back(batch);
        self.wake_driver();
    }

    /// Returns the space left for batches with records in the current segment.
    fn room(&self) -> u64 {
        (self.id.batches_end() - self.offset).saturating_sub(MARK_RESERVE_BYTES)
    }

    /// Moves to the next segment, unless none is ready and the disk is full. If the disk has room,
    /// the segment's file may be created later.
    fn enter_next_segment(&mut self) -> bool {
        let next = self.id.sequence + 1;
        let prepared = self.files.iter().find(|(id, _)| id.sequence == next).map(|(id, _)| *id);
        let next = match prepared {
            Some(id) => id,
            None if self.out_of_space || !self.may_promise() => return false,
            None => self.next_id(&self.id),
        };
        sometimes!(segment_not_ready, prepared.is_none());
        self.note_end();
        self.id = next;
        self.offset = FIRST_BATCH_OFFSET;
        self.live.push_back(Live::new(&next, self.id.lsn(self.offset)));
        true
    }

    fn next_id(&self, id: &SegmentId) -> SegmentId {
        let bytes = match self.resized {
            Some((sequence, bytes)) if sequence == id.sequence + 1 => bytes,
            _ => self.options.segment_bytes_after(id.bytes),
        };
        SegmentId::new(&self.options.log_id, id.generation, id.sequence + 1, id.end(), bytes)
    }

    /// Records where the current segment's records end.
    fn note_end(&mut self) {
        let end = self.id.lsn(self.offset);
        if let Some(live) = self.live.back_mut() {
            live.end = end;
        }
    }

    /// Returns whether the writes in flight allow the open batch to be written now.
    fn may_begin(&self) -> bool {
        self.flights.is_empty()
            || self.flights.may_submit()
                && (self.closing || !self.full.is_empty() || self.is_worth_a_write())
    }

    fn is_worth_a_write(&self) -> bool {
        let bytes_min = self.options.beside_bytes_min;
        self.open.as_ref().is_some_and(|open| open.record_bytes() >= bytes_min)
    }

    /// Returns whether delaying the next write would let it carry more records.
    pub(crate) fn may_collect(&self) -> bool {
        let is_next = self.full.is_empty() && self.open.is_some();
        let is_small = is_next && !self.is_worth_a_write();
        is_small && self.failure.is_none() && !self.closing && self.may_begin()
    }

    /// Returns the next batch to write, if one may be written now.
    pub(crate) fn next_write(&mut self) -> Option<Write<F>> {
        if self.failure.is_some() || !self.flights.may_submit() {
            return None;
        }
        if let Some(front) = self.full.front() {
            let Some(file) = self.file_of(front.sequence()) else { return self.mark_behind() };
            let batch = self.full.pop_front()?;
            return Some(self.submit(batch, file, 0));
        }
        if let Some(open) = &self.open {
            if !self.may_begin() {
                return None;
            }
            let Some(file) = self.file_of(open.sequence()) else { return self.mark_behind() };
            let batch = self.open.take()?;
            self.offset += batch.padded_bytes() as u64;
            return Some(self.submit(batch, file, 0));
        }
        let flags = self.wanted_mark()?;
        let file = self.place_mark()?;
        let batch = Batch::new(self.id, self.offset, BLOCK_BYTES, 0, &mut self.pool);
        self.offset += batch.padded_bytes() as u64;
        self.stats.marks += 1;
        if flags & FLAG_CLOSE != 0 {
            self.close_submitted = true;
        }
        Some(self.submit(batch, file, flags))
    }

    /// Returns a mark (a batch without records) to write after the last submitted batch, while
    /// later batches wait for their segment to be prepared. The mark records a trim, which may be
    /// the only way to free a file for that segment.
    fn mark_behind(&mut self) -> Option<Write<F>> {
        let (id, end) = (self.tail.0, self.tail.1.last.chain.end);
        let offset = end.0 - id.base.0;
        if self.closing || id.batches_end() - offset < BLOCK_BYTES as u64 {
            return None;
        }
        let flags = self.wanted_mark()?;
        let file = self.file_of(id.sequence)?;
        let batch = Batch::new(id, offset, BLOCK_BYTES, 0, &mut self.pool);
        self.stats.marks += 1;
        sometimes!(mark_before_waiting_batches);
        Some(self.submit(batch, file, flags))
    }

    fn file_of(&self, sequence: u64) -> Option<F> {
        let found = self.files.iter().find(|(id, _)| id.sequence == sequence);
        found.map(|(_, file)| file.clone())
    }

    /// Returns the flags of the mark (a batch without records) to write, if one is needed.
    fn wanted_mark(&self) -> Option<u32> {
        if self.closing {
            // The closing batch records that everything before it is durable, so wait until no
            // write is in flight.
            return (!self.close_submitted && self.flights.is_empty()).then_some(FLAG_CLOSE);
        }
        let trims = self.trim_submitted < self.trimmed
            && self.live.len() > 1
            && self.live.front().is_some_and(|live| live.end < self.trimmed);
        let vouches = self.vouches && self.may_vouch();
        (trims || vouches).then_some(0)
    }

    /// Returns whether all records are durable, but no batch header states this yet.
    fn may_vouch(&self) -> bool {
        self.vouched < self.recorded && self.recorded <= self.durable
    }

    pub(crate) fn vouch(&mut self) {
        if self.may_vouch() {
            self.pool.shrink();
            self.vouches = true;
            self.wake_driver();
        }
    }

    /// Finds room for a mark, a one-block batch without records. Only the very end of a segment can
    /// be too small for one.
    fn place_mark(&mut self) -> Option<F> {
        if self.is_full_up() {
            let next = self.id.sequence + 1;
            self.file_of(next)?;
            sometimes!(mark_in_next_segment);
            self.enter_next_segment();
        }
        self.file_of(self.id.sequence)
    }

    /// Returns whether the current segment has no room even for a batch without records.
    fn is_full_up(&self) -> bool {
        self.id.batches_end() - self.offset < BLOCK_BYTES as u64
    }

    fn submit(&mut self, batch: Batch, file: F, flags: u32) -> Write<F> {
        let sequence = batch.sequence();
        while self.files.front().is_some_and(|(id, _)| id.sequence < sequence) {
            self.files.pop_front();
        }
        let id = batch.id();
        let record_bytes = batch.record_bytes();
        let batch = batch.seal(self.tail.1.last.chain, self.durable, self.trimmed, flags);
        self.trim_submitted = self.trimmed;
        (self.vouched, self.vouches) = (self.durable, false);
        if batch.header.records > 0 {
            self.recorded = batch.header.end();
        }
        self.count(id, &batch.header);
        let padded = batch.header.padded_bytes() as u64;
        self.recent_batch_bytes = (63 * self.recent_batch_bytes + padded as usize) / 64;
        self.stats.batches += 1;
        self.stats.written_bytes += padded;
        self.stats.padding_bytes += padded - u64::from(batch.header.bytes);
        self.stats.batch_bytes_max = self.stats.batch_bytes_max.max(padded);
        self.flight_bytes.push_back(record_bytes);
        let number = self.flights.submit(batch.header.end(), self.trimmed);
        Write { number, file, sequence, batch }
    }

    /// Records that a write is durable. Returns the wakers to wake.
    pub(crate) fn complete(
        &mut self,
        number: u64,
        effort: Effort,
        buf: AlignedBuf,
        used: usize,
    ) -> Vec<Waker> {
        self.pool.put(buf, used);
        self.stats.durable_writes += 1;
        self.stats.short_writes += effort.short;
        self.stats.resubmitted_writes += effort.resubmitted;
        if self.failure.is_some() {
            sometimes!(completed_after_failure);
            return Vec::new();
        }
        let before = self.flights.len();
        let Some(prefix) = self.flights.complete(number) else { return Vec::new() };
        for bytes in self.flight_bytes.drain(..before - self.flights.len()) {
            self.backlog -= bytes;
        }
        debug_assert!(self.durable < prefix.durable, "the durable position must increase");
        self.durable = prefix.durable;
        self.trim_durable = prefix.trimmed;
        self.waiters.advanced(self.durable)
    }

    /// Latches a failure, unless one is already latched. Returns the wakers to wake.
    pub(crate) fn fail(&mut self, failure: WalFailure) -> Vec<Waker> {
        if self.failure.is_none() {
            self.failure = Some(failure);
        }
        self.waiters.ended()
    }

    pub(crate) fn trim(&mut self, before: Lsn) {
        // Never trim beyond the durable position: after a crash, the records would be reported as
        // missing.
        self.trimmed = self.trimmed.max(before.min(self.durable));
        if self.live.front().is_some_and(|live| live.end < self.trimmed) {
            // Retry preparing a segment. The batch that records this trim may get one even if the
            // budget is exhausted.
            self.retry |= self.out_of_space;
            self.removal_postponed = false;
            self.wake_driver();
        }
    }

    /// Returns whether the log is closing and its closing batch is durable or cannot be written.
    pub(crate) fn is_finished(&self) -> bool {
        let no_place = self.is_full_up() && self.file_of(self.id.sequence + 1).is_none();
        let written = self.close_submitted || no_place;
        let idle = self.flights.is_empty() && self.full.is_empty() && self.open.is_none();
        self.closing && idle && written
    }

    pub(crate) fn wake_driver(&mut self) {
        if let Some(waker) = self.driver.take() {
            waker.wake();
        }
    }

    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog
    }

    pub(crate) fn stats(&self) -> Stats {
        let ready = self.files.iter().filter(|(id, _)| id.sequence > self.id.sequence).count();
        Stats {
            segments: self.live.len() as u64,
            segments_ready: ready as u64,
            spares: self.spares.len() as u64,
            backlog_bytes: self.backlog as u64,
            ..self.stats
        }
    }
}
