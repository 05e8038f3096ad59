//! The scan of a log when it is opened. It reads every batch in order and collects the evidence for
//! recovery.
//!
//! 1. [`survey`] lists the files, syncs them (data that is only in the page cache must not be
//!    trusted), and reads each segment's header and first batch. The first batch of the next
//!    segment determines where a segment's records end. Batches after that point are orphans from
//!    an earlier start and are never read.
//! 2. [`Scan::run`] walks the chain of batches. Where the chain stops, it probes the rest of the
//!    log for valid batches and consults the table in [`recovery`](crate::recovery). After damage,
//!    it resumes at the next valid batch.

mod in_use;
mod skip;

use futures_util::{StreamExt, stream};

use crate::buf::AlignedBuf;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Fault, OpenError};
use crate::format::{
    self, BatchHeader, Chain, FIRST_BATCH_OFFSET, FLAG_CLOSE, FORMAT_VERSION, Flaw, SegmentHeader,
    SegmentId,
};
use crate::limits::{BLOCK_BYTES, SURVEYED_AT_ONCE};
use crate::reader::{Holes, Range, Reader};
use crate::recovery::{Evidence, Extent, Files, Label, Later, Names, Recovery, Stop, label};
use crate::retry::{is_unreadable, while_opening};
use crate::segment::{self, FileName, Tail};
use crate::summary::Last;
use crate::transfer;
use crate::types::{Lsn, Replay, SegmentInfo};

/// A segment, before its batches are read.
pub(crate) struct Segment {
    pub(crate) sequence: u64,
    pub(crate) name: String,
    /// Size of the file.
    size: u64,
    /// `None` if the segment has no valid header.
    pub(crate) id: Option<SegmentId>,
    /// Header of the first batch, if that batch is valid.
    first: Option<BatchHeader>,
}

/// The files of a log's directory.
pub(crate) struct Survey {
    /// Ordered by sequence.
    pub(crate) segments: Vec<Segment>,
    /// Spare files of the configured segment size.
    pub(crate) spares: Vec<String>,
    /// A number higher than that in the name of any spare file.
    pub(crate) next_spare: u64,
    /// The last segment that was created, according to the newest `tail-N-G` file. Logs that
    /// predate these files have none.
    pub(crate) tail: Option<Tail>,
    /// The highest generation found in any file.
    pub(crate) generation: u64,
    /// The configured segment size.
    pub(crate) segment_bytes: u64,
}

impl Survey {
    /// Returns the highest sequence number of any existing or former segment.
    pub(crate) fn last_sequence(&self) -> u64 {
        let last = self.segments.last().map_or(0, |segment| segment.sequence);
        last.max(self.tail.map_or(0, |tail| tail.sequence))
    }

    /// Returns a position beyond any that was ever assigned, including positions in unreadable or
    /// missing segments.
    pub(crate) fn end(&self) -> Lsn {
        let (mut sequence, mut end, mut bytes) = (0, Lsn(0), self.segment_bytes);
        for id in self.segments.iter().filter_map(|segment| segment.id) {
            (sequence, end, bytes) = (id.sequence, end.max(id.end()), bytes.max(id.bytes));
        }
        let unknown = self.last_sequence().saturating_sub(sequence).saturating_mul(bytes);
        Lsn(end.0.saturating_add(unknown))
    }
}

