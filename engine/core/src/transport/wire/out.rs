//! Encodes outgoing frames. Small frames are coalesced into one buffer, and large payloads are
//! included by reference.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::collections::recycler::Recycler;
use coracle_base::limits::RECEIVE_CHUNK_BYTES;
use coracle_base::{NodeId, ShardId};
use coracle_raft::{Append, EntryRun, Message};

use crate::identity::ClusterIdentity;
use crate::limits::{BUNDLE_BYTES_MAX, GATHER_BYTES_MIN, OUT_BYTES_KEPT};
use crate::transport::members::{Floor, MemberRecord};
use crate::transport::version::{VERSION, VERSION_MIN};
use crate::transport::wire::announcement::LeaderAnnouncement;
use crate::transport::wire::body::{append_bytes, encode_fixed, kind_of};
use crate::transport::wire::bundle::{self, RANGE_BYTES};
use crate::transport::wire::clocks::{ClockQuery, ClockReply};
use crate::transport::wire::error::EncodeError;
use crate::transport::wire::fingerprint::Fingerprint;
use crate::transport::wire::header::{FrameKind, HEADER_BYTES, Header};
use crate::transport::wire::heartbeat::{NodeHeartbeat, Reserves};
use crate::transport::wire::hello::{self, Hello, HelloReply};
use crate::transport::wire::leaders::LeaderReport;
use crate::transport::wire::machines::{self, Note};
use crate::transport::wire::members;

/// The ordered send buffer of one connection. New frames are encoded at the end. A payload of
/// [`GATHER_BYTES_MIN`] bytes or more is not copied, and becomes a separate element of a gather
/// write.
#[derive(Debug)]
pub struct OutBuf {
    /// The receiver's protocol version.
    version: u8,
    /// The version floor to report in handshakes.
    floor: Option<Floor>,
    fingerprint: Fingerprint,
    pieces: Vec<Bytes>,
    /// The newest bytes, which are sent after all of `pieces`.
    tail: BytesMut,
    /// The position in `tail` of a bundle that can accept more messages. Its header is not written
    /// yet.
    open_bundle: Option<usize>,
    /// The number that the receiver would give to the next append in the open bundle.
    next_number: Option<u64>,
    /// The numbers that follow `tail` in the open bundle as one acknowledgement.
    acknowledged: Range<u64>,
    recycler: Recycler,
    bytes: usize,
}

impl Default for OutBuf {
    fn default() -> Self {
        Self::speaking(VERSION)
    }
}

impl OutBuf {
    /// Creates an empty buffer for the newest protocol version.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty buffer for a receiver that uses protocol `version`.
    #[must_use]
    pub fn speaking(version: u8) -> Self {
        assert!((VERSION_MIN..=VERSION).contains(&version), "version {version}");
        Self {
            version,
            floor: None,
            fingerprint: Fingerprint::default(),
            pieces: Vec::new(),
            tail: BytesMut::new(),
            open_bundle: None,
            next_number: None,
            acknowledged: 0..0,
            recycler: Recycler::default(),
            bytes: 0,
        }
    }

    /// Sets the version floor to report in later handshakes.
    pub fn set_floor(&mut self, floor: Floor) {
        self.floor = Some(floor);
    }

    /// Sets the fingerprint to send in later greetings.
    pub fn set_fingerprint(&mut self, fingerprint: Fingerprint) {
        self.fingerprint = fingerprint;
    }

    /// Returns the number of bytes waiting to be sent.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `true` if no bytes are waiting to be sent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Frees the excess capacity of a buffer that grew large and is now empty.
    pub(crate) fn give_back(&mut self) {
        if self.recycler.release_if_idle()
            && self.is_empty()
            && self.tail.capacity() > OUT_BYTES_KEPT
        {
            self.tail = BytesMut::new();
        }
    }

    /// Moves all buffered data to the end of `pieces`, for one gather write.
    pub fn take(&mut self, pieces: &mut Vec<Bytes>) {
        self.close_bundle(&[]);
        self.cut();
        pieces.append(&mut self.pieces);
        self.bytes = 0;
    }

    /// Adds a `Hello` frame.
    ///
    /// # Errors
    ///
    /// Does not fail with [`EncodeError::TooLong`] in practice, because the fields are truncated to
    /// their limits.
    pub fn push_hello(&mut self, hello: &Hello) -> Result<(), EncodeError> {
        let start = self.begin();
        hello::encode_hello(self.version, hello, &mut self.tail);
        self.fingerprint.encode(&mut self.tail);
        self.finish(start, FrameKind::Hello, ShardId(0))
    }

