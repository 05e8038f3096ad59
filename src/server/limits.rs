//! Every bound of the client server, in one place, with its reason.

use std::time::Duration;

use coracle_engine::limits::{LONG_ENTRY_BYTES_MAX, PAYLOAD_BYTES_MAX};

/// Hash slots of a Redis Cluster; fixed by its specification.
pub const SLOTS: u16 = crate::slots::SLOTS;

/// Largest single argument (`proto-max-bulk-len`) and largest stored value, unless configured otherwise; and largest key
/// in any case. The engine's payload limit is of the same size.
pub const BULK_BYTES_MAX: usize = 1 << 20;

/// Largest value that can be configured. It is copied several times while its core serves nobody else: some 50 ms.
pub const LONG_VALUE_BYTES_MAX: usize = 16 << 20;

/// What a request may take besides its largest value, if that is a long one.
pub const BESIDE_LONG_VALUE_BYTES: usize = 1 << 20;

/// Most arguments of one request, as Redis' protocol has it.
pub const ARGS_MAX: usize = 1024 * 1024;

/// Largest request, framing included. Above [`BULK_BYTES_MAX`], so that a request with several large
/// arguments gets an answer that says what is wrong instead of a closed connection.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Longest inline request and longest length line, as Redis has it.
pub const LINE_BYTES_MAX: usize = 64 << 10;

/// Largest answer of one command. Bounds what `MGET` and `KEYS` may build at once.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// First receive buffer of a connection: most requests fit, and 10,000 idle clients cost 40 MB.
pub const READ_BYTES_MIN: usize = 4 << 10;

/// Largest receive buffer unless one request needs more: 64 KiB per read saturates a loopback.
pub const READ_BYTES_MAX: usize = 64 << 10;

/// Receive memory of all connections of a core beyond their first buffers. A connection that would
/// exceed it is closed with an error.
pub const READ_BYTES_PER_CORE_MAX: usize = 256 << 20;

/// How long after the log has refused a read none goes into it that could be a query.
pub const READ_REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// Most commands of one connection whose replies are not written yet.
pub const PIPELINE_MAX: usize = 1024;

/// Slots whose queries are repeated together after an earlier read was repeated. Each further repetition wastes them.
pub(super) const REPEATED_AT_ONCE_MAX: usize = 32;

/// A query for one of many replies gets at most so much at once; a longer reply is announced, and asked for when its
/// turn to be written has come. So the replies of a full pipeline fit [`REPLIES_WAITING_BYTES_MAX`].
pub const REPLY_SHORT_BYTES_MAX: usize = 16 << 10;

/// Reply bytes of one connection that may wait in memory: what is there, and the most that the commands under way can
/// answer. One more command is taken in below it, and one long reply is built on top when its turn has come.
pub const REPLIES_WAITING_BYTES_MAX: usize = 16 << 20;

/// Replies of one transaction. Entries in logs rely on this number, so it never changes.
pub const TRANSACTION_REPLY_BYTES_MAX: usize = 16 << 20;

/// Bytes of values that one transaction may copy or fill with zeros: four of the longest values. It never changes.
pub const TRANSACTION_COPIED_BYTES_MAX: usize = 64 << 20;

/// Bytes of values that the steps of a legacy transaction may edit before the rest is skipped. It never changes.
pub const TRANSACTION_MOVED_BYTES_MAX: usize = 256 << 20;

/// Bytes that the commands of a transaction take while they are queued; no more fit a log entry.
pub const TRANSACTION_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 64;

/// Memory of the queued commands of all transactions of a core.
pub(super) const QUEUED_BYTES_PER_CORE_MAX: usize = 256 << 20;

/// Commands in one transaction that list clients, commands, nodes or slow commands. Their replies can take megabytes,
/// and `EXEC` builds all of them at once.
pub(super) const TRANSACTION_LISTINGS_MAX: usize = 8;

/// What all watched keys of a core take.
pub const WATCHED_BYTES_PER_CORE_MAX: usize = 64 << 20;

/// Reply bytes of all connections of a core that may wait in memory. Beyond it, each connection has one command under
/// way, and a long reply is refused.
pub const REPLIES_PER_CORE_BYTES_MAX: usize = 512 << 20;

/// Request bytes that are read ahead from a client that takes no replies: it sends all of a large pipeline before it
/// reads. A longer one ends with an error behind the replies to what was read.
pub const REQUESTS_AHEAD_BYTES_MAX: usize = 64 << 20;

