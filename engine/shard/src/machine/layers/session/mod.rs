//! Client sessions: a request is applied at most once, however often it is sent.
//!
//! A client whose proposal fails with *outcome unknown* cannot tell whether it was applied.
//! Retrying is safe only if duplicates are detected. The engine does this for every kind of
//! shard. It gives each client a *session* and caches the reply to each request until the
//! client acknowledges it (Ongaro's thesis, 6.3). Sessions are replicated shard state: they change
//! only through log entries, admit the same requests on all replicas and are included in snapshots. The
//! guarantee therefore holds across retries, leader changes, restarts and snapshots.
//!
//! # Entries
//!
//! | entry | effect |
//! |---|---|
//! | plain | passed to the inner machine without deduplication, at an overhead of one byte |
//! | open | creates a session whose id is the index of this entry |
//! | request | carries the session, the request id, the lowest id still awaiting a reply, and the payload |
//! | keep alive | marks a session as used and acknowledges replies |
//! | close | drops a session |
//! | tick | carries the leader's wall clock |
//! | configure | sets new [`SessionLimits`] |
//! | command, ordered request | like a request, but applied only after its predecessor: see [`OrderedEntry`] |
//!
//! **A session's id is the index of the entry that opened it**, not a name chosen by the client. A
//! shard never reuses an index, so a delayed request from an expired session cannot match a newer
//! session. The drawback is that a client that does not know whether its *open* was applied must
//! open another session, and the first one expires as idle. A service with several users can
//! instead open sessions that have an [`Owner`] and a random id.
//!
//! # Request handling
//!
//! A session stores `first`, the lowest unacknowledged request id, and a reply for each applied
//! request at or above it. Ids may arrive in any order within a window.
//!
//! | session | request id | result |
//! |---|---|---|
//! | missing: expired, evicted, closed or never opened | any | rejected: *unknown session* |
//! | exists | below `first` | rejected: *acknowledged*. It may have been applied earlier, but is not applied now |
//! | exists | has a cached reply | not applied; the cached reply is returned, marked as a duplicate |
//! | exists | `first` + window or more | rejected: *window full* |
//! | full | new, and not in turn | rejected: *replies full* |
//! | exists | new, within the window | applied, and its reply is cached |
//!
//! A request is in turn if its id is `first` and its entry is [`Entry::RequestInTurn`].
//!
//! Before these checks, each request raises the session's `first` to the value it carries and drops
//! the replies below it. `first` never decreases. A rejected request is not applied by that entry,
//! and has no other effect than marking the session as used.
//!
//! # Idle sessions
//!
//! Sessions have their own clock, which only ticks advance. A tick advances it by the difference
//! from the latest earlier tick, capped at a quarter of the idle timeout so that a wall clock jump
//! does not expire all sessions. Every entry of a session marks it as used, including duplicates
//! and rejected entries. A session that is idle for the timeout expires: lookups fail from that
//! tick on, and each later entry frees the memory of a few expired sessions.
//!
//! The leader's [hook](crate::machine::hook) proposes ticks only while sessions exist, so a shard without
//! sessions can quiesce. As a result, the first tick after a period without sessions may age new
//! sessions by a quarter of the timeout.
//!
//! # Limits
//!
//! [`SessionLimits`] are replicated state too. A shard starts with the defaults and only an entry
//! changes them, so replicas always agree on them regardless of their startup configuration.
//!
//! - **Sessions**: at the limit, a new session evicts the least recently used one.
//! - **Requests per session**: requests outside the window are rejected.
//! - **Reply bytes per session**: a client keeps few enough requests in flight to stay within it.
//!   Further replies are cached only while half of the shard's room is free. The session is *full*,
//!   and rejects new requests, once the fixed overhead of its unacknowledged ones reaches the limit.
//! - **Bytes per reply and per shard**: a reply that would exceed either limit is not cached, and
//!   the session records only that the request was applied. Duplicates of it get *applied, but the
//!   reply is gone*. Other clients' requests are not affected.
//!
//! The size of a reply depends on the release of the program, so it decides only whether that reply
//! is cached, and never whether a request is applied. Entries from before the rules of Coracle 0.5
//! are the exception: for them, the cached bytes count towards a full session.
//!
//! # Failure handling
//!
//! - No response, or *outcome unknown*: resend the same bytes to the current leader.
//! - *Unknown session*: neither this nor any later copy of the request is applied. If an earlier
//!   copy was sent, its outcome is unknown.
//! - The client abandons a request and acknowledges it: the request cannot be applied from the
//!   session's next entry on.
//! - Bytes that are not a valid session entry: all replicas reject them as malformed.
//!
//! # Snapshots
//!
//! The sessions come first, in their own chunks, followed by the inner machine's chunks unchanged.
//! Sessions are shared copy-on-write with a snapshot in progress, so starting a snapshot costs one
//! pointer per session.
//!
//! The formats are described in `docs/log-records.md`.

mod abandoned;
mod admit;
mod bounds;
mod cancel;
mod codec;
mod groups;
mod indexes;
#[cfg(test)]
mod model_tests;
mod ordered;
#[cfg(test)]
mod ordered_tests;
mod owner;
mod replies;
mod round;
mod round_header;
mod snapshot;
mod table;

use std::fmt;

pub(crate) use admit::{ReplySlot, ShardSessions};
pub use bounds::SessionLimits;
pub use cancel::{Cancellation, settles_outcome};
pub(crate) use codec::{APPLIED_BYTE, MALFORMED_BYTE};
pub use codec::{Answer, Entry, Malformed, SessionReply, into_answer, is_applied, strip_applied};
pub(crate) use groups::{CommandGroup, EntryGroup};
pub use indexes::KnownIndexes;
pub use ordered::{OrderedEntry, encode_calls, encode_commands};
pub use owner::Owner;
pub use round::{SEPARATE_BYTES_MAX, find_stray, separate};
pub use round_header::RoundHeader;

/// Identifies a session within a shard. It is the index of the entry that opened the session,
/// unless the session is [owned](SessionId::owned).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Identifies a request within a session. The client numbers its requests from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
