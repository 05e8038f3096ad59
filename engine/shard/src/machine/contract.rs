//! The deterministic state machine that an application supplies for each shard.
//!
//! # Snapshots
//! The start of a log is deleted once a **snapshot** holds the state that its entries produced. A
//! state machine provides a snapshot as a stream of chunks ([`SnapshotStream`]). The chunks are
//! stored in files, sent to other nodes, and passed back one by one, unchanged, to
//! [`StateMachine::restore`]. There are two approaches:
//!
//! 1. Serialize a small state into memory in one step. [`SnapshotBuffer`] splits it into chunks and
//!    reassembles them.
//! 2. For a large state, return a stream that walks the state while `apply` continues. Save the old
//!    value of anything that changes before the stream reaches it. The server's key-value store
//!    works this way.
//!
//! A state machine without snapshots also works, but its log grows without bound and is replayed
//! from the beginning at each start.

use bytes::{Bytes, BytesMut};
use coracle_base::panics::contain_hint;
use coracle_base::{LogIndex, ShardId, Term, delegate};
use thiserror::Error;

use crate::limits::PREFETCHED;
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::LeaderHook;
use crate::machine::outcome;
use crate::machine::replies::RunReplies;
use crate::machine::run::ApplyRun;
use crate::machine::sink::{ChunkFull, ChunkSink};
use crate::machine::versions::{Schema, scope, upgrade};
use crate::memory;

/// One committed entry, as it is given to [`StateMachine::apply`].
#[derive(Clone, Copy, Debug)]
pub struct Apply<'a> {
    /// The entry's shard.
    pub shard: ShardId,
    /// The entry's index in the shard's log. It strictly increases from call to call.
    pub index: LogIndex,
    /// The term of the leader that proposed it.
    pub term: Term,
    /// The proposed data.
    pub payload: &'a Bytes,
}

/// A snapshot could not be taken or restored.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The state machine does not implement snapshots.
    #[error("this state machine does not take snapshots")]
    Unsupported,
    /// The stream failed or was replaced by another. The state is intact, and a later snapshot may
    /// succeed.
    #[error("the snapshot was abandoned: {0}")]
    Abandoned(String),
    /// An item that cannot be split is larger than a chunk.
    #[error("a part of the state does not fit a chunk: {0}")]
    TooLarge(#[from] ChunkFull),
    /// This state machine cannot restore the snapshot. The stored snapshot is left unchanged,
    /// because another version of the state machine may accept it.
    #[error("the snapshot can't be restored: {0}")]
    Damaged(String),
}

/// One step of a restore. See [`StateMachine::restore`].
#[derive(Clone, Copy, Debug)]
pub enum Restore<'a> {
    /// A snapshot follows. Discard the current state and any unfinished restore.
    Begin,
    /// The next chunk, exactly as [`SnapshotStream::fill`] wrote it. Empty chunks are skipped.
    Chunk(&'a [u8]),
    /// The snapshot has ended. The state machine checks that the state is complete.
    End,
}

/// A snapshot that a state machine produces chunk by chunk.
///
/// The stream must show the state **exactly as it was when the stream was created**, regardless of
/// later entries. It may be dropped at any point, and must then stop using resources. A state
/// machine has at most one stream at a time.
pub trait SnapshotStream {
    /// Writes the next chunk into the empty `chunk`, and returns true if more chunks follow.
    ///
    /// Each call must do a **bounded amount of work**, at most about a millisecond, because it
    /// blocks all shards of the core. End the chunk when [`ChunkSink::is_full`] returns true, or
    /// earlier if finding data takes long, even if the chunk is empty. The memory held only for the
    /// stream must also be bounded.
    ///
    /// # Errors
    /// Any [`SnapshotError`] ends the snapshot, and the stream is dropped.
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError>;

    /// Returns whether the stream holds so much old state that writes should wait for it.
    ///
    /// While this is `true`, the replica applies no entries, and the snapshot is written without a
    /// rate limit. This lets a snapshot finish in bounded memory under any write load. It is called
    /// before each entry, so it must be cheap. A stream that wraps another one should forward the
    /// call. The default is `false`.
    fn is_behind(&self) -> bool {
        false
    }

    /// Returns whether queries and new proposals should wait too, while the stream
    /// [is behind](Self::is_behind).
    ///
    /// This is a hint: the state machine must still answer a query that reaches it. A stream that
    /// wraps another one should forward the call. The default is `false`.
    fn holds_queries(&self) -> bool {
        false
    }
}

