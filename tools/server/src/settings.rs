//! The current settings of a core.

use std::cell::Cell;
use std::time::Duration;

use coracle::memory::MemoryLimit;

use super::limits::{
    BESIDE_LONG_VALUE_BYTES, BULK_BYTES_MAX, KEEP_ALIVE, REQUEST_BYTES_MAX, SLOW_ENTRIES, SLOW_MIN,
    TRANSACTION_BYTES_MAX,
};

/// The settings of one core, which `CONFIG SET` can change until the core stops.
#[derive(Debug)]
pub(super) struct Settings {
    /// Maximum number of concurrent clients.
    pub(super) clients_max: Cell<u64>,
    /// Idle time in seconds after which a client is disconnected, or 0 for never.
    pub(super) idle_max_s: Cell<u64>,
    /// Idle time in seconds before TCP keepalive probes start, or 0 to disable them.
    pub(super) keep_alive_s: Cell<u64>,
    /// `SLOWLOG` threshold in microseconds. A negative value disables the slow log.
    pub(super) slow_min_us: Cell<i64>,
    /// Maximum number of `SLOWLOG` entries.
    pub(super) slow_entries_max: Cell<u64>,
    /// Maximum size of a value.
    pub(super) value_bytes_max: Cell<usize>,
    /// `maxmemory`, shared by all cores of the node. `None` if the node was started without an
    /// adjustable limit.
    pub(super) memory: Option<MemoryLimit>,
}

impl Settings {
    pub(super) fn new(clients_max: usize, memory: Option<MemoryLimit>) -> Self {
        Self {
            clients_max: Cell::new(clients_max as u64),
            idle_max_s: Cell::new(0),
            keep_alive_s: Cell::new(KEEP_ALIVE.as_secs()),
            slow_min_us: Cell::new(SLOW_MIN.as_micros() as i64),
            slow_entries_max: Cell::new(SLOW_ENTRIES),
            value_bytes_max: Cell::new(BULK_BYTES_MAX),
            memory,
        }
    }

    /// Returns the memory limit of the node, and the bytes that count towards it.
    pub(super) fn memory_bytes(&self) -> (u64, u64) {
        self.memory.as_ref().map_or((0, 0), |limit| (limit.bytes(), limit.used_bytes()))
    }

    /// Returns whether values may be longer than a log entry.
    pub(super) fn takes_long_values(&self) -> bool {
        self.value_bytes_max.get() > BULK_BYTES_MAX
    }

    /// Returns the maximum size of a request.
    pub(super) fn request_bytes_max(&self) -> usize {
        REQUEST_BYTES_MAX.max(self.value_bytes_max.get() + BESIDE_LONG_VALUE_BYTES)
    }

    /// Returns the maximum total size of a transaction's commands.
    pub(super) fn transaction_bytes_max(&self) -> usize {
        if self.takes_long_values() { self.request_bytes_max() } else { TRANSACTION_BYTES_MAX }
    }

    /// Returns the idle timeout for clients, if any.
    pub(super) fn idle_max(&self) -> Option<Duration> {
        Some(self.idle_max_s.get()).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }
}