/// Lists the directory, rejects files of another log or format, and removes useless files.
pub(crate) async fn survey<D: Disk>(
    disk: &D,
    log_id: &[u8; 16],
    segment_bytes: u64,
) -> Result<Survey, OpenError> {
    let synced = disk.sync_dir().await;
    synced.map_err(|error| Fault::new("syncing", "the directory", error))?;
    let list = async || disk.list().await;
    let names = while_opening(disk, "listing", "the log's directory", list).await?;
    let mut names: Vec<FileName> = names.iter().filter_map(|name| FileName::parse(name)).collect();
    names.sort_unstable();
    let mut survey = Survey {
        segments: Vec::new(),
        spares: Vec::new(),
        next_spare: 1,
        tail: None,
        generation: 0,
        segment_bytes,
    };
    let sequences = names.iter().filter_map(|name| match name {
        FileName::Segment(sequence) => Some(*sequence),
        _ => None,
    });
    let looks = stream::iter(sequences).map(|sequence| look(disk, log_id, sequence));
    let mut looks = std::pin::pin!(looks.buffered(SURVEYED_AT_ONCE));
    while let Some(segment) = looks.next().await {
        let segment = segment?;
        if let Some(id) = &segment.id {
            survey.generation = survey.generation.max(id.generation);
        }
        survey.segments.push(segment);
    }
    for &name in &names {
        let text = name.text();
        let useful = match name {
            FileName::Segment(_) => continue,
            FileName::Tail(tail) => {
                // Several tail files exist only after manual copying. Keep just the one with the
                // highest segment number. Otherwise a stale one could become the highest when this
                // one is renamed to a lower number.
                if let Some(lower) = survey.tail.replace(tail) {
                    segment::discard(disk, &FileName::Tail(lower).text()).await;
                }
                continue;
            }
            FileName::Fill(_) => false,
            FileName::Spare(number) => {
                survey.next_spare = survey.next_spare.max(number + 1);
                let (size, generation) = look_at_spare(disk, log_id, &text).await?;
                survey.generation = survey.generation.max(generation);
                size == segment_bytes
            }
        };
        if useful {
            survey.spares.push(text);
        } else {
            let fill = matches!(name, FileName::Fill(_));
            sometimes!(recovery_fill_removed, fill);
            sometimes!(recovery_spare_removed, !fill);
            segment::discard(disk, &text).await;
        }
    }
    Ok(survey)
}

async fn look<D: Disk>(disk: &D, log_id: &[u8; 16], sequence: u64) -> Result<Segment, OpenError> {
    let name = &FileName::Segment(sequence).text();
    let open = async || disk.open(name, OpenMode::Existing).await;
    let file = while_opening(disk, "opening", name, open).await?;
    // Never retry a failed sync: the retry could report success although data was lost.
    file.sync().await.map_err(|error| Fault::new("syncing", name, error))?;
    let (size, head) = head(disk, &file, name, 2 * BLOCK_BYTES).await?;
    let head = &head[..];
    let id = match format::decode_segment_header(head, log_id) {
        SegmentHeader::Ours(id) if id.sequence == sequence && id.bytes <= size => Some(id),
        SegmentHeader::Ours(_) | SegmentHeader::Unreadable => None,
        SegmentHeader::Foreign { found } => {
            debug_assert_eq!(refusal(Files::Foreign), Label::Foreign);
            return Err(OpenError::Foreign { file: name.to_owned(), found, expected: *log_id });
        }
        SegmentHeader::Newer { version } => {
            debug_assert_eq!(refusal(Files::Newer), Label::Newer);
            let (file, supported) = (name.to_owned(), FORMAT_VERSION);
            return Err(OpenError::Newer { file, version, supported });
        }
    };
    sometimes!(recovery_unreadable_header, id.is_none());
    let mut segment = Segment { sequence, name: name.to_owned(), size, id, first: None };
    segment.first = first_batch(disk, &segment, head).await?;
    Ok(segment)
}

/// Returns the size of a file and its first `len` bytes. Returns fewer bytes if the file is
/// shorter, and none if they are unreadable.
async fn head<D: Disk>(
    disk: &D,
    file: &D::File,
    name: &str,
    len: usize,
) -> Result<(u64, Vec<u8>), Fault> {
    let size = while_opening(disk, "getting the size of", name, async || file.size().await).await?;
    let read = async || {
        let (result, bytes) = transfer::read(file, 0, AlignedBuf::zeroed(len), len).await;
        result.map(|got| bytes[..got].to_vec())
    };
    match while_opening(disk, "reading", name, read).await {
        // Treat the file as having no content.
        Err(fault) if is_unreadable(&fault.source) => Ok((size, Vec::new())),
        head => Ok((size, head?)),
    }
}

