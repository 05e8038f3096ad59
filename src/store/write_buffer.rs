//! [`WriteBuffer`]: the writes of one shard in one generation.
//!
//! Until the buffer is read, each commit is packed into one allocation. A shard that is only written
//! thus sorts its keys once, for the flush. The first read moves the writes into a map, where later
//! ones replace them in place.

use std::collections::VecDeque;
use std::sync::Arc;
use std::{iter, mem};

use bytes::{Buf, BufMut};
use coracle_base::ShardId;
use coracle_tables::row_map::RowMap;
use coracle_wal::prefetch;
use lsm_tree::{Builder, Slice};

use super::features::{Build, Shared};
use super::keys::{in_tree, prefix};
use super::limits::{BLOCK_BYTES, BUFFERED_WRITE_OVERHEAD_BYTES, SHARED_KEY_BYTES};

/// Keys of a shard with their new values. `None` deletes a key.
pub(super) type Writes = RowMap;

/// A key with its newest value, or with `None` if it was deleted.
pub(super) type Item = (Slice, Option<Slice>);

/// A packed write starts with the lengths of its key and its value.
const HEADER_BYTES: usize = 2 * size_of::<u32>();

/// The length of a value that deletes its key.
const DELETED: u32 = u32::MAX;

/// A clone shares the writes.
#[derive(Clone, Default)]
pub(super) struct WriteBuffer {
    /// The commits, from the oldest, until they move to `sorted`.
    packed: Vec<Shared>,
    sorted: Option<Arc<Writes>>,
    /// The most memory that the buffer has taken after a commit.
    bytes: usize,
}

impl WriteBuffer {
    /// Returns how much the buffer has grown.
    pub fn add(&mut self, writes: &Writes, size: Size) -> usize {
        let bytes = if let Some(sorted) = self.map_mut() {
            writes.iter().for_each(|(key, value)| sorted.insert(key, value));
            sorted.memory_bytes().max(self.bytes)
        } else {
            self.packed.push(pack(writes, size));
            self.bytes + size.memory_bytes()
        };
        // Each commit may also leave a note for the sync of a feed.
        (bytes - mem::replace(&mut self.bytes, bytes)).max(BUFFERED_WRITE_OVERHEAD_BYTES)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if nothing has been [added](Self::add).
    pub fn is_new(&self) -> bool {
        self.bytes == 0
    }

    /// Returns how much the map has grown since the last [`add`](Self::add).
    pub fn uncounted_bytes(&self) -> usize {
        self.sorted.as_ref().map_or(0, |sorted| sorted.memory_bytes().saturating_sub(self.bytes))
    }

    pub fn is_scanned(&self) -> bool {
        self.sorted.as_ref().is_some_and(|sorted| Arc::strong_count(sorted) > 1)
    }

    /// Returns the map, if the buffer has one. It is copied if a scan is using it, which can happen
    /// only at the end of a generation.
    #[inline]
    pub fn map_mut(&mut self) -> Option<&mut Writes> {
        self.sorted.as_mut().map(Arc::make_mut)
    }

    /// Returns the newest write of each key.
    #[inline]
    pub fn sorted(&mut self) -> &Arc<Writes> {
        self.sorted.get_or_insert_with(|| {
            // Each commit is freed as soon as it is copied.
            Arc::new(mem::take(&mut self.packed).into_iter().flat_map(unpack).collect())
        })
    }

    /// Like [`sorted`](Self::sorted), but returns `None` for a buffer that was never read.
    pub fn into_sorted(self) -> Option<Arc<Writes>> {
        self.sorted
    }

    /// Returns the newest write of each key, in order and with its key in the tree.
    pub fn into_items(self, shard: ShardId) -> impl Iterator<Item = Item> {
        let packed = newest(self.packed.into_iter()).into_iter();
        let sorted = self.sorted.into_iter().flat_map(move |writes| copies(writes, shard));
        packed.map(move |(key, value)| (in_tree(shard, &key), value)).chain(sorted)
    }
}

impl From<Writes> for WriteBuffer {
    fn from(writes: Writes) -> Self {
        Self { sorted: Some(Arc::new(writes)), ..Self::default() }
    }
}

/// Returns the rows of `writes` with their keys in the tree. Neighbours share one allocation for their
/// keys, and one for their values, which a table's index must not keep alive.
fn copies(writes: Arc<Writes>, shard: ShardId) -> impl Iterator<Item = Item> {
    let (mut cursor, mut places) = (writes.cursor(&[], None), VecDeque::new());
    let (mut keys, mut values, mut shared) = (Vec::new(), Vec::new(), <[Shared; 2]>::default());
    iter::from_fn(move || {
        if places.is_empty() {
            let append = |to: &mut Vec<u8>, parts: &[&[u8]]| {
                let start = to.len();
                parts.iter().for_each(|part| to.extend_from_slice(part));
                start..to.len()
            };
            while keys.len() < SHARED_KEY_BYTES
                && values.len() < BLOCK_BYTES as usize
                && let Some((key, value)) = writes.next(&mut cursor)
            {
                let key = append(&mut keys, &[&shard.0.to_be_bytes(), key]);
                places.push_back((key, value.map(|value| append(&mut values, &[value]))));
            }
            shared = [&keys, &values].map(|bytes| Builder::joined(bytes, &[]));
            keys.clear();
            values.clear();
        }
        let (key, value) = places.pop_front()?;
        Some((shared[0].slice(key).into(), value.map(|value| shared[1].slice(value).into())))
    })
}

/// The number of some writes, and the bytes of their keys and values.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    count: usize,
    bytes: usize,
}

impl Size {
    pub fn of(writes: &Writes) -> Self {
        let sizes = writes.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len));
        sizes.fold(Self::default(), |sum, it| Self { count: sum.count + 1, bytes: sum.bytes + it })
    }

    /// Estimates the memory that the writes take in a buffer, if they replace nothing.
    pub fn memory_bytes(self) -> usize {
        self.bytes + self.count * BUFFERED_WRITE_OVERHEAD_BYTES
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
fn pack(writes: &Writes, size: Size) -> Shared {
    let mut packed = Builder::with_len(size.bytes + size.count * HEADER_BYTES);
    let mut rest = &mut packed[..];
    for (key, value) in writes.iter() {
        rest.put_u32_le(key.len() as u32);
        rest.put_u32_le(value.map_or(DELETED, |value| value.len() as u32));
        rest.put_slice(key);
        if let Some(value) = value {
            let (before, end) = rest.split_at_mut(rest.len() - value.len());
            end.copy_from_slice(value);
            rest = before;
        }
    }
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
