//! [`Request`]: the messages from a client to a core.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::collections::payloads::{self, LENGTH_BYTES, from_packed};
use coracle_base::limits::{BATCH_BYTES_MAX, PAYLOAD_BYTES_MAX};
use coracle_base::{CoreId, Payloads, ShardId};

use super::{InvalidMessage, Probe, ids, kind, micros, put_message, put_start, take_message};
use crate::call::batch::{Replies, SealedBatch};
use crate::call::gate::{Gate, Pass};
use crate::transport::wire::body::{finish, get_u16, get_u32, get_u64};

/// The size limit of [`Request::Calls`]. It leaves room to give each call a header of its own.
const CALLS_BYTES_MAX: usize = 1 << 20;

/// The reply modes of a batch, indexed by their wire values.
const REPLIES: [Replies; 3] = [Replies::None, Replies::Last, Replies::All];

const UNKNOWN_KIND: InvalidMessage = InvalidMessage("unknown kind of request");
const MALFORMED_ROUND: InvalidMessage = InvalidMessage("a malformed or oversized round");

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Asks for a [`Description`](super::Description). It is the handshake and the heartbeat of a
    /// client, and always has the number 0.
    Describe,
    /// Asks which state machine layers (such as sessions) the core's shards have. See
    /// [`Response::layers`](super::Response::layers).
    Layers,
    /// Asks for the description of the node's application.
    Application,
    /// Asks for a [`Response::Progress`](super::Response::Progress) whenever later requests arrive
    /// slowly.
    ReportProgress,
    /// Proposes a payload to a shard.
    Propose(ShardId, Bytes),
    /// A linearizable query to the leader of a shard.
    Query(ShardId, Bytes),
    /// A query to any replica, with a maximum staleness. `None` accepts any staleness.
    QueryReplica(ShardId, Bytes, Option<Duration>),
    /// Stands for one request per payload, with consecutive numbers. A
    /// [`Response::BatchCommitted`](super::Response::BatchCommitted) answers several of them, even
    /// queries.
    Round(ShardId, Operation, Payloads),
    /// Like a round of proposals, for calls that share a
    /// [session header](coracle_shard::machine::layers::session::RoundHeader).
    Calls(ShardId, Payloads),
    /// Proposes a batch to a shard.
    Batch(ShardId, SealedBatch),
    /// Reads the feed of a shard, with an encoded [`Read`](coracle_shard::feed::Read).
    ReadLog(ShardId, Bytes),
    /// Ends the [`Request::ReadLog`] or the round of queries with the same number. It has no response.
    Cancel,
    /// Asks whether all nodes know the next three requests.
    HasGates,
    /// Asks for the [`Gate`] of this node's replica of a shard.
    Gate(ShardId),
    /// Gives the pass for the proposal, round or batch that follows with the same number. It has no
    /// response.
    Through(Pass),
    /// Asks the leader of a shard to revoke the pass of a holder, and to apply the proposals that have
    /// passed.
    Revoke(ShardId, u64),
    /// Asks the leader of a shard to compare the replicas, and to wait at most this long for them.
    Verify(ShardId, Duration),
    /// A question to the first core of a node about the shards that are created at run time. A node
    /// that runs no such shards gives an empty answer.
    Catalog(Bytes),
    /// A message from the [balancer](crate::balancer) of another node.
    Balancer(Bytes),
    /// Asks for the node's health report.
    HealthReports {
        /// Whether to include the reports of the nodes that it can reach.
        relay: bool,
    },
    /// Replaces the handshake, and asks to be connected to this core of the same node.
    Relay(CoreId),
    /// Replaces the handshake, and switches to the protocol of backups.
    Backup,
    /// Limits the rest of the connection to these rights, and has no response. A relay sends it first.
    Restrict(Bytes),
    /// A question from a client of Coracle 0.4.
    Probe(Probe),
}

/// The kind of the requests in a [round](Request::Round).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// [`Request::Propose`].
    Propose,
    /// [`Request::Query`].
    Query,
    /// [`Request::QueryReplica`] with this maximum staleness.
    QueryReplica(Option<Duration>),
}

