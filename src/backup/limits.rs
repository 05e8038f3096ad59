//! Limits of backups and their rationale.

use std::time::Duration;

/// Number of threads of a backup. While one waits for its disk, the others receive. They take a quarter
/// of the connections of an admin port.
pub(crate) const WORKERS: usize = 4;

/// Maximum number of shards in a request. Their snapshots share flushes, and all are held until they
/// are sent.
pub(crate) const BATCH_SHARDS_MAX: usize = 32;

/// Maximum number of backup connections on the peer ports of a node. Each holds a few chunks.
pub(crate) const CONNECTIONS_MAX: usize = 16;

/// Maximum size of the first frame, which a node reads before it has checked any credentials.
pub(crate) const HELLO_BYTES_MAX: usize = 16 << 10;

/// Maximum size of a message without its data. The largest lists the addresses of all members.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of known chunks in a request, which stand for about 256 GiB. The rest of a larger
/// shard is copied again.
pub(crate) const KNOWN_CHUNKS_MAX: usize = 1 << 18;

/// Maximum size of a frame, enough for the known chunks of a request.
pub(crate) const FRAME_BYTES_MAX: usize = 8 << 20;

/// Maximum number of known chunks that a node tries as the start of one chunk. Each costs a hash.
pub(crate) const PREFIX_TRIES_MAX: usize = 2;

/// Size from which a changed chunk is compared with the previous backup. Smaller ones are not worth
/// the reads.
pub(crate) const DELTA_BYTES_MIN: usize = 64 << 10;

/// Smallest block that such a comparison finds. A change costs about one block besides its own size.
pub(crate) const DELTA_BLOCK_BYTES_MIN: usize = 2 << 10;

/// Maximum number of blocks of a shard, whose index then takes about 30 MiB. Larger shards have
/// larger blocks.
pub(crate) const DELTA_BLOCKS_MAX: usize = 1 << 18;

/// Old bytes to index for each changed one. After a large deletion, the copy stores one part in this
/// many of the deleted size again, until the index has caught up.
pub(crate) const DELTA_READ_AHEAD: usize = 8;

/// Maximum number of pieces of a chunk. Parts of one that has changed this often are copied again.
pub(crate) const PIECES_MAX: usize = 16;

/// A pack is finished at this size or age. An interruption loses only the unfinished packs.
pub(crate) const PACK_BYTES: u64 = 32 << 20;
pub(crate) const PACK_AGE: Duration = Duration::from_secs(10);

/// A backup does not reuse a pack if the previous one used less than one part in this many, so that
/// a few old bytes cannot keep a large file from being pruned.
pub(crate) const SPARSE_PACK_PARTS: u64 = 4;

/// Size up to which a pack is reused however little of it is needed.
pub(crate) const SPARSE_PACK_BYTES_MIN: u64 = 1 << 20;

/// Maximum size of a manifest or of a pack's index, enough for a shard with the most chunks.
pub(crate) const INDEX_BYTES_MAX: usize = 256 << 20;

/// Lowest rate limit. At this rate, a node waits a few minutes at most for a worker to read on.
pub(crate) const BYTES_PER_S_MIN: u64 = 64 << 10;

/// Time for a node to accept a connection, and to answer each step of the handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Lowest timeout of a [`Client`](crate::Client)'s backup, which should outlast a node's restart.
pub(crate) const CLIENT_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// Pause before the nodes are asked again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Numbers of small and of large replicas that a restore writes at a time. The small ones share their
/// flushes, and each large one has about 10 MiB of buffers.
pub(crate) const SMALL_SEEDS_MAX: usize = 96;
pub(crate) const LARGE_SEEDS_MAX: usize = 4;

/// The known bytes after which a node waits for the client's rate limit, at the cost of a round trip.
pub(crate) const SKIPPED_BYTES_MAX: usize = 2 << 20;

/// Age at which a prune removes the packs of an unfinished backup, so that failures cannot fill the disk.
pub(crate) const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum number and size of the shards that a rehearsal restores at a time. One host can thus check
/// the data of many. A single shard, or all fixed shards together, may exceed these limits.
pub(crate) const PART_SHARDS_MAX: usize = 512;
pub(crate) const PART_BYTES_MAX: usize = 256 << 20;

/// Time after which a rehearsal gives up on shards that neither load, read nor apply anything.
pub(crate) const REHEARSAL_STALL_MAX: Duration = Duration::from_secs(120);

/// Maximum number of missing shards that the text of an error names.
pub(crate) const NAMED_SHARDS_MAX: usize = 20;

/// How long a backup waits for the messages that are on their way when it pauses them.
pub(crate) const CUT_QUIET_WAIT: Duration = Duration::from_secs(2);

/// How long it keeps them paused for shards without a leader. An election takes less.
pub(crate) const CUT_LEADER_WAIT: Duration = Duration::from_secs(5);

/// How often it starts again, because a message has moved or a node has lost a state that it held.
pub(crate) const CUT_ATTEMPTS: usize = 8;

/// A shard whose state was lost this often is left out.
pub(crate) const CUT_LOSSES_MAX: usize = 3;

/// How often a cut renews the pause of a node that has nothing else to do.
pub(super) const CUT_RENEWAL: Duration = Duration::from_secs(10);
