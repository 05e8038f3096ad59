//! Limits of a node and their rationale. The log and the engine define their own.

use std::time::Duration;

pub use coracle_health::limits::{DISK_WARNING_PERCENT, MEMORY_WARNING_PERCENT};
pub use coracle_io::limits::{
    CREDENTIALS_FILE_BYTES_MAX, CREDENTIALS_RELOAD_INTERVAL, SECRET_BYTES_MAX, TLS_BATCH_BYTES,
    TLS_HANDSHAKE_TIMEOUT, TLS_HANDSHAKE_TIMEOUT_CROWDED, TLS_HANDSHAKES_MAX,
    TLS_RECEIVE_BYTES_MIN, TLS_REPORT_INTERVAL,
};

/// Maximum size of a machine's fields that an operator can see. Only a replayed kind can have more.
pub(crate) const INSPECTED_FIELDS_BYTES_MAX: usize = 8 << 20;

/// Maximum number of cores per node, bounded by available ports and realistic machine sizes.
pub const CORES_MAX: u16 = 256;

/// How often, and at what interval, a change of the number of cores retries on a full disk before it
/// gives up. A file system may need a moment to free the blocks of removed files.
pub(crate) const CORE_COPY_SPACE_RETRIES: u32 = 20;
pub(crate) const CORE_COPY_SPACE_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of shards in a cluster. Each needs its own range of Redis Cluster slots.
pub const SHARDS_MAX: u32 = 16_384;

pub use coracle_base::limits::{BATCH_BYTES_MAX, PAYLOAD_BYTES_MAX};
pub use coracle_engine::limits::{BATCH_REPLY_BYTES_MAX, MEMBERS_MAX};
pub use coracle_shard::limits::{BATCH_COMMANDS_MAX, LONG_ENTRY_BYTES_MAX};

/// Interval at which member host names are resolved again, since their addresses may change.
pub const MEMBERS_RESOLVE_INTERVAL: Duration = Duration::from_secs(10);

/// Retry interval for a failed write of the member table, and for correcting this node's record
/// when other nodes have it wrong.
pub const MEMBERS_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Retry interval for sending a membership change to a core whose mailbox was full.
pub const MEMBERS_TELL_INTERVAL: Duration = Duration::from_millis(5);

/// Time that a node without data waits before it creates a cluster, in case members of an existing
/// cluster are trying to reach it. Such members retry every second.
pub const FOUND_AFTER: Duration = Duration::from_secs(2);

/// Replaces `FOUND_AFTER` when all nodes are on one machine, where they retry more often.
pub const FOUND_AFTER_LOCAL: Duration = Duration::from_millis(300);

/// Interval at which a node without a cluster checks whether it should create one.
pub const FOUND_LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Time after which a node that still has no cluster logs the reason.
pub const FOUND_REPORT_AFTER: Duration = Duration::from_secs(3);

/// Maximum number of directories next to the data directory that are scanned for other nodes of the
/// cluster.
pub const NEIGHBOURS_MAX: usize = 1000;

/// Time that a stopping node waits for its services to finish in-flight requests.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of ten-second waits at startup for the disk to finish the writes of a killed
/// process.
pub const EARLIER_WRITES_WAITS: u32 = 30;

/// Default request timeout of a [`Client`](crate::Client), long enough for an unresponsive leader
/// and several elections.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum timeout of a client.
pub const CLIENT_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Time allowed for a dropped client to close its sessions.
pub const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without a call after which a client acknowledges its last replies with an entry of its own.
/// A busy client acknowledges them with its next proposal.
pub(crate) const CLIENT_ACKNOWLEDGE_DELAY: Duration = Duration::from_millis(100);

/// Maximum attempts to send that entry. The delay doubles each time, so they span seven minutes.
pub(crate) const CLIENT_ACKNOWLEDGE_TRIES: u32 = 12;

/// Memory limit for a client's unfinished requests. Shards that have few may exceed it, up to twice
/// this in total.
pub const CLIENT_QUEUE_BYTES_MAX: usize = 256 << 20;

/// Overhead charged against `CLIENT_QUEUE_BYTES_MAX` for each request or round, besides its payloads.
pub const CLIENT_REQUEST_BYTES: usize = 1 << 10;

