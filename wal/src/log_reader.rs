//! [`LogReader`] reads durable batches back from their segments while the log is in use.
//!
//! A reader follows the log from a given batch, across segments, up to the current durable
//! position. It only consults the writer's list of segments before each step, so it neither blocks
//! nor delays the writer. A batch is returned only after full validation: header, position,
//! generation and records (as in recovery), and its link to the previous batch, if that was read.
//!
//! | content at the position | result |
//! |---|---|
//! | a durable batch | [`DurableBatch`]; batches without records are skipped |
//! | the end of the durable log | `None`; more may follow later |
//! | a segment that was trimmed, before or during the read | [`ReadError::Trimmed`] |
//! | the inside of a batch | [`ReadError::Io`] of the kind `InvalidInput` |
//! | a live segment, but no intact batch | [`ReadError::Damaged`], with its extent |
//! | a disk error that outlasts the same retries as when opening the log | [`ReadError::Io`]; the content is unknown |
//!
//! An error does not move the reader: [`LogReader::next`] retries, and [`LogReader::seek`] moves
//! elsewhere, for example past the damage. A reader's futures are cancel safe.
//!
//! # Memory
//! A payload is a slice of a read buffer of [`READ_BYTES_MAX`](crate::limits::READ_BYTES_MAX) bytes
//! and keeps the whole buffer alive, so copy payloads that you keep for long. A batch that spans
//! several buffers is copied into its own. The reader itself holds about
//! [`READ_AHEAD`](crate::limits::READ_AHEAD) + 2 buffers, so drop readers that are not in use.

mod window;

use std::io;

use bytes::Bytes;
use thiserror::Error;

use self::window::Window;
use crate::disk::{Disk, OpenMode};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader, Chain, FIRST_BATCH_OFFSET, Flaw};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES, READER_FILES_MAX, READS_IN_FLIGHT_MAX};
use crate::recovery::Extent;
use crate::retry::RetryState;
use crate::segment::FileName;
use crate::state::{Locate, Spot};
use crate::types::Lsn;
use crate::writer::Wal;

/// An error from reading a batch.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The batch was removed by [`Wal::trim`].
    #[error("the log was trimmed: position {at} no longer exists")]
    Trimmed {
        /// The reader's position.
        at: Lsn,
    },
    /// The batch is damaged. None of its records were returned.
    #[error("the log is damaged: {extent}; restore it, or recover its records from another source")]
    Damaged {
        /// The damaged range, up to the segment's next intact batch or the end of its records.
        extent: Extent,
    },
    /// The disk failed, or the position is inside a batch (`InvalidInput`).
    #[error("reading {file} failed: {source}")]
    Io {
        /// Name of the file in the log's directory.
        file: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

/// A record that was read back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DurableRecord {
    /// The stream that the record belongs to.
    pub stream: u32,
    /// The kind of the record.
    pub kind: u8,
    /// Position just past the record.
    pub lsn: Lsn,
    /// The concatenated `head` and `body` of the appended record. This is a slice of the read
    /// buffer and keeps it alive.
    pub payload: Bytes,
}

/// A batch that was read back and validated.
#[derive(Clone, Debug)]
pub struct DurableBatch {
    /// Position of the batch's first byte.
    pub position: Lsn,
    /// Position at which to continue reading after this batch.
    pub next: Lsn,
    /// Header and records, without padding.
    bytes: Bytes,
    records: u32,
    /// Bytes of memory that the batch keeps alive.
    memory_bytes: usize,
}

impl DurableBatch {
    /// Iterates over the records in order.
    pub fn records(&self) -> impl Iterator<Item = DurableRecord> + '_ {
        let mut at = BATCH_HEADER_BYTES;
        std::iter::from_fn(move || {
            let record;
            (record, at) = self.record_at(at)?;
            Some(record)
        })
    }

    /// Returns the record at offset `at`, and the offset of the next one.
    fn record_at(&self, at: usize) -> Option<(DurableRecord, usize)> {
        let record = format::record_at(&self.bytes, at)?;
        let end = record.payload.end;
        let (lsn, payload) = (Lsn(self.position.0 + end as u64), self.bytes.slice(record.payload));
        Some((DurableRecord { stream: record.stream, kind: record.kind, lsn, payload }, end))
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.records as usize
    }

    /// Returns whether the batch has no records. Such a batch records a trim, or that the log was
    /// opened or closed.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Returns roughly how much memory the batch keeps alive. It may have its own buffer or share
    /// one with other batches.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the size of the header and records.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

