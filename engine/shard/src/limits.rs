//! The limits of this crate, with the reason for each.

use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_base::limits::PAYLOAD_BYTES_MAX;

/// Maximum number of commands in one `Batch`. Larger batches would be no faster.
pub const BATCH_COMMANDS_MAX: usize = 64 << 10;

/// Largest payload of a [long entry](crate::wrappers::long): a 16 MiB value with a large key and
/// other arguments. Reassembly holds a second copy in memory.
pub const LONG_ENTRY_BYTES_MAX: usize = 20 << 20;

/// Maximum bytes of a long entry that one log entry carries.
pub const LONG_PART_BYTES_MAX: usize = 1 << 20;
const _: () = assert!(LONG_PART_BYTES_MAX + 64 < PAYLOAD_BYTES_MAX);
const _: () = assert!(LONG_ENTRY_BYTES_MAX < u32::MAX as usize);

/// Replicas compare the result of one in this many entries. All nodes must sample the same ones.
pub(crate) const SAMPLE_ONE_IN: u64 = 32;

/// Maximum number of samples that a replica keeps between two visits. A replay produces more, which
/// no peer would compare.
pub(crate) const SAMPLES_PER_VISIT_MAX: usize = 512;

/// How often one job of a rehearsal asks its machine to read. Under load, a job waits for its turn
/// longer than one read takes.
pub(crate) const REHEARSAL_READS_PER_JOB: usize = 4;

/// The size of the timers or events that one piece of a rehearsal checks, in about a millisecond.
pub const REHEARSAL_PIECE_BYTES: usize = 64 << 10;

/// The load of a shard is its average over one to two such periods.
pub(crate) const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// Size at which a page of an operator's inspection ends. It takes about a millisecond to collect.
pub const INSPECTED_BYTES_MAX: usize = 128 << 10;

/// Number of entries or queries passed to [`prefetch`](crate::machine::contract::StateMachine::prefetch) before they
/// are processed.
pub const PREFETCHED: usize = 16;

/// Maximum entries that a replica applies between two clock readings.
pub const ENTRIES_PER_LOOK: u64 = 16;

/// Entries before the first reading, if the last ones were quick. The next ones may all be slow.
pub(crate) const QUICK_FIRST_LOOK: u64 = 4;

/// Time beyond its share after which a leader starts no further command. With less, each preemption would divide a run.
pub(crate) const PACE_OVERRUN_MAX: Duration = Duration::from_millis(10);

/// Shortest time slice for applying entries in which a replica still prefetches. With thousands of
/// busy replicas the slices are shorter, so prefetching would use up each slice and be repeated for
/// every entry.
pub const PREFETCH_SHARE_MIN: Duration = Duration::from_micros(20);

/// Size of the shared buffer that state machines write replies into. Each reply is split off from
/// it.
pub const REPLY_SCRATCH_BYTES: usize = 16 << 10;

/// Largest snapshot chunk, the unit of reading, sending, checking and writing. Each chunk in flight
/// holds an aligned buffer of this size.
pub const SNAPSHOT_CHUNK_BYTES_MAX: usize = 2 << 20;

/// Target size of a snapshot chunk. A few chunks in flight saturate a disk, and the remainder up to
/// [`SNAPSHOT_CHUNK_BYTES_MAX`] is meant for one more value of 1 MiB with its framing.
pub const SNAPSHOT_CHUNK_TARGET_BYTES: usize = 1 << 20;

/// Largest snapshot index that is accepted as valid. As with the largest term, the bound prevents
/// overflow.
pub const SNAPSHOT_INDEX_MAX: u64 = 1 << 62;

const _: () = assert!(SNAPSHOT_CHUNK_TARGET_BYTES < SNAPSHOT_CHUNK_BYTES_MAX);
const _: () = assert!(SNAPSHOT_CHUNK_BYTES_MAX.is_multiple_of(coracle_wal::limits::BLOCK_BYTES));

/// Default session limit per shard. A session takes about 700 bytes with its first small reply.
pub const SESSIONS: u64 = 4096;

/// Highest configurable session limit. Starting a snapshot copies a pointer to each session, in
/// under a millisecond.
pub const SESSIONS_MAX: u64 = 16 << 10;

/// Default size of a session's window of request ids, counted from the lowest unacknowledged id.
pub const SESSION_WINDOW: u64 = 64;

/// Largest configurable session window. A session that is used during a snapshot is copied once.
pub const SESSION_WINDOW_MAX: u64 = 1024;

/// Like [`SESSION_WINDOW_MAX`], for [calls](crate::machine::layers::session::OrderedEntry::Call).
pub const SESSION_CALLS_MAX: u64 = 4096;

/// Runs of commands whose log indexes a session keeps: 1 KiB, and twice the rounds in flight.
pub(crate) const SESSION_INDEXES_MAX: usize = 64;

