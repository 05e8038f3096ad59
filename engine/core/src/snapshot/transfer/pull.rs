//! The receiving side of a transfer: downloads a snapshot into the store, reconnecting as needed.
//!
//! # States
//!
//! ```text
//! connect --> manifest --> chunks --> finish --> done
//!    ^           |            |
//!    +--pause----+------------+   (connection broken, nothing heard, a bad header, busy)
//! ```
//!
//! Every connection starts by fetching the manifest. If it matches the one being received, only the
//! missing chunks are requested. If the sender now has a different manifest with the same id, the
//! download starts over. Chunks received before this node restarted are reused after the store has
//! verified them. Chunks of a feed that the replica already has are copied from its own files.
//!
//! # Failure cases
//!
//! | condition | action |
//! |---|---|
//! | failed connection, end of stream, timeout, invalid header, busy sender | back off with jitter, reconnect and request the missing chunks |
//! | the same, except busy, several times without a chunk in between | abort: the sender may be permanently gone, and a new leader will offer a snapshot |
//! | a chunk is corrupt or the sender cannot read it | request that chunk again a few times, then abort with an error that names it |
//! | the manifest is corrupt or describes another snapshot | request it again a few times, then abort |
//! | the sender does not have the snapshot, or no longer has it | abort: a newer one will be offered |
//! | the local disk fails or is full | abort with the store's error |
//! | the pull is cancelled | abort at the next await |
//!
//! No failure affects the previous snapshot.
//!
//! # Memory
//!
//! The in-flight writes and the chunk being received each use a buffer the size of the manifest's
//! largest chunk, at most 10 MiB in total. The pull also holds the manifest and 4 bytes per missing
//! chunk.

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::task::cancel::Cancel;
use coracle_base::task::race::within;
use coracle_base::unless;
use coracle_shard::feed::OwnChunks;
use coracle_wal::{AlignedBuf, Disk, sometimes};
use thiserror::Error;

use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::transfer::limits::{
    CHUNK_TRIES_MAX, CONNECTIONS_IN_VAIN_MAX, OWN_CHUNK_MISSES_MAX, PIECE_BYTES,
    RECONNECT_PAUSE_MAX, RECONNECT_PAUSE_MIN, REQUESTS_OUTSTANDING_DEFAULT,
    REQUESTS_OUTSTANDING_MAX, SILENCE_MAX, SYNC_EVERY_BYTES,
};
use crate::snapshot::transfer::message::{
    ANSWER_BYTES, Answer, MessageError, Part, REQUEST_BYTES, Request, Status,
};
use crate::snapshot::transfer::stream::Incoming;
use crate::snapshot::transfer::window::{Verdict, Window};
use crate::snapshot::{
    ChunkError, Manifest, ManifestError, Receiver, SnapshotId, SnapshotStore, WriteError,
};
pub use crate::transport::snapshot_dial::ConnectError;

/// The limits of one pull.
#[derive(Clone, Copy, Debug)]
pub struct PullLimits {
    /// Maximum outstanding chunk requests, which limits how much the sender may send. From 1 to
    /// [`REQUESTS_OUTSTANDING_MAX`].
    pub requests_outstanding: usize,
    /// See [`SYNC_EVERY_BYTES`].
    pub sync_every_bytes: u64,
    /// See [`CHUNK_TRIES_MAX`]. Also applies to the manifest.
    pub chunk_tries_max: u32,
    /// See [`CONNECTIONS_IN_VAIN_MAX`].
    pub connections_in_vain_max: u32,
    /// See [`SILENCE_MAX`].
    pub silence_max: Duration,
    /// See [`RECONNECT_PAUSE_MIN`].
    pub pause_min: Duration,
    /// See [`RECONNECT_PAUSE_MAX`].
    pub pause_max: Duration,
}

impl Default for PullLimits {
    fn default() -> Self {
        Self {
            requests_outstanding: REQUESTS_OUTSTANDING_DEFAULT,
            sync_every_bytes: SYNC_EVERY_BYTES,
            chunk_tries_max: CHUNK_TRIES_MAX,
            connections_in_vain_max: CONNECTIONS_IN_VAIN_MAX,
            silence_max: SILENCE_MAX,
            pause_min: RECONNECT_PAUSE_MIN,
            pause_max: RECONNECT_PAUSE_MAX,
        }
    }
}

