//! The connection between this core and one core of a peer. It carries the messages of all shards
//! that the two share.
//!
//! The event loop calls [`PeerConnection::send`] to append to a bounded buffer, which the writer
//! task sends in one gather write. A leader whose entries do not fit waits until the writer has
//! emptied the buffer. Other messages have a reserve. Beyond that they are dropped, which Raft treats
//! like packet loss.
//!
//! The reader task decodes frames and queues them as events. When that queue is full, the task stops
//! reading and TCP applies backpressure.
//!
//! A connection ends when either side fails, when no message has arrived for `silence_max`, or when
//! a new process of the peer connects.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::collections::recycler::Recycler;
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::task::signal::Signal;
use coracle_base::{CoreId, NodeId, ShardId, opaque_debug};
use coracle_raft::{EntryRun, Envelope, Message, Runs, cost_of};
use coracle_wal::{AlignedBuf, often, sometimes};
use futures_util::future::{Either, select};

use crate::identity::ClusterIdentity;
use crate::limits::{
    DIRECT_RECEIVE_BYTES_MIN, DIRECT_RECEIVE_STEP_BYTES, LINK_RESERVE_BYTES, Limits,
    MACHINE_NOTES_PER_FRAME_MAX, MACHINE_NOTES_QUEUED_MAX, MACHINE_NOTES_RESERVE_BYTES,
};
use crate::transport::acks::{Expected, Outstanding};
use crate::transport::clocks::{ClusterClock, OwnClocks};
use crate::transport::cluster::Cluster;
use crate::transport::members::MemberTable;
use crate::transport::waiting::WaitingShards;
use crate::transport::wire::{
    CLOCKS_SINCE, EncodeError, Frame, FrameDecoder, HEADER_BYTES, Item, LeaderAnnouncement,
    LeaderReport, Leadership, NodeHeartbeat, NodeHeartbeatFrame, Note, OutBuf, Reserves,
};

/// One core of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PeerCore {
    pub(crate) node: NodeId,
    pub(crate) core: CoreId,
}

impl fmt::Display for PeerCore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} core {}", self.node, self.core)
    }
}

/// A connection event for the core's event loop.
#[derive(Debug)]
pub(crate) enum PeerEvent {
    /// The connection was established.
    Connected(Rc<PeerConnection>),
    /// The connection was lost.
    Disconnected(Rc<PeerConnection>),
    /// [`PeerConnection::notes_in`] is no longer empty.
    Notes(Rc<PeerConnection>),
    /// The buffer was emptied, and [shards wait](PeerConnection::resume_waiting) for that.
    Room(Rc<PeerConnection>),
    /// A frame with Raft messages arrived.
    Messages(Messages),
}

/// The messages of one frame that the event loop has yet to handle.
#[derive(Debug)]
pub(crate) struct Messages {
    pub(crate) connection: Rc<PeerConnection>,
    items: Vec<Item>,
    handled: usize,
    /// The size of the frame's entries, including per-entry overhead.
    pub(crate) bytes: usize,
}

impl Messages {
    /// Passes the next message to `handle`, with its number if it is a numbered append. A shared
    /// acknowledgement yields the replies that it stands for. Returns `false` if nothing is left.
    #[inline]
    pub(crate) fn handle_next(
        &mut self,
        handle: impl FnOnce(&Rc<PeerConnection>, ShardId, &mut Envelope, Option<u64>),
    ) -> bool {
        let mut reply;
        let (shard, envelope, number) = loop {
            match self.items.get_mut(self.handled) {
                None => return false,
                Some(Item::Message(shard, envelope, number)) => {
                    self.handled += 1;
                    break (*shard, envelope, *number);
                }
                Some(Item::Ack(numbers)) => {
                    match self.connection.outstanding.borrow_mut().expand(numbers) {
                        None => self.handled += 1,
                        Some((shard, expected)) => {
                            let message = Message::AppendReply(expected.reply());
                            reply = Envelope { message, runs: Runs::new() };
                            break (shard, &mut reply, None);
                        }
                    }
                }
            }
        };
        handle(&self.connection, shard, envelope, number);
        true
    }

