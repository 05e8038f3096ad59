//! [`Response`]: the messages from a core to a client.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::collections::payloads::{from_packed, put_packed};
use coracle_base::{LogIndex, NodeId, Payloads, ShardId, Term};
use coracle_shard::feed;
use coracle_shard::limits::BATCH_COMMANDS_MAX;
use coracle_shard::machine::digests::{self, Verification};
use coracle_shard::machine::layers::LayerMap;

use super::{Cause, Description, InvalidMessage, ids, kind, put_message, put_start, take_message};
use crate::call::batch::CommittedBatch;
use crate::limits::{BATCH_REPLY_BYTES_MAX, REFUSAL_TEXT_BYTES_MAX, REMOTE_REPLY_BYTES_MAX};
use crate::transport::wire::body::{finish, get_u16, get_u32, get_u64};
use crate::transport::wire::hello::{decode_text, encode_text};

/// A core's response to a [`Request`](super::Request).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The core and its cluster.
    Description(Box<Description>),
    /// The encoded description of the node's application.
    Application(Bytes),
    /// The position of an applied proposal, and the reply of the state machine.
    Committed(Term, LogIndex, Bytes),
    /// The reply to a query, or to a question for the node.
    Answer(Bytes),
    /// The request failed. For a batch, no command is known to be applied.
    Failed {
        /// The machine-readable cause.
        cause: Cause,
        /// The leader of the shard, if it is known to be another node. See also
        /// [`Response::rejection`].
        leader: Option<NodeId>,
        /// A human-readable message.
        text: String,
    },
    /// The whole batch is applied, or consecutive requests of a round have succeeded.
    BatchCommitted(CommittedBatch),
    /// A prefix of the batch is applied. The cause and the message describe the remaining commands.
    BatchInterrupted(CommittedBatch, Cause, String),
    /// The whole batch is committed, but a state machine layer dropped one command as malformed.
    /// Contains the command's position and the reason.
    BatchDropped(u32, String),
    /// The result of comparing the replicas of a shard.
    Verified(Box<Verification>),
    /// Records of a feed as they are stored. Decoding verifies them, and returns those before any
    /// damage as a [`Response::Answer`].
    Records(Bytes),
    /// Whether all nodes have [gates](crate::call::gate).
    HasGates(bool),
    /// The connection has switched to the protocol of backups.
    ServesBackups,
    /// The core will send [`Response::Progress`].
    ReportsProgress,
    /// A request is still arriving. This answers no request.
    Progress,
}

impl Response {
    /// Returns the reason if the state machine rejected the request, in which case retrying does
    /// not help.
    ///
    /// A client closes the connection on an unknown cause. A rejection is therefore sent as
    /// `Overloaded` or `OutcomeUnknown`, and is marked by setting `leader` to the responding node.
    /// These two causes do not otherwise use `leader`.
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

    /// Decodes the response to a [`Request::Layers`](super::Request::Layers). Returns `None` for a
    /// core that does not know its layers, and sends a [`Description`] instead.
    #[must_use]
    pub fn layers(&self) -> Option<LayerMap> {
        let Self::Answer(map) = self else { return None };
        LayerMap::decode(map)
    }

    /// Appends this response to `out`, with the `id` that its request was decoded with. A reply must
    /// not exceed [`REMOTE_REPLY_BYTES_MAX`].
    pub fn encode(&self, id: u64, out: &mut BytesMut) {
        put_message(ids::id_of_response(self, id), out, |out| self.put_body(out));
    }

    /// Appends the body, and returns its kind.
    fn put_body(&self, out: &mut BytesMut) -> u8 {
        match self {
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
            Self::Application(description) => {
                out.put_slice(ids::tag_of(self));
                out.put_slice(description);
                kind::ANSWER
            }
            Self::HasGates(_) | Self::ServesBackups | Self::ReportsProgress | Self::Progress => {
                out.put_slice(ids::tag_of(self));
                kind::ANSWER
            }
            Self::Failed { cause, leader, text } => {
                out.put_u16_le(*cause as u16);
                out.put_u64_le(leader.map_or(0, |leader| leader.0));
                encode_text(text, REFUSAL_TEXT_BYTES_MAX, out);
                kind::FAILED
            }
            Self::BatchCommitted(applied) => {
                put_applied(applied, out);
                kind::BATCH_COMMITTED
            }
            Self::BatchInterrupted(applied, cause, text) => {
                out.put_u16_le(*cause as u16);
                encode_text(text, REFUSAL_TEXT_BYTES_MAX, out);
                put_applied(applied, out);
                kind::BATCH_INTERRUPTED
            }
            Self::BatchDropped(position, text) => {
                out.put_u32_le(*position);
                encode_text(text, REFUSAL_TEXT_BYTES_MAX, out);
                kind::BATCH_DROPPED
            }
            Self::Verified(result) => {
                put_verification(result, out);
                kind::VERIFIED
            }
            Self::Records(records) => {
                out.put_slice(records);
                kind::RECORDS
            }
        }
    }