/// The progress of a pull. The caller can read it at any time.
#[derive(Debug, Default)]
pub struct PullProgress {
    /// Size of the whole snapshot in bytes, or 0 until the manifest has arrived.
    pub bytes_total: Cell<u64>,
    /// Bytes of chunks stored by this pull.
    pub bytes: Cell<u64>,
    /// Number of chunks in the whole snapshot.
    pub chunks_total: Cell<u64>,
    /// Number of chunks present, including those from an earlier download.
    pub chunks: Cell<u64>,
    /// Number of bad chunks that were requested again.
    pub retries: Cell<u64>,
    /// Number of reconnects after a broken connection.
    pub reconnects: Cell<u64>,
    /// Number of times a partial download with existing chunks was resumed.
    pub resumes: Cell<u64>,
}

/// The reason why a pull was aborted.
#[derive(Debug, Error)]
pub enum PullError {
    /// The pull was cancelled.
    #[error("pulling {id} was cancelled")]
    Cancelled {
        /// The snapshot.
        id: SnapshotId,
    },
    /// The sender does not have the snapshot, or no longer has it. A newer one will be offered.
    #[error("the sender does not have {id}")]
    Unknown {
        /// The snapshot.
        id: SnapshotId,
    },
    /// The sender is unreachable or delivers no data.
    #[error("{id} was abandoned: {connections} consecutive connections made no progress: {cause}")]
    Unreachable {
        /// The snapshot.
        id: SnapshotId,
        /// The number of consecutive failed connections.
        connections: u32,
        /// The reason why the last connection ended.
        cause: String,
    },
    /// A chunk repeatedly failed to match the manifest or could not be read.
    #[error("{id} was abandoned after {tries} failed attempts to fetch chunk {number}: {cause}")]
    Chunk {
        /// The snapshot.
        id: SnapshotId,
        /// The chunk number.
        number: u32,
        /// The number of attempts.
        tries: u32,
        /// The error of the last attempt.
        cause: String,
    },
    /// No valid manifest was received.
    #[error("{id} was abandoned after {tries} failed attempts to fetch its manifest: {cause}")]
    Manifest {
        /// The snapshot.
        id: SnapshotId,
        /// The number of attempts.
        tries: u32,
        /// The error of the last attempt.
        cause: ManifestFlaw,
    },
    /// The snapshot could not be stored locally.
    #[error(transparent)]
    Store(#[from] WriteError),
}

/// A problem with a received manifest.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ManifestFlaw {
    /// The manifest was corrupted in transit.
    #[error("its checksum is {found:#010x} instead of {expected:#010x}")]
    Checksum {
        /// The checksum of the received bytes.
        found: u32,
        /// The checksum in the response header.
        expected: u32,
    },
    /// The bytes are not a valid manifest.
    #[error("{0}")]
    Format(#[from] ManifestError),
    /// The manifest describes a different snapshot.
    #[error("it describes {found}")]
    Other {
        /// The snapshot that the manifest describes.
        found: SnapshotId,
    },
}

/// The reason why a connection ended prematurely.
#[derive(Debug, Error)]
enum Broken {
    #[error("cannot connect: {0}")]
    Connect(#[from] ConnectError),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no message within {} ms", .0.as_millis())]
    Silence(Duration),
    #[error("{0}")]
    Message(#[from] MessageError),
    #[error("unexpected reply: {0:?}")]
    OutOfOrder(Answer),
    #[error("chunk {0} does not match the manifest")]
    OtherManifest(u32),
    #[error("the sender is busy")]
    Busy,
    #[error("bad manifest: {0}")]
    Manifest(ManifestFlaw),
}

/// The outcome of a connection that did not deliver all chunks.
enum Ended {
    /// Reconnect and continue.
    Broken(Broken),
    /// Abort the pull.
    GaveUp(PullError),
}

impl<T: Into<Broken>> From<T> for Ended {
    fn from(broken: T) -> Self {
        Self::Broken(broken.into())
    }
}

/// The parameters of a snapshot download, except for the connect function.
pub struct Pull<'a, E: Env> {
    /// The core's environment.
    pub env: &'a E,
    /// The destination store.
    pub store: &'a SnapshotStore<E::Disk>,
    /// The snapshot to download.
    pub id: SnapshotId,
    /// The limits of the pull.
    pub limits: PullLimits,
    /// The core's bandwidth budget.
    pub budget: &'a TransferBudget,
    /// Counters that the pull updates with its progress.
    pub progress: &'a PullProgress,
    /// Cancels the pull.
    pub cancel: &'a Cancel,
}

/// The state of a download in progress.
struct Reception<D: Disk> {
    receiver: Receiver<D>,
    window: Window,
    bytes_unsynced: u64,
}

impl<E: Env> Pull<'_, E> {
    /// Downloads the snapshot and makes it durable. `connect` opens a connection and completes its
    /// handshake. It is called again whenever a connection breaks.
    ///
    /// # Errors
    ///
    /// Returns a [`PullError`] if the pull is aborted. Unless writing failed, the received chunks
    /// stay in the store for the next attempt.
    pub async fn run<R, W, C>(&self, connect: C) -> Result<Rc<Manifest>, PullError>
    where
        R: StreamReader,
        W: StreamWriter,
        C: AsyncFnMut() -> Result<(R, W, BytesMut), ConnectError>,
    {
        self.run_with(connect, None).await
    }

