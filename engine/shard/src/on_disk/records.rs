//! [`Records`]: the engine's part of a durable machine's files, which is stored with each batch.
//!
//! Storing all sessions and timers with each batch would cost too much. The records therefore hold
//! a *base*, which is a snapshot of the sessions, and a *journal* of what the sessions have seen since:
//! each entry without the machine's payload, and the machine's reply if a session keeps it. A
//! journal that outgrows its base is replaced by a new base. `docs/snapshot-format.md` specifies
//! the encoding.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use coracle_base::{LogIndex, Term};
use coracle_raft::membership::Configuration;

use crate::limits::{JOURNAL_COST_MIN, JOURNAL_TAIL_BYTES_MAX, SNAPSHOT_CHUNK_TARGET_BYTES};
use crate::machine::durable::{Commit, MachineError};
use crate::machine::layers::{fields, varint};
use crate::machine::versions::InEffect;

const VERSION: u8 = 1;
/// The version of a head that starts with an [`InEffect`].
const VERSION_MARKED: u8 = 2;
/// The number of the record that names all others.
const HEAD: u64 = 0;
/// Room for that record without its part of the journal, unless the shard has many members.
const USUAL_HEAD_BYTES: usize = 128;
/// The cost of replaying one entry of the journal, expressed in bytes.
const ENTRY_COST: usize = 4;

/// The last entry that a machine has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The index of the entry.
    pub index: LogIndex,
    /// The term of the entry.
    pub term: Term,
    /// The shard's membership at `index`. Empty on a joining replica that does not know it yet.
    pub configuration: Configuration,
    /// The id of the log that the entry came from.
    pub log_id: [u8; 16],
    /// The version and the rules after the entry.
    pub in_effect: InEffect,
}

/// Consecutive entries that look the same to the sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Item {
    /// The indexes of the entries.
    pub indexes: Range<u64>,
    pub(crate) header: Vec<u8>,
    pub(crate) reply: Vec<u8>,
}

/// The state of the sessions, as read from the records.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The chunks of the base. Without any, the sessions start empty.
    pub base: Vec<Vec<u8>>,
    /// The entries that follow the base, in order.
    pub journal: Vec<Item>,
}

/// Tracks which records exist, and encodes the changes to them.
#[derive(Debug)]
pub struct Records {
    /// The last entry that the machine has applied.
    pub progress: Progress,
    /// The numbers of the base's records. The journal's records follow, up to `next`.
    base: Range<u64>,
    next: u64,
    base_bytes: usize,
    journal_cost: usize,
    /// The end of the journal, which is kept in the head until it is worth a record of its own.
    tail: Vec<u8>,
    /// The item after `tail`, which later entries may extend.
    last: Item,
}

impl Default for Records {
    fn default() -> Self {
        Self {
            progress: Progress::default(),
            base: 1..1,
            next: 1,
            base_bytes: 0,
            journal_cost: 0,
            tail: Vec::new(),
            last: Item::default(),
        }
    }
}

impl Records {
    /// Decodes the records of a machine.
    pub fn decode(records: Vec<(u64, Vec<u8>)>) -> Result<(Self, Stored), MachineError> {
        if records.is_empty() {
            return Ok(Default::default());
        }
        let damaged = || MachineError::damaged("its record of the applied index is damaged");
        let mut records: BTreeMap<_, _> = records.into_iter().collect();
        let head = take_record(&mut records, HEAD).ok_or_else(damaged)?;
        let newer = || MachineError::failed("its files were written by a newer version of Coracle");
        let (in_effect, head) = split_head(&head).ok_or_else(newer)?;
        Self::decode_parts(in_effect, head, &mut records).ok_or_else(damaged)
    }

