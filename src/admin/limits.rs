//! Bounds of an admin port, with their reasons.

use std::time::Duration;

pub use crate::acceptor::{ACCEPT_RETRY, CONNECTIONS_MAX, WRITE_MAX};
pub use crate::admin_address::ADMIN_PORT_OFFSET;

/// Longest line of a request: a change of a shard with all nodes that it can have is some hundred bytes.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Longest line of a reply: the replicas of a node, 16,384 of about 500 bytes when all have followers.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// Members of one change: those of a shard, once in and once out.
pub const CHANGES_MAX: usize = 64;

/// A connection that says nothing for so long is closed; so is one that takes so long over one line.
pub const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long a request waits for its outcome unless it says so itself: several election timeouts.
pub const WAIT_DEFAULT: Duration = Duration::from_secs(10);

/// Longest that it may say: a large snapshot takes minutes.
pub const WAIT_MAX: Duration = Duration::from_secs(600);

/// Time in which a connection to a protected port has to show its certificate or token.
pub const LOGIN_MAX: Duration = Duration::from_secs(5);

/// Spans of all cores in one trace, so that it fits a reply.
pub const TRACE_SPANS_MAX: usize = 400_000;
