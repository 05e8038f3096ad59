//! The limits of this crate, with the reason for each.

use std::time::Duration;

/// Largest payload of one proposal: a value of 1 MiB with room for its key and framing. Larger
/// values belong outside the log.
pub const PAYLOAD_BYTES_MAX: usize = (1 << 20) + (64 << 10);

/// Maximum size of one `Batch`: its commands, plus 4 bytes for each. One durable
/// write carries this much.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// Large batch buffers that a process keeps for reuse. Each has at most [`BATCH_BYTES_MAX`] bytes.
pub(crate) const SPARE_BATCHES_MAX: usize = 8;

/// Further spares, for buffers of up to a quarter of that size. A few producers have as many in
/// flight, and get them back in bursts.
pub(crate) const SMALLER_SPARE_BATCHES_MAX: usize = 16;

/// Maximum length, in bytes, of the panic message kept for a failed request. The message may quote
/// the whole request.
pub const PANIC_TEXT_BYTES_MAX: usize = 400;

/// Maximum size of the buffers that one direction of a connection keeps for reuse.
pub(crate) const RECYCLED_BYTES_MAX: usize = 2 << 20;

/// Size of a connection's receive buffer. One allocation holds the entries of many frames.
pub const RECEIVE_CHUNK_BYTES: usize = 64 << 10;

/// Capacity, in items, to which an empty queue is shrunk. A core with fewer active shards than this
/// never has to regrow a queue, and with more, regrowing is a minor cost.
pub const QUEUE_KEPT: usize = 64;

/// Maximum voters of one shard. More would add latency without improving availability. Per-voter
/// arrays on the hot path have this length.
pub const VOTERS_MAX: usize = 9;

/// The number of positions over which a cluster without fixed shards spreads its created shards: 16
/// for each of 256 cores. It determines which core's log has a shard, so it must never change.
pub(crate) const POSITIONS_WITHOUT_FIXED_SHARDS: u32 = 4096;

/// Overhead counted per entry, in addition to its payload, in windows and limits. Approximates the
/// overhead in memory and on the wire.
pub const ENTRY_COST_BYTES: usize = 64;

/// Time before the expiry of a certificate at which warnings begin. It allows for a manual renewal.
pub const CERTIFICATE_WARNING: Duration = Duration::from_secs(30 * 24 * 60 * 60);
