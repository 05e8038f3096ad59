//! The sending side of a transfer: one task per connection, which reads chunks ahead of sending
//! them.
//!
//! # Connection states
//!
//! A connection is idle, for at most [`idle_max`](ServeLimits::idle_max), until requests arrive. In
//! arrival order, each request then passes through *reading* (up to
//! [`chunks_read_ahead`](ServeLimits::chunks_read_ahead) at a time), *ready* and *sending*. A chunk
//! is sent directly from the buffer it was read into.
//!
//! # Failure cases
//!
//! | condition | response |
//! |---|---|
//! | too many connections | `Busy`, then close |
//! | transient error opening or reading a file | `Busy`; the puller retries |
//! | missing file | `Busy`; another snapshot will replace this one |
//! | no such snapshot or chunk | `Unknown`; the puller decides how to proceed |
//! | corrupt or unreadable chunk | `Damaged`; the chunk is never sent |
//! | invalid header | close, because the rest of the stream cannot be parsed |
//! | the puller stops reading or requesting for too long | close |
//!
//! # Memory
//!
//! Each connection uses the read-ahead times the largest chunk size (16 MiB), plus its queued
//! requests and a manifest while one is being sent.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::ShardId;
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::task::race::within;
use coracle_wal::{AlignedBuf, Disk, sometimes};
use futures_util::future::{Either, LocalBoxFuture, select};
use futures_util::stream::{FuturesOrdered, StreamExt};

use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::transfer::limits::{
    CHUNKS_READ_AHEAD_MAX, CONNECTIONS_SERVED_MAX, IDLE_MAX, PIECE_BYTES, PIN_GRACE, SILENCE_MAX,
};
use crate::snapshot::transfer::message::{Answer, Part, Request, Status};
use crate::snapshot::transfer::requests::Requests;
use crate::snapshot::transfer::stream::{Incoming, beside};
use crate::snapshot::{Manifest, Pin, ReadError, Reader, SnapshotId, SnapshotStore};
use crate::transport::manager::ServeSnapshots;

/// The limits of a snapshot service.
#[derive(Clone, Copy, Debug)]
pub struct ServeLimits {
    /// See [`CONNECTIONS_SERVED_MAX`].
    pub connections_max: usize,
    /// See [`CHUNKS_READ_AHEAD_MAX`]; at least 1.
    pub chunks_read_ahead: usize,
    /// See [`SILENCE_MAX`].
    pub silence_max: Duration,
    /// See [`IDLE_MAX`].
    pub idle_max: Duration,
    /// See [`PIN_GRACE`].
    pub pin_grace: Duration,
}

impl Default for ServeLimits {
    fn default() -> Self {
        Self {
            connections_max: CONNECTIONS_SERVED_MAX,
            chunks_read_ahead: CHUNKS_READ_AHEAD_MAX,
            silence_max: SILENCE_MAX,
            idle_max: IDLE_MAX,
            pin_grace: PIN_GRACE,
        }
    }
}

/// A service's counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServeCounters {
    /// Connections accepted, including active ones.
    pub connections: u64,
    /// Connections rejected as busy.
    pub refused: u64,
    /// Chunks that were sent.
    pub chunks: u64,
    /// Bytes of chunks and manifests that were sent.
    pub bytes: u64,
    /// Chunks found corrupt or unreadable.
    pub damaged: u64,
}

/// A service that sends one core's snapshots to peers on request.
pub struct SnapshotService<D: Disk> {
    store: SnapshotStore<D>,
    budget: Rc<TransferBudget>,
    limits: ServeLimits,
    serving: Cell<usize>,
    counters: Cell<ServeCounters>,
    /// Snapshots kept pinned for a reconnecting puller, with their expiry times. Only the most
    /// recently served one per shard is kept, since a leader that takes frequent snapshots would
    /// otherwise fill its disk.
    lingering: RefCell<BTreeMap<ShardId, (Pin, Duration)>>,
    /// For each shard, the furthest chunk that was served since
    /// [`SnapshotService::forget_progress`].
    furthest: RefCell<BTreeMap<ShardId, (SnapshotId, u32)>>,
    /// The shards whose stored snapshots are never served, and what is served instead.
    exports: RefCell<BTreeMap<ShardId, Option<Rc<dyn ChunkSource>>>>,
}

/// A snapshot that is not in the store, and whose chunks are made on demand.
pub(crate) trait ChunkSource {
    fn manifest(&self) -> &Rc<Manifest>;

    /// Records that a peer has begun a download.
    fn note_request(&self);

    /// Like [`Reader::chunk`].
    fn chunk(&self, number: u32) -> LocalBoxFuture<'_, Result<AlignedBuf, ReadError>>;
}

