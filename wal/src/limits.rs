//! All limits of the log, each with its rationale.

/// The unit of durable writes. Batches start and end on block boundaries, so an acknowledged block
/// is never rewritten and O_DIRECT accepts every write.
pub const BLOCK_BYTES: usize = 4096;

/// Maximum size of a batch, including header and padding. It also limits the size of a group of
/// records that can be appended atomically.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// Size of a record's header.
pub const RECORD_HEADER_BYTES: usize = 16;

/// Maximum number of durable writes in flight. In measurements, a depth of 2 gives most of the
/// benefit and 4 adds little.
pub const WRITES_IN_FLIGHT_MAX: usize = 4;

/// Maximum size of a single read. Some runtimes hang on larger reads or split them.
pub const READ_BYTES_MAX: usize = 1 << 20;

/// Number of reads in flight during recovery, enough to read a fast device at full speed.
pub const READS_IN_FLIGHT_MAX: usize = 16;

/// Number of segments that recovery inspects concurrently, because an inspection mostly waits for
/// the disk.
pub const SURVEYED_AT_ONCE: usize = 8;

/// Minimum segment size: the header, the block reserved for a mark (a batch without records), and a
/// few batches.
pub const SEGMENT_BYTES_MIN: u64 = 16 * BLOCK_BYTES as u64;

/// Maximum segment size. Offsets then fit in 32 bits, and a new segment can be filled with zeros in
/// seconds.
pub const SEGMENT_BYTES_MAX: u64 = 4 << 30;

/// Maximum position, generation and segment number, more than a device could write in centuries.
/// Larger values are rejected, so that sums of them cannot overflow.
pub const POSITION_MAX: u64 = 1 << 62;

/// Maximum number of segments prepared in advance. More would only waste disk space.
pub const SPARES_MAX: usize = 16;

/// Number of trimmed segments that are always kept for reuse, as a multiple of the number of
/// segments prepared in advance ([`Options::spares`](crate::Options::spares)).
pub const SPARES_KEPT_PER_READY: usize = 2;

/// Space kept free at the end of every segment so that a mark, a batch without records, always
/// fits. Trimmed segments can be reused only after a batch records the trim, and on a full disk a
/// mark may be the only batch that fits.
pub const MARK_RESERVE_BYTES: u64 = BLOCK_BYTES as u64;

/// A segment reserves its size divided by this value for its summary.
pub const SUMMARY_SHARE: u64 = 64;

/// Maximum space reserved for a summary. A larger one would take too long to read to save much.
pub const SUMMARY_BYTES_MAX: u64 = 256 << 10;

/// Maximum number of summaries waiting to be written. Further ones are dropped, which only slows
/// down a restart.
pub const SUMMARIES_WAITING_MAX: usize = 16;

/// Minimum budget in segments: the current one, the next one, and one being freed.
pub const BUDGET_SEGMENTS_MIN: u64 = 3;

/// Size of a log reader's first read after a seek. Often only one batch is needed.
pub const SEEK_READ_BYTES: usize = 64 << 10;

/// Number of [`READ_BYTES_MAX`] reads that a sequential log reader keeps in flight. This keeps a
/// device busy while records are processed, yet allows many concurrent readers.
pub const READ_AHEAD: usize = 2;

/// Minimum size of a buffer that is kept for reuse when dropped. Smaller buffers are left to the
/// allocator, which calls the system only for large ones.
pub const LARGE_BUFFER_BYTES: usize = 128 << 10;

/// Allocation granularity of large buffers, so that buffers of similar size are interchangeable.
/// The excess is never touched.
pub const LARGE_BUFFER_STEP_BYTES: usize = 256 << 10;

/// Size of a transparent huge page on systems with 4 KiB pages.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Maximum total size of the unused large buffers that a thread keeps. This covers a snapshot
/// transfer's data in flight, or a few log readers.
pub const SPARE_BUFFERS_BYTES_MAX: usize = 16 << 20;

/// Maximum number of segment files that one reader keeps open.
pub const READER_FILES_MAX: usize = 4;

/// Free space in the current segment below which the log reports that it has no room, if the disk
/// is full and no other segment is ready. The remainder is for essential records, such as votes.
pub const ROOM_RESERVE_BYTES: u64 = 8 << 20;

/// Maximum write size when filling a segment with zeros. Small enough not to delay commits for
/// long.
pub const FILL_BYTES: usize = 512 << 10;

/// Default batch size at which a durable write starts even though another is in flight. An extra
/// write costs the core and the disk about as much as sixteen more blocks in an existing one, and
/// virtualized disks limit the number of writes.
pub const BESIDE_BYTES_MIN: usize = 64 << 10;

/// Minimum size of a batch buffer. Larger buffers are whole huge pages, up to [`BATCH_BYTES_MAX`].
pub const BUFFER_BYTES_MIN: usize = 64 << 10;

/// Minimum growth factor of a batch buffer.
pub const BUFFER_GROWTH: usize = 4;

/// Maximum number of consecutive `WouldBlock` or `Interrupted` results without progress before a
/// write counts as failed. This keeps the retry loop bounded.
pub const RESUBMITS_MAX: u32 = 1000;

/// Maximum number of attempts at an operation that fails with a transient error while the log is
/// opened. With a [`Disk::pause`](crate::Disk::pause) of a quarter of a second, this is ten
/// seconds.
pub const OPENING_TRIES_MAX: u32 = 40;

/// Maximum size of the batches that a restart rewrites in order to continue in their segment. If
/// the segment holds more, or is half full, the log moves on to the next segment.
pub const REWRITTEN_BYTES_MAX: u64 = 8 << 20;

/// Factor by which the first segment created when opening the log is shrunk if the disk has no room
/// for a full one.
pub const SEGMENT_SHRINK: u64 = 8;

/// Number of rejected appends after which the log retries a full disk by itself, without waiting
/// for the next `Wal::retry_space` call.
pub const REFUSALS_BEFORE_RETRY: u32 = 256;

/// Payload bytes that are copied at a time before being checksummed. This fits in the L1 cache.
pub(crate) const COPY_STEP_BYTES: usize = 16 << 10;

const _: () = assert!(BATCH_BYTES_MAX.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(READ_BYTES_MAX.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(FILL_BYTES.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(BUFFER_BYTES_MIN.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(BUFFER_BYTES_MIN <= BATCH_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX <= u32::MAX as usize);
const _: () = assert!(MARK_RESERVE_BYTES >= BLOCK_BYTES as u64);
const _: () = assert!(SEGMENT_BYTES_MIN > 3 * BLOCK_BYTES as u64 + MARK_RESERVE_BYTES);
const _: () = assert!(SUMMARY_BYTES_MAX.is_multiple_of(BLOCK_BYTES as u64));
const _: () = assert!(SEEK_READ_BYTES.is_multiple_of(BLOCK_BYTES));
