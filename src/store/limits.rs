//! Limits of the store and their rationale.

use std::time::Duration;

use coracle_base::limits::PAYLOAD_BYTES_MAX;

/// Longest key. Keys are repeated in indexes, which compete with the data for the cache.
pub const KEY_BYTES_MAX: usize = 4 << 10;

/// Longest value. With its key, it fits one log entry and one chunk of a transfer.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// Largest encoded [`WriteBatch`](super::WriteBatch): one log entry, less room for the session's
/// header.
pub const BATCH_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - (1 << 10);

/// Maximum size of the writes of one entry, which stay in memory until they are committed. Each
/// write counts as its key, its value and [`WRITE_OVERHEAD_BYTES`].
pub const TRANSACTION_BYTES_MAX: usize = 8 << 20;

/// Size that each write of an entry counts for beside its key and value. It decides which entries
/// are refused, so it must never change.
pub const WRITE_OVERHEAD_BYTES: usize = 128;

/// Estimate of the memory that a write takes in a buffer beside its key and value, including that for sorting it.
pub(super) const BUFFERED_WRITE_OVERHEAD_BYTES: usize = 64;

/// Default memory budget of a node's store, in MiB, with up to four cores and at least 1 GiB of memory.
pub const MEMORY_MIB: u64 = crate::limits::STORE_MIB;

/// Part of the memory that caches single values. The cache of blocks has the rest of one half.
pub(super) const VALUE_CACHE_ONE_IN: u64 = 8;

/// Largest key and value in that cache. Larger ones fill enough of a block.
pub(super) const CACHED_PAIR_BYTES_MAX: usize = 2 << 10;

/// Memory that a cached pair takes beside its bytes, including its share of the evicted keys.
pub(super) const CACHED_PAIR_OVERHEAD_BYTES: usize = 160;

/// Size of the blocks of a table. Smaller ones are barely faster to read, and their indexes fill the
/// cache.
pub(super) const BLOCK_BYTES: u32 = 8 << 10;

/// Number of items in a block that share the prefix of their keys. A get steps over half of them.
pub(super) const RESTART_ITEMS: u8 = 8;

/// Size of the keys that share an allocation during a flush. The index keeps one for each block.
pub(super) const SHARED_KEY_BYTES: usize = 512;

/// Bits for each key in the filters of level 0, and of the other levels. A get consults every run of
/// level 0, and reads a block in vain from about one in 800 of them, instead of one in 120.
pub(super) const FILTER_BITS: [f32; 2] = [14.0, 10.0];

/// Number of consecutive keys that the last level must have before gets skip its filters. At worst, one
/// block is read in vain for that many keys.
pub(super) const HITS_WITHOUT_FILTER: u32 = 64;

/// Largest top level of an index that gets read through the cache. With long keys, it may not fit there.
pub(super) const TOP_INDEX_BYTES_MAX: u32 = 16 << 10;

/// Most items of which a cache remembers that they were read once. Each takes four bytes.
pub(super) const SEEN_ITEMS_MAX: u64 = 1 << 20;

/// Size of the filter of recent request ids, as a part of the memory. It covers a full level 0 of short ids.
pub(super) const ID_FILTER_ONE_IN: u64 = 32;

/// Bits for each id in that filter. It then mistakes about one new id in 50 for a recent one.
pub(super) const ID_FILTER_BITS: u64 = 12;

/// Number of flushed tables that it can cover, which is more than level 0 usually has.
pub(super) const COVERED_TABLES_MAX: usize = 64;

/// While all rows are cached, those of one in this many commands are prefetched, to notice a change.
pub(super) const PREFETCH_SAMPLE_ONE_IN: u32 = 128;

/// Maximum number of rows that are read ahead at once. Their blocks take about 12 MiB of page cache.
pub(super) const PREFETCH_ROWS_MAX: usize = 1024;

/// Number of tables that the trees of a node keep open together.
pub(super) const DESCRIPTORS: u64 = 256;

/// Number of tables that each tree keeps open even so, which is enough for one of each run.
pub(super) const TREE_DESCRIPTORS_MIN: u64 = 16;

/// Largest memory budget, in MiB. It keeps sizes in bytes far from overflowing.
pub const MEMORY_MIB_MAX: u64 = 1 << 20;

/// Size of the pieces in which the fields of a typed machine are stored. Only changed ones are written.
pub(super) const FIELD_PIECE_BYTES: usize = 16 << 10;

/// Size of a replayed machine's fields at which encoding them for each batch deserves a warning.
pub(super) const FIELDS_WARNING_BYTES: usize = 64 << 10;

/// Size at which the reply to a scan or to a group of queries ends, so that it does not hold up
/// its shard.
pub(super) const SCAN_REPLY_BYTES: usize = 256 << 10;

/// Size of the expired pairs that the scans of one request step over, for the same reason. Each counts
/// as much as a write.
pub(super) const SCAN_SKIPPED_BYTES: usize = 1 << 20;

