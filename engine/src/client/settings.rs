//! Settings that a running core takes: what an operator may turn without a restart.
//!
//! A change goes to each core of a node as a command and holds until the node ends: the next start begins with
//! its configuration again. A value that makes no sense is refused, and the one before stays.

use std::time::Duration;

use thiserror::Error;

/// One setting and its new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// Leader priority of the node: -[`PRIORITY_MAX`](crate::limits::PRIORITY_MAX) to `PRIORITY_MAX`. A node that was
    /// drained goes on declining to lead.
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

/// The values that a core goes by now.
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
    /// How old the state may be that a follower answers from, for services that leave that to the operator, as the
    /// server does for `READONLY`; `None` is without bound.
    pub replica_read_staleness: Option<Duration>,
    /// The core was drained: it declines to lead until its node is started again.
    pub drained: bool,
    /// Its disk is stalled: it declines to lead until that is over.
    pub stalled: bool,
}

/// Why a setting stays what it was.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SettingError {
    /// The value makes no sense.
    #[error("{0}")]
    Flaw(String),
    /// A limit was reached. Try again later.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The node is stopping.
    #[error("{}", crate::origin::shutting_down())]
    ShuttingDown,
}
