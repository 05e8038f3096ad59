//! [`WriteBuffer`]: the writes of one shard in one generation, and their way into a table.

use std::collections::VecDeque;
use std::{iter, mem};

use coracle_base::ShardId;
use coracle_tables::row_buffer::{RowBuffer, TableOf};
use coracle_tables::row_log::RowLog;
use lsm_tree::{Builder, Slice};

use super::features::{Build, Shared};
use super::limits::{BLOCK_BYTES, BUFFERED_WRITE_OVERHEAD_BYTES, SHARED_KEY_BYTES};

/// Keys of a shard with their new values, in the order of the writes. `None` deletes a key.
pub(super) type Writes = RowLog;

/// A key with its newest value, or with `None` if it was deleted.
pub(super) type Item = (Slice, Option<Slice>);

/// A clone shares the writes.
#[derive(Clone)]
pub(super) struct WriteBuffer {
    pub rows: RowBuffer,
    /// The most memory that the buffer has taken after a commit.
    bytes: usize,
}

impl WriteBuffer {
    pub fn new(table_of: TableOf) -> Self {
        Self { rows: RowBuffer::new(table_of), bytes: 0 }
    }

    /// Passes each key that the buffer did not have to `note_new`, and returns how much the buffer has grown.
    pub fn add(&mut self, writes: &Writes, note_new: &mut dyn FnMut(&[u8])) -> usize {
        self.rows.add(writes, note_new);
        let bytes = self.rows.memory_bytes().max(self.bytes);
        // Each commit may also leave a note for the sync of a feed.
        (bytes - mem::replace(&mut self.bytes, bytes)).max(BUFFERED_WRITE_OVERHEAD_BYTES)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the newest write of each key, in order and with its key in the tree. Neighbours share one
    /// allocation for their keys, and one for their values, which a table's index must not keep alive.
    pub fn into_items(self, shard: ShardId) -> impl Iterator<Item = Item> {
        let (mut rows, mut places) = (self.rows.into_rows(), VecDeque::new());
        let (mut keys, mut values, mut shared) = (Vec::new(), Vec::new(), <[Shared; 2]>::default());
        iter::from_fn(move || {
            if places.is_empty() {
                let append = |to: &mut Vec<u8>, parts: &[&[u8]]| {
                    let start = to.len();
                    for part in parts {
                        to.extend_from_slice(part);
                    }
                    start..to.len()
                };
                while keys.len() < SHARED_KEY_BYTES
                    && values.len() < BLOCK_BYTES as usize
                    && let Some((key, value)) = rows.next_row()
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
}

/// Estimates the memory that `writes` take in a buffer, if they replace nothing.
pub(super) fn memory_bytes(writes: &Writes) -> usize {
    writes.bytes() + writes.len() * BUFFERED_WRITE_OVERHEAD_BYTES
}
