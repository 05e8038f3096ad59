//! Reconciles durable state machines with the snapshots and the log at startup, following the table
//! in the [module documentation](crate::durable).

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use coracle_wal::Disk;

use crate::ShardId;
use crate::core::lifecycle::start::Restored;
use crate::durable::{Progress, Worker};
use crate::log::Recovered;
use crate::snapshot::{self, SnapshotId, SnapshotStore, scheduler};

/// The workers of a core's shards. Empty if their state machines are in memory.
pub(crate) type DurableWorkers = BTreeMap<ShardId, Rc<Worker>>;

/// Checks that a machine has the state of its newest snapshot, or a later one.
pub(crate) async fn restore<D: Disk>(
    store: &SnapshotStore<D>,
    worker: &Rc<Worker>,
) -> Result<Restored, snapshot::OpenError> {
    // Without a membership, no checkpoint could replace a damaged log. Only a joining replica lacks
    // one, and it still has all its entries.
    if worker.progress().configuration.incoming().is_empty() {
        worker.forget();
    }
    let (machine, applied) = (worker.machine().clone(), worker.progress().index);
    let newest = store.newest(worker.shard());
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
pub(crate) async fn cover<D: Disk>(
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

/// Returns true for two logs of one data directory. Their ids differ only in the last two bytes,
/// and a shard moves between them when the number of cores changes.
fn is_same_node(one: [u8; 16], other: [u8; 16]) -> bool {
    one[..14] == other[..14]
}
