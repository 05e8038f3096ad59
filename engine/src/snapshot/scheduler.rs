//! Takes snapshots of the core's own shards.
//!
//! Each core takes one snapshot at a time, in request order. Requests come from log maintenance,
//! the application or an operator. A task separate from the event loop writes the snapshot. The
//! state machine returns a stream of its state between two entries. Each step fills one chunk,
//! submits it to the disk and yields to the event loop. An event reports when all chunks and the
//! manifest are durable. Only then may the log be compacted.
//!
//! ```text
//! wanted -> running(shard, index, term) -> durable: reported to Raft, older snapshots are removed
//!                                       -> failed: nothing has changed; retried after a pause
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use thiserror::Error;

use crate::env::Env;
use crate::limits::{SNAPSHOT_ANSWERS_MAX, SNAPSHOT_RETRY_PAUSE};
use crate::raft::membership::Configuration;
use crate::report::Report;
use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::{ChunkSink, Manifest, SnapshotId, SnapshotStore, WriteError};
use crate::state_machine::machine::{MachineStream, Stopped};
use crate::{LogIndex, ShardId, SnapshotError, SnapshotRequestError};

/// The reply channel of a snapshot request.
pub(crate) type SnapshotAnswer = oneshot::Sender<Result<LogIndex, SnapshotRequestError>>;