    /// Guesses the shard of the message that comes `later` places after the next one.
    #[inline]
    pub(crate) fn upcoming(&self, later: usize) -> Option<ShardId> {
        match (self.items.get(self.handled)?, self.items.get(self.handled + later)) {
            (Item::Ack(numbers), _) => {
                let number = numbers.clone().nth(later)?;
                self.connection.outstanding.borrow().shard_of(number)
            }
            (_, Some(Item::Message(shard, ..))) => Some(*shard),
            _ => None,
        }
    }

    /// Returns the number of items that are left.
    pub(crate) fn len(&self) -> usize {
        self.items.len() - self.handled
    }
}

/// A sink for connection events.
pub(crate) trait Inbound {
    /// Returns `Ready` when there is capacity for another message.
    fn poll_room(&self, cx: &Context<'_>) -> Poll<()>;

    /// Queues an event. Messages may be queued only when there is capacity.
    fn put(&self, event: PeerEvent);
}

/// State shared by all connections of a core.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) inbound: Rc<dyn Inbound>,
    pub(crate) limits: Rc<Limits>,
}

/// Frames about leaders that the event loop has not processed yet: at most one query and one report
/// per member, and one announcement per shard of this core.
#[derive(Debug, Default)]
pub(crate) struct LeaderInbox {
    pub(crate) queries: BTreeSet<NodeId>,
    pub(crate) reports: BTreeMap<NodeId, LeaderReport>,
    pub(crate) announced: BTreeMap<ShardId, Option<Leadership>>,
}

impl LeaderInbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.queries.is_empty() && self.reports.is_empty() && self.announced.is_empty()
    }
}

/// An established connection.
pub(crate) struct PeerConnection {
    pub(crate) peer: PeerCore,
    /// Identifies the peer's process. A different value means a different process with the same
    /// node id.
    pub(crate) instance: u128,
    /// The negotiated protocol version.
    pub(crate) protocol: u8,
    out: RefCell<OutBuf>,
    out_bytes_max: usize,
    waiting: RefCell<WaitingShards>,
    /// The appends that the peer may acknowledge by their numbers.
    outstanding: RefCell<Outstanding>,
    receive_buffers: RefCell<Recycler>,
    work: Signal,
    closed: Cell<bool>,
    /// Set together with `closed`, to interrupt a write that is blocked on the peer.
    cut: Signal,
    pub(crate) heard_at: Cell<Duration>,
    /// The newest heartbeat that the event loop has not processed, and its arrival time.
    pub(crate) heartbeat: Cell<Option<(NodeHeartbeat, Duration)>>,
    /// Whether the peer's newest heartbeat reported that its log is low on space.
    pub(crate) lacks_space: Cell<bool>,
    /// Whether a warning about the peer's low space has been logged.
    told_of_space: Cell<bool>,
    /// The bytes left under the peer's memory limit, from a heartbeat that the event loop has not
    /// processed yet. The inner `None` means that the peer has no limit.
    pub(crate) memory_room: Cell<Option<Option<u64>>>,
    /// The reserves in the peer's newest heartbeat.
    pub(crate) reserves: Cell<Reserves>,
    pub(crate) frames_in: Cell<u64>,
    pub(crate) leader_inbox: RefCell<LeaderInbox>,
    /// The notes that the event loop has not processed yet.
    pub(crate) notes_in: RefCell<Vec<Note>>,
    /// The notes that wait for their frame.
    notes_out: RefCell<Vec<Note>>,
}

opaque_debug!(PeerConnection, peer);

