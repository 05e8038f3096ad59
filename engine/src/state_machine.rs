//! What an embedder supplies: a deterministic state machine for each shard.
//!
//! # Snapshots
//! A log is given up from its beginning once a **snapshot** holds what its entries made of the state. A
//! machine gives one as a stream of chunks ([`SnapshotStream`]), which become files, travel to other nodes,
//! and come back, one by one and as they were filled, through [`StateMachine::restore`]. Two ways:
//!
//! 1. A small state is written to memory as a whole: [`SnapshotBuffer`] cuts it into chunks, and puts them together
//!    again.
//! 2. A large state gives a stream that walks over it while `apply` goes on. Whatever changes before the
//!    stream has passed is put aside for it. The server's key-value store does so.
//!
//! A machine that does neither works, too; its log then grows for ever and is read from the beginning
//! at each start.

mod buffered;
pub(crate) mod machine;
pub(crate) mod run;
mod sink;

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use crate::hook::LeaderHook;
use crate::{LogIndex, ShardId, Term};

pub use buffered::{BufferedSnapshot, SnapshotBuffer, restore_chunks, snapshot_chunks};
pub use run::ApplyRun;
pub use sink::{ChunkFull, ChunkSink};

/// One committed entry, as it is given to [`StateMachine::apply`].
#[derive(Clone, Copy, Debug)]
pub struct Apply<'a> {
    /// The shard it belongs to.
    pub shard: ShardId,
    /// Its place in the shard's log; strictly increasing from call to call.
    pub index: LogIndex,
    /// The term of the leader that proposed it.
    pub term: Term,
    /// What was proposed.
    pub payload: &'a Bytes,
}

/// A snapshot could not be taken or restored.
#[derive(Debug, Error)]
pub enum SnapshotError {
    /// The state machine does not implement snapshots.
    #[error("this state machine does not take snapshots")]
    Unsupported,
    /// The stream gave up, or was replaced by another; the state is as it should be. A later snapshot may
    /// succeed.
    #[error("the snapshot was given up: {0}")]
    Abandoned(String),
    /// Something that can't be split is larger than a chunk.
    #[error("a part of the state does not fit a chunk: {0}")]
    TooLarge(#[from] ChunkFull),
    /// The snapshot is not one that this state machine can restore. What is stored of it stays as it is: another
    /// version of the machine may take it.
    #[error("the snapshot can't be restored: {0}")]
    Damaged(String),
}

/// One step of a restoration; see [`StateMachine::restore`].
#[derive(Clone, Copy, Debug)]
pub enum Restore<'a> {
    /// A snapshot follows: what state there is, and what came of a restoration that did not get to its end,
    /// is obsolete.
    Begin,
    /// The next chunk, as [`SnapshotStream::fill`] left it. Chunks that it left empty do not come.
    Chunk(&'a [u8]),
    /// That was all. The machine checks that the state is whole.
    End,
}

/// A snapshot on its way out of a state machine, chunk by chunk.
///
/// It shows the state **exactly as it was when it was made**, whatever was applied since. It may be dropped
/// half way, and then must cost nothing any more. A state machine has at most one at a time.
pub trait SnapshotStream {
    /// Writes the next chunk into `chunk`, which is empty at the call, and returns whether more is to come.
    ///
    /// It does a **bounded amount of work**, about a millisecond at most, for the shards of a core wait
    /// meanwhile: it ends the chunk when [`ChunkSink::is_full`] says so, and earlier if finding what to
    /// write takes long, even with an empty chunk. What lies in memory for the stream alone is bounded, too.
    ///
    /// # Errors
    /// Any [`SnapshotError`] ends the snapshot; the stream is then dropped.
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError>;

    /// Returns whether the stream holds so much old state that writes should wait for it.
    ///
    /// While this is `true`, the replica applies no entries, and the snapshot is written without a rate limit. This
    /// lets a snapshot finish in bounded memory under any write load. It is called before each entry, so it must be
    /// cheap. A stream that wraps another one should forward the call. The default is `false`.
    fn is_behind(&self) -> bool {
        false
    }
}

/// Nothing uses this: see [`StateMachine::fold`].
#[deprecated = "nothing calls it: take snapshots with StateMachine::snapshot"]
pub trait Fold: SnapshotStream {
    /// Never called.
    ///
    /// # Errors
    /// As the implementation has it.
    fn old(&mut self, chunk: &[u8]) -> Result<(), SnapshotError>;

