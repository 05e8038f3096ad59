//! The client protocol, with which other processes send proposals and queries to a core's peer
//! port.
//!
//! ```text
//!  0       2         3      4        8    16         20         24
//!  | C0 AF | version | kind | length | id | body crc | head crc | body ...
//! ```
//!
//! The client assigns an id to each [`Request`], and the [`Response`] repeats it. Responses may
//! arrive in any order. A core recognizes a client by the first two bytes of the connection. See
//! `docs/wire-format.md` for the layout of each body.

mod batch;
mod sentences;

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

pub use self::batch::{AnyRequest, AnyResponse, RECEIVING_ID};
pub use self::sentences::{Detail, decode_refusal};
use crate::call::batch::Buffer;
use crate::limits::{
    PAYLOAD_BYTES_MAX, RECEIVE_CHUNK_BYTES, REFUSAL_TEXT_BYTES_MAX, REMOTE_REPLY_BYTES_MAX,
};
use crate::machine::layers::LayerMap;
use crate::transport::members::MemberList;
use crate::transport::wire::body::{Problem, finish, get_u16, get_u32, get_u64};
use crate::transport::wire::hello::{decode_text, encode_text};
use crate::transport::wire::{HEADER_BYTES, members};
use crate::{CoreId, LogIndex, NodeId, ShardId, Term};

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

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// With id 0, requests a [`Description`]. Clients repeat it as their heartbeat.
    ///
    /// With any other id, asks which state machine layers (such as sessions) the core's shards
    /// have. See [`Response::layers`].
    Describe,
    /// Proposes a payload to a shard.
    Propose(ShardId, Bytes),
    /// A linearizable query to the leader of a shard.
    Query(ShardId, Bytes),
    /// A query to any replica, with a maximum staleness. `None` accepts any staleness.
    QueryReplica(ShardId, Bytes, Option<Duration>),
}

/// A core's response to a client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The response to [`Request::Describe`].
    Description(Box<Description>),
    /// The position of an applied proposal, and the reply of the state machine.
    Committed(Term, LogIndex, Bytes),
    /// The reply of the state machine to a query.
    Answer(Bytes),
    /// The request failed.
    Failed {
        /// The machine-readable cause.
        cause: Cause,
        /// The leader of the shard, if it is known to be another node. See also
        /// [`Response::rejection`].
        leader: Option<NodeId>,
        /// A human-readable message.
        text: String,
    },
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
        /// The request was executed, but the reply exceeds [`REMOTE_REPLY_BYTES_MAX`].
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

impl Request {
    /// Appends this request to `out`. Its payload must not exceed [`PAYLOAD_BYTES_MAX`].
    pub fn encode(&self, id: u64, out: &mut BytesMut) {
        put_message(id, out, |out| self.put_body(out));
    }

    /// Returns the payload of a proposal or a query.
    pub fn payload_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Describe => None,
            Self::Propose(_, it) | Self::Query(_, it) | Self::QueryReplica(_, it, _) => Some(it),
        }
    }

    /// Appends the body, and returns its kind.
    fn put_body(&self, out: &mut BytesMut) -> u8 {
        let (kind, shard, payload) = match self {
            Self::Describe => return kind::DESCRIBE,
            Self::Propose(shard, payload) => (kind::PROPOSE, shard, payload),
            Self::Query(shard, payload) => (kind::QUERY, shard, payload),
            Self::QueryReplica(shard, payload, staleness) => {
                out.put_u64_le(staleness.map_or(u64::MAX, micros));
                (kind::QUERY_REPLICA, shard, payload)
            }
        };
        out.put_u32_le(shard.0);
        out.put_slice(payload);
        kind
    }

    /// Consumes the next request and its id from `received`. Returns `None` if the request is
    /// incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidMessage`] if the bytes violate the protocol.
    pub fn decode(received: &mut BytesMut) -> Result<Option<(u64, Self)>, InvalidMessage> {
        let message = take_message(received, |_| PAYLOAD_BYTES_MAX)?;
        message.map(|(id, kind, body)| Ok((id, Self::from_body(kind, body)?))).transpose()
    }

    fn from_body(kind: u8, mut body: Bytes) -> Result<Self, InvalidMessage> {
        Ok(match kind {
            kind::DESCRIBE => finish(&body).map(|()| Self::Describe)?,
            kind::PROPOSE => Self::Propose(ShardId(get_u32(&mut body)?), body),
            kind::QUERY => Self::Query(ShardId(get_u32(&mut body)?), body),
            kind::QUERY_REPLICA => {
                let micros = get_u64(&mut body)?;
                let staleness = (micros != u64::MAX).then(|| Duration::from_micros(micros));
                Self::QueryReplica(ShardId(get_u32(&mut body)?), body, staleness)
            }
            _ => return Err(InvalidMessage("unknown kind of request")),
        })
    }
}

impl Response {
    /// Returns the reason if the state machine rejected the request, in which case retrying does
    /// not help.
    ///
    /// Older clients close the connection on an unknown cause. A rejection is therefore sent as
    /// `Overloaded` or `OutcomeUnknown`, which they handle safely, and is marked by setting
    /// `leader` to the responding node. These two causes do not otherwise use `leader`.
    #[must_use]
    pub fn rejection(&self) -> Option<&str> {
        match self {
            Self::Failed {
                cause: Cause::Overloaded | Cause::OutcomeUnknown,
                leader: Some(_),
                text,
            } => Some(text),
            _ => None,
        }
    }

    /// Decodes the response to a [`Request::Describe`] whose id is not 0. Returns `None` for an
    /// older node, which sends a [`Description`] instead.
    #[must_use]
    pub fn layers(&self) -> Option<LayerMap> {
        let Self::Answer(map) = self else { return None };
        LayerMap::decode(map)
    }