/// Maximum number of requests or rounds of one kind that a client has in flight to one shard. Further
/// ones are queued.
pub const CLIENT_REQUESTS_PER_SHARD_MAX: usize = 512;

/// The same for writes to a log, whose session must remember the indexes of all of them.
pub(crate) const CLIENT_REQUESTS_PER_LOG_MAX: usize = 32;

/// Maximum unsent bytes on one client connection before further requests back off.
pub const CLIENT_UNSENT_BYTES_MAX: usize = 16 << 20;

/// A connection keeps the buffer of its requests, unless they have had more than this size together.
pub(crate) const CLIENT_UNSENT_BYTES_KEPT: usize = 64 << 10;

/// Maximum total size of the rounds of one kind that a client has in flight to one shard. Further
/// ones are queued.
pub const CLIENT_ORDERED_BYTES_MAX: usize = 8 << 20;

/// Maximum number of the store's writes, or reads, that a client sends as one *group*. The session
/// keeps one byte of reply for each write.
pub(crate) const CLIENT_GROUP_CALLS_MAX: usize = 256;

/// Maximum size of a group. Larger ones save nothing more, and this size keeps their writes far
/// below the limit of a transaction.
pub(crate) const CLIENT_GROUP_BYTES_MAX: usize = 64 << 10;

/// A round waits for more calls while its shard has this many times as many in flight. At most about
/// a fifth of the calls are therefore held back, and none of the first few.
pub(crate) const CLIENT_HOLD_FACTOR: usize = 4;

/// A connection with this many rounds of writes in flight is *busy*. Its core has enough to do,
/// so a small round waits for the previous one of its shard, and gathers calls meanwhile.
pub(crate) const CLIENT_BUSY_ROUNDS: usize = 128;

/// Number of calls with which a round no longer counts as small. They share most of its fixed cost.
pub(crate) const CLIENT_BUSY_CALLS: usize = 16;

/// Longest time for which such a round waits and takes calls. They may time out this much later.
pub(crate) const CLIENT_BUSY_HOLD: Duration = Duration::from_millis(500);

/// Size at which a round of calls is full.
pub(crate) const CLIENT_ROUND_BYTES_MAX: usize = 512 << 10;

/// Largest difference between the deadline of a round's first call and that of another. A call thus
/// times out at most twice this late, apart from [`CLIENT_BUSY_HOLD`], and never early.
pub(crate) const CLIENT_DEADLINE_SPREAD: Duration = Duration::from_millis(10);

/// Overhead charged against `CLIENT_QUEUE_BYTES_MAX` for each call of a round.
pub(crate) const CLIENT_CALL_BYTES: usize = 256;

/// Memory that the calls to a shard may take although `CLIENT_QUEUE_BYTES_MAX` is reached.
pub(crate) const CLIENT_SHARD_RESERVE_BYTES: usize = 4 << 20;

/// More than the largest call that a request to a shard's log makes.
pub(crate) const CLIENT_LOG_CALL_BYTES: usize = 4 << 10;

/// A link counts as slow once it has been in the middle of a message for this long.
pub(crate) const CLIENT_SLOW_LINK: Duration = Duration::from_millis(50);

/// Interval at which a client asks again that its session records indexes. Each request halts its writes
/// to the shard for a round trip.
pub(crate) const CLIENT_INDEXES_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Default limit on the number of unacknowledged commands of a [`Producer`](crate::Producer).
pub const PRODUCER_IN_FLIGHT: usize = 64 << 10;

/// Total size of unacknowledged commands at which a producer waits, counting 4 bytes of overhead
/// per command.
pub const PRODUCER_BYTES_MAX: usize = 8 << 20;

/// Number of commands at which a producer's batch is full.
pub const PRODUCER_BATCH_COMMANDS: usize = 16 << 10;

/// Size at which a producer's batch is full.
pub const PRODUCER_BATCH_BYTES: usize = 512 << 10;

// A full batch has room for one more command of any size, and for the session header of each.
const _: () = assert!(
    PRODUCER_BATCH_BYTES + PAYLOAD_BYTES_MAX + 32 * PRODUCER_BATCH_COMMANDS <= BATCH_BYTES_MAX
        && PRODUCER_BATCH_COMMANDS <= BATCH_COMMANDS_MAX
);

/// Maximum number of batches that a producer has in flight.
pub const PRODUCER_BATCHES_MAX: usize = 16;