/// A client that takes nothing of a write for so long may wait for the server to read: it is read ahead from then on.
pub const STALL_MIN: Duration = Duration::from_millis(100);

/// A client that takes nothing for so long although nothing more is read ahead will not: what it sends is dropped.
pub const STALLED_MAX: Duration = Duration::from_secs(5);

/// Reads that may be begun ahead without one of them ending: each leaves a trace in the runtime until the client
/// sends something.
pub const READS_AHEAD_MAX: u32 = 1024;

/// Bytes of a reply that are sent at once: a client that takes a long one slowly is seen to take some of it.
pub const WRITE_PIECE_BYTES_MAX: usize = 1 << 20;

/// Request bytes of one connection that may be under way in the engine.
pub const PAYLOADS_WAITING_BYTES_MAX: usize = 8 << 20;

/// Request bytes of all connections of a core that may be under way in the engine; more are refused.
pub const PAYLOADS_PER_CORE_BYTES_MAX: usize = 256 << 20;

/// Gathered replies are written when they exceed this, even if more are ready.
pub const WRITE_BYTES_MAX: usize = 256 << 10;

/// Replies of at least this size are sent from their own memory instead of being copied together.
pub const REPLY_OWN_CHUNK_BYTES_MIN: usize = 8 << 10;

/// Files and connections that clients leave to the log, the snapshots and the peers of each core, unless the process may
/// open only twice as many.
pub const FILES_KEPT_PER_CORE: u64 = 512;

/// Clients of one core unless configured otherwise, as Redis has it.
pub const CLIENTS_PER_CORE_MAX: usize = 10_000;

/// Most clients of one core that `CONFIG SET maxclients` takes.
pub const CLIENTS_PER_CORE_LIMIT: i64 = 1_000_000;

/// Time without a word after which it is probed whether a client is still there, as Redis has it. One that has vanished
/// keeps its place for twice as long.
pub const KEEP_ALIVE: Duration = Duration::from_secs(300);

/// Commands that take so long are in `SLOWLOG`, as Redis has it.
pub const SLOW_MIN: Duration = Duration::from_millis(10);

/// Commands that `SLOWLOG` remembers, as Redis has it.
pub const SLOW_ENTRIES: u64 = 128;

/// Most commands that `SLOWLOG` can be made to remember.
pub const SLOW_ENTRIES_MAX: i64 = 100_000;

/// How long after its start a node does not show the slots unless it knows who leads all shards. Some may have no leader.
pub const FIND_LEADERS_MAX: Duration = Duration::from_secs(5);

/// Pause before it is looked again whether a leader is known.
pub const LEADERS_PAUSE: Duration = Duration::from_millis(5);

/// How long after a shard was first seen without a leader requests wait for one. A planned change takes some 10 ms; while
/// one request waits, those behind it on the same connection do, whatever their shard.
pub const LEADER_WAIT_MAX: Duration = Duration::from_millis(250);

/// Jumps of the wall clock that are worth a warning. Corrections by slewing are far smaller.
pub const CLOCK_JUMP_MIN_MS: u64 = 1000;

/// A log time that is ahead of the leader's clock by less is the leader's own, or nobody notices.
pub const LOG_TIME_AHEAD_MIN_MS: u64 = 100;

/// A client that takes nothing of a write for so long is disconnected.
pub const SLOW_READER_MAX: Duration = Duration::from_secs(60);

/// A connection that ends with a protocol error goes on dropping what arrives until it is quiet for so
/// long: closing it earlier would reset it, and the client might never read the error.
pub const LINGER_MAX: Duration = Duration::from_millis(250);

/// Longest time for that, for clients that never stop.
pub const LINGER_TIME_MAX: Duration = Duration::from_secs(5);

/// Most bytes that are dropped in that way.
pub const LINGER_BYTES_MAX: usize = 64 << 20;

/// Pause after a connection could not be accepted.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// How long stopping waits for clients to take their last replies. Below what a node gives its services.
pub const DRAIN_MAX: Duration = Duration::from_millis(2500);

/// Period of the core's housekeeping: due keys, slow readers.
pub const HOUSEKEEPING_PERIOD: Duration = Duration::from_millis(100);

/// Due keys that one write or read entry removes beside its own work: 64 removals cost about 20 us.
pub const EXPIRED_PER_ENTRY_MAX: usize = 64;

