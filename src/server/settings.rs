//! Settings of a core's server that change while it runs, by `CONFIG SET`. They hold for this core until it ends.

use std::cell::Cell;
use std::time::Duration;

use coracle_engine::MemoryLimit;

use super::limits::{
    BESIDE_LONG_VALUE_BYTES, BULK_BYTES_MAX, KEEP_ALIVE, REQUEST_BYTES_MAX, SLOW_ENTRIES, SLOW_MIN,
    TRANSACTION_BYTES_MAX,
};

/// The settings of one core.
#[derive(Debug)]
pub(super) struct Settings {
    /// Clients at the same time.
    pub(super) clients_max: Cell<u64>,
    /// Seconds after which a client that asks for nothing is disconnected; 0: never.
    pub(super) idle_max_s: Cell<u64>,
    /// Seconds without a word after which it is probed whether a client is still there; 0: never.
    pub(super) keep_alive_s: Cell<u64>,
    /// Microseconds that a command takes from which on `SLOWLOG` has it; negative: none.
    pub(super) slow_min_us: Cell<i64>,
    /// Commands that `SLOWLOG` remembers.
    pub(super) slow_entries_max: Cell<u64>,
    /// Bytes of a value.
    pub(super) value_bytes_max: Cell<usize>,
    /// `maxmemory`, which all cores of the node share. `None` if the node was started without a limit that could be set.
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

    /// Whether values may be longer than an entry of the log.
    pub(super) fn takes_long_values(&self) -> bool {
        self.value_bytes_max.get() > BULK_BYTES_MAX
    }

    /// Bytes of a request.
    pub(super) fn request_bytes_max(&self) -> usize {
        REQUEST_BYTES_MAX.max(self.value_bytes_max.get() + BESIDE_LONG_VALUE_BYTES)
    }

    /// Bytes of the commands of a transaction.
    pub(super) fn transaction_bytes_max(&self) -> usize {
        if self.takes_long_values() { self.request_bytes_max() } else { TRANSACTION_BYTES_MAX }
    }

    /// How long a client may ask for nothing.
    pub(super) fn idle_max(&self) -> Option<Duration> {
        Some(self.idle_max_s.get()).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }
}
