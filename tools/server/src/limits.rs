//! All limits of the client server, with their rationale.

use std::time::Duration;

use coracle::limits::{LONG_ENTRY_BYTES_MAX, PAYLOAD_BYTES_MAX};

/// Hash slots of a Redis Cluster; fixed by its specification.
pub const SLOTS: u16 = coracle::service::SLOTS;

/// Default maximum size of an argument (`proto-max-bulk-len`) and of a stored value, and the fixed
/// maximum size of a key. The engine's payload limit is the same.
pub const BULK_BYTES_MAX: usize = 1 << 20;

/// Largest configurable value size. Such a value is copied several times, which blocks its core for
/// about 50 ms.
pub const LONG_VALUE_BYTES_MAX: usize = 16 << 20;

/// Bytes that a request with a long value may use in addition to that value.
pub const BESIDE_LONG_VALUE_BYTES: usize = 1 << 20;

/// Maximum number of arguments in a request, as in the Redis protocol.
pub const ARGS_MAX: usize = 1024 * 1024;

/// Maximum request size, including framing. It exceeds [`BULK_BYTES_MAX`] so that a request with
/// several large arguments gets a descriptive error instead of a closed connection.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Maximum length of an inline request or a length line, as in Redis.
pub const LINE_BYTES_MAX: usize = 64 << 10;

/// Maximum reply size of one command. Bounds the replies that `MGET` and `KEYS` build.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// Initial size of a connection's receive buffer. Most requests fit, and 10,000 idle clients cost
/// 40 MB.
pub const READ_BYTES_MIN: usize = 4 << 10;

/// Maximum size of a receive buffer, unless a single request needs more. Reads of 64 KiB saturate a
/// loopback interface.
pub const READ_BYTES_MAX: usize = 64 << 10;

/// Maximum receive memory of all connections of a core, excluding their initial buffers. A
/// connection that would exceed it is closed with an error.
pub const READ_BYTES_PER_CORE_MAX: usize = 256 << 20;

/// After the log rejects a read, how long reads that could run as queries bypass the log.
pub const READ_REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// Maximum number of commands per connection whose replies have not been written yet.
pub const PIPELINE_MAX: usize = 1024;

/// Number of queued replies that are searched for queries to resend together with a retried read.
/// It is small because the resent queries are wasted if another retry follows.
pub(super) const REPEATED_AT_ONCE_MAX: usize = 32;

/// Maximum reply size that a pipelined query builds immediately. For a longer reply, the query
/// returns only the length and is repeated when the reply is next to be written. This keeps the
/// replies of a full pipeline within [`REPLIES_WAITING_BYTES_MAX`].
pub const REPLY_SHORT_BYTES_MAX: usize = 16 << 10;

/// Maximum reply memory of one connection, counting buffered replies and the worst case for
/// commands in flight. Another command is accepted while usage is below the limit, and one long
/// reply may exceed it when that reply is next to be written.
pub const REPLIES_WAITING_BYTES_MAX: usize = 16 << 20;

/// Maximum reply size of one transaction. Log entries depend on this number, so it must never
/// change.
pub const TRANSACTION_REPLY_BYTES_MAX: usize = 16 << 20;

/// Bytes of values that one transaction may copy or zero-fill: four maximum-size values. It must
/// never change.
pub const TRANSACTION_COPIED_BYTES_MAX: usize = 64 << 20;

/// Bytes of values that a legacy transaction may edit before its remaining steps are skipped. It
/// must never change.
pub const TRANSACTION_MOVED_BYTES_MAX: usize = 256 << 20;

/// Maximum size of a transaction's queued commands, which must fit in one log entry.
pub const TRANSACTION_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 64;

/// Maximum memory of the queued commands of all transactions on a core.
pub(super) const QUEUED_BYTES_PER_CORE_MAX: usize = 256 << 20;

/// Maximum number of commands per transaction that list clients, commands, nodes or slow commands.
/// Their replies can take megabytes, and `EXEC` builds all of them at once.
pub(super) const TRANSACTION_LISTINGS_MAX: usize = 8;

/// Maximum memory of all watched keys on a core.
pub const WATCHED_BYTES_PER_CORE_MAX: usize = 64 << 20;

