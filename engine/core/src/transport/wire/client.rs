//! The client protocol, with which other processes send proposals and queries to a core's peer
//! port.
//!
//! ```text
//!  0       2         3      4        8    16         20         24
//!  | C0 AF | version | kind | length | id | body crc | head crc | body ...
//! ```
//!
//! The client numbers its [`Request`]s, and each [`Response`] repeats the id that carries the number.
//! Responses may arrive in any order. A core recognizes a client by the first two bytes of the
//! connection. See `docs/wire-format.md` for the layout of each body.

mod ids;
mod request;
mod response;
mod sentences;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::collections::buffer::Buffer;
use coracle_base::limits::RECEIVE_CHUNK_BYTES;
use coracle_base::{CoreId, NodeId, numbered};
use thiserror::Error;

pub use self::ids::Probe;
pub use self::request::{Operation, Request};
pub use self::response::Response;
pub use self::sentences::{Detail, decode_refusal};
use crate::transport::members::MemberList;
use crate::transport::wire::body::{Problem, get_u16, get_u32, get_u64};
use crate::transport::wire::{HEADER_BYTES, members};

pub(crate) const MAGIC: [u8; 2] = [0xC0, 0xAF];
const VERSION: u8 = 1;
/// Maximum length of a body's fields, excluding its payload or reply.
const FIELDS_BYTES_MAX: usize = 16;

mod kind {
    pub(super) const DESCRIBE: u8 = 1;
    pub(super) const PROPOSE: u8 = 2;
    pub(super) const QUERY: u8 = 3;
    pub(super) const QUERY_REPLICA: u8 = 4;
    pub(super) const BATCH: u8 = 5;
    pub(super) const READ_LOG: u8 = 6;
    pub(super) const BALANCER: u8 = 7;
    pub(super) const CATALOG: u8 = 8;
    pub(super) const VERIFY: u8 = 9;
    pub(super) const ROUND: u8 = 10;
    pub(super) const CANCEL: u8 = 11;
    pub(super) const CALLS: u8 = 12;
    pub(super) const RESTRICT: u8 = 13;
    pub(super) const GATE: u8 = 14;
    pub(super) const THROUGH: u8 = 15;
    pub(super) const REVOKE: u8 = 16;
    pub(super) const DESCRIPTION: u8 = 129;
    pub(super) const COMMITTED: u8 = 130;
    pub(super) const ANSWER: u8 = 131;
    pub(super) const FAILED: u8 = 132;
    pub(super) const BATCH_COMMITTED: u8 = 133;
    pub(super) const BATCH_INTERRUPTED: u8 = 134;
    pub(super) const BATCH_DROPPED: u8 = 135;
    pub(super) const VERIFIED: u8 = 136;
    pub(super) const RECORDS: u8 = 137;
}

/// A description of a core and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The responding node.
    pub node: NodeId,
    /// The responding core.
    pub core: CoreId,
    /// Number of cores of the node.
    pub cores: u16,
    /// Number of shards of the cluster.
    pub shards: u32,
    /// The node's election timeout, from which clients derive their timeout for a silent node.
    pub election_timeout: Duration,
    /// Identity and members of the cluster.
    pub members: MemberList,
}

numbered! {
    /// The cause of a [`Response::Failed`]. The numeric values are part of the wire format.
    pub enum Cause: u16 {
        /// The request was not executed. Try another node.
        Elsewhere = 1,
        /// The request was not executed. Retry on this node later.
        Overloaded = 2,
        /// The request was not executed because the disks are full.
        NoSpace = 3,
        /// The proposal may or may not be applied.
        OutcomeUnknown = 4,
        /// The request was executed, but the reply exceeds
        /// [`REMOTE_REPLY_BYTES_MAX`](crate::limits::REMOTE_REPLY_BYTES_MAX).
        ReplyTooLarge = 5,
    }
}

impl Cause {
    fn take(body: &mut Bytes) -> Result<Self, InvalidMessage> {
        Self::from_repr(get_u16(body)?).ok_or(InvalidMessage("unknown failure cause"))
    }
}

