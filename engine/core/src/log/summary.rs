//! Compact descriptions of sealed segments, which let a restart skip reading them.
//!
//! A summary is a list of items in log order: runs of entries, bases, and the newest hard state of
//! each shard that has one in the segment. Replaying the items produces the same index as replaying
//! the segment's records, because both split runs by the same rule. The only difference is that no
//! payloads are loaded. See `docs/log-records.md` for the format.
//!
//! A summary is only an optimization. If it cannot be decoded, the records are read instead.

use std::collections::{BTreeMap, VecDeque};

use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::{Base, HardState};
use coracle_shard::machine::layers::varint::put;
use coracle_wal::{Lsn, sometimes};

use crate::limits::{SUMMARY_DROPPED_MAX, SUMMARY_ITEMS_MAX, TERM_MAX};
use crate::log::place::{Place, Stretch};
use crate::log::records::{decode_hard_state, hard_state_head};
use crate::log::runs::Run;

const VERSION: u8 = 1;
const TAG_ENTRIES: u8 = 0;
const TAG_KEPT: u8 = 1;
const TAG_HARD_STATE: u8 = 2;
const TAG_BASE: u8 = 3;
const TAG_BASE_RESET: u8 = 4;

/// One item of a summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// New or rewritten entries.
    Run { shard: ShardId, run: Run, kept: bool },
    /// A shard's newest hard state, and the position of its batch.
    HardState { shard: ShardId, state: HardState, at: Lsn },
    /// A new start of a shard's log, and the position of its batch.
    Base { shard: ShardId, base: Base, at: Lsn },
}

impl Item {
    pub(crate) fn shard(&self) -> ShardId {
        match self {
            Self::Run { shard, .. } | Self::HardState { shard, .. } | Self::Base { shard, .. } => {
                *shard
            }
        }
    }
}

/// The summary items of one stretch, a part of the log that lies within one segment.
#[derive(Clone, Debug)]
struct Part {
    stretch: Stretch,
    /// Runs of entries and changes to the start of a shard's log, in log order.
    items: Vec<Item>,
    hard_states: BTreeMap<ShardId, Item>,
    /// Whether this part of the log has a record that a summary cannot represent.
    spoiled: bool,
}

/// The position of a shard's newest run or base among the items of its part. In a later part, that
/// position has no item of the shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastItem(Option<u32>);

/// Collects the items of the segments that have no summary yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summaries {
    parts: VecDeque<Part>,
    count: usize,
    /// The items of parts of the log that start before this position were discarded.
    lost_before: Lsn,
    /// The number of dropped replicas that `parts` may still describe.
    dropped: usize,
}

impl Summaries {
    /// Adds the item for one record.
    #[inline]
    pub(crate) fn collect(&mut self, stretch: Stretch, item: Item, last: &mut LastItem) {
        if stretch.0 < self.lost_before {
            return;
        }
        if self.count >= SUMMARY_ITEMS_MAX {
            self.give_up_oldest();
            if stretch.0 < self.lost_before {
                return;
            }
        }
        if self.parts.back().is_none_or(|part| part.stretch != stretch) {
            let (items, hard_states, spoiled) = Default::default();
            self.parts.push_back(Part { stretch, items, hard_states, spoiled });
        }
        if let Some(part) = self.parts.back_mut() {
            self.count += usize::from(part.collect(item, last));
        }
    }

    /// Marks `stretch`, the part of the log with the last collected item, as holding a record whose
    /// payload recovery needs. Its segment then gets no summary.
    pub(crate) fn spoil(&mut self, stretch: Stretch) {
        if let Some(part) = self.parts.back_mut().filter(|part| part.stretch == stretch) {
            part.spoiled = true;
        }
    }

    /// Records that a replica was dropped. Its items cannot be left out of a summary, so after many
    /// such calls, all items are discarded to free their memory.
    pub(crate) fn note_dropped(&mut self) {
        self.dropped += 1;
        if self.dropped >= SUMMARY_DROPPED_MAX {
            self.dropped = 0;
            (0..self.parts.len()).for_each(|_| self.give_up_oldest());
        }
    }

    fn give_up_oldest(&mut self) {
        if let Some(part) = self.parts.pop_front() {
            self.count -= part.count();
            self.lost_before = Lsn(part.stretch.0.0 + 1);
        }
    }

    /// Returns the summary of the segment whose records lie between `start` and `end`; see
    /// [`Index::take_summary`](super::Index::take_summary).
    pub(crate) fn take(&mut self, start: Lsn, end: Lsn, bytes_max: usize) -> Option<Vec<u8>> {
        self.dropped = 0;
        let (mut items, mut spoiled) = (Vec::new(), false);
        while self.parts.front().is_some_and(|part| part.stretch.0 < end) {
            let Some(part) = self.parts.pop_front() else { break };
            self.count -= part.count();
            if part.stretch.0 >= start {
                spoiled |= part.spoiled;
                items.extend(part.items);
                items.extend(part.hard_states.into_values());
            }
        }
        sometimes!(summary_spoiled, spoiled);
        if items.is_empty() || spoiled {
            return None; // an unseen segment is not an empty one
        }
        let bytes = (start >= self.lost_before).then(|| encode(start, &items));
        let bytes = bytes.filter(|bytes| bytes.len() <= bytes_max);
        sometimes!(summary_too_large, bytes.is_none());
        bytes
    }
}

