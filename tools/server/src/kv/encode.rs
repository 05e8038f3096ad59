//! [`Encoder`] serializes writes, reads and transactions. See [`op`](super::op) for the format.

use std::cell::Cell;
use std::mem;

use bytes::{BufMut, Bytes, BytesMut};

use super::op::code::*;
use super::op::{
    Expiry, FLAG_RESP3, FLAG_SHORT, FLAG_STALE, Fence, HEAD_BYTES, Head, Read, VERSION, Write,
};
use crate::resp::Protocol;

/// Returns a copy of `query` that allows a reply of any length.
#[must_use]
pub fn with_whole_reply(query: &[u8]) -> Bytes {
    let mut whole = BytesMut::from(query);
    if let Some(flags) = whole.first_mut() {
        *flags &= !FLAG_SHORT;
    }
    whole.freeze()
}

/// Size of the chunks that an [`Encoder`] allocates. Many small payloads share one chunk.
const CHUNK_BYTES: usize = 16 << 10;

thread_local! {
    /// Unused remainder of the newest chunk, shared by all encoders of a core. With one chunk per
    /// encoder, a connection that writes a few bytes and closes would leave the log holding a whole
    /// chunk.
    static CHUNK: Cell<BytesMut> = Cell::default();
}

/// A payload builder. Small payloads share one allocation.
#[derive(Debug, Default)]
pub struct Encoder {
    /// The payload being built. Empty between payloads.
    buffer: BytesMut,
    head: [u8; HEAD_BYTES],
}

impl Encoder {
    /// Sets the header for subsequent payloads.
    pub fn set_head(&mut self, head: Head) {
        let resp3 = if head.protocol == Protocol::Resp3 { FLAG_RESP3 } else { 0 };
        let stale = if head.stale { FLAG_STALE } else { 0 };
        self.head[0] = VERSION << 4 | resp3 | stale;
        self.head[1..].copy_from_slice(&head.now_ms.to_le_bytes());
    }

    /// Sets whether subsequent payloads are queries that return only the length of a long reply.
    pub fn set_short(&mut self, short: bool) {
        self.head[0] = self.head[0] & !FLAG_SHORT | if short { FLAG_SHORT } else { 0 };
    }

    fn begin(&mut self, code: u8, argument_bytes: usize) -> &mut BytesMut {
        let bytes = argument_bytes + 64;
        let is_small = bytes < CHUNK_BYTES / 4;
        self.buffer = if is_small { CHUNK.take() } else { BytesMut::new() };
        if self.buffer.capacity() < bytes {
            self.buffer = BytesMut::with_capacity(if is_small { CHUNK_BYTES } else { bytes });
        }
        self.buffer.put_slice(&self.head);
        self.buffer.put_u8(code);
        &mut self.buffer
    }

    /// Finishes and returns the payload.
    fn end(&mut self) -> Bytes {
        let payload = self.buffer.split().freeze();
        let (rest, chunk) = (mem::take(&mut self.buffer), CHUNK.take());
        CHUNK.set(if rest.capacity() > chunk.capacity() { rest } else { chunk });
        payload
    }

    /// Encodes a tick, which advances the log time.
    pub fn tick(&mut self) -> Bytes {
        self.begin(TICK, 0);
        self.end()
    }

