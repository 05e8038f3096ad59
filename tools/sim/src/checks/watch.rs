//! Connects a shared checker to cores and state machines, and stores the first violation.

use std::cell::{OnceCell, Ref, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_engine::core::{CoreView, Observer};
use coracle_engine::transport::wire::Frame;
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::hook::{HookCall, HookTimes, LeaderHook};
use coracle_shard::machine::outcome;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::{Apply, ApplyRun, Restore, SnapshotError, SnapshotStream, StateMachine};
use coracle_wal::AlignedBuf;

use super::image::Image;
use super::{Checked, Checker, Clocks, Violation};
use crate::forward::forward;
use crate::program::apply_each;

#[derive(Debug)]
struct Inner {
    checker: RefCell<Checker>,
    violation: RefCell<Option<Violation>>,
    /// Approximate size of snapshot chunks.
    chunk_bytes: usize,
    /// Nodes whose state machines receive many entries per call, through `apply_run`. The others
    /// receive single entries, so that their replies can be compared.
    takes_runs: RefCell<BTreeSet<NodeId>>,
    progress: RefCell<BTreeMap<(NodeId, ShardId), Progress>>,
    clocks: OnceCell<Rc<Clocks>>,
}

/// The state that decides when the sessions of a replica are compared.
#[derive(Debug, Default)]
struct Progress {
    /// The applied index after the last turn that touched the replica.
    applied: LogIndex,
    /// Whether the machine has applied a command or finished a restore, and has not begun another
    /// restore since.
    has_state: bool,
}

/// A shared, cloneable handle to a checker.
#[derive(Clone, Debug)]
pub struct Watch(Rc<Inner>);

impl Watch {
    /// Wraps `checker`. Watched state machines produce snapshot chunks of about `chunk_bytes`.
    #[must_use]
    pub fn new(checker: Checker, chunk_bytes: usize) -> Self {
        let (checker, violation) = (RefCell::new(checker), RefCell::new(None));
        let (takes_runs, progress, clocks) = Default::default();
        Self(Rc::new(Inner { checker, violation, chunk_bytes, takes_runs, progress, clocks }))
    }

    /// Has `clocks` check the time of each call of a hook.
    pub(crate) fn check_hooks_with(&self, clocks: &Rc<Clocks>) {
        self.0.clocks.get_or_init(|| clocks.clone());
    }

    /// Makes the state machines of `node` receive many entries per call, through `apply_run`.
    pub fn pass_runs(&self, node: NodeId) {
        self.0.takes_runs.borrow_mut().insert(node);
    }

    /// Returns the first violation, if any.
    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        self.0.violation.borrow().clone()
    }

    /// Returns true if a violation was found. Call this after every event.
    #[must_use]
    pub fn is_violated(&self) -> bool {
        self.0.violation.borrow().is_some()
    }

    /// Borrows the checker.
    #[must_use]
    pub fn checker(&self) -> Ref<'_, Checker> {
        self.0.checker.borrow()
    }

    /// Borrows the checker mutably, to report starts, stops and faults.
    #[must_use]
    pub fn checker_mut(&self) -> RefMut<'_, Checker> {
        self.0.checker.borrow_mut()
    }

    /// Stores the violation in `outcome` if it is the first. Also accepts results of external
    /// checks.
    pub fn keep(&self, outcome: Checked) {
        if let Err(violation) = outcome {
            self.0.violation.borrow_mut().get_or_insert(*violation);
        }
    }

    /// Runs a check, unless an earlier violation has made the checker's state meaningless.
    fn feed(&self, check: impl FnOnce(&mut Checker) -> Checked) {
        if !self.is_violated() {
            let outcome = check(&mut self.0.checker.borrow_mut());
            self.keep(outcome);
        }
    }

    fn set_has_state(&self, node: NodeId, shard: ShardId, has_state: bool) {
        self.0.progress.borrow_mut().entry((node, shard)).or_default().has_state = has_state;
    }

    /// Records a replica's applied index. Returns true if it has advanced, and the state belongs to
    /// it. After a restore, the index follows the state only in a later turn.
    fn note_applied(&self, node: NodeId, shard: ShardId, applied: LogIndex) -> bool {
        let mut all = self.0.progress.borrow_mut();
        let Some(progress) = all.get_mut(&(node, shard)) else { return false };
        let before = std::mem::replace(&mut progress.applied, applied);
        progress.has_state && applied > before
    }

    /// Checks a frame as it is sent. Called from the network's tap.
    pub fn sent(&self, from: NodeId, to: NodeId, frame: &Frame) {
        self.feed(|checker| checker.sent(from, to, frame));
    }

    /// Returns an observer for [`Core::observe`](coracle_engine::core::Core::observe).
    #[must_use]
    pub fn observer(&self) -> Box<dyn Observer> {
        Box::new(self.clone())
    }

    /// Wraps a state machine of `node` so that its calls are checked.
    #[must_use]
    pub fn machine(
        &self,
        node: NodeId,
        shard: ShardId,
        inner: Box<dyn StateMachine>,
    ) -> Box<dyn StateMachine> {
        self.0.progress.borrow_mut().insert((node, shard), Progress::default());
        Box::new(Watched {
            watch: self.clone(),
            node,
            shard,
            inner,
            applied: Some(LogIndex(0)),
            restored: false,
            migrated: false,
            stream: Weak::new(),
            buf: None,
        })
    }
}

