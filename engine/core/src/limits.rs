//! The limits of this crate, with the reason for each.

use std::time::Duration;

use coracle_base::limits::{
    BATCH_BYTES_MAX, ENTRY_COST_BYTES, PAYLOAD_BYTES_MAX, RECEIVE_CHUNK_BYTES, VOTERS_MAX,
};
use coracle_raft::limits::{
    APPEND_BYTES_MAX, APPEND_BYTES_MIN, INFLIGHT_BYTES_MAX, INFLIGHT_MESSAGES_MAX, LEARNERS_MAX,
    PRIORITY_PAUSE_TIMEOUTS, READ_BATCHES_MAX, UNCOMMITTED_BYTES_MAX,
};
use coracle_shard::limits::{SNAPSHOT_CHUNK_BYTES_MAX, TIMERS_FIRED_PER_CALL, TIMERS_PAUSE_MS};

/// Maximum size of the replies to one [`Batch`](crate::call::batch::Batch), including 4 bytes for each. Further
/// replies are dropped.
pub const BATCH_REPLY_BYTES_MAX: usize = REMOTE_REPLY_BYTES_MAX;

/// Largest peer frame, including its header. Fits an entry of maximum size with room for others.
pub const FRAME_BYTES_MAX: usize = 4 << 20;

/// Proposals and queries that may wait in one core before new ones are refused as overloaded.
pub const REQUESTS_PER_CORE_MAX: usize = 64 << 10;

const _: () = assert!(PAYLOAD_BYTES_MAX + 4096 < FRAME_BYTES_MAX);

/// Maximum number of batches whose latency is measured at once. Further batches are not measured.
pub const TIMED_BATCHES_MAX: usize = 64 << 10;

/// Maximum remote client connections per core. Each client process needs one.
pub const REMOTE_CLIENTS_MAX: usize = 1024;

/// Maximum outstanding proposals of one remote client on a core: enough to fill a group commit.
pub const REMOTE_REQUESTS_MAX: usize = 1024;

/// Maximum outstanding queries of one remote client on a core. Lower than for proposals, because
/// small queries often have large replies.
pub const REMOTE_QUERIES_MAX: usize = 64;

/// Maximum revoked [passes](crate::call::gate) that a replica remembers. A client revokes one only after an unknown
/// outcome, and one more costs each other client a retry.
pub(crate) const REVOKED_PASSES_MAX: usize = 256;

/// The first pause between two checks whether the proposals before a revocation are applied. They
/// usually need one more commit.
pub(crate) const REVOCATION_PAUSE_MIN: Duration = Duration::from_millis(2);

/// The longest such pause. It delays the read that waits for the revocation.
pub(crate) const REVOCATION_PAUSE_MAX: Duration = Duration::from_millis(100);

/// The time after which the client has to ask for a revocation again. It then waits for later entries
/// too, so a short time would never suffice on a busy shard.
pub(crate) const REVOCATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum questions about created shards, and comparisons of replicas, of one remote client on a core.
pub(crate) const REMOTE_SLOW_REQUESTS_MAX: usize = 4096;

/// Maximum number of proposals in the rounds that a remote client has in flight on a connection.
pub(crate) const REMOTE_CALLS_MAX: usize = 16 << 10;

/// Reply bytes after which a step of a round of queries ends.
pub(crate) const QUERY_STEP_BYTES: usize = 256 << 10;

/// Time that the rounds of queries of a connection share for one step each.
pub(crate) const QUERY_STEP_TIME: Duration = Duration::from_millis(1);

/// Requests that a shard may have in flight although other shards have filled the connection.
pub(crate) const REMOTE_SHARD_REQUESTS: usize = 8;

/// Time for which a shard may answer nothing before a full connection refuses its further requests.
pub(crate) const REMOTE_STUCK_AFTER: Duration = Duration::from_millis(250);

/// Maximum number of stopped replicas whose reasons a core includes in its metrics. If more have
/// stopped, they usually share a cause.
pub const STOP_REASONS_MAX: usize = 8;

/// Total size of one remote client's outstanding batches at which a core stops reading its
/// requests.
pub const REMOTE_BATCH_BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;

/// Maximum outstanding batches of one remote client on a core that ask for all replies. Each may
/// return [`BATCH_REPLY_BYTES_MAX`].
pub const REMOTE_ANSWERED_BATCHES_MAX: usize = 32;

/// Largest reply that is sent to a remote client.
pub const REMOTE_REPLY_BYTES_MAX: usize = 16 << 20;

/// Time that a starting node waits for the other members to report their layers.
pub const LAYER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of log entries examined to infer a shard's state machine layers if they were never
/// recorded.
pub const LAYER_SAMPLE_ENTRIES: usize = 256;

/// Bytes of sample entries that a core collects before it infers state machine layers from them.
pub const LAYER_SAMPLE_BYTES: usize = 64 << 20;

/// Number of snapshot chunks examined to infer a shard's state machine layers.
pub const LAYER_SAMPLE_CHUNKS: usize = 16;

/// Maximum number of samples for which a core awaits further digests, in about 4 MiB.
pub(crate) const SAMPLES_KEPT_MAX: usize = 32_768;

/// How long a sample waits for the digests of slower replicas.
pub(crate) const SAMPLE_KEEP_TIME: Duration = Duration::from_secs(10);

/// Maximum number of shards of a core whose whole states are compared at once.
pub(crate) const VERIFICATIONS_MAX: usize = 64;

/// Time between two searches for replicas whose logs have commands in place of outcomes. A replica takes its
/// snapshot once it has run no command for this long.
pub(crate) const CHANGEOVER_INTERVAL: Duration = Duration::from_secs(1);

/// How long a leader waits for digests that no caller has asked for. A state on disk may be large.
pub(crate) const REPAIR_COMPARISON_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of rebuilds, for each member, with which a leader tries to end a difference.
pub(crate) const REPAIR_REBUILDS_PER_MEMBER: u32 = 2;

/// Time between the first two comparisons for that. It doubles with each.
pub(crate) const REPAIR_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest such time. A member with another release may stay for days, and each comparison reads all states.
pub(crate) const REPAIR_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// The shortest such time, as a multiple of the time that the last comparison has taken, up to its timeout.
pub(crate) const REPAIR_PAUSE_TIMES_COMPARISON: u32 = 10;

/// Maximum number of shards that a tick considers for its next comparison.
pub(crate) const REPAIR_SHARDS_PER_TICK: usize = 64;

/// Maximum number of shards whose members are asked for their machine version in one tick.
pub(crate) const SURVEYS_PER_TICK_MAX: usize = 256;

/// For this many election timeouts after a start, a new leader lets writes wait for a rehearsal, for
/// up to one such timeout.
pub(crate) const STARTUP_TIMEOUTS: u32 = 5;

/// Maximum number of replicas of a core that rehearse at once. Small ones spend most of that time
/// waiting for a thread, which they can do together.
pub(crate) const REHEARSALS_MAX: usize = 32;

/// How many of those may go on after their first piece. Each may then hold about 10 MiB.
pub(crate) const LONG_REHEARSALS_MAX: usize = 4;

/// Maximum number of shards of a core whose writes wait for a switch, apart from unused ones.
pub(crate) const SWITCHES_MAX: usize = 64;

/// Maximum size of the reason for a failed rehearsal, which may quote stored data.
pub(crate) const REHEARSAL_REASON_BYTES_MAX: usize = 1024;

/// The longest pause before a failed rehearsal is repeated, in election timeouts.
pub(crate) const REHEARSAL_PAUSE_TIMEOUTS_MAX: u32 = 64;

/// While a core has other work, rehearsals and steps get one of this many parts of its time.
pub(crate) const UPGRADE_TIME_PARTS: u32 = 3;

/// The same for a long series of steps on disk. It causes flushes and compactions that take about as
/// long as the steps themselves.
pub(crate) const DISK_STEPS_TIME_PARTS: u32 = 2 * UPGRADE_TIME_PARTS;

/// The number of steps from which a series is that long.
pub(crate) const LONG_SERIES_STEPS: u32 = 16;