    /// Encodes a write that has no list argument.
    ///
    /// # Panics
    /// Panics for [`Write::MSet`], [`Write::Del`] and [`Write::Exec`].
    pub fn write(&mut self, write: &Write<'_>) -> Bytes {
        match *write {
            Write::Set { key, value, expiry, when, reply } => {
                let out = self.begin(SET, key.len() + value.len());
                out.put_u8(when as u8);
                out.put_u8(reply as u8);
                put_expiry(out, expiry);
                put_bytes(out, key);
                put_bytes(out, value);
            }
            Write::GetDel { key } => put_bytes(self.begin(GETDEL, key.len()), key),
            Write::GetEx { key, expiry } => {
                let out = self.begin(GETEX, key.len());
                put_expiry(out, expiry);
                put_bytes(out, key);
            }
            Write::Append { key, value } => {
                let out = self.begin(APPEND, key.len() + value.len());
                put_bytes(out, key);
                put_bytes(out, value);
            }
            Write::SetRange { key, offset, value } => {
                let out = self.begin(SETRANGE, key.len() + value.len());
                out.put_u64_le(offset);
                put_bytes(out, key);
                put_bytes(out, value);
            }
            Write::AppendUpTo { key, value, bytes_max } => {
                let out = self.begin(APPENDUPTO, key.len() + value.len());
                out.put_u64_le(bytes_max);
                put_bytes(out, key);
                put_bytes(out, value);
            }
            Write::SetRangeUpTo { key, offset, value, bytes_max } => {
                let out = self.begin(SETRANGEUPTO, key.len() + value.len());
                out.put_u64_le(bytes_max);
                out.put_u64_le(offset);
                put_bytes(out, key);
                put_bytes(out, value);
            }
            Write::IncrBy { key, delta } => {
                let out = self.begin(INCRBY, key.len());
                out.put_i64_le(delta);
                put_bytes(out, key);
            }
            Write::IncrByFloat { key, delta } => {
                let out = self.begin(INCRBYFLOAT, key.len() + delta.len());
                put_bytes(out, key);
                put_bytes(out, delta);
            }
            Write::Expire { key, expiry, conditions } => {
                let out = self.begin(EXPIRE, key.len());
                out.put_u8(conditions);
                put_expiry(out, expiry);
                put_bytes(out, key);
            }
            Write::Persist { key } => put_bytes(self.begin(PERSIST, key.len()), key),
            Write::Rename { from, to, only_if_absent: flag } => {
                self.two_keys(RENAME, flag, from, to)
            }
            Write::Copy { from, to, replace } => self.two_keys(COPY, replace, from, to),
            Write::Flush => {
                self.begin(FLUSH, 0);
            }
            Write::MSet { .. } | Write::Del { .. } | Write::Exec { .. } => {
                panic!("list operations are encoded by separate functions")
            }
        }
        self.end()
    }

    fn two_keys(&mut self, code: u8, flag: bool, first: &[u8], second: &[u8]) {
        let out = self.begin(code, first.len() + second.len());
        out.put_u8(u8::from(flag));
        put_bytes(out, first);
        put_bytes(out, second);
    }

    /// Encodes a read that has no list argument.
    ///
    /// # Panics
    /// Panics for [`Read::MGet`] and other reads that have a list.
    pub fn read(&mut self, read: &Read<'_>) -> Bytes {
        match *read {
            Read::Get { key } => put_bytes(self.begin(GET, key.len()), key),
            Read::StrLen { key } => put_bytes(self.begin(STRLEN, key.len()), key),
            Read::GetRange { key, start, end } => {
                let out = self.begin(GETRANGE, key.len());
                out.put_i64_le(start);
                out.put_i64_le(end);
                put_bytes(out, key);
            }
            Read::Ttl { key, form } => {
                let out = self.begin(TTL, key.len());
                out.put_u8(form as u8);
                put_bytes(out, key);
            }
            Read::Type { key } => put_bytes(self.begin(TYPE, key.len()), key),
            Read::Keys { pattern } => put_bytes(self.begin(KEYS, pattern.len()), pattern),
            Read::Scan { below, count, pattern } => {
                let out = self.begin(SCAN, pattern.len());
                out.put_u64_le(below);
                out.put_u64_le(count);
                put_bytes(out, pattern);
            }
            Read::RandomKey { random } => self.begin(RANDOMKEY, 0).put_u64_le(random),
            Read::Size => drop(self.begin(SIZE, 0)),
            Read::CountInSlot { slot } => self.begin(COUNTINSLOT, 0).put_u16_le(slot),
            Read::KeysInSlot { slot, count } => {
                let out = self.begin(KEYSINSLOT, 0);
                out.put_u16_le(slot);
                out.put_u64_le(count);
            }
            Read::Expiring => drop(self.begin(EXPIRING, 0)),
            Read::Inspect { key, what } => {
                let out = self.begin(INSPECT, key.len());
                out.put_u8(what as u8);
                put_bytes(out, key);
            }
            Read::Refuse { key, error } => {
                let out = self.begin(REFUSE, key.len() + error.len());
                put_bytes(out, key);
                put_bytes(out, error);
            }
            Read::MGet { .. }
            | Read::Exists { .. }
            | Read::Each { .. }
            | Read::FirstDeadline { .. } => {
                panic!("list operations are encoded by separate functions")
            }
        }
        self.end()
    }

