//! Installs snapshots from leaders into this core's replicas.
//!
//! ```text
//! offered by the leader -> downloading (over a connection of its own, each chunk made durable)
//!                       -> restoring (the state machine reads it) -> reported to Raft, the log follows
//! ```
//!
//! Raft repeats the offer with each heartbeat, so the next offer retries any failed step, and a
//! download resumes with the missing chunks. The snapshot is durable before the state machine is
//! touched. A crash between that point and the log record is handled like a restart from a snapshot
//! that is newer than the log (see `open.rs`). The acknowledgement is sent only after that record
//! is durable.
//!
//! The number of concurrent downloads is bounded. Further snapshots wait for a later offer.
//!
//! # When the state machine rejects the snapshot
//!
//! A rejection does not imply corruption, since another version of the program may accept the same
//! snapshot. The snapshot is therefore neither marked nor removed. The replica is
//! [suspended](coracle_shard::machine::versions), and its log continues after the snapshot, so that it counts towards
//! quorums. Restoring the newest local snapshot is retried every [`REFUSED_RETRY_PAUSE`].

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{NodeId, ShardId};
use coracle_shard::host::{HostedMachine, Stopped};
use coracle_shard::machine::versions::scope::LongCall;
use coracle_shard::{Restore, SnapshotError};
use coracle_wal::sometimes;
use thiserror::Error;

use crate::limits::{PULL_RETRY_PAUSE, PULLS_MAX, REFUSED_RETRY_PAUSE};
use crate::snapshot::transfer::pull::{PullError, PullProgress};
use crate::snapshot::{Manifest, ReadError, SnapshotId, SnapshotStore};