enum Source<D: Disk> {
    Stored(Reader<D>),
    Exported(Rc<dyn ChunkSource>),
}

impl<D: Disk> Source<D> {
    fn manifest(&self) -> &Rc<Manifest> {
        match self {
            Self::Stored(reader) => reader.manifest(),
            Self::Exported(export) => export.manifest(),
        }
    }

    async fn chunk(&self, number: u32) -> Result<AlignedBuf, ReadError> {
        match self {
            Self::Stored(reader) => reader.chunk(number).await,
            Self::Exported(export) => export.chunk(number).await,
        }
    }
}

/// A snapshot that a connection has requested.
struct Held<D: Disk> {
    id: SnapshotId,
    /// Pins the snapshot's files while the connection uses them.
    reader: Source<D>,
}

/// A response header and its body.
type Outgoing = (Answer, Bytes);

impl<D: Disk> SnapshotService<D> {
    /// Creates a service for the snapshots in `store`.
    #[must_use]
    pub fn new(
        store: SnapshotStore<D>,
        budget: Rc<TransferBudget>,
        limits: ServeLimits,
    ) -> Rc<Self> {
        Rc::new(Self {
            store,
            budget,
            limits,
            serving: Cell::new(0),
            counters: Cell::default(),
            lingering: RefCell::default(),
            furthest: RefCell::default(),
            exports: RefCell::default(),
        })
    }

    /// Serves `export` for a shard, and none of the shard's stored snapshots from now on.
    pub(crate) fn serve_export(&self, shard: ShardId, export: Option<Rc<dyn ChunkSource>>) {
        self.exports.borrow_mut().insert(shard, export);
    }

    async fn open(&self, id: SnapshotId) -> Result<Source<D>, ReadError> {
        let export = self.exports.borrow().get(&id.shard).cloned();
        let Some(export) = export else { return self.store.reader(id).await.map(Source::Stored) };
        let export = export.filter(|export| export.manifest().id == id);
        export.iter().for_each(|export| export.note_request());
        export.map(Source::Exported).ok_or(ReadError::Missing { id })
    }

    /// Returns the service's counters.
    #[must_use]
    pub fn counters(&self) -> ServeCounters {
        self.counters.get()
    }

    /// Returns the number of active connections.
    #[must_use]
    pub fn serving(&self) -> usize {
        self.serving.get()
    }

    fn count(&self, change: impl FnOnce(&mut ServeCounters)) {
        let mut counters = self.counters.get();
        change(&mut counters);
        self.counters.set(counters);
    }

    /// Serves the requests of one connection until it ends. `early` holds bytes that were received
    /// with the handshake. `from` names the peer in log messages.
    pub async fn serve<E, R, W>(
        self: Rc<Self>,
        env: E,
        (reader, mut writer): (R, W),
        early: BytesMut,
        from: String,
    ) where
        E: Env<Disk = D>,
        R: StreamReader,
        W: StreamWriter,
    {
        let Some(_seat) = Seat::take(&self) else {
            sometimes!(transfer_served_too_many);
            self.count(|counters| counters.refused += 1);
            tracing::info!(
                from,
                "too many snapshot transfers in progress, asked the peer to retry later"
            );
            let busy = Answer::without(Part::Manifest, Status::Busy).encode();
            let mut bufs = vec![Bytes::copy_from_slice(&busy)];
            // Ignore a failure to send the busy response, because the peer retries anyway.
            let _ = within(&env, self.limits.silence_max, writer.write_all(&mut bufs)).await;
            return writer.shutdown();
        };
        self.count(|counters| counters.connections += 1);
        let requests = Requests::default();
        let mut incoming = Incoming::new(reader, early);
        let mut held = None;
        let reason = {
            let receiving = pin!(requests.receive(&mut incoming));
            let answering = pin!(self.answer_all(&env, &requests, &mut writer, &mut held));
            match select(receiving, answering).await {
                Either::Left((end, _)) => end.to_string(),
                Either::Right((reason, _)) => reason,
            }
        };
        tracing::debug!(from, reason, "snapshot transfer connection closed");
        writer.shutdown();
        if let Some(held) = held.take() {
            self.linger(&env, held.id);
        }
    }

