//! Limits of the admin port and their rationale.

use std::time::Duration;

pub use coracle_io::acceptor::{ACCEPT_RETRY, CONNECTIONS_MAX, WRITE_MAX};

pub use crate::node::config::admin_address::ADMIN_PORT_OFFSET;

/// Maximum length of a request line. The largest membership change takes a few hundred bytes.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a reply line. The largest reply lists 16,384 replicas, each about 500 bytes if
/// it has followers.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// Maximum number of steps in one membership change, enough to replace every member of a shard.
pub const CHANGES_MAX: usize = 64;

/// A connection is closed if it is idle for this long, or takes this long to send one line.
pub const IDLE_MAX: Duration = Duration::from_secs(60);

/// Default time that a request waits for its outcome. Covers several election timeouts.
pub const WAIT_DEFAULT: Duration = Duration::from_secs(10);

/// Maximum wait that a request may specify. A large snapshot takes minutes.
pub const WAIT_MAX: Duration = Duration::from_secs(600);

/// Time allowed for a connection to a protected port to present its certificate or token.
pub const LOGIN_MAX: Duration = Duration::from_secs(5);

/// Maximum number of spans in one trace across all cores, so that the trace fits in a reply.
pub const TRACE_SPANS_MAX: usize = 400_000;

/// Maximum number of shards that one request compares. A core compares no more at once.
pub const VERIFY_SHARDS_MAX: u16 = 64;

/// Maximum number of shards that one request looks up by id: a page of the catalog.
pub const LOOKUP_SHARDS_MAX: usize = crate::limits::CATALOG_PAGE_SHARDS;