/// Maximum reply memory of all connections of a core. Above it, each connection is limited to one
/// command in flight, and long replies are rejected.
pub const REPLIES_PER_CORE_BYTES_MAX: usize = 512 << 20;

/// Maximum request bytes read ahead from a client that sends a whole pipeline before it reads any
/// reply. A longer pipeline gets an error after the replies to the requests that were read.
pub const REQUESTS_AHEAD_BYTES_MAX: usize = 64 << 20;

/// Read-ahead starts once a write to the client has stalled for this long, because the client may
/// be waiting for the server to read.
pub const STALL_MIN: Duration = Duration::from_millis(100);

/// Once a write has stalled for this long and the read-ahead buffer is full, the client's further
/// input is dropped.
pub const STALLED_MAX: Duration = Duration::from_secs(5);

/// Maximum number of read-aheads started without one completing. Each leaves state in the runtime
/// until the client sends data.
pub const READS_AHEAD_MAX: u32 = 1024;

/// Maximum reply bytes per write, so that the progress of a client that reads a long reply slowly
/// is detected.
pub const WRITE_PIECE_BYTES_MAX: usize = 1 << 20;

/// Maximum request bytes that one connection may have in flight in the engine.
pub const PAYLOADS_WAITING_BYTES_MAX: usize = 8 << 20;

/// Maximum request bytes that all connections of a core may have in flight in the engine. Further
/// requests are rejected.
pub const PAYLOADS_PER_CORE_BYTES_MAX: usize = 256 << 20;

/// Gathered replies are written when they exceed this, even if more are ready.
pub const WRITE_BYTES_MAX: usize = 256 << 10;

/// Replies of at least this size are sent from their own buffer instead of being copied into a
/// shared one.
pub const REPLY_OWN_CHUNK_BYTES_MIN: usize = 8 << 10;

/// File descriptors reserved per core for the log, snapshots and peers, up to half of the process's
/// limit.
pub const FILES_KEPT_PER_CORE: u64 = 512;

/// Default maximum number of clients per core, as in Redis.
pub const CLIENTS_PER_CORE_MAX: usize = 10_000;

/// Largest value that `CONFIG SET maxclients` accepts.
pub const CLIENTS_PER_CORE_LIMIT: i64 = 1_000_000;

/// Idle time before TCP keepalive probes start, as in Redis. A client that has vanished stays
/// connected for twice this long.
pub const KEEP_ALIVE: Duration = Duration::from_secs(300);

/// Default threshold for recording a command in `SLOWLOG`, as in Redis.
pub const SLOW_MIN: Duration = Duration::from_millis(10);

/// Default number of `SLOWLOG` entries, as in Redis.
pub const SLOW_ENTRIES: u64 = 128;

/// Largest configurable number of `SLOWLOG` entries.
pub const SLOW_ENTRIES_MAX: i64 = 100_000;

/// Maximum time after startup that a node waits to learn all leaders before it reports the slots.
/// Some shards may have no leader.
pub const FIND_LEADERS_MAX: Duration = Duration::from_secs(5);

/// Polling interval while waiting for a leader.
pub const LEADERS_PAUSE: Duration = Duration::from_millis(5);

/// How long requests wait for a leader after a shard is first seen without one. A planned change
/// takes about 10 ms. A waiting request also blocks later requests on its connection, whatever
/// their shard.
pub const LEADER_WAIT_MAX: Duration = Duration::from_millis(250);

/// Threshold above which a wall clock jump is logged as a warning. Corrections by slewing are far
/// smaller.
pub const CLOCK_JUMP_MIN_MS: u64 = 1000;

/// Log timestamps may be this far ahead of the leader's clock before the leader compensates. A
/// smaller difference comes from the leader's own entries, or is too small to notice.
pub const LOG_TIME_AHEAD_MIN_MS: u64 = 100;

/// A client is disconnected once a write to it has stalled for this long.
pub const SLOW_READER_MAX: Duration = Duration::from_secs(60);

/// After a protocol error, a connection discards input until it has been idle for this long.
/// Closing earlier would reset the connection, and the client might never read the error.
pub const LINGER_MAX: Duration = Duration::from_millis(250);

/// Maximum time spent discarding input, for clients that never stop sending.
pub const LINGER_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of input bytes to discard before closing.
pub const LINGER_BYTES_MAX: usize = 64 << 20;