/// Due keys that one `Tick` entry removes: about 1 ms, so that other shards are not held up.
///
/// This number and the one above are part of what an entry means, and never change: the cursors of `SCAN` are positions,
/// which are only the same on all replicas, whatever their versions, if each entry removes the same keys.
pub const EXPIRED_PER_TICK_MAX: usize = 2048;

/// Largest `COUNT` of one `SCAN` step that is honoured; larger ones take several steps.
pub const SCAN_COUNT_MAX: usize = 10_000;

/// Bytes of keys after which a `SCAN` step leaves a shard, whatever its `COUNT`.
pub const SCAN_BYTES_MAX: usize = 1 << 20;

/// Longest glob pattern in a command. Matching takes one step per byte of a key for every 64 bytes of the pattern.
pub const PATTERN_BYTES_MAX: usize = 1024;

/// Names or patterns in one `COMMAND INFO`, `COMMAND DOCS` or `CONFIG GET`: more than Redis has commands or settings.
pub const NAMES_MAX: usize = 512;

/// Bytes of those names together.
pub const NAMES_BYTES_MAX: usize = 16 << 10;

/// Shards that a command about all keys asks at the same time, each for a short reply.
pub const SHARDS_ASKED_MAX: usize = 256;

/// `KEYS` asks shards together as long as they have no more keys than this. A single shard may have more.
pub const KEYS_AT_ONCE_MAX: i64 = 20_000;

/// Pause between such groups of shards: a write of another client needs several turns of the core.
pub const LONG_ANSWER_PAUSE: Duration = Duration::from_millis(2);

/// Bytes of answers that are put together into one reply before others are served.
pub const COPIED_AT_ONCE_MAX: usize = 1 << 20;

/// Shards that one `SCAN` step looks at when they have few keys.
pub const SCAN_SHARDS_MAX: usize = 16;

/// For so long after a change of leaders `SCAN` covers a shard on every node that has a copy: a scan of the whole
/// cluster that takes longer may be told to begin again.
pub const SCAN_MOVED_MAX: Duration = Duration::from_secs(600);

/// How often a read moves the log time before it gives up: once is enough unless keys expire while it
/// asks.
pub const TIME_ADVANCES_MAX: usize = 8;

/// Ticks for one shard in one housekeeping period: about 650,000 expiries per second.
pub const TICKS_PER_PERIOD_MAX: usize = 32;

/// A shard is asked for its next deadline at least so often, milliseconds: for deadlines set by
/// commands whose connection was lost before they were applied.
pub const EXPIRY_REFRESH_MS: u64 = 30_000;

/// Longest client or library name.
pub const CLIENT_NAME_BYTES_MAX: usize = 1024;

/// Keys that one chunk of a snapshot looks at, written or not: about 1 ms of work when
/// none of them is in a cache, so that other shards are not held up. It is what ends the chunks of small values.
pub const SNAPSHOT_ITEMS_PER_CHUNK_MAX: usize = 2048;

/// What changes during a snapshot is shown out of turn when it takes more than this part of the state: half
/// of what it may take.
pub const SNAPSHOT_ASIDE_SOFT_PARTS: u64 = 20;

/// Writes wait for a snapshot when the old values that it holds take more than this part of the state.
pub const SNAPSHOT_ASIDE_HARD_PARTS: u64 = 10;

/// What changes during a snapshot may take at least this much before it is shown out of turn, and twice that
/// before writes wait: a few of the largest values, however small the state.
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

/// Silence after which such a connection is closed: enough to look a password up.
pub const ANONYMOUS_IDLE_MAX: Duration = Duration::from_secs(120);

/// Bytes of the rules of one user. It bounds the patterns that each key is matched against.
pub const USER_BYTES_MAX: usize = 16 << 10;

/// Bytes of all stored users, some thousand usual ones: each change writes them as one entry.
pub const USERS_BYTES_MAX: usize = 512 << 10;

/// Logins and changes of stored users that may wait on one node.
pub const USER_JOBS_MAX: usize = 4096;

/// Interval at which a node looks for changes of stored users, while there are any.
pub const USERS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time after which a login goes by the users that were read last: about one election.
pub const USERS_READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time for a change of stored users.
pub const USERS_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after its arrival for which the reply to a request waits for those that arrived with it.
pub(super) const REPLY_DELAY_MAX: Duration = Duration::from_millis(5);