/// An error from taking a snapshot. The shard continues as before.
#[derive(Debug, Error)]
pub(crate) enum TakeError {
    /// The state machine failed to produce the snapshot.
    #[error(transparent)]
    Machine(#[from] SnapshotError),
    /// The state machine has panicked.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The snapshot could not be stored.
    #[error(transparent)]
    Store(#[from] WriteError),
}

/// The result of taking a snapshot.
#[derive(Debug)]
pub(crate) struct Taken {
    pub(crate) id: SnapshotId,
    pub(crate) result: Result<Rc<Manifest>, TakeError>,
}

/// Tracks the queued snapshots and the one in progress.
#[derive(Debug, Default)]
pub(crate) struct SnapshotScheduler {
    wanted: VecDeque<ShardId>,
    /// The shards in the `wanted` queue, as a set for fast lookup.
    queued: BTreeSet<ShardId>,
    running: Option<SnapshotId>,
    /// Callers waiting for the next snapshot of a shard to start and complete.
    asking: BTreeMap<ShardId, Vec<SnapshotAnswer>>,
    /// Callers waiting for the snapshot in progress.
    waiting: Vec<SnapshotAnswer>,
    /// Retry times for shards whose last snapshot failed.
    paused: BTreeMap<ShardId, Duration>,
    /// The last failure reason that was logged for each shard.
    told: BTreeMap<ShardId, String>,
}

impl SnapshotScheduler {
    /// Queues a snapshot of a shard, unless the shard is paused after a failure.
    pub(crate) fn want(&mut self, shard: ShardId, now: Duration) {
        if self.paused.get(&shard).is_some_and(|until| now < *until) || self.is_wanted(shard) {
            return;
        }
        self.paused.remove(&shard);
        self.enqueue(shard);
    }

    /// Queues a snapshot for a caller that waits for the result.
    pub(crate) fn ask(&mut self, shard: ShardId, answer: SnapshotAnswer) {
        let asking = self.asking.entry(shard).or_default();
        if asking.len() >= SNAPSHOT_ANSWERS_MAX {
            let busy =
                SnapshotRequestError::Overloaded("too many requests for a snapshot of this shard");
            return drop(answer.send(Err(busy)));
        }
        asking.push(answer);
        self.enqueue(shard);
    }

    /// Returns `true` if the shard's state machine supports snapshots and the shard is not paused
    /// after a failure.
    pub(crate) fn is_possible(&self, shard: ShardId, now: Duration) -> bool {
        self.paused.get(&shard).is_none_or(|until| now >= *until)
    }

    /// Returns `true` if the shard's state machine does not support snapshots.
    pub(crate) fn is_unsupported(&self, shard: ShardId) -> bool {
        self.paused.get(&shard) == Some(&Duration::MAX)
    }

    /// Returns `true` if a snapshot of the shard is in progress or queued.
    pub(crate) fn is_wanted(&self, shard: ShardId) -> bool {
        self.running.is_some_and(|id| id.shard == shard) || self.queued.contains(&shard)
    }

    /// Returns the number of snapshots in progress or queued.
    pub(crate) fn count(&self) -> usize {
        usize::from(self.running.is_some()) + self.wanted.len()
    }

    /// Returns the snapshot in progress.
    pub(crate) fn running(&self) -> Option<SnapshotId> {
        self.running
    }

    /// Dequeues the next shard, unless a snapshot is in progress.
    pub(crate) fn next(&mut self) -> Option<ShardId> {
        if self.running.is_some() {
            return None;
        }
        let shard = self.wanted.pop_front()?;
        self.queued.take(&shard)
    }

    fn enqueue(&mut self, shard: ShardId) {
        if self.queued.insert(shard) {
            self.wanted.push_back(shard);
        }
    }

    /// Moves a shard that cannot start its snapshot yet to the back of the queue.
    pub(crate) fn postpone(&mut self, shard: ShardId) {
        self.enqueue(shard);
    }

    /// Records that a snapshot has started.
    pub(crate) fn begin(&mut self, id: SnapshotId) {
        assert!(self.running.is_none(), "{:?} is still being taken", self.running);
        self.running = Some(id);
        self.waiting = self.asking.remove(&id.shard).unwrap_or_default();
    }

    /// Fails the requests for a shard that has nothing to snapshot or cannot take a snapshot.
    pub(crate) fn refuse(&mut self, shard: ShardId, error: &SnapshotRequestError, now: Duration) {
        for answer in self.asking.remove(&shard).unwrap_or_default() {
            let _ = answer.send(Err(error.clone()));
        }
        let never = matches!(error, SnapshotRequestError::Unsupported(_));
        let until = if never { Duration::MAX } else { now + SNAPSHOT_RETRY_PAUSE };
        self.paused.insert(shard, until);
    }

    /// Completes the requests for a shard whose newest snapshot is already up to date.
    pub(crate) fn already(&mut self, shard: ShardId, index: LogIndex) {
        for answer in self.asking.remove(&shard).unwrap_or_default() {
            let _ = answer.send(Ok(index));
        }
    }

    /// Records a failure reason, and returns `true` if it differs from the shard's previous one.
    pub(crate) fn note_failure(&mut self, shard: ShardId, reason: String) -> bool {
        self.told.insert(shard, reason.clone()).is_none_or(|before| before != reason)
    }

    /// Records that the snapshot in progress has completed or failed, and replies to its callers.
    pub(crate) fn end(&mut self, taken: &Taken, now: Duration) {
        self.running = None;
        if taken.result.is_ok() {
            self.told.remove(&taken.id.shard);
        }
        let outcome = match &taken.result {
            Ok(_) => Ok(taken.id.index),
            Err(error) => {
                let shard = taken.id.shard;
                self.paused.insert(shard, now + SNAPSHOT_RETRY_PAUSE);
                Err(match error {
                    TakeError::Store(WriteError::NoRoom { .. }) => {
                        SnapshotRequestError::NoSpace(shard)
                    }
                    error => SnapshotRequestError::Abandoned { shard, reason: error.to_string() },
                })
            }
        };
        for answer in self.waiting.drain(..) {
            let _ = answer.send(outcome.clone());
        }
    }
}

/// Writes one snapshot. Sends to `progress` whenever a step ends that was delaying the shard's
/// entries.
pub(crate) async fn write<E: Env>(
    env: &E,
    store: &SnapshotStore<E::Disk>,
    id: SnapshotId,
    configuration: Configuration,
    mut stream: MachineStream,
    budget: &TransferBudget,
    progress: &Report<ShardId>,
) -> Result<Rc<Manifest>, TakeError> {
    let mut writer = store.create(id).await?;
    loop {
        let mut buf = writer.buffer();
        let mut sink = ChunkSink::new(&mut buf);
        let is_behind = stream.is_behind();
        let filled = stream.fill(&mut sink);
        if is_behind {
            progress.send(id.shard);
        }
        let len = sink.len();
        let filled = filled.map_err(TakeError::from).and_then(|filled| Ok(filled?));
        let more = match filled {
            Ok(more) => more,
            Err(error) => {
                writer.abandon().await;
                return Err(error);
            }
        };
        if len > 0 {
            // The rate limit keeps snapshots from slowing down client writes. Skip it while those
            // writes are waiting for this snapshot.
            if !is_behind {
                budget.take(env, len).await;
            }
            writer.put(buf, len).await?;
        }
        if !more {
            return Ok(writer.finish(configuration).await?);
        }
        env.yield_now().await;
    }
}

/// Writes a snapshot without chunks, for a durable state machine that is flushed up to `id`.
pub(crate) async fn checkpoint<D: coracle_wal::Disk>(
    store: &SnapshotStore<D>,
    id: SnapshotId,
    configuration: Configuration,
) -> Result<Rc<Manifest>, WriteError> {
    store.create(id).await?.finish(configuration).await
}