    /// Appends a [`Response::Answer`] without its `reply`, which the caller sends next.
    pub(crate) fn encode_answer_start(reply: &[u8], id: u64, out: &mut BytesMut) {
        put_start(id, out, |_| kind::ANSWER, reply);
    }

    /// Appends a [`Response::Records`] without the `records`, which the caller sends next.
    pub(crate) fn encode_records_start(records: &[u8], id: u64, out: &mut BytesMut) {
        put_start(id, out, |_| kind::RECORDS, records);
    }

    /// Consumes the next response from `received`, and returns it with the number of its request.
    /// Returns `None` if the response is incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidMessage`] if the bytes violate the protocol.
    pub fn decode(received: &mut BytesMut) -> Result<Option<(u64, Self)>, InvalidMessage> {
        let limit = |kind| match kind {
            kind::BATCH_COMMITTED | kind::BATCH_INTERRUPTED => {
                BATCH_REPLY_BYTES_MAX + 2 * REFUSAL_TEXT_BYTES_MAX
            }
            _ => REMOTE_REPLY_BYTES_MAX,
        };
        let Some((id, kind, mut body)) = take_message(received, limit)? else { return Ok(None) };
        let response = match kind {
            kind::DESCRIPTION => Self::Description(Box::new(Description::decode(body)?)),
            kind::COMMITTED => {
                Self::Committed(Term(get_u64(&mut body)?), LogIndex(get_u64(&mut body)?), body)
            }
            kind::ANSWER => ids::response_in(id, body),
            kind::FAILED => {
                let cause = Cause::take(&mut body)?;
                let leader = Some(NodeId(get_u64(&mut body)?)).filter(|leader| leader.0 != 0);
                let text = decode_text(&mut body, REFUSAL_TEXT_BYTES_MAX)?;
                finish(&body)?;
                Self::Failed { cause, leader, text }
            }
            kind::BATCH_COMMITTED => Self::BatchCommitted(take_applied(body)?),
            kind::BATCH_INTERRUPTED => {
                let cause = Cause::take(&mut body)?;
                let text = decode_text(&mut body, REFUSAL_TEXT_BYTES_MAX)?;
                Self::BatchInterrupted(take_applied(body)?, cause, text)
            }
            kind::BATCH_DROPPED => {
                let position = get_u32(&mut body)?;
                let text = decode_text(&mut body, REFUSAL_TEXT_BYTES_MAX)?;
                finish(&body)?;
                Self::BatchDropped(position, text)
            }
            kind::VERIFIED => Self::Verified(Box::new(take_verification(body)?)),
            kind::RECORDS => match feed::intact_bytes(&body) {
                0 => return Err(InvalidMessage("record checksum mismatch")),
                bytes => Self::Answer(body.split_to(bytes)),
            },
            _ => return Err(InvalidMessage("unknown kind of response")),
        };
        Ok(Some((ids::number_in(id), response)))
    }
}

fn put_payloads(payloads: &Payloads, out: &mut BytesMut) {
    out.put_u32_le(payloads.len() as u32);
    put_packed(payloads, out);
}

fn put_applied(applied: &CommittedBatch, out: &mut BytesMut) {
    out.put_u64_le(applied.term.0);
    out.put_u64_le(applied.first_index.0);
    out.put_u32_le(applied.count as u32);
    put_payloads(&applied.replies, out);
}

fn take_applied(mut body: Bytes) -> Result<CommittedBatch, InvalidMessage> {
    let (term, first_index) = (Term(get_u64(&mut body)?), LogIndex(get_u64(&mut body)?));
    let (count, replies) = (get_u32(&mut body)?, get_u32(&mut body)?);
    if count as usize > BATCH_COMMANDS_MAX || replies > count {
        return Err(InvalidMessage("too many commands or replies"));
    }
    let bytes = body.remaining();
    let replies = from_packed(replies, body, bytes);
    let replies = replies.ok_or(InvalidMessage("malformed replies"))?;
    Ok(CommittedBatch::new(term, first_index, count as usize, replies))
}

fn put_verification(result: &Verification, out: &mut BytesMut) {
    out.put_u32_le(result.shard.0);
    out.put_u64_le(result.index.0);
    for nodes in [&result.equal, &result.odd, &result.missing] {
        out.put_u16_le(nodes.len() as u16);
        nodes.iter().for_each(|node| out.put_u64_le(node.0));
    }
}

fn take_verification(mut body: Bytes) -> Result<Verification, InvalidMessage> {
    let (shard, index) = (ShardId(get_u32(&mut body)?), LogIndex(get_u64(&mut body)?));
    let mut lists = [const { Vec::new() }; 3];
    for nodes in &mut lists {
        for _ in 0..get_u16(&mut body)? {
            nodes.push(NodeId(get_u64(&mut body)?));
        }
    }
    finish(&body)?;
    Ok(digests::verification(shard, index, lists))
}