/// The application's state for one shard.
///
/// It lives on one core's thread, so it needs no locks and need not be `Send`. `apply` must be
/// **deterministic**: the same entries in the same order must produce the same state and replies on
/// every replica. Pass time, randomness and configuration in the payload. `apply` must not block,
/// and should not panic on any payload.
///
/// # Panics while serving a request
/// A panic in [`query`](Self::query) or [`read`](Self::read) fails that request only, with a
/// rejection. A panic in [`frees_space`](Self::frees_space) counts
/// as `false`, and one in [`prefetch`](Self::prefetch) is ignored. The replica keeps serving, so
/// these methods must not change replicated state through a `Cell` or `RefCell`.
///
/// # Other panics and rejected snapshots
/// Only the affected shard stops, and only on that node. Other shards, other nodes and the process
/// continue. The program's log, `ShardStatus::halted` and
/// request errors report the cause, with the entry's index and term. Nothing on disk is deleted or
/// marked, so a program with a fixed state machine resumes where it stopped.
///
/// A **panic** stops the replica immediately: it no longer leads, votes, stores or answers. The
/// same entry panics again after a restart, and on every other replica that reaches it. All
/// replicas must apply every entry identically, so the remedy is to deploy a fix **on all nodes**
/// that handles the entry in a defined way, for example by rejecting it. There is no option to skip
/// an entry, because replicas could then diverge. Only unwinding panics are caught: a program built
/// with `panic = "abort"` exits instead.
///
/// A **snapshot that is rejected** [suspends](crate::machine::versions) the replica: it stores entries and
/// votes, but answers no requests. If the snapshot came from the leader at runtime, it is tried
/// again every 30 seconds.
///
/// # Wrappers
/// A state machine that wraps another must forward [`schema`](Self::schema),
/// [`migrate`](Self::migrate) and [`digest`](Self::digest). Otherwise the inner machine stays at
/// version 1, and its commands are not checked.
///
/// # Example
/// ```
/// use bytes::{Bytes, BytesMut};
/// # mod coracle { pub use coracle_shard::{self as snapshot, Apply, StateMachine}; }
/// use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
/// use coracle::{Apply, StateMachine};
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
/// #     use coracle_base::{LogIndex, ShardId, Term};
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
/// coracle_shard::restore_chunks(&mut other, coracle_shard::snapshot_chunks(stream)?)?;
/// assert_eq!(other.bytes, b"as it was");
/// # Ok(())
/// # }
/// ```
pub trait StateMachine: 'static {
    /// Applies one committed entry, and writes the proposer's reply into the empty `reply`.
    /// Replicas without a waiting client drop the reply.
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut);

    /// Applies an entry whose reply is dropped, as on a follower or during replay. It must change
    /// the state exactly as [`StateMachine::apply`] does, but may skip building the reply. The
    /// default calls `apply`.
    fn apply_unanswered(&mut self, entry: Apply<'_>, scratch: &mut BytesMut) {
        self.apply(entry, scratch);
    }

    /// Applies consecutive entries whose replies are dropped. The default passes each one to
    /// [`apply_unanswered`](Self::apply_unanswered).
    ///
    /// Implement it to save the cost of a call and a [`Bytes`] handle per entry, or to work on many
    /// entries at once. It must change the state exactly as `apply` would, because replicas split
    /// the log into runs differently, and any entry may go to `apply` instead. Every entry that
    /// `run` has returned must be applied when the call returns. Entries that were not taken come
    /// again. A panic is reported for the last entry that was taken.
    ///
    /// ```
    /// # use bytes::{Bytes, BytesMut};
    /// # use coracle_shard::{Apply, ApplyRun, StateMachine};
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

    /// Calls `apply` for entries of `run`, until `replies` refuses a reply. Only the engine's own
    /// layers can implement this.
    #[doc(hidden)]
    fn apply_answered(
        &mut self,
        run: &mut ApplyRun<'_>,
        replies: &mut RunReplies,
        scratch: &mut BytesMut,
    ) {
        run.answer_each(self, replies, scratch);
    }

    /// Like `apply`, for the entry that `run` has returned last, without the cost of a [`Bytes`].
    #[doc(hidden)]
    #[inline]
    fn apply_borrowed(&mut self, run: &ApplyRun<'_>, payload: &[u8], reply: &mut BytesMut) {
        let (shard, term, index) = (run.shard(), run.term(), run.next_index().prev());
        self.apply(Apply { shard, index, term, payload: &run.share(payload) }, reply);
    }

    /// Answers a read by writing into the empty `reply`. It must not change the state.
    fn query(&self, request: &Bytes, reply: &mut BytesMut);

    /// Evaluates a read-only command in log order without appending it. The reply must equal what
    /// `apply` would return if the command were the next entry.
    ///
    /// Called only for in-order reads that are
    /// piggybacked on a proposal. Without a proposal, the read becomes an entry and goes to `apply`
    /// instead. The default calls [`query`](StateMachine::query).
    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        self.query(payload, reply);
    }

    /// Returns true if applying `payload` shrinks the state, as a delete does. The default is
    /// `false`.
    ///
    /// A core with a full disk refuses all other proposals with
    /// `NoSpace`. Space-freeing proposals are written to a reserve,
    /// and the smaller snapshots that follow free the space. If this method never returns true,
    /// only adding disk space helps.
    ///
    /// It is called only on the node where the payload is proposed, so the result may depend on the
    /// state and may differ between replicas. The payload should be small compared with the space
    /// that it frees.
    fn frees_space(&self, payload: &Bytes) -> bool {
        let _ = payload;
        false
    }

    /// Returns the approximate memory of the state in bytes, which counts towards the node's
    /// [memory limit](crate::memory::MemoryLimit). Called after each batch of entries, so keep a running
    /// total. Without it, a node with the default limit measures its process instead, and a node with
    /// another limit warns.
    fn memory_bytes(&self) -> u64 {
        memory::unknown_size()
    }

    /// Returns an upper bound on the bytes that applying `payload` adds to
    /// [`memory_bytes`](Self::memory_bytes). A proposal with a growth of 0 is accepted even above
    /// the memory limit.
    ///
    /// Called on the leader before the payload enters the log, possibly more than once, unless no
    /// node has a limit or the leader is far from its default one. Earlier proposals may not be applied yet. The default is 0 if the
    /// payload [frees space](Self::frees_space), and otherwise its length, but at least 1.
    fn memory_growth(&self, payload: &Bytes) -> u64 {
        if self.frees_space(payload) { 0 } else { payload.len().max(1) as u64 }
    }

    /// Announces the next entries to apply or queries to answer. The default does nothing.
    ///
    /// A state machine that is larger than the CPU caches can touch the relevant data here, so that
    /// the cache misses overlap. It must not change the state.
    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        let _ = payloads;
    }

    /// Starts a snapshot of the current state. It is called between two entries, and `apply`
    /// continues while the stream is filled. The call itself must do a bounded amount of work.
    ///
    /// Any earlier stream has been dropped. If one is still alive, the state machine may end it by
    /// returning [`SnapshotError::Abandoned`] from its `fill`.
    ///
    /// Equal states should produce equal chunks, so that replicas can be compared.
    ///
    /// # Errors
    /// The default returns [`SnapshotError::Unsupported`]. Return [`SnapshotError::Abandoned`] if a
    /// snapshot is not possible now.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Err(SnapshotError::Unsupported)
    }

    /// Replaces the whole state with a snapshot, in steps: [`Restore::Begin`], the chunks in order,
    /// and [`Restore::End`]. The work of each step should be bounded as in
    /// [`SnapshotStream::fill`].
    ///
    /// From `Begin` until a successful `End`, the state is unspecified, any live stream has failed,
    /// and only `restore` is called. A new `Begin` may come at any time. The chunks have passed
    /// their checksums, but may come from another version of the state machine, or from a different
    /// one.
    ///
    /// # Errors
    /// Returns [`SnapshotError`] if restoring is unsupported, or the chunks are not a complete
    /// snapshot that this state machine accepts. The state is then unspecified and the replica does
    /// not serve. Its data on disk is unchanged.
    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let _ = part;
        Err(SnapshotError::Unsupported)
    }

    /// Returns true if this value holds the shard's whole state, so that another call of the
    /// factory gives an empty state machine that shares nothing with this one.
    ///
    /// A node then frees a replica as soon as it is moved away, by dropping this value on the core's
    /// thread and calling the factory. With the default, `false`, the node keeps the replica until
    /// it is stopped and started again.
    fn is_self_contained(&self) -> bool {
        false
    }

    /// Returns the machine's [version](crate::machine::versions), and the check of its commands. It must not
    /// change. The default has version 1 and accepts all commands.
    fn schema(&self) -> Schema {
        Schema::default()
    }

    /// Converts the state from the previous version to `version`. It must be deterministic. Every
    /// replica calls it at the same log index, once for each version from 2 on, even in a new shard.
    fn migrate(&mut self, version: u32) {
        let _ = version;
    }

    /// Takes part in the rehearsal of a switch, and in the work around it.
    #[doc(hidden)]
    fn serve_upgrade(&mut self, _request: upgrade::Request<'_>) -> upgrade::Answer {
        upgrade::Answer::Done
    }

    /// Does a step of the work for `call`, and returns true if more is left. The state does not change
    /// until that call, except by the start of a restore. The call must also work without this.
    #[doc(hidden)]
    fn prepare(&mut self, _call: scope::LongCall) -> bool {
        false
    }

    /// Runs commands ahead of the commit, for a typed machine that logs outcomes.
    #[doc(hidden)]
    fn serve_outcomes(&mut self, _request: outcome::Request<'_>) {}

    /// Returns a [digest](crate::machine::digests) of the whole state, when the replicas are compared on
    /// request. It blocks all shards of the core. With the default, `None`, they cannot be compared.
    fn digest(&self) -> Option<Digest> {
        None
    }

    /// Reports numbers for the node's metrics. It is called about once per second, and must be
    /// cheap. The default reports none.
    fn gauges(&self, gauges: &mut Gauges) {
        let _ = gauges;
    }

    /// Returns the hook that is called on the leader only. See [`hook`](crate::machine::hook).
    ///
    /// Whether a state machine has a hook must not change during its lifetime. The default is
    /// `None`, which costs nothing.
    fn hook(&self) -> Option<&dyn LeaderHook> {
        None
    }
}