/// An error from restoring a state machine from a snapshot. The machine's state is unspecified
/// afterwards.
#[derive(Debug, Error)]
pub(crate) enum RestoreError {
    /// The state machine rejected the snapshot.
    #[error("the state machine refused it: {0}")]
    Machine(#[from] SnapshotError),
    /// The state machine has panicked.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The snapshot could not be read.
    #[error(transparent)]
    Store(#[from] ReadError),
}

/// The result of downloading a leader's snapshot. On success, the snapshot is durable locally.
#[derive(Debug)]
pub(crate) struct Pulled {
    pub(crate) id: SnapshotId,
    pub(crate) result: Result<Rc<Manifest>, PullError>,
}

/// The result of restoring a state machine from a snapshot.
#[derive(Debug)]
pub(crate) struct Restored {
    pub(crate) manifest: Rc<Manifest>,
    pub(crate) result: Result<(), RestoreError>,
}

/// Tracks the snapshots being installed on this core.
#[derive(Debug, Default)]
pub(crate) struct SnapshotInstaller {
    shards: BTreeSet<ShardId>,
    /// The latest snapshot offer of each shard that is queued until another installation finishes.
    waiting: BTreeMap<ShardId, (NodeId, SnapshotId)>,
    /// Progress of the active downloads.
    progress: BTreeMap<ShardId, Rc<PullProgress>>,
    /// Bytes received by downloads that have ended.
    bytes: u64,
    /// Retry times for shards whose last download ran out of space.
    paused: BTreeMap<ShardId, Duration>,
    /// Shards that have no state because their state machine rejects snapshots.
    refusals: BTreeMap<ShardId, Refusal>,
}

#[derive(Debug)]
struct Refusal {
    reason: String,
    /// When to retry the restore.
    again_at: Duration,
}

impl SnapshotInstaller {
    /// Accepts a leader's snapshot offer and returns `true`, unless the shard is already installing
    /// a snapshot. If too many installations are active, the offer is queued instead.
    pub(crate) fn begin(&mut self, id: SnapshotId, from: NodeId) -> bool {
        let busy = self.shards.contains(&id.shard);
        sometimes!(offer_while_busy, busy);
        if busy {
            return false;
        }
        if self.shards.len() >= PULLS_MAX {
            sometimes!(offer_waits);
            self.waiting.insert(id.shard, (from, id));
            return false;
        }
        self.waiting.remove(&id.shard);
        self.shards.insert(id.shard);
        true
    }

    /// Registers a new download and returns its progress tracker.
    pub(crate) fn progress(&mut self, shard: ShardId) -> Rc<PullProgress> {
        let progress = Rc::new(PullProgress::default());
        self.progress.insert(shard, progress.clone());
        progress
    }

    /// Returns the next queued snapshot offer, if another installation may start.
    pub(crate) fn next(&mut self) -> Option<(NodeId, SnapshotId)> {
        let room = self.shards.len() < PULLS_MAX;
        room.then(|| self.waiting.pop_first()).flatten().map(|(_, offer)| offer)
    }

    /// Records that a shard's state is being restored from local files.
    pub(crate) fn restoring(&mut self, shard: ShardId) {
        self.shards.insert(shard);
    }

    /// Records that an installation has ended, successfully or not.
    pub(crate) fn end(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
        self.pulled(shard);
    }

    /// Records that a download has ended, successfully or not.
    pub(crate) fn pulled(&mut self, shard: ShardId) {
        self.bytes += self.progress.remove(&shard).map_or(0, |progress| progress.bytes.get());
    }

    /// Pauses a shard's downloads after one ran out of space.
    pub(crate) fn pause(&mut self, shard: ShardId, now: Duration) {
        self.paused.insert(shard, now + PULL_RETRY_PAUSE);
    }

    /// Returns `true` if a shard's downloads are still paused for lack of space.
    pub(crate) fn is_paused(&mut self, shard: ShardId, now: Duration) -> bool {
        self.paused.retain(|_, until| now < *until);
        self.paused.contains_key(&shard)
    }

    /// Records that a state machine rejected a snapshot.
    pub(crate) fn refuse(&mut self, shard: ShardId, reason: String, now: Duration) {
        self.refusals.insert(shard, Refusal { reason, again_at: now + REFUSED_RETRY_PAUSE });
    }

    /// Returns the reason if a shard's state machine rejected its last snapshot.
    pub(crate) fn refusal(&self, shard: ShardId) -> Option<&str> {
        self.refusals.get(&shard).map(|refusal| &*refusal.reason)
    }

    /// Records that a shard's state machine accepted a snapshot.
    pub(crate) fn accept(&mut self, shard: ShardId) {
        self.refusals.remove(&shard);
    }

    /// Forgets the queued offer and the failures of a shard whose replica is freed.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.waiting.remove(&shard);
        self.refusals.remove(&shard);
        self.paused.remove(&shard);
    }

    /// Returns the shards that are due for another restore attempt.
    pub(crate) fn due_again(&self, now: Duration) -> Vec<ShardId> {
        let due = self.refusals.iter().filter(|(_, refusal)| refusal.again_at <= now);
        due.map(|(shard, _)| *shard).filter(|shard| !self.is_busy(*shard)).collect()
    }

    /// Returns the total bytes received by all downloads.
    pub(crate) fn bytes(&self) -> u64 {
        let now: u64 = self.progress.values().map(|progress| progress.bytes.get()).sum();
        self.bytes + now
    }

    /// Returns `true` if a shard is installing a snapshot.
    pub(crate) fn is_busy(&self, shard: ShardId) -> bool {
        self.shards.contains(&shard)
    }
}

/// Replaces a machine's state with a snapshot, yielding to other tasks between chunks.
pub(crate) async fn restore<E: Env>(
    env: &E,
    store: &SnapshotStore<E::Disk>,
    manifest: &Manifest,
    machine: &HostedMachine,
) -> Result<(), RestoreError> {
    let mut chunks = store.reader(manifest.id).await?.sequential(0);
    machine.restore(Restore::Begin)??;
    while let Some(piece) = chunks.next().await {
        let piece = piece?;
        machine.restore(Restore::Chunk(piece.bytes()))??;
        env.yield_now().await;
    }
    while machine.prepare(LongCall::EndOfRestore) {
        env.yield_now().await;
    }
    Ok(machine.restore(Restore::End)??)
}
