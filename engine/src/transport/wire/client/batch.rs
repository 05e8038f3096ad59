//! Client protocol messages for batches. They are used only once a cluster's upgrade is complete,
//! because an older node closes the connection on an unknown kind of request.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{
    Cause, InvalidMessage, Request, Response, kind, micros, put_message, put_start, take_message,
};
use crate::call::gate::{Gate, Pass};
use crate::collections::payloads::LENGTH_BYTES;
use crate::limits::{
    BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, BATCH_REPLY_BYTES_MAX, PAYLOAD_BYTES_MAX,
    REFUSAL_TEXT_BYTES_MAX, REMOTE_REPLY_BYTES_MAX,
};
use crate::machine::digests::Verification;
use crate::transport::wire::body::{finish, get_u16, get_u32, get_u64};
use crate::transport::wire::hello::{decode_text, encode_text};
use crate::{
    CommittedBatch, CoreId, LogIndex, NodeId, Payloads, Replies, SealedBatch, ShardId, Term, feed,
};

/// Set in the id of a Describe message that is an [`AnyRequest::IsUpgraded`].
const IS_UPGRADED_BIT: u64 = 1 << 63;

/// Set in the id of a Describe message that is an [`AnyRequest::HealthReports`].
const HEALTH_BIT: u64 = 1 << 62;

/// Set with [`HEALTH_BIT`] if the reports of the other nodes are wanted too.
const RELAY_BIT: u64 = 1 << 61;

/// Set with [`IS_UPGRADED_BIT`] in the id of an [`AnyRequest::CanVerify`].
const CAN_VERIFY_BIT: u64 = 1 << 60;

/// Set with [`IS_UPGRADED_BIT`] in the id of an [`AnyRequest::HasRounds`].
const HAS_ROUNDS_BIT: u64 = 1 << 59;

/// The id of an [`AnyRequest::Relay`], without the core in its lowest 16 bits.
const CORE_RELAY_ID: u64 = IS_UPGRADED_BIT | 1 << 58;

/// The id of an [`AnyRequest::Backup`].
const BACKUP_ID: u64 = IS_UPGRADED_BIT | 1 << 57;

/// Set in the id of an [`AnyRequest::Application`].
const APPLICATION_BITS: u64 = IS_UPGRADED_BIT | 1 << 56;

/// Set in the id of an [`AnyRequest::HasGates`].
const HAS_GATES_BITS: u64 = IS_UPGRADED_BIT | 1 << 55;

/// Starts the answer to an [`AnyRequest::Application`].
const APPLICATION_TAG: &[u8] = &[5];

/// The id of the responses with which a node reports that requests are arriving slowly. It sends them
/// only after an [`AnyRequest::HasRounds`].
pub const RECEIVING_ID: u64 = u64::MAX;

/// The size limit of [`AnyRequest::Calls`]. It leaves room to give each call a header of its own.
const CALLS_BYTES_MAX: usize = 1 << 20;

/// The reply modes of a batch, indexed by their wire values.
const REPLIES: [Replies; 3] = [Replies::None, Replies::Last, Replies::All];

