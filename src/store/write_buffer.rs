//! [`WriteBuffer`]: the writes of one shard in one generation.
//!
//! Each commit is packed into one allocation, and joins the sorted map only when the buffer is read.
//! A shard that is only written thus sorts its keys once, for the flush. Inserting them one by one
//! would miss the processor's cache at every level of the map.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{iter, mem};

use bytes::{Buf, BufMut};
use coracle_wal::prefetch;
use lsm_tree::{Builder, Slice};

use super::features::{Build, Shared};
use super::keys::prefix;

/// Keys of a shard with their new values. `None` deletes a key.
pub(super) type Writes = BTreeMap<Slice, Option<Slice>>;

/// A key with its newest value, or with `None` if it was deleted.
pub(super) type Item = (Slice, Option<Slice>);

/// A packed write starts with the lengths of its key and its value.
const HEADER_BYTES: usize = 2 * size_of::<u32>();

/// The length of a value that deletes its key.
const DELETED: u32 = u32::MAX;

#[derive(Default)]
pub(super) struct WriteBuffer(Mutex<Parts>);

#[derive(Clone, Default)]
struct Parts {
    sorted: Arc<Writes>,
    /// The later commits, from the oldest.
    packed: Vec<Shared>,
    /// The number of writes before the first read.
    early_writes: usize,
}

impl WriteBuffer {
    pub fn add(&self, writes: &Writes) {
        let parts = &mut *self.lock();
        parts.packed.push(pack(writes));
        if parts.sorted.is_empty() {
            parts.early_writes += writes.len();
        }
    }

    /// Returns and resets the number of writes before the first read, or `None` until that read.
    pub fn take_early_writes(&self) -> Option<usize> {
        let parts = &mut *self.lock();
        (!parts.sorted.is_empty()).then(|| mem::take(&mut parts.early_writes))
    }

    /// Returns the newest write of each key.
    pub fn sorted(&self) -> Arc<Writes> {
        let Parts { sorted, packed, .. } = &mut *self.lock();
        if !packed.is_empty() && sorted.is_empty() {
            *sorted = Arc::new(Writes::from_iter(newest(packed.drain(..))));
        } else if !packed.is_empty() {
            // No copy is made, because a shard's scans have ended when it writes.
            Arc::make_mut(sorted).extend(packed.drain(..).flat_map(unpack));
        }
        Arc::clone(sorted)
    }

    /// Like [`sorted`](Self::sorted), but builds no map for a buffer that was never read.
    pub fn items(&self) -> Vec<Item> {
        let Parts { sorted, packed, .. } = self.lock().clone();
        if sorted.is_empty() {
            return newest(packed.into_iter());
        }
        drop(sorted);
        self.sorted().iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Parts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the last write of each key in `commits`, in the order of the keys.
fn newest(commits: impl DoubleEndedIterator<Item = Shared>) -> Vec<Item> {
    let mut items = Vec::from_iter(commits.rev().inspect(|it| prefetch::all(it)).flat_map(unpack));
    // Most comparisons need only these numbers. The newest write of each key comes first.
    let mut order = Vec::from_iter(items.iter().map(|(key, _)| prefix(key)).zip(0_usize..));
    let key = |at: usize| &items[at].0;
    order
        .sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| (key(a.1), a.1).cmp(&(key(b.1), b.1))));
    order.dedup_by(|a, b| a.0 == b.0 && key(a.1) == key(b.1));
    order.into_iter().map(|(_, at)| mem::take(&mut items[at])).collect()
}

/// Puts all keys before the values, so that sorting touches little memory.
fn pack(writes: &Writes) -> Shared {
    let key_bytes: usize = writes.keys().map(|key| HEADER_BYTES + key.len()).sum();
    let value_bytes: usize = writes.values().flatten().map(|value| value.len()).sum();
    let mut packed = Builder::with_len(key_bytes + value_bytes);
    let mut rest = &mut packed[..];
    for (key, value) in writes {
        rest.put_u32_le(key.len() as u32);
        rest.put_u32_le(value.as_ref().map_or(DELETED, |value| value.len() as u32));
        rest.put_slice(key);
    }
    writes.values().rev().flatten().for_each(|value| rest.put_slice(value));
    packed.freeze()
}

/// Takes keys from the start and values from the end, until they meet.
fn unpack(packed: Shared) -> impl Iterator<Item = Item> {
    let (mut start, mut end) = (0, packed.len());
    iter::from_fn(move || {
        let mut header = packed[start..end].get(..HEADER_BYTES)?;
        let (key, value) = (header.get_u32_le() as usize, header.get_u32_le());
        start += HEADER_BYTES + key;
        let value = (value != DELETED).then(|| {
            end -= value as usize;
            packed.slice(end..end + value as usize).into()
        });
        Some((packed.slice(start - key..start).into(), value))
    })
}
