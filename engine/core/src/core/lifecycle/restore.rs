//! Brings a state machine to the state of its newest snapshot, or a later one, when it is opened.
//!
//! The [`durable`](crate::durable) module has the table of cases for a machine with its own files.

use std::io;
use std::rc::Rc;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_shard::host::HostedMachine;
use coracle_shard::on_disk::{Progress, is_same_node};
use coracle_wal::Disk;

use crate::core::lifecycle::blueprint::Made;
use crate::core::storage::snapshots::refused;
use crate::durable::Worker;
use crate::log::Recovered;
use crate::snapshot::installer::{self, RestoreError};
use crate::snapshot::{self, Manifest, ReadError, SnapshotId, SnapshotStore, scheduler};

/// The result of restoring a state machine from its newest snapshot.
pub(super) enum Restored {
    /// The snapshot was restored, or there is none. A machine that rejected it is suspended.
    Intact(HostedMachine, Option<Rc<Manifest>>),
    /// The state machine panicked or failed. The snapshot itself may be intact.
    Refused { snapshot: Rc<Manifest>, reason: String },
    /// The snapshot is damaged.
    Unreadable { snapshot: Rc<Manifest>, reason: String },
    /// The state machine could not be made or opened, for this reason.
    Unstartable(String),
}

impl Restored {
    /// Interprets the result of restoring `machine` from `snapshot`.
    fn of(
        machine: HostedMachine,
        snapshot: Rc<Manifest>,
        result: Result<(), RestoreError>,
    ) -> Result<Self, snapshot::OpenError> {
        Ok(match result {
            Ok(()) => Restored::Intact(machine, Some(snapshot)),
            Err(RestoreError::Machine(refusal)) => {
                machine.suspend(&refused(snapshot.id, &refusal));
                Restored::Intact(machine, Some(snapshot))
            }
            Err(RestoreError::Stopped(stopped)) => {
                Restored::Refused { reason: stopped.to_string(), snapshot }
            }
            Err(RestoreError::Store(ReadError::Io { file, kind, message, .. })) => {
                let (what, source) = (file.to_string(), io::Error::new(kind, &*message));
                return Err(snapshot::OpenError { action: "reading", what, source });
            }
            Err(RestoreError::Store(error)) => {
                Restored::Unreadable { reason: error.to_string(), snapshot }
            }
        })
    }
}

/// Restores a state machine from the shard's newest snapshot, unless there is none or the machine's
/// files already have that state. The machine of a freed replica starts empty.
///
/// A persistent I/O error fails startup, because it does not show whether the snapshot is damaged.
pub(super) async fn restore<E: Env>(
    env: &E,
    store: &SnapshotStore<E::Disk>,
    shard: ShardId,
    Made { machine, worker }: Made,
    is_freed: bool,
) -> Result<Restored, snapshot::OpenError> {
    let Some(worker) = worker else {
        let Some(snapshot) = store.newest(shard).filter(|_| !is_freed) else {
            return Ok(Restored::Intact(machine, None));
        };
        let result = installer::restore(env, store, &snapshot, &machine).await;
        return Restored::of(machine, snapshot, result);
    };
    // Without a membership, no checkpoint could replace a damaged log. Only a joining replica lacks
    // one, and it still has all its entries.
    if is_freed || worker.progress().configuration.incoming().is_empty() {
        worker.forget();
    }
    let (newest, applied) = (store.newest(shard).filter(|_| !is_freed), worker.progress().index);
    let Some(snapshot) = newest.clone().filter(|newest| applied < newest.id.index) else {
        return Ok(Restored::Intact(machine, newest));
    };
    worker.forget();
    if !snapshot.chunks.is_empty() {
        let result = worker.restore(store, &snapshot).await;
        return Restored::of(machine, snapshot, result);
    }
    let reason = format!(
        "the files of its state machine end at entry {applied}, but had been flushed up to entry \
         {}: they are missing, damaged or an old copy",
        snapshot.id.index
    );
    Ok(Restored::Unreadable { snapshot, reason })
}

/// Writes a checkpoint for a machine that is ahead of its newest snapshot, unless the log leads from
/// that snapshot to the machine's last entry.
pub(super) async fn cover<D: Disk>(
    store: &SnapshotStore<D>,
    worker: &Worker,
    restored: &mut Restored,
    recovered: &Recovered,
) -> Result<(), snapshot::OpenError> {
    let Restored::Intact(_, newest) = restored else { return Ok(()) };
    let Progress { index, term, configuration, log_id, .. } = worker.progress();
    let (shard, covered) = (worker.shard(), newest.as_ref().map(|it| it.id.index));
    let log = recovered.shards.get(&shard).and_then(|log| log.as_ref().ok());
    let has_entry = log.filter(|log| log.unstored.is_none_or(|base| !base.reset));
    let covered = covered.unwrap_or_default();
    let is_whole = has_entry
        .is_some_and(|log| log.base.0 <= covered && log.last_term() <= log.hard_state.term);
    if index <= covered || is_whole {
        return Ok(());
    }
    let error = |action, text: String| snapshot::OpenError {
        action,
        what: format!("the state machine of shard {shard}"),
        source: io::Error::other(text),
    };
    if has_entry.is_none() && !is_same_node(log_id, store.log_id()) {
        let text = format!(
            "its files end at entry {index} of another log than this node's: move them away, so \
             that the shard is rebuilt from the other replicas, or restore the data directory that \
             they belong to"
        );
        return Err(error("using", text));
    }
    let checkpoint = scheduler::checkpoint(store, SnapshotId { shard, index, term }, configuration);
    let written = checkpoint.await.map_err(|why| error("checkpointing", why.to_string()))?;
    *newest = Some(written);
    Ok(())
}
