//! Decodes received bytes into frames.

use bytes::{Buf, Bytes, BytesMut};
use coracle_base::{NodeId, ShardId};
use coracle_raft::Message;

use crate::transport::members::{Floor, MemberList};
use crate::transport::wire::announcement::LeaderAnnouncement;
use crate::transport::wire::body::{self, Problem};
use crate::transport::wire::bundle::Bundle;
use crate::transport::wire::clocks::{ClockQuery, ClockReply};
use crate::transport::wire::error::WireError;
use crate::transport::wire::fingerprint::Fingerprint;
use crate::transport::wire::header::{FrameKind, HEADER_BYTES, Header};
use crate::transport::wire::heartbeat::{NodeHeartbeat, Reserves};
use crate::transport::wire::hello::{self, Hello, HelloReply};
use crate::transport::wire::leaders::{self, LeaderReport};
use crate::transport::wire::machines::{self, MachineNotes};
use crate::transport::wire::members;

/// A valid frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The handshake of the connecting side.
    Hello(Hello),
    /// The reply to `Hello`.
    HelloReply(HelloReply),
    /// A handshake that only requests the reply, after which the connection ends.
    Introduction(Hello),
    /// The handshake of a connection for downloading snapshots.
    SnapshotHello(Hello),
    /// The reply to `SnapshotHello`. If it accepts, the rest of the connection does not use frames.
    SnapshotHelloReply(HelloReply),
    /// The sender's member table.
    Members(MemberList),
    /// A node heartbeat, sent once per heartbeat interval.
    Pulse(NodeHeartbeat),
    /// A message between two replicas.
    Raft {
        /// The shard.
        shard: ShardId,
        /// The message. Payloads of entries are slices of the receive buffer.
        message: Message,
    },
    /// Asks which shards the given node leads, because the sender cannot reach that node.
    LeaderQuery(NodeId),
    /// The response to a leader query.
    LeaderReport(LeaderReport),
    /// Raft messages of any number of shards.
    Bundle(Bundle),
    /// The shards that the sender leads and that the receiver is not a member of.
    LeaderAnnouncement(LeaderAnnouncement),
    /// The versions and digests of state machines.
    MachineNotes(MachineNotes),
    /// Asks for the receiver's time.
    ClockQuery(ClockQuery),
    /// The sender's time.
    ClockReply(ClockReply),
}

/// The [`Frame`] variant that carries a [`NodeHeartbeat`].
pub use Frame::Pulse as NodeHeartbeatFrame;

/// A decoder that splits a byte stream into frames.
///
/// ```
/// use bytes::BytesMut;
/// use coracle_engine::transport::wire::FrameDecoder;
///
/// let mut decoder = FrameDecoder::new();
/// let mut received = BytesMut::from(&b"GET / HTTP/1.1\r\nHost: localhost\r\n"[..]);
/// assert!(decoder.decode(&mut received).is_err());
/// ```
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// The sender's protocol version, taken from its first frame.
    version: Option<u8>,
    /// The header of a frame whose body is still incomplete.
    header: Option<Header>,
    /// The memory headroom and the reserves in the latest node heartbeat.
    room: (Option<u64>, Reserves),
    floor: Option<Floor>,
    fingerprint: Fingerprint,
}

impl FrameDecoder {
    /// Creates a decoder for a new stream.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Consumes the next frame from the front of `received`. Returns `None` if the frame is
    /// incomplete. In that case, receive at least [`missing`](Self::missing) more bytes and call
    /// this again.
    ///
    /// # Errors
    ///
    /// Returns a [`WireError`] if the stream is not a sequence of valid frames. Close the
    /// connection, because the remaining bytes cannot be trusted.
    pub fn decode(&mut self, received: &mut BytesMut) -> Result<Option<Frame>, WireError> {
        let header = match self.header {
            Some(header) => header,
            None => match received.first_chunk() {
                Some(bytes) => Header::decode(bytes)?,
                None => return Ok(None),
            },
        };
        let spoken = *self.version.get_or_insert(header.version);
        if header.version != spoken {
            return Err(WireError::Version { found: header.version, expected: spoken });
        }
        if received.len() < HEADER_BYTES + header.length {
            self.header = Some(header);
            return Ok(None);
        }
        received.advance(HEADER_BYTES);
        self.finish(header, received.split_to(header.length).freeze()).map(Some)
    }

    /// Returns the body length of the frame whose header has arrived and whose body is incomplete.
    pub(crate) fn pending_body_bytes(&self) -> Option<usize> {
        self.header.map(|header| header.length)
    }

    /// Decodes the pending frame from a body that was received into a separate buffer.
    pub(crate) fn decode_pending(&mut self, body: Bytes) -> Result<Option<Frame>, WireError> {
        self.header.map(|header| self.finish(header, body)).transpose()
    }