/// Returns the header of a segment's first batch, if that batch is intact.
async fn first_batch<D: Disk>(
    disk: &D,
    segment: &Segment,
    head: &[u8],
) -> Result<Option<BatchHeader>, Fault> {
    let Some(id) = &segment.id else { return Ok(None) };
    let Some(block) = head.get(BLOCK_BYTES..) else { return Ok(None) };
    let Ok(header) = format::decode_batch_header(block, id, FIRST_BATCH_OFFSET) else {
        return Ok(None);
    };
    let limit = FIRST_BATCH_OFFSET + header.padded_bytes() as u64;
    let mut reader = Reader::new(disk, [segment.range(0, FIRST_BATCH_OFFSET, Some(limit))]);
    Ok(match next_batch(&mut reader, id, FIRST_BATCH_OFFSET).await? {
        Ok((header, _)) => Some(header),
        Err(_) => None,
    })
}

/// Returns the size of a spare file and, if it still has a segment header, the generation in that
/// header.
async fn look_at_spare<D: Disk>(
    disk: &D,
    log_id: &[u8; 16],
    name: &str,
) -> Result<(u64, u64), OpenError> {
    let open = async || disk.open(name, OpenMode::Existing).await;
    let file = while_opening(disk, "opening", name, open).await?;
    let (size, block) = head(disk, &file, name, BLOCK_BYTES).await?;
    let generation = match format::decode_segment_header(&block, log_id) {
        SegmentHeader::Ours(id) => id.generation,
        _ => 0,
    };
    Ok((size, generation))
}

fn refusal(files: Files) -> Label {
    label(Evidence { files, names: Names::Complete, stop: Stop::Blank, later: Later::Nothing })
}

/// Returns the header and bytes of the batch at the reader's cursor, which is at `offset` of
/// segment `id`.
pub(crate) async fn next_batch<'r, D: Disk>(
    reader: &'r mut Reader<D>,
    id: &SegmentId,
    offset: u64,
) -> Result<Result<(BatchHeader, &'r [u8]), Flaw>, Fault> {
    let header = match format::decode_batch_header(reader.peek(BLOCK_BYTES).await?, id, offset) {
        Ok(header) => header,
        Err(flaw) => return Ok(Err(flaw)),
    };
    let bytes = reader.peek(header.padded_bytes()).await?;
    if bytes.len() < header.padded_bytes() || !format::records_are_valid(bytes, id, &header) {
        return Ok(Err(Flaw::Broken));
    }
    Ok(Ok((header, bytes)))
}

impl Segment {
    /// Returns the range of the file from `offset` to `limit`, or to its end.
    pub(crate) fn range(&self, index: usize, offset: u64, limit: Option<u64>) -> Range {
        let end = self.id.map_or(0, |id| id.bytes);
        Range {
            name: self.name.clone(),
            segment: index,
            from: offset,
            to: limit.unwrap_or(end).min(end),
        }
    }
}

/// A location in the log: the index of a segment and an offset in its file.
type Place = (usize, u64);

/// The point at which the scan found no valid next batch.
struct Halt {
    place: Place,
    stop: Stop,
    /// An intact batch at this point that does not link to the preceding batch.
    unlinked: Option<BatchHeader>,
}

/// The result of searching for valid batches beyond a break in the log.
#[derive(Default)]
struct Probe {
    next: Option<Place>,
    durable: Lsn,
}

/// A segment that holds records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Live {
    pub(crate) sequence: u64,
    /// `None` if the segment has no valid header.
    pub(crate) id: Option<SegmentId>,
    pub(crate) start: Lsn,
    /// End of the segment's records.
    pub(crate) end: Lsn,
    /// Size of the file.
    pub(crate) bytes: u64,
    /// Whether the segment is kept only in case its damage can be repaired.
    pub(crate) lost: bool,
}

impl Live {
    /// Creates a segment of this log with batches up to `end`.
    pub(crate) fn new(id: &SegmentId, end: Lsn) -> Self {
        let SegmentId { sequence, base, bytes, .. } = *id;
        Self { sequence, id: Some(*id), start: base, end, bytes, lost: false }
    }

    pub(crate) fn info(&self) -> SegmentInfo {
        let Self { sequence, start, end, bytes, .. } = *self;
        SegmentInfo { sequence, start, end, bytes }
    }
}

