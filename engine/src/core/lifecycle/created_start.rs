//! Restores, at startup, the state machines of the shards that were created at run time.
//!
//! | the node has data of a shard that | outcome |
//! |---|---|
//! | is deleted, or whose replica was freed or never stored | its records are forgotten, and its files are deleted later |
//! | the directory lacks, or whose state machine cannot be made | the replica does not run, and its data is kept |
//! | was written with other layers | the core does not start (`created_layers.rs`) |
//! | has only files, while the log is damaged | it starts as a damaged replica |
//! | exists | it starts like a fixed shard |

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use crate::ShardId;
use crate::core::config::{CoreConfig, OpenError};
use crate::core::lifecycle::durable_start::{self, DurableWorkers};
use crate::core::lifecycle::kinds::{CreatedShards, Made, not_made};
use crate::core::lifecycle::start::{self, Restored};
use crate::env::Env;
use crate::limits::CREATED_OPENS_MAX;
use crate::log::Recovery;
use crate::snapshot::SnapshotStore;

/// Protects the files of a shard even if layers are not checked.
const WAS_DURABLE: &str = "its state is on disk, but this program registers its kind as in memory";

/// Returns the state machines of the replicas that this core holds, and adds to `workers` those
/// that are durable.
pub(crate) async fn restore<E: Env>(
    env: &E,
    (config, created): (&CoreConfig, &mut CreatedShards),
    store: &SnapshotStore<E::Disk>,
    replay: &mut Recovery,
    workers: &mut DurableWorkers,
) -> Result<BTreeMap<ShardId, Restored>, OpenError> {
    let mut found = store.shards();
    found.extend(replay.shard_ids());
    let with_files: BTreeSet<_> = created.kinds.iter().flat_map(|it| it.with_files()).collect();
    found.extend(&with_files);
    let is_stored = |shard: &ShardId| {
        replay.has_data(*shard)
            || store.newest(*shard).is_some()
            // The log may have lost the shard's records, and the files may be its last copy.
            || replay.is_damaged() && with_files.contains(shard)
    };
    let is_gone = |shard: &ShardId| {
        created.directory.is_deleted(*shard) || replay.is_freed(*shard) || !is_stored(shard)
    };
    let own = found.range(ShardId::CATALOG..).filter(|shard| config.hosts(**shard));
    let (gone, held): (Vec<ShardId>, Vec<ShardId>) = own.copied().partition(is_gone);
    gone.iter().for_each(|shard| replay.forget(*shard));
    created.leftovers.extend(gone);

    let unreadable = |source| OpenError::Snapshots { core: config.core, source };
    let mut restored = BTreeMap::new();
    for shards in held.chunks(CREATED_OPENS_MAX) {
        let made: Vec<_> = shards.iter().map(|shard| created.make(config, *shard)).collect();
        for (shard, made) in shards.iter().zip(&made) {
            if let Ok(made) = made {
                created.check_machine(config, (*shard, made), with_files.contains(shard)).await?;
            }
        }
        let opened = join_all(made.into_iter().map(open)).await;
        for (&shard, made) in shards.iter().zip(opened) {
            let found = match made {
                Ok(Made { worker: Some(worker), .. }) => {
                    workers.insert(shard, worker.clone());
                    durable_start::restore(store, &worker).await.map_err(unreadable)?
                }
                Ok(_) if with_files.contains(&shard) => Restored::Unstartable(WAS_DURABLE.into()),
                Ok(Made { machine, .. }) => {
                    start::restore(env, store, shard, machine).await.map_err(unreadable)?
                }
                Err(reason) => Restored::Unstartable(reason),
            };
            restored.insert(shard, found);
        }
    }
    Ok(restored)
}

async fn open(made: Result<Made, String>) -> Result<Made, String> {
    let made = made?;
    if let Some(worker) = &made.worker {
        worker.open().await.map_err(|cause| not_made(&cause))?;
    }
    Ok(made)
}
