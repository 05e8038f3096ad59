//! Limits of a shard's feed and their rationale.

use std::time::Duration;

/// Default size of a read. It is large enough to keep a disk and a connection busy.
pub const READ_BYTES: usize = 1 << 20;

/// Largest size of a read. A single larger command is still returned.
pub const READ_BYTES_MAX: usize = 4 << 20;

/// Longest time that a read waits for new commands. It bounds the life of a read whose client has
/// given up.
pub const READ_WAIT_MAX: Duration = Duration::from_secs(30);

/// Time that a follower's read waits after a batch. A node is not told when a follower is dropped,
/// so only followers that have outlived such a read wait longer.
pub const READ_WAIT_MIN: Duration = Duration::from_secs(1);

/// Maximum reads that a follower is ahead of its consumer: one that has arrived, and one in flight.
/// While it catches up, that one may have five sequels.
pub const READS_AHEAD_MAX: usize = 2;

/// Maximum reads of one connection besides one for each shard. Most of them only wait. Further ones
/// are refused.
pub const READS_PER_CONNECTION_MAX: usize = 4096;

/// Maximum size of the filter of a read. With longer keys, the reader gets all events.
pub(super) const FILTER_BYTES_MAX: usize = 1 << 10;

/// Maximum bytes in the reads that a core is preparing or sending, for all its clients.
pub(super) const READS_BYTES_MAX: usize = 80 << 20;

/// The part of those in which reads may be large. One reader that catches up can use 28 MiB.
pub(super) const LARGE_READS_BYTES_MAX: usize = 48 << 20;

/// A read gets at most one of this many parts of what is left of that.
pub(super) const LARGE_READ_PARTS: usize = 4;

/// While other clients have reads, a read gets at most this size divided by their number.
pub(super) const SHARED_READS_BYTES: usize = 2 << 20;

/// The size that a read gets in any case.
pub(super) const SMALL_READ_BYTES: usize = 64 << 10;

/// Maximum reads of one connection that hold data from the disk. With the replies that are being
/// sent, it bounds the memory of a client that does not take its responses.
pub const DISK_READS_PER_CONNECTION_MAX: usize = 4;

/// Maximum threads that read files which a core cannot read itself, so that the others remain free
/// for state machines.
pub const READ_THREADS_MAX: usize = 4;

/// Largest batch that is handed to waiting readers from memory. They read larger ones from the file.
pub const SHARED_BATCH_BYTES_MAX: usize = 256 << 10;

/// Size of the records at which a job ends. Small commands can emit large events.
pub(crate) const BATCH_BYTES_MAX: usize = 8 << 20;

/// Size of the records that get their checksums together. Reading bytes right after writing them
/// stalls the processor, and these still fit into its first cache.
pub(super) const UNSUMMED_BYTES_MAX: usize = 8 << 10;

/// Maximum number of earlier histories that a shard remembers. They are stored in one record. A
/// position in an older one counts as rolled back.
pub const HISTORIES_MAX: usize = 32;

/// Maximum stored positions of a shard. They are stored as one record.
pub const POSITIONS_MAX: usize = 1024;

/// Longest name of a stored position, in bytes.
pub const NAME_BYTES_MAX: usize = u8::MAX as usize;

/// Interval at which a leader records the time while there are new commands.
pub const TIME_STEP: Duration = Duration::from_secs(1);

/// Interval at which a leader checks that the recorded time is not ahead of its own clock.
pub(super) const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Most that one tick advances a recorded time that is ahead. Such ticks come once per
/// [`CLOCK_CHECK_INTERVAL`] while commands are kept, so a longer step may be a jump of the clock.
pub(super) const COUNTED_STEP_MAX: Duration = CLOCK_CHECK_INTERVAL.saturating_mul(2);

/// A recorded time that is ahead runs slow by one part in this many, so that the clocks catch up.
pub(super) const CATCH_UP_PARTS: u64 = 16;

/// A restored feed that refuses commands at its limit keeps one part in this many free, as far as it has
/// expired events to drop. Otherwise keeping those would stop its shard.
pub(crate) const HELD_ROOM_PARTS: u64 = 8;

/// Number of times that an idle shard is woken during its maximum age, to drop old commands.
pub(super) const AGE_STEPS: u64 = 16;

/// Number of segments that a full feed has. The oldest is dropped as a whole.
pub(super) const SEGMENTS_PER_LIMIT: u64 = 8;

/// Smallest size at which a segment ends. Removing a segment takes a flush.
pub(super) const SEGMENT_BYTES_MIN: u64 = 256 << 10;

/// Largest size at which a segment ends. It is part of the format.
pub(super) const SEGMENT_BYTES_MAX: u64 = 32 << 20;

/// Trimmed bytes in the newest segment at which it ends, so that it can be removed later.
pub(super) const TRIMMED_BYTES_MAX: u64 = 1 << 20;

/// Size of a machine's files up to which it is flushed for any segment that can then be removed.
/// A flush may rewrite those files, so a larger machine waits until as much can be removed.
pub(super) const CHEAP_FLUSH_BYTES: u64 = 1 << 20;

/// Most that is assumed as the cost of flushing files that all shards share. Such a flush affects
/// every shard, but does not rewrite everything.
pub(super) const SHARED_FLUSH_BYTES: u64 = 16 << 20;

/// Maximum bytes of unsynced writes that are copied into a machine's records.
pub(super) const COPIED_BYTES_MAX: usize = 1 << 20;

/// Maximum number of records with such copies.
pub(super) const COPIED_RECORDS_MAX: u64 = 256;

/// Default size limit of a feed whose shard is in memory. Every snapshot holds the whole feed.
pub const MEMORY_FEED_BYTES: u64 = 16 << 20;

/// Stored positions hold up to this many times a default size limit. The shard then refuses writes, so that
/// one reader that has stopped does not use up the memory or the disk of all shards.
pub(super) const UNREAD_LIMIT_FACTOR: u64 = 16;

/// Spare buffers of each size that a process keeps, which is 48 MiB at most.
pub(super) const SPARE_BUFFERS_MAX: usize = 6;

/// Spare buffers for direct reads, which is 40 MiB at most. They cover one reader's reads ahead, and
/// its replies that wait to be sent.
pub(super) const SPARE_BLOCKS_MAX: usize = 10;

/// Maximum tables of segments that a core caches. Each has at most 20 KiB.
pub(super) const CACHED_TABLES_MAX: usize = 128;

/// Maximum readers whose places a core remembers. The others search a table for each read.
pub(super) const CURSORS_MAX: usize = 4096;

/// Maximum bytes that a core reads ahead for all its readers.
pub(super) const READ_AHEAD_BYTES_MAX: usize = 4 * READ_BYTES_MAX;

/// The part of those up to which a reader gets more than one read ahead.
pub(super) const FURTHER_READ_AHEAD_BYTES_MAX: usize = READ_AHEAD_BYTES_MAX - READ_BYTES_MAX;

/// Bytes that two consecutive reads ahead have in common. Readers of larger records get only one.
pub(super) const READ_OVERLAP_BYTES: u64 = 32 << 10;

/// Interval at which a core frees the cursors, tables and buffers that were not used.
pub(super) const CACHE_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
