//! Status reporting and runtime settings of a core.

use crate::client::settings::{Setting, SettingError, Settings};
use crate::client::status::{CoreStatus, ShardStatus};
use crate::core::Core;
use crate::core::open::transfer_rate;
use crate::env::Env;
use crate::limits::PRIORITY_MAX;

impl<E: Env> Core<E> {
    pub(crate) fn publish_counters(&mut self) {
        let stats = self.storage.wal().stats();
        self.counters.wal_batches = stats.batches;
        self.counters.wal_durable_writes = stats.durable_writes;
        self.counters.wal_bytes = stats.written_bytes;
        self.counters.log_memory_bytes = self.storage.memory_bytes();
        self.counters.queries += self.commands.local_reads.take_answered();
        self.counters.shards_awake = self.active.len() as u64;
        self.commands.counters.set(self.counters);
    }

    pub(crate) fn shard_statuses(&self) -> Vec<ShardStatus> {
        let live = self.shards.iter().map(|shard| {
            let mut status = shard.status();
            let refusal = || self.snapshots.installer.refusal(shard.id).map(str::to_owned);
            status.halted = status.halted.or_else(refusal);
            status
        });
        let mut statuses: Vec<_> = live.chain(self.lost_statuses.iter().cloned()).collect();
        statuses.sort_by_key(|status| status.shard);
        statuses
    }

    pub(crate) fn status(&self) -> CoreStatus {
        CoreStatus {
            core: self.config.core,
            identity: self.cluster.identity.get(),
            shards: self.shard_statuses(),
            counters: self.counters,
            settings: self.settings(),
            storage_failure: self.storage.wal().failure().map(|failure| failure.to_string()),
        }
    }

    /// Returns the current settings.
    pub(crate) fn settings(&self) -> Settings {
        let tiers = &self.config.tiers;
        Settings {
            priority: self.config.priority,
            spread_leaders: self.config.spread_leaders,
            snapshot_interval: tiers.snapshot_interval,
            keep_log_time: tiers.keep_log_time,
            transfer_bytes_per_s: tiers.transfer_bytes_per_s,
            replica_read_staleness: self.commands.replica_read_staleness.get(),
            drained: self.drained,
            stalled: !self.drained && self.shards.iter().any(|shard| shard.raft.declines()),
        }
    }

    /// Validates and applies a setting.
    pub(crate) fn set(&mut self, setting: Setting) -> Result<(), SettingError> {
        let mut tiers = self.config.tiers.clone();
        match setting {
            Setting::Priority(priority) => {
                if priority.unsigned_abs() > PRIORITY_MAX.unsigned_abs() {
                    let range = format!("-{PRIORITY_MAX} to {PRIORITY_MAX} are allowed");
                    return Err(SettingError::Flaw(format!("priority {priority}: {range}")));
                }
                self.config.priority = priority;
                for at in 0..self.shards.len() {
                    let shard = &mut self.shards[at];
                    shard.raft.set_priority(priority, &mut shard.ready);
                    self.touch(at);
                }
            }
            Setting::SpreadLeaders(spread) => self.config.spread_leaders = spread,
            Setting::SnapshotInterval(interval) => tiers.snapshot_interval = interval,
            Setting::KeepLogTime(time) => tiers.keep_log_time = time,
            Setting::TransferBytesPerS(rate) => tiers.transfer_bytes_per_s = rate,
            Setting::ReplicaReadStaleness(bound) => self.commands.replica_read_staleness.set(bound),
        }
        if let Some(flaw) = tiers.flaw(&self.config.wal) {
            return Err(SettingError::Flaw(flaw));
        }
        if tiers.transfer_bytes_per_s != self.config.tiers.transfer_bytes_per_s {
            let (rate, burst) = transfer_rate(tiers.transfer_bytes_per_s);
            self.snapshots.transfers.set_rate(rate, burst);
        }
        self.config.tiers = tiers;
        tracing::info!(core = %self.config.core, ?setting, "a setting was changed");
        Ok(())
    }
}