impl Observer for Watch {
    fn after_turn(&mut self, core: &CoreView<'_>) {
        self.feed(|checker| checker.after_turn(core));
        // The sessions belong to the kind, so they are not in the state that `Watched` compares.
        for replica in core.touched() {
            let has_advanced = self.note_applied(core.node, replica.id(), replica.applied());
            if has_advanced && replica.halted().is_none() && replica.suspended().is_none() {
                self.feed(|checker| checker.sessions(core.node, replica));
            }
        }
    }
}

/// Interval, in entries, at which whole states are compared across replicas, if the state machine
/// supports snapshots. Short enough that most runs compare states, and long enough to be cheap.
const IMAGE_EVERY: u64 = 16;

/// A state machine whose calls are checked.
struct Watched {
    watch: Watch,
    node: NodeId,
    shard: ShardId,
    inner: Box<dyn StateMachine>,
    /// The last entry applied since startup or since the last restore.
    applied: Option<LogIndex>,
    /// Whether the state was restored from a snapshot and no entry has been applied since.
    restored: bool,
    /// Whether the state was migrated since startup or since the last restore.
    migrated: bool,
    /// Tracks whether the core still holds a snapshot stream.
    stream: Weak<()>,
    /// Scratch buffer for chunks that are only hashed.
    buf: Option<AlignedBuf>,
}

impl Watched {
    /// Returns a digest of the state. Returns `None` if the state machine does not support
    /// snapshots or already has a stream open, since it allows only one at a time.
    fn hash_state(&mut self) -> Option<u64> {
        if self.stream.strong_count() > 0 {
            return None;
        }
        let mut stream = self.inner.snapshot().ok()?;
        let buf = self.buf.get_or_insert_with(|| AlignedBuf::zeroed(SNAPSHOT_CHUNK_BYTES_MAX));
        let mut image = Image::default();
        loop {
            let mut chunk = ChunkSink::new(buf);
            let more = stream.fill(&mut chunk).ok()?;
            image.add(chunk.bytes());
            if !more {
                break;
            }
        }
        Some(image.hash())
    }

    /// Records a digest of the state after `index`.
    fn note_digest(&mut self, index: LogIndex) {
        let (node, shard) = (self.node, self.shard);
        if let Some(digest) = self.hash_state() {
            self.watch.feed(|checker| checker.digest(node, shard, index, digest));
        }
    }

    fn before_apply(&mut self, next: LogIndex) {
        let (node, shard) = (self.node, self.shard);
        if std::mem::take(&mut self.restored)
            && let Some(digest) = self.hash_state()
        {
            self.watch.feed(|checker| checker.digest_before(node, shard, next, digest));
        }
    }

    fn after_apply(&mut self, last: LogIndex) {
        self.applied = Some(last);
        self.watch.set_has_state(self.node, self.shard, true);
        if last.0.is_multiple_of(IMAGE_EVERY) {
            self.note_digest(last);
        }
    }
}

