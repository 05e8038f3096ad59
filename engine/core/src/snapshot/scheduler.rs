//! Takes snapshots of the core's own shards.
//!
//! Each core takes one snapshot at a time, in request order. Requests come from log maintenance,
//! the application or an operator. A task separate from the event loop writes the snapshot. The
//! state machine returns a stream of its state between two entries. Each step fills one chunk,
//! submits it to the disk and yields to the event loop. An event reports when all chunks and the
//! manifest are durable. Only then may the log be compacted.
//!
//! A small snapshot is collected in memory instead. The next snapshot starts while it is stored, so
//! that they can share their flushes.
//!
//! ```text
//! wanted -> running -> storing, if small -> durable: reported to Raft, older snapshots are removed
//!                                        -> failed: nothing has changed; retried after a pause
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::task::report::Report;
use coracle_base::{LogIndex, ShardId};
use coracle_raft::membership::Configuration;
use coracle_shard::SnapshotError;
use coracle_shard::host::{MachineStream, Stopped};
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::sink::ChunkSink;
use coracle_wal::AlignedBuf;
use futures_channel::oneshot;
use thiserror::Error;

use crate::error::AdminError;
use crate::limits::{
    SMALL_SNAPSHOT_BYTES_MAX, SNAPSHOT_ANSWERS_MAX, SNAPSHOT_GROUP_MAX, SNAPSHOT_RETRY_PAUSE,
};
use crate::snapshot::manifest::padded;
use crate::snapshot::transfer::budget::TransferBudget;
use crate::snapshot::{Manifest, SnapshotId, SnapshotStore, WriteError};

/// The reply channel of a snapshot request.
pub(crate) type SnapshotAnswer = oneshot::Sender<Result<LogIndex, AdminError>>;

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

/// Tracks the queued snapshots and those in progress.
#[derive(Debug, Default)]
pub(crate) struct SnapshotScheduler {
    wanted: VecDeque<ShardId>,
    /// The shards in the `wanted` queue, as a set for fast lookup.
    queued: BTreeSet<ShardId>,
    running: Option<SnapshotId>,
    /// Callers waiting for the next snapshot of a shard to start and complete.
    asking: BTreeMap<ShardId, Vec<SnapshotAnswer>>,
    /// The shards whose snapshot is running or being stored, with the callers that wait for it.
    waiting: BTreeMap<ShardId, Vec<SnapshotAnswer>>,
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
            let busy = AdminError::Overloaded("too many requests for a snapshot of this shard");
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
        self.waiting.contains_key(&shard) || self.queued.contains(&shard)
    }

    /// Returns the number of snapshots in progress or queued.
    pub(crate) fn count(&self) -> usize {
        self.waiting.len() + self.wanted.len()
    }

    /// Returns the snapshot that is being taken from a state machine.
    pub(crate) fn running(&self) -> Option<SnapshotId> {
        self.running
    }

    /// Dequeues the next shard, unless it has to wait for snapshots in progress.
    pub(crate) fn next(&mut self) -> Option<ShardId> {
        let is_busy = self.running.is_some() || self.waiting.len() >= 2 * SNAPSHOT_GROUP_MAX;
        if is_busy || self.waiting.contains_key(self.wanted.front()?) {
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
        self.waiting.insert(id.shard, self.asking.remove(&id.shard).unwrap_or_default());
    }

    /// Lets the next snapshot start, because that of `shard` no longer needs its state machine.
    pub(crate) fn release(&mut self, shard: ShardId) {
        self.running.take_if(|id| id.shard == shard);
    }

    /// Fails the requests for a shard that has nothing to snapshot or cannot take a snapshot.
    pub(crate) fn refuse(&mut self, shard: ShardId, error: &AdminError, now: Duration) {
        for answer in self.asking.remove(&shard).unwrap_or_default() {
            let _ = answer.send(Err(error.clone()));
        }
        let never = matches!(error, AdminError::NoSnapshots(_));
        let until = if never { Duration::MAX } else { now + SNAPSHOT_RETRY_PAUSE };
        self.paused.insert(shard, until);
    }

    /// Forgets the failures of a shard that has no replica here any more.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.paused.remove(&shard);
        self.told.remove(&shard);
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

    /// Returns the shards whose last snapshot failed, each with the reason.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (ShardId, &str)> {
        self.told.iter().map(|(shard, reason)| (*shard, reason.as_str()))
    }

    /// Forgets why a shard's last snapshot failed, because its state was replaced.
    pub(crate) fn forget_failure(&mut self, shard: ShardId) {
        self.told.remove(&shard);
    }

    /// Records that a snapshot has completed or failed, and replies to its callers.
    pub(crate) fn end(&mut self, taken: &Taken, now: Duration) {
        self.release(taken.id.shard);
        if taken.result.is_ok() {
            self.told.remove(&taken.id.shard);
        }
        let outcome = match &taken.result {
            Ok(_) => Ok(taken.id.index),
            Err(error) => {
                let shard = taken.id.shard;
                self.paused.insert(shard, now + SNAPSHOT_RETRY_PAUSE);
                Err(match error {
                    TakeError::Store(WriteError::NoRoom { .. }) => AdminError::NoSpace(shard),
                    error => AdminError::SnapshotAbandoned { shard, reason: error.to_string() },
                })
            }
        };
        for answer in self.waiting.remove(&taken.id.shard).unwrap_or_default() {
            let _ = answer.send(outcome.clone());
        }
    }
}