    /// Encodes `DEL` of `keys`.
    pub fn del<'a>(&mut self, keys: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Bytes {
        self.list(DEL, None, keys)
    }

    /// Encodes `MSET` or `MSETNX` from alternating keys and values.
    pub fn mset<'a>(
        &mut self,
        only_if_all_absent: bool,
        pairs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    ) -> Bytes {
        self.list(MSET, Some(u8::from(only_if_all_absent)), pairs)
    }

    /// Encodes `MGET` of `keys`.
    pub fn mget<'a>(&mut self, keys: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Bytes {
        self.list(MGET, None, keys)
    }

    /// Encodes `EXISTS` of `keys`.
    pub fn exists<'a>(&mut self, keys: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Bytes {
        self.list(EXISTS, None, keys)
    }

    /// Encodes a query for the earliest deadline among `keys`.
    pub fn first_deadline<'a>(
        &mut self,
        keys: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    ) -> Bytes {
        self.list(FIRSTDEADLINE, None, keys)
    }

    /// Encodes a legacy transaction, which skips the steps that exceed a limit. Only old logs
    /// have it; this encoder serves the tests of their replay.
    pub fn exec(&mut self, fence: Fence, steps: &Steps) -> Bytes {
        self.transaction(EXEC, fence, steps)
    }

    /// Encodes a transaction that runs completely or not at all.
    pub fn exec_atomic(&mut self, fence: Fence, steps: &Steps) -> Bytes {
        self.transaction(EXECATOMIC, fence, steps)
    }

    fn transaction(&mut self, code: u8, fence: Fence, steps: &Steps) -> Bytes {
        let out = self.begin(code, steps.encoded.len());
        out.put_u64_le(fence.term);
        out.put_u64_le(fence.until_ms);
        steps.put(out);
        self.end()
    }

    /// Encodes several reads that are evaluated atomically.
    pub fn each(&mut self, steps: &Steps) -> Bytes {
        steps.put(self.begin(EACH, steps.encoded.len()));
        self.end()
    }

    fn list<'a>(
        &mut self,
        code: u8,
        flag: Option<u8>,
        items: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    ) -> Bytes {
        let bytes = items.clone().map(|item| item.len() + 5).sum();
        let count = items.len();
        let out = self.begin(code, bytes);
        out.extend(flag);
        put_length(out, count);
        items.for_each(|item| put_bytes(out, item));
        self.end()
    }
}

/// The encoded steps of a transaction.
#[derive(Clone, Debug, Default)]
pub struct Steps {
    count: usize,
    encoded: BytesMut,
}

impl Steps {
    /// Returns the number of steps.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns `true` if there are no steps.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Appends the operation in a write or read payload as a step.
    pub fn push(&mut self, payload: &[u8]) {
        self.count += 1;
        put_bytes(&mut self.encoded, payload.get(HEAD_BYTES..).unwrap_or_default());
    }

    /// Appends a precomputed reply as a step.
    pub fn push_reply(&mut self, reply: &[u8]) {
        self.count += 1;
        put_length(&mut self.encoded, 1 + reply.len());
        self.encoded.put_u8(REPLY);
        self.encoded.put_slice(reply);
    }

    #[cfg(test)]
    pub(super) fn decoded(&self) -> impl Iterator<Item = super::op::Step<'_>> {
        let mut fields = super::op::Fields(&self.encoded);
        std::iter::from_fn(move || fields.bytes()).filter_map(super::op::Step::decode)
    }

    fn put(&self, out: &mut BytesMut) {
        put_length(out, self.count);
        out.put_slice(&self.encoded);
    }
}

fn put_length(out: &mut BytesMut, mut length: usize) {
    while length >= 0x80 {
        out.put_u8((length & 0x7f) as u8 | 0x80);
        length >>= 7;
    }
    out.put_u8(length as u8);
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_length(out, bytes.len());
    out.put_slice(bytes);
}

fn put_expiry(out: &mut BytesMut, expiry: Expiry) {
    match expiry {
        Expiry::Never => out.put_u8(0),
        Expiry::Keep => out.put_u8(1),
        Expiry::After(ms) => {
            out.put_u8(2);
            out.put_i64_le(ms);
        }
        Expiry::At(ms) => {
            out.put_u8(3);
            out.put_i64_le(ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A payload keeps its whole chunk in memory, so opening a connection per write must not
    /// allocate a chunk per write.
    #[test]
    fn payloads_of_all_connections_share_chunks() {
        let first = Encoder::default().tick();
        let large = Encoder::default().mget([&[0; CHUNK_BYTES][..]].into_iter());
        let next = Encoder::default().tick();
        assert!(large.len() > CHUNK_BYTES);
        assert_eq!(first.as_ptr_range().end, next.as_ptr());
    }
}
