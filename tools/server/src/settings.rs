//! The server's settings: [`ServerConfig`] at startup, and each core's current values.

use std::cell::Cell;
use std::mem::swap;
use std::path::PathBuf;
use std::time::Duration;

use coracle::admin::AdminAddress;
use coracle::config::Secret;
use coracle::memory::MemoryLimit;
use coracle::{Config, NodeId};

use super::limits::{
    BESIDE_LONG_VALUE_BYTES, BULK_BYTES_MAX, KEEP_ALIVE, REQUEST_BYTES_MAX, SLOW_ENTRIES, SLOW_MIN,
    TRANSACTION_BYTES_MAX,
};

/// The settings of the key-value server, for [`builder_with`](super::builder_with).
///
/// Start from the default and change the fields that you need. Each field has the name and the
/// default of its key in the configuration file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerConfig {
    /// The admin address. Defaults to 127.0.0.1, at the client port of core 0 plus 2000.
    pub admin: AdminAddress,
    /// Maximum number of concurrent client connections per core.
    pub clients_max: usize,
    /// Idle time in seconds before TCP keepalive probes a client. 0 disables keepalive.
    pub tcp_keepalive_s: u64,
    /// Time in seconds after which an idle client is disconnected. 0 disables the timeout.
    pub client_timeout_s: u64,
    /// Maximum size of a stored value in MiB, from 1 to 16. Use the same value on all nodes.
    pub value_mib: u64,
    /// The password of the default user.
    pub requirepass: Option<Secret>,
    /// A file that contains the password, as an alternative to `requirepass`.
    pub requirepass_file: Option<PathBuf>,
    /// A file that defines the users, in the ACL syntax of Redis.
    pub acl_file: Option<PathBuf>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        let Config {
            admin,
            clients_max,
            tcp_keepalive_s,
            client_timeout_s,
            value_mib,
            requirepass,
            requirepass_file,
            acl_file,
            ..
        } = Config::new(NodeId(1), "", Vec::new());
        Self {
            admin,
            clients_max,
            tcp_keepalive_s,
            client_timeout_s,
            value_mib,
            requirepass,
            requirepass_file,
            acl_file,
        }
    }
}

impl ServerConfig {
    /// Moves the [server settings](Config#server-settings) out of `config`, and leaves their
    /// defaults there. Use it with a configuration that was read from a file.
    #[must_use]
    pub fn take_from(config: &mut Config) -> Self {
        let mut server = Self::default();
        server.swap_with(config);
        server
    }

    /// Returns a copy of `config` that contains these settings.
    pub(super) fn merged_with(mut self, config: &Config) -> Config {
        let mut merged = config.clone();
        self.swap_with(&mut merged);
        merged
    }

    fn swap_with(&mut self, config: &mut Config) {
        swap(&mut self.admin, &mut config.admin);
        swap(&mut self.clients_max, &mut config.clients_max);
        swap(&mut self.tcp_keepalive_s, &mut config.tcp_keepalive_s);
        swap(&mut self.client_timeout_s, &mut config.client_timeout_s);
        swap(&mut self.value_mib, &mut config.value_mib);
        self.swap_credentials(config);
    }

    pub(super) fn swap_credentials(&mut self, config: &mut Config) {
        swap(&mut self.requirepass, &mut config.requirepass);
        swap(&mut self.requirepass_file, &mut config.requirepass_file);
        swap(&mut self.acl_file, &mut config.acl_file);
    }
}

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