impl PeerConnection {
    /// Creates a connection to the peer process `instance`, using protocol version `protocol`.
    pub(crate) fn new(
        peer: PeerCore,
        (instance, protocol): (u128, u8),
        (now, random): (Duration, u64),
        out_bytes_max: usize,
    ) -> Self {
        Self {
            peer,
            instance,
            protocol,
            out: RefCell::new(OutBuf::speaking(protocol)),
            out_bytes_max,
            waiting: RefCell::default(),
            outstanding: RefCell::new(Outstanding::new(random)),
            receive_buffers: RefCell::default(),
            work: Signal::default(),
            closed: Cell::new(false),
            cut: Signal::default(),
            heard_at: Cell::new(now),
            heartbeat: Cell::new(None),
            lacks_space: Cell::new(false),
            told_of_space: Cell::new(false),
            memory_room: Cell::new(None),
            reserves: Cell::default(),
            notes_in: RefCell::default(),
            notes_out: RefCell::default(),
            frames_in: Cell::new(0),
            leader_inbox: RefCell::default(),
        }
    }

    /// Queues a shard's message. Returns `false` if the message was refused, for example because
    /// the buffer is full. Messages with entries are refused first.
    pub(crate) fn send(&self, shard: ShardId, message: &Message, runs: &[EntryRun]) -> bool {
        if !self.has_room(if runs.is_empty() { LINK_RESERVE_BYTES } else { 0 }) {
            return false;
        }
        let mut out = self.out.borrow_mut();
        let reply = Expected::of(message, runs);
        let number = reply.and_then(|reply| self.outstanding.borrow_mut().number(shard, reply));
        match out.push_numbered(shard, message, runs, number) {
            Ok(()) => true,
            Err(error) => {
                coracle_wal::log_error!(peer = %self.peer, %shard, "message not sent: {error}");
                false
            }
        }
    }

    /// Makes `shard` wait for room, after its entries were refused. Returns `false` if they were
    /// refused for another reason.
    #[cold]
    pub(crate) fn wait_for_room(&self, shard: ShardId) -> bool {
        let waits = self.is_full() && !self.is_closed();
        if waits {
            self.waiting.borrow_mut().insert(shard);
        }
        waits
    }

    /// Handles [`PeerEvent::Room`]: calls `resume` for one waiting shard after another. That sends the
    /// shard's entries, and returns how many bytes it will send once they are read from the disk.
    ///
    /// Stops once half of the buffer is used or promised, so that what is read is likely to fit. The other
    /// shards wait for the next write, at the latest that of a node heartbeat.
    pub(crate) fn resume_waiting(&self, mut resume: impl FnMut(ShardId) -> usize) {
        self.waiting.borrow_mut().acknowledge();
        let (mut has_room, mut promised) = (!self.is_full(), 0);
        while has_room {
            let Some(shard) = self.waiting.borrow_mut().pop() else { break };
            promised += resume(shard);
            has_room = self.buffered() + promised <= self.out_bytes_max / 2;
        }
    }

    /// Acknowledges the appends with these numbers. Returns `false` if the buffer is full.
    pub(crate) fn send_ack(&self, numbers: Range<u64>) -> bool {
        let has_room = self.has_room(LINK_RESERVE_BYTES);
        if has_room {
            often!(ack_shared);
            self.out.borrow_mut().push_ack(numbers);
        }
        has_room
    }

    #[inline]
    fn has_room(&self, reserve: usize) -> bool {
        let is_full = self.buffered() > self.out_bytes_max.saturating_add(reserve);
        sometimes!(link_buffer_full, is_full && !self.closed.get());
        !is_full && !self.closed.get()
    }

    /// Queues the member table. Returns `false` if the buffer is full.
    pub(crate) fn send_members(
        &self,
        identity: Option<ClusterIdentity>,
        table: &MemberTable,
    ) -> bool {
        if self.closed.get() || self.is_full() {
            return self.closed.get();
        }
        if let Err(error) = self.out.borrow_mut().push_members(identity, table.records()) {
            coracle_wal::log_error!(peer = %self.peer, "member table not sent: {error}");
        }
        true
    }