/// How long a core counts as busy after other work. It covers a slow commit.
pub(crate) const UPGRADE_BUSY_TIME: Duration = Duration::from_millis(50);

/// The unused time that upgrades may make up for, so that the wait for a commit counts as a pause.
pub(crate) const UPGRADE_CREDIT_MAX: Duration = Duration::from_millis(20);

/// The longest pause between two pieces of an upgrade, however long the first one took.
pub(crate) const UPGRADE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A leader waits for a follower that has between one and two times this many steps to apply.
pub(crate) const STEPS_AHEAD: u32 = 32;

/// The number of steps that cause a snapshot. Replaying them takes several seconds.
pub(crate) const STEPS_PER_SNAPSHOT: u32 = 4096;

/// The number of steps that cause a snapshot once no more are left.
pub(crate) const LAST_STEPS_PER_SNAPSHOT: u32 = 16;

/// How long a core reuses its report for the upgrade barrier, for each replica. A rollout that is
/// stuck for days then costs a few hundredths of its time.
pub(crate) const STAGES_TIME_PER_REPLICA: Duration = Duration::from_micros(100);

/// Maximum number of polls of the upgrade barrier that a core answers at once.
pub(crate) const BARRIER_POLLS_MAX: usize = 256;

/// Maximum number of notes about state machines in one frame.
pub(crate) const MACHINE_NOTES_PER_FRAME_MAX: usize = 1024;

/// The part of [`LINK_RESERVE_BYTES`] that notes may use, so that a connection that is full at every
/// tick does not prevent a version switch. It exceeds one frame, and leaves room for heartbeats.
pub(crate) const MACHINE_NOTES_RESERVE_BYTES: usize = FRAME_BYTES_MAX + FRAME_BYTES_MAX / 4;
const _: () = assert!(MACHINE_NOTES_RESERVE_BYTES < LINK_RESERVE_BYTES);

/// Maximum number of notes from one connection that wait for the event loop. More are dropped.
pub(crate) const MACHINE_NOTES_QUEUED_MAX: usize = 16 * MACHINE_NOTES_PER_FRAME_MAX;

/// Number of shards in each list of the busiest or largest.
pub const TOP_SHARDS_MAX: usize = 20;

/// Maximum number of [issues](crate::core::MachineIssue) of each kind in a core's metrics.
pub(crate) const MACHINE_ISSUES_MAX: usize = 64;

/// Time for which a shard must keep refusing writes before health reports an overload. A burst or a change of
/// leader is over sooner.
pub(crate) const REFUSALS_REPORTED_AFTER: Duration = Duration::from_secs(5);

/// Longest pause between two such refusals. A client that retries pauses for less.
pub(crate) const REFUSALS_GAP_MAX: Duration = Duration::from_secs(2);

/// Time for which health reports a shard after its last refusal.
pub(crate) const REFUSALS_REPORTED_FOR: Duration = Duration::from_secs(10);

/// Delay of a shard's next timer at which health reports it. A failover delays it for less.
pub(crate) const TIMERS_LATE_AFTER: Duration = Duration::from_secs(10);

/// Time after which a remote client that reads no responses is disconnected.
pub const REMOTE_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Idle time after which TCP probes a remote client. A live client sends heartbeats.
pub const REMOTE_KEEP_ALIVE: Duration = Duration::from_secs(60);

/// Payload bytes of the requests that may wait in one core, and in its mailbox.
pub const REQUEST_BYTES_PER_CORE_MAX: usize = 256 << 20;

/// Maximum number of commands from other threads in a core's mailbox.
pub const MAILBOX_COMMANDS_MAX: usize = 64 << 10;

/// Number of queued peer messages at which a core stops reading from its peers.
pub const FRAMES_QUEUED_MAX: usize = 4 << 10;

/// Bytes of entries in queued peer messages at which a core stops reading from its peers. Holds
/// many full frames, yet is small compared with the logs.
pub const FRAME_BYTES_QUEUED_MAX: usize = 64 << 20;

const _: () = assert!(FRAME_BYTES_MAX <= FRAME_BYTES_QUEUED_MAX);

/// Queries that may wait in one shard for their ReadIndex round.
pub const QUERIES_PER_SHARD_MAX: usize = 64 << 10;

/// Maximum events processed in one turn before the core's other tasks run: about 1 ms of work.
pub const EVENTS_PER_TURN_MAX: usize = 4 << 10;

/// Divisor of [`Limits::events_per_turn_max`] that gives the number of shards for which one event
/// loop turn takes events: 32 by default. The state of so few shards is still in the CPU cache when
/// the turn processes them.
pub(crate) const EVENTS_PER_SHARD_OF_TURN: usize = 128;

/// Maximum number of appends on a connection that wait for a shared acknowledgement. Further ones get
/// replies of their own.
pub(crate) const NUMBERED_APPENDS_MAX: usize = 64 << 10;

/// The ticks for which an append waits for its shared acknowledgement, unless a later one gets its own.
pub(crate) const NUMBERED_APPEND_TICKS: u32 = 256;

/// A replica that applied its last entries within this time reads the clock less often.
pub(crate) const QUICK_APPLY_MAX: Duration = Duration::from_micros(100);

/// How often in a heartbeat interval a core may announce commit indexes.
pub(crate) const ANNOUNCEMENTS_PER_HEARTBEAT: u32 = 32;

/// Time that a turn spends on queries that it can answer as they arrive. Further ones wait for the
/// share of their shard.
pub(crate) const ARRIVING_QUERIES_TIME: Duration = Duration::from_millis(1);

/// Total time that a core's state machines may spend applying entries in one turn. Each shard with
/// committed entries applies at least one.
pub const APPLY_TURN_MAX: Duration = Duration::from_millis(5);

/// The most that one shard gets of that while others on its core are in use, because each of their
/// writes waits for several turns.
pub(crate) const SHARED_TURN_MAX: Duration = Duration::from_millis(1);

/// A core counts as shared for this long after two of its shards have had calls.
pub(crate) const SHARED_CORE_TIME: Duration = Duration::from_secs(1);

/// Size of the entries that a shard may add while the log is behind, if it has no others waiting.
pub(crate) const SPARED_BYTES_MAX: usize = 4 << 10;

/// A shard that exceeds its share of a turn by more than this pauses for the others.
pub(crate) const OVERRUN_MAX: Duration = Duration::from_millis(2);

/// Such a pause ends once the others have had no work for this long, which covers a commit.
pub(crate) const OTHERS_IDLE_TIME: Duration = Duration::from_millis(5);

/// The longest such pause.
pub(crate) const OVERRUN_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A state machine that holds its core for this long is reported, but only once in each interval.
pub(crate) const LONG_CALL: Duration = Duration::from_millis(100);
pub(crate) const LONG_CALL_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Time that a turn spends on the metrics of replicas.
pub(crate) const METRICS_STEP_TIME: Duration = Duration::from_millis(1);

/// Maximum requests for metrics that wait for an earlier one. Further ones get no answer.
pub(crate) const METRICS_REQUESTS_MAX: usize = 1024;

/// Largest [in-order read](crate::core::CoreHandle::read_in_order_here) that is piggybacked on a
/// proposal without being logged. It counts towards the shard's query limit. Larger reads become
/// entries, and count as uncommitted bytes.
pub(crate) const PIGGYBACKED_READ_BYTES_MAX: usize = 1 << 10;

/// Maximum entries that one shard applies in one turn: about 1 ms of work. This keeps a replica
/// responsive while it catches up.
pub const ENTRIES_PER_TURN_MAX: u64 = 4 << 10;

/// Maximum entries evicted from quiescent shards between two ticks: about 1 ms of work.
pub const RESTING_ENTRIES_PER_TICK: u64 = 8 << 10;

/// Number of record groups waiting for space in a full log at which the core stops accepting peer
/// messages. Votes and acknowledgements queue like entries, and would otherwise accumulate for as
/// long as the disk is full.
pub const GROUPS_REFUSED_MAX: usize = 4 << 10;