/// A batch counts as small if this many batches of its size would not reach the producer's limit on
/// unacknowledged commands.
pub const PRODUCER_BATCHES_PER_WINDOW: usize = 3;

/// With this many batches in flight, a producer lets a small batch grow, unless the caller is
/// flushing. With fewer, the batch leaves once it has as many commands as are in flight.
pub const PRODUCER_SMALL_BATCHES_MAX: usize = 2;

/// Minimum backoff between client retries.
pub const CLIENT_PAUSE_MIN: Duration = Duration::from_millis(2);

/// Maximum backoff between client retries, which is short compared to an election.
pub const CLIENT_PAUSE_MAX: Duration = Duration::from_millis(100);

/// How long only nodes of another cluster must answer before a client counts its own as replaced,
/// if they are few. It outlasts the restart of the other members.
pub(crate) const CLIENT_REPLACED_AFTER: Duration = Duration::from_secs(30);

/// Reads between a follower's checks whether its history has got a name.
pub(crate) const LOG_NAME_CHECK_READS: u8 = 8;

/// How long a reader that needs no leader waits for one to name the shard's history. It outlasts an
/// election with the default timeout.
pub(crate) const LOG_LEADER_WAIT: Duration = Duration::from_secs(2);

/// Time that a single read of a log waits for its replica to apply a command that is committed.
pub(crate) const LOG_CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// Number of such waits after which the read fails. A change of leader ends one early.
pub(crate) const LOG_CATCH_UP_TRIES: u32 = 10;

/// Maximum reads, writes and syncs of feeds that a core runs at once. Each may take a descriptor, and
/// together they take at most half of the ring.
pub(crate) const FEED_READS_MAX: usize = 8;
pub(crate) const FEED_WRITES_MAX: usize = 24;
pub(crate) const FEED_SYNCS_MAX: usize = 8;

/// Feeds for each thread that syncs them for the store, up to [`FEED_SYNCS_MAX`] threads.
#[cfg(feature = "store")]
pub(crate) const FEEDS_PER_SYNC_THREAD: usize = 16;

/// Maximum jobs of logs that a core runs before its other tasks get a turn.
pub(crate) const FEED_JOBS_MAX: usize = 8;

/// Time after which a core may close the unused file of a feed.
pub(crate) const FEED_FILE_IDLE: Duration = Duration::from_millis(500);

/// Size of the responses after which a connection lets the client's other tasks run.
pub(crate) const CLIENT_TURN_BYTES: usize = 256 << 10;

/// Longest time for which a client still receives responses after a write has failed.
pub(crate) const CLIENT_DRAIN_TIME: Duration = Duration::from_millis(100);

/// The bytes in a client's streams from which another one reads only one batch ahead.
pub(crate) const CATCHING_UP_BYTES_MAX: usize = 64 << 20;

/// The bytes in a client's streams from which another one makes only small reads.
pub(crate) const STREAMS_BYTES_MAX: usize = 128 << 20;

/// Size of such a read.
pub(crate) const SMALL_STREAM_READ_BYTES: usize = 16 << 10;

/// Batches that a follower asks for at once while its consumer waits for a backlog.
pub(crate) const CATCH_UP_BATCHES: usize = 4;

/// Reads for which a follower requests no sequel after one that was of no use.
pub(crate) const SEQUEL_PAUSE_READS: u8 = 8;

/// Size of a reply that suggests a backlog which is worth sequels: nearly a whole default batch.
pub(crate) const BACKLOG_REPLY_BYTES: usize = 960 << 10;

/// Number of sequels that a follower requests at first.
pub(crate) const FIRST_SEQUELS: u8 = 3;

/// Largest read of a follower that catches up. With its header, the reply fits into a spare buffer.
pub(crate) const CATCH_UP_BYTES_MAX: usize = (4 << 20) - (4 << 10);

/// Number of its latest batches whose indexes a producer remembers.
pub(crate) const PRODUCER_INDEXED_BATCHES: usize = 4096;

/// Size of the parts in which a log for readers goes to the disk before it is synced.
pub(crate) const LOG_WRITEBACK_BYTES: u64 = 512 << 10;