    fn decode_parts(
        in_effect: InEffect,
        head: &[u8],
        all: &mut BTreeMap<u64, Vec<u8>>,
    ) -> Option<(Self, Stored)> {
        let (log_id, mut rest) = head.split_first_chunk()?;
        let rest = &mut rest;
        let (index, term) = (LogIndex(take_number(rest)?), Term(take_number(rest)?));
        let (base, next) = (take_number(rest)?..take_number(rest)?, take_number(rest)?);
        let configuration = Configuration::decode(take_bytes(rest)?).unwrap_or_default();
        let mut take = |numbers: Range<u64>| -> Option<Vec<_>> {
            numbers.map(|number| take_record(all, number)).collect()
        };
        let mut stored = Stored { base: take(base.clone())?, journal: Vec::new() };
        let journal = [&take(base.end..next)?.concat(), *rest].concat();
        let (mut items, mut journal_cost) = (&journal[..], 0);
        while !items.is_empty() {
            let item = Item::decode(&mut items)?;
            journal_cost = item.cost()?.checked_add(journal_cost)?;
            stored.journal.push(item);
        }
        let records = Self {
            progress: Progress { index, term, configuration, log_id: *log_id, in_effect },
            base,
            next,
            base_bytes: stored.base.iter().map(Vec::len).sum(),
            journal_cost,
            tail: rest.to_vec(),
            last: Item::default(),
        };
        Some((records, stored))
    }

    /// Adds entries to the journal.
    pub fn note(&mut self, indexes: Range<u64>, header: &[u8], reply: &[u8]) {
        self.journal_cost += (indexes.end - indexes.start) as usize * ENTRY_COST;
        let last = &mut self.last;
        if last.indexes.end != indexes.start || last.header != header || last.reply != reply {
            last.encode(&mut self.tail);
            last.indexes.start = indexes.start;
            header.clone_into(&mut last.header);
            reply.clone_into(&mut last.reply);
            self.journal_cost += header.len() + reply.len();
        }
        last.indexes.end = indexes.end;
    }

    /// Returns about how much the journal has grown since the last commit.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.tail.len()
    }

    /// Returns true if the next commit should replace the journal with a new base.
    pub(crate) fn wants_base(&self) -> bool {
        self.journal_cost >= self.base_bytes.max(JOURNAL_COST_MIN)
    }

    /// Returns the changes since the last commit. `base` replaces the old base and the journal.
    pub fn commit(&mut self, base: Option<Vec<Vec<u8>>>) -> Commit {
        let mut records = Vec::new();
        if let Some(chunks) = base {
            records.extend((self.base.start..self.next).map(|number| (number, None)));
            self.base = self.next..self.next + chunks.len() as u64;
            self.base_bytes = chunks.iter().map(Vec::len).sum();
            records.extend(self.base.clone().zip(chunks.into_iter().map(seal)));
            (self.next, self.journal_cost) = (self.base.end, 0);
            (self.tail, self.last) = Default::default();
        }
        let Item { header, reply, .. } = &self.last;
        if self.tail.len() + header.len() + reply.len() > JOURNAL_TAIL_BYTES_MAX {
            std::mem::take(&mut self.last).encode(&mut self.tail);
            for part in self.tail.chunks(SNAPSHOT_CHUNK_TARGET_BYTES) {
                records.push((self.next, seal(part.to_vec())));
                self.next += 1;
            }
            self.tail.clear();
            self.tail.shrink_to(2 * JOURNAL_TAIL_BYTES_MAX);
        }
        let Progress { index, term, configuration, log_id, in_effect } = &self.progress;
        let mut head = Vec::with_capacity(USUAL_HEAD_BYTES + JOURNAL_TAIL_BYTES_MAX);
        match in_effect.encode() {
            None => head.push(VERSION),
            Some(in_effect) => {
                head.push(VERSION_MARKED);
                head.extend_from_slice(&in_effect);
            }
        }
        head.extend_from_slice(log_id);
        varint::put_all(&mut head, [index.0, term.0, self.base.start, self.base.end, self.next]);
        put_bytes(&mut head, &configuration.encode());
        head.extend_from_slice(&self.tail);
        self.last.encode(&mut head);
        records.push((HEAD, seal(head)));
        Commit::new(*index, records)
    }
}