/// A batch with an index of its records, for reading many streams from it one after another.
#[derive(Clone, Debug)]
pub struct IndexedBatch {
    batch: DurableBatch,
    /// The stream and offset of each record, sorted. A batch is smaller than 4 GiB.
    index: Vec<(u32, u32)>,
}

impl IndexedBatch {
    /// Indexes the records of `batch`.
    #[must_use]
    pub fn new(batch: DurableBatch) -> Self {
        let (mut index, mut at) = (Vec::with_capacity(batch.len()), BATCH_HEADER_BYTES);
        while let Some(record) = format::record_at(&batch.bytes, at) {
            index.push((record.stream, at as u32));
            at = record.payload.end;
        }
        index.sort_unstable();
        Self { batch, index }
    }

    /// Returns the batch.
    #[must_use]
    pub fn batch(&self) -> &DurableBatch {
        &self.batch
    }

    /// Returns the records of one stream, in order.
    pub fn records_of(&self, stream: u32) -> impl Iterator<Item = DurableRecord> + '_ {
        let first = self.index.partition_point(|(other, _)| *other < stream);
        let own = self.index[first..].iter().take_while(move |(other, _)| *other == stream);
        own.filter_map(|(_, at)| Some(self.batch.record_at(*at as usize)?.0))
    }

    /// Returns the memory that the batch and its index hold.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.batch.memory_bytes + size_of_val(&self.index[..])
    }
}

/// Reads a log's durable batches in order, without blocking the log's owner.
pub struct LogReader<D: Disk> {
    wal: Wal<D>,
    /// Start of the next batch, or end of the last one.
    position: Lsn,
    /// Link to the previous batch, if that was read.
    chain: Option<Chain>,
    /// See [`LogReader::until`].
    until: Lsn,
    window: Window<D::File>,
    /// Open files with their sequence numbers, most recently used last.
    files: Vec<(u64, D::File)>,
}

/// The result of reading at a position.
enum Found {
    Batch(DurableBatch, BatchHeader),
    /// No intact batch.
    Damage,
}

impl<D: Disk> Wal<D> {
    /// Returns a reader of the durable batches from `from` on.
    ///
    /// `from` must be the start or the end of a batch, such as
    /// [`Appended::batch`](crate::Appended::batch), [`RecordView::batch`](crate::RecordView::batch)
    /// or [`DurableBatch::next`]. Reading from a position inside a batch, such as
    /// [`Appended::end`](crate::Appended::end), fails with [`ReadError::Io`] of the kind
    /// `InvalidInput`.
    pub fn reader(&self, from: Lsn) -> LogReader<D> {
        LogReader::new(self.clone(), from)
    }
}

impl<D: Disk> LogReader<D> {
    fn new(wal: Wal<D>, from: Lsn) -> Self {
        Self {
            wal,
            position: from,
            chain: None,
            until: Lsn(u64::MAX),
            window: Window::new(),
            files: Vec::new(),
        }
    }

    /// Sets how many 1 MiB reads are kept in flight ahead of a sequential read, from 1 to
    /// [`READS_IN_FLIGHT_MAX`](crate::limits::READS_IN_FLIGHT_MAX). Intended for a reader that has
    /// the disk to itself.
    #[must_use]
    pub fn ahead(mut self, reads: usize) -> Self {
        self.window.ahead = reads.clamp(1, READS_IN_FLIGHT_MAX);
        self
    }

    /// Reads ahead no further than `position`. Later batches can still be read.
    #[must_use]
    pub fn until(mut self, position: Lsn) -> Self {
        self.until = position;
        self
    }

    /// Returns the start of the next batch, or the end of the last one.
    pub fn position(&self) -> Lsn {
        self.position
    }

    /// Moves the reader to `position`, which must be the start or the end of a batch.
    pub fn seek(&mut self, position: Lsn) {
        if position != self.position {
            self.position = position;
            self.chain = None;
            self.window.sequential = false;
        }
    }