/// Size of the newest records of a core's logs that stay in the page cache. Most readers have passed
/// the older ones. Writes reuse their pages, which costs far less than getting fresh ones.
pub(crate) const LOG_CACHED_BYTES: u64 = 32 << 20;

/// Real time after which a call fails if its [`MemoryCluster`](crate::testing::MemoryCluster) stands
/// still. Only a state machine that blocks should take this long.
pub(crate) const MEMORY_CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Sampling interval of the live page, the dashboard on the monitoring port.
pub const MONITOR_INTERVAL: Duration = Duration::from_secs(2);

/// Length of the history shown on the live page.
pub const MONITOR_HISTORY: Duration = Duration::from_secs(300);

/// Time after which a core that has not reported its metrics is considered hung. Shorter than the
/// usual scrape timeout.
pub const MONITOR_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed for another node to send its health report. A page or a scrape waits this long at
/// most twice, after [`MONITOR_ANSWER_TIMEOUT`], which stays below the usual scrape timeout.
pub const HEALTH_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest pause between two requests for those reports while the removal of a member waits.
pub(crate) const REMOVAL_POLL_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Default rate of each core's scrub. At this rate, 100 GiB take about seven hours.
pub(crate) const SCRUB_MIB_PER_S: u64 = 4;

/// Default pause between two passes of the scrub, so that a small node is mostly idle.
pub(crate) const SCRUB_PAUSE: Duration = Duration::from_secs(60);

/// Time for which the removal of a node waits for an only voter that does not answer.
pub(crate) const REMOVAL_SILENCE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of health reports that a core prepares at once for other nodes: one for each.
pub const HEALTH_REQUESTS_MAX: usize = MEMBERS_MAX;

/// Maximum length of a state machine's error in a health report. The error may quote its input.
pub(crate) const HEALTH_REASON_BYTES_MAX: usize = 600;

/// Default memory of a node's log on a large host, in MiB.
pub(crate) const LOG_MEMORY_MIB: u64 = 256;

/// Default memory of a node's store on a large host, in MiB, with up to four cores.
pub(crate) const STORE_MIB: u64 = 128;

/// The same for each core of a larger node. Less would make its tables small.
pub(crate) const STORE_CORE_MIB: u64 = 32;

/// Time for which the live page waits for the names of shards, before it shows only their numbers.
pub(crate) const MONITOR_NAMES_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of created shards that the live page lists, so that it stays small.
pub(crate) const MONITOR_CREATED_SHARDS_MAX: usize = 100;

/// Timeout for receiving an HTTP request.
pub const MONITOR_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of an HTTP request. Generous, because browsers send the cookies of all ports of a
/// host.
pub const MONITOR_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Maximum number of headers in an HTTP request.
pub const MONITOR_HEADERS_MAX: usize = 100;

/// Maximum size of a configuration file, far more than the longest list of members needs.
pub(crate) const CONFIG_FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of threads that run the [durable](crate::durable) state machines of one core. It
/// is enough to keep a fast disk busy. If more of its shards block at once, the others wait.
pub const WORKERS_MAX: usize = 16;

/// Amount by which such a thread raises its nice value, so that a core that shares its CPU runs
/// first. With a larger amount, a busy host runs the core for every few results, which costs throughput.
pub(crate) const WORKER_NICENESS: i32 = 2;

/// Maximum bytes of a machine's error that a warning quotes.
pub(crate) const LOGGED_ERROR_BYTES_MAX: usize = 512;

/// Maximum shards in a [group](crate::App::group).
pub const GROUP_SHARDS_MAX: u32 = 4096;

/// Maximum shards of a group that one call looks up or creates at a time.
pub(crate) const GROUP_OPENINGS_MAX: usize = 64;

/// Maximum handles whose check a client remembers: one for each shard that a cluster can have.
pub(crate) const CLIENT_CHECKED_HANDLES_MAX: usize =
    SHARDS_MAX as usize + coracle_engine::limits::CREATED_SHARDS_MAX;

/// Maximum wait for each answer about the types in effect on a shard. It delays only the first handle
/// to a shard that does not respond.
pub(crate) const CLIENT_SHAPES_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time between such questions, while a client's version is above the one in effect.
pub(crate) const CLIENT_SHAPES_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum calls of a client that create, delete or look up shards at once. Others wait.
pub(crate) const CLIENT_CATALOG_CALLS_MAX: usize = 256;