/// Bytes queued on one connection beyond which entries wait in the log. A few full frames, so that a
/// slow peer costs bounded memory.
pub const LINK_BUFFER_BYTES_MAX: usize = 4 * FRAME_BYTES_MAX;

/// Additional buffer space for messages without entries.
///
/// A connection that is full of entries must still carry heartbeats, votes and responses, or the
/// shards that send last in a turn would starve every turn. Entries may exceed their limit by one
/// frame, which leaves almost a full frame: enough for thousands of shards.
pub const LINK_RESERVE_BYTES: usize = 2 * FRAME_BYTES_MAX;

/// Minimum free space in the receive buffer for a read. With less, the reader starts a new chunk. A
/// larger value would make a trickle of small entries hold one chunk each.
pub const RECEIVE_ROOM_BYTES_MIN: usize = 8 << 10;

const _: () = assert!(RECEIVE_ROOM_BYTES_MIN * 4 <= RECEIVE_CHUNK_BYTES);

/// Frames from this size on are received directly into a reusable buffer, which saves a copy and
/// fresh pages.
pub(crate) const DIRECT_RECEIVE_BYTES_MIN: usize = 384 << 10;

/// Bytes of a large frame that are read into its buffer at a time. Each completed read shows that
/// the peer is alive.
pub(crate) const DIRECT_RECEIVE_STEP_BYTES: usize = 256 << 10;

/// Maximum payload bytes appended to the log as one group of records, so that a group always fits
/// in one write batch. Further data goes into the next group.
pub const APPEND_GROUP_BYTES_MAX: usize = 2 << 20;

/// Maximum bytes of a shard's records in one run, the range of consecutive entries that one item of
/// the log index covers. This bounds the read needed to find an entry, and keeps the index below a
/// thousandth of the log's size.
pub const RUN_BYTES_MAX: u64 = 256 << 10;

/// Maximum span of the log that one item of the log index covers. This bounds the read needed to
/// find a quiet shard's entry among those of busy shards.
pub const RUN_SPAN_BYTES_MAX: u64 = 16 << 20;

/// Maximum runs (items of the log index) of one shard that are stored in a vector. At this size a
/// vector is cheaper than a tree, and a mostly idle shard has only one or two runs.
pub const RUNS_FEW_MAX: usize = 8;

/// Capacity, in bytes, that a connection's empty send buffer retains.
pub const OUT_BYTES_KEPT: usize = 16 << 10;

/// Maximum bytes of one shard's consecutive entries that are cached and evicted as a unit. Small
/// compared with any budget, and large compared with the overhead of a group.
pub const MEMORY_GROUP_BYTES_MAX: u64 = 64 << 10;

/// Divisor of the entry cache's memory budget that gives the share kept for the newest entries,
/// even if they are not needed now. A follower that becomes leader may have to send them.
pub(crate) const MEMORY_TAIL_PARTS: u64 = 256;

/// Maximum bytes of cached entries that are freed in one event loop turn once they are no longer
/// needed. After a follower catches up, such entries can fill the whole cache.
pub(crate) const UNNEEDED_BYTES_PER_TURN: u64 = 2 << 20;

/// Maximum items (entry ranges, hard states and log start positions) collected for the summaries of
/// unsealed segments. At about 20 bytes each, more would not fit in a summary.
pub const SUMMARY_ITEMS_MAX: usize = 64 << 10;

/// A segment gets no summary if so many replicas are dropped while it is written. Their items would
/// keep about a megabyte from returning to the system.
pub(crate) const SUMMARY_DROPPED_MAX: usize = 1024;

const _: () = assert!(RUN_BYTES_MAX <= RUN_SPAN_BYTES_MAX);

/// Maximum actions in one compaction decision, on a core with up to 1,024 replicas: about a
/// millisecond of work in one turn.
pub const COMPACTION_ACTIONS_MAX: usize = 64;

/// A core with more replicas takes one action for every so many. Each decision inspects all
/// replicas, so with a fixed limit the cost of freeing a segment would be quadratic.
pub(crate) const COMPACTION_REPLICAS_PER_ACTION: usize = 16;

/// One compaction decision requests no further snapshots once their estimated size reaches this.
/// A follower that needs a snapshot may have to wait for them.
pub(crate) const COMPACTION_SNAPSHOT_BYTES_MAX: u64 = 256 << 20;

/// Number of oldest segments that one compaction round tries to free. The record that advances the
/// start of a shard's log costs the same for several segments as for one.
pub const COMPACTION_SEGMENTS_AHEAD: usize = 4;

/// Segments reserved for work that continues when the disk budget is exhausted: rewriting the live
/// part of one segment, with batch overhead, before it is deleted; and writing votes, new log start
/// positions and proposals that were just accepted.
pub const COMPACTION_RESERVE_SEGMENTS: u64 = 2;

/// The suspended replicas of a core may fill one in this many parts of its disk budget.
pub(crate) const SUSPENDED_DISK_PARTS: u64 = 8;

/// They get at most this multiple of [`UNCOMMITTED_BYTES_MAX`], because compaction keeps copying it.
pub(crate) const SUSPENDED_LOG_FACTOR: u64 = 16;

/// Divisor of the segment size that gives the margin by which the log and snapshots stay below the
/// disk budget. The margin covers uncounted files, and snapshot manifests, which are counted but
/// never refused.
pub const SMALL_FILES_SEGMENT_PARTS: u64 = 16;

/// Minimum margin by which the log and snapshots stay below the disk budget, which matters with
/// small segments. Several snapshots may be written and received at once, each with a manifest of
/// at least one block.
pub const SMALL_FILES_BYTES_MIN: u64 = 32 << 10;

/// Lower bound of the log's target size, in segments. For a smaller log, measures beyond ordinary
/// compaction cost more than they free.
pub const LOG_SEGMENTS_TARGET_MIN: u64 = 16;

/// Maximum bytes that one compaction decision rewrites. Small compared with concurrent commits.
pub const REWRITE_BYTES_MAX: u64 = 1 << 20;

/// Overhead counted for each hard state, log start position or range of entries that compaction
/// rewrites: its record and its share of a write batch.
pub const REWRITE_RECORD_BYTES: u64 = 256;

/// Maximum bytes that an unidentified peer may send before its HELLO is complete.
pub const HANDSHAKE_BYTES_MAX: usize = 4 << 10;

/// Maximum concurrent handshakes per core.
pub const HANDSHAKES_MAX: usize = 64;

/// Election timeouts of silence after which a connection is considered dead.
pub const SILENCE_TIMEOUTS: u32 = 4;

/// Minimum number of round trips that must fit in an election timeout. An election takes two; with
/// fewer, elections repeat forever.
pub const ROUND_TRIPS_MIN: u32 = 2;

/// Recommended number of round trips that fit in an election timeout.
pub const ROUND_TRIPS_WANTED: u32 = 10;

/// Timeout of the HELLO handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a peer of protocol 9 has to report its layers. That peer may be waiting for the reply
/// to its HELLO meanwhile, so this is less than [`HANDSHAKE_TIMEOUT`].
pub(crate) const PEER_LAYERS_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for establishing a TCP connection, separate from request timeouts.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Shortest pause between two attempts to reach a peer.
pub const DIAL_PAUSE_MIN: Duration = Duration::from_millis(50);

/// Longest pause between two attempts to reach a peer.
pub const DIAL_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Longest pause between two attempts to reach a peer on the same machine, where attempts are
/// almost free. A peer that lost its disk waits three times as long before it creates a cluster.
pub const DIAL_PAUSE_LOCAL_MAX: Duration = Duration::from_millis(100);

/// Time for which connections to a removed member stay open, so that it learns of its removal.
pub const GOODBYE_TIME: Duration = Duration::from_millis(200);

/// Distinct peer refusals that a core remembers, to avoid logging them repeatedly.
pub const REFUSALS_REMEMBERED_MAX: usize = 64;

/// Minimum interval between a core's warnings of one kind about connections without a valid
/// handshake. Much longer than the interval of a health check.
pub const PEER_PORT_WARNING_INTERVAL: Duration = Duration::from_secs(600);