impl Item {
    /// Returns the entry that has the same effect on the sessions as each of the original ones.
    pub fn payload(&self) -> Bytes {
        Bytes::copy_from_slice(&self.header)
    }

    fn cost(&self) -> Option<usize> {
        let count = (self.indexes.end - self.indexes.start) as usize;
        count.checked_mul(ENTRY_COST)?.checked_add(self.header.len() + self.reply.len())
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let Range { start, end } = self.indexes;
        if start < end {
            varint::put_all(out, [start, end - start]);
            put_bytes(out, &self.header);
            put_bytes(out, &self.reply);
        }
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let start = take_number(rest)?;
        let indexes = start..start.checked_add(take_number(rest)?)?;
        Some(Self { indexes, header: take_bytes(rest)?.into(), reply: take_bytes(rest)?.into() })
    }
}

fn split_head(head: &[u8]) -> Option<(InEffect, &[u8])> {
    match head.split_first()? {
        (&VERSION, rest) => Some((InEffect::INITIAL, rest)),
        (&VERSION_MARKED, rest) => InEffect::decode(rest),
        _ => None,
    }
}

/// The last entry in a machine's files, for tools that cannot open the machine.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Applied {
    /// The entry's index, or 0 if a node would start the machine empty.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// The shard's membership at that entry.
    pub configuration: Configuration,
    log_id: [u8; 16],
}

impl Applied {
    /// Decodes the `records` of a machine.
    ///
    /// # Errors
    /// They are damaged, or from a newer version.
    pub fn decode(records: Vec<(u64, Vec<u8>)>) -> Result<Self, MachineError> {
        let Progress { index, term, configuration, log_id, .. } =
            Records::decode(records)?.0.progress;
        let is_empty = configuration.incoming().is_empty();
        Ok(if is_empty { Self::default() } else { Self { index, term, configuration, log_id } })
    }

    /// Returns true if the entry came from the data directory that has the log `log_id`.
    #[must_use]
    pub fn is_from(&self, log_id: [u8; 16]) -> bool {
        is_same_node(self.log_id, log_id)
    }
}

/// Returns true for two logs of one data directory. Their ids differ only in the last two bytes,
/// and a shard moves between them when the number of cores changes.
pub fn is_same_node(one: [u8; 16], other: [u8; 16]) -> bool {
    one[..14] == other[..14]
}

/// Returns the machine version that is in effect according to a machine's `records`.
#[must_use]
pub fn version_in(records: &BTreeMap<u64, Vec<u8>>) -> u32 {
    records.get(&HEAD).and_then(|head| split_head(head)).map_or(1, |(found, _)| found.version)
}

/// Returns the applied index according to a machine's `records`, or 0 if they have none.
#[must_use]
pub fn applied_in(records: &BTreeMap<u64, Vec<u8>>) -> LogIndex {
    let after_log_id = records.get(&HEAD).and_then(|head| split_head(head)?.1.get(16..));
    LogIndex(after_log_id.and_then(|mut rest| take_number(&mut rest)).unwrap_or(0))
}

/// Appends the checksum that ends every record.
pub(crate) fn seal(mut record: Vec<u8>) -> Option<Vec<u8>> {
    record.extend_from_slice(&crc32fast::hash(&record).to_le_bytes());
    Some(record)
}

/// Removes a record and returns its content, if its checksum is right.
fn take_record(records: &mut BTreeMap<u64, Vec<u8>>, number: u64) -> Option<Vec<u8>> {
    unseal(records.remove(&number)?)
}

/// Returns the content of a record, if its checksum is right.
pub(crate) fn unseal(mut record: Vec<u8>) -> Option<Vec<u8>> {
    let checksum = record.split_off(record.len().checked_sub(size_of::<u32>())?);
    (checksum == crc32fast::hash(&record).to_le_bytes()).then_some(record)
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    varint::put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_number(rest: &mut &[u8]) -> Option<u64> {
    fields::number(rest).ok()
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_number(rest)?).ok()?;
    rest.split_off(..len)
}