impl StateMachine for Watched {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.before_apply(entry.index);
        self.inner.apply(entry, reply);
        self.watch.feed(|checker| checker.applied(self.node, &entry, reply));
        self.after_apply(entry.index);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        if !self.watch.0.takes_runs.borrow().contains(&self.node) {
            return apply_each(self, run, scratch);
        }
        let (shard, term, first) = (run.shard(), run.term(), run.next_index());
        let offered = run.peek();
        self.before_apply(first);
        self.inner.apply_run(run, scratch);
        for (index, payload) in (first.0..run.next_index().0).map(LogIndex).zip(offered) {
            let entry = Apply { shard, index, term, payload: &run.share(payload) };
            self.watch.feed(|checker| checker.applied_in_run(self.node, &entry));
        }
        if run.next_index() > first {
            self.after_apply(run.next_index().prev());
        }
    }

    forward!(inner: query, read, frees_space, memory_bytes, memory_growth, schema, digest);

    fn migrate(&mut self, version: u32) {
        self.inner.migrate(version);
        self.migrated = true;
    }

    fn serve_upgrade(&mut self, request: Request<'_>) -> Answer {
        if let Request::Apply { index, .. } = request {
            self.before_apply(index);
            self.watch.checker_mut().stepped(self.shard, index);
            self.applied = Some(index);
        }
        self.inner.serve_upgrade(request)
    }

    fn serve_outcomes(&mut self, request: outcome::Request<'_>) {
        if let outcome::Request::Begin = request {
            self.watch.checker_mut().expect_outcomes();
        }
        self.inner.serve_outcomes(request);
    }

    forward!(inner: prepare);

    fn is_self_contained(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        if let Some(index) = self.applied {
            // Record the current state. The snapshot stream must yield exactly this state, even if
            // more entries are applied while it is read.
            self.note_digest(index);
        } else if self.migrated
            && let Some(digest) = self.hash_state()
        {
            self.watch.checker_mut().migrated(self.shard, digest);
        }
        let inner = self.inner.snapshot()?;
        let alive = Rc::new(());
        self.stream = Rc::downgrade(&alive);
        let (watch, node) = (self.watch.clone(), self.node);
        let at = self.applied.map(|index| (self.shard, index));
        let buf = AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX);
        let image = Image::default();
        Ok(Box::new(WatchedStream { watch, node, at, inner, image, buf, _alive: alive }))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let ends = matches!(part, Restore::End);
        (self.applied, self.migrated) = (None, false);
        self.watch.set_has_state(self.node, self.shard, false);
        self.inner.restore(part)?;
        if ends {
            self.restored = true;
            let (node, shard) = (self.node, self.shard);
            self.watch.set_has_state(node, shard, true);
            if let Some(digest) = self.hash_state() {
                self.watch.feed(|checker| checker.restored(node, shard, digest));
            }
        }
        Ok(())
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        self.inner.hook().map(|_| self as &dyn LeaderHook)
    }
}

impl LeaderHook for Watched {
    fn times(&self) -> HookTimes {
        HookTimes::of(self.inner.hook())
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        self.watch.feed(|checker| checker.hook_called(self.node, &call));
        if let Some(clocks) = self.watch.0.clocks.get() {
            self.watch.keep(clocks.hook_called(self.node, &call));
        }
        self.inner.hook().map_or_else(Vec::new, |hook| hook.call(call))
    }
}

/// A snapshot stream whose complete output is checked against the state at its start.
struct WatchedStream {
    watch: Watch,
    node: NodeId,
    /// The last entry in the snapshot. Unknown if the state was restored and no entry has been
    /// applied since.
    at: Option<(ShardId, LogIndex)>,
    inner: Box<dyn SnapshotStream>,
    image: Image,
    buf: AlignedBuf,
    _alive: Rc<()>,
}

impl SnapshotStream for WatchedStream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        let mut small = ChunkSink::with_target(&mut self.buf, self.watch.0.chunk_bytes);
        let more = self.inner.fill(&mut small)?;
        chunk.put(small.bytes())?;
        self.image.add(chunk.bytes());
        if let (false, Some((shard, index))) = (more, self.at) {
            let digest = self.image.hash();
            self.watch.feed(|checker| checker.digest(self.node, shard, index, digest));
        }
        Ok(more)
    }

    /// Makes one snapshot in four report that it lags during its first chunks. Otherwise, simulated
    /// states would be too small for a snapshot ever to throttle writes.
    fn is_behind(&self) -> bool {
        let is_chosen = self.at.is_some_and(|(_, index)| index.0.is_multiple_of(4));
        self.inner.is_behind() || is_chosen && self.image.bytes < 2 * self.watch.0.chunk_bytes
    }
}
