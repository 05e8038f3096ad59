//! [`StoredLog`] reads a log on disk without opening it for writing.
//!
//! Opening a log ([`Wal::open`](crate::Wal::open)) begins a new generation in it. Tools that
//! inspect or copy a log use this module instead. It applies the same scan and the same rules, but
//! changes nothing.
//!
//! The log may be in use. Its owner then appends during the read, so the scan rereads positions
//! where a batch is missing: see `scan/in_use.rs`. The owner may also remove segments. The read
//! then fails or reports spurious damage, and must be repeated. Use [`StoredLog::segments`] to
//! check whether that may have happened.

use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::{self, FIRST_BATCH_OFFSET};
use crate::limits::BLOCK_BYTES;
use crate::options::Options;
use crate::read_only::ReadOnly;
use crate::reader::Reader;
use crate::recovery::Recovery;
use crate::scan::{Live, Scan, Survey, next_batch, survey};
use crate::types::{Lsn, RecordView, Replay};

/// A log that was read from its first batch to its last.
pub struct StoredLog<D: Disk> {
    disk: ReadOnly<D>,
    survey: Survey,
    live: Vec<Live>,
    recovery: Recovery,
}

impl<D: Disk> StoredLog<D> {
    /// Reads the log `log_id` in `disk` and passes its content to `replay`, oldest first. Damage is
    /// not an error here: it is reported in [`Recovery::damage`], and the records after it are
    /// replayed too.
    ///
    /// # Errors
    /// [`OpenError`]; the caller must discard everything that `replay` has received.
    pub async fn read(
        disk: D,
        log_id: &[u8; 16],
        replay: &mut dyn Replay,
    ) -> Result<Self, OpenError> {
        let disk = ReadOnly(disk);
        let survey = survey(&disk, log_id, Options::default().segment_bytes).await?;
        let mut scan = Scan::new(&disk, &survey);
        scan.in_use = true;
        let label = scan.run(replay).await?;
        let (mut recovery, live) = scan.finish(label);
        recovery.known_durable = recovery.known_durable.min(recovery.end);
        Ok(Self { disk, survey, live, recovery })
    }

    /// Returns the report of the scan.
    #[must_use]
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Returns the sequence numbers of the first and last segments found, used or not. Returns
    /// `None` if there were no segments.
    #[must_use]
    pub fn segments(&self) -> Option<(u64, u64)> {
        let segments = &self.survey.segments;
        segments.first().zip(segments.last()).map(|(first, last)| (first.sequence, last.sequence))
    }

    /// Returns the size of the largest segment, or 0 if there is none.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        let ids = self.survey.segments.iter().filter_map(|segment| segment.id);
        ids.map(|id| id.bytes).max().unwrap_or(0)
    }

    /// Reads the batches again, starting with the first one at or after `from`.
    #[must_use]
    pub fn batches(&self, from: Lsn) -> StoredBatches<'_, D> {
        let at = self.live.partition_point(|live| live.end <= from);
        StoredBatches { log: self, at, from, reader: None }
    }
}

/// Reads the batches of a [`StoredLog`] in order, and skips damaged ones.
pub struct StoredBatches<'l, D: Disk> {
    log: &'l StoredLog<D>,
    /// Index of the current segment among the segments with records.
    at: usize,
    from: Lsn,
    /// A reader positioned at `from`.
    reader: Option<Reader<ReadOnly<D>>>,
}

impl<D: Disk> StoredBatches<'_, D> {
    /// Passes the records of the next batch to `visit`. Returns the end of that batch, or `None` if
    /// there are no more batches.
    ///
    /// # Errors
    /// Fails if the disk fails or a segment no longer exists.
    pub async fn next(
        &mut self,
        visit: &mut dyn FnMut(RecordView<'_>),
    ) -> Result<Option<Lsn>, OpenError> {
        let segments = &self.log.survey.segments;
        while let Some(live) = self.log.live.get(self.at) {
            let found = segments.binary_search_by_key(&live.sequence, |segment| segment.sequence);
            let known = found.ok().and_then(|index| Some((index, segments[index].id?)));
            let Some((index, id)) = known.filter(|_| !live.lost && self.from < live.end) else {
                (self.at, self.reader) = (self.at + 1, None);
                continue;
            };
            self.from = self.from.max(id.lsn(FIRST_BATCH_OFFSET));
            let offset = self.from.0 - id.base.0;
            let range = || segments[index].range(index, offset, Some(live.end.0 - id.base.0));
            let disk = &self.log.disk;
            let reader = self.reader.get_or_insert_with(|| Reader::new(disk, [range()]));
            if reader.place().await? != Some((index, offset)) {
                (self.at, self.reader) = (self.at + 1, None);
                continue;
            }
            let Ok((header, bytes)) = next_batch(reader, &id, offset).await? else {
                reader.consume(BLOCK_BYTES);
                self.from.0 += BLOCK_BYTES as u64;
                continue;
            };
            format::visit_records(bytes, &header, &mut |record| visit(record));
            reader.consume(header.padded_bytes());
            self.from = header.end();
            return Ok(Some(self.from));
        }
        Ok(None)
    }
}

impl<D: Disk> std::fmt::Debug for StoredLog<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoredLog").field("recovery", &self.recovery).finish_non_exhaustive()
    }
}
