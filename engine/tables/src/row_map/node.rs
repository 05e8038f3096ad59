//! [`TreeNode`]: up to 64 sorted records in one buffer.
//!
//! ```text
//! record = length of the key u16 | tag u16 | key | body
//! ```
//!
//! A search compares *heads*: the four bytes of each key that follow the prefix of all keys in the
//! node. It reads a record only if that has the same head as the wanted key.

use std::cmp::Ordering;
use std::ops::Range;

use coracle_wal::prefetch;

/// Maximum number of records. Their heads take four lines of the processor's cache.
pub(super) const SLOTS: usize = 64;

/// Stands for a missing neighbour.
pub(super) const NO_NODE: u32 = u32::MAX;

const HEADER_BYTES: usize = 4;

/// The size of a line of the processor's cache.
const LINE_BYTES: usize = 64;

/// The smallest buffer, which has room for a few short rows.
const BUFFER_BYTES_MIN: usize = 256;

/// Most records that a search loads at once, instead of one after another.
const LOADED_RECORDS_MAX: usize = 16;

/// Longest key for which a loop over words is faster than the C library.
const INLINE_COMPARISON_BYTES_MAX: usize = 32;

// Any other tag is the length of the body.
const DELETED: u16 = u16::MAX;
const LARGE: u16 = u16::MAX - 1;

/// The part of a record after its key.
#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    Value(&'a [u8]),
    Deleted,
    /// The number of a large value.
    Large([u8; 4]),
    /// The number of a child, which is kept beside the records.
    Child(u32),
}

impl Body<'_> {
    #[inline]
    fn parts(&self) -> (u16, &[u8]) {
        match self {
            Self::Value(value) => (value.len() as u16, value),
            Self::Deleted => (DELETED, &[]),
            Self::Large(number) => (LARGE, number),
            Self::Child(_) => (0, &[]),
        }
    }
}

#[derive(Clone)]
#[repr(C)]
pub(super) struct TreeNode {
    records: Vec<u8>,
    /// The size of the records that have not been replaced or removed.
    live_bytes: u32,
    /// The leaves before and after this one.
    pub previous: u32,
    pub next: u32,
    /// The length of a prefix that all keys have.
    prefix_bytes: u16,
    len: u8,
    /// The slot after the latest insertion, or 0.
    next_insertion: u8,
    pub is_leaf: bool,
    /// The start of the prefix, which spares most searches a visit to the buffer.
    short_prefix: [u8; 39],
    /// The child of each record. A leaf has none.
    children: Vec<u32>,
    heads: [u32; SLOTS],
    offsets: [[u8; 4]; SLOTS],
}

impl TreeNode {
    pub fn new(is_leaf: bool) -> Self {
        Self {
            records: Vec::new(),
            live_bytes: 0,
            previous: NO_NODE,
            next: NO_NODE,
            prefix_bytes: 0,
            len: 0,
            next_insertion: 0,
            is_leaf,
            short_prefix: [0; _],
            children: Vec::new(),
            heads: [0; SLOTS],
            offsets: [[0; 4]; SLOTS],
        }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.len.into()
    }

    #[inline]
    pub fn buffer_bytes(&self) -> usize {
        self.records.capacity() + self.children.capacity() * size_of::<u32>()
    }

    /// Starts to load all that a search needs, instead of one part after another.
    #[inline]
    pub fn prefetch(&self) {
        prefetch::all(std::slice::from_ref(self));
    }

    /// Starts to load the place of the next record.
    #[inline]
    pub fn prefetch_room(&self) {
        prefetch::after(&self.records, 2 * LINE_BYTES);
    }

    #[inline]
    fn offset(&self, slot: usize) -> usize {
        u32::from_ne_bytes(self.offsets[slot]) as usize
    }

    /// Returns the place of a record's key, its tag, and its end.
    #[inline]
    fn layout(&self, slot: usize) -> (Range<usize>, u16, usize) {
        let start = self.offset(slot) + HEADER_BYTES;
        let header = &self.records[start - HEADER_BYTES..start];
        let key_end = start + usize::from(u16::from_le_bytes([header[0], header[1]]));
        let tag = u16::from_le_bytes([header[2], header[3]]);
        let body_bytes = match tag {
            DELETED => 0,
            LARGE => size_of::<u32>(),
            length => length.into(),
        };
        (start..key_end, tag, key_end + body_bytes)
    }

