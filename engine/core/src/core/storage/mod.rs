//! A core's log and snapshots: their space on disk, and reading them back for replicas.

pub(crate) mod catch_up;
pub(crate) mod checks;
mod copies;
pub(crate) mod exports;
pub(crate) mod last_copies;
pub(crate) mod log;
pub(crate) mod old_entries;
pub(crate) mod scrub;
pub(crate) mod snapshots;
mod suspended;
#[cfg(test)]
mod tests;
