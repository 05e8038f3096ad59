//! The startup steps that open a core's snapshots, log and queues, in the order in which they run.

use std::collections::BTreeMap;
use std::rc::Rc;

use coracle_wal::{Disk, Driver, Recovery, Wal};

use crate::client::command_queue::CommandQueue;
use crate::core::config::{CoreConfig, OpenError};
use crate::core::event_queue::EventQueue;
use crate::core::lifecycle::created_start;
use crate::core::lifecycle::durable_start::{self, DurableWorkers};
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::lifecycle::start::{self, Restored};
use crate::env::Env;
use crate::log::disk_share::{self, DiskShare};
use crate::log::{self, Recovered};
use crate::machine::host::Machine;
use crate::snapshot::SnapshotStore;
use crate::transport::cluster::Cluster;
use crate::transport::connection::Endpoint;
use crate::transport::manager::ConnectionManager;
use crate::transport::view::{ClusterView, Replicas};
use crate::transport::wire::{Hello, VERSION};
use crate::{ShardId, Term};

/// Checks that the limits, the tier settings and the log's options are compatible, and opens the
/// snapshot directory.
pub(crate) async fn snapshot_store<D: Disk>(
    disk: D,
    config: &CoreConfig,
) -> Result<SnapshotStore<D>, OpenError> {
    let core = config.core;
    let flaw = config.limits.flaw(config.wal.group_bytes_max());
    if let Some(flaw) = flaw.or_else(|| config.tiers.flaw(&config.wal)) {
        return Err(OpenError::Limits { core, flaw });
    }
    let (store, inventory) = SnapshotStore::open(disk, config.wal.log_id)
        .await
        .map_err(|source| OpenError::Snapshots { core, source })?;
    let cluster = config.identity.filter(|own| own.settled).map(|own| own.uuid);
    store.set_cluster(cluster).map_err(|source| OpenError::Snapshots { core, source })?;
    for problem in &inventory.problems {
        tracing::error!(%core, "snapshot: {problem}");
    }
    Ok(store)
}

/// Opens the log, and passes its records to `replay`.
pub(crate) async fn wal<E: Env>(
    env: &E,
    disk: E::Disk,
    config: &CoreConfig,
    store: &SnapshotStore<E::Disk>,
    replay: &mut log::Recovery,
) -> Result<(Wal<E::Disk>, Driver<E::Disk>, Recovery), OpenError> {
    let (core, begun) = (config.core, env.now());
    let options = wal_options(config, store.disk_bytes());
    let (wal, driver, recovery) =
        Wal::open(disk, options, replay).await.map_err(|source| OpenError::Wal { core, source })?;
    tracing::info!(
        %core, records = recovery.records, bytes = recovery.bytes, segments = recovery.segments,
        by_summary = recovery.summarized, ms = (env.now() - begun).as_millis(), "log recovered"
    );
    for lost in &recovery.damage {
        tracing::error!(%core, "the log is damaged: {lost} can't be read");
    }
    if let Some(cut) = &recovery.cut {
        tracing::warn!(%core, "the log's torn end was cut off; none of it is known to have \
            been durable: {cut}");
    }
    if let Some(end) = start::end_of_damage(&recovery) {
        replay.damaged(end);
    }
    if config.members.len() == 1 || config.wal.start_on_damage {
        replay.trust_marked();
    }
    Ok((wal, driver, recovery))
}

/// Returns the log's options, adjusted by the tier settings. The initial size limit is the disk
/// budget minus the size of the snapshots.
fn wal_options(config: &CoreConfig, snapshot_bytes: u64) -> coracle_wal::Options {
    let mut options = config.wal.clone();
    let (max, segment) = (config.tiers.disk_bytes_max, options.segment_bytes);
    options.log_bytes_max = disk_share::log_bytes_at_start(max, segment, snapshot_bytes);
    options.archive = config.tiers.archive;
    // Start despite gaps if peers can resupply the lost data. Without peers, the operator must opt
    // in.
    options.start_on_gaps = config.members.len() > 1;
    options
}

/// Measures the free disk space, and divides it between the log and the snapshots.
pub(crate) async fn share_disk<E: Env>(
    env: &E,
    config: &CoreConfig,
    wal: &Wal<E::Disk>,
    store: &SnapshotStore<E::Disk>,
) -> DiskShare<E::Disk> {
    let share = DiskShare::new(wal.clone(), config.tiers.disk_bytes_max, config.wal.segment_bytes);
    share.look(store, config.cores).await;
    share.looked(env.now());
    share.give_log_the_rest(store.disk_bytes(), 0);
    share
}