/// A request from a client of any version.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnyRequest {
    /// A request that all nodes understand.
    Basic(Request),
    /// Asks whether all nodes support batches and ordered session entries. It is safe to send to
    /// any node. See [`AnyResponse::is_upgraded`].
    IsUpgraded,
    /// Proposes a batch to a shard.
    Batch(ShardId, SealedBatch),
    /// Reads the commands that a shard keeps, with an encoded
    /// [`Read`](crate::durable::history::Read). It is sent only to shards that have
    /// [`Layer::Log`](crate::layers::Layer::Log), whose nodes all know it.
    ReadLog(ShardId, Bytes),
    /// Asks for the node's health report. It is safe to send to any node: one that has no report
    /// responds with something other than [`Response::Answer`].
    HealthReports {
        /// Whether to include the reports of the nodes that it can reach.
        relay: bool,
    },
    /// A message from the [balancer](crate::balancer) of another node. It is sent only once the
    /// cluster's upgrade is complete.
    Balancer(Bytes),
    /// A question to the first core of a node about the shards that are created at run time. It is
    /// sent only once the cluster's upgrade is complete. A node that runs no such shards gives an
    /// empty answer.
    Catalog(Bytes),
    /// Asks whether this node knows [`AnyRequest::Verify`]. It is safe to send to any node: an older
    /// one responds with something other than [`AnyResponse::CAN_VERIFY`].
    CanVerify,
    /// Asks the leader of a shard to compare the replicas, and to wait at most this long for them.
    Verify(ShardId, Duration),
    /// Asks whether all nodes support rounds. It is safe to send to any node.
    HasRounds,
    /// Stands for one request per payload, with consecutive ids. The first field is such a request
    /// without a payload. [`AnyResponse::Committed`] answers several of them, even queries.
    Round(Request, Payloads),
    /// Like a round of proposals, for calls that share a [session header](crate::layers::session::RoundHeader).
    Calls(ShardId, Payloads),
    /// Ends the [`AnyRequest::ReadLog`] or the round of queries with the same id. It needs rounds.
    Cancel,
    /// Replaces the handshake, and asks to be connected to this core of the same node. An older node
    /// responds with something other than a description of that core.
    Relay(CoreId),
    /// Replaces the handshake, and switches to the protocol of backups. An older node responds with
    /// something other than [`AnyResponse::SERVES_BACKUPS`].
    Backup,
    /// Asks for the description of the node's application. It is safe to send to any node.
    Application,
    /// Limits the rest of the connection to these rights, and has no response. A relay sends it first.
    Restrict(Bytes),
    /// Asks whether all nodes know the next three requests. It is safe to send to any node.
    HasGates,
    /// Asks for the [`Gate`] of this node's replica of a shard.
    Gate(ShardId),
    /// Gives the pass for the proposal, round or batch that follows with the same id. It has no response.
    Through(Pass),
    /// Asks the leader of a shard to revoke the pass of a holder, and to apply the proposals that have passed.
    Revoke(ShardId, u64),
}

/// A response from a node of any version.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnyResponse {
    /// A response that all clients understand. A batch gets [`Response::Failed`] if no command is
    /// known to be applied.
    Basic(Response),
    /// The whole batch is applied.
    Committed(CommittedBatch),
    /// A prefix of the batch is applied. The cause and the message describe the remaining commands.
    Interrupted(CommittedBatch, Cause, String),
    /// The whole batch is committed, but a state machine layer dropped one command as malformed.
    /// Contains the command's position and the reason.
    Dropped(u32, String),
    /// The response to [`AnyRequest::Verify`].
    Verified(Box<Verification>),
    /// Records of a feed as they are stored. Decoding verifies them, and returns those before any
    /// damage as a [`Response::Answer`].
    Records(Bytes),
}

impl AnyRequest {
    /// Returns the id to use for this request when it is request `number` on its connection.
    #[must_use]
    pub fn id(&self, number: u64) -> u64 {
        match self {
            Self::IsUpgraded => number | IS_UPGRADED_BIT,
            Self::CanVerify => number | IS_UPGRADED_BIT | CAN_VERIFY_BIT,
            Self::HasRounds => number | IS_UPGRADED_BIT | HAS_ROUNDS_BIT,
            Self::HasGates => number | HAS_GATES_BITS,
            Self::Backup => BACKUP_ID,
            Self::Application => number | APPLICATION_BITS,
            Self::Relay(core) => CORE_RELAY_ID | u64::from(core.0),
            Self::HealthReports { relay: false } => number | HEALTH_BIT,
            Self::HealthReports { relay: true } => number | HEALTH_BIT | RELAY_BIT,
            Self::Basic(_)
            | Self::Batch(..)
            | Self::ReadLog(..)
            | Self::Balancer(_)
            | Self::Catalog(_)
            | Self::Round(..)
            | Self::Calls(..)
            | Self::Cancel
            | Self::Restrict(_)
            | Self::Gate(_)
            | Self::Through(_)
            | Self::Revoke(..)
            | Self::Verify(..) => number,
        }
    }