impl<M: StateMachine + ?Sized> StateMachine for Box<M> {
    fn apply_answered(
        &mut self,
        run: &mut ApplyRun<'_>,
        replies: &mut RunReplies,
        scratch: &mut BytesMut,
    ) {
        (**self).apply_answered(run, replies, scratch);
    }

    delegate! {
        to **self;
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut);
        fn apply_unanswered(&mut self, entry: Apply<'_>, scratch: &mut BytesMut);
        fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut);
        fn apply_borrowed(&mut self, run: &ApplyRun<'_>, payload: &[u8], reply: &mut BytesMut);
        fn query(&self, request: &Bytes, reply: &mut BytesMut);
        fn read(&self, payload: &Bytes, reply: &mut BytesMut);
        fn frees_space(&self, payload: &Bytes) -> bool;
        fn memory_bytes(&self) -> u64;
        fn memory_growth(&self, payload: &Bytes) -> u64;
        fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>);
        fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError>;
        fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError>;
        fn schema(&self) -> Schema;
        fn migrate(&mut self, version: u32);
        fn serve_upgrade(&mut self, request: upgrade::Request<'_>) -> upgrade::Answer;
        fn prepare(&mut self, call: scope::LongCall) -> bool;
        fn serve_outcomes(&mut self, request: outcome::Request<'_>);
        fn digest(&self) -> Option<Digest>;
        fn gauges(&self, gauges: &mut Gauges);
        fn is_self_contained(&self) -> bool;
        fn hook(&self) -> Option<&dyn LeaderHook>;
    }
}

/// The default ways to apply a run.
impl ApplyRun<'_> {
    /// Passes each entry to [`StateMachine::apply_unanswered`], and announces them to
    /// [`StateMachine::prefetch`].
    pub(crate) fn apply_each<M: StateMachine + ?Sized>(
        &mut self,
        machine: &mut M,
        scratch: &mut BytesMut,
    ) {
        self.visit(machine, |machine, entry| {
            machine.apply_unanswered(entry, scratch);
            scratch.clear();
            true
        });
    }