/// Number of shards that a scan asks at once, well within a client's window.
pub(super) const SCAN_SHARDS_AT_ONCE: usize = 64;

/// Number of pairs that a scan without a limit reads first. Each further read is four times larger.
pub(super) const SCAN_FIRST_PAIRS: usize = 64;

/// Number of keys in one request of a multi-get. That many of the longest keys fit a request.
pub(super) const GET_KEYS_AT_ONCE: usize = 256;

/// Number of keys that one entry removes for a range delete or a timer, so that it does not hold up
/// its shard. Replicas must agree on it, so it must never change.
pub(super) const REMOVAL_KEYS: usize = 2048;

/// Size of the pairs that such an entry has read when it ends early. It must never change either.
pub(super) const REMOVAL_BYTES: usize = 4 << 20;

/// Deadlines are rounded up to this many milliseconds for the timer, so that keys share its entries.
/// It must never change.
pub(super) const EXPIRY_STEP_MS: u64 = 16;

/// Number of separate ranges whose changes a shard records. Beyond that it joins neighbours, and also
/// records the keys between them. It must never change.
pub(super) const WATCHED_RANGES_MAX: usize = 64;

/// Default size of the changes that a shard keeps for watches.
pub const WATCH_HISTORY_BYTES: u64 = 64 << 20;

/// Number of keys that clearing a shard deletes at once, which bounds its memory.
pub(super) const CLEAR_KEYS_AT_ONCE: usize = 1024;

/// Size of a chunk from which a received state is likely to be large enough for tables of its own. Also
/// the size of the batches in which it passes the buffers if it is not.
pub(super) const LOAD_BATCH_BYTES: usize = 256 << 10;

/// Number of such states that a tree writes at once, each on a thread. A core downloads no more.
pub(super) const LOADERS_MAX: usize = 4;

/// Size of level 0, in tables, that is merged to make way for such a state while flushes wait.
pub(super) const PARKED_TABLES_MAX: u64 = 4;

/// Size of each read from a table while a whole shard is read. The allocator reuses such a buffer.
pub(super) const STREAM_READ_BYTES: usize = 64 << 10;

/// Size of the parts in which a table goes to the disk. A write of the log may wait for one.
pub(super) const WRITE_BACK_BYTES: u64 = 1 << 20;

/// Number of the newest tables that may still be written to: by a flush, compactions and loaders.
pub(super) const WRITE_BACK_TABLES: u64 = 6;

/// A compaction measures one in this many items to tell when it has written such a part.
pub(super) const WRITE_BACK_SAMPLE_ONE_IN: usize = 7;

/// Size of the parts in which an obsolete table is freed. A write of the log may wait for one.
pub(super) const FREED_PART_BYTES: u64 = 1 << 20;

/// Length of the rest after each such part, relative to the time that it took.
pub(super) const FREEING_REST_FACTOR: u32 = 2;

/// Number of tables that may wait for that, which covers the largest usual compaction.
pub(super) const OBSOLETE_TABLES_MAX: usize = 64;

/// Number of compaction threads. With two, a long compaction does not keep level 0 waiting.
pub(super) const COMPACTION_THREADS: usize = 2;

/// Length of a thread's rest after a compaction, relative to that compaction. A flush ends it.
pub(super) const COMPACTION_REST_FACTOR: u32 = 8;

/// Number of tables in level 0 at which it is compacted. More of them at once rewrite level 1 less
/// often, but a read searches every one.
pub(super) const LEVEL_0_TABLES: u8 = 10;

/// The same for a tree that is written fast, as long as its reads lose less than that saves. With
/// more, the reads after a load would wait longer for its last compaction.
pub(super) const LEVEL_0_TABLES_WHILE_LOADING: u8 = 14;

/// Size of such a tree, in tables, from which that applies. A smaller one is cheap to rewrite, and
/// level 0 would be much of its disk use.
pub(super) const LOADING_TREE_TABLES_MIN: u64 = 32;

/// Free space that this takes, as a multiple of the space at which the disk counts as nearly full.
pub(super) const AMPLE_ROOM_FACTOR: u64 = 3;

/// Estimate of the bytes that a compaction merges in the time in which a scan seeks in one run.
pub(super) const SEEK_COST_BYTES: u64 = 8 << 10;

/// The same for a get, which usually only consults the run's filter.
pub(super) const LOOKUP_COST_BYTES: u64 = 64;

/// How many times cheaper both are in a run that is small enough to stay in the cache.
pub(super) const CACHED_RUN_SPEEDUP: u64 = 8;

/// Largest size of level 0, in tables, that is joined into one run while flushes wait. It covers the
/// runs of twice the usual size that a load may leave without a compaction.
pub(super) const JOINED_TABLES_MAX: u64 = 2 * (LEVEL_0_TABLES as u64 - 1);

/// Largest size of level 1, relative to level 0, at which reads have the two merged early.
pub(super) const EARLY_MERGE_RATIO_MAX: u64 = 5;

/// Number of runs in level 0 at which writers wait for a compaction.
pub(super) const LEVEL_0_RUNS_MAX: usize = 26;