    /// Appends this response to `out`. Its reply must not exceed [`REMOTE_REPLY_BYTES_MAX`].
    pub fn encode(&self, id: u64, out: &mut BytesMut) {
        put_message(id, out, |out| match self {
            Self::Description(description) => {
                description.encode(out);
                kind::DESCRIPTION
            }
            Self::Committed(term, index, reply) => {
                out.put_u64_le(term.0);
                out.put_u64_le(index.0);
                out.put_slice(reply);
                kind::COMMITTED
            }
            Self::Answer(reply) => {
                out.put_slice(reply);
                kind::ANSWER
            }
            Self::Failed { cause, leader, text } => {
                out.put_u16_le(*cause as u16);
                out.put_u64_le(leader.map_or(0, |leader| leader.0));
                encode_text(text, REFUSAL_TEXT_BYTES_MAX, out);
                kind::FAILED
            }
        });
    }

    /// Appends a [`Response::Answer`] without its `reply`, which the caller sends next.
    pub(crate) fn encode_answer_start(reply: &[u8], id: u64, out: &mut BytesMut) {
        put_start(id, out, |_| kind::ANSWER, reply);
    }

    /// Consumes the next response and its id from `received`. Returns `None` if the response is
    /// incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidMessage`] if the bytes violate the protocol.
    pub fn decode(received: &mut BytesMut) -> Result<Option<(u64, Self)>, InvalidMessage> {
        let message = take_message(received, |_| REMOTE_REPLY_BYTES_MAX)?;
        message.map(|(id, kind, body)| Ok((id, Self::from_body(kind, body)?))).transpose()
    }

    fn from_body(kind: u8, mut body: Bytes) -> Result<Self, InvalidMessage> {
        Ok(match kind {
            kind::DESCRIPTION => Self::Description(Box::new(Description::decode(body)?)),
            kind::COMMITTED => {
                Self::Committed(Term(get_u64(&mut body)?), LogIndex(get_u64(&mut body)?), body)
            }
            kind::ANSWER => Self::Answer(body),
            kind::FAILED => {
                let cause = Cause::take(&mut body)?;
                let leader = Some(NodeId(get_u64(&mut body)?)).filter(|leader| leader.0 != 0);
                let text = decode_text(&mut body, REFUSAL_TEXT_BYTES_MAX)?;
                finish(&body)?;
                Self::Failed { cause, leader, text }
            }
            _ => return Err(InvalidMessage("unknown kind of response")),
        })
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;
    use crate::transport::members::MemberRecord;

    const HI: Bytes = Bytes::from_static(b"hi");

    fn encoded(encode: impl FnOnce(&mut BytesMut)) -> BytesMut {
        let mut out = BytesMut::new();
        encode(&mut out);
        out
    }

    #[test]
    fn messages_match_the_golden_file_and_decode_again() {
        let mut golden = include_str!("../../../testdata/wire/client-v1.txt").lines();
        let mut compare = |bytes: &[u8]| {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(golden.next().unwrap().split_once(' ').unwrap().1, hex);
        };
        for request in [
            Request::Describe,
            Request::Propose(ShardId(3), HI),
            Request::Query(ShardId(3), HI),
            Request::QueryReplica(ShardId(3), HI, Some(Duration::from_millis(5))),
            Request::QueryReplica(ShardId(3), HI, None),
        ] {
            let mut bytes = encoded(|out| request.encode(7, out));
            compare(&bytes);
            assert_eq!(Request::decode(&mut bytes), Ok(Some((7, request))));
        }
        let records = vec![MemberRecord::new(NodeId(2), ("a", 7001), ("b", 8001))];
        let description = Description {
            node: NodeId(2),
            core: CoreId(1),
            cores: 4,
            shards: 16,
            election_timeout: Duration::from_millis(500),
            members: MemberList { identity: None, records },
        };
        for response in [
            Response::Description(Box::new(description)),
            Response::Committed(Term(5), LogIndex(9), HI),
            Response::Answer(HI),
            Response::Failed {
                cause: Cause::Elsewhere,
                leader: Some(NodeId(2)),
                text: "hi".into(),
            },
        ] {
            let mut bytes = encoded(|out| response.encode(7, out));
            compare(&bytes);
            assert_eq!(Response::decode(&mut bytes), Ok(Some((7, response))));
        }
    }

    #[test]
    fn prefixes_wait_and_flipped_bits_are_refused() {
        let good = encoded(|out| Request::Propose(ShardId(3), HI).encode(7, out));
        for length in 0..good.len() {
            assert_eq!(Request::decode(&mut good[..length].into()), Ok(None));
        }
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Request::decode(&mut bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_long_body_is_refused_by_its_header() {
        let request = Request::Propose(ShardId(0), vec![0; 2 * PAYLOAD_BYTES_MAX].into());
        let mut header = encoded(|out| request.encode(1, out)).split_to(HEADER_BYTES);
        assert!(Request::decode(&mut header).is_err());
    }

    proptest! {
        #[test]
        fn any_body_is_refused_or_encodes_the_same(kind in 0_u8..6, body: Vec<u8>) {
            let message = |kind| encoded(|out| put_message(1, out, |out| { out.put_slice(&body); kind }));
            if let Ok(request) = Request::decode(&mut message(kind)) {
                prop_assert_eq!(encoded(|out| request.unwrap().1.encode(1, out)), message(kind));
            }
            if let Ok(response) = Response::decode(&mut message(kind + 128)) {
                prop_assert_eq!(encoded(|out| response.unwrap().1.encode(1, out)), message(kind + 128));
            }
        }
    }
}
