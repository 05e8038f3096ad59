//! Encoding and decoding of a shard's entries and hard state as records of the core's log.
//!
//! A record's stream is its shard. See `docs/log-records.md` for the record kinds and their layout.
//!
//! The log is append-only, so truncation is implicit: an [entry](LogRecord::Entry) at an index that
//! was seen before replaces that entry and all later ones. The newest hard state wins. A hard state
//! and the entries that depend on it are written in one group, hard state first, so that a crash
//! cannot preserve only the entries.
//!
//! Several entries of one term are stored as one *run* record, which is equivalent to one record
//! per entry.
//!
//! Trimming removes the oldest records, so the live ones among them are rewritten first. Entries
//! are rewritten as [kept](LogRecord::Kept) entries, which fill their index and truncate nothing.
//! Hard state and base are rewritten unchanged, except that `reset` is cleared: a rewritten base
//! does not affect the entries above it.

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::limits::RUN_COST_BYTES_MAX;
use coracle_raft::membership::Configuration;
use coracle_raft::{Base, Entry, EntryKind, EntryRun, HardState, VotingStatus};
use coracle_wal::{DurableRecord, Record, RecordView};
use thiserror::Error;

use crate::limits::TERM_MAX;

const KIND_ENTRY: u8 = 1;
const KIND_HARD_STATE: u8 = 2;
const KIND_KEPT: u8 = 3;
const KIND_BASE: u8 = 4;
const KIND_RUN: u8 = 5;
const KIND_KEPT_RUN: u8 = 6;
const ENTRY_NORMAL: u8 = 0;
const ENTRY_NOOP: u8 = 1;
const ENTRY_READMISSION: u8 = 2;
const ENTRY_RECONFIGURATION: u8 = 3;
const STATUS_MEMBER: u8 = 0;
const STATUS_RECOVERING: u8 = 1;
pub(crate) const ENTRY_HEAD_BYTES: usize = 17;
const RUN_HEAD_BYTES: usize = 20;
pub(crate) const HARD_STATE_BYTES: usize = 33;
/// Size of a hard state without the voting status, as written by earlier versions.
const HARD_STATE_BYTES_OLD: usize = 24;
const BASE_BYTES: usize = 17;

/// The fixed-size header of a record that holds one entry or a run of entries.
pub(crate) struct RunHead {
    bytes: [u8; RUN_HEAD_BYTES],
    length: u8,
}

impl std::ops::Deref for RunHead {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }
}

/// Returns the fixed-size header of the record for `run`. A run of one entry is stored as a plain
/// entry record.
#[inline]
pub(crate) fn run_head(run: &EntryRun) -> RunHead {
    let mut head = head_of(run.term(), run.first(), run.kind());
    if run.len() > 1 {
        head.bytes[16..].copy_from_slice(&run.len().to_le_bytes());
        head.length = RUN_HEAD_BYTES as u8;
    }
    head
}

#[inline]
fn head_of(term: Term, index: LogIndex, kind: EntryKind) -> RunHead {
    let mut bytes = [0; RUN_HEAD_BYTES];
    bytes[..8].copy_from_slice(&term.0.to_le_bytes());
    bytes[8..16].copy_from_slice(&index.0.to_le_bytes());
    bytes[16] = match kind {
        EntryKind::Normal => ENTRY_NORMAL,
        EntryKind::Noop => ENTRY_NOOP,
        EntryKind::Readmission => ENTRY_READMISSION,
        EntryKind::Reconfiguration => ENTRY_RECONFIGURATION,
    };
    RunHead { bytes, length: ENTRY_HEAD_BYTES as u8 }
}

/// Returns the kind and payload of a record that holds just this entry or rewritten entry.
pub(crate) fn single_record(record: &LogRecord<'_>) -> Option<(u8, Vec<u8>)> {
    let (LogRecord::Entry { term, index, kind, payload }
    | LogRecord::Kept { term, index, kind, payload }) = *record
    else {
        return None;
    };
    let number = if matches!(record, LogRecord::Kept { .. }) { KIND_KEPT } else { KIND_ENTRY };
    Some((number, [&head_of(term, index, kind)[..], payload].concat()))
}

