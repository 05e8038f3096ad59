//! The limits of this crate, with the reason for each.

/// Maximum length of each list about state machines in a health report, and of the list of diverged
/// shards in the metrics. Neither may grow with the number of shards.
pub const HEALTH_MACHINE_ITEMS_MAX: usize = 64;

/// Disk usage of a core, as a percentage of its limit, at which a warning is raised.
pub const DISK_WARNING_PERCENT: u8 = 85;

/// Memory usage of a node's data, as a percentage of its limit, at which a warning is raised.
pub const MEMORY_WARNING_PERCENT: u8 = 90;