/// Maximum created shards about which a client asks one node at once, before their first use.
pub(crate) const CLIENT_INSPECTIONS_MAX: usize = 64;

/// The replication factor of a created shard if neither it nor the cluster has one.
pub(crate) const DEFAULT_REPLICAS: usize = 3;

/// How many election timeouts a client waits for a new shard to elect a leader. It then gives the
/// shard up, and tries again with a new id.
pub(crate) const FOUNDING_TIMEOUTS: u32 = 4;

/// Election timeouts for which the deletion of shards does not wait for a member that has timed out.
pub(crate) const SILENT_MEMBER_TIMEOUTS: u32 = 8;

/// After how many election timeouts the catalog gives up a shard whose client has disappeared, or
/// replaces a missing voter of its own.
pub(crate) const CATALOG_REPAIR_TIMEOUTS: u32 = 20;

/// Maximum shards in one reply of the catalog.
pub(crate) const CATALOG_PAGE_SHARDS: usize = 1024;

/// Shards in one part of a snapshot of the catalog. A part must fit a chunk.
pub(crate) const CATALOG_PART_SHARDS: usize = 128;

/// The number of recent deletions that the catalog remembers. A node that has missed more gets a
/// list of all shards instead.
pub(crate) const CATALOG_DELETIONS_KEPT: usize = 4096;

/// The number of recent definitions among which a shard looks for an equal one to share.
pub(crate) const CATALOG_DEFINITIONS_SHARED: usize = 64;

/// Maximum questions about created shards that a node works on at once.
pub(crate) const CATALOG_QUESTIONS_MAX: usize = 4096;

/// Further questions that a node accepts if it can answer them at once. The elections that the other
/// questions wait for depend on these answers.
pub(crate) const CATALOG_INSPECTIONS_RESERVED: usize = 1024;

/// Bytes that `created-layers` gains before it is worth rewriting without the deleted shards.
pub(crate) const CREATED_LAYERS_GROWTH_BYTES_MIN: usize = 64 << 10;

/// Election timeouts that a new replica's question about layers may take. A node that has lost its
/// disk asks about all its shards, so most of this time is spent waiting for a turn.
pub(crate) const ADMISSION_QUESTION_TIMEOUTS: u32 = 8;

/// The first and the longest pause between two checks of whether a new shard has a leader.
pub(crate) const FOUNDING_PAUSES: (Duration, Duration) =
    (Duration::from_micros(200), Duration::from_millis(20));

/// Time that a client waits for an advertised address before it also searches behind its seeds.
pub(crate) const CLIENT_SEARCH_DELAY: Duration = Duration::from_millis(50);

/// Time that a search has to find a core's own port, before the client settles for a relay.
pub(crate) const CLIENT_RELAY_DELAY: Duration = Duration::from_millis(250);

/// Dials per search at an address that has always led to one core. They expose a load balancer.
pub(crate) const CLIENT_SEARCH_DIALS_MIN: usize = 2;

/// Dials per search and member at a load balancer. One that chooses at random then misses a node in
/// fewer than 2 % of searches.
pub(crate) const CLIENT_SEARCH_DIALS_PER_MEMBER: usize = 4;

/// Maximum dials per search at one address, however large the cluster is.
pub(crate) const CLIENT_SEARCH_DIALS_MAX: usize = 64;

/// A write is given up once this many leaders in a row have failed right after they got it. Two failures can be a
/// coincidence, because whatever has ended one node often ends another.
pub(crate) const CLIENT_LOST_LEADERS_MAX: u8 = 3;

/// Maximum pause between searches that find only other cores. Several fit in the default timeout.
pub(crate) const CLIENT_SEARCH_PAUSE_MAX: Duration = Duration::from_secs(2);
const _: () = assert!(CLIENT_PAUSE_MAX.as_millis() <= CLIENT_SEARCH_PAUSE_MAX.as_millis());

// The limits of a typed machine's effects decide which commands fail, so they must never change.

/// Longest key of a table, with the table's name. It is the same in memory and on disk.
pub(crate) const ROW_KEY_BYTES_MAX: usize = 4 << 10;

/// Largest encoded value of a table. With its key, it fits a chunk of a snapshot.
pub(crate) const ROW_VALUE_BYTES_MAX: usize = 1 << 20;

