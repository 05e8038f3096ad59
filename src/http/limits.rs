//! The limits of a router, and their reasons.

/// Maximum size of a request's body. JSON takes several times the space of a stored command of 1 MiB.
pub(super) const BODY_BYTES_MAX: usize = 8 << 20;

/// Maximum number of calls in a batch. A client has room for that many in flight to one shard.
pub(super) const BATCH_MAX: usize = 1000;

/// The size of a batch's replies beyond which further ones are dropped.
pub(super) const BATCH_REPLY_BYTES_MAX: usize = 32 << 20;

/// Maximum number of reads that a batch has in flight. Each answer may have 16 MiB.
pub(super) const READS_MAX: usize = 64;

/// Maximum number of shards that a batch looks up at once.
pub(super) const LOOKUPS_MAX: usize = 32;

/// Maximum number of handles that are kept for the names of one kind.
pub(super) const HANDLES_MAX: usize = 1 << 17;

/// The default for the number of open streams of events.
pub(super) const STREAMS: usize = 1024;

/// The size of the events that a stream reads at once. It is small, because many slow readers may hold some.
pub(super) const STREAM_READ_BYTES: usize = 64 << 10;