/// The last segment with batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Newest {
    pub(crate) id: SegmentId,
    /// The link from the segment's first batch to the batch before it.
    pub(crate) before: Chain,
    /// Offset just past the last batch with records, or the offset of the first batch if none has
    /// records.
    pub(crate) used: u64,
}

/// A walk over a log, and its results so far.
pub(crate) struct Scan<'s, D> {
    disk: &'s D,
    survey: &'s Survey,
    segments: &'s [Segment],
    /// The last segment with batches, or `None` if the scan did not read it from its first batch.
    newest: Option<Newest>,
    /// The last valid batch.
    last: Option<Last>,
    /// The position up to which the log is known to have been durable.
    pub(crate) known_durable: Lsn,
    pub(crate) records: u64,
    pub(crate) batches: u64,
    pub(crate) bytes: u64,
    /// Number of segments whose summary was used instead of their batches.
    pub(crate) summarized: u64,
    pub(crate) damage: Vec<Extent>,
    pub(crate) cut: Option<Extent>,
    /// Segments with records, in order.
    pub(crate) live: Vec<Live>,
    /// The highest durable position recorded in any batch, once the whole log has been probed.
    claim: Option<Lsn>,
    holes: Holes,
    /// Whether the log may be written to during the scan.
    pub(crate) in_use: bool,
}

impl<'s, D: Disk> Scan<'s, D> {
    pub(crate) fn new(disk: &'s D, survey: &'s Survey) -> Self {
        Self {
            disk,
            survey,
            segments: &survey.segments,
            newest: None,
            last: None,
            known_durable: Lsn(0),
            records: 0,
            batches: 0,
            bytes: 0,
            summarized: 0,
            damage: Vec::new(),
            cut: None,
            live: Vec::new(),
            claim: None,
            holes: Holes::default(),
            in_use: false,
        }
    }

    /// Returns the link to the last valid batch.
    pub(crate) fn chain(&self) -> Chain {
        self.last.map(|last| last.chain).unwrap_or_default()
    }

    /// Returns whether the last valid batch marks a clean close.
    pub(crate) fn is_closed(&self) -> bool {
        self.last.is_some_and(|last| last.flags & FLAG_CLOSE != 0)
    }

    /// Returns the trim position in the last valid batch.
    pub(crate) fn trimmed(&self) -> Lsn {
        self.last.map(|last| last.trimmed).unwrap_or_default()
    }

    /// Returns the end of the damage, if no valid batch follows it.
    pub(crate) fn lost_to(&self) -> Option<Lsn> {
        let end = self.damage.iter().map(|lost| lost.to).max();
        end.filter(|end| *end >= self.chain().end)
    }

    /// Returns the last segment, if it is intact.
    pub(crate) fn newest(&self) -> Option<Newest> {
        let before = |newest: &Newest| {
            let first = newest.id.lsn(FIRST_BATCH_OFFSET);
            self.damage.iter().all(|lost| lost.to <= first)
        };
        self.newest.filter(before)
    }

    /// Returns the report of the finished scan, and its segments with records.
    pub(crate) fn finish(self, label: Label) -> (Recovery, Vec<Live>) {
        let recovery = Recovery {
            label,
            end: self.chain().end,
            known_durable: self.known_durable,
            records: self.records,
            batches: self.batches,
            bytes: self.bytes,
            segments: self.live.len() as u64,
            summarized: self.summarized,
            cut: self.cut,
            damage: self.damage,
            generation: self.survey.generation,
        };
        (recovery, self.live)
    }