    /// Returns true if `received` starts with the header of an [`AnyRequest::Restrict`].
    pub(crate) fn is_restriction(received: &[u8]) -> bool {
        received.get(3) == Some(&kind::RESTRICT)
    }

    /// Returns true if the request may change the state of a shard.
    #[must_use]
    pub fn is_proposal(&self) -> bool {
        matches!(
            self,
            Self::Basic(Request::Propose(..))
                | Self::Round(Request::Propose(..), _)
                | Self::Calls(..)
                | Self::Batch(..)
        )
    }

    /// Appends this request to `out`, with an id from [`AnyRequest::id`].
    pub fn encode(&self, id: u64, out: &mut BytesMut) {
        let rest = self.encode_start(id, &[], out);
        out.put_slice(&rest);
    }

    /// Like [`encode`](Self::encode), but returns the end of the message instead of copying it.
    /// In a batch or a round, `header` is put before the first payload.
    #[must_use]
    pub fn encode_start(&self, id: u64, header: &[u8], out: &mut BytesMut) -> Bytes {
        match self {
            Self::Basic(Request::Propose(shard, payload)) => {
                let fields = Request::Propose(*shard, Bytes::new());
                put_start(id, out, |out| fields.put_body(out), payload);
                return payload.clone();
            }
            Self::Basic(request) => request.encode(id, out),
            Self::IsUpgraded
            | Self::CanVerify
            | Self::HasRounds
            | Self::HasGates
            | Self::Relay(_)
            | Self::Backup
            | Self::Application
            | Self::HealthReports { .. } => Request::Describe.encode(id, out),
            Self::Batch(shard, batch) => {
                return put_up_to(header, batch.commands(), id, out, &|out| {
                    let replies = REPLIES.iter().position(|replies| *replies == batch.replies());
                    out.put_u32_le(shard.0);
                    out.put_u16_le(replies.expect("all are listed") as u16);
                    kind::BATCH
                });
            }
            Self::Round(each, payloads) => {
                return put_up_to(header, payloads, id, out, &|out| {
                    let at = out.len();
                    out.put_u16_le(0);
                    out[at] = each.put_body(out);
                    kind::ROUND
                });
            }
            Self::Calls(shard, calls) => {
                return put_up_to(header, calls, id, out, &|out| {
                    out.put_u32_le(shard.0);
                    kind::CALLS
                });
            }
            Self::Cancel => put_message(id, out, |_| kind::CANCEL),
            Self::ReadLog(shard, read) => put_message(id, out, |out| {
                out.put_u32_le(shard.0);
                out.put_slice(read);
                kind::READ_LOG
            }),
            Self::Balancer(message) => put_message(id, out, |out| {
                out.put_slice(message);
                kind::BALANCER
            }),
            Self::Catalog(message) => put_message(id, out, |out| {
                out.put_slice(message);
                kind::CATALOG
            }),
            Self::Restrict(rights) => put_message(id, out, |out| {
                out.put_slice(rights);
                kind::RESTRICT
            }),
            Self::Gate(shard) => put_message(id, out, |out| {
                out.put_u32_le(shard.0);
                kind::GATE
            }),
            Self::Through(pass) => put_message(id, out, |out| {
                out.put_u64_le(pass.holder);
                out.put_slice(&pass.gate.encode());
                kind::THROUGH
            }),
            Self::Revoke(shard, holder) => put_message(id, out, |out| {
                out.put_u32_le(shard.0);
                out.put_u64_le(*holder);
                kind::REVOKE
            }),
            Self::Verify(shard, wait) => put_message(id, out, |out| {
                out.put_u32_le(shard.0);
                out.put_u64_le(micros(*wait));
                kind::VERIFY
            }),
        }
        Bytes::new()
    }

