//! Takes snapshots of the core's own shards.
//!
//! One at a time per core, in the order of the requests, which come from log maintenance, the application or an operator.
//! A task beside the loop takes the snapshot. The state machine returns a stream of its state between two entries; each
//! step fills one chunk, hands it to the disk and yields to the loop. When all chunks and the manifest are durable, an
//! event reports it. Only then may the log be compacted.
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

/// Where the outcome of a request for a snapshot goes.
pub(crate) type SnapshotAnswer = oneshot::Sender<Result<LogIndex, SnapshotRequestError>>;

/// Why a snapshot was not taken. The shard goes on as before.
#[derive(Debug, Error)]
pub(crate) enum TakeError {
    /// The state machine gave up.
    #[error(transparent)]
    Machine(#[from] SnapshotError),
    /// The state machine has panicked.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The disk did not take it.
    #[error(transparent)]
    Store(#[from] WriteError),
}

/// What became of a snapshot.
#[derive(Debug)]
pub(crate) struct Taken {
    pub(crate) id: SnapshotId,
    pub(crate) result: Result<Rc<Manifest>, TakeError>,
}

/// The snapshots that are wanted and the one that is being taken.
#[derive(Debug, Default)]
pub(crate) struct SnapshotScheduler {
    wanted: VecDeque<ShardId>,
    /// The shards in `wanted`.
    queued: BTreeSet<ShardId>,
    running: Option<SnapshotId>,
    /// Who waits for the next snapshot of a shard that begins after they asked.
    asking: BTreeMap<ShardId, Vec<SnapshotAnswer>>,
    /// Who waits for the one that is running.
    waiting: Vec<SnapshotAnswer>,
    /// Shards whose last one failed, and when it is tried again.
    paused: BTreeMap<ShardId, Duration>,
    /// Why it did, as the log of the program has it.
    told: BTreeMap<ShardId, String>,
}

impl SnapshotScheduler {
    /// Wants a snapshot of a shard, unless the last one failed a moment ago.
    pub(crate) fn want(&mut self, shard: ShardId, now: Duration) {
        if self.paused.get(&shard).is_some_and(|until| now < *until) || self.is_wanted(shard) {
            return;
        }
        self.paused.remove(&shard);
        self.enqueue(shard);
    }

    /// Somebody asks for a snapshot and waits for it.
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

    /// Whether the shard's state machine takes snapshots, and its last one did not fail a moment ago.
    pub(crate) fn is_possible(&self, shard: ShardId, now: Duration) -> bool {
        self.paused.get(&shard).is_none_or(|until| now >= *until)
    }

    /// Whether the shard's state machine takes no snapshots at all.
    pub(crate) fn is_unsupported(&self, shard: ShardId) -> bool {
        self.paused.get(&shard) == Some(&Duration::MAX)
    }

    /// Whether a snapshot of the shard is being taken or will be.
    pub(crate) fn is_wanted(&self, shard: ShardId) -> bool {
        self.running.is_some_and(|id| id.shard == shard) || self.queued.contains(&shard)
    }

    /// How many are being taken or wanted.
    pub(crate) fn count(&self) -> usize {
        usize::from(self.running.is_some()) + self.wanted.len()
    }

    /// The one being taken.
    pub(crate) fn running(&self) -> Option<SnapshotId> {
        self.running
    }

    /// The next shard to take a snapshot of, if none is being taken.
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

    /// It can't begin yet; the others go first.
    pub(crate) fn postpone(&mut self, shard: ShardId) {
        self.enqueue(shard);
    }

    /// A snapshot begins.
    pub(crate) fn begin(&mut self, id: SnapshotId) {
        assert!(self.running.is_none(), "{:?} is still being taken", self.running);
        self.running = Some(id);
        self.waiting = self.asking.remove(&id.shard).unwrap_or_default();
    }

    /// A shard has nothing to take a snapshot of, or can't.
    pub(crate) fn refuse(&mut self, shard: ShardId, error: &SnapshotRequestError, now: Duration) {
        for answer in self.asking.remove(&shard).unwrap_or_default() {
            let _ = answer.send(Err(error.clone()));
        }
        let never = matches!(error, SnapshotRequestError::Unsupported(_));
        let until = if never { Duration::MAX } else { now + SNAPSHOT_RETRY_PAUSE };
        self.paused.insert(shard, until);
    }

    /// The newest snapshot covers everything: nothing to do for who asked.
    pub(crate) fn already(&mut self, shard: ShardId, index: LogIndex) {
        for answer in self.asking.remove(&shard).unwrap_or_default() {
            let _ = answer.send(Ok(index));
        }
    }

    /// Whether a snapshot of the shard has failed for another reason than the one before.
    pub(crate) fn is_news(&mut self, shard: ShardId, reason: String) -> bool {
        self.told.insert(shard, reason.clone()).is_none_or(|before| before != reason)
    }

    /// The one that was being taken is done, or has failed.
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

/// Where the task that writes a snapshot reports to.
pub(crate) struct Reports {
    /// A snapshot that held up the entries of its shard has made progress.
    pub(crate) progress: Report<ShardId>,
    pub(crate) done: Report<Taken>,
}

/// Starts the task that writes one snapshot.
pub(crate) fn start<E: Env>(
    env: &E,
    Reports { progress, done }: Reports,
    store: SnapshotStore<E::Disk>,
    id: SnapshotId,
    configuration: Configuration,
    stream: MachineStream,
    budget: Rc<TransferBudget>,
) {
    let env_of_task = env.clone();
    env.spawn(async move {
        let result =
            write(&env_of_task, &store, id, configuration, stream, &budget, &progress).await;
        done.send(Taken { id, result });
    });
}

async fn write<E: Env>(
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
            // The rate limit protects writes, but now it would delay them.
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
