//! A core's log and snapshots: their space on disk, and reading them back for replicas.

pub(crate) mod catch_up;
mod checks;
mod copies;
pub(crate) mod exports;
pub(crate) mod log;
pub(crate) mod old_entries;
pub(crate) mod snapshots;