/// Pause after a connection could not be accepted.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// How long shutdown waits for clients to read their last replies. Shorter than the time that a
/// node allows its services to stop.
pub const DRAIN_MAX: Duration = Duration::from_millis(2500);

/// Period of a core's housekeeping, which handles expired keys and slow readers.
pub const HOUSEKEEPING_PERIOD: Duration = Duration::from_millis(100);

/// Maximum number of expired keys that a write or read entry removes in addition to its own work.
/// 64 removals take about 20 us.
pub const EXPIRED_PER_ENTRY_MAX: usize = 64;

/// Maximum number of expired keys that a `Tick` entry removes. This takes about 1 ms, so other
/// shards are not stalled.
///
/// This limit and the previous one are part of the semantics of log entries and must never change.
/// `SCAN` cursors are positions, which only agree across replicas and versions if each entry
/// removes the same keys.
pub const EXPIRED_PER_TICK_MAX: usize = 2048;

/// Largest `COUNT` that one `SCAN` step honors. Larger counts take several steps.
pub const SCAN_COUNT_MAX: usize = 10_000;

/// Maximum key bytes that a `SCAN` step examines in one shard, regardless of `COUNT`.
pub const SCAN_BYTES_MAX: usize = 1 << 20;

/// Longest glob pattern in a command. Matching takes one step per byte of a key for every 64 bytes
/// of the pattern.
pub const PATTERN_BYTES_MAX: usize = 1024;

/// Maximum number of names or patterns in one `COMMAND INFO`, `COMMAND DOCS` or `CONFIG GET`. Redis
/// has fewer commands or settings than this.
pub const NAMES_MAX: usize = 512;

/// Maximum total size of the names or patterns in one `COMMAND INFO`, `COMMAND DOCS` or `CONFIG
/// GET`.
pub const NAMES_BYTES_MAX: usize = 16 << 10;

/// Maximum number of shards that a fan-out command queries concurrently, each for a short reply.
pub const SHARDS_ASKED_MAX: usize = 256;

/// Maximum total number of keys in a group of shards that `KEYS` queries together. A single shard
/// may have more.
pub const KEYS_AT_ONCE_MAX: i64 = 20_000;

/// Pause between the groups of shards that `KEYS` queries. It lets other clients' writes complete,
/// which takes several iterations of the core's event loop.
pub const LONG_ANSWER_PAUSE: Duration = Duration::from_millis(2);

/// Bytes copied into a combined reply before yielding to other tasks.
pub const COPIED_AT_ONCE_MAX: usize = 1 << 20;

/// Maximum number of shards that one `SCAN` step visits when they have few keys.
pub const SCAN_SHARDS_MAX: usize = 16;

/// How long after a leader change every replica of a shard includes that shard in `SCAN`. A
/// cluster-wide scan that takes longer may have to restart.
pub const SCAN_MOVED_MAX: Duration = Duration::from_secs(600);

/// Maximum number of times that a read advances the log time before it fails. Once is enough unless
/// more keys expire in the meantime.
pub const TIME_ADVANCES_MAX: usize = 8;

/// Maximum ticks per shard in one housekeeping period: about 650,000 expiries per second.
pub const TICKS_PER_PERIOD_MAX: usize = 32;

/// Maximum interval in milliseconds between queries for a shard's next deadline. Catches deadlines
/// set by commands whose connection closed before they were applied.
pub const EXPIRY_REFRESH_MS: u64 = 30_000;

/// Longest client or library name.
pub const CLIENT_NAME_BYTES_MAX: usize = 1024;

/// Maximum number of keys examined per snapshot chunk, whether written or not. This takes about 1
/// ms if every key misses the CPU cache, so other shards are not stalled. With small values, this
/// limit is what ends a chunk.
pub const SNAPSHOT_ITEMS_PER_CHUNK_MAX: usize = 2048;

/// A snapshot writes its copy-on-write records out of order once they exceed the state size divided
/// by this number. That threshold is half of the hard limit.
pub const SNAPSHOT_ASIDE_SOFT_PARTS: u64 = 20;

/// Writes wait for a snapshot once its copy-on-write records exceed the state size divided by this
/// number.
pub const SNAPSHOT_ASIDE_HARD_PARTS: u64 = 10;