/// Highest configurable product of the session limit and the window size. It bounds the number of
/// applied requests that a shard remembers, including those whose replies are not cached.
pub const SESSION_SLOTS_MAX: u64 = 1 << 20;

/// Overhead counted per cached reply, in addition to its bytes.
pub const SESSION_REPLY_COST_BYTES: u64 = 64;

/// Default size limit of one cached reply.
pub const SESSION_REPLY_BYTES: u64 = 16 << 10;

/// Highest configurable size limit of one cached reply. A restore buffers one reply at a time.
pub const SESSION_REPLY_BYTES_MAX: u64 = 1 << 20;

/// Default total size of a session's cached replies at which its requests are refused: a full
/// window of 4 KiB replies.
pub const SESSION_REPLIES_BYTES: u64 = 256 << 10;

/// Default total size of a shard's cached replies beyond which new replies are not cached.
pub const SHARD_REPLIES_BYTES: u64 = 8 << 20;

/// Highest configurable total size of cached replies.
pub const SHARD_REPLIES_BYTES_MAX: u64 = 1 << 30;

/// Default time for which an idle session is kept. Longer than any outage after which a client
/// would still ask for the outcome of a request.
pub const SESSION_IDLE_TIMEOUT_MS: u64 = 60 * 60 * 1000;

/// Maximum idle sessions freed per entry: tens of microseconds of work.
pub const SESSIONS_SWEPT_MAX: usize = 64;

/// While half of a shard's room for replies is in use, its leader closes the sessions that have kept
/// theirs for this long without an entry. A live client acknowledges replies much sooner.
pub(crate) const SESSION_ABANDONED_MS: u64 = 30_000;

/// Fewer bytes of replies than this are not worth closing a session for.
pub(crate) const SESSIONS_CROWDED_BYTES_MIN: u64 = 4096;

/// Maximum entries that the session layer validates in advance and passes to the inner state
/// machine in one call. The validation is wasted for entries that the replica then has no time to
/// apply.
pub const SESSION_RUN_ENTRIES_MAX: usize = 1024;

/// Number of times per idle timeout that a log entry advances the session clock. A session may
/// therefore be kept up to a tenth longer than its timeout, and may cause this many small entries.
pub const SESSION_TICKS_PER_TIMEOUT: u64 = 10;

const _: () = assert!(SESSIONS * SESSION_WINDOW <= SESSION_SLOTS_MAX);
const _: () = assert!(SESSIONS <= SESSIONS_MAX && SESSION_WINDOW <= SESSION_WINDOW_MAX);
const _: () = assert!(SESSION_REPLY_BYTES <= SESSION_REPLY_BYTES_MAX);
const _: () = assert!(SHARD_REPLIES_BYTES <= SHARD_REPLIES_BYTES_MAX);

/// Default timer limit per shard.
pub const TIMERS: u64 = 16 << 10;

/// Highest configurable timer limit. Starting a snapshot copies a pointer to each timer, in about a
/// millisecond.
pub const TIMERS_MAX: u64 = 64 << 10;

/// Default size limit of one timer's payload.
pub const TIMER_PAYLOAD_BYTES: u64 = 4 << 10;

/// Highest configurable size limit of a timer's payload. A restore buffers one payload at a time.
pub const TIMER_PAYLOAD_BYTES_MAX: u64 = 64 << 10;

/// Overhead counted per timer, in addition to its payload.
pub const TIMER_COST_BYTES: u64 = 128;

/// Default limit on the total cost of a shard's timers, in bytes.
pub const TIMERS_BYTES: u64 = 16 << 20;

/// Highest configurable limit on the total cost of a shard's timers.
pub const TIMERS_BYTES_MAX: u64 = 256 << 20;

/// Maximum timers that a leader proposes to fire in one hook call: about 5,000 per second with a 50
/// ms tick.
pub const TIMERS_FIRED_PER_CALL: usize = 256;

/// Maximum timers of a shard that keeps them in reserved rows.
pub(crate) const ROW_TIMERS_MAX: u64 = 1 << 32;

/// The ids whose deadlines such a shard stores together. It is part of the format.
pub(crate) const TIMERS_PER_PAGE: u64 = 64;

/// The cost of the next timers that such a shard keeps in memory.
pub(crate) const NEXT_TIMERS_KEPT: u64 = 2 << 10;

/// The same if they are due within [`NEXT_TIMERS_AHEAD_MS`]. It limits what a leader fires at a time.
pub(crate) const NEXT_TIMERS_BYTES: u64 = 512 << 10;

/// See [`NEXT_TIMERS_BYTES`].
pub(crate) const NEXT_TIMERS_AHEAD_MS: u64 = 100;

/// The number of next timers whose commands replicas compare.
pub(crate) const COMPARED_TIMERS_MAX: usize = 4096;

