//! Handshake messages, which identify both ends of a connection and accept or reject it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::{CoreId, NodeId, numbered};

use crate::identity::{ClusterIdentity, ClusterUuid, Phase};
use crate::limits::{CLUSTER_ID_BYTES_MAX, REFUSAL_TEXT_BYTES_MAX, STARTS_KEPT};
use crate::transport::members::{STARTS_SINCE, StartHistory};
use crate::transport::wire::body::{Problem, finish, get_u16, get_u32, get_u64};
use crate::transport::wire::fingerprint::Fingerprint;

/// A core's description of itself in a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The name that distinguishes the cluster from others, at most [`CLUSTER_ID_BYTES_MAX`] bytes.
    pub cluster_id: String,
    /// The node.
    pub node: NodeId,
    /// The sending core.
    pub core: CoreId,
    /// The node's number of cores.
    pub cores: u16,
    /// The cluster's number of shards.
    pub shards: u32,
    /// A random value chosen at each process start. It distinguishes a restarted node from a second
    /// node with the same id.
    pub instance: u128,
    /// The node's cluster, if it has one.
    pub identity: Option<ClusterIdentity>,
    /// The node's recent starts. Protocol versions before 10 do not carry them.
    pub starts: StartHistory,
    /// The protocol version of the handshake.
    pub protocol: u8,
}

numbered! {
    /// The reason why a handshake was rejected. The numeric values are part of the wire format.
    pub enum RefuseReason: u16 {
        /// The protocol version is not supported.
        Version = 1,
        /// The node belongs to a different cluster.
        Cluster = 2,
        /// The node is not a member of the cluster.
        UnknownNode = 3,
        /// Another process with the same node id is connected.
        DuplicateNode = 4,
        /// The core does not exist or is not the one this port belongs to.
        WrongCore = 5,
        /// The shard count differs.
        Shards = 6,
        /// A temporary condition, such as a shutdown or too many connections.
        Busy = 7,
        /// The node was removed from the cluster.
        Removed = 8,
        /// The node runs on an old copy of its data directory.
        OldCopy = 9,
    }
}

/// The reply to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloReply {
    /// The connection is accepted. Contains the responder's own `Hello`.
    Accepted(Hello),
    /// The connection is rejected and will be closed.
    Refused {
        /// The machine-readable reason.
        reason: RefuseReason,
        /// A message for the operator, truncated to [`REFUSAL_TEXT_BYTES_MAX`] bytes when sent.
        text: String,
    },
}

const ACCEPTED: u8 = 0;
const REFUSED: u8 = 1;

pub(crate) fn encode_hello(version: u8, hello: &Hello, out: &mut BytesMut) {
    out.put_u64_le(hello.node.0);
    out.put_u128_le(hello.instance);
    out.put_u32_le(hello.shards);
    out.put_u16_le(hello.cores);
    out.put_u16_le(hello.core.0);
    encode_text(&hello.cluster_id, CLUSTER_ID_BYTES_MAX, out);
    encode_identity(hello.identity, out);
    if version >= STARTS_SINCE {
        encode_starts(&hello.starts, out);
    }
}

pub(crate) fn encode_reply(version: u8, reply: &HelloReply, out: &mut BytesMut) {
    match reply {
        HelloReply::Accepted(hello) => {
            out.put_u8(ACCEPTED);
            encode_hello(version, hello, out);
        }
        HelloReply::Refused { reason, text } => {
            out.put_u8(REFUSED);
            out.put_u16_le(*reason as u16);
            encode_text(text, REFUSAL_TEXT_BYTES_MAX, out);
        }
    }
}

/// Decodes the body of a Hello. `fingerprint` is given for the frames that may end with one.
pub(crate) fn decode_hello(
    version: u8,
    mut body: Bytes,
    fingerprint: Option<&mut Fingerprint>,
) -> Result<Hello, Problem> {
    let node = NodeId(get_u64(&mut body)?);
    let instance = body.try_get_u128_le().map_err(|_| Problem::SHORT)?;
    let shards = get_u32(&mut body)?;
    let cores = get_u16(&mut body)?;
    let core = CoreId(get_u16(&mut body)?);
    let cluster_id = decode_text(&mut body, CLUSTER_ID_BYTES_MAX)?;
    let identity = decode_identity(&mut body)?;
    let starts =
        if version >= STARTS_SINCE { decode_starts(&mut body)? } else { StartHistory::default() };
    if let Some(fingerprint) = fingerprint {
        *fingerprint = Fingerprint::decode(&mut body)?;
    }
    finish(&body)?;
    if node.0 == 0 {
        return Err(Problem("node id 0"));
    }
    if core.0 >= cores {
        return Err(Problem("a core beyond the core count"));
    }
    Ok(Hello {
        cluster_id,
        node,
        core,
        cores,
        shards,
        instance,
        identity,
        starts,
        protocol: version,
    })
}