    /// Consumes the next request and its id from `received`. Returns `None` if the request is
    /// incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidMessage`] if the bytes violate the protocol.
    pub fn decode(received: &mut BytesMut) -> Result<Option<(u64, Self)>, InvalidMessage> {
        let limit = |kind| match kind {
            kind::BATCH | kind::ROUND => BATCH_BYTES_MAX,
            kind::CALLS => CALLS_BYTES_MAX,
            _ => PAYLOAD_BYTES_MAX,
        };
        let Some((id, kind, mut body)) = take_message(received, limit)? else { return Ok(None) };
        let request = if kind == kind::BATCH {
            let shard = ShardId(get_u32(&mut body)?);
            let replies = REPLIES.get(usize::from(get_u16(&mut body)?));
            let replies = *replies.ok_or(InvalidMessage("unknown reply mode"))?;
            let batch = SealedBatch::from_packed(get_u32(&mut body)?, body, replies);
            Self::Batch(shard, batch.ok_or(InvalidMessage("a malformed or oversized batch"))?)
        } else if kind == kind::ROUND {
            take_round(body)?
        } else if kind == kind::CALLS {
            Self::Calls(ShardId(get_u32(&mut body)?), take_members(body)?)
        } else if kind == kind::CANCEL {
            finish(&body).map(|()| Self::Cancel)?
        } else if kind == kind::READ_LOG {
            Self::ReadLog(ShardId(get_u32(&mut body)?), body)
        } else if kind == kind::BALANCER {
            Self::Balancer(body)
        } else if kind == kind::CATALOG {
            Self::Catalog(body)
        } else if kind == kind::RESTRICT {
            Self::Restrict(body)
        } else if kind == kind::GATE {
            let shard = ShardId(get_u32(&mut body)?);
            finish(&body)?;
            Self::Gate(shard)
        } else if kind == kind::THROUGH {
            let holder = get_u64(&mut body)?;
            let gate = Gate::decode(&body).ok_or(InvalidMessage("a malformed gate"))?;
            Self::Through(Pass { gate, holder })
        } else if kind == kind::REVOKE {
            let (shard, holder) = (get_u32(&mut body)?, get_u64(&mut body)?);
            finish(&body)?;
            Self::Revoke(ShardId(shard), holder)
        } else if kind == kind::VERIFY {
            let (shard, wait) = (get_u32(&mut body)?, get_u64(&mut body)?);
            finish(&body)?;
            Self::Verify(ShardId(shard), Duration::from_micros(wait))
        } else {
            match Request::from_body(kind, body)? {
                Request::Describe if id == BACKUP_ID => Self::Backup,
                Request::Describe if id >> 16 == CORE_RELAY_ID >> 16 => {
                    Self::Relay(CoreId(id as u16))
                }
                Request::Describe if id >> 56 == APPLICATION_BITS >> 56 => Self::Application,
                Request::Describe if id >> 55 == HAS_GATES_BITS >> 55 => Self::HasGates,
                Request::Describe if id & IS_UPGRADED_BIT != 0 => match id & CAN_VERIFY_BIT {
                    0 if id & HAS_ROUNDS_BIT != 0 => Self::HasRounds,
                    0 => Self::IsUpgraded,
                    _ => Self::CanVerify,
                },
                Request::Describe if id & HEALTH_BIT != 0 => {
                    Self::HealthReports { relay: id & RELAY_BIT != 0 }
                }
                request => Self::Basic(request),
            }
        };
        Ok(Some((id, request)))
    }
}

impl AnyResponse {
    /// The response of a node that accepts an [`AnyRequest::Backup`].
    pub const SERVES_BACKUPS: Self = Self::Basic(Response::Answer(Bytes::from_static(&[4])));