    #[inline]
    fn record(&self, slot: usize) -> &[u8] {
        &self.records[self.offset(slot)..self.layout(slot).2]
    }

    #[inline]
    pub fn key(&self, slot: usize) -> &[u8] {
        &self.records[self.layout(slot).0]
    }

    /// Returns true if `slot` has `key`. Starts to load the second line of its record too.
    #[inline]
    pub fn has_at(&self, slot: usize, key: &[u8]) -> bool {
        slot < self.len() && {
            let rest = self.records.get(self.offset(slot) + LINE_BYTES..).unwrap_or_default();
            prefetch::all(&rest[..rest.len().min(1)]);
            compare(self.key(slot), key).is_eq()
        }
    }

    #[inline]
    pub fn body(&self, slot: usize) -> Body<'_> {
        let (key, tag, end) = self.layout(slot);
        match (tag, &self.records[key.end..end]) {
            (DELETED, _) => Body::Deleted,
            (LARGE, &[a, b, c, d]) => Body::Large([a, b, c, d]),
            (_, value) => Body::Value(value),
        }
    }

    #[inline]
    pub fn child(&self, slot: usize) -> u32 {
        self.children[slot]
    }

    /// Returns the slot of the child whose range has `key`. The first child has all smaller keys.
    #[inline]
    pub fn child_slot(&self, key: &[u8]) -> usize {
        prefetch::all(&self.children);
        self.search(key).unwrap_or_else(|after| after.saturating_sub(1))
    }

    #[inline]
    fn prefix(&self) -> &[u8] {
        let bytes = self.prefix_bytes.into();
        self.short_prefix.get(..bytes).unwrap_or_else(|| &self.key(0)[..bytes])
    }

    /// Returns the slots whose records a search for `key` may read. The earlier ones have smaller keys, and the later
    /// ones larger keys.
    #[inline(always)]
    fn candidates(&self, key: &[u8]) -> Range<usize> {
        let (prefix, heads) = (self.prefix(), &self.heads[..self.len()]);
        let (start, rest) = key.split_at(prefix.len().min(key.len()));
        let wanted = head(rest);
        // Unlike a binary search, this loads all heads into the cache at once.
        let low = heads.iter().map(|head| u32::from(*head < wanted)).sum::<u32>() as usize;
        match (compare(start, prefix), &heads[low..]) {
            (Ordering::Less, _) => 0..0,
            (Ordering::Greater, _) => heads.len()..heads.len(),
            (Ordering::Equal, [_, second, ..]) if *second == wanted => {
                low..heads.partition_point(|head| *head <= wanted)
            }
            (Ordering::Equal, [first, ..]) if *first == wanted => low..low + 1,
            (Ordering::Equal, _) => low..low,
        }
    }

    /// Starts to load the first record that a search for `key` reads.
    #[inline]
    pub fn prefetch_search(&self, key: &[u8]) {
        prefetch::all(&self.children);
        if let Some(last) = self.candidates(key).next_back() {
            self.prefetch_record(last);
        }
    }

    /// Starts to load the part of the node that leads to the record at `slot`, or all of it if there is no such slot.
    #[inline]
    pub fn prefetch_slot(&self, slot: usize) {
        let Some(offset) = self.offsets.get(slot) else { return self.prefetch() };
        prefetch::all(std::slice::from_ref(&self.records));
        prefetch::all(std::slice::from_ref(&self.len));
        prefetch::all(offset);
    }

    /// Starts to load the start of the record at `slot`.
    #[inline]
    pub fn prefetch_record(&self, slot: usize) {
        let record = self.records.get(self.offset(slot)..).unwrap_or_default();
        prefetch::all(&record[..record.len().min(LINE_BYTES + 1)]);
    }

    /// Returns the slot that has `key`, or the one that would.
    #[inline]
    pub fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Range { start: mut low, end } = self.candidates(key);
        // Keys with one head often end in a time or a number, so a new one is the largest.
        let Some(mut high) = (low..end).next_back() else { return Err(low) };
        match compare(self.key(high), key) {
            Ordering::Less => return Err(end),
            Ordering::Equal => return Ok(high),
            Ordering::Greater => {}
        }
        // A binary search would skip most of a longer series.
        if high - low <= LOADED_RECORDS_MAX {
            for slot in low..high {
                prefetch::all(&self.records[self.offset(slot)..][..1]);
            }
        }
        while low < high {
            let middle = (low + high) / 2;
            match compare(self.key(middle), key) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Adds a record to a node that is not full.
    pub fn insert(&mut self, slot: usize, key: &[u8], body: Body<'_>) {
        let (offset, len) = (self.append(key, body), self.len());
        let is_inside = 0 < slot && slot < len || len > 0 && key.starts_with(self.prefix());
        if let Body::Child(child) = body {
            self.children.insert(slot, child);
        }
        if slot < len {
            self.heads.copy_within(slot..len, slot + 1);
            self.offsets.copy_within(slot..len, slot + 1);
        }
        (self.offsets[slot], self.len, self.next_insertion) =
            (offset, self.len + 1, slot as u8 + 1);
        match is_inside {
            true => self.heads[slot] = head(&key[self.prefix_bytes.into()..]),
            false => self.update_heads(),
        }
    }

    /// Changes the body of the record that has `key`, in place unless it grows.
    #[inline]
    pub fn replace(&mut self, slot: usize, key: &[u8], body: Body<'_>) {
        let ((at, _, end), (tag, bytes)) = (self.layout(slot), body.parts());
        if let Some(room) = self.records[at.end..end].get_mut(..bytes.len()) {
            room.copy_from_slice(bytes);
            self.records[at.start - size_of::<u16>()..at.start].copy_from_slice(&tag.to_le_bytes());
            self.free(end - at.end - bytes.len());
        } else {
            self.offsets[slot] = self.append(key, body);
            self.free(end - at.start + HEADER_BYTES);
        }
    }

    pub fn remove(&mut self, slot: usize) {
        let (bytes, len) = (self.record(slot).len(), self.len());
        if !self.is_leaf {
            self.children.remove(slot);
        }
        self.heads.copy_within(slot + 1..len, slot);
        self.offsets.copy_within(slot + 1..len, slot);
        (self.len, self.next_insertion) = (self.len - 1, 0);
        self.free(bytes);
    }

    /// Inserts a record into a full node, and returns a new node with the larger keys.
    pub fn split(&mut self, slot: usize, key: &[u8], body: Body<'_>) -> Self {
        // Ascending keys leave full leaves behind.
        let is_ascending = self.is_leaf && slot == usize::from(self.next_insertion);
        let kept = if is_ascending { slot.max(SLOTS / 2) } else { SLOTS / 2 };
        let mut right = Self::new(self.is_leaf);
        if kept == SLOTS {
            right.records.reserve_exact((self.live_bytes + self.live_bytes / 64) as usize);
            self.next_insertion = 0;
            if self.records.capacity() > (self.live_bytes + self.live_bytes / 16) as usize {
                self.compact(self.live_bytes as usize);
            }
        } else {
            self.share(&mut right, kept);
        }
        match slot <= kept && kept < SLOTS {
            true => self.insert(slot, key, body),
            false => right.insert(slot - kept, key, body),
        }
        right
    }

    /// Moves records to or from the next node, so that this one has `kept` of them.
    pub fn share(&mut self, right: &mut Self, kept: usize) {
        let record = |at: usize| match at.checked_sub(self.len()) {
            Some(slot) => right.record(slot),
            None => self.record(at),
        };
        let refill = |&Self { previous, next, is_leaf, .. }: &Self, part: Range<usize>| {
            let bytes: usize = part.clone().map(|at| record(at).len()).sum();
            let (records, live_bytes) = (Vec::with_capacity(bytes + bytes / 2), bytes as u32);
            let len = part.len() as u8;
            let mut node = Self { records, live_bytes, previous, next, len, ..Self::new(is_leaf) };
            let children = self.children.iter().chain(&right.children);
            node.children.extend(children.skip(part.start).take(part.len()));
            for (offset, at) in node.offsets.iter_mut().zip(part) {
                *offset = (node.records.len() as u32).to_ne_bytes();
                node.records.extend_from_slice(record(at));
            }
            node.update_heads();
            node
        };
        (*self, *right) = (refill(self, 0..kept), refill(right, kept..self.len() + right.len()));
    }

    /// Writes a record that has no slot yet, and returns its offset.
    #[inline]
    fn append(&mut self, key: &[u8], body: Body<'_>) -> [u8; 4] {
        let (tag, body) = body.parts();
        let bytes = HEADER_BYTES + key.len() + body.len();
        if self.records.len() + bytes > self.records.capacity() {
            // Leaves room for the free slots, and for some records to grow. If some have, more will.
            let (live, len) = (self.live_bytes as usize + bytes, self.len() + 1);
            let has_grown = self.records.len() > self.live_bytes as usize;
            let least = if has_grown { live / 3 } else { live / 8 };
            let spare = (live / len * SLOTS.saturating_sub(len)).clamp(least, live);
            self.compact((live + spare).max(BUFFER_BYTES_MIN));
        }
        let key_bytes = u16::try_from(key.len()).expect("the caller limits the size of keys");
        let offset = (self.records.len() as u32).to_ne_bytes();
        self.records
            .extend_from_slice(&(u32::from(tag) << 16 | u32::from(key_bytes)).to_le_bytes());
        self.records.extend_from_slice(key);
        self.records.extend_from_slice(body);
        self.live_bytes += bytes as u32;
        offset
    }

    /// Counts `bytes` as dead, and shrinks a buffer that is mostly unused.
    #[inline]
    fn free(&mut self, bytes: usize) {
        self.live_bytes -= bytes as u32;
        if bytes > 0 && self.records.capacity() > 2 * self.live_bytes as usize + BUFFER_BYTES_MIN {
            self.compact(self.live_bytes as usize * 3 / 2);
        }
    }

    /// Copies the live records to a new buffer.
    fn compact(&mut self, capacity: usize) {
        let mut records = Vec::with_capacity(capacity);
        if self.records.len() == self.live_bytes as usize {
            records.extend_from_slice(&self.records);
        } else {
            for slot in 0..self.len() {
                let offset = (records.len() as u32).to_ne_bytes();
                records.extend_from_slice(self.record(slot));
                self.offsets[slot] = offset;
            }
        }
        self.records = records;
    }

    fn update_heads(&mut self) {
        let Some(last) = self.len().checked_sub(1) else { return };
        let first = &self.records[self.layout(0).0];
        let shared = first.iter().zip(self.key(last)).take_while(|(a, b)| a == b).count();
        self.short_prefix.iter_mut().zip(first).for_each(|(to, from)| *to = *from);
        self.prefix_bytes = shared as u16;
        for slot in 0..=last {
            self.heads[slot] = head(&self.key(slot)[self.prefix_bytes.into()..]);
        }
    }
}