/// Encodes a hard state.
pub(crate) fn hard_state_head(state: &HardState) -> [u8; HARD_STATE_BYTES] {
    let mut head = [0; HARD_STATE_BYTES];
    head[..8].copy_from_slice(&state.term.0.to_le_bytes());
    head[8..16].copy_from_slice(&state.vote.map_or(0, |node| node.0).to_le_bytes());
    head[16..24].copy_from_slice(&state.commit.0.to_le_bytes());
    let (status, incarnation) = match state.voting_status() {
        VotingStatus::Member => (STATUS_MEMBER, 0),
        VotingStatus::Returning(incarnation) => (STATUS_RECOVERING, incarnation),
    };
    head[24] = status;
    head[25..].copy_from_slice(&incarnation.to_le_bytes());
    head
}

/// Returns the record of `run`, whose head was made by [`run_head`]. `kept` marks entries that are
/// rewritten.
#[inline]
pub(crate) fn run_record<'a>(
    shard: ShardId,
    head: &'a [u8],
    run: &'a EntryRun,
    kept: bool,
) -> Record<'a> {
    let kind = match (run.len(), kept) {
        (1, false) => KIND_ENTRY,
        (1, true) => KIND_KEPT,
        (_, false) => KIND_RUN,
        (_, true) => KIND_KEPT_RUN,
    };
    Record { stream: shard.0, kind, head, body: run.buffer() }
}

/// Returns the size of the record of `run` in its batch.
#[inline]
pub(crate) fn run_record_bytes(run: &EntryRun) -> u64 {
    let head = if run.len() > 1 { RUN_HEAD_BYTES } else { ENTRY_HEAD_BYTES };
    (coracle_wal::limits::RECORD_HEADER_BYTES + head + run.buffer().len()) as u64
}

/// Returns the log record of a hard state whose head was made by [`hard_state_head`].
pub(crate) fn hard_state_record(shard: ShardId, head: &[u8]) -> Record<'_> {
    Record { stream: shard.0, kind: KIND_HARD_STATE, head, body: &[] }
}

/// Encodes a base, the point after which a shard's log starts.
pub(crate) fn base_head(base: &Base) -> [u8; BASE_BYTES] {
    let mut head = [0; BASE_BYTES];
    head[..8].copy_from_slice(&base.term.0.to_le_bytes());
    head[8..16].copy_from_slice(&base.index.0.to_le_bytes());
    head[16] = u8::from(base.reset);
    head
}

/// Returns the log record of a base whose head was made by [`base_head`].
pub(crate) fn base_record(shard: ShardId, head: &[u8]) -> Record<'_> {
    Record { stream: shard.0, kind: KIND_BASE, head, body: &[] }
}

/// A record that this version of the engine cannot have written.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplayError {
    /// The record is too short or of an unknown kind.
    #[error(
        "the log contains an unknown record (shard {shard}, kind {kind}, {bytes} bytes): was the \
         data written by a newer version?"
    )]
    Unknown {
        /// The record's shard.
        shard: ShardId,
        /// Kind byte.
        kind: u8,
        /// Length of the record's payload.
        bytes: usize,
    },
}

/// A decoded record of a core's log that borrows its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogRecord<'a> {
    /// An entry. It replaces any existing entry at its index and all later entries.
    Entry {
        /// Term of the entry.
        term: Term,
        /// Index of the entry.
        index: LogIndex,
        /// Kind of the entry.
        kind: EntryKind,
        /// The proposed data.
        payload: &'a [u8],
    },
    /// The shard's new hard state.
    HardState(HardState),
    /// A copy of an earlier entry with the same index and term, rewritten because its segment is
    /// being freed. It truncates nothing.
    Kept {
        /// Term of the entry.
        term: Term,
        /// Index of the entry.
        index: LogIndex,
        /// Kind of the entry.
        kind: EntryKind,
        /// The proposed data.
        payload: &'a [u8],
    },
    /// The new start of the shard's log.
    Base(Base),
}

/// A record with two or more normal entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunRecord<'a> {
    pub(crate) term: Term,
    pub(crate) first: LogIndex,
    count: u32,
    /// Whether the entries are rewritten copies.
    pub(crate) kept: bool,
    packed: &'a [u8],
}