/// Restores the state machines from their snapshots, and reconciles the log with the snapshots.
pub(crate) async fn restore_machines<E: Env, F: From<OpenError>>(
    env: &E,
    (config, created): (&CoreConfig, &mut CreatedShards),
    store: &SnapshotStore<E::Disk>,
    mut replay: log::Recovery,
    machines: &dyn Fn(ShardId) -> Result<Machine, F>,
    workers: &mut DurableWorkers,
) -> Result<(BTreeMap<ShardId, Restored>, Recovered), F> {
    let core = config.core;
    // Restore before reconciling the log with the snapshots, so that a rejected snapshot leaves
    // the log unchanged.
    let restored = created_start::restore(env, (config, created), store, &mut replay, workers);
    let mut restored = restored.await?;
    for id in config.hosted_shards() {
        let found = match workers.get(&id) {
            Some(worker) if replay.is_freed(id) => {
                worker.forget();
                Ok(Restored::Intact(worker.machine().clone(), None))
            }
            None if replay.is_freed(id) => Ok(Restored::Intact(machines(id)?, None)),
            Some(worker) => durable_start::restore(store, worker).await,
            None => start::restore(env, store, id, machines(id)?).await,
        };
        let found = found.map_err(|source| OpenError::Snapshots { core, source })?;
        restored.insert(id, found);
    }
    for (id, found) in &restored {
        if let Restored::Refused { .. } | Restored::Unstartable(_) = found {
            replay.leave(*id);
        }
    }
    let newest = |id: ShardId| {
        // The files of a durable machine stand in for a snapshot at its last entry.
        let progress = workers.get(&id).map(|worker| worker.progress());
        if let Some(progress) = progress.filter(|progress| progress.index.0 > 0) {
            return Some((id, (progress.index, progress.term)));
        }
        let manifest = store.newest(id)?;
        Some((id, (manifest.id.index, manifest.id.term)))
    };
    let recovered = replay
        .finish(&restored.keys().copied().filter_map(newest).collect())
        .map_err(|source| OpenError::Replay { core, source })?;
    for (id, found) in &mut restored {
        let Some(worker) = workers.get(id) else { continue };
        let covered = durable_start::cover(store, worker, found, &recovered).await;
        covered.map_err(|source| OpenError::Snapshots { core, source })?;
    }
    Ok((restored, recovered))
}

/// Creates the core's queues, and the connection manager that feeds them.
pub(crate) fn queues(
    config: &CoreConfig,
) -> (Rc<EventQueue>, Rc<CommandQueue>, Rc<ConnectionManager>) {
    let limits = config.limits;
    let cluster = Cluster::new(first_view(config), config.identity);
    let cluster = Rc::new(cluster.with_member_table(config.book.clone(), config.news.clone()));

    let events = Rc::new(EventQueue::new(limits));
    let commands = Rc::new(CommandQueue::new(cluster.clone(), limits, events.arrived.clone()));
    commands.replica_read_staleness.set(config.replica_read_staleness);

    let endpoint = Endpoint { cluster, inbound: events.clone(), limits: Rc::new(limits) };
    let hello = Hello {
        cluster_id: config.cluster_id.clone(),
        node: config.node,
        core: config.core,
        cores: config.cores,
        shards: config.shards,
        instance: config.instance,
        identity: config.identity,
        protocol: VERSION,
    };
    let stop = commands.stop.clone();
    let manager = ConnectionManager::new(endpoint, stop, hello, config.silence_max());
    (events, commands, manager)
}

fn first_view(config: &CoreConfig) -> ClusterView {
    let mut members = config.members.clone();
    members.sort_by_key(|member| member.id);
    for member in &mut members {
        if member.id == config.node {
            member.cores = Some(config.cores);
            member.up = true;
        }
    }
    let mut view = ClusterView {
        cluster_id: config.cluster_id.clone(),
        node: config.node,
        core: config.core,
        shards: config.shards,
        replicas: Replicas::on_all(config.shards, &members),
        members,
        leaders: vec![(Term(0), None); config.shards as usize],
    };
    if config.identity.is_some_and(|own| own.settled) {
        view.note_upgraded();
    }
    view
}