impl Operation {
    /// Returns the request for a single `payload`.
    #[must_use]
    pub fn request(self, shard: ShardId, payload: Bytes) -> Request {
        match self {
            Self::Propose => Request::Propose(shard, payload),
            Self::Query => Request::Query(shard, payload),
            Self::QueryReplica(staleness) => Request::QueryReplica(shard, payload, staleness),
        }
    }

    /// Appends the fields that precede the payloads, and returns the kind of a single request.
    fn put(self, shard: ShardId, out: &mut BytesMut) -> u8 {
        let kind = match self {
            Self::Propose => kind::PROPOSE,
            Self::Query => kind::QUERY,
            Self::QueryReplica(staleness) => {
                out.put_u64_le(staleness.map_or(u64::MAX, micros));
                kind::QUERY_REPLICA
            }
        };
        out.put_u32_le(shard.0);
        kind
    }

    /// Consumes the fields that [`put`](Self::put) appends.
    fn take(kind: u8, body: &mut Bytes) -> Result<(Self, ShardId), InvalidMessage> {
        let operation = match kind {
            kind::PROPOSE => Self::Propose,
            kind::QUERY => Self::Query,
            kind::QUERY_REPLICA => match get_u64(body)? {
                u64::MAX => Self::QueryReplica(None),
                micros => Self::QueryReplica(Some(Duration::from_micros(micros))),
            },
            _ => return Err(UNKNOWN_KIND),
        };
        Ok((operation, take_shard(body)?))
    }
}

impl Request {
    /// Returns true if `received` starts with the header of a [`Request::Restrict`].
    pub(crate) fn is_restriction(received: &[u8]) -> bool {
        received.get(3) == Some(&kind::RESTRICT)
    }

    /// Returns true if the request may change the state of a shard.
    #[must_use]
    pub fn is_proposal(&self) -> bool {
        matches!(
            self,
            Self::Propose(..)
                | Self::Round(_, Operation::Propose, _)
                | Self::Calls(..)
                | Self::Batch(..)
        )
    }

    /// Appends this request to `out`. A client numbers the requests of a connection from 1. A payload
    /// must not exceed [`PAYLOAD_BYTES_MAX`].
    pub fn encode(&self, number: u64, out: &mut BytesMut) {
        let rest = self.encode_start(number, &[], out);
        out.put_slice(&rest);
    }

    /// Like [`encode`](Self::encode), but returns the end of the message instead of copying it.
    /// In a batch or a round, `header` is put before the first payload.
    #[must_use]
    pub fn encode_start(&self, number: u64, header: &[u8], out: &mut BytesMut) -> Bytes {
        let id = ids::id_of(self, number);
        let put_fields = |out: &mut BytesMut| self.put_fields(out);
        match self {
            Self::Propose(_, payload)
            | Self::Query(_, payload)
            | Self::QueryReplica(_, payload, _) => {
                put_start(id, out, put_fields, payload);
                payload.clone()
            }
            Self::Round(_, _, payloads) | Self::Calls(_, payloads) => {
                put_up_to(header, payloads, id, out, &put_fields)
            }
            Self::Batch(_, batch) => put_up_to(header, batch.commands(), id, out, &put_fields),
            _ => {
                put_message(id, out, put_fields);
                Bytes::new()
            }
        }
    }

    /// Appends the body up to any payloads, and returns its kind.
    fn put_fields(&self, out: &mut BytesMut) -> u8 {
        match self {
            Self::Describe
            | Self::Layers
            | Self::Application
            | Self::ReportProgress
            | Self::HasGates
            | Self::HealthReports { .. }
            | Self::Relay(_)
            | Self::Backup
            | Self::Probe(_) => kind::DESCRIBE,
            Self::Propose(shard, _) => Operation::Propose.put(*shard, out),
            Self::Query(shard, _) => Operation::Query.put(*shard, out),
            Self::QueryReplica(shard, _, staleness) => {
                Operation::QueryReplica(*staleness).put(*shard, out)
            }
            Self::Round(shard, operation, _) => {
                let at = out.len();
                out.put_u16_le(0);
                out[at] = operation.put(*shard, out);
                kind::ROUND
            }
            Self::Calls(shard, _) => {
                out.put_u32_le(shard.0);
                kind::CALLS
            }
            Self::Batch(shard, batch) => {
                let replies = REPLIES.iter().position(|replies| *replies == batch.replies());
                out.put_u32_le(shard.0);
                out.put_u16_le(replies.expect("all are listed") as u16);
                kind::BATCH
            }
            Self::ReadLog(shard, read) => {
                out.put_u32_le(shard.0);
                out.put_slice(read);
                kind::READ_LOG
            }
            Self::Cancel => kind::CANCEL,
            Self::Gate(shard) => {
                out.put_u32_le(shard.0);
                kind::GATE
            }
            Self::Through(pass) => {
                out.put_u64_le(pass.holder);
                out.put_slice(&pass.gate.encode());
                kind::THROUGH
            }
            Self::Revoke(shard, holder) => {
                out.put_u32_le(shard.0);
                out.put_u64_le(*holder);
                kind::REVOKE
            }
            Self::Verify(shard, wait) => {
                out.put_u32_le(shard.0);
                out.put_u64_le(micros(*wait));
                kind::VERIFY
            }
            Self::Catalog(message) => {
                out.put_slice(message);
                kind::CATALOG
            }
            Self::Balancer(message) => {
                out.put_slice(message);
                kind::BALANCER
            }
            Self::Restrict(rights) => {
                out.put_slice(rights);
                kind::RESTRICT
            }
        }
    }