/// Maximum reserved rows in a page, which a change copies while a snapshot shares it.
pub(crate) const PAGE_ROWS_MAX: usize = 512;

/// The memory of a reserved row, besides its key and its value.
pub(crate) const ROW_COST_BYTES: u64 = 160;

/// Maximum memory for the reserved rows of a machine with files of its own.
pub(crate) const RECORDED_ROWS_BYTES_MAX: u64 = 256 << 20;

/// Maximum length of a request id.
pub const ID_BYTES_MAX: usize = 255;

/// The longest time for which a shard remembers a request id.
pub const ID_LIFETIME_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// The largest reply that is kept with a request id.
pub(crate) const ID_REPLY_BYTES_MAX: usize = 64 << 10;

/// The longest typed command that is kept with its request id, so that a later release can recognise it.
pub(crate) const ID_COMMAND_BYTES_MAX: usize = 256;

/// Maximum request ids of a shard that keeps them in memory, under the rules of 0.4.
pub(crate) const IDS_IN_MEMORY_MAX: u64 = 4 << 20;

/// Maximum request ids of any shard.
pub(crate) const IDS_MAX: u64 = 1 << 32;

/// The request ids that one entry sweeps.
pub(crate) const SWEEP_ROWS: usize = 4096;

/// The same in bytes, under the rules of 0.4.
pub(crate) const SWEEP_BYTES: usize = 4 << 20;

/// A sweep starts once one in this many ids has expired. Replicas must agree on it.
pub(crate) const SWEEP_EXPIRED_ONE_IN: u64 = 8;

/// Ids are counted in periods of at most their lifetime divided by this. Replicas must agree on it.
pub(crate) const ID_PERIODS_PER_LIFETIME: u64 = 16;

/// The shortest such period, and so the shortest pause between two sweeps. Replicas must agree on it.
pub(crate) const ID_PERIOD_MS_MIN: u64 = 1024;

/// The pause between two sweeps, under the rules of 0.4.
pub(crate) const SWEEP_PAUSE_MS: std::ops::RangeInclusive<u64> = 1000..=3_600_000;

/// Maximum size of a message's command.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;

/// A message takes one unit of the budgets of an outbox, and one more for each this many bytes.
pub(crate) const MESSAGE_UNIT_BYTES: usize = 1024;

/// The consecutive messages to one target that are stored together. It is part of the format.
pub(crate) const MESSAGES_PER_ROW: u64 = 16;

/// A larger message is stored on its own. It is part of the format.
pub(crate) const SHARED_MESSAGE_BYTES_MAX: usize = 128;

/// The budget for a shard's messages to one target.
pub const LINK_UNITS_MAX: u64 = 1 << 16;

/// The budget for all its messages.
pub(crate) const OUTBOX_UNITS_MAX: u64 = 1 << 20;

/// A link or an outbox that was full gets its default capacity back once one of this many parts is free.
pub(crate) const CAPACITY_SLACK_PARTS: u64 = 8;

/// How long a shard's timers pause after one has found the outbox full or closed, unless it gets room.
pub const TIMERS_PAUSE_MS: u64 = 1000;

/// The time between the next attempts of two timers that have stepped aside. It is part of the rules.
pub(crate) const TIMER_RETRY_SPACING_MS: u64 = 1;

/// Maximum links for which a shard remembers that timers have found them full. It is part of the rules.
pub(crate) const STALLS_MAX: usize = 32;
const _: () = assert!(STALLS_MAX as u64 > OUTBOX_UNITS_MAX / LINK_UNITS_MAX);

/// Maximum messages that are delivered together.
pub const MAIL_BATCH_MESSAGES: usize = 2048;

/// The size at which such a batch ends, and so does a list of refusals.
pub(crate) const MAIL_BATCH_BYTES: usize = 128 << 10;

/// Maximum links in a reply, or in the work of one entry.
pub const MAIL_PAGE: usize = 256;

/// The largest reply that is kept for a refused message, or for a producer's refused command.
pub(crate) const REFUSAL_REPLY_BYTES_MAX: usize = 16 << 10;

/// Maximum producers whose refusals a shard remembers.
pub(crate) const REFUSED_PRODUCERS_MAX: u64 = 1024;

/// Largest event that a state machine emits. It fits a chunk of a transfer, like a command.
pub(crate) const EVENT_BYTES_MAX: usize = 1 << 20;

/// Maximum size of the events and timers of one command on bytes. It decides what commands do, so a
/// change would alter the result of replaying a log.
pub(crate) const COMMAND_EFFECT_BYTES_MAX: usize = 64 << 20;

/// Largest step back that a shard's time ignores. Healthy clocks differ by far less, and a larger step
/// corrects a clock that was wrong. It decides what entries do, so it must never change.
pub(crate) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);