    /// Walks the whole log and passes its records to `replay`. Returns the label of the log's end,
    /// or `Damage` if any part is damaged.
    pub(crate) async fn run(&mut self, replay: &mut dyn Replay) -> Result<Label, Fault> {
        if self.segments.is_empty() {
            let Some(last) = self.survey.tail.filter(|last| last.sequence > 0) else {
                return Ok(refusal(Files::None));
            };
            sometimes!(recovery_newest_missing);
            self.damage.push(self.missing(last.sequence));
            return Ok(Label::Damage);
        }
        let mut place = (0, FIRST_BATCH_OFFSET);
        let end = loop {
            let halt = self.walk(place, replay).await?;
            let probe = match self.impostor(&halt) {
                Some(_) => Probe { next: Some(halt.place), durable: Lsn(u64::MAX) },
                None => self.probe(&halt).await?,
            };
            let later = match probe.next {
                _ if probe.durable > self.lsn(halt.place) => Later::Durable,
                None => Later::Nothing,
                Some(_) => Later::Pending,
            };
            sometimes!(recovery_hole_in_tail, later == Later::Pending);
            sometimes!(recovery_unlinked_batch, halt.unlinked.is_some());
            sometimes!(recovery_broken_batch, halt.stop == Stop::Broken && halt.unlinked.is_none());
            let names = self.names(&halt, probe.next, later);
            let found = label(Evidence { files: Files::Ours, names, stop: halt.stop, later });
            if found == Label::TornTail {
                self.cut = Some(self.extent(halt.place, None));
            }
            if found != Label::Damage {
                break found;
            }
            if self.in_use
                && let Some(come) = self.come_since(&halt, probe.next).await?
            {
                (place, self.claim) = (come, None);
                continue;
            }
            if let Some(sequence) = self.missing_newest(&halt, probe.next, later) {
                // The missing segment's first batch may have recorded a truncation, so the data
                // after the break cannot be trusted.
                sometimes!(recovery_newest_missing);
                self.damage.push(self.missing(sequence));
                break found;
            }
            if let Some(sequence) = self.missing_beginning(probe.next, later) {
                self.damage.push(self.missing(sequence));
                break found;
            }
            let mut lost = self.extent(halt.place, probe.next);
            if probe.next.is_none() {
                // The amount of lost data is unknown.
                lost.to = self.survey.end();
            }
            if let Some(segment) = self.unreadable(&halt, probe.next) {
                (lost.segment, lost.offset) = (segment.name.clone(), 0);
            } else if let Some(last) = self.last_damaged(&halt, probe.next) {
                lost.segment = format!("{} or {}", last.name, lost.segment);
            }
            if let Some(position) = self.impostor(&halt) {
                lost.from = position;
            }
            self.damage.push(lost);
            match probe.next {
                Some(next) => place = next,
                None => break found,
            }
        };
        self.check_head();
        self.keep_lost();
        Ok(if self.damage.is_empty() { end } else { Label::Damage })
    }

    /// Reads batches in order from `place` until one is missing or broken. The link of the first
    /// batch after a hole is not checked.
    async fn walk(&mut self, place: Place, replay: &mut dyn Replay) -> Result<Halt, Fault> {
        let segments = self.segments;
        let mut here = self.skip(place, false, replay).await?;
        let mut linked = here != place;
        let mut reader = Reader::new(self.disk, self.ranges(here)).noting(&self.holes);
        loop {
            if self.limit(here.0) == Some(here.1) {
                // According to the next segment's first batch, this segment ends here.
                sometimes!(recovery_next_start, self.is_cut_short(here.0));
                let next = (here.0 + 1, FIRST_BATCH_OFFSET);
                here = self.skip(next, linked, replay).await?;
                if here != next {
                    linked = true;
                    reader = Reader::new(self.disk, self.ranges(here)).noting(&self.holes);
                }
            }
            let Some(id) = &segments[here.0].id else {
                return Ok(self.halt(here, Flaw::Broken));
            };
            if reader.place().await? != Some(here) {
                return Ok(self.halt(here, Flaw::Blank));
            }
            let (header, bytes) = match next_batch(&mut reader, id, here.1).await? {
                Ok(batch) => batch,
                Err(flaw) => return Ok(self.halt(here, flaw)),
            };
            if linked && header.prev != self.chain() {
                let unlinked = Some(header);
                return Ok(Halt { unlinked, ..self.halt(here, Flaw::Broken) });
            }
            if header.position < self.chain().end {
                // Positions went backwards. This can only happen after a hole, with segments whose
                // positions contradict each other.
                return Ok(self.halt(here, Flaw::Broken));
            }
            format::visit_records(bytes, &header, &mut |record| replay.record(record));
            self.take(id, &header);
            linked = true;
            reader.consume(header.padded_bytes());
            here.1 += header.padded_bytes() as u64;
        }
    }