    /// Never called.
    ///
    /// # Errors
    /// As the implementation has it.
    fn entry(&mut self, entry: Apply<'_>) -> Result<(), SnapshotError>;
}

/// The application's state for one shard.
///
/// It lives on one core's thread, so it needs no locks and need not be `Send`. `apply` must be
/// **deterministic**: the same entries in the same order give the same state and replies on every
/// replica; time, randomness and configuration come in through the payload. It must not block. It should not panic
/// either, whatever the payload.
///
/// # Panics while serving a request
/// A panic in [`query`](Self::query) or [`read`](Self::read) fails that request only, with a
/// [rejection](crate::QueryError::rejection). A panic in [`frees_space`](Self::frees_space) counts as `false`, and one in
/// [`prefetch`](Self::prefetch) is ignored. The replica keeps serving, so these methods must not change replicated state
/// through a `Cell` or `RefCell`.
///
/// # When a machine refuses a snapshot or panics elsewhere
/// Its shard stops on that node, and nothing else: other shards, other nodes and the process go on. The log of the
/// program, [`ShardStatus::halted`](crate::core::ShardStatus::halted) and the errors of requests tell why, with the
/// entry's index and term. Nothing is removed or marked on the disk, so a program with a mended machine goes on from
/// where it was.
///
/// A **panic** stops the replica at once: it leads, votes, stores and answers nothing any more. The same entry panics
/// again after a restart, and on every other replica that comes to it. All replicas must make the same of every entry,
/// so the way past it is a mended program **on all nodes**, whose machine does something defined with that entry, such
/// as to refuse it. There is no switch to leave an entry out: it would be a difference between replicas. Panics are
/// caught where they unwind: a program with `panic = "abort"` in its profile ends instead.
///
/// A **snapshot that is refused** at the start stops the replica, too. One that came from the leader while the node
/// runs is tried again every half a minute; until then the replica stores and votes, and answers nothing.
///
/// # Example
/// ```
/// use bytes::{Bytes, BytesMut};
/// use coracle_engine::{
///     Apply, SnapshotBuffer, Restore, SnapshotError, SnapshotStream, StateMachine,
/// };
///
/// /// Remembers the last megabyte that was proposed.
/// struct Tail {
///     bytes: Vec<u8>,
///     image: SnapshotBuffer,
/// }
///
/// const BYTES_MAX: usize = 1 << 20;
///
/// impl Tail {
///     fn new() -> Self {
///         Self { bytes: Vec::new(), image: SnapshotBuffer::new(BYTES_MAX) }
///     }
/// }
///
/// impl StateMachine for Tail {
///     fn apply(&mut self, entry: Apply<'_>, _reply: &mut BytesMut) {
///         self.bytes.extend_from_slice(entry.payload);
///         self.bytes.drain(..self.bytes.len().saturating_sub(BYTES_MAX));
///     }
///
///     fn query(&self, _request: &Bytes, reply: &mut BytesMut) {
///         reply.extend_from_slice(&self.bytes);
///     }
///
///     fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
///         self.image.stream(self.bytes.clone())
///     }
///
///     fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
///         if let Some(image) = self.image.take(part)? {
///             self.bytes = image;
///         }
///         Ok(())
///     }
/// }
///
/// # fn apply(machine: &mut Tail, bytes: &'static [u8]) {
/// #     use coracle_engine::{LogIndex, ShardId, Term};
/// #     let (payload, mut reply) = (Bytes::from_static(bytes), BytesMut::new());
/// #     let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload: &payload };
/// #     machine.apply(entry, &mut reply);
/// # }
/// # fn main() -> Result<(), SnapshotError> {
/// let mut machine = Tail::new();
/// apply(&mut machine, b"as it was");
/// let stream = machine.snapshot()?;
/// apply(&mut machine, b", and what came later");
///
/// let mut other = Tail::new();
/// coracle_engine::restore_chunks(&mut other, coracle_engine::snapshot_chunks(stream)?)?;
/// assert_eq!(other.bytes, b"as it was");
/// # Ok(())
/// # }
/// ```
pub trait StateMachine: 'static {
    /// Applies one committed entry and appends the reply for whoever proposed it to `reply` (empty
    /// at the call). On replicas that have nobody to answer, the reply is dropped.
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut);

    /// Applies an entry whose reply is dropped, as on a follower or during replay. It must change the state exactly as
    /// [`StateMachine::apply`] does, but may skip building the reply. The default calls `apply`.
    fn apply_unanswered(&mut self, entry: Apply<'_>, scratch: &mut BytesMut) {
        self.apply(entry, scratch);
    }

