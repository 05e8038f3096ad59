//! [`Records`]: rows in the order of their arrival.
//!
//! ```text
//! record = length of the key u16 | room u16, or LARGE | length of the value u16, DELETED or MOVED | key | room
//! ```
//!
//! Small records share chunks, and their values change in place. One that outgrows its room moves to a new
//! record with spare room, so the records that a growing row leaves behind add up to a few times its size.
//! A large record has a chunk of its own, which always ends with its value.

use coracle_wal::prefetch;

use crate::row_map::{Row, Value};

const HEADER_BYTES: usize = 6;

const LARGE: u16 = u16::MAX;
const DELETED: u16 = u16::MAX;
const MOVED: u16 = u16::MAX - 1;

/// The size up to which each shared chunk doubles the memory, and about the largest size. In between, each adds an
/// eighth. A node may have many thousands of small tables.
const DOUBLING_BYTES_MAX: usize = 512;
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// The largest record in a shared chunk, so that little of that stays unused.
const SMALL_RECORD_BYTES_MAX: usize = CHUNK_BYTES_MAX / 16;

/// The spare room of a new row. The encoding of a number grows by that much with its value.
const FIRST_SPARE_BYTES: usize = 4;

/// The start of a record that is loaded ahead of its use, which is all of a usual one.
const PREFETCHED_BYTES: usize = 3 * 64;

/// The place of a record.
#[derive(Clone, Copy, Default)]
pub(super) struct Address {
    chunk: u32,
    offset: u32,
}

#[derive(Clone, Default)]
pub(super) struct Records {
    chunks: Vec<Vec<u8>>,
    /// The chunk that takes the next small record, if it has room.
    shared: Option<usize>,
    /// The capacity of all chunks.
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Header {
    key_bytes: u16,
    room: u16,
    length: u16,
}

impl Header {
    #[inline]
    fn new(key: &[u8], room: u16, value: Value<'_>) -> Self {
        let key_bytes = u16::try_from(key.len()).expect("the caller limits the size of keys");
        let length = match value {
            None => DELETED,
            Some(_) if room == LARGE => 0,
            Some(value) => value.len() as u16,
        };
        Self { key_bytes, room, length }
    }

    #[inline]
    fn of(record: &[u8]) -> Self {
        let &[a, b, c, d, e, f] = record.first_chunk().expect("it has a header");
        let [key_bytes, room, length] = [[a, b], [c, d], [e, f]].map(u16::from_le_bytes);
        Self { key_bytes, room, length }
    }

    #[inline]
    fn encode(self) -> [u8; HEADER_BYTES] {
        let [[a, b], [c, d], [e, f]] =
            [self.key_bytes, self.room, self.length].map(u16::to_le_bytes);
        [a, b, c, d, e, f]
    }

    /// Returns the place of the value in its record.
    #[inline]
    fn value_at(self) -> usize {
        HEADER_BYTES + usize::from(self.key_bytes)
    }
}

impl Records {
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.chunks.capacity() * size_of::<Vec<u8>>()
    }

    /// Returns the key of a record, even if it has moved.
    #[inline]
    pub fn key(&self, address: Address) -> &[u8] {
        let record = self.starting_at(address);
        &record[HEADER_BYTES..Header::of(record).value_at()]
    }

