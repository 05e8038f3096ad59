//! The startup steps that open a core's snapshots, log and queues, in the order in which they run.

use std::rc::Rc;

use bytes::Bytes;
use coracle_base::env::Env;
use coracle_base::{CoreId, Term, join_all};
use coracle_shard::machine::layers::LayerMap;
use coracle_wal::{Disk, Driver, Lsn, Recovery, Wal, patiently};

use crate::core::config::{CoreConfig, OpenError};
use crate::core::event_queue::EventQueue;
use crate::intake::command_queue::CommandQueue;
use crate::limits::LAYER_QUERY_TIMEOUT;
use crate::log;
use crate::log::disk_share::{self, DiskShare};
use crate::snapshot::{self, SnapshotStore};
use crate::transport::cluster::Cluster;
use crate::transport::connection::Endpoint;
use crate::transport::manager::ConnectionManager;
use crate::transport::question::ask_once;
use crate::transport::view::{ClusterView, Replicas};
use crate::transport::wire::client::{Request, Response};
use crate::transport::wire::{Hello, Property, VERSION};

/// Returns the address of each other member that responds, with the description of its application.
pub async fn applications_of_members(env: &impl Env, config: &CoreConfig) -> Vec<(String, Bytes)> {
    let mut applications = Vec::new();
    for (address, response) in ask_members(env, config, &Request::Application).await {
        if let Response::Application(description) = response {
            applications.push((address, description));
        }
    }
    applications
}

/// Sends `request` to core 0 of the other members, and returns the addresses of those that respond in
/// time, with their responses.
pub(super) async fn ask_members(
    env: &impl Env,
    config: &CoreConfig,
    request: &Request,
) -> Vec<(String, Response)> {
    let ask = async |address: String| {
        let response = ask_once(env, &address, request, LAYER_QUERY_TIMEOUT).await?;
        Some((address, response))
    };
    join_all(member_addresses(config).into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Returns the layers of the fixed shards of each core of the other members that responds in time.
pub(super) async fn layers_of_members(env: &impl Env, config: &CoreConfig) -> Vec<LayerMap> {
    let of_member = async |address: String| {
        let response = ask_once(env, &address, &Request::Describe, LAYER_QUERY_TIMEOUT).await?;
        let Response::Description(node) = response else { return None };
        let (host, first_port) = address.rsplit_once(':')?;
        let first_port: u16 = first_port.parse().ok()?;
        let of_core = async |core| {
            let port = first_port.checked_add(core)?;
            let address = format!("{host}:{port}");
            ask_once(env, &address, &Request::Layers, LAYER_QUERY_TIMEOUT).await?.layers()
        };
        Some(join_all((0..node.cores).map(of_core)).await)
    };
    let members = join_all(member_addresses(config).into_iter().map(of_member)).await;
    members.into_iter().flatten().flatten().flatten().collect()
}

/// Returns the address of core 0 of each other member, and that of the node to join.
fn member_addresses(config: &CoreConfig) -> Vec<String> {
    let cluster =
        Cluster::new(first_view(config), None).with_member_table(config.book.clone(), None);
    let others = config.members.iter().filter(|member| member.id != config.node);
    let others = others.filter_map(|member| cluster.address(member.id, CoreId(0)));
    others.chain(config.join.clone()).collect()
}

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
        coracle_wal::log_error!(%core, "snapshot: {problem}");
    }
    Ok(store)
}

/// Returns the names of the files in the core's directory.
pub(crate) async fn file_names(
    disk: &impl Disk,
    config: &CoreConfig,
) -> Result<Vec<String>, OpenError> {
    patiently(disk, async || disk.list().await).await.map_err(|source| {
        let source =
            snapshot::OpenError { action: "listing", what: "the directory".into(), source };
        OpenError::Snapshots { core: config.core, source }
    })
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
        coracle_wal::log_error!(%core, "the log is damaged: {lost} can't be read");
    }
    if let Some(cut) = &recovery.cut {
        coracle_wal::log_warn!(%core, "the log's torn end was cut off; none of it is known to have \
            been durable: {cut}");
    }
    if let Some(end) = end_of_damage(&recovery) {
        replay.damaged(end);
    }
    if config.members.len() == 1 || config.wal.start_on_damage {
        replay.trust_marked();
    }
    Ok((wal, driver, recovery))
}

/// Returns the position after the last damaged part of the log, if there is one.
pub(crate) fn end_of_damage(recovery: &Recovery) -> Option<Lsn> {
    recovery.damage.iter().map(|damage| damage.to).max()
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
    // The log prepares segments before the replicas can estimate their next snapshots, and never
    // gives those back. Until then, assume that the whole log adds to the largest snapshot.
    let largest = store.shards().into_iter().map(|shard| store.newest_disk_bytes(shard)).max();
    let next_bytes = if share.is_short() { largest.unwrap_or(0) + wal.needed_bytes() } else { 0 };
    share.give_log_the_rest(store.disk_bytes(), next_bytes);
    share
}

/// Creates the core's queues, and the connection manager that feeds them.
pub(crate) fn queues(
    config: &CoreConfig,
    properties: Vec<Property>,
    fixed_layers: LayerMap,
) -> (Rc<EventQueue>, Rc<CommandQueue>, Rc<ConnectionManager>) {
    let limits = config.limits;
    let cluster = Cluster::new(first_view(config), config.identity);
    let cluster = Rc::new(cluster.with_member_table(config.book.clone(), config.news.clone()));
    cluster.clock.require_comparison(config.election_timeout);

    let events = Rc::new(EventQueue::new(limits));
    let commands = Rc::new(CommandQueue::new(cluster.clone(), limits, events.arrived.clone()));
    commands.is_starting.set(true);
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
        starts: config.book.starts().own.clone(),
        protocol: VERSION,
    };
    let stop = commands.stop.clone();
    let manager = ConnectionManager::new(
        endpoint,
        stop,
        hello,
        properties,
        fixed_layers,
        config.silence_max(),
    );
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
    ClusterView {
        cluster_id: config.cluster_id.clone(),
        node: config.node,
        core: config.core,
        shards: config.shards,
        replicas: Replicas::on_all(config.shards, &members),
        members,
        leaders: vec![(Term(0), None); config.shards as usize],
    }
}