    /// Applies consecutive entries whose replies are dropped. The default passes each one to
    /// [`apply_unanswered`](Self::apply_unanswered).
    ///
    /// Implement it to save the cost of a call and a [`Bytes`] handle per entry, or to work on many entries at once. It
    /// must change the state exactly as `apply` would, because replicas split the log into runs differently, and any
    /// entry may go to `apply` instead. Every entry that `run` has returned must be applied when the call returns.
    /// Entries that were not taken come again. A panic is reported for the last entry that was taken.
    ///
    /// ```
    /// # use bytes::{Bytes, BytesMut};
    /// # use coracle_engine::{Apply, ApplyRun, StateMachine};
    /// struct Total(usize);
    ///
    /// impl StateMachine for Total {
    ///     fn apply(&mut self, entry: Apply<'_>, _reply: &mut BytesMut) {
    ///         self.0 += entry.payload.len();
    ///     }
    ///
    ///     fn apply_run(&mut self, run: &mut ApplyRun<'_>, _scratch: &mut BytesMut) {
    ///         for (_index, payload) in run {
    ///             self.0 += payload.len();
    ///         }
    ///     }
    /// #   fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    /// }
    /// ```
    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        run.apply_each(self, scratch);
    }

    /// Answers a read and appends the answer to `reply` (empty at the call). Changes nothing.
    fn query(&self, request: &Bytes, reply: &mut BytesMut);

    /// Answers an entry that would change nothing as `apply` would if it came next, without the entry. Asked for reads
    /// [in order](crate::core::CoreHandle::read_in_order_here) only. As a [query](StateMachine::query) unless
    /// implemented. A read in order that has no proposal to go with becomes an entry, and goes to `apply` instead.
    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        self.query(payload, reply);
    }

    /// Whether applying `payload` leaves a smaller state, as deleting does. When the disk of a core is full, it refuses
    /// proposals with [`NoSpace`](crate::ProposeError::NoSpace), but for these: they are taken from a reserve, the next
    /// snapshots are smaller, and then there is room again. So a machine that never says so can only be helped by more
    /// room on the disk.
    ///
    /// Asked where a payload is proposed, and only then: the answer may rest on the state and need not be the same on
    /// all replicas. A payload should be small beside what it frees. `false` unless implemented.
    fn frees_space(&self, payload: &Bytes) -> bool {
        let _ = payload;
        false
    }

    /// Returns the approximate memory of the state in bytes, which counts towards the node's
    /// [memory limit](crate::MemoryLimit). Called after each batch of entries, so keep a running total. The default is 0.
    fn memory_bytes(&self) -> u64 {
        0
    }

    /// Returns an upper bound on the bytes that applying `payload` adds to [`memory_bytes`](Self::memory_bytes). A proposal
    /// with a growth of 0 is accepted even above the memory limit.
    ///
    /// Called on the leader before the payload enters the log, possibly more than once, and only if a node has a limit.
    /// Earlier proposals may not be applied yet. The default is 0 if the payload [frees space](Self::frees_space), and
    /// otherwise its length, but at least 1.
    fn memory_growth(&self, payload: &Bytes) -> u64 {
        if self.frees_space(payload) { 0 } else { payload.len().max(1) as u64 }
    }

    /// These entries are applied next, or these queries answered. A machine whose state is larger than the caches of a
    /// processor may touch what they are about, so that the processor fetches all of it at once instead of one after the
    /// other. Changes nothing. Does nothing unless implemented.
    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        let _ = payloads;
    }

    /// Begins a snapshot of the state as it is now, with everything applied and nothing else: it is called
    /// between two entries, and `apply` goes on while the stream is filled. The call itself does a bounded
    /// amount of work.
    ///
    /// The stream of an earlier call has been dropped. A machine that is asked again all the same may end
    /// the earlier one: its `fill` then returns [`SnapshotError::Abandoned`].
    ///
    /// Machines with the same state should give the same chunks: that makes replicas comparable.
    ///
    /// # Errors
    /// [`SnapshotError::Unsupported`] unless implemented; [`SnapshotError::Abandoned`] if it is not possible
    /// now.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Err(SnapshotError::Unsupported)
    }

    /// Replaces the whole state by that of a snapshot, one step at a time: [`Restore::Begin`], its chunks in
    /// their order, [`Restore::End`]. The work of a step should be bounded like that of
    /// [`SnapshotStream::fill`].
    ///
    /// After `Begin` the state is unspecified, a stream that was alive has failed, and nothing but `restore` is called,
    /// until an `End` has succeeded. A new `Begin` may come at any time. The chunks are undamaged as far as checksums
    /// tell; they may still come from another version of the machine, or from another machine.
    ///
    /// # Errors
    /// [`SnapshotError`] when it is not supported or the chunks are not a whole snapshot that this machine can take. The
    /// state is then unspecified, and the replica does not serve; what is on its disk stays as it is.
    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let _ = part;
        Err(SnapshotError::Unsupported)
    }

    /// Never called. Implement [`StateMachine::snapshot`], whose stream may do the same work: it is filled chunk by
    /// chunk while `apply` goes on.
    #[deprecated = "nothing calls it: take snapshots with StateMachine::snapshot"]
    #[allow(deprecated)]
    fn fold(&self) -> Option<Box<dyn Fold>> {
        None
    }

    /// What is called now and then on the replica that leads, and there only; see [`hook`](crate::hook). Whether a
    /// machine has one does not change in its life. `None`, as unless implemented: it costs nothing.
    fn hook(&self) -> Option<&dyn LeaderHook> {
        None
    }
}

impl<M: StateMachine + ?Sized> StateMachine for Box<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        (**self).apply(entry, reply);
    }

    fn apply_unanswered(&mut self, entry: Apply<'_>, scratch: &mut BytesMut) {
        (**self).apply_unanswered(entry, scratch);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        (**self).apply_run(run, scratch);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        (**self).query(request, reply);
    }

    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        (**self).read(payload, reply);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        (**self).frees_space(payload)
    }

    fn memory_bytes(&self) -> u64 {
        (**self).memory_bytes()
    }

    fn memory_growth(&self, payload: &Bytes) -> u64 {
        (**self).memory_growth(payload)
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        (**self).prefetch(payloads);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        (**self).snapshot()
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        (**self).restore(part)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        (**self).hook()
    }
}