    /// Responds to requests in order until the connection fails or is idle, and returns the reason.
    async fn answer_all<E, W>(
        self: &Rc<Self>,
        env: &E,
        requests: &Requests,
        writer: &mut W,
        held: &mut Option<Rc<Held<D>>>,
    ) -> String
    where
        E: Env<Disk = D>,
        W: StreamWriter,
    {
        let mut reads: FuturesOrdered<LocalBoxFuture<'_, Outgoing>> = FuturesOrdered::new();
        let mut ready: VecDeque<Outgoing> = VecDeque::new();
        let ahead = self.limits.chunks_read_ahead.max(1);
        loop {
            while reads.len() + ready.len() < ahead
                && let Some(request) = requests.pop()
            {
                match self.hold(env, request.snapshot, held).await {
                    Ok(held) => reads.push_back(Box::pin(self.read(held, request))),
                    Err(status) => {
                        let without = Answer::without(request.part, status);
                        reads.push_back(Box::pin(async move { (without, Bytes::new()) }));
                    }
                }
            }
            if ready.is_empty() && reads.is_empty() {
                let asked = poll_fn(|cx| requests.poll_any(cx));
                if within(env, self.limits.idle_max, asked).await.is_none() {
                    sometimes!(transfer_connection_idle);
                    return "timed out waiting for a request".to_owned();
                }
                continue;
            }
            let room = reads.len() < ahead;
            let next = match ready.pop_front() {
                Some(next) => Some(next),
                None => {
                    poll_fn(|cx| match reads.poll_next_unpin(cx) {
                        Poll::Ready(next) => Poll::Ready(next),
                        // Wake up for a new request, so that its read can start.
                        Poll::Pending if room => requests.poll_any(cx).map(|()| None),
                        Poll::Pending => Poll::Pending,
                    })
                    .await
                }
            };
            let Some((answer, body)) = next else { continue };
            let bytes = body.len() as u64;
            if let Err(error) = self.send(env, writer, answer, body, &mut reads, &mut ready).await {
                return error.to_string();
            }
            self.count(|counters| {
                counters.bytes += bytes;
                counters.chunks += u64::from(bytes > 0 && matches!(answer.part, Part::Chunk(_)));
            });
        }
    }

    /// Opens and pins snapshot `id`, or returns the error status to respond with. A connection
    /// holds one snapshot at a time.
    async fn hold<E: Env<Disk = D>>(
        self: &Rc<Self>,
        env: &E,
        id: SnapshotId,
        held: &mut Option<Rc<Held<D>>>,
    ) -> Result<Rc<Held<D>>, Status> {
        if let Some(known) = held.as_ref().filter(|known| known.id == id) {
            return Ok(known.clone());
        }
        let reader = match self.open(id).await {
            Ok(reader) => reader,
            Err(ReadError::Missing { .. }) => return Err(Status::Unknown),
            Err(error) => {
                coracle_wal::log_warn!("cannot serve {id}: {error}");
                if let ReadError::Damaged { .. } = error {
                    self.store.note_rot(id);
                }
                return Err(Status::Busy);
            }
        };
        let new = Rc::new(Held { id, reader });
        if let Some(old) = held.replace(new.clone()) {
            self.linger(env, old.id);
        }
        Ok(new)
    }

    /// Reads the requested part and builds the response.
    async fn read(&self, held: Rc<Held<D>>, request: Request) -> Outgoing {
        let part = request.part;
        let number = match part {
            Part::Manifest => {
                // The log id only applies to this core's files and means nothing to the peer.
                let (manifest, log_id) = (held.reader.manifest(), [0; 16]);
                let body = Bytes::from(manifest.encode(&log_id));
                return (Answer::with_body(part, &body, crc32fast::hash(&body)), body);
            }
            Part::Chunk(number) => number,
        };
        let chunk = held.reader.manifest().chunks.get(number as usize).copied();
        match (held.reader.chunk(number).await, chunk) {
            (Ok(buf), Some(chunk)) => {
                let mut furthest = self.furthest.borrow_mut();
                let known = furthest.entry(held.id.shard).or_insert((held.id, number));
                *known = (held.id, number).max(*known);
                let body = Bytes::from_owner(buf).slice(..chunk.bytes as usize);
                (Answer::with_body(part, &body, chunk.checksum), body)
            }
            (Err(ReadError::Missing { .. } | ReadError::Unknown { .. }), _) | (_, None) => {
                (Answer::without(part, Status::Unknown), Bytes::new())
            }
            (Err(error @ ReadError::Io { .. }), Some(_)) => {
                coracle_wal::log_warn!("{error}");
                (Answer::without(part, Status::Busy), Bytes::new())
            }
            (Err(error @ ReadError::Damaged { .. }), Some(_)) => {
                sometimes!(transfer_chunk_damaged_at_source);
                coracle_wal::log_error!("{error}");
                self.store.note_rot(held.id);
                self.count(|counters| counters.damaged += 1);
                (Answer::without(part, Status::Damaged), Bytes::new())
            }
        }
    }