    /// Asks the peer which shards `node` leads.
    pub(crate) fn send_leader_query(&self, node: NodeId) {
        self.send_leader_frame(|out| out.push_leader_query(node));
    }

    /// Answers a leader query.
    pub(crate) fn send_leader_report(&self, report: &LeaderReport) {
        self.send_leader_frame(|out| out.push_leader_report(report));
    }

    /// Announces shards that this core leads. Returns `false` if the caller has to try again.
    pub(crate) fn send_leader_announcement(&self, announcement: &LeaderAnnouncement) -> bool {
        self.send_leader_frame(|out| out.push_leader_announcement(announcement))
    }

    /// Queues a frame, or returns `false` if the connection is closed or its buffer is full.
    /// Queries are repeated, so a dropped query or report is harmless.
    fn send_leader_frame(&self, push: impl FnOnce(&mut OutBuf) -> Result<(), EncodeError>) -> bool {
        let has_room = !self.is_closed() && !self.is_full();
        if has_room && let Err(error) = push(&mut self.out.borrow_mut()) {
            coracle_wal::log_error!(peer = %self.peer, "frame about leaders not sent: {error}");
        }
        has_room
    }

    /// Returns true if the peer replies to queries for its time.
    pub(crate) fn compares_clocks(&self) -> bool {
        self.protocol >= CLOCKS_SINCE
    }

    /// Asks the peer for its time, if it supports that.
    pub(crate) fn ask_for_time(&self, now: Duration) {
        self.send_clock_frame(|out| out.push_clock_query(ClusterClock::query(now)));
    }

    /// Sends a frame about clocks at once, unless the reserve is used up. Queries are repeated.
    fn send_clock_frame(&self, push: impl FnOnce(&mut OutBuf) -> Result<(), EncodeError>) {
        if !self.compares_clocks() || !self.has_room(LINK_RESERVE_BYTES) {
            return;
        }
        if let Err(error) = push(&mut self.out.borrow_mut()) {
            coracle_wal::log_error!(peer = %self.peer, "frame about clocks not sent: {error}");
        }
        self.flush();
    }

    /// Adds a note to the frame that [`Self::flush_notes`] sends, if the peer supports it.
    pub(crate) fn send_note(&self, note: Note) {
        if !note.topic.is_known_to(self.protocol) {
            return;
        }
        self.notes_out.borrow_mut().push(note);
        if self.notes_out.borrow().len() >= MACHINE_NOTES_PER_FRAME_MAX {
            self.flush_notes();
        }
    }

    /// Queues the waiting notes. Drops them if their share of the reserve is used up.
    pub(crate) fn flush_notes(&self) {
        let notes = self.notes_out.take();
        if !notes.is_empty()
            && !self.is_closed()
            && self.buffered() <= self.out_bytes_max.saturating_add(MACHINE_NOTES_RESERVE_BYTES)
            && let Err(error) = self.out.borrow_mut().push_machine_notes(&notes)
        {
            coracle_wal::log_error!(peer = %self.peer, "notes about state machines not sent: {error}");
        }
    }

    /// Frees the memory that is no longer needed. Called on every tick.
    pub(crate) fn give_back(&self) {
        self.out.borrow_mut().give_back();
        self.receive_buffers.borrow_mut().release_if_idle();
        self.outstanding.borrow_mut().tick();
    }

    /// Returns the number of bytes waiting to be sent.
    pub(crate) fn buffered(&self) -> usize {
        self.out.borrow().bytes()
    }

    fn is_full(&self) -> bool {
        self.buffered() > self.out_bytes_max
    }

    /// Wakes the writer to send the queued messages. Called once per event loop turn.
    pub(crate) fn flush(&self) {
        if self.out.borrow().bytes() > 0 {
            self.work.set();
        }
    }