const _: () = assert!(
    APPEND_GROUP_BYTES_MAX + PAYLOAD_BYTES_MAX < coracle_wal::limits::BATCH_BYTES_MAX,
    "a group with one more maximal entry fits a batch"
);

/// Fraction of an election timeout without log progress after which the disk counts as stalled.
/// This tolerates a slow flush, and still leaves time to elect another leader within two timeouts
/// of the stall.
pub const STALL_PARTS: (u32, u32) = (3, 4);

/// Election timeouts after which a job of a durable machine counts as hung, and its replica declines
/// leadership. Long enough for a large flush or a compaction.
pub(crate) const HUNG_JOB_TIMEOUTS: u32 = 5;

/// Like [`HUNG_JOB_TIMEOUTS`], for a leader. If a command is slow on all replicas, the leader has
/// learned by then that its followers decline too, and keeps the shard.
pub(crate) const HUNG_LEADER_TIMEOUTS: u32 = HUNG_JOB_TIMEOUTS + 2;

/// Election timeouts for which a command in memory may hold its core. The peers would then soon close their
/// connections, and wait for it no longer.
pub(crate) const STALLING_COMMAND_TIMEOUTS: u32 = SILENCE_TIMEOUTS - 1;

/// Maximum number of timers and messages that a core remembers as too slow. Each has cost it seconds.
pub(crate) const STALLS_MAX: usize = 1024;

/// The time for which it remembers each.
pub(crate) const STALL_KEEP_TIME: Duration = Duration::from_hours(1);

/// Like [`HUNG_LEADER_TIMEOUTS`], for a leader that may be running the commands that have made its predecessor
/// decline. It bounds both the slowest command that succeeds, and the pause that an endless one causes.
pub(crate) const HUNG_SUCCESSOR_TIMEOUTS: u32 = 60;

/// Number of intervals between node heartbeats that a failure detector remembers: a few seconds'
/// worth.
pub const DETECTOR_HEARTBEATS_MAX: usize = 32;

/// Minimum heartbeat intervals of silence before a peer is suspected. This tolerates one late
/// heartbeat.
pub const DETECTOR_HEARTBEATS_MISSED_MIN: u32 = 2;

/// Number of consecutive node heartbeats that must disagree on which replicas are quiescent before
/// the two cores count as out of sync. Messages in flight cause shorter disagreements.
pub const DIGEST_MISMATCHES_MAX: u32 = 3;

/// While shards keep waking and quiescing, the digests rarely agree. Two cores then get one more
/// heartbeat to agree for every so many quiescent shards, because doubt would wake them all.
pub(crate) const DIGEST_SHARDS_PER_MISMATCH: u32 = 16;

/// How many times a core's recent delay is added to the timeouts of elections. A request and its
/// reply can each wait that long on both cores.
pub(crate) const GRACE_PER_LATENESS: u32 = 4;

/// The most that delays add to a timeout, in election timeouts.
pub(crate) const GRACE_TIMEOUTS_MAX: u32 = 10;

/// The number of active replicas at which a core delays the waking of others. Their heartbeats take
/// about a tenth of the core.
pub(crate) const AWAKE_REPLICAS_MAX: usize = 2048;

/// How far an overloaded core lowers [`AWAKE_REPLICAS_MAX`], not counting its fixed shards.
pub(crate) const AWAKE_REPLICAS_MIN: usize = 64;

/// How many created shards of a core the requests of clients wake at once. Enough to share flushes,
/// and few enough that even a slow core serves them well within an election timeout.
pub(crate) const WAKING_SHARDS_MAX: usize = 256;

/// How many replicas a core wakes per tick, however many are active. Even an overloaded core must be
/// able to settle so many, or the number of active replicas would keep growing.
pub(crate) const WAKEUPS_PER_TICK_MIN: usize = 8;

/// How many replicas a core inspects at a time to find those that must wake.
pub(crate) const WAKEUP_INSPECTIONS_MAX: usize = 8192;

/// Time without progress after which the leader stops retaining extra log for a follower that is
/// catching up from a snapshot. It is long because the leader sees no progress while the follower
/// restores a large snapshot.
pub(crate) const CATCH_UP_STALL_MAX: Duration = Duration::from_secs(60);

/// Number of leader query intervals for which a peer's report on the shards that an unreachable
/// node leads stays valid. This tolerates two lost or late reports.
pub const LEADER_HINT_QUERIES: u32 = 3;

/// Maximum shards in one leader report: as many as a cluster can have, in a frame of 192 KiB.
pub const REPORTED_LEADERS_MAX: usize = 16_384;

/// Maximum shards in one leader announcement, which a core sends to a peer at most once per tick.
/// With three replicas per shard the frame has 148 KiB, and 16,384 shards take four ticks.
pub(crate) const ANNOUNCED_SHARDS_MAX: usize = 4096;

/// Election timeouts that a replica may take to store and apply a committed entry before it counts
/// as behind. Longer than the stalls of a busy disk, so that readiness does not flap.
pub const BEHIND_TIMEOUTS: u32 = 4;

/// Heartbeats after which a follower that lacks its leader's commit index asks for it. Usually an
/// append or the request to quiesce arrives first.
pub const COMMIT_QUERY_HEARTBEATS: u8 = 6;

/// Maximum wait of a bounded-staleness read, in election timeouts. A leader change usually takes
/// less.
pub const BOUNDED_READ_TIMEOUTS: u32 = 2;

/// Number of times per election timeout that a replica repeats an unanswered read index request to
/// its leader. Low enough that the reply normally arrives before the request is repeated.
pub const QUESTIONS_PER_TIMEOUT: u32 = 2;

/// Election timeouts between leader balancing rounds. By then the previous round's transfers have
/// ended.
pub const SPREAD_PAUSE_TIMEOUTS: u32 = 2;

/// Minimum pause between leader balancing rounds, per shard in the cluster. A round takes about 0.1
/// microseconds per shard, so balancing uses a thousandth of the core's time.
pub const SPREAD_SHARD_PAUSE: Duration = Duration::from_micros(100);

/// Maximum length of the name of a zone, which is sent in every report to the balancer.
pub const ZONE_BYTES_MAX: usize = 64;

/// Default time after which the balancer replaces the replicas of an unreachable node. It is long
/// enough to reboot a machine.
pub const BALANCER_DEAD_AFTER: Duration = Duration::from_mins(15);

/// The longest such time, a year, which in practice leaves replacements to operators.
pub const BALANCER_DEAD_AFTER_MAX: Duration = Duration::from_hours(365 * 24);

/// Default number of replicas that the balancer copies at a time.
pub const BALANCER_MOVES: usize = 16;

/// The highest such number, at which the steps of a round still fit into one request.
pub const BALANCER_MOVES_MAX: usize = 256;

/// Maximum number of steps that a node takes in one round of the balancer.
pub const BALANCER_ORDERS_MAX: usize = 1024;

/// Maximum number of requests that a node's balancer handles at a time, from operators and from
/// other nodes each. Every member may send one.
pub const BALANCER_REQUESTS_MAX: usize = MEMBERS_MAX;

/// Maximum number of steps in a forecast, each round of which costs as much as a plan.
pub const BALANCER_FORECAST_STEPS_MAX: usize = 1000;

/// Maximum transfers that one core starts per balancing round. Each pauses the shard's clients for
/// about a millisecond.
pub const SPREAD_TRANSFERS_MAX: usize = 16;

/// Election timeouts until the next balancing round after a failed transfer. The same as
/// [`PRIORITY_PAUSE_TIMEOUTS`].
pub const SPREAD_RETRY_TIMEOUTS: u32 = PRIORITY_PAUSE_TIMEOUTS;

/// Election timeouts for which a node must stay up after its second recent failure, before
/// leadership moves to it automatically. Ten seconds by default: longer than a process in a tight
/// crash loop lives, and hardly noticed after two unrelated restarts.
pub const BACK_OFF_TIMEOUTS_MIN: u32 = 20;

