//! The limits of this crate, with the reason for each.

use coracle_base::limits::VOTERS_MAX;

/// Size from which a run's checksum is computed once per node, and combined into those of frames and
/// records. For a smaller run, another pass is as fast as combining.
pub const SUMMED_RUN_BYTES_MIN: usize = 16 << 10;
/// Heartbeat rounds whose send times a leader keeps for its lease. Covers several election
/// timeouts.
pub const LEASE_ROUNDS_MAX: usize = 64;

/// Heartbeat intervals for which a shard must be idle before its leader starts to quiesce it. By
/// then all members have the commit index, and a shard with short gaps between requests stays
/// active.
pub const QUIESCE_BEATS: u32 = 3;

/// Election timeouts of silence after which a shard quiesces without waiting for a member. Longer
/// than a restart, but short enough that a dead node does not keep all its shards active.
pub const QUIESCE_ABSENT_TIMEOUTS: u32 = 10;

/// Heartbeat intervals for which a follower that woke by itself assumes that its leader is alive.
/// Enough to wake the leader and get a reply, with one lost message.
pub const WAKING_INTERVALS: u32 = 2;

/// How many periodic heartbeats in a row a busy leader may leave out.
pub(crate) const HEARTBEATS_SKIPPED_MAX: u8 = 4;

/// The shortest election timeout, in heartbeat intervals, at which it may do so. A follower can then
/// go without a message for twice as long.
pub(crate) const SKIPPING_INTERVALS_MIN: u32 = 5;

/// Largest absolute value of a replica's election priority. A replica with the lowest priority
/// waits at most ten election timeouts before it campaigns.
pub const PRIORITY_MAX: i8 = 8;

/// Election timeouts between a leader's attempts to transfer leadership to a replica of higher
/// priority.
pub const PRIORITY_PAUSE_TIMEOUTS: u32 = 10;

/// Maximum learners of one shard: enough to bring in a complete new set of voters. A learner costs
/// the leader as much as a voter.
pub const LEARNERS_MAX: usize = VOTERS_MAX;

/// Largest encoded shard configuration: a six-byte header, both halves of a joint configuration,
/// and the learners. Voters that are being demoted to learners also count towards [`LEARNERS_MAX`].
pub const CONFIGURATION_BYTES_MAX: usize = 6 + 8 * (2 * VOTERS_MAX + LEARNERS_MAX);

/// Maximum configuration entries in a leader's log before it refuses further changes. Each stays in
/// memory until a snapshot covers it. Operators make far fewer changes than this.
pub const CONFIGURATIONS_MAX: usize = 1024;

/// Maximum committed entries that a learner may lack when it is promoted. A follower catches up on
/// this many in a fraction of a second. With more, commits that need the new voter would be
/// delayed.
pub const PROMOTION_ENTRIES_BEHIND_MAX: u64 = 4096;

/// Heartbeats after which a leader stops trying to notify a node that its removal is committed.
pub const LEAVING_BEATS: u32 = 8;

/// Largest [cost](crate::cost_of) of a run: several consecutive entries packed into one buffer.
/// Finding an entry in a run then skips at most 4,096 length prefixes. This limit is part of the
/// record and frame formats.
pub const RUN_COST_BYTES_MAX: usize = 256 << 10;

/// Lower bound of the adaptive batch size of an append message. Still large compared with the frame
/// overhead.
pub const APPEND_BYTES_MIN: usize = 64 << 10;

/// Largest batch of entries in one append message, unless a single entry is larger. Large enough
/// for full bandwidth, and small enough that the next message waits only about a millisecond.
pub const APPEND_BYTES_MAX: usize = 1 << 20;

/// Maximum unacknowledged append messages to one follower of one shard.
pub const INFLIGHT_MESSAGES_MAX: usize = 256;

/// Maximum unacknowledged bytes of entries to one follower of one shard: 10 ms at 800 MB/s.
pub const INFLIGHT_BYTES_MAX: usize = 8 << 20;

/// Maximum bytes of entries that a leader accepts beyond its commit index. This is a few
/// replication windows, so that a stalled majority causes refusals rather than memory growth.
pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;

/// Maximum bytes of entries read from disk at once for one follower. Two large append messages, so
/// that reading overlaps with the follower's writes while a dozen followers still cost little
/// memory.
pub const FETCH_BYTES_MAX: usize = 2 << 20;

/// Election timeouts of silence after which a follower no longer pins the snapshot that it was
/// offered. Long enough for a restart, and short compared with the time that a disk takes to fill.
pub const OFFER_SILENCE_TIMEOUTS: u32 = 8;

/// Heartbeats that a follower recovering from data loss gets to learn that the entry restoring its
/// vote is committed. Each heartbeat notifies the follower. After that, the leader appends another
/// such entry.
pub const READMISSION_BEATS: u32 = 3;

/// Maximum batches of reads that await confirmation of leadership in one shard. Each event loop
/// turn adds at most one.
pub const READ_BATCHES_MAX: usize = 4096;

const _: () = assert!(APPEND_BYTES_MIN <= APPEND_BYTES_MAX);
const _: () = assert!(APPEND_BYTES_MAX <= INFLIGHT_BYTES_MAX);
const _: () = assert!(INFLIGHT_BYTES_MAX <= UNCOMMITTED_BYTES_MAX);