    fn take(&mut self, id: &SegmentId, header: &BatchHeader) {
        self.records += u64::from(header.records);
        self.batches += 1;
        self.bytes += header.padded_bytes() as u64;
        self.known_durable = self.known_durable.max(header.durable);
        if header.flags & FLAG_CLOSE != 0 {
            self.known_durable = header.end();
        }
        self.last = Some(Last::of(header));
        match self.live.last_mut() {
            Some(live) if live.sequence == id.sequence => live.end = header.end(),
            _ => {
                self.live.push(Live::new(id, header.end()));
                let whole = header.position == id.lsn(FIRST_BATCH_OFFSET);
                let newest = Newest { id: *id, before: header.prev, used: FIRST_BATCH_OFFSET };
                self.newest = whole.then_some(newest);
            }
        }
        if let Some(newest) = self.newest.as_mut().filter(|_| header.records > 0) {
            newest.used = header.end().0 - id.base.0;
        }
    }

    fn halt(&self, place: Place, flaw: Flaw) -> Halt {
        let closed = self.is_closed();
        let stop = match flaw {
            Flaw::Broken => Stop::Broken,
            Flaw::Blank if closed => Stop::Closed,
            Flaw::Blank => Stop::Blank,
        };
        Halt { place, stop, unlinked: None }
    }

    /// Returns the position of the last accepted batch, if the batch after it shows that a
    /// different batch was durable at that position. In that case a write was lost or misdirected.
    fn impostor(&self, halt: &Halt) -> Option<Lsn> {
        let last = self.last?.position;
        halt.unlinked.filter(|header| header.durable > last).map(|_| last)
    }

    /// Searches for valid batches beyond the point where the scan stopped. Returns the first one,
    /// and the highest durable position in their headers.
    async fn probe(&mut self, halt: &Halt) -> Result<Probe, Fault> {
        let (index, offset) = halt.place;
        if halt.stop == Stop::Closed && self.is_untouched_behind(index) {
            return Ok(Probe::default());
        }
        let mut probe = Probe::default();
        let mut reader = Reader::new(self.disk, self.ranges((index, offset))).noting(&self.holes);
        while let Some(place) = reader.place().await? {
            let Some(id) = &self.segments[place.0].id else { break };
            let stray = self.stray(reader.peek(BLOCK_BYTES).await?, place);
            probe.durable = probe.durable.max(stray.unwrap_or_default());
            if place == halt.place {
                reader.consume(BLOCK_BYTES);
                continue;
            }
            match next_batch(&mut reader, id, place.1).await? {
                Ok((header, _)) => {
                    probe.next.get_or_insert(place);
                    probe.durable = probe.durable.max(header.durable);
                    if let Some(claim) = self.claim {
                        // An earlier probe already found the highest recorded durable position.
                        // These positions grow along the log, so the batch that records it also
                        // lies after this hole.
                        probe.durable = claim;
                        return Ok(probe);
                    }
                    reader.consume(header.padded_bytes());
                }
                Err(_) => reader.consume(BLOCK_BYTES),
            }
        }
        self.claim = Some(probe.durable);
        Ok(probe)
    }

    /// Returns the durable position recorded in a batch header that lies at `place` but belongs
    /// later in the log.
    ///
    /// No position is used twice, so a crash cannot cause this. The write was misdirected, and the
    /// header is all that is known about the batch.
    fn stray(&self, block: &[u8], place: Place) -> Option<Lsn> {
        let position = format::claimed_position(block)?;
        let mut known = self.segments.iter().filter_map(|segment| segment.id);
        let id = known.rfind(|id| id.base < position && position < id.end())?;
        if position <= self.lsn(place) {
            return None; // in the right place, or from the file's earlier use
        }
        let offset = position.0 - id.base.0;
        format::decode_batch_header(block, &id, offset).ok().map(|header| header.durable)
    }