/// An error for a protocol violation. The connection must be closed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("invalid message: {0}")]
pub struct InvalidMessage(&'static str);

impl From<Problem> for InvalidMessage {
    fn from(Problem(text): Problem) -> Self {
        Self(text)
    }
}

impl Description {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.node.0);
        out.put_u16_le(self.core.0);
        out.put_u16_le(self.cores);
        out.put_u32_le(self.shards);
        out.put_u64_le(micros(self.election_timeout));
        members::encode(self.members.identity, self.members.records.iter(), out);
    }

    fn decode(mut body: Bytes) -> Result<Self, Problem> {
        let node = NodeId(get_u64(&mut body)?);
        let (core, cores) = (CoreId(get_u16(&mut body)?), get_u16(&mut body)?);
        let shards = get_u32(&mut body)?;
        let election_timeout = Duration::from_micros(get_u64(&mut body)?);
        if core.0 >= cores || election_timeout.is_zero() {
            return Err(Problem("no election timeout, or a core beyond the core count"));
        }
        let members = members::decode(body)?;
        Ok(Self { node, core, cores, shards, election_timeout, members })
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Appends a message. `put_body` appends its body and returns its kind.
fn put_message(id: u64, out: &mut BytesMut, put_body: impl FnOnce(&mut BytesMut) -> u8) {
    put_start(id, out, put_body, &[]);
}

/// Like [`put_message`], for a body that ends with `rest`, which the caller sends itself.
fn put_start(id: u64, out: &mut BytesMut, put_body: impl FnOnce(&mut BytesMut) -> u8, rest: &[u8]) {
    let start = out.len();
    out.put_bytes(0, HEADER_BYTES);
    let kind = put_body(out);
    let (head, body) = out[start..].split_at_mut(HEADER_BYTES);
    let (checked, checksum) = head.split_at_mut(HEADER_BYTES - 4);
    let mut fields = &mut checked[..];
    fields.put_slice(&MAGIC);
    fields.put_slice(&[VERSION, kind]);
    fields.put_u32_le(
        u32::try_from(body.len() + rest.len()).expect("bodies are limited to megabytes"),
    );
    fields.put_u64_le(id);
    fields.put_u32_le(checksum_of(kind, body, rest));
    checksum.copy_from_slice(&crc32fast::hash(checked).to_le_bytes());
}

/// Returns the checksum of a body in two parts. It is 0 for records, which have their own.
fn checksum_of(kind: u8, start: &[u8], rest: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    if kind != kind::RECORDS {
        hasher.update(start);
        hasher.update(rest);
    }
    hasher.finalize()
}

/// Reserves space in `received` for the next read, after `decode` has returned `None`.
pub fn reserve_for_read(received: &mut BytesMut) {
    // A large message already has a buffer of its exact size.
    if received.capacity() <= RECEIVE_CHUNK_BYTES || !is_large(received) {
        received.reserve(RECEIVE_CHUNK_BYTES);
    }
}

/// Returns true if `received` starts with the header of a message whose body is larger than one
/// read.
fn is_large(received: &[u8]) -> bool {
    let length = received.get(..HEADER_BYTES).map(|head| (&head[4..]).get_u32_le() as usize);
    length.is_some_and(|length| length > RECEIVE_CHUNK_BYTES)
}

/// Consumes the next message from `received` and returns its id, kind and body. `content_bytes_max`
/// returns the size limit for a kind.
///
/// The start of a large message is moved to a buffer of the message's exact size. The rest is then
/// read in place, and that buffer becomes the body.
fn take_message(
    received: &mut BytesMut,
    content_bytes_max: impl FnOnce(u8) -> usize,
) -> Result<Option<(u64, u8, Bytes)>, InvalidMessage> {
    if received.first_chunk().is_some_and(|magic| *magic != MAGIC) {
        return Err(InvalidMessage("not the Coracle client protocol"));
    }
    let Some((head, rest)) = received.split_at_checked(HEADER_BYTES) else { return Ok(None) };
    let mut fields = &head[MAGIC.len()..];
    let (version, kind, length) = (fields.get_u8(), fields.get_u8(), fields.get_u32_le() as usize);
    let (id, body_checksum) = (fields.get_u64_le(), fields.get_u32_le());
    if fields.get_u32_le() != crc32fast::hash(&head[..HEADER_BYTES - 4]) {
        return Err(InvalidMessage("header checksum mismatch"));
    }
    if version != VERSION {
        return Err(InvalidMessage("unsupported client protocol version"));
    }
    if length > content_bytes_max(kind) + FIELDS_BYTES_MAX {
        return Err(InvalidMessage("the body is longer than allowed"));
    }
    let has_own_buffer = received.capacity() == HEADER_BYTES + length;
    let Some(body) = rest.get(..length) else {
        if is_large(received) && !has_own_buffer {
            let room =
                Buffer::lend(HEADER_BYTES + length, !matches!(kind, kind::ANSWER | kind::RECORDS));
            let start = std::mem::replace(received, room);
            received.extend_from_slice(&start);
        }
        return Ok(None);
    };
    if checksum_of(kind, body, &[]) != body_checksum {
        return Err(InvalidMessage("body checksum mismatch"));
    }
    if has_own_buffer && is_large(received) {
        return Ok(Some((
            id,
            kind,
            Buffer::from(std::mem::take(received)).freeze().slice(HEADER_BYTES..),
        )));
    }
    // A slice would keep the whole receive buffer alive for as long as the log holds a small
    // payload.
    let body = Bytes::copy_from_slice(body);
    received.advance(HEADER_BYTES + length);
    Ok(Some((id, kind, body)))
}