/// Maximum number of gauges of a kind of shard. Each is a time series.
pub(crate) const GAUGES_MAX: usize = 64;

const _: () = assert!(TIMERS <= TIMERS_MAX && TIMER_PAYLOAD_BYTES <= TIMER_PAYLOAD_BYTES_MAX);
const _: () = assert!(TIMERS_BYTES <= TIMERS_BYTES_MAX);
const _: () = assert!(TIMER_PAYLOAD_BYTES_MAX < PAYLOAD_BYTES_MAX as u64);

/// Divisor of the memory limit that gives the slack by which a node below the limit may overshoot
/// it.
pub(crate) const MEMORY_SLACK_PARTS: u64 = 16;

/// Minimum slack beyond the memory limit, unless the limit itself is smaller. A proposal of maximum
/// size fits.
pub(crate) const MEMORY_SLACK_BYTES_MIN: u64 = 2 << 20;

/// The reserves beyond the memory limit, each as a divisor of the limit and a minimum. The first is for
/// timers and messages, and exceeds the slack. The second, which includes it, is for urgent messages.
pub(crate) const MEMORY_RESERVES: [(u64, u64); 2] = [(8, 4 << 20), (5, 8 << 20)];

/// Memory growth that a single proposal may cause even if its core's share of the remaining memory
/// is smaller. The largest payload of a long (multi-part) entry fits.
pub const MEMORY_GROWTH_BYTES_MIN: u64 = 32 << 20;

/// Memory growth that a proposal counts as until its replica has applied some entries. A burst of
/// commands that add this much each is slowed down before it can overrun the limit.
pub(crate) const FIRST_GROWTH_BYTES: u64 = 64 << 10;

/// A full shard may grow by one of this many parts before it refuses new request ids on deletes too.
pub(crate) const FULL_GROWTH_PARTS: u64 = 64;

/// The least such growth: a few hundred ids.
pub(crate) const FULL_GROWTH_BYTES_MIN: u64 = 64 << 10;

/// Number of small entries in one turn that halve the estimate of an entry's growth.
pub(crate) const GROWTH_MEMORY_ENTRIES: u64 = 16;

/// The growth up to which a shard's first proposal of a turn may use all of its core's share of memory.
pub(crate) const SMALL_GROWTH_BYTES: u64 = 16 << 10;

/// Bytes that one step of a check of stored data reads. Writes of the log may queue behind it.
pub(crate) const CHECK_STEP_BYTES: usize = 512 << 10;

/// Number of commands whose rows a durable state machine reads ahead at once, while it applies as
/// many. That fills the queue of a disk.
pub const JOB_PREFETCH_COMMANDS: usize = 64;

/// The same for the commands that a leader holds, of which a job runs few if their rows are on disk.
pub(crate) const JOB_PREFETCH_HELD: u64 = 4 * JOB_PREFETCH_COMMANDS as u64;

/// Time after which a leader's job runs no further command, so that its followers can work on the first outcomes
/// while it runs the next. With less, the fixed cost of the jobs outweighs that.
pub(crate) const JOB_HELD_TIME: Duration = Duration::from_millis(5);

/// Number of held entries from which that applies. Among many busy shards, each preemption would divide a small job.
pub(crate) const JOB_HELD_DIVIDED_MIN: u32 = 256;

/// Time after which a job takes no further entry, and no further query. Slow calls would otherwise
/// add up to a job that seems to hang.
pub(crate) const JOB_ENTRIES_TIME: Duration = Duration::from_millis(100);
pub(crate) const JOB_QUERIES_TIME: Duration = Duration::from_millis(20);

/// Bytes of replies after which a job leaves its remaining entries, or queries, to the next one.
pub const JOB_REPLY_BYTES: usize = 4 << 20;

/// Size in bytes below which the journal of a durable machine's layers is never replaced by a
/// snapshot of them. Replaying this much at a start takes about a millisecond.
pub const JOURNAL_COST_MIN: usize = 64 << 10;

/// Maximum bytes of that journal which each batch rewrites, instead of adding a record.
pub const JOURNAL_TAIL_BYTES_MAX: usize = 256;

/// The pause before a timer whose command has failed fires again. It is the shortest unless many have failed.
pub(crate) const FAILED_TIMER_PAUSE_MS: RangeInclusive<u64> = 10_000..=600_000;

/// The time between the next attempts of two such timers.
pub(crate) const FAILED_TIMER_SPACING_MS: u64 = 10;

/// The size of the reserved rows that hold a part of a large outcome. Each fits a chunk of a snapshot.
pub(crate) const PART_ROW_BYTES: usize = 128 << 10;

/// With less room than this, a leader reads the rows that a command replaces, to learn its exact growth. No
/// outcome adds more.
pub(crate) const MEASURED_ROOM_BYTES: u64 = 16 << 20;