/// Limit of [`BACK_OFF_TIMEOUTS_MIN`] as it doubles with each further failure. About five minutes
/// by default, so that a repaired node soon takes its share of the load again.
pub const BACK_OFF_TIMEOUTS_MAX: u32 = 640;

/// Election timeouts after a node last failed or returned until its failures are forgotten. Ten
/// minutes by default: longer than [`BACK_OFF_TIMEOUTS_MAX`], and than the five minutes that
/// Kubernetes waits at most before it restarts a container.
pub const FAILURES_KEPT_TIMEOUTS: u32 = 1200;

/// Recent failures from which a node is reported as flapping. Two may be a crash and the restart
/// that repairs its cause.
pub const FLAPPING_FAILURES_MIN: u32 = 3;

/// Maximum duration of a drain, in election timeouts: enough for two transfer attempts. While idle
/// shards wait for their turn, it counts from the last transfer that succeeded.
pub const DRAIN_ELECTION_TIMEOUTS: u32 = 2;

/// Maximum events queued for one subscriber. Further events are dropped, and the subscriber is
/// notified of the loss.
pub const EVENTS_QUEUED_MAX: usize = 4096;

/// Maximum subscribers to the events of one node.
pub const SUBSCRIBERS_MAX: usize = 64;

/// Maximum callers waiting for the report of one drain. Further callers get no report.
pub const DRAIN_ANSWERS_MAX: usize = 64;

/// Maximum members of a cluster. Each shard is placed on at most [`VOTERS_MAX`] voters and as many
/// learners. Every core has at least one connection to each member.
pub const MEMBERS_MAX: usize = 32;

/// Maximum records in the member table: all members, and as many removed ones. The table must be
/// small, because it is sent in full on every change.
pub const MEMBER_RECORDS_MAX: usize = 2 * MEMBERS_MAX;

/// Longest host of a member, including an optional port: the DNS limit plus a port.
pub const HOST_BYTES_MAX: usize = 253 + 6;

/// Largest body of a member table frame: the cluster identity, the count, and all records with
/// hosts of maximum length.
pub const MEMBERS_BYTES_MAX: usize = 17 + 2 + MEMBER_RECORDS_MAX * (43 + 3 * HOST_BYTES_MAX);

/// Highest version of a member record. It bounds the number of changes so that versions cannot
/// overflow.
pub const MEMBER_VERSION_MAX: u64 = u64::MAX >> 1;

/// Election timeouts for which the member table must list a node as removed before leaders remove
/// it from their shards. By then all nodes have the newest record, and a node that is added back
/// immediately stays.
pub const DECOMMISSION_TIMEOUTS: u32 = 2;

/// Maximum shards from which a core removes decommissioned nodes in one check. Each removal is an
/// entry that a majority must store.
pub const DECOMMISSIONS_MAX: usize = 16;

/// Maximum events queued for the membership service. Each is a peer's member table or a command.
pub const MEMBERSHIP_EVENTS_MAX: usize = 64;

/// Maximum replicas of a core that ask in one round whether they were removed. After a node failure
/// thousands have no leader, and their queries must not delay the elections.
pub(crate) const REMOVAL_QUERIES_MAX: usize = 1024;

/// Maximum freed replicas of a core whose files are deleted at once. Each may occupy a thread.
pub(crate) const DELETIONS_MAX: usize = 64;

/// Maximum shards that a cluster can have besides its fixed ones.
pub const CREATED_SHARDS_MAX: usize = 128 << 10;

/// Maximum size of the name of a shard that is created at run time, or of its kind.
pub const SHARD_NAME_BYTES_MAX: usize = 255;

/// Maximum size of the parameters of a shard that is created at run time. Every node keeps them in
/// memory.
pub const SHARD_PARAMETER_BYTES_MAX: usize = 1024;

/// Maximum durable state machines of created shards that a starting core opens at once.
pub(crate) const CREATED_OPENS_MAX: usize = 64;

/// The number of recent replicas among which a new one looks for settings to share.
pub(crate) const SHARING_LOOKBACK: usize = 32;

/// Number of uncommitted proposal groups in a core at which each shard starts holding new proposals
/// until its earlier ones commit. Each group of entries has a fixed cost on every node, so a busy
/// core saves work by making fewer, larger groups.
pub(crate) const COLLECTING_GROUPS_MIN: usize = 16;

/// Maximum [cost](ENTRY_COST_BYTES) of the proposals that a shard holds back in order to append
/// them together. A larger amount is worth appending immediately.
pub(crate) const COLLECTED_BYTES_MAX: usize = 8 << 10;

/// Size of the buffers into which the small proposals of a turn are merged.
pub(crate) const MERGE_BUFFER_BYTES: usize = 64 << 10;

/// Size at which a bundle (a frame with the messages of many shards) accepts no more messages. A
/// receiver copies a frame that straddles two of its buffers, so bundles are kept well below
/// [`RECEIVE_CHUNK_BYTES`].
pub(crate) const BUNDLE_BYTES_MAX: usize = 16 << 10;

/// The part of that limit which proposals leave to the markers that may precede them.
pub(crate) const MARKER_RESERVE_BYTES: usize = 8 * ENTRY_COST_BYTES;
// A full batch and the last, largest entry in it fit one frame with its header.
const _: () = assert!(APPEND_BYTES_MAX + PAYLOAD_BYTES_MAX + 4096 < FRAME_BYTES_MAX);

/// Maximum properties of an application that a greeting compares. A kind has up to four.
pub(crate) const FINGERPRINT_PROPERTIES_MAX: usize = 380;

const _: () = assert!(24 + HELLO_BYTES_MAX + 8 * FINGERPRINT_PROPERTIES_MAX <= HANDSHAKE_BYTES_MAX);

/// Largest payload of a HELLO frame, apart from the checksums of the application's kinds. Nothing more
/// is read from a peer before it identifies itself.
pub const HELLO_BYTES_MAX: usize = 1 << 10;

/// Maximum length of a cluster id, in bytes.
pub const CLUSTER_ID_BYTES_MAX: usize = 255;

/// Maximum length of the explanation in a handshake refusal, in bytes.
pub const REFUSAL_TEXT_BYTES_MAX: usize = 512;

/// Payloads from this size on are referenced by the outgoing buffer, smaller ones are copied: below
/// it, one more element of a gather write costs more than the copy.
pub const GATHER_BYTES_MIN: usize = 4096;

const _: () = assert!(CLUSTER_ID_BYTES_MAX + REFUSAL_TEXT_BYTES_MAX + 128 < HELLO_BYTES_MAX);

/// The starts of a node that its greetings list. An old copy of its directory is detected unless it has
/// started this often without meeting the peer that knows better.
pub const STARTS_KEPT: usize = 32;

const _: () = assert!(CLUSTER_ID_BYTES_MAX + 8 * STARTS_KEPT + 128 < HELLO_BYTES_MAX);

/// Largest term that is accepted as valid: a million elections per second for 146,000 years. The
/// bound keeps the next term from overflowing.
pub const TERM_MAX: u64 = 1 << 62;

/// Amount by which a rebuilt cluster's terms exceed the known terms of the old cluster. Lost nodes
/// cannot have held this many elections after the others stopped, so an old log is never newer than
/// a log of the new cluster.
pub const REBUILT_TERM_STEP: u64 = 1 << 32;

/// Maximum discontinuities accepted when a core's stored log is inspected. Each takes about 100
/// bytes of memory. Every election, membership change and rewrite of entries adds one.
pub const STORED_IRREGULAR_MAX: usize = 1 << 20;

/// Maximum chunks in one snapshot: 1 TiB of state at the target chunk size. The manifest, which
/// each shard keeps in memory, then takes 8 MiB.
pub const SNAPSHOT_CHUNKS_MAX: usize = 1 << 20;

/// Largest manifest of a snapshot in bytes: the header with the cluster's identity, the shard's
/// configuration, and the table of chunks.
pub const SNAPSHOT_MANIFEST_BYTES_MAX: usize =
    80 + 16 + 8 * (2 * VOTERS_MAX + LEARNERS_MAX) + 8 * SNAPSHOT_CHUNKS_MAX;