    /// Consumes the next request from `received`, and returns it with the id for its response.
    /// Returns `None` if the request is incomplete.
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
        let request = match kind {
            kind::DESCRIBE => {
                finish(&body)?;
                ids::request_in(id)
            }
            kind::PROPOSE | kind::QUERY | kind::QUERY_REPLICA => {
                let (operation, shard) = Operation::take(kind, &mut body)?;
                operation.request(shard, body)
            }
            kind::ROUND => {
                let each = u8::try_from(get_u16(&mut body)?).map_err(|_| MALFORMED_ROUND)?;
                let (operation, shard) = Operation::take(each, &mut body)?;
                Self::Round(shard, operation, take_members(body)?)
            }
            kind::CALLS => Self::Calls(take_shard(&mut body)?, take_members(body)?),
            kind::BATCH => {
                let shard = take_shard(&mut body)?;
                let replies = REPLIES.get(usize::from(get_u16(&mut body)?));
                let replies = *replies.ok_or(InvalidMessage("unknown reply mode"))?;
                let batch = SealedBatch::from_packed(get_u32(&mut body)?, body, replies);
                Self::Batch(shard, batch.ok_or(InvalidMessage("a malformed or oversized batch"))?)
            }
            kind::READ_LOG => Self::ReadLog(take_shard(&mut body)?, body),
            kind::CANCEL => {
                finish(&body)?;
                Self::Cancel
            }
            kind::GATE => {
                let shard = take_shard(&mut body)?;
                finish(&body)?;
                Self::Gate(shard)
            }
            kind::THROUGH => {
                let holder = get_u64(&mut body)?;
                let gate = Gate::decode(&body).ok_or(InvalidMessage("a malformed gate"))?;
                Self::Through(Pass { gate, holder })
            }
            kind::REVOKE => {
                let (shard, holder) = (take_shard(&mut body)?, get_u64(&mut body)?);
                finish(&body)?;
                Self::Revoke(shard, holder)
            }
            kind::VERIFY => {
                let (shard, wait) = (take_shard(&mut body)?, get_u64(&mut body)?);
                finish(&body)?;
                Self::Verify(shard, Duration::from_micros(wait))
            }
            kind::CATALOG => Self::Catalog(body),
            kind::BALANCER => Self::Balancer(body),
            kind::RESTRICT => Self::Restrict(body),
            _ => return Err(UNKNOWN_KIND),
        };
        Ok(Some((id, request)))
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
    let rest =
        payloads::buffer(payloads).slice(if payloads.len() > 1 { LENGTH_BYTES } else { 0 }..);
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

fn take_shard(body: &mut Bytes) -> Result<ShardId, InvalidMessage> {
    Ok(ShardId(get_u32(body)?))
}

fn take_members(mut body: Bytes) -> Result<Payloads, InvalidMessage> {
    let count = get_u32(&mut body)?;
    if !(1..=crate::call::round::CALLS_MAX).contains(&(count as usize)) {
        return Err(MALFORMED_ROUND);
    }
    from_packed(count, body, PAYLOAD_BYTES_MAX).ok_or(MALFORMED_ROUND)
}