    /// Returns whether all segments after `index` are empty, prepared segments of the same
    /// generation. After a clean close, they are known to be unused without reading them.
    fn is_untouched_behind(&self, index: usize) -> bool {
        let generation = self.segments[index].id.map(|id| id.generation);
        self.segments[index + 1..].iter().all(|segment| {
            segment.first.is_none() && segment.id.map(|id| id.generation) == generation
        })
    }

    /// Checks for a missing or unreadable segment between the point where the scan stopped and the
    /// next valid batch. If the log might be truncated at that point, checks all later segments,
    /// because the content of an unreadable segment is unknown.
    fn names(&self, halt: &Halt, next: Option<Place>, later: Later) -> Names {
        let reach = next.filter(|_| later == Later::Durable);
        if self.unreadable(halt, reach).is_some() {
            return Names::Unreadable;
        }
        // A crash cannot make a block unreadable, so such a block is damage rather than a torn
        // write.
        let holes = self.holes.borrow();
        let mut behind = holes.range(halt.place..);
        if behind.next().is_some_and(|hole| reach.is_none_or(|next| *hole < next)) {
            return Names::Unreadable;
        }
        if let Some((index, _)) = next
            && index > halt.place.0
            && let Some(first) = &self.segments[index].first
            && !self.holds(index - 1, first.prev.end)
        {
            return Names::Missing;
        }
        if self.missing_newest(halt, next, later).is_some() {
            return Names::Missing;
        }
        // The log writes a batch to its first segment before it prepares others. Later segments
        // without any batch therefore mean that a segment is missing.
        if !self.has_begun(next, later) && self.segments.iter().any(|segment| segment.sequence > 1)
        {
            return Names::Missing;
        }
        Names::Complete
    }

    /// Returns the sequence number of the segment after the last one with batches, if that segment
    /// was created but is missing. It may have held batches. Only the first batch of a later
    /// segment could rule that out, and no later segment has one.
    fn missing_newest(&self, halt: &Halt, next: Option<Place>, later: Later) -> Option<u64> {
        let goes_on = next.is_some() && later == Later::Durable;
        let last = self.live.last().filter(|_| !goes_on)?;
        let wanted = last.sequence + 1;
        if let Some(there) = self.segments.iter().find(|segment| segment.sequence == wanted) {
            return self.has_old_header(there).then_some(wanted);
        }
        let made = match self.survey.tail {
            Some(tail) => tail.sequence >= wanted,
            // Without a tail file, infer it from later segments: between opening and closing, the
            // log creates its segments in sequence, and it uses none after a clean close.
            None => {
                let generation = last.id.map(|id| id.generation);
                let later = |it: &Segment| {
                    it.sequence > wanted && it.id.map(|id| id.generation) == generation
                };
                halt.stop != Stop::Closed && self.segments.iter().any(later)
            }
        };
        made.then_some(wanted)
    }

    /// Returns whether a segment without batches has a header from an earlier use of its file.
    /// Opening the log removes all unused segments, so an unused segment must belong to the newest
    /// generation. Logs without a `tail-N-G` file do not have this guarantee.
    fn has_old_header(&self, segment: &Segment) -> bool {
        let unused = segment.id.filter(|_| segment.first.is_none());
        unused.zip(self.survey.tail).is_some_and(|(id, tail)| {
            id.sequence <= tail.sequence && id.generation < tail.generation
        })
    }

    /// Returns whether any batch survives recovery. A batch that is not known to be durable is
    /// dropped if its predecessors are missing.
    fn has_begun(&self, next: Option<Place>, later: Later) -> bool {
        self.last.is_some() || (next.is_some() && later == Later::Durable)
    }

    /// Returns the sequence of the segment before the first existing one, if no batch survives.
    /// That segment must be missing, because prepared segments always follow one with batches.
    fn missing_beginning(&self, next: Option<Place>, later: Later) -> Option<u64> {
        let begun = self.has_begun(next, later);
        self.segments[0].sequence.checked_sub(1).filter(|before| !begun && *before > 0)
    }

    /// Returns the extent that is lost with the missing segment `sequence` and all later ones.
    fn missing(&self, sequence: u64) -> Extent {
        let segment = format!("{} (missing)", FileName::Segment(sequence).text());
        Extent { segment, offset: 0, from: self.chain().end, to: self.survey.end() }
    }