/// Maximum writes in flight for one snapshot. Four writes of 1 MiB nearly saturate a disk; more
/// would delay commits.
pub const SNAPSHOT_WRITES_IN_FLIGHT_MAX: usize = 4;

/// Largest snapshot that is collected in memory and stored in a group, including the padding of its
/// chunks. Writing it takes much less time than a flush.
pub(crate) const SMALL_SNAPSHOT_BYTES_MAX: usize = 64 << 10;

/// Maximum small snapshots that a core stores together. As many again may wait for the next
/// group, so they take at most 12 MiB of memory. Their renames are in flight together.
pub(crate) const SNAPSHOT_GROUP_MAX: usize = 2 * SNAPSHOT_GROUP_WRITES_MAX;

/// Maximum snapshots of a group that are written at once. Each has up to two open files, with an
/// operation in flight on each, which leaves room for the operations of the log.
pub(crate) const SNAPSHOT_GROUP_WRITES_MAX: usize = 48;

/// Maximum reads in flight while one snapshot is read sequentially.
pub const SNAPSHOT_READS_IN_FLIGHT_MAX: usize = 8;

/// Maximum snapshots opened concurrently at startup. Each needs two open files and its manifest.
pub const SNAPSHOTS_OPENED_AT_ONCE_MAX: usize = 8;

/// Largest step by which space for a growing snapshot is allocated. Smaller files grow by an
/// eighth, so that thousands of small shards don't hold much more than they need.
pub const SNAPSHOT_ALLOCATION_BYTES_MAX: u64 = 16 << 20;
// Positions in a file of chunks, counted in blocks, fit 32 bits.
const _: () = assert!(
    SNAPSHOT_CHUNKS_MAX * (SNAPSHOT_CHUNK_BYTES_MAX / coracle_wal::limits::BLOCK_BYTES)
        < u32::MAX as usize
);
const _: () = assert!(SNAPSHOT_MANIFEST_BYTES_MAX <= 16 << 20);

/// Maximum payloads proposed from one hook call, in total over all nested state machines.
pub const HOOK_PROPOSALS_MAX: usize = 512;

/// A leader fires more timers at a time while they take less than this, and fewer otherwise. Clients wait
/// for them.
pub(crate) const FIRING_TIME: Duration = Duration::from_millis(20);

/// The number of timers that it fires at a time.
pub(crate) const FIRED_TIMERS: std::ops::RangeInclusive<usize> = 64..=4096;

/// How long messages stay urgent after such a timer's last attempt. This outlasts the pause.
pub(crate) const URGENT_MESSAGES_MS: u64 = 3 * TIMERS_PAUSE_MS;

/// Maximum hooks that a core calls per tick. Each takes a few microseconds. The rest wait for the
/// next tick.
pub const HOOKS_PER_TICK_MAX: usize = 256;

/// Pause before a hook is called again after one of its proposals was refused or lost. This avoids
/// retrying against a full disk or a busy shard on every tick.
pub const HOOK_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Largest distance from the cluster's time at which a wall clock is used. It is half of
/// [`CLOCK_SKEW_MAX`], so that a change of leader does not set a shard's time back.
pub(crate) const CLOCK_TOLERANCE_MS: u64 = 5000;

/// Interval at which a core reads the clocks of its peers.
pub(crate) const CLOCK_QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// Longest round trip, or an election timeout if that is longer, after which the reading of a peer's clock
/// counts. The reading is off by at most half of it.
pub(crate) const CLOCK_ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// Time for which the reading of a peer's clock counts.
pub(crate) const CLOCK_READING_LIFETIME: Duration = Duration::from_secs(5);

/// Election timeouts for which a node that has started waits for a peer, before it uses its own clock.
pub(crate) const CLOCK_WAIT_TIMEOUTS: u32 = 3;
const _: () = assert!(TIMERS_FIRED_PER_CALL < HOOK_PROPOSALS_MAX);

/// The limits that can be lowered. The defaults are this module's constants, which are also the
/// highest allowed values. The simulator uses small and unusual values to reach rare code paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// See [`PAYLOAD_BYTES_MAX`].
    pub payload_bytes_max: usize,
    /// See [`REQUESTS_PER_CORE_MAX`].
    pub requests_per_core_max: usize,
    /// See [`REQUEST_BYTES_PER_CORE_MAX`].
    pub request_bytes_per_core_max: usize,
    /// See [`FRAMES_QUEUED_MAX`].
    pub frames_queued_max: usize,
    /// See [`FRAME_BYTES_QUEUED_MAX`].
    pub frame_bytes_queued_max: usize,
    /// See [`QUERIES_PER_SHARD_MAX`].
    pub queries_per_shard_max: usize,
    /// See [`EVENTS_PER_TURN_MAX`].
    pub events_per_turn_max: usize,
    /// See [`ENTRIES_PER_TURN_MAX`].
    pub entries_per_turn_max: u64,
    /// See [`GROUPS_REFUSED_MAX`].
    pub groups_refused_max: usize,
    /// See [`LINK_BUFFER_BYTES_MAX`].
    pub link_buffer_bytes_max: usize,
    /// See [`RECEIVE_CHUNK_BYTES`].
    pub receive_chunk_bytes: usize,
    /// See [`RECEIVE_ROOM_BYTES_MIN`].
    pub receive_room_bytes_min: usize,
    /// See [`APPEND_GROUP_BYTES_MAX`].
    pub append_group_bytes_max: usize,
    /// See [`HANDSHAKES_MAX`].
    pub handshakes_max: usize,
    /// See [`APPEND_BYTES_MIN`].
    pub append_bytes_min: usize,
    /// See [`APPEND_BYTES_MAX`].
    pub append_bytes_max: usize,
    /// See [`INFLIGHT_MESSAGES_MAX`].
    pub inflight_messages_max: usize,
    /// See [`INFLIGHT_BYTES_MAX`].
    pub inflight_bytes_max: usize,
    /// See [`UNCOMMITTED_BYTES_MAX`].
    pub uncommitted_bytes_max: usize,
    /// See [`READ_BATCHES_MAX`].
    pub read_batches_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            payload_bytes_max: PAYLOAD_BYTES_MAX,
            requests_per_core_max: REQUESTS_PER_CORE_MAX,
            request_bytes_per_core_max: REQUEST_BYTES_PER_CORE_MAX,
            frames_queued_max: FRAMES_QUEUED_MAX,
            frame_bytes_queued_max: FRAME_BYTES_QUEUED_MAX,
            queries_per_shard_max: QUERIES_PER_SHARD_MAX,
            events_per_turn_max: EVENTS_PER_TURN_MAX,
            entries_per_turn_max: ENTRIES_PER_TURN_MAX,
            groups_refused_max: GROUPS_REFUSED_MAX,
            link_buffer_bytes_max: LINK_BUFFER_BYTES_MAX,
            receive_chunk_bytes: RECEIVE_CHUNK_BYTES,
            receive_room_bytes_min: RECEIVE_ROOM_BYTES_MIN,
            append_group_bytes_max: APPEND_GROUP_BYTES_MAX,
            handshakes_max: HANDSHAKES_MAX,
            append_bytes_min: APPEND_BYTES_MIN,
            append_bytes_max: APPEND_BYTES_MAX,
            inflight_messages_max: INFLIGHT_MESSAGES_MAX,
            inflight_bytes_max: INFLIGHT_BYTES_MAX,
            uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX,
            read_batches_max: READ_BATCHES_MAX,
        }
    }
}

/// Overhead that a log group may have beyond [`Limits::append_group_bytes_max`], or beyond the
/// payload of its only entry: the headers of one hard state and one entry.
pub const APPEND_GROUP_MARGIN_BYTES: usize = 128;