    /// Returns the next batch with records, or `None` at the current end of the durable log.
    ///
    /// # Errors
    /// [`ReadError`]; the reader's position is unchanged.
    pub async fn next(&mut self) -> Result<Option<DurableBatch>, ReadError> {
        loop {
            match self.step().await? {
                Some(batch) if batch.is_empty() => {}
                other => return Ok(other),
            }
        }
    }

    /// Reads the batch that starts at `position`, even if it has no records, and moves the reader
    /// past it. Does not read ahead. Returns `None` if the batch is not durable yet.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn batch_at(&mut self, position: Lsn) -> Result<Option<DurableBatch>, ReadError> {
        self.seek(position);
        self.window.sequential = false;
        let batch = self.step().await?;
        self.window.sequential = false;
        Ok(batch)
    }

    /// Reads one batch, retrying after transient errors.
    async fn step(&mut self) -> Result<Option<DurableBatch>, ReadError> {
        let mut retry = RetryState::default();
        loop {
            match self.try_step().await {
                Err(ReadError::Io { source, .. }) if retry.again(&self.wal.disk, &source).await => {
                }
                done => return done,
            }
        }
    }

    async fn try_step(&mut self) -> Result<Option<DurableBatch>, ReadError> {
        let located = self.wal.state.borrow().locate(self.position);
        let spot = match located {
            Locate::End => return Ok(None),
            Locate::Trimmed => return Err(ReadError::Trimmed { at: self.position }),
            Locate::Lost(extent) => {
                sometimes!(read_lost_segment);
                return Err(ReadError::Damaged { extent });
            }
            Locate::At(spot) => spot,
        };
        if !spot.offset.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(self.inside_batch(&spot));
        }
        sometimes!(read_next_segment, self.chain.is_some_and(|chain| chain.end < spot.lsn()));
        self.aim(&spot).await?;
        let (batch, header) = match self.read(&spot, spot.offset).await? {
            Found::Batch(batch, header) => (batch, header),
            Found::Damage => return Err(self.damaged(&spot).await),
        };
        if let Some(chain) = self.chain
            && header.prev != chain
        {
            sometimes!(read_unlinked_batch);
            let crossed = chain.end < header.position;
            let (from, to) = if crossed {
                (chain.end, header.position)
            } else {
                (header.position, header.end())
            };
            return Err(self.damage(&spot, from, to));
        }
        self.position = batch.next;
        self.chain = Some(header.chain());
        self.window.sequential = true;
        Ok(Some(batch))
    }

    /// Points the read buffer (`window`) at the segment of `spot`.
    async fn aim(&mut self, spot: &Spot<D::File>) -> Result<(), ReadError> {
        let sequence = spot.id.sequence;
        if self.window.aim(sequence, spot.offset) {
            return Ok(());
        }
        let oldest = self.wal.state.borrow().oldest_sequence();
        self.files.retain(|(sequence, _)| *sequence >= oldest);
        let known = self.files.iter().position(|(known, _)| *known == sequence);
        let file = match (known, &spot.file) {
            (Some(known), _) => self.files.remove(known).1,
            (None, Some(file)) => file.clone(),
            (None, None) => {
                let name = FileName::Segment(sequence).text();
                match self.wal.disk.open(&name, OpenMode::Existing).await {
                    Ok(file) => file,
                    Err(source) => return Err(self.failed(sequence, source)),
                }
            }
        };
        if self.files.len() >= READER_FILES_MAX {
            self.files.remove(0);
        }
        self.files.push((sequence, file.clone()));
        self.window.open(sequence, file, spot.offset);
        Ok(())
    }

    /// Reads and validates the batch at `offset` of the window's segment.
    async fn read(&mut self, spot: &Spot<D::File>, offset: u64) -> Result<Found, ReadError> {
        let (id, sequence) = (&spot.id, spot.id.sequence);
        let wanted = self.until.0.saturating_sub(id.lsn(offset).0).min(spot.limit);
        let wanted = wanted.next_multiple_of(BLOCK_BYTES as u64);
        let limit = |bytes: usize| spot.limit.min(offset + wanted.max(bytes as u64));
        let fetched = self.window.fetch(offset, BLOCK_BYTES, limit(BLOCK_BYTES)).await;
        let Some(block) = fetched.map_err(|error| self.failed(sequence, error))? else {
            return Ok(Found::Damage);
        };
        let header: Result<BatchHeader, Flaw> = format::decode_batch_header(&block, id, offset);
        let Ok(header) = header else { return Ok(Found::Damage) };
        let padded = header.padded_bytes();
        if offset + padded as u64 > spot.limit {
            return Ok(Found::Damage);
        }
        drop(block);
        let fetched = self.window.fetch(offset, padded, limit(padded)).await;
        let Some(bytes) = fetched.map_err(|error| self.failed(sequence, error))? else {
            return Ok(Found::Damage);
        };
        if !format::records_are_valid(&bytes, id, &header) {
            return Ok(Found::Damage);
        }
        let memory_bytes = self.window.memory_bytes(offset, padded);
        let bytes = bytes.slice(..header.bytes as usize);
        let (position, next, records) = (header.position, header.end(), header.records);
        Ok(Found::Batch(DurableBatch { position, next, bytes, records, memory_bytes }, header))
    }

    /// Returns the error for a position without an intact batch.
    async fn damaged(&mut self, spot: &Spot<D::File>) -> ReadError {
        if self.is_given_up(spot.id.sequence) {
            // The segment was trimmed and its file may have been reused, so this is not damage.
            return self.trimmed();
        }
        match self.damage_end(spot).await {
            Ok(_) if self.chain.is_none() && self.is_inside_batch(spot).await => {
                self.inside_batch(spot)
            }
            Ok(to) => self.damage(spot, spot.lsn(), to),
            Err(error) => error,
        }
    }

    /// Returns whether an intact batch starts before `spot` and ends after it.
    async fn is_inside_batch(&mut self, spot: &Spot<D::File>) -> bool {
        self.window.sequential = false;
        let lowest = spot.offset.saturating_sub(BATCH_BYTES_MAX as u64).max(FIRST_BATCH_OFFSET);
        let mut offset = spot.offset;
        while offset > lowest {
            offset -= BLOCK_BYTES as u64;
            self.window.aim(spot.id.sequence, offset);
            match self.read(spot, offset).await {
                Ok(Found::Batch(batch, _)) => return batch.next > spot.lsn(),
                Ok(Found::Damage) => {}
                Err(_) => break,
            }
        }
        false
    }

    /// Returns the error for a position that is not the start of a batch.
    fn inside_batch(&mut self, spot: &Spot<D::File>) -> ReadError {
        let message = format!(
            "position {} is inside a batch; start the reader at `Appended::batch`, \
             `RecordView::batch` or `DurableBatch::next`, and skip the records up to that position",
            self.position
        );
        self.failed(spot.id.sequence, io::Error::new(io::ErrorKind::InvalidInput, message))
    }

    /// Returns the start of the next intact batch after `spot`.
    async fn damage_end(&mut self, spot: &Spot<D::File>) -> Result<Lsn, ReadError> {
        self.window.sequential = true;
        let mut offset = spot.offset.max(FIRST_BATCH_OFFSET) + BLOCK_BYTES as u64;
        while offset < spot.limit {
            if let Found::Batch(..) = self.read(spot, offset).await? {
                break;
            }
            offset += BLOCK_BYTES as u64;
        }
        Ok(spot.id.lsn(offset.min(spot.limit)))
    }

    fn damage(&mut self, spot: &Spot<D::File>, from: Lsn, to: Lsn) -> ReadError {
        self.window.forget();
        if self.is_given_up(spot.id.sequence) {
            return self.trimmed();
        }
        let segment = FileName::Segment(spot.id.sequence).text();
        ReadError::Damaged { extent: Extent { segment, offset: spot.offset, from, to } }
    }

    /// Converts a disk error on segment `sequence` into a read error.
    fn failed(&mut self, sequence: u64, source: io::Error) -> ReadError {
        self.window.forget();
        if self.is_given_up(sequence) {
            return self.trimmed();
        }
        ReadError::Io { file: FileName::Segment(sequence).text(), source }
    }

    fn trimmed(&mut self) -> ReadError {
        sometimes!(read_trimmed_under_reader);
        self.window.forget();
        ReadError::Trimmed { at: self.position }
    }

    fn is_given_up(&self, sequence: u64) -> bool {
        self.wal.state.borrow().is_given_up(sequence)
    }
}