    /// Like [`apply_each`](Self::apply_each), for [`StateMachine::apply_answered`].
    pub(crate) fn answer_each<M: StateMachine + ?Sized>(
        &mut self,
        machine: &mut M,
        replies: &mut RunReplies,
        scratch: &mut BytesMut,
    ) {
        self.visit(machine, |machine, entry| {
            machine.apply(entry, scratch);
            replies.offer(None, scratch).then(|| scratch.clear()).is_some()
        });
    }

    /// Passes entries to `apply` while it returns true.
    #[inline]
    fn visit<M: StateMachine + ?Sized>(
        &mut self,
        machine: &mut M,
        mut apply: impl FnMut(&mut M, Apply<'_>) -> bool,
    ) {
        let (shard, term) = (self.shard(), self.term());
        let mut window: [Option<Bytes>; PREFETCHED] = Default::default();
        while self.has_next() {
            let mut count = 0;
            for (place, payload) in window.iter_mut().zip(self.peek()) {
                *place = Some(self.share(payload));
                count += 1;
            }
            if count > 1 && self.pace.allows_prefetch {
                contain_hint(|| machine.prefetch(&mut window[..count].iter().flatten()));
            }
            for payload in &window[..count] {
                let (Some(payload), Some((index, _))) = (payload, self.next()) else { return };
                if !apply(machine, Apply { shard, index, term, payload }) {
                    return;
                }
            }
        }
    }
}