    /// The response to [`AnyRequest::CanVerify`].
    pub const CAN_VERIFY: Self = Self::Basic(Response::Answer(Bytes::from_static(&[2])));

    /// The positive response to [`AnyRequest::HasRounds`].
    pub const HAS_ROUNDS: Self = Self::Basic(Response::Answer(Bytes::from_static(&[3])));

    /// The positive response to [`AnyRequest::HasGates`].
    pub const HAS_GATES: Self = Self::Basic(Response::Answer(Bytes::from_static(&[6])));

    pub(crate) fn of_application(description: &[u8]) -> Self {
        Self::Basic(Response::Answer([APPLICATION_TAG, description].concat().into()))
    }

    /// Decodes the response to an [`AnyRequest::Application`]. Returns `None` for an older node.
    #[must_use]
    pub fn application(&self) -> Option<Bytes> {
        let Self::Basic(Response::Answer(answer)) = self else { return None };
        Some(answer.slice_ref(answer.strip_prefix(APPLICATION_TAG)?))
    }

    /// Creates the response to [`AnyRequest::IsUpgraded`].
    #[must_use]
    pub fn upgraded(is_upgraded: bool) -> Self {
        Self::Basic(Response::Answer(Bytes::from_static(if is_upgraded { &[1] } else { &[0] })))
    }

    /// Decodes the response to [`AnyRequest::IsUpgraded`]. Returns `None` if the responding node is
    /// itself too old.
    #[must_use]
    pub fn is_upgraded(&self) -> Option<bool> {
        let Self::Basic(Response::Answer(answer)) = self else { return None };
        Some(answer[..] == [1])
    }

    /// Appends this response to `out`.
    pub fn encode(&self, id: u64, out: &mut BytesMut) {
        match self {
            Self::Basic(response) => response.encode(id, out),
            Self::Committed(applied) => put_message(id, out, |out| {
                put_applied(applied, out);
                kind::BATCH_COMMITTED
            }),
            Self::Interrupted(applied, cause, text) => put_message(id, out, |out| {
                out.put_u16_le(*cause as u16);
                encode_text(text, REFUSAL_TEXT_BYTES_MAX, out);
                put_applied(applied, out);
                kind::BATCH_INTERRUPTED
            }),
            Self::Dropped(position, text) => put_message(id, out, |out| {
                out.put_u32_le(*position);
                encode_text(text, REFUSAL_TEXT_BYTES_MAX, out);
                kind::BATCH_DROPPED
            }),
            Self::Verified(result) => put_message(id, out, |out| {
                put_verification(result, out);
                kind::VERIFIED
            }),
            Self::Records(records) => {
                Self::encode_records_start(records, id, out);
                out.put_slice(records);
            }
        }
    }

    /// Appends an [`AnyResponse::Records`] without the `records`, which the caller sends next.
    pub(crate) fn encode_records_start(records: &[u8], id: u64, out: &mut BytesMut) {
        put_start(id, out, |_| kind::RECORDS, records);
    }

    /// Consumes the next response and its id from `received`. Returns `None` if the response is
    /// incomplete.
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
            kind::BATCH_COMMITTED => Self::Committed(take_applied(body)?),
            kind::BATCH_INTERRUPTED => {
                let cause = Cause::take(&mut body)?;
                let text = decode_text(&mut body, REFUSAL_TEXT_BYTES_MAX)?;
                Self::Interrupted(take_applied(body)?, cause, text)
            }
            kind::BATCH_DROPPED => {
                let position = get_u32(&mut body)?;
                let text = decode_text(&mut body, REFUSAL_TEXT_BYTES_MAX)?;
                finish(&body)?;
                Self::Dropped(position, text)
            }
            kind::VERIFIED => Self::Verified(Box::new(take_verification(body)?)),
            kind::RECORDS => match feed::intact_bytes(&body) {
                0 => return Err(InvalidMessage("record checksum mismatch")),
                bytes => Self::Basic(Response::Answer(body.split_to(bytes))),
            },
            _ => Self::Basic(Response::from_body(kind, body)?),
        };
        Ok(Some((id, response)))
    }
}

