//! Core settings that an operator can change without a restart.
//!
//! A change is sent to each core of a node as a command and lasts until the node stops. A restart
//! reverts to the node's configuration. An invalid value is rejected and leaves the setting
//! unchanged.

use std::time::Duration;

/// One setting and its new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The node's leader priority, from -[`PRIORITY_MAX`](coracle_raft::limits::PRIORITY_MAX) to
    /// `PRIORITY_MAX`. A drained node still declines leadership.
    Priority(i8),
    /// See [`CoreConfig::spread_leaders`](crate::core::CoreConfig::spread_leaders).
    SpreadLeaders(bool),
    /// See [`TierConfig::snapshot_interval`](crate::core::TierConfig::snapshot_interval).
    SnapshotInterval(Option<Duration>),
    /// See [`TierConfig::keep_log_time`](crate::core::TierConfig::keep_log_time).
    KeepLogTime(Duration),
    /// See [`TierConfig::transfer_bytes_per_s`](crate::core::TierConfig::transfer_bytes_per_s).
    TransferBytesPerS(u64),
    /// See [`Settings::replica_read_staleness`].
    ReplicaReadStaleness(Option<Duration>),
}

/// The current settings of a core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// See [`Setting::Priority`].
    pub priority: i8,
    /// See [`Setting::SpreadLeaders`].
    pub spread_leaders: bool,
    /// See [`Setting::SnapshotInterval`].
    pub snapshot_interval: Option<Duration>,
    /// See [`Setting::KeepLogTime`].
    pub keep_log_time: Duration,
    /// See [`Setting::TransferBytesPerS`].
    pub transfer_bytes_per_s: u64,
    /// Maximum staleness of follower reads, or `None` for no limit. Applies to services that leave
    /// the bound to the operator, as the server does for `READONLY`.
    pub replica_read_staleness: Option<Duration>,
    /// Whether the core is drained, and so declines leadership.
    pub drained: bool,
    /// Whether the core's disk is stalled. The core declines leadership until the stall ends.
    pub stalled: bool,
}
