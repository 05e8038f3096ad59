//! The limits of a shared log, each with its rationale.

use std::time::Duration;

use coracle_wal::limits::{BATCH_BYTES_MAX, BESIDE_BYTES_MIN};

/// Size of the queue at which appends wait for room. A larger queue would not make batches larger.
pub(super) const QUEUE_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// Maximum size of a round. A queue that is not full accepts one more append of any size, so small
/// appends cannot starve a large one.
const ROUND_BYTES_MAX: usize = QUEUE_BYTES_MAX + BATCH_BYTES_MAX;

/// Maximum number of rounds in flight. With two, the disk is busy while the next one is encoded.
pub(super) const ROUNDS_IN_FLIGHT_MAX: usize = 2;

/// Size at which a round starts although another is in flight.
pub(super) const SECOND_ROUND_BYTES_MIN: usize = BESIDE_BYTES_MIN;

/// Size up to which a durable write blocks the log's thread instead of going through io_uring.
/// Larger writes take long enough that encoding the next round in the meantime pays off.
pub(super) const BLOCKING_BYTES_MAX: u32 = 256 << 10;

/// Size of the log's buffer. It holds the rounds in flight, and the last round of a closing log.
pub(super) const BUFFER_BYTES_MAX: usize = (ROUNDS_IN_FLIGHT_MAX + 1) * ROUND_BYTES_MAX;

/// Size of a new log's first segment. With the prepared second one, an empty log takes 768 KiB.
pub(super) const FIRST_SEGMENT_BYTES: u64 = 256 << 10;

/// Number of queued reads and trims at which further ones wait for room.
pub(super) const REQUESTS_MAX: usize = 256;

/// Number of reads and trims that are served concurrently. More would compete with writes.
pub(super) const READERS: usize = 4;

/// Size at which a read stops adding records. Copying this much delays a write only briefly.
pub(super) const PAGE_BYTES: usize = 256 << 10;

/// Number of idle cursors at which further readers get none. Each holds a few MiB of read buffers.
pub(super) const CURSORS_MAX: usize = 8;

/// Size of the results that are kept for other readers.
pub(super) const SHARED_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;

/// Maximum number of those results, which each read searches.
pub(super) const SHARED_PAGES_MAX: usize = 64;

/// Number of the newest batches that the index has in any case.
pub(super) const INDEX_RECENT_MAX: usize = 256;

/// Minimum distance between two entries of the index, which then takes 256 KiB per GiB of log.
pub(super) const INDEX_STEP_BYTES: u64 = 64 << 10;

/// Interval at which the log retries a full disk and, if it is idle, frees memory and files.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// Number of ticks after which a busy log deletes a spare segment. It may soon need its spares.
pub(super) const TICKS_PER_SPARE: u64 = 20;

/// Longest time that the log's thread busy-polls. It serves no reads meanwhile.
pub(super) const SPIN_MAX: Duration = Duration::from_millis(10);