/// The same for a tree that is being loaded, whose compaction starts later and takes longer.
pub(super) const LEVEL_0_RUNS_WHILE_LOADING: usize = 38;

/// Number of runs before that limit from which writers are slowed down.
pub(super) const SLOW_RUNS: usize = 7;

/// The rate of writes for each run that is then left. With the default memory, the last runs take
/// at least seven seconds, which is enough for a compaction on a busy machine.
pub(super) const SLOW_BYTES_PER_SECOND: usize = 12 << 20;

/// Longest delay of one such write, so that its shard does not seem to hang.
pub(super) const SLOW_WAIT_MAX: Duration = Duration::from_millis(500);

/// Most runs in level 0 while there is no room to compact it. Writers may add half of them, and the
/// rest is for freeing space. The format allows 255.
pub(super) const LEVEL_0_RUNS_WITHOUT_ROOM: usize = 128;

/// Further runs that level 0 may take after a start, until its first compaction. The replay of the
/// log then need not wait for the compaction that a crash has interrupted.
pub(super) const LEVEL_0_RUNS_AT_START: usize = 6;

/// Time after opening the tree in which compactions leave the disk to the start of the node.
pub(super) const COMPACTION_DELAY: Duration = Duration::from_secs(2);

/// Part of each table, at its end, that is read ahead at a start.
pub(super) const PREFETCH_ONE_IN: u64 = 64;

/// Most bytes that are read ahead at a start, so that they stay in a small page cache.
pub(super) const PREFETCH_BYTES_MAX: u64 = 128 << 20;

/// Largest ratio between the sizes of two adjacent levels, at which another level is added.
pub(super) const LEVEL_RATIO_MAX: f64 = 10.0;

/// Largest target size of a table. Larger tables make each compaction need more room.
pub(super) const TABLE_BYTES_MAX: u64 = 32 << 20;

/// How many times smaller tables may be if level 1 has to shrink for lack of room, in order of preference.
pub(super) const SQUEEZED_TABLE_DIVISORS: [u64; 3] = [1, 2, 4];

/// Estimate of what compactions rewrite at once, in generations: a full level 0, and what it
/// overlaps.
pub(super) const COMPACTION_GENERATIONS: u64 = 28;

/// Room for the list of tables and for partly used blocks, added to each flush and compaction.
pub(super) const ROOM_MARGIN_BYTES: u64 = 1 << 20;

/// Number of blocks from which a table's garbage is estimated, to about a tenth of its size.
pub(super) const SAMPLE_BLOCKS: u64 = 32;

/// Number of blocks that suffice while writers are busy, if none of them has garbage.
pub(super) const ROUGH_SAMPLE_BLOCKS: u64 = 6;

/// Number of items in each such block that are looked up in the other tables.
pub(super) const SAMPLE_ITEMS: usize = 16;

/// Length of a survey's rest after each table, relative to its time for that table, while the tree is
/// mostly read and the disk has room.
pub(super) const SURVEY_REST_FACTOR: u32 = 8;

/// Longest such rest.
pub(super) const SURVEY_REST_MAX: Duration = Duration::from_secs(1);

/// Number of items that can be read in order in the time of one get.
pub(super) const STEPS_PER_GET: u64 = 8;

/// Most tables that are read to free one range, while flushes wait.
pub(super) const EVACUATED_TABLES_MAX: u64 = 8;

/// Free space beside the store's reserves below which the disk counts as nearly full. It covers the
/// log's reserve, so that garbage is freed before the node refuses writes.
pub(super) const TIGHT_DISK_BYTES: u64 = 1 << 30;

/// Age at which a generation is flushed. A delete frees space only once it is on disk.
pub(super) const GENERATION_AGE_MAX: Duration = Duration::from_secs(10);

/// A larger generation gets that much time for each this many bytes, if the disk has room. Flushes
/// would otherwise keep rewriting the rows that change often, however much memory the store has.
pub(super) const GENERATION_BYTES_PER_AGE: u64 = 32 << 20;

/// Number of deleted keys in a row from which a seek is cheaper than stepping over them.
pub(super) const GAP_KEYS_MIN: usize = 32;

/// Memory for the ranges of deleted keys that a shard remembers: about 200 with short keys.
pub(super) const GAPS_BYTES: usize = 32 << 10;

/// Number of times that puts may split such a range between two scans. Further puts shorten it, so
/// that refilling one range does not evict all others.
pub(super) const GAP_SPLITS_MAX: u8 = 4;

/// Time without writes after which the store flushes, so that a restart has little to replay.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(3);

/// Interval at which waiting threads look at the clock and at the free disk space.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Longest wait for disk space, or for an earlier user of the files. A node cannot stop while one
/// of its machines waits.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// Time in which a tree is not copied again after a copy has failed. Each attempt pauses its shards.
pub(super) const FAILED_REPAIR_PAUSE: Duration = Duration::from_secs(3600);

const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX + 64 <= BATCH_BYTES_MAX);
