//! Configuration of log retention, in memory and on disk, and of snapshot scheduling.
//!
//! All values apply to one core, or to one shard where stated. A node divides a node-wide budget
//! among its cores first.

use std::time::Duration;

use crate::limits::{OUTDATED_LOG_BYTES_MIN, OUTDATED_PARTS};

/// Minimum disk budget, in segments: the current segment, the two that the log preallocates by
/// default, and some for compaction and snapshots. With fewer, compaction could not move live
/// records out of the oldest segment before the budget is exhausted.
pub const DISK_SEGMENTS_MIN: u64 = 8;

/// Minimum rate limit for snapshot transfers, in bytes per second. At this rate a 2 MiB chunk takes
/// half a minute, which is the longest that the receiver should have to wait.
pub const TRANSFER_BYTES_PER_S_MIN: u64 = 64 << 10;

/// Settings that control when a core evicts entries from memory, takes snapshots and compacts its
/// log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierConfig {
    /// Maximum bytes of entries ([`Entry::cost`](coracle_raft::Entry::cost)) kept in memory for all
    /// shards. Entries that are applied and replicated are evicted earlier.
    ///
    /// Above this limit, the oldest durable entries are evicted and are read from their segments
    /// when needed. Entries that are not yet durable come on top; they are bounded by
    /// `uncommitted_bytes_max` and the log's own buffer. 0 keeps no durable entries in memory.
    pub log_memory_bytes: u64,
    /// Maximum size of this core's directory in bytes, including preallocated segments and
    /// snapshots in progress. As usage approaches the limit, the core compacts, then takes
    /// snapshots, then rejects writes. 0 uses all available disk space.
    pub disk_bytes_max: u64,
    /// Log growth in bytes that triggers a snapshot of a shard; at least 1. The growth must also
    /// exceed the size of the last snapshot, so snapshots never write more than the log did,
    /// however large the state is.
    pub snapshot_log_bytes: u64,
    /// Time after which a shard is snapshotted if its log has grown at all. `None` disables
    /// time-based snapshots.
    pub snapshot_interval: Option<Duration>,
    /// Bytes of a shard's log that are retained before its newest snapshot. For a follower that
    /// lags slightly, sending these entries is cheaper than sending a snapshot.
    pub keep_log_bytes: u64,
    /// How long entries beyond `keep_log_bytes` are retained for a follower that needs them,
    /// measured from the follower's last message or last progress. After that, the follower
    /// receives a snapshot.
    pub keep_log_time: Duration,
    /// Combined rate limit for all snapshot transfers from this core, in bytes per second. 0 means
    /// unlimited.
    pub transfer_bytes_per_s: u64,
    /// Whether compacted segments are kept as `archive-N` files instead of being reused. The engine
    /// never deletes these files and does not count their size.
    pub archive: bool,
}

impl Default for TierConfig {
    /// Returns the defaults for a node with one core.
    fn default() -> Self {
        Self {
            log_memory_bytes: 192 << 20,
            disk_bytes_max: 0,
            snapshot_log_bytes: 64 << 20,
            snapshot_interval: None,
            keep_log_bytes: 32 << 20,
            keep_log_time: Duration::from_secs(60),
            transfer_bytes_per_s: 0,
            archive: false,
        }
    }
}

impl TierConfig {
    /// Describes the first setting that is invalid, by itself or in combination with the log's
    /// options.
    #[must_use]
    pub fn flaw(&self, wal: &coracle_wal::Options) -> Option<String> {
        if self.snapshot_log_bytes == 0 {
            return Some("snapshot_log_bytes is 0; it must be at least 1".to_owned());
        }
        if self.snapshot_interval == Some(Duration::ZERO) {
            return Some(
                "snapshot_interval is 0; omit it to disable periodic snapshots".to_owned(),
            );
        }
        let disk_min = DISK_SEGMENTS_MIN * wal.segment_bytes;
        if self.disk_bytes_max != 0 && self.disk_bytes_max < disk_min {
            return Some(format!(
                "disk_bytes_max is {}; with segments of {} bytes it must be 0 or at least {disk_min}",
                self.disk_bytes_max, wal.segment_bytes
            ));
        }
        let transfer = self.transfer_bytes_per_s;
        if transfer != 0 && transfer < TRANSFER_BYTES_PER_S_MIN {
            return Some(format!(
                "transfer_bytes_per_s is {transfer}; it must be 0 or at least \
                 {TRANSFER_BYTES_PER_S_MIN}"
            ));
        }
        None
    }