/// Returns a number that never decreases with the order of the keys.
#[inline]
fn head(rest: &[u8]) -> u32 {
    u32::from_be_bytes(match *rest {
        [a, b, c, d, ..] => [a, b, c, d],
        [a, b, c] => [a, b, c, 0],
        [a, b] => [a, b, 0, 0],
        [a] => [a, 0, 0, 0],
        [] => [0; 4],
    })
}

/// Like `cmp`, without a call for short keys.
#[inline]
pub(crate) fn compare(first: &[u8], second: &[u8]) -> Ordering {
    let shared = first.len().min(second.len());
    if shared > INLINE_COMPARISON_BYTES_MAX {
        return first.cmp(second);
    }
    let (left, right) = (&first[..shared], &second[..shared]);
    if let Some((left_end, right_end)) = left.last_chunk().zip(right.last_chunk()) {
        for (left, right) in left.as_chunks().0.iter().zip(right.as_chunks().0) {
            if left != right {
                return u64::from_be_bytes(*left).cmp(&u64::from_be_bytes(*right));
            }
        }
        let end = |bytes: &[u8; 8], key: &[u8]| (u64::from_be_bytes(*bytes), key.len());
        return end(left_end, first).cmp(&end(right_end, second));
    }
    first.iter().cmp(second)
}