    fn finish(&mut self, header: Header, body: Bytes) -> Result<Frame, WireError> {
        self.header = None;
        self.floor = header.floor;
        let Header { version, kind, shard, .. } = header;
        let mut room = self.room;
        let mut frame =
            decode_body(version, kind, shard, body.clone(), &mut room, &mut self.fingerprint);
        let computed = match &mut frame {
            Ok(Frame::Bundle(bundle)) => bundle.checksum(&body),
            _ => crc32fast::hash(&body),
        };
        if computed != header.body_checksum {
            let found = header.body_checksum;
            return Err(WireError::BodyChecksum { kind: kind as u8, shard, found, computed });
        }
        self.room = room;
        frame.map_err(|Problem(problem)| WireError::Malformed { kind: kind as u8, shard, problem })
    }

    /// Returns the sender's protocol version, once a frame has arrived.
    #[must_use]
    pub fn version(&self) -> Option<u8> {
        self.version
    }

    /// Returns the headroom under the sender's memory limit in bytes, according to the latest
    /// [`NodeHeartbeatFrame`]. Returns `None` if the sender has no limit.
    #[must_use]
    pub fn memory_room(&self) -> Option<u64> {
        self.room.0
    }

    /// Returns the sender's reserves, according to the same frame.
    #[must_use]
    pub fn reserves(&self) -> Reserves {
        self.room.1
    }

    /// Returns the sender's version floor, if the last frame was a handshake.
    #[must_use]
    pub fn floor(&self) -> Floor {
        self.floor.unwrap_or_default()
    }

    /// Returns the fingerprint in the last greeting.
    #[must_use]
    pub fn fingerprint(&self) -> &Fingerprint {
        &self.fingerprint
    }

    /// Returns the minimum number of bytes that `received` still needs to complete the next frame.
    #[must_use]
    pub fn missing(&self, received: &BytesMut) -> usize {
        let body = self.header.map_or(0, |header| header.length);
        (HEADER_BYTES + body).saturating_sub(received.len())
    }
}

fn decode_body(
    version: u8,
    kind: FrameKind,
    shard: ShardId,
    body: Bytes,
    room: &mut (Option<u64>, Reserves),
    fingerprint: &mut Fingerprint,
) -> Result<Frame, Problem> {
    match kind {
        FrameKind::Hello
        | FrameKind::HelloReply
        | FrameKind::Introduction
        | FrameKind::SnapshotHello
        | FrameKind::SnapshotHelloReply
        | FrameKind::Members
        | FrameKind::LeaderQuery
        | FrameKind::LeaderReport
        | FrameKind::LeaderAnnouncement
        | FrameKind::MachineNotes
        | FrameKind::ClockQuery
        | FrameKind::ClockReply
        | FrameKind::Bundle
        | FrameKind::NodeHeartbeat
            if shard != ShardId(0) =>
        {
            Err(Problem("this frame belongs to no shard"))
        }
        FrameKind::Hello => hello::decode_hello(version, body, Some(fingerprint)).map(Frame::Hello),
        FrameKind::HelloReply => hello::decode_reply(version, body).map(Frame::HelloReply),
        FrameKind::Introduction => {
            hello::decode_hello(version, body, Some(fingerprint)).map(Frame::Introduction)
        }
        FrameKind::SnapshotHello => {
            hello::decode_hello(version, body, None).map(Frame::SnapshotHello)
        }
        FrameKind::SnapshotHelloReply => {
            hello::decode_reply(version, body).map(Frame::SnapshotHelloReply)
        }
        FrameKind::Members => members::decode(body).map(Frame::Members),
        FrameKind::NodeHeartbeat => NodeHeartbeat::decode(body).map(|(heartbeat, reported)| {
            *room = reported;
            NodeHeartbeatFrame(heartbeat)
        }),
        FrameKind::LeaderQuery => leaders::decode_query(body).map(Frame::LeaderQuery),
        FrameKind::LeaderReport => LeaderReport::decode(body).map(Frame::LeaderReport),
        FrameKind::LeaderAnnouncement => {
            LeaderAnnouncement::decode(body).map(Frame::LeaderAnnouncement)
        }
        FrameKind::MachineNotes => machines::decode(body).map(Frame::MachineNotes),
        FrameKind::ClockQuery => ClockQuery::decode(body).map(Frame::ClockQuery),
        FrameKind::ClockReply => ClockReply::decode(body).map(Frame::ClockReply),
        FrameKind::Bundle => Bundle::decode(&body).map(Frame::Bundle),
        _ => match body::decode(kind, body)? {
            Some(message) => Ok(Frame::Raft { shard, message }),
            None => Err(Problem("not a Raft message")),
        },
    }
}