    /// Sends a node heartbeat, unless the buffer is full, so that heartbeats do not pile up for a
    /// peer that is not reading.
    pub(crate) fn send_heartbeat(
        &self,
        heartbeat: &NodeHeartbeat,
        memory_room: Option<u64>,
        reserves: Reserves,
    ) {
        if self.is_closed() || self.is_full() {
            return sometimes!(node_heartbeat_withheld);
        }
        if let Err(error) =
            self.out.borrow_mut().push_heartbeat_with_reserves(heartbeat, memory_room, reserves)
        {
            coracle_wal::log_error!(peer = %self.peer, "heartbeat not sent: {error}");
        }
        self.flush();
    }

    /// Closes the connection if the peer has been silent for longer than `silence_max`. Called on
    /// every tick.
    pub(crate) fn watch(&self, now: Duration, silence_max: Duration) {
        if now.saturating_sub(self.heard_at.get()) > silence_max {
            sometimes!(link_silent);
            coracle_wal::log_warn!(peer = %self.peer, "the peer timed out, closing the connection");
            self.close();
        }
    }

    /// Closes the connection. Its tasks end soon afterwards, even if the peer has stopped reading.
    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.work.set();
        self.cut.set();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.get()
    }
}

/// Runs an established connection until it ends. `received` holds bytes that arrived with the
/// handshake.
pub(crate) async fn run<E: Env>(
    env: E,
    own: Endpoint,
    connection: Rc<PeerConnection>,
    (reader, writer): (E::Reader, E::Writer),
    received: BytesMut,
) {
    // As the first frame, so that this core has the reply before the peer can help to elect it.
    connection.ask_for_time(env.now());
    own.inbound.put(PeerEvent::Connected(connection.clone()));
    let reason = {
        let receiving = std::pin::pin!(receive(&env, &own, &connection, reader, received));
        let sending = std::pin::pin!(send(&*own.inbound, &connection, writer));
        match select(receiving, sending).await {
            Either::Left((reason, _)) | Either::Right((reason, _)) => reason,
        }
    };
    tracing::info!(peer = %connection.peer, reason, "peer connection closed");
    connection.close();
    own.inbound.put(PeerEvent::Disconnected(connection));
}