    /// Like [`Pull::run`], but does not download the replica's `own` chunks.
    pub(crate) async fn run_with<R, W, C>(
        &self,
        mut connect: C,
        mut own: Option<OwnChunks>,
    ) -> Result<Rc<Manifest>, PullError>
    where
        R: StreamReader,
        W: StreamWriter,
        C: AsyncFnMut() -> Result<(R, W, BytesMut), ConnectError>,
    {
        let mut reception = None;
        let result = {
            let pulling = pin!(self.pull_all(&mut connect, &mut reception, &mut own));
            unless(pulling, pin!(self.cancel.cancelled())).await.unwrap_or_else(|| {
                sometimes!(transfer_cancelled);
                Err(PullError::Cancelled { id: self.id })
            })
        };
        match (result, reception) {
            (Ok(Some(manifest)), _) => Ok(manifest),
            (Ok(None), Some(Reception { receiver, .. })) => Ok(receiver.finish().await?),
            (Ok(None), None) => unreachable!("all chunks of {} without a manifest", self.id),
            (Err(error), reception) => {
                if let Some(Reception { mut receiver, .. }) = reception {
                    // Ignore a failed sync: the next download requests any chunks that are not
                    // durable.
                    let _ = receiver.sync().await;
                }
                Err(error)
            }
        }
    }

    /// Reconnects until all chunks are stored. Returns the manifest if the store already had the
    /// snapshot.
    async fn pull_all<R, W, C>(
        &self,
        connect: &mut C,
        reception: &mut Option<Reception<E::Disk>>,
        own: &mut Option<OwnChunks>,
    ) -> Result<Option<Rc<Manifest>>, PullError>
    where
        R: StreamReader,
        W: StreamWriter,
        C: AsyncFnMut() -> Result<(R, W, BytesMut), ConnectError>,
    {
        let (mut attempts, mut in_vain, mut bad_manifests) = (0, 0, 0);
        let mut reported = String::new();
        loop {
            let chunks_before = self.progress.chunks.get();
            let broken = match self.connection(connect, reception, own).await {
                Ok(there) => return Ok(there),
                Err(Ended::GaveUp(error)) => return Err(error),
                Err(Ended::Broken(broken)) => broken,
            };
            if let Broken::Manifest(cause) = &broken {
                bad_manifests += 1;
                if bad_manifests >= self.limits.chunk_tries_max {
                    let (id, tries) = (self.id, bad_manifests);
                    return Err(PullError::Manifest { id, tries, cause: cause.clone() });
                }
            }
            if let Some(reception) = reception {
                reception.window.broken_off();
            }
            add(&self.progress.reconnects, 1);
            if self.progress.chunks.get() > chunks_before {
                attempts = 0;
            }
            let text = broken.to_string();
            in_vain = match broken {
                Broken::Busy => 0,
                _ if self.progress.chunks.get() > chunks_before => 0,
                _ => in_vain + 1,
            };
            if in_vain >= self.limits.connections_in_vain_max {
                sometimes!(transfer_unreachable);
                let (id, connections) = (self.id, in_vain);
                return Err(PullError::Unreachable { id, connections, cause: text });
            }
            if text != reported {
                tracing::info!("pulling {}: {text}; reconnecting", self.id);
                reported = text;
            }
            self.env.sleep(self.pause(attempts)).await;
            attempts += 1;
        }
    }

    /// Returns the backoff before the next connection.
    fn pause(&self, attempts: u32) -> Duration {
        pause(self.limits.pause_min, self.limits.pause_max, attempts, self.env.random())
    }