impl Limits {
    /// Returns a description of the first limit that is invalid or conflicts with another.
    /// `group_bytes_max` is the largest group of records that the log accepts.
    #[must_use]
    pub fn flaw(&self, group_bytes_max: usize) -> Option<String> {
        let top = Self::default();
        let ranges = [
            ("payload_bytes_max", self.payload_bytes_max, top.payload_bytes_max),
            ("requests_per_core_max", self.requests_per_core_max, top.requests_per_core_max),
            (
                "request_bytes_per_core_max",
                self.request_bytes_per_core_max,
                top.request_bytes_per_core_max,
            ),
            ("frames_queued_max", self.frames_queued_max, top.frames_queued_max),
            ("frame_bytes_queued_max", self.frame_bytes_queued_max, top.frame_bytes_queued_max),
            ("queries_per_shard_max", self.queries_per_shard_max, top.queries_per_shard_max),
            ("events_per_turn_max", self.events_per_turn_max, top.events_per_turn_max),
            ("groups_refused_max", self.groups_refused_max, top.groups_refused_max),
            ("link_buffer_bytes_max", self.link_buffer_bytes_max, top.link_buffer_bytes_max),
            ("receive_chunk_bytes", self.receive_chunk_bytes, top.receive_chunk_bytes),
            ("receive_room_bytes_min", self.receive_room_bytes_min, top.receive_room_bytes_min),
            ("append_group_bytes_max", self.append_group_bytes_max, top.append_group_bytes_max),
            ("handshakes_max", self.handshakes_max, top.handshakes_max),
            ("append_bytes_min", self.append_bytes_min, top.append_bytes_max),
            ("append_bytes_max", self.append_bytes_max, top.append_bytes_max),
            ("inflight_messages_max", self.inflight_messages_max, top.inflight_messages_max),
            ("read_batches_max", self.read_batches_max, top.read_batches_max),
        ];
        if let Some((name, value, max)) = ranges.iter().find(|(_, v, max)| *v == 0 || v > max) {
            return Some(format!("{name} is {value}; it must be 1 to {max}"));
        }
        if self.entries_per_turn_max == 0 {
            return Some("entries_per_turn_max is 0; it must be at least 1".to_owned());
        }
        let orders = [
            ("append_bytes_min", self.append_bytes_min, "append_bytes_max", self.append_bytes_max),
            ("payload_bytes_max", self.payload_bytes_max, "request_bytes_per_core_max", {
                self.request_bytes_per_core_max
            }),
            ("payload_bytes_max", self.payload_bytes_max, "uncommitted_bytes_max", {
                self.uncommitted_bytes_max
            }),
            ("one byte", 1, "inflight_bytes_max", self.inflight_bytes_max),
        ];
        for (low_name, low, high_name, high) in orders {
            if low > high {
                return Some(format!("{low_name} is {low}, more than {high_name}, {high}"));
            }
        }
        let group = self.payload_bytes_max.max(self.append_group_bytes_max);
        if group + APPEND_GROUP_MARGIN_BYTES > group_bytes_max {
            return Some(format!(
                "payload_bytes_max and append_group_bytes_max allow groups of {group} bytes, but \
                 the log accepts at most {group_bytes_max}: its segments or batches are too small"
            ));
        }
        None
    }
}

/// Maximum concurrent log reads per core. Enough to keep the disk busy without blocking log writes.
pub const LOG_READS_MAX: usize = 4;

/// Maximum bytes of batches cached after a log read, for other shards with entries in them. Larger
/// than the span of one index run.
pub const LOG_READ_CACHE_BYTES: usize = 2 * RUN_SPAN_BYTES_MAX as usize;

/// Divisor of the log's memory budget. The cache of recently read batches may use at most the
/// resulting share.
pub const LOG_READ_CACHE_DIVISOR: u64 = 6;

/// Delay before a failed log read is reported, which prevents a tight retry loop.
pub const LOG_READ_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Time for which a shared sequential scan of the log waits for the last shard's next request
/// before it moves on to requests further ahead.
pub const LOG_SWEEP_IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// Time for which recently read batches stay cached after the last read.
pub const LOG_READ_CACHE_TTL: Duration = Duration::from_secs(1);

/// Maximum log readers whose position is remembered, so that their next read can resume there.
pub const LOG_READ_CURSORS_MAX: usize = 1024;

/// Maximum distance that a log reader reads through instead of seeking.
pub const LOG_READ_SKIP_BYTES_MAX: u64 = RUN_SPAN_BYTES_MAX;

/// Maximum bytes of entries, including overhead, that one log read delivers to a state machine.
pub const LOG_READ_APPLY_BYTES: usize = 1 << 20;

/// Maximum snapshots that one core pulls from leaders concurrently. Each pull holds a window of
/// chunks.
pub const PULLS_MAX: usize = 4;

/// Divisor of a snapshot's size that determines when it is outdated.
///
/// A follower that needs a snapshot gets a fresh one if the log written since the newest snapshot
/// exceeds both this fraction and the smaller of [`OUTDATED_LOG_BYTES_MIN`] and the configured log
/// retention.
pub const OUTDATED_PARTS: u64 = 4;

/// Size up to which sending a follower the log after an existing snapshot is cheaper than writing a
/// new snapshot.
pub const OUTDATED_LOG_BYTES_MIN: u64 = 1 << 20;

/// Pause before pulling a leader's snapshot again after it did not fit on the local disk.
pub const PULL_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Pause before retrying a snapshot that the state machine rejected. Each attempt reads the whole
/// snapshot.
pub const REFUSED_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Maximum callers waiting for the next snapshot of one shard.
pub const SNAPSHOT_ANSWERS_MAX: usize = 64;

/// Pause before a failed snapshot is retried, unless one is requested explicitly.
pub const SNAPSHOT_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Normal rate limit of a core's snapshot writes, in bytes per second. Low enough to barely affect
/// the log writes that clients wait for.
pub const SNAPSHOT_WRITE_BYTES_PER_S: u64 = 64 << 20;

/// Rate limit of snapshot writes while a replica waits for the snapshot or the log is far above its
/// target size. Still below typical disk bandwidth.
pub const SNAPSHOT_HURRY_BYTES_PER_S: u64 = 256 << 20;

/// Burst size of the rate limit for snapshot data.
pub const SNAPSHOT_BURST_BYTES: u64 = 8 << 20;

/// Maximum bytes of entries, including overhead, that compaction reads at once to rewrite them.
pub const REWRITE_READ_BYTES: usize = 1 << 20;

/// Pause between deletions of spare segments. A disk that discards freed blocks stalls for about 17
/// ms per 64 MiB segment, and fewer than one write in a hundred should hit such a stall.
pub const SPARE_REMOVAL_PAUSE: Duration = Duration::from_secs(3);

/// Room that a nearly full log needs, beyond its last reserve, to accept proposals that free space,
/// such as deletes. Each takes a block or two. If more arrive in one event loop turn, the rest wait
/// for a free segment.
pub const SPACE_FREEING_BYTES: usize = 64 << 10;

/// On a full disk, new timers may fill a core's outboxes in memory up to a log segment divided by this.
/// Two snapshots of them then leave most of the reserve to deletes.
pub(crate) const OUTBOX_RESERVE_SEGMENT_PARTS: u64 = 4;

/// Election timeouts for which a silent node still counts as being over its memory limit: enough
/// for a quick restart.
pub(crate) const MEMORY_FULL_TIMEOUTS: u32 = 20;

/// How long a replica must have applied nothing before its estimated size is replaced with the exact one.
pub(crate) const ESTIMATE_IDLE_TIME: Duration = Duration::from_secs(1);

/// Maximum number of such replicas that a tick looks at: a few milliseconds of work, if all are idle.
pub(crate) const ESTIMATES_PER_TICK_MAX: usize = 256;

/// Shortest interval between retries of proposals that wait for memory, while no entries are
/// applied.
pub(crate) const MEMORY_RETRY_PAUSE: Duration = Duration::from_millis(5);

/// Shortest interval between a core's warnings about the memory limit.
pub(crate) const MEMORY_WARNING_PAUSE: Duration = Duration::from_secs(60);

/// Minimum interval between snapshots of an active shard while the disk is full. Each snapshot
/// writes the whole state, and other shards need their turn.
pub const DISK_FULL_SNAPSHOT_PAUSE: Duration = Duration::from_secs(5);