/// Appends a message that ends with `payloads`, except for their buffer, which it returns.
fn put_up_to(
    header: &[u8],
    payloads: &Payloads,
    id: u64,
    out: &mut BytesMut,
    put_fields: &dyn Fn(&mut BytesMut) -> u8,
) -> Bytes {
    let first = payloads.iter().next().unwrap_or_default();
    let rest = payloads.buffer().slice(if payloads.len() > 1 { LENGTH_BYTES } else { 0 }..);
    let put_body = |out: &mut BytesMut| {
        let kind = put_fields(out);
        out.put_u32_le(payloads.len() as u32);
        out.put_u32_le((header.len() + first.len()) as u32);
        out.put_slice(header);
        kind
    };
    put_start(id, out, put_body, &rest);
    rest
}

const MALFORMED_ROUND: InvalidMessage = InvalidMessage("a malformed or oversized round");

fn take_round(mut body: Bytes) -> Result<AnyRequest, InvalidMessage> {
    let kind = u8::try_from(get_u16(&mut body)?).map_err(|_| MALFORMED_ROUND)?;
    let mut each = Request::from_body(kind, body)?;
    let body = std::mem::take(each.payload_mut().ok_or(MALFORMED_ROUND)?);
    Ok(AnyRequest::Round(each, take_members(body)?))
}

fn take_members(mut body: Bytes) -> Result<Payloads, InvalidMessage> {
    let count = get_u32(&mut body)?;
    if !(1..=crate::call::round::CALLS_MAX).contains(&(count as usize)) {
        return Err(MALFORMED_ROUND);
    }
    Payloads::from_packed(count, body, PAYLOAD_BYTES_MAX).ok_or(MALFORMED_ROUND)
}