pub(crate) fn decode_reply(version: u8, mut body: Bytes) -> Result<HelloReply, Problem> {
    match body.try_get_u8().map_err(|_| Problem::SHORT)? {
        ACCEPTED => decode_hello(version, body, None).map(HelloReply::Accepted),
        REFUSED => {
            let number = get_u16(&mut body)?;
            let text = decode_text(&mut body, REFUSAL_TEXT_BYTES_MAX)?;
            finish(&body)?;
            let reason =
                RefuseReason::from_repr(number).ok_or(Problem("unknown refusal reason"))?;
            Ok(HelloReply::Refused { reason, text })
        }
        _ => Err(Problem("neither accepted nor refused")),
    }
}

const KNOWN: u8 = 1;
const FOUNDING: u8 = 2;
const SETTLED: u8 = 4;

/// Writes the flags and UUID of a cluster identity, or all zeros if there is none.
pub(crate) fn encode_identity(identity: Option<ClusterIdentity>, out: &mut BytesMut) {
    let Some(ClusterIdentity { uuid, phase, settled }) = identity else {
        return out.put_bytes(0, 17);
    };
    let founding = if phase == Phase::Founding { FOUNDING } else { 0 };
    out.put_u8(KNOWN | founding | if settled { SETTLED } else { 0 });
    out.put_u128_le(uuid.to_bits());
}

pub(crate) fn decode_identity(body: &mut Bytes) -> Result<Option<ClusterIdentity>, Problem> {
    let flags = body.try_get_u8().map_err(|_| Problem::SHORT)?;
    let bits = body.try_get_u128_le().map_err(|_| Problem::SHORT)?;
    if flags == 0 && bits == 0 {
        return Ok(None);
    }
    if flags & KNOWN == 0 || flags & !(KNOWN | FOUNDING | SETTLED) != 0 {
        return Err(Problem("unknown cluster flags"));
    }
    let phase = if flags & FOUNDING == 0 { Phase::Formed } else { Phase::Founding };
    let uuid = ClusterUuid::from_bits(bits);
    Ok(Some(ClusterIdentity { uuid, phase, settled: flags & SETTLED != 0 }))
}

fn encode_starts(starts: &StartHistory, out: &mut BytesMut) {
    out.put_u64_le(starts.origin);
    out.put_u64_le(starts.count);
    let recent = &starts.recent[..starts.recent.len().min(STARTS_KEPT)];
    out.put_u16_le(recent.len() as u16);
    for id in recent {
        out.put_u64_le(*id);
    }
}

fn decode_starts(body: &mut Bytes) -> Result<StartHistory, Problem> {
    let (origin, count) = (get_u64(body)?, get_u64(body)?);
    let listed = usize::from(get_u16(body)?);
    if listed > STARTS_KEPT {
        return Err(Problem("too many starts"));
    }
    let recent = (0..listed).map(|_| get_u64(body)).collect::<Result<_, _>>()?;
    Ok(StartHistory { origin, count, recent })
}

/// Writes a length-prefixed string, truncated at a character boundary if it exceeds `max`.
pub(crate) fn encode_text(text: &str, max: usize, out: &mut BytesMut) {
    let mut end = text.len().min(max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    out.put_u16_le(u16::try_from(end).expect("text limits are below 64 KiB"));
    out.put_slice(&text.as_bytes()[..end]);
}

pub(crate) fn decode_text(body: &mut Bytes, max: usize) -> Result<String, Problem> {
    let length = usize::from(get_u16(body)?);
    if length > max || length > body.len() {
        return Err(Problem("a text is longer than allowed, or than the frame"));
    }
    let bytes = body.split_to(length);
    let text = std::str::from_utf8(&bytes).map_err(|_| Problem("a text is not UTF-8"))?;
    Ok(text.to_owned())
}