    /// Adds an introduction: a handshake that only requests the reply.
    ///
    /// # Errors
    ///
    /// Same as [`OutBuf::push_hello`].
    pub fn push_introduction(&mut self, hello: &Hello) -> Result<(), EncodeError> {
        let start = self.begin();
        hello::encode_hello(self.version, hello, &mut self.tail);
        self.fingerprint.encode(&mut self.tail);
        self.finish(start, FrameKind::Introduction, ShardId(0))
    }

    /// Adds the handshake of a snapshot connection.
    ///
    /// # Errors
    ///
    /// Same as [`OutBuf::push_hello`].
    pub fn push_snapshot_hello(&mut self, hello: &Hello) -> Result<(), EncodeError> {
        let start = self.begin();
        hello::encode_hello(self.version, hello, &mut self.tail);
        self.finish(start, FrameKind::SnapshotHello, ShardId(0))
    }

    /// Adds the reply to the handshake of a snapshot connection.
    ///
    /// # Errors
    ///
    /// Same as [`OutBuf::push_hello`].
    pub fn push_snapshot_hello_reply(&mut self, reply: &HelloReply) -> Result<(), EncodeError> {
        let start = self.begin();
        hello::encode_reply(self.version, reply, &mut self.tail);
        self.finish(start, FrameKind::SnapshotHelloReply, ShardId(0))
    }

    /// Adds a node heartbeat.
    ///
    /// # Errors
    ///
    /// Never fails with [`EncodeError::TooLong`], because heartbeats are short.
    pub fn push_node_heartbeat(&mut self, heartbeat: &NodeHeartbeat) -> Result<(), EncodeError> {
        self.push_heartbeat(heartbeat, None)
    }

    /// Adds a node heartbeat with the headroom under the sender's memory limit in bytes, if it has
    /// a limit.
    ///
    /// # Errors
    ///
    /// Same as [`OutBuf::push_node_heartbeat`].
    pub fn push_heartbeat(
        &mut self,
        heartbeat: &NodeHeartbeat,
        memory_room: Option<u64>,
    ) -> Result<(), EncodeError> {
        self.push_heartbeat_with_reserves(heartbeat, memory_room, Reserves::default())
    }

    /// Like [`OutBuf::push_heartbeat`], with the sender's reserves.
    pub fn push_heartbeat_with_reserves(
        &mut self,
        heartbeat: &NodeHeartbeat,
        memory_room: Option<u64>,
        reserves: Reserves,
    ) -> Result<(), EncodeError> {
        let start = self.begin();
        heartbeat.encode((memory_room, reserves), &mut self.tail);
        self.finish(start, FrameKind::NodeHeartbeat, ShardId(0))
    }

    /// Adds the reply to a handshake.
    ///
    /// # Errors
    ///
    /// Same as [`OutBuf::push_hello`].
    pub fn push_hello_reply(&mut self, reply: &HelloReply) -> Result<(), EncodeError> {
        let start = self.begin();
        hello::encode_reply(self.version, reply, &mut self.tail);
        self.finish(start, FrameKind::HelloReply, ShardId(0))
    }