fn put_payloads(payloads: &Payloads, out: &mut BytesMut) {
    out.put_u32_le(payloads.len() as u32);
    payloads.put_packed(out);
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
    let replies = Payloads::from_packed(replies, body, bytes);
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
    Ok(Verification::new(shard, index, lists))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;
    use crate::Batch;
    use crate::transport::wire::HEADER_BYTES;

    fn encoded(encode: impl FnOnce(&mut BytesMut)) -> BytesMut {
        let mut out = BytesMut::new();
        encode(&mut out);
        out
    }

    fn request(batch: Batch) -> AnyRequest {
        AnyRequest::Batch(ShardId(3), batch.with_replies(Replies::All).seal().unwrap())
    }

    #[test]
    fn messages_match_the_golden_file_and_decode_again() {
        let batches = include_str!("../../../../testdata/wire/client-v1-batches.txt");
        let verify = include_str!("../../../../testdata/wire/client-v1-verify.txt");
        let rounds = include_str!("../../../../testdata/wire/client-v1-rounds.txt");
        let mut golden = batches.lines().chain(verify.lines()).chain(rounds.lines());
        let mut compare = |bytes: &[u8]| {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(golden.next().unwrap().split_once(' ').unwrap().1, hex);
        };
        for request in [AnyRequest::IsUpgraded, request(["hi", ""].into_iter().collect())] {
            let mut bytes = encoded(|out| request.encode(request.id(7), out));
            compare(&bytes);
            assert_eq!(AnyRequest::decode(&mut bytes), Ok(Some((request.id(7), request))));
        }
        let applied = CommittedBatch::new(Term(5), LogIndex(9), 2, ["hi"].into_iter().collect());
        for response in [
            AnyResponse::Committed(applied.clone()),
            AnyResponse::Interrupted(applied, Cause::OutcomeUnknown, "hi".into()),
            AnyResponse::Dropped(1, "hi".into()),
            AnyResponse::CAN_VERIFY,
            AnyResponse::Verified(Box::new(Verification::new(
                ShardId(3),
                LogIndex(9),
                [vec![NodeId(1), NodeId(2)], vec![NodeId(3)], vec![]],
            ))),
        ] {
            let mut bytes = encoded(|out| response.encode(7, out));
            compare(&bytes);
            assert_eq!(AnyResponse::decode(&mut bytes), Ok(Some((7, response))));
        }
        for request in [
            AnyRequest::CanVerify,
            AnyRequest::Verify(ShardId(3), Duration::from_millis(5)),
            AnyRequest::HasRounds,
            AnyRequest::Round(
                Request::Propose(ShardId(3), Bytes::new()),
                ["hi", ""].into_iter().collect(),
            ),
            AnyRequest::Round(
                Request::QueryReplica(ShardId(3), Bytes::new(), None),
                Bytes::from("hi").into(),
            ),
            AnyRequest::Cancel,
            AnyRequest::Relay(CoreId(2)),
            AnyRequest::Calls(ShardId(3), ["hi", ""].into_iter().collect()),
            AnyRequest::HasGates,
            AnyRequest::Gate(ShardId(3)),
            AnyRequest::Through(Pass { gate: Gate::CLOSED, holder: 9 }),
            AnyRequest::Revoke(ShardId(3), 9),
        ] {
            let mut bytes = encoded(|out| request.encode(request.id(7), out));
            compare(&bytes);
            assert_eq!(AnyRequest::decode(&mut bytes), Ok(Some((request.id(7), request))));
        }
    }

    #[test]
    fn the_largest_batch_is_received_into_one_buffer_and_not_copied() {
        let request = request(std::iter::repeat_n(vec![7; (1 << 20) - 4], 4).collect());
        let bytes = encoded(|out| request.encode(1, out));
        let mut received = BytesMut::from(&bytes[..HEADER_BYTES + 100]);
        assert_eq!(AnyRequest::decode(&mut received), Ok(None));
        assert_eq!(received.capacity(), bytes.len());
        received.extend_from_slice(&bytes[received.len()..]);
        let place = received.as_ptr_range();
        let (_, decoded) = AnyRequest::decode(&mut received).unwrap().unwrap();
        let AnyRequest::Batch(_, batch) = &decoded else { panic!("not a batch") };
        assert!(batch.commands().iter().all(|command| place.contains(&command.as_ptr())));
        assert!(decoded == request && received.is_empty());
    }

    proptest! {
        #[test]
        fn a_changed_body_is_refused_or_encodes_the_same(
            commands in prop::collection::vec(prop::collection::vec(0_u8..3, 0..3), 1..4),
            (at, byte) in any::<(prop::sample::Index, u8)>(),
        ) {
            let change = |mut message: BytesMut| {
                let (kind, mut body) = (message[3], message.split_off(HEADER_BYTES));
                *at.get_mut(&mut body) = byte;
                encoded(|out| put_message(1, out, |out| { out.put_slice(&body); kind }))
            };
            let round = AnyRequest::Round(Request::Query(ShardId(3), Bytes::new()), commands.iter().collect());
            for request in [request(commands.iter().collect()), round] {
                let message = change(encoded(|out| request.encode(1, out)));
                if let Ok(request) = AnyRequest::decode(&mut message.clone()) {
                    prop_assert_eq!(encoded(|out| request.unwrap().1.encode(1, out)), message);
                }
            }
            let applied = CommittedBatch::new(Term(1), LogIndex(1), 3, commands.iter().collect());
            let response = AnyResponse::Interrupted(applied, Cause::Elsewhere, String::new());
            let message = change(encoded(|out| response.encode(1, out)));
            if let Ok(response) = AnyResponse::decode(&mut message.clone()) {
                prop_assert_eq!(encoded(|out| response.unwrap().1.encode(1, out)), message);
            }
        }
    }
}