impl<'a> RunRecord<'a> {
    /// Decodes a run record. Returns `None` if the record is not a valid run.
    pub(crate) fn decode(kind: u8, payload: &'a [u8]) -> Option<Self> {
        if kind != KIND_RUN && kind != KIND_KEPT_RUN {
            return None;
        }
        let (head, packed) = payload.split_first_chunk::<RUN_HEAD_BYTES>()?;
        let (term, first) = (term_at(head)?, u64_at(head, 8)?);
        let count = u32::from_le_bytes(*head.last_chunk()?);
        let is_valid = first > 0
            && count > 1
            && first.checked_add(count.into()).is_some()
            && payloads::is_packed(count, packed, PAYLOAD_BYTES_MAX)
            && payloads::cost_of_parts(count, packed) <= RUN_COST_BYTES_MAX;
        let kept = kind == KIND_KEPT_RUN;
        is_valid.then_some(Self { term, first: LogIndex(first), count, kept, packed })
    }

    pub(crate) fn last(&self) -> LogIndex {
        LogIndex(self.first.0 + u64::from(self.count - 1))
    }

    fn entries(self) -> impl Iterator<Item = LogRecord<'a>> {
        let (term, kind) = (self.term, EntryKind::Normal);
        payloads::iter_packed(self.count, self.packed).zip(0..).map(move |(payload, at)| {
            let index = LogIndex(self.first.0 + at);
            match self.kept {
                true => LogRecord::Kept { term, index, kind, payload },
                false => LogRecord::Entry { term, index, kind, payload },
            }
        })
    }
}

/// Returns the entries that a record holds, if it holds any. They share the buffer that was read.
pub(crate) fn run_of(record: &DurableRecord) -> Option<EntryRun> {
    share_run(record.kind, &record.payload)
}

fn share_run(record_kind: u8, record: &Bytes) -> Option<EntryRun> {
    let share = |part| record.slice_ref(part);
    if let Some(run) = RunRecord::decode(record_kind, record) {
        let payloads = payloads::from_valid(run.count, share(run.packed));
        return Some(EntryRun::new(run.term, run.first, payloads));
    }
    let (LogRecord::Entry { term, index, kind, payload }
    | LogRecord::Kept { term, index, kind, payload }) = decode(record_kind, record)?
    else {
        return None;
    };
    Some(Entry { term, index, kind, payload: share(payload) }.into())
}

/// Like [`run_of`], with a copy of the payload. Also returns whether the entries were rewritten.
pub(crate) fn copy_run(record: &RecordView<'_>) -> Option<(EntryRun, bool)> {
    let run = share_run(record.kind, &Bytes::copy_from_slice(record.payload))?;
    Some((run, matches!(record.kind, KIND_KEPT | KIND_KEPT_RUN)))
}

/// Decodes any record of a core's log. A run yields one item per entry, and other records yield one
/// item. The record's [`stream`](RecordView::stream) is the shard.
///
/// # Errors
/// [`ReplayError::Unknown`] if this version cannot have written the record.
pub fn decode_records<'a>(
    record: &RecordView<'a>,
) -> Result<impl Iterator<Item = LogRecord<'a>> + use<'a>, ReplayError> {
    let run = RunRecord::decode(record.kind, record.payload);
    let single = if run.is_none() { Some(decode_record(record)?) } else { None };
    Ok(single.into_iter().chain(run.into_iter().flat_map(RunRecord::entries)))
}

/// Decodes a record that is not a run of several entries. Use [`decode_records`] for logs that may
/// contain runs.
///
/// # Errors
/// [`ReplayError::Unknown`] if the record is a run or this version cannot have written it.
pub fn decode_record<'a>(record: &RecordView<'a>) -> Result<LogRecord<'a>, ReplayError> {
    let payload = record.payload;
    decode(record.kind, payload).ok_or(ReplayError::Unknown {
        shard: ShardId(record.stream),
        kind: record.kind,
        bytes: payload.len(),
    })
}

/// Decodes a record's payload. Returns `None` if this version cannot have written it.
pub(crate) fn decode(kind: u8, payload: &[u8]) -> Option<LogRecord<'_>> {
    match kind {
        KIND_ENTRY => decode_entry(payload),
        KIND_HARD_STATE => decode_hard_state(payload).map(LogRecord::HardState),
        KIND_KEPT => decode_entry(payload).map(|entry| match entry {
            LogRecord::Entry { term, index, kind, payload } => {
                LogRecord::Kept { term, index, kind, payload }
            }
            other => other,
        }),
        KIND_BASE => decode_base(payload).map(LogRecord::Base),
        _ => None,
    }
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Reads the term at the start of a payload. As on the wire, the term is capped to leave room for
/// further elections.
fn term_at(payload: &[u8]) -> Option<Term> {
    u64_at(payload, 0).filter(|term| *term <= TERM_MAX).map(Term)
}