/// Memory that a row or another effect takes beside its bytes.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 128;

/// Maximum size of the buffers that a thread keeps for its next row.
pub(crate) const ROW_SCRATCH_BYTES_MAX: usize = 64 << 10;

/// Part of a shard's tables that a snapshot may hold as old copies, before commands wait for it.
pub(crate) const OLD_ROWS_ONE_IN: usize = 4;

/// Size that those copies may have in any case. A core takes one snapshot at a time.
pub(crate) const OLD_ROWS_BYTES_MIN: usize = 8 << 20;

/// Maximum number of rows in one step of a snapshot, which take about a millisecond.
pub(crate) const SNAPSHOT_STEP_ROWS_MAX: usize = 16 << 10;

/// Size of the rows, with their overhead, that a digest in memory covers between two turns of its core.
pub(crate) const DIGEST_STEP_BYTES: usize = 512 << 10;

/// Maximum size of the effects of one command, which stay in memory until it ends.
pub(crate) const EFFECT_BYTES_MAX: usize = 8 << 20;

// The messages of any command fit into an empty outbox, or its timer would hold up the others for ever.
const _: () = assert!(
    (EFFECT_BYTES_MAX / ROW_OVERHEAD_BYTES) as u64 <= coracle_shard::limits::LINK_UNITS_MAX
);

/// Most tables that a machine declares. With `TABLE_CHANGES_MAX`, it keeps their layout within a row.
pub(crate) const DECLARED_TABLES_MAX: usize = 256;

/// Most changes to tables that one program lists, for all its versions.
pub(crate) const TABLE_CHANGES_MAX: usize = 256;

/// Length to which the last key of a task is cut in the layout. It is replicated, so it must not change.
pub(crate) const TASK_END_BYTES_MAX: usize = 64;

/// Maximum size of the shapes of a machine's rows, which share a log entry. Further ones stay unknown.
pub(crate) const DESCRIBED_ROWS_BYTES_MAX: usize = 96 << 10;

/// The same for the shapes of the commands that it can send to other kinds.
pub(crate) const DESCRIBED_MESSAGES_BYTES_MAX: usize = 64 << 10;

/// Number of descriptions that the shards of a kind share. An upgrade involves two or three.
pub(crate) const SHARED_DESCRIPTIONS_MAX: usize = 8;

/// Rows in the first step over a table. Later steps double.
pub(crate) const STEP_ROWS_MIN: usize = 16;

/// Most rows in a step of a rehearsal or a change, for which the shard's commands wait.
pub(crate) const STEP_ROWS_MAX: usize = 1024;

/// A step also ends once the rows that it reads and writes have this size.
pub(crate) const STEP_BYTES: usize = 1 << 20;

/// Most rows from which a switch fills tables itself, which saves a small shard several entries.
pub(crate) const SWITCH_ROWS_MAX: usize = 256;

/// Largest size of the rows that a switch reads to repeat a fill that has failed only on this replica.
pub(crate) const REFILL_BYTES_MAX: usize = 32 << 20;

/// Number of new keys among which a rehearsal looks for duplicates, in 9 MiB. Filling finds the others.
pub(crate) const REHEARSED_KEYS_MAX: usize = 900_000;

/// Largest encoded fields on which a replica tries `migrate` more than once. Copying larger ones right
/// before the switch could cost each leader in turn its leadership.
pub(crate) const RETRIED_FIELDS_BYTES_MAX: usize = 4 << 20;

/// The feeds of a process keep at most one in this many of its file descriptors open.
pub(crate) const FEED_DESCRIPTORS_ONE_IN: u64 = 4;

/// Time in which a core tries to learn the name of a shard for a certificate with prefixes. The
/// connection that asks gives up sooner.
pub(crate) const GUARD_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of tables that an inspection lists. Finding each costs a seek.
pub(crate) const INSPECTED_TABLES_MAX: usize = 1000;

/// Number of shards in each of the live page's lists of the busiest and the largest.
pub(crate) const MONITOR_TOP_SHARDS: usize = 5;

/// How long a shard remembers a request id, unless the caller chooses another time.
pub const ID_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The election timeouts for which a deletion waits to learn whether the shard has messages.
pub(crate) const OUTBOX_CHECK_TIMEOUTS: u32 = 4;