async fn receive<E: Env>(
    env: &E,
    own: &Endpoint,
    connection: &Rc<PeerConnection>,
    mut reader: E::Reader,
    mut buf: BytesMut,
) -> String {
    let mut decoder = FrameDecoder::new();
    loop {
        loop {
            let mut decoded = decoder.decode(&mut buf);
            if let (Ok(None), Some(bytes @ DIRECT_RECEIVE_BYTES_MIN..)) =
                (&decoded, decoder.pending_body_bytes())
            {
                let heard = || connection.heard_at.set(env.now());
                match receive_body(&mut reader, &buf[HEADER_BYTES..], bytes, heard).await {
                    Ok(body) => decoded = decoder.decode_pending(body),
                    Err(error) => return error.to_string(),
                }
                buf.clear();
            }
            match decoded {
                Ok(Some(frame)) => {
                    connection.frames_in.set(connection.frames_in.get() + 1);
                    if let NodeHeartbeatFrame(_) = frame {
                        connection.memory_room.set(Some(decoder.memory_room()));
                        connection.reserves.set(decoder.reserves());
                    }
                    if let Some(reason) = accept(env, own, connection, frame).await {
                        return reason;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    sometimes!(frame_bad);
                    return format!("bad frame: {error}");
                }
            }
        }
        let missing = decoder.missing(&buf).max(own.limits.receive_room_bytes_min);
        if buf.capacity() - buf.len() < missing {
            // Allocate a new receive buffer only when the old one is nearly full, because the old
            // one stays allocated as long as any entry points into it.
            let bytes = (buf.len() + missing).max(own.limits.receive_chunk_bytes);
            connection.receive_buffers.borrow_mut().renew(&mut buf, bytes);
        }
        match reader.read(&mut buf).await {
            Ok(0) => {
                sometimes!(frame_bad, !buf.is_empty());
                return "closed by the peer".to_owned();
            }
            Ok(_) => connection.heard_at.set(env.now()),
            Err(error) => return error.to_string(),
        }
    }
}

/// Receives the rest of a large body of `bytes` bytes that starts with `begun`. Calls `heard` as
/// data arrives.
async fn receive_body(
    reader: &mut impl StreamReader,
    begun: &[u8],
    bytes: usize,
    heard: impl Fn(),
) -> std::io::Result<Bytes> {
    let mut body = AlignedBuf::arbitrary(bytes);
    body[..begun.len()].copy_from_slice(begun);
    for at in (begun.len()..bytes).step_by(DIRECT_RECEIVE_STEP_BYTES) {
        let result;
        (result, body) =
            reader.read_aligned(body, at, DIRECT_RECEIVE_STEP_BYTES.min(bytes - at)).await;
        result?;
        heard();
    }
    Ok(Bytes::from_owner(body).slice(..bytes))
}

async fn accept(
    env: &impl Env,
    own: &Endpoint,
    connection: &Rc<PeerConnection>,
    frame: Frame,
) -> Option<String> {
    let is_member = |node| own.cluster.view.borrow().member(node).is_some();
    match frame {
        Frame::Raft { shard, message } => {
            queue(own, connection, vec![Item::Message(shard, message.into(), None)]).await
        }
        Frame::Members(list) => {
            if !own.cluster.hear_members(connection.peer.node, connection.protocol, list) {
                return Some("too many membership events are queued".to_owned());
            }
        }
        NodeHeartbeatFrame(heartbeat) => {
            note_space(connection, heartbeat.lacks_space);
            connection.heartbeat.set(Some((heartbeat, connection.heard_at.get())));
        }
        Frame::Bundle(bundle) => queue(own, connection, bundle.0).await,
        Frame::MachineNotes(notes) => {
            let mut queued = connection.notes_in.borrow_mut();
            if queued.is_empty() && !notes.0.is_empty() {
                own.inbound.put(PeerEvent::Notes(connection.clone()));
            }
            let room = MACHINE_NOTES_QUEUED_MAX - queued.len();
            queued.extend(notes.0.into_iter().take(room));
        }
        Frame::ClockQuery(query) => {
            let reply = own.cluster.clock.reply(query, OwnClocks::read(env));
            connection.send_clock_frame(|out| out.push_clock_reply(reply));
        }
        Frame::ClockReply(reply) => {
            let (from, members) = (connection.peer.node, own.cluster.view.borrow().members.len());
            if is_member(from) {
                own.cluster.clock.record(from, reply, OwnClocks::read(env), members);
            }
        }
        Frame::LeaderQuery(node) => {
            if is_member(node) {
                connection.leader_inbox.borrow_mut().queries.insert(node);
            }
        }
        Frame::LeaderReport(report) => {
            if is_member(report.node) {
                connection.leader_inbox.borrow_mut().reports.insert(report.node, report);
            }
        }
        Frame::LeaderAnnouncement(announcement) => {
            let view = own.cluster.view.borrow();
            let local = announcement.0.into_iter().filter(|(shard, _)| view.is_local(*shard));
            connection.leader_inbox.borrow_mut().announced.extend(local);
        }
        Frame::Hello(_)
        | Frame::HelloReply(_)
        | Frame::Introduction(_)
        | Frame::SnapshotHello(_)
        | Frame::SnapshotHelloReply(_) => {
            return Some("unexpected HELLO on an established connection".to_owned());
        }
    }
    None
}

/// Passes a frame to the event loop. Waits while the queue is full, so that TCP applies
/// backpressure.
async fn queue(own: &Endpoint, connection: &Rc<PeerConnection>, items: Vec<Item>) {
    let cost = |item: &Item| if let Item::Message(_, it, _) = item { cost_of(&it.runs) } else { 0 };
    let (bytes, connection) = (items.iter().map(cost).sum(), connection.clone());
    poll_fn(|cx| own.inbound.poll_room(cx)).await;
    let messages = Messages { connection, items, handled: 0, bytes };
    own.inbound.put(PeerEvent::Messages(messages));
}

/// Records whether the peer is low on space. The flag flaps on a nearly full disk, so only the
/// first occurrence logs a warning.
fn note_space(connection: &PeerConnection, lacks_space: bool) {
    let peer = &connection.peer;
    match (connection.lacks_space.replace(lacks_space), lacks_space) {
        (false, true) if !connection.told_of_space.replace(true) => {
            coracle_wal::log_warn!(%peer, "the log of the peer runs out of space");
        }
        (before, now) if before != now => {
            tracing::debug!(%peer, lacks_space, "the peer's disk space status changed")
        }
        _ => {}
    }
}

async fn send<W: StreamWriter>(
    inbound: &dyn Inbound,
    connection: &Rc<PeerConnection>,
    mut writer: W,
) -> String {
    let mut bufs: Vec<Bytes> = Vec::new();
    while !connection.is_closed() {
        connection.out.borrow_mut().take(&mut bufs);
        if bufs.is_empty() {
            connection.work.wait().await;
            continue;
        }
        if connection.waiting.borrow_mut().announce() {
            inbound.put(PeerEvent::Room(connection.clone()));
        }
        // A write to a dead peer blocks, and TCP takes minutes to time out.
        let written = {
            let writing = std::pin::pin!(writer.write_all(&mut bufs));
            match select(writing, std::pin::pin!(connection.cut.wait())).await {
                Either::Left((result, _)) => result,
                Either::Right(_) => break,
            }
        };
        if let Err(error) = written {
            return error.to_string();
        }
        bufs.clear();
    }
    writer.shutdown();
    "closed locally".to_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io;

    use coracle_base::{LogIndex, Term};
    use coracle_raft::limits::FETCH_BYTES_MAX;
    use coracle_raft::{Entry, EntryKind, HeartbeatReply, VotingStatus};
    use futures_util::FutureExt;

    use super::*;
    use crate::limits::LINK_BUFFER_BYTES_MAX;
    use crate::log::storage_tests::first_append;
    use crate::transport::wire::Topic;

    /// A writer to a dead host: writes neither complete nor fail.
    struct Deaf;

    impl StreamWriter for Deaf {
        async fn write_all(&mut self, _: &mut Vec<Bytes>) -> io::Result<()> {
            std::future::pending().await
        }

        fn shutdown(&mut self) {}
    }

    /// A writer to a peer that reads everything at once.
    struct Quick;

    impl StreamWriter for Quick {
        async fn write_all(&mut self, _: &mut Vec<Bytes>) -> io::Result<()> {
            Ok(())
        }

        fn shutdown(&mut self) {}
    }

    #[derive(Default)]
    struct Events(RefCell<Vec<PeerEvent>>);

    impl Inbound for Events {
        fn poll_room(&self, _: &Context<'_>) -> Poll<()> {
            Poll::Ready(())
        }

        fn put(&self, event: PeerEvent) {
            self.0.borrow_mut().push(event);
        }
    }

    /// Sends an append with a payload of `bytes`.
    fn send_entry(connection: &PeerConnection, shard: ShardId, bytes: usize) -> bool {
        let entry = Entry {
            term: Term(1),
            index: LogIndex(1),
            kind: EntryKind::Normal,
            payload: vec![0; bytes].into(),
        };
        connection.send(shard, &first_append(), &[entry.into()])
    }

    fn connection() -> PeerConnection {
        let peer = PeerCore { node: NodeId(2), core: CoreId(0) };
        PeerConnection::new(
            peer,
            (1, crate::transport::wire::VERSION),
            (Duration::ZERO, 0),
            LINK_BUFFER_BYTES_MAX,
        )
    }

    /// Closing must interrupt a blocked writer, or the connection would linger until TCP times out.
    #[test]
    fn a_link_whose_peer_takes_nothing_ends_when_it_is_closed() {
        let (connection, events) = (Rc::new(connection()), Events::default());
        let message =
            Message::HeartbeatReply(HeartbeatReply::new(Term(1), 0, VotingStatus::Member));
        assert!(connection.send(ShardId(0), &message, &[]));
        let mut sending = std::pin::pin!(send(&events, &connection, Deaf));
        assert_eq!(sending.as_mut().now_or_never(), None);
        connection.watch(Duration::from_secs(10), Duration::from_secs(1));
        assert_eq!(sending.now_or_never().as_deref(), Some("closed locally"));
    }

    /// A buffer that was full at every tick dropped all surveys, so the version never switched.
    #[test]
    fn a_full_link_still_carries_notes() {
        let mut connection = connection();
        connection.out_bytes_max = 1;
        connection.send_leader_query(NodeId(3));
        assert!(connection.is_full());
        let (before, topic) = (connection.buffered(), Topic::VersionQuery { round: 1 });
        connection.send_note(Note { shard: ShardId(0), version: 2, topic });
        connection.flush_notes();
        assert!(connection.buffered() > before);
    }

    /// A send buffer that is full of entries must still accept heartbeats. Otherwise the shards
    /// that send last would lose all of theirs.
    #[test]
    fn a_link_full_of_entries_still_carries_what_has_none() {
        let connection = connection();
        while send_entry(&connection, ShardId(0), coracle_base::limits::PAYLOAD_BYTES_MAX) {}
        let answer = Message::HeartbeatReply(HeartbeatReply::new(Term(1), 0, VotingStatus::Member));
        let mut answers = 0;
        while connection.send(ShardId(1), &answer, &[]) {
            answers += 1;
        }
        assert!(answers > 1000, "{answers}");
        let most = LINK_BUFFER_BYTES_MAX + LINK_RESERVE_BYTES + 1000;
        assert!(connection.buffered() <= most, "{}", connection.buffered());
    }

    #[test]
    fn shards_that_fill_a_link_take_turns() {
        let mut connection = connection();
        connection.out_bytes_max = 10_000;
        let (connection, events) = (Rc::new(connection), Events::default());
        let mut sending = std::pin::pin!(send(&events, &connection, Quick));
        let flood = |shard| {
            while send_entry(&connection, shard, 1_000) {}
            assert!(connection.wait_for_room(shard));
        };
        [2, 0, 1].map(ShardId).into_iter().for_each(flood);
        let mut turns = Vec::new();
        for _ in 0..6 {
            connection.flush();
            assert_eq!(sending.as_mut().now_or_never(), None);
            assert!(matches!(events.0.take()[..], [PeerEvent::Room(_)]));
            connection.resume_waiting(|shard| {
                turns.push(shard.0);
                flood(shard);
                0
            });
        }
        assert_eq!(turns, [0, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn waiting_shards_read_no_more_from_the_disk_than_a_link_takes() {
        let (connection, mut read) = (connection(), 0);
        (0..100).for_each(|shard| connection.waiting.borrow_mut().insert(ShardId(shard)));
        connection.resume_waiting(|_| {
            read += FETCH_BYTES_MAX;
            FETCH_BYTES_MAX
        });
        assert!((FETCH_BYTES_MAX..=LINK_BUFFER_BYTES_MAX).contains(&read), "{read}");
    }

    #[test]
    fn a_peer_that_reads_nothing_is_sent_a_bounded_number_of_heartbeats() {
        let connection = connection();
        for _ in 0..=LINK_BUFFER_BYTES_MAX / crate::transport::wire::HEADER_BYTES + 1000 {
            connection.send_heartbeat(&NodeHeartbeat::default(), None, Reserves::default());
        }
        assert!(
            connection.buffered()
                <= LINK_BUFFER_BYTES_MAX + 2 * crate::transport::wire::HEADER_BYTES
        );
    }
}
