//! [`Budgets`]: how a node divides the memory that it may use.
//!
//! | budget | default |
//! |---|---|
//! | the log | an eighth, up to 256 MiB |
//! | the store's buffers and caches | an eighth, up to 128 MiB, or 32 MiB for each core |
//! | the program and its cores | 32 MiB, and 16 MiB for each core |
//! | the state in memory | two thirds of the rest |
//! | snapshots, queues, reserves and fragmentation | the last third |

use coracle_engine::limits::{FRAME_BYTES_MAX, Limits};
use coracle_shard::limits::LONG_ENTRY_BYTES_MAX;

use crate::app::StoreUse;
use crate::limits::{LOG_MEMORY_MIB, STORE_CORE_MIB, STORE_MIB};
use crate::node::config::Config;

const MIB: u64 = 1 << 20;

/// Memory set aside for the program and its threads.
const PROCESS_BYTES: u64 = 32 * MIB;

/// Memory set aside for each core's connections and snapshot buffers.
const CORE_BYTES: u64 = 16 * MIB;

/// The log, the store and the waiting requests each get at most one of this many parts.
const PARTS: u64 = 8;

/// The least room for waiting or uncommitted requests. All parts of the longest entry fit.
const REQUEST_BYTES_MIN: usize = LONG_ENTRY_BYTES_MAX + (4 << 20);

/// The least room for messages from peers: two full frames.
const FRAME_BYTES_MIN: usize = 2 * FRAME_BYTES_MAX;

/// The memory for each part of a node.
#[derive(Clone, Debug)]
pub(in crate::node) struct Budgets {
    /// The default memory limit in bytes, or 0 for none.
    pub(in crate::node) state_bytes: u64,
    pub(in crate::node) log_mib: u64,
    /// The memory of a store for which the application has not chosen any.
    pub(in crate::node) store_mib: u64,
    /// The memory of the log and of the store together.
    pub(in crate::node) buffer_bytes: u64,
    /// The limits of each core's queues.
    pub(in crate::node) queues: Limits,
}

impl Budgets {
    /// Divides the `available` bytes of a node, if the system reports them. Sizes that `config` or
    /// the application have chosen stay as they are, and the state gets less or more in return.
    pub(in crate::node) fn derive(
        available: Option<u64>,
        config: &Config,
        store: StoreUse,
    ) -> Self {
        let cores = u64::from(config.cores.max(1));
        let part = available.unwrap_or(u64::MAX) / PARTS;
        // The log and the store need a MiB for each core.
        let part_mib = (part / MIB).max(cores);
        let log_mib = match config.log_memory_mib {
            0 => part_mib.min(LOG_MEMORY_MIB),
            chosen => chosen,
        };
        let store_mib = part_mib.min(STORE_MIB.max(cores * STORE_CORE_MIB));
        let used_store_mib = match store {
            StoreUse::Unused => 0,
            StoreUse::Default => store_mib,
            StoreUse::Chosen(mib) => mib,
        };
        let buffers = log_mib.saturating_add(used_store_mib).saturating_mul(MIB);
        let reserved = buffers.saturating_add(PROCESS_BYTES + cores * CORE_BYTES);
        let state_bytes = match available {
            // A small machine still gets a usable limit. Buffers rarely use their whole budgets.
            Some(available) => (available.saturating_sub(reserved) / 3 * 2).max(part).max(1),
            None => 0,
        };
        Self {
            state_bytes,
            log_mib,
            store_mib,
            buffer_bytes: buffers,
            queues: queues_within(part / cores),
        }
    }
}

/// Returns the limits of a core whose waiting requests may take `bytes`. The other queues keep their
/// proportion to that.
fn queues_within(bytes: u64) -> Limits {
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    let top = Limits::default();
    Limits {
        request_bytes_per_core_max: bytes.clamp(REQUEST_BYTES_MIN, top.request_bytes_per_core_max),
        uncommitted_bytes_max: (bytes / 4).clamp(REQUEST_BYTES_MIN, top.uncommitted_bytes_max),
        frame_bytes_queued_max: (bytes / 4).clamp(FRAME_BYTES_MIN, top.frame_bytes_queued_max),
        ..top
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::NodeId;

    use super::*;

    fn config(cores: u16) -> Config {
        Config { cores, ..Config::new(NodeId(1), "data", Vec::new()) }
    }

    /// Returns the MiB of the state, the log, the store and the waiting requests of a core.
    fn mib(available_mib: Option<u64>, config: &Config, store: StoreUse) -> [u64; 4] {
        let budgets = Budgets::derive(available_mib.map(|mib| mib * MIB), config, store);
        let requests = budgets.queues.request_bytes_per_core_max as u64;
        [budgets.state_bytes / MIB, budgets.log_mib, budgets.store_mib, requests / MIB]
    }

    #[test]
    fn all_budgets_follow_the_available_memory() {
        assert_eq!(mib(Some(512), &config(1), StoreUse::Default), [224, 64, 64, 64]);
        assert_eq!(mib(Some(512), &config(1), StoreUse::Unused), [266, 64, 64, 64]);
        assert_eq!(mib(Some(64), &config(2), StoreUse::Default), [8, 8, 8, 24]);
        assert_eq!(mib(Some(32 << 10), &config(8), StoreUse::Default), [21_397, 256, 256, 256]);
        assert_eq!(mib(None, &config(1), StoreUse::Default), [0, 256, 128, 256]);
    }

    #[test]
    fn chosen_sizes_stay_and_the_state_gets_the_rest() {
        let config = Config { log_memory_mib: 300, ..config(1) };
        assert_eq!(mib(Some(1024), &config, StoreUse::Chosen(376))[..2], [200, 300]);
        assert_eq!(mib(Some(1024), &config, StoreUse::Chosen(u64::MAX))[..2], [128, 300]);
    }

    #[test]
    fn the_engine_accepts_the_budgets_of_any_host() {
        for available in [0, 1, 100 * MIB, 1 << 40, u64::MAX] {
            let budgets = Budgets::derive(Some(available), &config(4), StoreUse::Default);
            assert_eq!(budgets.queues.flaw(usize::MAX), None);
            assert!(budgets.state_bytes > 0 && budgets.log_mib >= 4, "{budgets:?}");
        }
    }
}