/// Minimum size that a snapshot's copy-on-write records may reach before they are written out of
/// order. Writes wait at twice this size. This leaves room for a few maximum-size values, however
/// small the state.
pub const SNAPSHOT_ASIDE_BYTES_MIN: usize = 4 << 20;

const _: () = assert!(SCAN_SHARDS_MAX * (SCAN_BYTES_MAX + 2 * BULK_BYTES_MAX) <= REPLY_BYTES_MAX);
const _: () = assert!(SNAPSHOT_ASIDE_HARD_PARTS < SNAPSHOT_ASIDE_SOFT_PARTS);
const _: () = assert!(2 * BULK_BYTES_MAX <= SNAPSHOT_ASIDE_BYTES_MIN);
const _: () = assert!(BULK_BYTES_MAX <= PAYLOAD_BYTES_MAX);
const _: () = assert!(LONG_VALUE_BYTES_MAX + 2 * BESIDE_LONG_VALUE_BYTES < LONG_ENTRY_BYTES_MAX);
const _: () = assert!(LONG_VALUE_BYTES_MAX + BESIDE_LONG_VALUE_BYTES < REPLY_BYTES_MAX);
const _: () = assert!(BULK_BYTES_MAX + LINE_BYTES_MAX < REQUEST_BYTES_MAX);
const _: () = assert!(REQUEST_BYTES_MAX < u32::MAX as usize);
const _: () = assert!(REQUEST_BYTES_MAX < REPLY_BYTES_MAX);
const _: () = assert!(READ_BYTES_MIN <= READ_BYTES_MAX);
const _: () = assert!(PIPELINE_MAX * REPLY_SHORT_BYTES_MAX <= REPLIES_WAITING_BYTES_MAX);
const _: () = assert!(REPLIES_WAITING_BYTES_MAX <= REPLY_BYTES_MAX);
const _: () = assert!(REPLY_BYTES_MAX <= REPLIES_PER_CORE_BYTES_MAX);
const _: () = assert!(STALL_MIN.as_millis() < STALLED_MAX.as_millis());
const _: () = assert!(STALLED_MAX.as_millis() < SLOW_READER_MAX.as_millis());
const _: () = assert!(REQUEST_BYTES_MAX < REQUESTS_AHEAD_BYTES_MAX);
const _: () = assert!(REQUESTS_AHEAD_BYTES_MAX <= READ_BYTES_PER_CORE_MAX);
const _: () = assert!(EXPIRED_PER_ENTRY_MAX <= EXPIRED_PER_TICK_MAX);

/// Longest request of a connection that has not logged in.
pub const ANONYMOUS_REQUEST_BYTES_MAX: usize = 16 << 10;

/// Idle time after which a connection that has not logged in is closed. Long enough to look up a
/// password.
pub const ANONYMOUS_IDLE_MAX: Duration = Duration::from_secs(120);

/// Maximum size of one user's rules. It bounds the patterns that each key is matched against.
pub const USER_BYTES_MAX: usize = 16 << 10;

/// Maximum size of all stored users, enough for a few thousand typical ones. Each change writes all
/// users as one entry.
pub const USERS_BYTES_MAX: usize = 512 << 10;

/// Maximum number of queued logins and changes of stored users on one node.
pub const USER_JOBS_MAX: usize = 4096;

/// Interval at which a node polls for changes while stored users exist.
pub const USERS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout after which a login falls back to the most recently read users. About the duration of
/// one election.
pub const USERS_READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// Timeout for a change of stored users.
pub const USERS_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of `ACL LOG` entries of a node, as in Redis. An entry takes at most 21 KiB: the
/// names of a user, a client and its library, and the first bytes of a key.
pub(super) const ACL_LOG_ENTRIES_MAX: usize = 128;

/// Equal denials share an `ACL LOG` entry if they are at most this many milliseconds apart, as in
/// Redis.
pub(super) const ACL_LOG_MERGE_MS: u64 = 60_000;

/// Interval at which a core counts its keys for the metrics, which visits each of its replicas.
pub(super) const KEY_COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// How long after a request arrives its reply may be delayed to batch it with replies to requests
/// that arrived at the same time.
pub(super) const REPLY_DELAY_MAX: Duration = Duration::from_millis(5);