    /// Pulls over one connection.
    async fn connection<R, W, C>(
        &self,
        connect: &mut C,
        reception: &mut Option<Reception<E::Disk>>,
        own: &mut Option<OwnChunks>,
    ) -> Result<Option<Rc<Manifest>>, Ended>
    where
        R: StreamReader,
        W: StreamWriter,
        C: AsyncFnMut() -> Result<(R, W, BytesMut), ConnectError>,
    {
        let (reader, mut writer, early) = connect().await?;
        let mut incoming = Incoming::new(reader, early);
        let result = self.over(&mut incoming, &mut writer, reception, own).await;
        writer.shutdown();
        result
    }

    async fn over<R: StreamReader, W: StreamWriter>(
        &self,
        incoming: &mut Incoming<R>,
        writer: &mut W,
        reception: &mut Option<Reception<E::Disk>>,
        own: &mut Option<OwnChunks>,
    ) -> Result<Option<Rc<Manifest>>, Ended> {
        let mut head = AlignedBuf::zeroed(ANSWER_BYTES);
        let manifest = self.manifest(incoming, writer, &mut head).await?;
        if let Some(there) = self.begin(manifest, reception).await? {
            return Ok(Some(there));
        }
        let Some(reception) = reception else { return Ok(None) };
        if let Some(own) = own {
            self.copy_own(own, incoming, writer, reception).await?;
        }
        *own = None;
        loop {
            self.ask(writer, &mut reception.window).await?;
            if reception.window.is_done() {
                return Ok(None);
            }
            let answer = self.answer(incoming, &mut head).await?;
            self.take_in(answer, incoming, reception, None).await?;
        }
    }

    /// Stores the chunks that the replica can make itself. Requests the others one by one, as long as
    /// they may lead to more of those.
    async fn copy_own<R: StreamReader, W: StreamWriter>(
        &self,
        own: &mut OwnChunks,
        incoming: &mut Incoming<R>,
        writer: &mut W,
        reception: &mut Reception<E::Disk>,
    ) -> Result<(), Ended> {
        let (mut head, mut misses, mut asked_at) =
            (AlignedBuf::zeroed(ANSWER_BYTES), 0, self.env.now());
        while misses < OWN_CHUNK_MISSES_MAX
            && !own.is_exhausted()
            && let Some(number) = reception.window.ask()
        {
            // The sender ends a transfer that shows no progress.
            let may_skip = self.env.now() < asked_at + SILENCE_MAX;
            if may_skip && self.store_own(own, number, reception).await? {
                misses = 0;
                continue;
            }
            let request = Request { snapshot: self.id, part: Part::Chunk(number) };
            self.send(writer, Bytes::copy_from_slice(&request.encode())).await?;
            let answer = self.answer(incoming, &mut head).await?;
            self.take_in(answer, incoming, reception, Some(own)).await?;
            (misses, asked_at) = (misses + 1, self.env.now());
        }
        Ok(())
    }

    /// Returns true if the only outstanding chunk was made and stored.
    async fn store_own(
        &self,
        own: &mut OwnChunks,
        number: u32,
        Reception { receiver, window, .. }: &mut Reception<E::Disk>,
    ) -> Result<bool, Ended> {
        let len = receiver.manifest().chunks[number as usize].bytes as usize;
        let Some(chunk) = own.make(number, len).await else { return Ok(false) };
        let mut buf = receiver.buffer();
        buf[..len].copy_from_slice(&chunk);
        match receiver.put(number, buf, len).await {
            Ok(()) => own.note(number, &chunk),
            Err(ChunkError::Write(error)) => return Err(Ended::GaveUp(error.into())),
            Err(_) => return Ok(false),
        }
        window.answered(number).expect("no other chunk is outstanding");
        window.stored(number);
        add(&self.progress.chunks, 1);
        Ok(true)
    }

    /// Requests the manifest and validates it.
    async fn manifest<R: StreamReader, W: StreamWriter>(
        &self,
        incoming: &mut Incoming<R>,
        writer: &mut W,
        head: &mut AlignedBuf,
    ) -> Result<Manifest, Ended> {
        let request = Request { snapshot: self.id, part: Part::Manifest };
        self.send(writer, Bytes::copy_from_slice(&request.encode())).await?;
        let answer = self.answer(incoming, head).await?;
        match (answer.part, answer.status) {
            (_, Status::Busy) => return Err(Broken::Busy.into()),
            (Part::Manifest, Status::Ok) => {}
            (Part::Manifest, Status::Unknown) => {
                sometimes!(transfer_snapshot_unknown);
                return Err(Ended::GaveUp(PullError::Unknown { id: self.id }));
            }
            _ => return Err(Broken::OutOfOrder(answer).into()),
        }
        let len = answer.bytes as usize;
        let body = self.body(incoming, AlignedBuf::zeroed(len), len).await?;
        let (found, expected) = (crc32fast::hash(&body[..len]), answer.checksum);
        if found != expected {
            let flaw = ManifestFlaw::Checksum { found, expected };
            return Err(Broken::Manifest(flaw).into());
        }
        match Manifest::decode(&body[..len]) {
            Ok((manifest, _)) if manifest.id == self.id => Ok(manifest),
            Ok((manifest, _)) => {
                Err(Broken::Manifest(ManifestFlaw::Other { found: manifest.id }).into())
            }
            Err(error) => Err(Broken::Manifest(error.into()).into()),
        }
    }