    /// Returns whether a shard is due for a snapshot.
    ///
    /// `log_bytes` is the log growth since the last snapshot, whose size is `snapshot_bytes` and
    /// whose age is `age`. Before the first snapshot, these are 0 and the time since the core
    /// started.
    #[must_use]
    pub fn is_snapshot_due(&self, log_bytes: u64, snapshot_bytes: u64, age: Duration) -> bool {
        let grown = log_bytes > self.snapshot_log_bytes.max(snapshot_bytes);
        let old = self.snapshot_interval.is_some_and(|interval| age >= interval);
        grown || (old && log_bytes > 0)
    }

    /// Returns whether sending a newer snapshot is cheaper than sending the `log_bytes` of entries
    /// that follow a snapshot of `snapshot_bytes`.
    ///
    /// An entry must be read from among the entries of all other shards, sent, stored and applied.
    /// A snapshot must be written, read, sent, stored and read again.
    #[must_use]
    pub fn is_outdated(&self, log_bytes: u64, snapshot_bytes: u64) -> bool {
        let little = OUTDATED_LOG_BYTES_MIN.min(self.keep_log_bytes);
        log_bytes > little.max(snapshot_bytes / OUTDATED_PARTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flaw(change: impl FnOnce(&mut TierConfig)) -> String {
        let mut config = TierConfig::default();
        change(&mut config);
        config.flaw(&coracle_wal::Options::default()).unwrap_or_default()
    }

    #[test]
    fn the_defaults_work_and_flaws_are_named() {
        assert_eq!(flaw(|_| ()), "");
        assert_eq!(flaw(|c| c.disk_bytes_max = DISK_SEGMENTS_MIN * (64 << 20)), "");
        assert!(flaw(|c| c.disk_bytes_max = 1 << 20).starts_with("disk_bytes_max is 1048576"));
        assert!(flaw(|c| c.snapshot_log_bytes = 0).contains("snapshot_log_bytes"));
        assert!(flaw(|c| c.snapshot_interval = Some(Duration::ZERO)).contains("snapshot_interval"));
        assert!(flaw(|c| c.transfer_bytes_per_s = 1000).contains("transfer_bytes_per_s is 1000"));
    }

    #[test]
    fn a_snapshot_is_due_by_growth_or_by_age() {
        let hour = Duration::from_secs(3600);
        let config = TierConfig { snapshot_log_bytes: 100, ..TierConfig::default() };
        assert!(!config.is_snapshot_due(100, 0, hour));
        assert!(config.is_snapshot_due(101, 0, Duration::ZERO));
        assert!(
            !config.is_snapshot_due(101, 500, hour),
            "a large state is not written all the time"
        );
        assert!(config.is_snapshot_due(501, 500, Duration::ZERO));
        let config = TierConfig { snapshot_interval: Some(hour), ..config };
        assert!(config.is_snapshot_due(1, 500, hour));
        assert!(!config.is_snapshot_due(0, 500, hour), "nothing new");
        assert!(!config.is_snapshot_due(1, 500, hour / 2));
    }

    #[test]
    fn a_snapshot_is_outdated_when_the_log_behind_it_is_long_beside_it() {
        let config = TierConfig::default();
        assert!(!config.is_outdated(OUTDATED_LOG_BYTES_MIN, 0), "not worth the flushes");
        assert!(config.is_outdated(OUTDATED_LOG_BYTES_MIN + 1, 0));
        assert!(!config.is_outdated(1 << 28, OUTDATED_PARTS << 28));
        assert!(config.is_outdated((1 << 28) + 1, OUTDATED_PARTS << 28));
        let config = TierConfig { keep_log_bytes: 100, ..config };
        assert!(config.is_outdated(101, 0) && !config.is_outdated(101, 4 * 101));
    }
}