    /// Returns the row in a record that has not moved.
    #[inline]
    pub fn row(&self, address: Address) -> Row<'_> {
        let record = self.starting_at(address);
        let header = Header::of(record);
        let (key, rest) = record[HEADER_BYTES..].split_at(header.key_bytes.into());
        let value = match header {
            Header { length: DELETED, .. } => None,
            Header { room: LARGE, .. } => Some(rest),
            Header { length, .. } => Some(&rest[..length.into()]),
        };
        (key, value)
    }

    /// Starts to load a record.
    #[inline]
    pub fn prefetch(&self, address: Address) {
        let record = self.starting_at(address);
        prefetch::all(&record[..record.len().min(PREFETCHED_BYTES)]);
    }

    /// Returns the records that have not moved.
    pub fn addresses(&self) -> impl Iterator<Item = Address> {
        self.chunks.iter().zip(0..).flat_map(|(bytes, chunk)| {
            let mut next = 0;
            std::iter::from_fn(move || {
                while next < bytes.len() {
                    let (offset, header) = (next as u32, Header::of(&bytes[next..]));
                    let record_bytes = match header.room {
                        LARGE => bytes.len(),
                        room => header.value_at() + usize::from(room),
                    };
                    prefetch::later_header(&bytes[next..], record_bytes);
                    next += record_bytes;
                    if header.length != MOVED {
                        return Some(Address { chunk, offset });
                    }
                }
                None
            })
        })
    }

    /// Adds a record for a new key.
    #[inline]
    pub fn push(&mut self, key: &[u8], value: Value<'_>) -> Address {
        self.push_with_spare_room(key, value, FIRST_SPARE_BYTES)
    }

    /// Changes the value in the record of `key`, and returns where that is afterwards.
    #[inline]
    pub fn replace(&mut self, address: Address, key: &[u8], value: Value<'_>) -> Address {
        let chunk = &mut self.chunks[address.chunk as usize];
        let record = &mut chunk[address.offset as usize..];
        let (old, bytes) = (Header::of(record), value.unwrap_or_default());
        if old.room == LARGE {
            self.bytes -= std::mem::take(chunk).capacity();
            *chunk = large_record(key, value);
            self.bytes += chunk.capacity();
        } else if bytes.len() <= old.room.into() {
            record[..HEADER_BYTES].copy_from_slice(&Header::new(key, old.room, value).encode());
            record[old.value_at()..][..bytes.len()].copy_from_slice(bytes);
        } else {
            record[..HEADER_BYTES].copy_from_slice(&Header { length: MOVED, ..old }.encode());
            return self.push_with_spare_room(key, value, bytes.len() / 4);
        }
        address
    }

    #[inline]
    fn push_with_spare_room(&mut self, key: &[u8], value: Value<'_>, spare: usize) -> Address {
        let bytes = value.unwrap_or_default();
        let room = bytes.len() + spare;
        let record_bytes = HEADER_BYTES + key.len() + room;
        if record_bytes > SMALL_RECORD_BYTES_MAX {
            return Address { chunk: self.add_chunk(large_record(key, value)) as u32, offset: 0 };
        }
        let number = self.shared_chunk_for(record_bytes);
        let chunk = &mut self.chunks[number];
        let offset = chunk.len();
        chunk.extend_from_slice(&Header::new(key, room as u16, value).encode());
        chunk.extend_from_slice(key);
        chunk.extend_from_slice(bytes);
        chunk.resize(offset + record_bytes, 0);
        Address { chunk: number as u32, offset: offset as u32 }
    }

    /// Returns the number of a shared chunk with room for a record of this size.
    #[inline]
    fn shared_chunk_for(&mut self, record_bytes: usize) -> usize {
        let room = |number: usize| self.chunks[number].capacity() - self.chunks[number].len();
        if let Some(number) = self.shared.filter(|number| room(*number) >= record_bytes) {
            return number;
        }
        let usual = (self.bytes / 8).clamp(self.bytes.min(DOUBLING_BYTES_MAX), CHUNK_BYTES_MAX);
        // The rows of a table often have one size, and then fill the chunk.
        let capacity = usual.max(1).next_multiple_of(record_bytes);
        let number = self.add_chunk(Vec::with_capacity(capacity));
        *self.shared.insert(number)
    }

    fn add_chunk(&mut self, chunk: Vec<u8>) -> usize {
        self.bytes += chunk.capacity();
        self.chunks.push(chunk);
        self.chunks.len() - 1
    }

    /// Returns the rest of a chunk, from the record at `address` on.
    #[inline]
    fn starting_at(&self, Address { chunk, offset }: Address) -> &[u8] {
        &self.chunks[chunk as usize][offset as usize..]
    }
}

fn large_record(key: &[u8], value: Value<'_>) -> Vec<u8> {
    [&Header::new(key, LARGE, value).encode(), key, value.unwrap_or_default()].concat()
}
