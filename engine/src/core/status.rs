//! Status reporting and runtime settings of a core.

use crate::client::command_queue::CommandQueue;
use crate::client::settings::{Setting, SettingError, Settings};
use crate::client::status::{CoreCounters, ShardStatus};
use crate::core::config::CoreConfig;
use crate::core::log::CoreLog;
use crate::core::replicas::ReplicaSet;
use crate::core::snapshots::Snapshots;
use crate::env::Env;
use crate::limits::PRIORITY_MAX;
use crate::replica::Replica;

/// Updates the counters, and makes them visible to the core's handles.
pub(super) fn publish_counters<E: Env>(
    counters: &mut CoreCounters,
    commands: &CommandQueue,
    log: &CoreLog<E>,
    replicas: &ReplicaSet<E>,
) {
    let stats = log.storage.wal().stats();
    counters.wal_batches = stats.batches;
    counters.wal_durable_writes = stats.durable_writes;
    counters.wal_bytes = stats.written_bytes;
    counters.log_memory_bytes = log.storage.memory_bytes();
    counters.queries += commands.local_reads.take_answered();
    counters.shards_awake = replicas.active_count() as u64;
    commands.counters.set(*counters);
}

/// Returns the status of all replicas, including those that failed to start.
pub(super) fn shard_statuses<E: Env>(
    replicas: &ReplicaSet<E>,
    snapshots: &Snapshots<E>,
) -> Vec<ShardStatus> {
    let live = replicas.iter().map(|shard| {
        let mut status = shard.status();
        let refusal = || snapshots.refusal(shard.id).map(str::to_owned);
        status.halted = status.halted.or_else(refusal);
        status
    });
    let mut statuses: Vec<_> = live.chain(replicas.failed().statuses.iter().cloned()).collect();
    statuses.sort_by_key(|status| status.shard);
    statuses
}

/// Returns the current settings.
pub(super) fn settings(
    config: &CoreConfig,
    commands: &CommandQueue,
    replicas: &[Replica],
    drained: bool,
) -> Settings {
    let tiers = &config.tiers;
    Settings {
        priority: config.priority,
        spread_leaders: config.spread_leaders,
        snapshot_interval: tiers.snapshot_interval,
        keep_log_time: tiers.keep_log_time,
        transfer_bytes_per_s: tiers.transfer_bytes_per_s,
        replica_read_staleness: commands.replica_read_staleness.get(),
        drained,
        stalled: !drained && replicas.iter().any(|shard| shard.raft.declines()),
    }
}

/// Validates and applies a setting.
pub(super) fn apply_setting<E: Env>(
    setting: Setting,
    config: &mut CoreConfig,
    commands: &CommandQueue,
    replicas: &mut ReplicaSet<E>,
    snapshots: &Snapshots<E>,
) -> Result<(), SettingError> {
    let mut tiers = config.tiers.clone();
    match setting {
        Setting::Priority(priority) => {
            if priority.unsigned_abs() > PRIORITY_MAX.unsigned_abs() {
                let range = format!("-{PRIORITY_MAX} to {PRIORITY_MAX} are allowed");
                return Err(SettingError::Flaw(format!("priority {priority}: {range}")));
            }
            config.priority = priority;
            for slot in 0..replicas.len() {
                let shard = &mut replicas[slot];
                shard.raft.set_priority(priority, &mut shard.ready);
                replicas.touch(slot);
            }
        }
        Setting::SpreadLeaders(spread) => config.spread_leaders = spread,
        Setting::SnapshotInterval(interval) => tiers.snapshot_interval = interval,
        Setting::KeepLogTime(time) => tiers.keep_log_time = time,
        Setting::TransferBytesPerS(rate) => tiers.transfer_bytes_per_s = rate,
        Setting::ReplicaReadStaleness(bound) => commands.replica_read_staleness.set(bound),
    }
    if let Some(flaw) = tiers.flaw(&config.wal) {
        return Err(SettingError::Flaw(flaw));
    }
    if tiers.transfer_bytes_per_s != config.tiers.transfer_bytes_per_s {
        snapshots.set_transfer_rate(tiers.transfer_bytes_per_s);
    }
    config.tiers = tiers;
    tracing::info!(core = %config.core, ?setting, "a setting was changed");
    Ok(())
}
