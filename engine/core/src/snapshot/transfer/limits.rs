//! Limits for snapshot transfers, each with its rationale.

use std::time::Duration;

/// Maximum outstanding requests of a puller, and the number that a sender queues before it stops
/// reading. With 1 MiB chunks, this exceeds any bandwidth-delay product that one connection can
/// fill.
pub const REQUESTS_OUTSTANDING_MAX: usize = 32;

/// Default number of outstanding chunk requests: the sender's read-ahead, plus as much again for
/// the buffers of both sockets, which hold up to 10 MiB. In measurements, a limit of 8 sometimes
/// left the sender's disk idle.
pub const REQUESTS_OUTSTANDING_DEFAULT: usize = 16;

/// Maximum chunks that a sender reads ahead or holds per connection. This is enough to read a disk
/// at full speed while it is also being written. It takes 8 MiB with typical chunks and 16 MiB with
/// the largest.
pub const CHUNKS_READ_AHEAD_MAX: usize = 8;

/// Maximum connections that one core serves concurrently. Further peers are asked to retry later.
/// This allows all other members of a cluster to pull at once, although usually only one does.
pub const CONNECTIONS_SERVED_MAX: usize = 4;

/// Bytes sent or received before yielding to the core's other tasks and consulting the budget
/// again. Copying them takes about 50 us.
pub const PIECE_BYTES: usize = 256 << 10;

/// Bytes received between syncs, which is the most that a receiver crash can lose. Receiving pauses
/// during a sync, and syncing every 64 MiB cost a tenth of the throughput.
pub const SYNC_EVERY_BYTES: u64 = 256 << 20;

/// Maximum requests for one chunk before the download is aborted. Corruption in transit does not
/// recur, but corruption at the source does.
pub const CHUNK_TRIES_MAX: u32 = 4;

/// Maximum time to send or receive `PIECE_BYTES` before the connection is closed.
pub const SILENCE_MAX: Duration = Duration::from_secs(10);

/// How long a sender keeps a connection without requests open.
pub const IDLE_MAX: Duration = Duration::from_secs(30);

/// How long a shard's most recently served snapshot stays pinned after its connection ends, so that
/// the puller can reconnect.
pub const PIN_GRACE: Duration = Duration::from_secs(60);

/// Maximum consecutive connections that yield neither a chunk nor a busy response before a pull is
/// aborted. Aborting is cheap: the received chunks are kept, and the current leader offers a
/// snapshot with each heartbeat.
pub const CONNECTIONS_IN_VAIN_MAX: u32 = 8;

/// Initial backoff before a puller reconnects. It doubles up to [`RECONNECT_PAUSE_MAX`].
pub const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(50);

/// Maximum backoff before a puller reconnects.
pub const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Consecutive chunks that a replica downloads one by one before it stops looking for chunks that it
/// has. It covers the usual sessions and timers, and one segment of a feed.
pub(crate) const OWN_CHUNK_MISSES_MAX: u32 = 128;

const _: () = assert!(REQUESTS_OUTSTANDING_DEFAULT <= REQUESTS_OUTSTANDING_MAX);
const _: () = assert!(CHUNKS_READ_AHEAD_MAX <= REQUESTS_OUTSTANDING_DEFAULT);
const _: () = assert!(CHUNKS_READ_AHEAD_MAX <= REQUESTS_OUTSTANDING_MAX);
const _: () = assert!(RECONNECT_PAUSE_MAX.as_millis() < PIN_GRACE.as_millis());
