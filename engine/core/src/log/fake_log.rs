//! A fake log for tests. It stores records in batches and segments, at positions similar to those
//! of the real log.

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::{Base, Entry, EntryKind, HardState};
use coracle_wal::limits::{BLOCK_BYTES, RECORD_HEADER_BYTES};
use coracle_wal::{Lsn, Record, RecordView};

use crate::log::place::Place;
use crate::log::records::{
    base_head, base_record, hard_state_head, hard_state_record, run_head, run_record,
};
use crate::log::{Appended, Recovery};

const BLOCK: u64 = BLOCK_BYTES as u64;
const BATCH_HEADER_BYTES: u64 = 72;

/// A record to append.
#[derive(Clone, Debug)]
pub(crate) enum Given {
    Entry(Entry),
    Kept(Entry),
    HardState(HardState),
    Base(Base),
}

/// A record in the log.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) shard: ShardId,
    pub(crate) kind: u8,
    pub(crate) payload: Vec<u8>,
    pub(crate) place: Place,
}

/// A segment with records from `start` to `end`.
#[derive(Clone, Debug)]
pub(crate) struct FakeSegment {
    pub(crate) start: Lsn,
    pub(crate) end: Lsn,
    pub(crate) records: Vec<Stored>,
    pub(crate) summary: Option<Vec<u8>>,
}

/// An in-memory stand-in for a core's write-ahead log.
#[derive(Clone, Debug)]
pub(crate) struct FakeLog {
    /// Oldest first; the last one is the current one.
    pub(crate) segments: Vec<FakeSegment>,
    batch: u64,
    end: u64,
}

impl FakeLog {
    pub(crate) fn new() -> Self {
        let mut log = Self { segments: Vec::new(), batch: 0, end: 0 };
        log.enter(BLOCK);
        log
    }

    fn enter(&mut self, at: u64) {
        (self.batch, self.end) = (at, at + BATCH_HEADER_BYTES);
        let (start, records) = (Lsn(at), Vec::new());
        self.segments.push(FakeSegment { start, end: start, records, summary: None });
    }

    /// Returns the bytes used in the current segment.
    pub(crate) fn current_bytes(&self) -> u64 {
        self.segments.last().map_or(0, |segment| self.end - segment.start.0)
    }

    /// Ends the current batch, so that the next append begins a new one.
    pub(crate) fn end_batch(&mut self) {
        if self.end > self.batch + BATCH_HEADER_BYTES {
            self.batch = self.end.next_multiple_of(BLOCK);
            self.end = self.batch + BATCH_HEADER_BYTES;
        }
    }

    /// Seals the current segment if it has records. As in the real log, positions then skip one
    /// reserved block and the next segment's header.
    pub(crate) fn seal(&mut self) -> bool {
        self.end_batch();
        let has_records = self.segments.last().is_some_and(|segment| !segment.records.is_empty());
        if has_records {
            self.enter(self.batch + 2 * BLOCK);
        }
        has_records
    }

    /// Appends a group of records. Returns their metadata for the index, and the group's position.
    pub(crate) fn append(&mut self, shard: ShardId, group: &[Given]) -> (Vec<Appended>, Place) {
        let mut appended = Vec::new();
        for given in group {
            let entry_of = |entry: &Entry, kept| Appended::Entry {
                index: entry.index,
                term: entry.term,
                payload_bytes: entry.payload.len(),
                kept,
                reconfigures: entry.kind == EntryKind::Reconfiguration,
            };
            match given {
                Given::Entry(entry) => {
                    appended.push(entry_of(entry, false));
                    let run = entry.clone().into();
                    self.push(&run_record(shard, &run_head(&run), &run, false));
                }
                Given::Kept(entry) => {
                    appended.push(entry_of(entry, true));
                    let run = entry.clone().into();
                    self.push(&run_record(shard, &run_head(&run), &run, true));
                }
                Given::HardState(state) => {
                    appended.push(Appended::HardState(*state));
                    self.push(&hard_state_record(shard, &hard_state_head(state)));
                }
                Given::Base(base) => {
                    appended.push(Appended::Base(*base));
                    self.push(&base_record(shard, &base_head(base)));
                }
            }
        }
        (appended, Place { batch: Lsn(self.batch), end: Lsn(self.end) })
    }

    fn push(&mut self, record: &Record<'_>) {
        let payload = [record.head, record.body].concat();
        self.end += (RECORD_HEADER_BYTES + payload.len()) as u64;
        let place = Place { batch: Lsn(self.batch), end: Lsn(self.end) };
        let (shard, kind) = (ShardId(record.stream), record.kind);
        if let Some(segment) = self.segments.last_mut() {
            segment.end = place.end;
            segment.records.push(Stored { shard, kind, payload, place });
        }
    }

    /// Frees the segments whose records all lie before `before`.
    pub(crate) fn trim(&mut self, before: Lsn) {
        let current = self.segments.len() - 1;
        let dead = self.segments[..current].iter().take_while(|segment| segment.end <= before);
        let count = dead.count();
        self.segments.drain(..count);
    }

    /// Replays the log as a restart would, using summaries for the segments that `by_summary`
    /// selects.
    pub(crate) fn recover(
        &self,
        memory_budget: u64,
        by_summary: impl Fn(&FakeSegment) -> bool,
    ) -> Recovery {
        let mut recovery = Recovery::new(memory_budget);
        for segment in &self.segments {
            if let Some(summary) = &segment.summary
                && by_summary(segment)
            {
                assert!(
                    recovery.summary(segment.start, segment.end, summary),
                    "the record has the current format"
                );
                continue;
            }
            for stored in &segment.records {
                recovery.record(&stored.view(), stored.place.batch);
            }
        }
        recovery
    }
}

impl Stored {
    pub(crate) fn view(&self) -> RecordView<'_> {
        let Self { shard, kind, payload, place } = self;
        RecordView { stream: shard.0, kind: *kind, payload, lsn: place.end, batch: place.batch }
    }
}

/// Creates an entry whose payload identifies it.
pub(crate) fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    let name = format!("{index}/{term}");
    let mut payload = vec![b'.'; bytes.max(name.len())];
    payload[..name.len()].copy_from_slice(name.as_bytes());
    let (index, term, kind) = (LogIndex(index), Term(term), EntryKind::Normal);
    Entry { index, term, kind, payload: Bytes::from(payload) }
}

/// Creates a hard state.
pub(crate) fn hard_state(term: u64, vote: Option<u64>, commit: u64) -> HardState {
    HardState {
        term: Term(term),
        vote: vote.map(NodeId),
        commit: LogIndex(commit),
        ..HardState::default()
    }
}
