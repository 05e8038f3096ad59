//! The limits of this crate, with the reason for each.

use std::time::Duration;

/// Maximum unread bytes in one direction of a `MemoryCluster`'s
/// connection before the sender waits.
pub(crate) const MEMORY_STREAM_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a certificate or user file. The bundle of all public CAs is a quarter of this
/// size.
pub const CREDENTIALS_FILE_BYTES_MAX: u64 = 1 << 20;

/// Polling interval for credential files. A change takes effect after two polls.
pub const CREDENTIALS_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length of a password or token.
pub const SECRET_BYTES_MAX: usize = 1024;

/// Maximum number of concurrent TLS handshakes per port. Their file descriptors are reserved
/// separately and do not count toward the limit on clients.
pub const TLS_HANDSHAKES_MAX: usize = 128;

/// Timeout for a TLS handshake.
pub const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a TLS handshake while other connections are waiting for a slot.
pub const TLS_HANDSHAKE_TIMEOUT_CROWDED: Duration = Duration::from_secs(2);

/// Minimum interval between warnings about connections that one port refuses for the same reason.
pub const TLS_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of reasons for refusals that one port warns about per [`TLS_REPORT_INTERVAL`].
pub(crate) const TLS_REPORTS_MAX: usize = 8;

/// Maximum number of bytes that a connection encrypts per send or reads per receive.
pub const TLS_BATCH_BYTES: usize = 64 << 10;

/// Minimum size of the receive buffer for TLS records.
pub const TLS_RECEIVE_BYTES_MIN: usize = 4 << 10;

/// Maximum threads that the clients of a process share, if it has that many CPUs.
pub(crate) const CLIENT_THREADS_MAX: usize = 16;