/// The election timeouts after which a deletion that has closed an outbox is called off.
pub(crate) const OUTBOX_CLOSED_TIMEOUTS: u32 = 10;

/// The election timeouts after which a courier gives up on a request, and starts again.
pub(crate) const CARRIER_TIMEOUTS: u32 = 3;

/// The least time for that, because a batch of messages may be slow to apply.
pub(crate) const CARRIER_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Maximum targets whose leaders the couriers of a core remember.
pub(crate) const CARRIER_ROUTES_MAX: usize = 1 << 16;

/// Maximum targets whose kinds they remember.
pub(crate) const CARRIER_KINDS_MAX: usize = 1 << 14;

/// Maximum links of a core that have a courier. Each takes a few KiB.
pub(crate) const COURIERS_MAX: usize = 1024;

/// Maximum couriers that stay with a busy link while other links wait. The other slots keep turning over.
pub(crate) const BUSY_COURIERS_MAX: usize = 512;
const _: () = assert!(BUSY_COURIERS_MAX < COURIERS_MAX);

/// The steps after which a link counts as busy.
pub(crate) const COURIER_STEPS: u64 = 8;

/// How often a courier repeats a failed step before it leaves. The pauses add up to an election timeout.
pub(crate) const COURIER_RETRIES: u32 = 5;

/// Maximum pages of new links that wait for a core's couriers, and likewise of links that have had one.
pub(crate) const COURIER_PAGES_MAX: usize = 64;

/// After a sweep through its waiting links, a shard rests for this multiple of the time that it has read them.
pub(crate) const SWEEP_REST_FACTOR: u32 = 8;

/// Maximum targets that a core knows to be silent. Links find out about further ones for themselves.
pub(crate) const OUTAGES_MAX: usize = 1 << 15;

/// Maximum silent targets that a core probes at a time. Each probe may wait for a timeout.
pub(crate) const OUTAGE_PROBES_MAX: usize = 512;

/// The election timeouts after which a core forgets a silent target that no link has needed.
pub(crate) const OUTAGE_TIMEOUTS: u32 = 30;

/// Maximum links of a shard whose reason to wait is kept. Health names one, and says that there are others.
pub(crate) const STUCK_LINKS_MAX: usize = 4;

/// Maximum shards of a core that ask the catalog about themselves. Each may wait for a timeout.
pub(crate) const COURIER_QUESTIONS_MAX: usize = 1024;

/// Maximum couriers of a core that hold a batch of messages.
pub(crate) const COURIER_BATCHES_MAX: usize = 256;

/// The election timeouts after which health reports a target that cannot be reached.
pub(crate) const STUCK_MESSAGES_TIMEOUTS: u32 = 5;

/// The longest pause between two offers of the messages that a machine has not taken back, in election timeouts.
pub(crate) const HELD_PAUSE_TIMEOUTS_MAX: u32 = 60;

/// After this many refusals, such offers pause for [`HELD_REFUSALS_PAUSE`]. Each is an entry of the log.
pub(crate) const HELD_REFUSALS_MAX: usize = 1024;

/// With this pause, a message behind 10,000 refused ones waits for ten seconds.
pub(crate) const HELD_REFUSALS_PAUSE: Duration = Duration::from_secs(1);

/// The least pause between two searches for the deleted senders and targets of a core's shards, in election timeouts.
pub(crate) const SENDERS_PAUSE_TIMEOUTS: u32 = 5;

/// Messages go on after this time, unless the backup that has paused them renews the pause.
pub(crate) const MAIL_PAUSE_MAX: Duration = Duration::from_secs(120);

/// Maximum shards that a stream of a kind begins to follow at a time.
pub(crate) const KIND_OPENINGS_MAX: usize = 256;

/// The size of the encoded fields of a machine that logs outcomes. They are one row.
pub(crate) const FIELDS_BYTES_MAX: usize = ROW_VALUE_BYTES_MAX;

/// Fields above this size make each command of such a machine slow.
pub(crate) const SMALL_FIELDS_BYTES_MAX: usize = 16 << 10;

/// A scan that passes this many rows whose removal is in flight notes the gap for later scans.
pub(crate) const PENDING_GAP_KEYS_MIN: usize = 8;

/// The number of such gaps that a leader remembers for a shard.
pub(crate) const PENDING_GAPS_MAX: usize = 32;