    /// Returns the first segment without a valid header between the point where the scan stopped
    /// and the next valid batch.
    fn unreadable(&self, halt: &Halt, next: Option<Place>) -> Option<&'s Segment> {
        let to = next.map_or(self.segments.len() - 1, |next| next.0);
        let between = &self.segments[halt.place.0..=to];
        between.iter().find(|segment| segment.id.is_none())
    }

    /// Returns whether the batches of segment `index` can end at `end`.
    fn holds(&self, index: usize, end: Lsn) -> bool {
        self.segments[index].id.is_some_and(|id| id.base < end && end <= id.end())
    }

    /// Returns the offset at which the records of segment `index` end, if the next segment's first
    /// batch determines it.
    fn limit(&self, index: usize) -> Option<u64> {
        let end = self.segments.get(index + 1)?.first.as_ref()?.prev.end;
        self.holds(index, end).then(|| end.0 - self.segments[index].id.map_or(0, |id| id.base.0))
    }

    /// Returns whether a restart truncated segment `index`, that is, whether the log continues in
    /// another generation.
    fn is_cut_short(&self, index: usize) -> bool {
        let generation = |at: usize| self.segments.get(at)?.id.map(|id| id.generation);
        generation(index) != generation(index + 1)
    }

    fn ranges(&self, (index, offset): Place) -> Vec<Range> {
        let behind = index + 1..self.segments.len();
        let from_start = behind.map(|index| (index, FIRST_BATCH_OFFSET));
        std::iter::once((index, offset))
            .chain(from_start)
            .map(|(index, offset)| self.segments[index].range(index, offset, self.limit(index)))
            .collect()
    }

    /// Converts a place to a log position. An unreadable segment maps to the end of the last valid
    /// batch.
    fn lsn(&self, (index, offset): Place) -> Lsn {
        match &self.segments[index].id {
            Some(id) => id.lsn(offset),
            None => self.chain().end,
        }
    }

    fn extent(&self, from: Place, to: Option<Place>) -> Extent {
        let segment = &self.segments[from.0];
        let start = self.lsn(from);
        let to = match to {
            Some(to) => self.lsn(to),
            None => segment.id.map_or(start, |id| id.end()),
        };
        Extent { segment: segment.name.clone(), offset: from.1, from: start, to }
    }

    /// Returns the last damaged segment, if it is not the one in which the damage appears to start.
    /// Only the next segment records where a segment's records end, so the apparent start may just
    /// be the unused tail of an intact segment.
    fn last_damaged(&self, halt: &Halt, next: Option<Place>) -> Option<&'s Segment> {
        let (index, offset) = next?;
        let last = if offset == FIRST_BATCH_OFFSET { index.checked_sub(1)? } else { index };
        (last > halt.place.0).then(|| &self.segments[last])
    }

    /// Reports the first segments as missing if their records had not been trimmed.
    fn check_head(&mut self) {
        let Some(first) = &self.segments[0].first else { return };
        let missing = first.prev.end;
        if missing != Lsn(0) && missing >= self.trimmed() {
            let segment = format!("a missing segment before {}", self.segments[0].name);
            let to = first.position;
            self.damage.insert(0, Extent { segment, offset: 0, from: self.trimmed(), to });
        }
    }

    /// Keeps segments whose records are lost, because they may still be useful for a repair.
    fn keep_lost(&mut self) {
        let last = self.live.last().map_or(0, |live| live.sequence);
        for segment in self.segments {
            let at = self.live.partition_point(|live| live.sequence < segment.sequence);
            let known = self.live.get(at).is_some_and(|live| live.sequence == segment.sequence);
            if known || (segment.id.is_some() && segment.sequence > last) {
                continue;
            }
            let end = at.checked_sub(1).map_or(Lsn(0), |before| self.live[before].end);
            let (sequence, id, bytes) = (segment.sequence, segment.id, segment.size);
            let start = id.map_or(end, |id| id.base);
            let live = Live { sequence, id, start, end: end.max(start), bytes, lost: true };
            self.live.insert(at, live);
        }
    }
}