    /// Starts or resumes receiving the snapshot described by `manifest`.
    async fn begin(
        &self,
        manifest: Manifest,
        reception: &mut Option<Reception<E::Disk>>,
    ) -> Result<Option<Rc<Manifest>>, Ended> {
        if reception.as_ref().is_some_and(|known| **known.receiver.manifest() == manifest) {
            return Ok(None);
        }
        if let Some(old) = reception.take() {
            sometimes!(transfer_manifest_changed);
            coracle_wal::log_warn!(
                "the sender's copy of {} has changed; restarting the transfer",
                self.id
            );
            drop(old);
        }
        let receiver = match self.store.receive(manifest).await {
            Ok(receiver) => receiver,
            Err(error) => {
                let there = self.store.manifest(self.id).map(Some);
                return match error {
                    WriteError::Exists { .. } => there.ok_or(Ended::GaveUp(error.into())),
                    _ => Err(Ended::GaveUp(error.into())),
                };
            }
        };
        let manifest = receiver.manifest().clone();
        let there = manifest.chunks.len() - receiver.missing_count();
        if there > 0 {
            sometimes!(transfer_resumed_from_disk);
            add(&self.progress.resumes, 1);
            tracing::info!("resuming {}: {there} of its chunks are already stored", self.id);
        }
        self.progress.chunks.set(there as u64);
        self.progress.chunks_total.set(manifest.chunks.len() as u64);
        self.progress.bytes_total.set(manifest.bytes);
        let credit = self.limits.requests_outstanding.min(REQUESTS_OUTSTANDING_MAX);
        let window = Window::new(receiver.missing(), credit, self.limits.chunk_tries_max);
        *reception = Some(Reception { receiver, window, bytes_unsynced: 0 });
        Ok(None)
    }

    /// Sends as many requests as the window allows, in one write.
    async fn ask<W: StreamWriter>(&self, writer: &mut W, window: &mut Window) -> Result<(), Ended> {
        let mut out = BytesMut::new();
        while let Some(number) = window.ask() {
            out.reserve(REQUEST_BYTES);
            out.put_slice(&Request { snapshot: self.id, part: Part::Chunk(number) }.encode());
        }
        if out.is_empty() { Ok(()) } else { self.send(writer, out.freeze()).await }
    }

    async fn send<W: StreamWriter>(&self, writer: &mut W, bytes: Bytes) -> Result<(), Ended> {
        let mut bufs = vec![bytes];
        match within(self.env, self.limits.silence_max, writer.write_all(&mut bufs)).await {
            Some(written) => Ok(written?),
            None => Err(Broken::Silence(self.limits.silence_max).into()),
        }
    }

    /// Receives a response header.
    async fn answer<R: StreamReader>(
        &self,
        incoming: &mut Incoming<R>,
        head: &mut AlignedBuf,
    ) -> Result<Answer, Ended> {
        let buf = std::mem::replace(head, AlignedBuf::zeroed(0));
        *head = self.piece(incoming, buf, 0, ANSWER_BYTES).await?;
        let bytes = head.first_chunk().expect("a block holds a header");
        Ok(Answer::decode(bytes)?)
    }

    /// Receives a body of `len` bytes into the start of `buf`.
    async fn body<R: StreamReader>(
        &self,
        incoming: &mut Incoming<R>,
        mut buf: AlignedBuf,
        len: usize,
    ) -> Result<AlignedBuf, Ended> {
        let mut at = 0;
        while at < len {
            let step = PIECE_BYTES.min(len - at);
            self.budget.take(self.env, step).await;
            buf = self.piece(incoming, buf, at, step).await?;
            at += step;
            self.env.yield_now().await;
        }
        Ok(buf)
    }