/// Interval between checks of the file system's free space. The core tracks its own usage, and the
/// reserve segments absorb changes by other users in between.
pub const DISK_LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between maintenance rounds of an idle log. Retention for slow followers and time-based
/// snapshots tolerate this delay.
pub const UPKEEP_PAUSE: Duration = Duration::from_millis(500);

/// Pause between log maintenance rounds, per shard. A round takes about a microsecond per shard, so
/// maintenance uses a thousandth of a core for any shard count.
pub const UPKEEP_SHARD_PAUSE: Duration = Duration::from_millis(1);

/// The same while compaction has unfinished work, for which it may use a sixteenth of a core.
pub(crate) const UPKEEP_BUSY_SHARD_PAUSE: Duration = Duration::from_micros(16);

/// Divisor of the segment size. Once that fraction of a segment has been appended, log maintenance
/// runs without waiting for the next tick. This keeps a burst of writes from exhausting the reserve
/// segments unnoticed.
pub const UPKEEP_SEGMENT_PARTS: u64 = 4;

/// Bytes of a shard's entries, including overhead, after which the commit index is stored along
/// with the next entries. This bounds the committed entries that a restarted replica cannot apply
/// until a leader contacts it.
pub const COMMIT_HINT_BYTES: usize = 256 << 10;

/// Maximum spans that a core keeps for one trace: 3 MiB.
pub const TRACE_SPANS_MAX: usize = 50_000;

/// Bytes of entries, including overhead, at which a batch for a durable state machine is full.
/// Larger batches save little, and delay the replies to their first entries.
pub const JOB_ENTRY_BYTES: usize = 1 << 20;

/// Number of running jobs from which a core's followers collect entries for larger ones.
pub(crate) const CROWDED_JOBS_MIN: usize = 4;

/// Bytes of entries, including overhead, that such a follower applies without waiting for more.
pub(crate) const POSTPONED_BYTES_MAX: usize = 8 << 10;

/// Longest time for which it waits, if the election timeout is longer.
pub(crate) const POSTPONED_TIME_MAX: Duration = Duration::from_secs(1);

/// Maximum queries in one job of a durable state machine, so that reads from disk cannot hold back
/// the shard's writes for long.
pub const JOB_QUERIES_MAX: usize = 256;

/// Bytes of committed entries, including overhead, that may wait for a durable state machine before
/// its leader refuses proposals.
pub const MACHINE_BACKLOG_BYTES: usize = 16 << 20;

/// Extra bytes that a marker counts for in that backlog. Unlike commands, markers are not packed together.
pub(crate) const MARKER_BACKLOG_BYTES: usize = 256;

/// Multiple of [`MACHINE_BACKLOG_BYTES`] at which a follower drops entries. It is above 1, so that
/// a follower that is as fast as its leader drops none.
pub const FOLLOWER_BACKLOG_FACTOR: usize = 4;

/// First pause before a durable state machine that has failed is opened again. It doubles with each
/// attempt.
pub(crate) const REOPEN_PAUSE_MIN: Duration = Duration::from_millis(100);

/// Longest such pause, and so the longest time until a replica notices that its disk has room.
pub(crate) const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Longest pause for a machine that is damaged repeatedly. Each rebuild reads a peer's whole state.
pub(crate) const REBUILD_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Time without a failure after which these pauses start from the shortest again. It is far longer
/// than a rebuild.
pub(crate) const FAILURES_KEPT: Duration = Duration::from_secs(6 * 3600);

/// Election timeouts within which a replica must use its leader's permit for a rebuild. The leader
/// gives none to another replica for twice as long.
pub(crate) const REBUILD_PERMIT_TIMEOUTS: u32 = 5;

/// Maximum shards of a core whose durable state is being offered to followers. Each holds on to old
/// data, and a follower's core downloads no more than this at a time.
pub const EXPORTS_MAX: usize = PULLS_MAX;

/// Time without a new chunk after which such an offer is withdrawn. It is twice as long as a chunk
/// takes at the lowest transfer rate.
pub const EXPORT_STALL_MAX: Duration = Duration::from_secs(64);

/// Time for which an export may wait for a responsive follower that downloads other shards first, or
/// loads the chunks. Starting over would read the whole state again.
pub(crate) const EXPORT_WAIT_MAX: Duration = Duration::from_secs(900);

/// Maximum number of states of one shard that a core holds for backups.
pub(crate) const COPIES_MAX: usize = 4;

/// Interval at which a copy reports that its snapshot is still being taken. It is below the shortest
/// timeout of `coraclectl`.
pub(crate) const COPY_SIGN_OF_LIFE: Duration = Duration::from_millis(500);

/// Time after which a backup client that neither reads nor writes is disconnected. It may have a low
/// rate limit, or write to a slow pipe.
pub(crate) const BACKUP_STALL_MAX: Duration = Duration::from_secs(600);

/// Attempts at one step of a check, so that a passing error does not count as damage.
pub(crate) const CHECK_TRIES: u8 = 3;

/// Pause between those attempts.
pub(crate) const CHECK_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Replicas that a core considers at a time, in search of one to check.
pub(crate) const CHECK_CANDIDATES_MAX: usize = 64;

/// Time for which a check of an only voter permits freeing other replicas.
pub(crate) const CHECK_VALID_TIME: Duration = Duration::from_secs(600);

/// Time after which a failed check of an only voter may be repeated. It doubles with each failure.
pub(crate) const FAILED_CHECK_PAUSE: Duration = Duration::from_secs(5);

/// The limit of that time.
pub(crate) const FAILED_CHECK_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Time after which that check fails if the voter is out of service, or cannot take its snapshot.
pub(crate) const CHECK_BLOCKED_MAX: Duration = Duration::from_secs(60);

/// Bytes that a step of the scrub counts as at least. This bounds the work for many small shards.
pub(crate) const SCRUB_STEP_COST_MIN: u64 = 64 << 10;

/// Longest time from the start of a core to the start of its scrub.
pub(crate) const SCRUB_START_DELAY: Duration = Duration::from_secs(10);

/// Interval at which the scrub saves its position. A restart repeats about this much work.
pub(crate) const SCRUB_SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Chunks that one job reads for a manifest. Each job queues behind those of the clients,
/// which can take far longer than a chunk does.
pub(crate) const JOB_CHUNKS_MAX: usize = 8;

/// Attempts of a fold snapshot to read the same entries. After a failure, the next snapshot is
/// taken from the live state machine instead.
pub const FOLD_READ_TRIES: u32 = 5;

/// Time after which a fold snapshot gives up a read of the log. A read is dropped without an answer
/// when its shard installs a snapshot.
pub const FOLD_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the skipped events after which a feed read returns, so that its reader's position keeps
/// up with the retention.
pub(crate) const SKIPPED_BYTES_MAX: usize = 256 << 10;

/// Maximum feed reads of all connections of a core.
pub(crate) const READS_PER_CORE_MAX: usize = 512 << 10;

/// Large feed reads of one connection for which a sequel can be requested.
pub(crate) const SEQUELS_PER_CONNECTION_MAX: usize = 64;

/// The size of the held entries that a leader passes to its machine at once.
pub(crate) const HELD_BYTES_AT_ONCE: usize = 512 << 10;

/// The size of the outcomes after which a leader in memory ends its visit. A turn must be able to free more entries
/// than that, or they would fill the cache of the log.
pub(crate) const OUTCOME_BYTES_PER_VISIT: usize = UNNEEDED_BYTES_PER_TURN as usize / 2;

/// The size of a shard's outcomes that are logged and not applied, after which its leader runs no command.
pub(crate) const UNAPPLIED_OUTCOME_BYTES_MAX: usize = 16 << 20;

/// How long requests get spare entries after an outcome has lacked them. Its client repeats it well within that.
pub(crate) const SPARE_PARTS_AFTER_WITHDRAWAL: Duration = Duration::from_secs(3);

/// How long they get them after an outcome has used them.
pub(crate) const SPARE_PARTS_AFTER_USE: Duration = Duration::from_millis(200);