fn decode_entry(payload: &[u8]) -> Option<LogRecord<'_>> {
    let kind = match *payload.get(16)? {
        ENTRY_NORMAL => EntryKind::Normal,
        ENTRY_NOOP => EntryKind::Noop,
        ENTRY_READMISSION => EntryKind::Readmission,
        ENTRY_RECONFIGURATION => EntryKind::Reconfiguration,
        _ => return None,
    };
    let proposed = payload.get(ENTRY_HEAD_BYTES..)?;
    if kind == EntryKind::Reconfiguration {
        Configuration::decode(proposed)?;
    }
    Some(LogRecord::Entry {
        term: term_at(payload)?,
        // Index 0 precedes the first entry, and `u64::MAX` has no successor, so neither is a valid
        // entry index.
        index: LogIndex(u64_at(payload, 8).filter(|index| (1..u64::MAX).contains(index))?),
        kind,
        payload: proposed,
    })
}

pub(crate) fn decode_hard_state(payload: &[u8]) -> Option<HardState> {
    let status = match (payload.len(), payload.get(24)) {
        (HARD_STATE_BYTES_OLD, _) => VotingStatus::Member,
        (HARD_STATE_BYTES, Some(&STATUS_MEMBER)) if u64_at(payload, 25) == Some(0) => {
            VotingStatus::Member
        }
        (HARD_STATE_BYTES, Some(&STATUS_RECOVERING)) => {
            VotingStatus::Returning(u64_at(payload, 25)?)
        }
        _ => return None,
    };
    let vote = u64_at(payload, 8)?;
    Some(HardState::new(
        term_at(payload)?,
        (vote != 0).then_some(NodeId(vote)),
        LogIndex(u64_at(payload, 16)?),
        status,
    ))
}