    /// Sends a response piece by piece while driving the pending reads.
    async fn send<E: Env, W: StreamWriter>(
        &self,
        env: &E,
        writer: &mut W,
        answer: Answer,
        mut body: Bytes,
        reads: &mut FuturesOrdered<LocalBoxFuture<'_, Outgoing>>,
        ready: &mut VecDeque<Outgoing>,
    ) -> io::Result<()> {
        let mut bufs = vec![Bytes::copy_from_slice(&answer.encode())];
        loop {
            let piece = body.split_to(body.len().min(PIECE_BYTES));
            beside(reads, ready, self.budget.take(env, piece.len())).await;
            bufs.push(piece);
            let writing = within(env, self.limits.silence_max, writer.write_all(&mut bufs));
            match beside(reads, ready, writing).await {
                Some(written) => written?,
                None => {
                    sometimes!(transfer_puller_takes_nothing);
                    let text = "timed out sending to the peer";
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
            }
            if body.is_empty() {
                return Ok(());
            }
            bufs.clear();
            beside(reads, ready, env.yield_now()).await;
        }
    }

    /// Keeps a snapshot pinned for a grace period after a connection stops using it.
    fn linger<E: Env<Disk = D>>(self: &Rc<Self>, env: &E, id: SnapshotId) {
        let Some(pin) = self.store.pin(id) else { return };
        let until = env.now().saturating_add(self.limits.pin_grace);
        let before = self.lingering.borrow_mut().insert(id.shard, (pin, until));
        match before {
            None => env.spawn(expire(env.clone(), self.clone(), id.shard)),
            Some((other, _)) if other.id() != id => {
                drop(other);
                let service = self.clone();
                env.spawn(async move { service.remove_older(id.shard).await });
            }
            Some(_) => {}
        }
    }

    /// Returns the furthest chunk of `shard` that was served. Serving earlier chunks again does not
    /// change it, so a download that keeps restarting shows no progress.
    pub(crate) fn progress(&self, shard: ShardId) -> Option<(SnapshotId, u32)> {
        self.furthest.borrow().get(&shard).copied()
    }

    /// Resets [`SnapshotService::progress`] for the next transfer.
    pub(crate) fn forget_progress(&self, shard: ShardId) {
        self.furthest.borrow_mut().remove(&shard);
    }

    /// Unpins a snapshot that was kept in case a downloading peer reconnects.
    pub(crate) fn release(&self, id: SnapshotId) {
        self.lingering.borrow_mut().retain(|_, (pin, _)| pin.id() != id);
    }

    /// Like [`SnapshotService::release`], for any snapshot of `shard`.
    pub(crate) fn release_shard(&self, shard: ShardId) {
        self.lingering.borrow_mut().remove(&shard);
    }

    /// Forgets a shard that has no replica here any more.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.release_shard(shard);
        self.forget_progress(shard);
        self.exports.borrow_mut().remove(&shard);
    }

    /// Removes a shard's outdated snapshots.
    async fn remove_older(&self, shard: ShardId) {
        if let Err(error) = self.store.remove_older(shard).await {
            coracle_wal::log_warn!(%shard, "a snapshot that was served could not be removed: {error}");
        }
    }
}

/// Unpins a shard's snapshot when its grace period ends, and removes it if it is outdated by then.
async fn expire<E: Env>(env: E, service: Rc<SnapshotService<E::Disk>>, shard: ShardId) {
    loop {
        let until = service.lingering.borrow().get(&shard).map(|(_, until)| *until);
        let left = until.unwrap_or_default().saturating_sub(env.now());
        if left.is_zero() {
            break;
        }
        env.sleep(left).await;
    }
    let expired = service.lingering.borrow_mut().remove(&shard);
    drop(expired);
    service.remove_older(shard).await;
}

/// A guard for one of the service's connection slots.
struct Seat<D: Disk>(Rc<SnapshotService<D>>);

impl<D: Disk> Seat<D> {
    fn take(service: &Rc<SnapshotService<D>>) -> Option<Self> {
        let serving = service.serving.get();
        if serving >= service.limits.connections_max {
            return None;
        }
        service.serving.set(serving + 1);
        Some(Self(service.clone()))
    }
}

impl<D: Disk> Drop for Seat<D> {
    fn drop(&mut self) {
        self.0.serving.set(self.0.serving.get() - 1);
    }
}

impl<E: Env> ServeSnapshots<E> for SnapshotService<E::Disk>
where
    E::Disk: 'static,
{
    async fn serve(
        self: Rc<Self>,
        env: E,
        stream: (E::Reader, E::Writer),
        received: BytesMut,
        peer: String,
    ) {
        SnapshotService::serve(self, env, stream, received, peer).await;
    }
}