    /// Adds a member table.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLong`] and adds nothing if the records exceed the size limit of a
    /// member table.
    pub fn push_members<'a>(
        &mut self,
        identity: Option<ClusterIdentity>,
        records: impl ExactSizeIterator<Item = &'a MemberRecord>,
    ) -> Result<(), EncodeError> {
        let start = self.begin();
        members::encode(identity, records, &mut self.tail);
        self.finish(start, FrameKind::Members, ShardId(0))
    }

    /// Adds a request for the shards that `node` leads.
    pub(crate) fn push_leader_query(&mut self, node: NodeId) -> Result<(), EncodeError> {
        let start = self.begin();
        self.tail.put_u64_le(node.0);
        self.finish(start, FrameKind::LeaderQuery, ShardId(0))
    }

    /// Adds a query for the receiver's time.
    pub fn push_clock_query(&mut self, query: ClockQuery) -> Result<(), EncodeError> {
        let start = self.begin();
        query.encode(&mut self.tail);
        self.finish(start, FrameKind::ClockQuery, ShardId(0))
    }

    /// Adds the response to a query for the time.
    pub fn push_clock_reply(&mut self, reply: ClockReply) -> Result<(), EncodeError> {
        let start = self.begin();
        reply.encode(&mut self.tail);
        self.finish(start, FrameKind::ClockReply, ShardId(0))
    }

    /// Adds the response to a leader query.
    pub(crate) fn push_leader_report(&mut self, report: &LeaderReport) -> Result<(), EncodeError> {
        let start = self.begin();
        report.encode(&mut self.tail);
        self.finish(start, FrameKind::LeaderReport, ShardId(0))
    }

    /// Adds an announcement of the shards that the sender leads.
    pub(crate) fn push_leader_announcement(
        &mut self,
        announcement: &LeaderAnnouncement,
    ) -> Result<(), EncodeError> {
        let start = self.begin();
        announcement.encode(&mut self.tail);
        self.finish(start, FrameKind::LeaderAnnouncement, ShardId(0))
    }

    /// Adds notes about state machines.
    pub(crate) fn push_machine_notes(&mut self, notes: &[Note]) -> Result<(), EncodeError> {
        let start = self.begin();
        machines::encode(notes, &mut self.tail);
        self.finish(start, FrameKind::MachineNotes, ShardId(0))
    }

    /// Adds a Raft message of `shard`.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLong`] and adds nothing if the entries of an append do not fit in
    /// a frame.
    pub fn push_message(&mut self, shard: ShardId, message: &Message) -> Result<(), EncodeError> {
        if let Message::Append(append) = message {
            return self.push_append(shard, message, append);
        }
        let start = self.begin();
        encode_fixed(message, &mut self.tail);
        self.finish(start, kind_of(message), shard)
    }

    /// Adds a Raft message of `shard` in the most compact form that the receiver supports. For an
    /// append, the entries are given as `runs` and the message's own entry list must be empty.
    ///
    /// # Errors
    ///
    /// Same as [`OutBuf::push_message`].
    pub fn push_with_runs(
        &mut self,
        shard: ShardId,
        message: &Message,
        runs: &[EntryRun],
    ) -> Result<(), EncodeError> {
        self.push_numbered(shard, message, runs, None)
    }

    /// Like [`OutBuf::push_with_runs`]. An append with entries may have a `number`, by which the
    /// receiver can acknowledge it.
    ///
    /// # Errors
    ///
    /// Same as [`OutBuf::push_message`].
    pub fn push_numbered(
        &mut self,
        shard: ShardId,
        message: &Message,
        runs: &[EntryRun],
        number: Option<u64>,
    ) -> Result<(), EncodeError> {
        if !bundle::carries(message) {
            let mut message = message.clone();
            message.attach(runs);
            return self.push_message(shard, &message);
        }
        check_length(
            FrameKind::Bundle,
            BUNDLE_BYTES_MAX + 2 * RANGE_BYTES + bundle::append_bytes(runs),
        )?;
        let renumbers = !runs.is_empty() && number != self.next_number;
        if renumbers && number.is_none() {
            self.close_bundle(&[]);
        }
        self.end_ack();
        let (start, before) = (self.open_bundle(), self.tail.len());
        if let Some(number) = number.filter(|_| !runs.is_empty()) {
            if renumbers {
                self.tail
                    .extend_from_slice(&bundle::encode_range(bundle::NUMBERS, &(number..number)));
            }
            self.next_number = Some(number.saturating_add(1));
        }
        bundle::encode_head(shard, message, runs, &mut self.tail);
        let is_copied = runs.iter().all(|run| run.buffer().len() < GATHER_BYTES_MIN);
        if is_copied {
            runs.iter().for_each(|run| self.tail.extend_from_slice(run.buffer()));
        }
        self.bytes += self.tail.len() - before;
        if !is_copied || self.tail.len() - start >= BUNDLE_BYTES_MAX {
            self.close_bundle(if is_copied { &[] } else { runs });
        }
        Ok(())
    }

    /// Acknowledges the appends with these numbers, of which there must be fewer than 2^32.
    pub fn push_ack(&mut self, numbers: Range<u64>) {
        if numbers.is_empty() {
            return;
        }
        let continues = !self.acknowledged.is_empty()
            && self.acknowledged.end == numbers.start
            && numbers.end - self.acknowledged.start <= u32::MAX.into();
        if !continues {
            self.end_ack();
            if self.open_bundle.is_some_and(|start| self.tail.len() - start >= BUNDLE_BYTES_MAX) {
                self.close_bundle(&[]);
            }
            self.open_bundle();
            self.acknowledged.start = numbers.start;
            self.bytes += RANGE_BYTES;
        }
        self.acknowledged.end = numbers.end;
    }

    #[inline]
    fn end_ack(&mut self) {
        if !self.acknowledged.is_empty() {
            let numbers = std::mem::take(&mut self.acknowledged);
            self.tail.extend_from_slice(&bundle::encode_range(bundle::ACK, &numbers));
        }
    }

    /// Returns the position of the open bundle, which it starts if necessary.
    #[inline]
    fn open_bundle(&mut self) -> usize {
        if let Some(start) = self.open_bundle {
            return start;
        }
        // Only a busy connection gets large buffers.
        if self.tail.len() >= BUNDLE_BYTES_MAX
            && self.tail.capacity() - self.tail.len() < BUNDLE_BYTES_MAX + GATHER_BYTES_MIN
        {
            self.cut();
            self.recycler.renew(&mut self.tail, RECEIVE_CHUNK_BYTES);
        }
        self.bytes += HEADER_BYTES;
        let start = self.begin();
        *self.open_bundle.insert(start)
    }

    /// Completes the bundle frame that is being built, if there is one, and appends the payload
    /// buffers of `runs` to it.
    fn close_bundle(&mut self, runs: &[EntryRun]) {
        let Some(start) = self.open_bundle.take() else { return };
        self.end_ack();
        self.next_number = None;
        let body = &self.tail[start + HEADER_BYTES..];
        let buffers: usize = runs.iter().map(|run| run.buffer().len()).sum();
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(body);
        runs.iter().for_each(|run| run.add_to(&mut checksum));
        // Write the header first, because adding a large payload by reference makes all earlier
        // bytes immutable.
        self.put_header(
            start,
            FrameKind::Bundle,
            ShardId(0),
            body.len() + buffers,
            checksum.finalize(),
        );
        runs.iter().for_each(|run| self.put_payload(run.buffer()));
        self.bytes += buffers;
    }

    fn push_append(
        &mut self,
        shard: ShardId,
        message: &Message,
        append: &Append,
    ) -> Result<(), EncodeError> {
        let length = append_bytes(append);
        check_length(FrameKind::Append, length)?;
        let start = self.begin();
        let payloads = || append.entries.iter().map(|entry| &entry.payload);
        if payloads().all(|payload| payload.len() < GATHER_BYTES_MIN) {
            // The whole frame is contiguous, so the checksum takes a single fast pass.
            self.tail.reserve(length);
            encode_fixed(message, &mut self.tail);
            payloads().for_each(|payload| self.tail.put_slice(payload));
            return self.finish(start, FrameKind::Append, shard);
        }
        encode_fixed(message, &mut self.tail);
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&self.tail[start + HEADER_BYTES..]);
        payloads().for_each(|payload| checksum.update(payload));
        // Write the header first, because adding a large payload by reference makes all earlier
        // bytes immutable.
        self.put_header(start, FrameKind::Append, shard, length, checksum.finalize());
        payloads().for_each(|payload| self.put_payload(payload));
        self.bytes += HEADER_BYTES + length;
        Ok(())
    }

    fn put_payload(&mut self, payload: &Bytes) {
        if payload.len() < GATHER_BYTES_MIN {
            self.tail.put_slice(payload);
        } else {
            self.cut();
            self.pieces.push(payload.clone());
        }
    }

    /// Reserves space for a header and returns its position in `tail`.
    fn begin(&mut self) -> usize {
        self.close_bundle(&[]);
        let start = self.tail.len();
        self.tail.put_bytes(0, HEADER_BYTES);
        start
    }

    /// Completes a frame that is entirely in `tail`.
    fn finish(&mut self, start: usize, kind: FrameKind, shard: ShardId) -> Result<(), EncodeError> {
        let body = &self.tail[start + HEADER_BYTES..];
        let (length, checksum) = (body.len(), crc32fast::hash(body));
        if let Err(error) = check_length(kind, length) {
            self.tail.truncate(start);
            return Err(error);
        }
        self.put_header(start, kind, shard, length, checksum);
        self.bytes += HEADER_BYTES + length;
        Ok(())
    }

    fn put_header(
        &mut self,
        start: usize,
        kind: FrameKind,
        shard: ShardId,
        length: usize,
        body_checksum: u32,
    ) {
        let (version, floor) = (self.version, self.floor);
        let header = Header { version, kind, floor, shard, length, body_checksum };
        self.tail[start..start + HEADER_BYTES].copy_from_slice(&header.encode());
    }

    fn cut(&mut self) {
        if !self.tail.is_empty() {
            self.pieces.push(self.tail.split().freeze());
        }
    }
}

fn check_length(kind: FrameKind, bytes: usize) -> Result<(), EncodeError> {
    let max = kind.body_bytes_max();
    if bytes > max {
        return Err(EncodeError::TooLong { kind: kind as u8, bytes, max });
    }
    Ok(())
}