/// Reads the chunks of a snapshot from its state machine.
pub(crate) struct Source<E> {
    pub(crate) env: E,
    pub(crate) id: SnapshotId,
    pub(crate) stream: MachineStream,
    pub(crate) budget: Rc<TransferBudget>,
    /// Told whenever a step ends that was delaying the shard's entries.
    pub(crate) progress: Report<ShardId>,
}

impl<E: Env> Source<E> {
    /// Fills `buf` with the next chunk. Returns its length, which may be 0, and whether more follow.
    async fn fill(&mut self, buf: &mut AlignedBuf) -> Result<(usize, bool), TakeError> {
        let mut sink = ChunkSink::new(buf);
        let is_behind = self.stream.is_behind();
        let filled = self.stream.fill(&mut sink);
        if is_behind {
            self.progress.send(self.id.shard);
        }
        let (len, more) = (sink.len(), filled??);
        if let Some(pause) = sink.pause() {
            self.env.sleep(pause).await;
        }
        // The rate limit keeps snapshots from slowing down client writes. Skip it while those
        // writes are waiting for this snapshot.
        if len > 0 && !is_behind {
            self.budget.take(&self.env, len).await;
        }
        Ok((len, more))
    }

    /// Writes the snapshot. If it is small, tells `collected` as soon as all of it is in memory.
    pub(crate) async fn write(
        mut self,
        store: &SnapshotStore<E::Disk>,
        configuration: Configuration,
        collected: &Report<ShardId>,
    ) -> Result<Rc<Manifest>, TakeError> {
        let (id, mut buf) = (self.id, AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX));
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        let mut more = loop {
            let (len, more) = self.fill(&mut buf).await?;
            bytes += padded(len);
            if bytes > SMALL_SNAPSHOT_BYTES_MAX {
                chunks.push((buf, len));
                break more;
            }
            if len > 0 {
                let mut copy = AlignedBuf::zeroed(padded(len));
                copy[..len].copy_from_slice(&buf[..len]);
                chunks.push((copy, len));
            }
            if !more {
                drop((self, buf));
                collected.send(id.shard);
                return Ok(store.put_small(id, configuration, chunks).await?);
            }
            self.env.yield_now().await;
        };
        let mut writer = store.create(id).await?;
        for (buf, len) in chunks {
            writer.put(buf, len).await?;
        }
        let mut unused = None;
        while more {
            self.env.yield_now().await;
            let mut buf = unused.take().unwrap_or_else(|| writer.buffer());
            match self.fill(&mut buf).await {
                Ok((0, has_more)) => (more, unused) = (has_more, Some(buf)),
                Ok((len, has_more)) => {
                    writer.put(buf, len).await?;
                    more = has_more;
                }
                Err(error) => {
                    writer.abandon().await;
                    return Err(error);
                }
            }
        }
        Ok(writer.finish(configuration).await?)
    }
}

/// Writes a snapshot without chunks, for a durable state machine that is flushed up to `id`.
pub(crate) async fn checkpoint<D: coracle_wal::Disk>(
    store: &SnapshotStore<D>,
    id: SnapshotId,
    configuration: Configuration,
) -> Result<Rc<Manifest>, WriteError> {
    store.put_small(id, configuration, Vec::new()).await
}
