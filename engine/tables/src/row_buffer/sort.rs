//! Puts records in the order of their keys.
//!
//! Comparing two records would wait for memory twice. So the sort compares *heads*: a few bytes of each key,
//! from the first place where any keys differ. Records with the same head are then sorted by their next one.

use super::records::{Address, Records};
use crate::row_map::Row;

/// Tables are sorted one at a time, so small ones need not each reserve the memory for that.
const UNCOUNTED_ROWS: usize = 4096;

/// The number of a key's bytes in a head. Its last byte says how many there are, or that more follow.
const HEAD_BYTES: usize = 7;

/// Number of records that are loaded ahead of their use.
const RECORDS_AHEAD: usize = 12;

struct Item {
    head: u64,
    address: Address,
}

/// Returns the memory that a table with this many `rows` reserves for its sort.
pub(super) fn counted_bytes(rows: usize) -> usize {
    rows.saturating_sub(UNCOUNTED_ROWS) * size_of::<Item>()
}

/// A pass over records in the order of their keys.
pub(super) struct Sorted {
    items: Vec<Item>,
    next: usize,
}

impl Sorted {
    /// Sorts `records`. Their number is `len`, and their keys differ.
    pub fn of(records: &Records, len: usize) -> Self {
        let mut items = Vec::with_capacity(len);
        items.extend(records.addresses().map(|address| Item { head: 0, address }));
        sort(&mut items, records);
        Self { items, next: 0 }
    }

    #[inline]
    pub fn has_ended(&self) -> bool {
        self.next == self.items.len()
    }

    /// Returns the next row of the same `records`.
    #[inline]
    pub fn next<'a>(&mut self, records: &'a Records) -> Option<Row<'a>> {
        if self.has_ended() {
            return None;
        }
        let address = load(&self.items, self.next, records);
        self.next += 1;
        Some(records.row(address))
    }
}

fn sort(items: &mut [Item], records: &Records) {
    // Each part has keys that agree in this many bytes.
    let mut unsorted = vec![(items, 0)];
    while let Some((part, agreed)) = unsorted.pop() {
        let shared = shared_bytes(part, agreed, records);
        for at in 0..part.len() {
            part[at].head = head(&records.key(load(part, at, records))[shared..]);
        }
        part.sort_unstable_by_key(|item| item.head);
        let alike = part.chunk_by_mut(|first, second| first.head == second.head);
        let ties = alike.filter(|tie| tie.len() > 1);
        unsorted.extend(ties.map(|tie| (tie, shared + HEAD_BYTES)));
    }
}

/// Returns the length of the prefix that the keys of all `items` have, which is at least `agreed`.
fn shared_bytes(items: &[Item], agreed: usize, records: &Records) -> usize {
    let mut keys = (0..items.len()).map(|at| &records.key(load(items, at, records))[agreed..]);
    let mut shared = keys.next().unwrap_or_default();
    for key in keys {
        if shared.is_empty() {
            break;
        } else if !key.starts_with(shared) {
            shared = &shared[..shared.iter().zip(key).take_while(|(a, b)| a == b).count()];
        }
    }
    agreed + shared.len()
}

/// Returns a number that rises with the order of the keys. It is the same only for keys that go on after it.
#[inline]
fn head(rest: &[u8]) -> u64 {
    let mut bytes = [0; HEAD_BYTES + 1];
    match rest.first_chunk() {
        Some(first) => bytes = *first,
        None => bytes[..rest.len()].copy_from_slice(rest),
    }
    bytes[HEAD_BYTES] = rest.len().min(HEAD_BYTES + 1) as u8;
    u64::from_be_bytes(bytes)
}

/// Returns the record of the item `at`, and starts to load the later ones of a pass over `items`.
#[inline]
fn load(items: &[Item], at: usize, records: &Records) -> Address {
    let later = if at == 0 { 1..=RECORDS_AHEAD } else { at + RECORDS_AHEAD..=at + RECORDS_AHEAD };
    for item in later.map_while(|later| items.get(later)) {
        records.prefetch(item.address);
    }
    items[at].address
}