fn decode_base(payload: &[u8]) -> Option<Base> {
    if payload.len() != BASE_BYTES {
        return None;
    }
    Some(Base {
        term: term_at(payload)?,
        // The index must have a successor.
        index: LogIndex(u64_at(payload, 8).filter(|index| *index < u64::MAX)?),
        reset: match payload[16] {
            0 => false,
            1 => true,
            _ => return None,
        },
    })
    // A base at index 0 marks a log that was restarted from scratch, and must have term 0.
    .filter(|base| base.index > LogIndex(0) || base.term == Term(0))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::Bytes;

    use super::*;

    fn entry(term: u64, index: u64, payload: &'static [u8]) -> Entry {
        Entry {
            term: Term(term),
            index: LogIndex(index),
            kind: EntryKind::Normal,
            payload: Bytes::from_static(payload),
        }
    }

    fn entry_head(entry: &Entry) -> RunHead {
        run_head(&entry.clone().into())
    }

    fn bytes_of(record: &Record<'_>) -> Vec<u8> {
        let payload = [record.head, record.body].concat();
        [&[record.kind][..], &record.stream.to_le_bytes(), &payload].concat()
    }

    /// Checks the bytes described in `docs/log-records.md`: kind, stream, payload.
    #[test]
    fn the_format_of_records_is_that_of_version_1() {
        let shard = ShardId(7);
        let written = entry(2, 0x0102, b"ab");
        let head = entry_head(&written);
        let golden = *b"\x01\x07\0\0\0\x02\0\0\0\0\0\0\0\x02\x01\0\0\0\0\0\0\0ab";
        assert_eq!(bytes_of(&run_record(shard, &head, &written.clone().into(), false)), golden);

        let mut golden = golden;
        golden[0] = 3;
        assert_eq!(bytes_of(&run_record(shard, &head, &written.into(), true)), golden);

        let state = HardState {
            term: Term(3),
            vote: Some(NodeId(4)),
            commit: LogIndex(5),
            ..HardState::default()
        };
        let mut golden = [0; 38];
        (golden[0], golden[1], golden[5], golden[13], golden[21]) = (2, 7, 3, 4, 5);
        assert_eq!(bytes_of(&hard_state_record(shard, &hard_state_head(&state))), golden);

        let freed = hard_state_head(&state.with_voting_status(VotingStatus::FREED));
        assert_eq!(freed[24..], *b"\x01\xff\xff\xff\xff\xff\xff\xff\xff");

        let base = Base { index: LogIndex(9), term: Term(8), reset: true };
        let mut golden = [0; 22];
        (golden[0], golden[1], golden[5], golden[13], golden[21]) = (4, 7, 8, 9, 1);
        assert_eq!(bytes_of(&base_record(shard, &base_head(&base))), golden);
    }

    #[test]
    fn a_run_record_has_the_documented_bytes_and_means_its_entries() {
        let run = EntryRun::new(Term(2), LogIndex(9), ["ab", ""].into_iter().collect());
        let mut golden =
            *b"\x05\x07\0\0\0\x02\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x02\0\0\0\x02\0\0\0ab\0\0\0\0";
        assert_eq!(bytes_of(&run_record(ShardId(7), &run_head(&run), &run, false)), golden);
        golden[0] = 6;
        assert_eq!(bytes_of(&run_record(ShardId(7), &run_head(&run), &run, true)), golden);

        let (term, kind, payload) = (Term(2), EntryKind::Normal, &golden[5..]);
        let entry =
            |index, payload| LogRecord::Entry { term, index: LogIndex(index), kind, payload };
        let entries = RunRecord::decode(KIND_RUN, payload).unwrap().entries();
        assert!(entries.eq([entry(9, b"ab"), entry(10, b"")]));
        for length in 0..payload.len() {
            assert_eq!(RunRecord::decode(KIND_RUN, &payload[..length]), None);
        }
        for first in [0, u64::MAX - 1] {
            let payload = [&payload[..8], &first.to_le_bytes(), &payload[16..]].concat();
            assert_eq!(RunRecord::decode(KIND_RUN, &payload), None);
        }
    }

    #[test]
    fn what_is_written_is_read_back() {
        let written = Entry { kind: EntryKind::Noop, ..entry(3, 4, b"") };
        let (term, index, kind) = (Term(3), LogIndex(4), EntryKind::Noop);
        let head = entry_head(&written);
        let read = decode(KIND_ENTRY, &head);
        assert_eq!(read, Some(LogRecord::Entry { term, index, kind, payload: b"" }));
        let read = decode(KIND_KEPT, &head);
        assert_eq!(read, Some(LogRecord::Kept { term, index, kind, payload: b"" }));
        for reset in [false, true] {
            let base = Base { index, term, reset };
            assert_eq!(decode(KIND_BASE, &base_head(&base)), Some(LogRecord::Base(base)));
        }
        let state = HardState { term, commit: index, ..HardState::default() };
        let head = hard_state_head(&state);
        assert_eq!(decode(KIND_HARD_STATE, &head), Some(LogRecord::HardState(state)));
    }

    /// Index 0 would precede entry 1, and the maximum term would overflow at the next election.
    #[test]
    fn numbers_that_no_log_has_are_refused() {
        let refused = |kind, payload: &[u8]| assert_eq!(decode(kind, payload), None, "{payload:?}");
        for kind in [KIND_ENTRY, KIND_KEPT] {
            refused(kind, b"short");
            refused(kind, &entry_head(&entry(1, 0, b"")));
            refused(kind, &entry_head(&entry(1, u64::MAX, b"")));
            refused(kind, &entry_head(&entry(TERM_MAX + 1, 1, b"")));
        }
        let term = Term(u64::MAX);
        refused(KIND_HARD_STATE, &hard_state_head(&HardState { term, ..HardState::default() }));
        let base = Base { index: LogIndex(1), term: Term(1), reset: false };
        refused(KIND_BASE, &base_head(&Base { term, ..base }));
        refused(KIND_BASE, &base_head(&Base { index: LogIndex(0), ..base }));
        let anew = Base { index: LogIndex(0), term: Term(0), reset: true };
        assert_eq!(decode(KIND_BASE, &base_head(&anew)), Some(LogRecord::Base(anew)));
        refused(KIND_BASE, &base_head(&Base { index: LogIndex(u64::MAX), ..base }));
        refused(KIND_BASE, &[2; BASE_BYTES]);
        refused(KIND_BASE, b"");
        refused(9, b"?");
    }
}