impl Part {
    fn count(&self) -> usize {
        self.items.len() + self.hard_states.len()
    }

    /// Adds an item. Returns `false` if it was merged into an existing item or replaced one.
    #[inline]
    fn collect(&mut self, item: Item, last: &mut LastItem) -> bool {
        let shard = item.shard();
        match &item {
            Item::HardState { .. } => return self.hard_states.insert(shard, item).is_none(),
            Item::Base { .. } => {}
            Item::Run { run, kept, .. } => {
                if let Some(at) = last.0
                    && let Some(Item::Run { shard: of, run: open, kept: open_kept }) =
                        self.items.get_mut(at as usize)
                    && (*of, *open_kept) == (shard, *kept)
                    && open.takes(run)
                {
                    open.extend(run);
                    return false;
                }
            }
        }
        last.0 = Some(self.items.len() as u32);
        self.items.push(item);
        true
    }
}

fn encode(start: Lsn, items: &[Item]) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    bytes.extend_from_slice(&start.0.to_le_bytes());
    for item in items {
        let (tag, at) = match item {
            Item::Run { run, kept, .. } => (if *kept { TAG_KEPT } else { TAG_ENTRIES }, run.batch),
            Item::HardState { at, .. } => (TAG_HARD_STATE, *at),
            Item::Base { base, at, .. } => {
                (if base.reset { TAG_BASE_RESET } else { TAG_BASE }, *at)
            }
        };
        bytes.push(tag);
        put(&mut bytes, u64::from(item.shard().0));
        put(&mut bytes, at.0 - start.0);
        match item {
            Item::Run { run, .. } => {
                put(&mut bytes, run.first.0);
                put(&mut bytes, run.last.0 - run.first.0);
                put(&mut bytes, run.term.0);
                put(&mut bytes, run.end.0 - run.batch.0);
                put(&mut bytes, run.bytes);
            }
            Item::HardState { state, .. } => {
                let head = hard_state_head(state);
                put(&mut bytes, head.len() as u64);
                bytes.extend_from_slice(&head);
            }
            Item::Base { base, .. } => {
                put(&mut bytes, base.index.0);
                put(&mut bytes, base.term.0);
            }
        }
    }
    bytes
}

/// Decodes the summary of the segment whose records lie between `start` and `end`. Returns `None`
/// if this version did not write it for this segment.
pub(crate) fn decode(bytes: &[u8], start: Lsn, end: Lsn) -> Option<Vec<Item>> {
    let (&version, rest) = bytes.split_first()?;
    let (origin, rest) = rest.split_first_chunk::<8>()?;
    if version != VERSION || u64::from_le_bytes(*origin) != start.0 {
        return None;
    }
    let mut reader = Reader { rest, start, end };
    let mut items = Vec::new();
    while !reader.rest.is_empty() {
        items.push(reader.item()?);
    }
    Some(items)
}

struct Reader<'a> {
    rest: &'a [u8],
    start: Lsn,
    end: Lsn,
}

impl Reader<'_> {
    fn number(&mut self) -> Option<u64> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let (&byte, rest) = self.rest.split_first()?;
            self.rest = rest;
            let part = u64::from(byte & 0x7f);
            if part << shift >> shift != part {
                return None;
            }
            number |= part << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    fn position(&mut self, from: Lsn) -> Option<Lsn> {
        from.0.checked_add(self.number()?).map(Lsn).filter(|lsn| *lsn <= self.end)
    }

    fn index(&mut self) -> Option<LogIndex> {
        self.number().filter(|index| (1..u64::MAX).contains(index)).map(LogIndex)
    }

    fn term(&mut self) -> Option<Term> {
        self.number().filter(|term| *term <= TERM_MAX).map(Term)
    }

    fn item(&mut self) -> Option<Item> {
        let (&tag, rest) = self.rest.split_first()?;
        self.rest = rest;
        let shard = ShardId(u32::try_from(self.number()?).ok()?);
        let at = self.position(self.start)?;
        Some(match tag {
            TAG_ENTRIES | TAG_KEPT => {
                let first = self.index()?;
                let more = self.number()?;
                let last = first.0.checked_add(more).filter(|last| *last < u64::MAX)?;
                let term = self.term()?;
                let place = Place { batch: at, end: self.position(at)? };
                let bytes = self.number()?;
                // The records must fit between the run's start and end positions, and each entry
                // takes at least one byte.
                if bytes > place.end.0 - at.0 || more >= bytes {
                    return None;
                }
                let run = Run::new(first, LogIndex(last), term, place, bytes);
                Item::Run { shard, run, kept: tag == TAG_KEPT }
            }
            TAG_HARD_STATE => {
                let length = usize::try_from(self.number()?).ok()?;
                let (head, rest) = self.rest.split_at_checked(length)?;
                self.rest = rest;
                Item::HardState { shard, state: decode_hard_state(head)?, at }
            }
            TAG_BASE | TAG_BASE_RESET => {
                let index = LogIndex(self.number().filter(|index| *index < u64::MAX)?);
                let term = self.term()?;
                if index == LogIndex(0) && term > Term(0) {
                    return None;
                }
                let base = Base { index, term, reset: tag == TAG_BASE_RESET };
                Item::Base { shard, base, at }
            }
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests;