    async fn piece<R: StreamReader>(
        &self,
        incoming: &mut Incoming<R>,
        buf: AlignedBuf,
        at: usize,
        len: usize,
    ) -> Result<AlignedBuf, Ended> {
        match within(self.env, self.limits.silence_max, incoming.exactly(buf, at, len)).await {
            Some((Ok(()), buf)) => Ok(buf),
            Some((Err(error), _)) => Err(error.into()),
            None => {
                sometimes!(transfer_silent);
                Err(Broken::Silence(self.limits.silence_max).into())
            }
        }
    }

    /// Processes the response to a chunk request.
    async fn take_in<R: StreamReader>(
        &self,
        answer: Answer,
        incoming: &mut Incoming<R>,
        reception: &mut Reception<E::Disk>,
        own: Option<&mut OwnChunks>,
    ) -> Result<(), Ended> {
        let Reception { receiver, window, bytes_unsynced } = reception;
        let Part::Chunk(number) = answer.part else {
            return Err(Broken::OutOfOrder(answer).into());
        };
        if window.answered(number).is_err() {
            return Err(Broken::OutOfOrder(answer).into());
        }
        match answer.status {
            Status::Ok => {}
            Status::Unknown => {
                window.returned(number);
                return Err(Ended::GaveUp(PullError::Unknown { id: self.id }));
            }
            Status::Busy => {
                window.returned(number);
                return Err(Broken::Busy.into());
            }
            Status::Damaged => {
                return self.failed(window, number, "the sender can't read it".to_owned());
            }
        }
        // The request was derived from this manifest, so the chunk exists.
        let expected = receiver.manifest().chunks[number as usize];
        if (answer.bytes, answer.checksum) != (expected.bytes, expected.checksum) {
            window.returned(number);
            return Err(Broken::OtherManifest(number).into());
        }
        let len = answer.bytes as usize;
        let buf = receiver.buffer();
        let buf = match self.body(incoming, buf, len).await {
            Ok(buf) => buf,
            Err(ended) => {
                window.returned(number);
                return Err(ended);
            }
        };
        if let Some(own) = own.filter(|_| crc32fast::hash(&buf[..len]) == expected.checksum) {
            own.note(number, &buf[..len]);
        }
        match receiver.put(number, buf, len).await {
            Ok(()) => window.stored(number),
            Err(ChunkError::Write(error)) => {
                window.returned(number);
                return Err(Ended::GaveUp(error.into()));
            }
            Err(error) => return self.failed(window, number, error.to_string()),
        }
        add(&self.progress.bytes, u64::from(answer.bytes));
        add(&self.progress.chunks, 1);
        *bytes_unsynced += u64::from(answer.bytes);
        if *bytes_unsynced >= self.limits.sync_every_bytes {
            *bytes_unsynced = 0;
            receiver.sync().await.map_err(|error| Ended::GaveUp(error.into()))?;
        }
        Ok(())
    }

    /// Handles a bad chunk by requesting it again or aborting the pull.
    fn failed(&self, window: &mut Window, number: u32, cause: String) -> Result<(), Ended> {
        match window.failed(number) {
            Verdict::AskAgain => {
                sometimes!(transfer_chunk_asked_again);
                coracle_wal::log_warn!("requesting chunk {number} of {} again: {cause}", self.id);
                add(&self.progress.retries, 1);
                Ok(())
            }
            Verdict::GiveUp { tries } => {
                sometimes!(transfer_chunk_given_up);
                let id = self.id;
                Err(Ended::GaveUp(PullError::Chunk { id, number, tries, cause }))
            }
        }
    }
}

/// Returns an exponential backoff with jitter: half of the base delay, plus a random share of the
/// other half.
fn pause(min: Duration, max: Duration, attempts: u32, random: u64) -> Duration {
    let base = min.saturating_mul(1 << attempts.min(16)).min(max);
    base / 2 + base.mul_f64((random % 1000) as f64 / 2000.0)
}

fn add(counter: &Cell<u64>, more: u64) {
    counter.set(counter.get() + more);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_their_limit_and_are_spread() {
        let (min, max) = (Duration::from_millis(50), Duration::from_secs(5));
        for attempts in 0..100 {
            let (least, most) = (pause(min, max, attempts, 0), pause(min, max, attempts, 999));
            assert!(least >= min / 2 && most < max && least < most, "{attempts}");
            assert!(pause(min, max, attempts + 1, 0) >= least);
        }
        assert_eq!(pause(min, max, 100, 0), max / 2);
    }
}
