//! Per-core metrics: latencies, queue depths and sizes.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_raft::membership::NodeSet;
use coracle_shard::Gauges;

use crate::identity::ClusterUuid;
use crate::intake::status::CoreCounters;
use crate::placement::Activity;
use crate::transport::clocks::ClockProblem;

/// A histogram of durations with bucket bounds that double from 8 us to 8.4 s. The last bucket is
/// unbounded.
///
/// It is small and `Copy`, so a core can pass it to other threads by value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// The number of durations in each bucket.
    pub buckets: [u64; Self::BUCKETS],
    /// The sum of all durations in microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// The number of buckets.
    pub const BUCKETS: usize = 22;

    /// Returns the inclusive upper bound of a bucket other than the last.
    #[must_use]
    pub fn bound(bucket: usize) -> Duration {
        Duration::from_micros(8 << bucket)
    }

    /// Records a duration `count` times.
    pub fn record(&mut self, duration: Duration, count: u64) {
        let us = duration.as_micros() as u64;
        let bucket = u64::BITS - (us.saturating_sub(1) / 8).leading_zeros();
        self.buckets[(bucket as usize).min(Self::BUCKETS - 1)] += count;
        self.sum_us = self.sum_us.wrapping_add(us.wrapping_mul(count));
    }

    /// Returns the number of recorded durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns a histogram of the durations recorded after `earlier` was copied.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let buckets =
            std::array::from_fn(|at| self.buckets[at].saturating_sub(earlier.buckets[at]));
        Self { buckets, sum_us: self.sum_us.saturating_sub(earlier.sum_us) }
    }

    /// Returns a quantile (0 to 1), interpolated within its bucket, or `None` if the histogram is
    /// empty.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let mut rank = quantile.clamp(0.0, 1.0) * self.count() as f64;
        for (bucket, count) in self.buckets.iter().map(|count| *count as f64).enumerate() {
            if count > 0.0 && rank <= count {
                let low = bucket.checked_sub(1).map_or(Duration::ZERO, Self::bound);
                return Some(low + (Self::bound(bucket) - low).mul_f64(rank / count));
            }
            rank -= count;
        }
        None
    }
}

impl std::iter::Sum for Histogram {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            buckets: std::array::from_fn(|at| sum.buckets[at] + one.buckets[at]),
            sum_us: sum.sum_us.wrapping_add(one.sum_us),
        })
    }
}

/// The metrics of a core at one moment. Histograms and counters are cumulative since the core
/// started.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CoreMetrics {
    /// The core.
    pub core: CoreId,
    /// The UUID of the node's cluster, once it has one.
    pub cluster_uuid: Option<ClusterUuid>,
    /// The core's counters.
    pub counters: CoreCounters,
    /// Time from appending a proposal to the leader's log until the leader applies it.
    pub commit: Histogram,
    /// Time until a turn's log appends are durable, for each turn that appended.
    pub flush: Histogram,
    /// Time from the arrival of a query until its answer.
    pub query: Histogram,
    /// Time spent applying entries, for each turn or job on disk that applied any.
    pub apply: Histogram,
    /// Latency of requests to the core's service if it records that, and otherwise the sum of `commit`
    /// and `query`.
    pub request: Histogram,
    /// Elections won by the core's replicas.
    pub elections_won: u64,
    /// Proposals waiting to be committed.
    pub proposals_in_flight: u64,
    /// Requests that the core has not dequeued yet.
    pub requests_queued: u64,
    /// Bytes appended to the log and not durable yet.
    pub log_backlog_bytes: u64,
    /// Bytes waiting to be sent to peers.
    pub peer_backlog_bytes: u64,
    /// Maximum bytes for the core's log and snapshots, based on the configuration and the free
    /// space.
    pub disk_limit_bytes: u64,
    /// Whether writes are rejected for lack of space.
    pub disk_is_full: bool,
    /// Whether the disk is unresponsive.
    pub disk_is_stalled: bool,
    /// Whether the log has failed.
    pub log_has_failed: bool,
    /// The nodes that this core cannot reach although other nodes can.
    pub failed_links: Vec<NodeId>,
    /// The shards that have a running replica here.
    pub shards: Vec<ShardMetrics>,
    /// The replicas, including stopped ones, grouped by state, leader and members.
    pub replica_groups: Vec<ReplicaGroup>,
    /// The created shards of this core, and the catalog, that have no replica on this node.
    pub absent_shards: Vec<ShardId>,
    /// The committed entries that each follower lacks, in all shards that this core leads.
    pub follower_lag: BTreeMap<NodeId, u64>,
    /// The nodes that keep failing, each with its number of recent failures.
    pub flapping: Vec<(NodeId, u32)>,
    /// Whether the core is drained, and so declines leadership.
    pub is_drained: bool,
    /// The problem with the time on this node, if there is one.
    pub clock_problem: Option<ClockProblem>,
    /// Why the log has failed, if it has.
    pub log_failure: Option<String>,
    /// Time for which the event loop ran without letting the core's other tasks run.
    pub turn: Histogram,
    /// The balancer's current activity. Reported only by a node's first core.
    pub balancer: Option<Activity>,
    /// Problems with state machines, for at most 64 shards of each kind.
    pub machine_issues: Vec<MachineIssue>,
    /// Why shards that are led here do not switch to the program's machine version.
    pub upgrade_wait: Option<UpgradeWait>,
    /// The metrics of the core's shards by the name of their kind, which is empty if they have none.
    pub kinds: BTreeMap<String, KindMetrics>,
    /// The bytes that the scrub has read.
    pub scrubbed_bytes: u64,
    /// When the scrub last finished a pass, in milliseconds since the Unix epoch. `None` if it never
    /// has, or is off.
    pub scrub_finished_unix_ms: Option<u64>,
    /// The shards with the most calls, time and bytes, each with its kind. They may be listed repeatedly.
    pub top_shards: Vec<(ShardMetrics, String)>,
    /// The nodes that have left a shard whose only voter is here and has not read its data yet. The
    /// value is true if that has failed.
    pub needed_nodes: BTreeMap<NodeId, bool>,
    /// The number of removed replicas here that an only voter may still need.
    pub unreleased_replicas: usize,
}

/// The metrics of the shards of one kind. All but the first three cover only the shards that are led here,
/// so a sum over the cluster counts each shard once.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct KindMetrics {
    /// Running replicas.
    pub replicas: u64,
    /// The memory that the states of those in memory take.
    pub memory_bytes: u64,
    /// An estimate of the space that the states of those on disk take.
    pub disk_bytes: u64,
    /// Timers that have not fired.
    pub timers: u64,
    /// Request ids that are remembered, or that have expired recently.
    pub request_ids: u64,
    /// Messages that wait in outboxes.
    pub messages: u64,
    /// Those of them that have returned, and that their sender's machine has refused.
    pub held_messages: u64,
    /// The size of the feeds.
    pub feed_bytes: u64,
    /// The bytes that retention and trims have dropped from the feeds.
    pub feed_dropped_bytes: u64,
    /// Feeds that refuse writes, because they have reached their limit.
    pub feeds_full: u64,
    /// The largest distance from a stored position to the end of its feed.
    pub reader_lag: u64,
    /// The sums of the state machines' own numbers.
    pub gauges: Gauges,
}

/// A problem with the state machine of a replica that keeps serving.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MachineIssue {
    /// The shard's replicas computed different results or have different states.
    #[non_exhaustive]
    Diverged {
        /// The shard.
        shard: ShardId,
        /// The log index at which the difference was found.
        index: LogIndex,
        /// The nodes that differ from the majority, or all compared nodes if there is none.
        odd: Vec<NodeId>,
    },
    /// The replica's last snapshot failed, so its log grows.
    #[non_exhaustive]
    SnapshotFails {
        /// The shard.
        shard: ShardId,
        /// The cause.
        reason: String,
    },
    /// Since its start, the replica has skipped unreadable commands that entered the log unchecked.
    #[non_exhaustive]
    Skipped {
        /// The shard.
        shard: ShardId,
        /// The number of commands.
        count: u64,
        /// The index of the first command.
        first: LogIndex,
        /// The index of the last command.
        last: LogIndex,
        /// Why the first command could not be read.
        reason: String,
    },
    /// The shard's kind is not replayed, but the replica has run commands that no snapshot covers yet. A
    /// release with other rules would run them again.
    #[non_exhaustive]
    CommandsInLog {
        /// The shard.
        shard: ShardId,
    },
    /// The shard's kind logs outcomes, and its fields are so large that they make each command slow.
    #[non_exhaustive]
    LargeFields {
        /// The shard.
        shard: ShardId,
        /// The name of the machine's type.
        machine: String,
        /// The size of the encoded fields.
        bytes: u64,
    },
    /// Some of the replica's files cannot be read. It keeps serving until it may be rebuilt.
    #[non_exhaustive]
    Unreadable {
        /// The shard.
        shard: ShardId,
        /// The cause.
        reason: String,
    },
    /// The shard is led here and refuses writes, because its feed has reached its limit.
    #[non_exhaustive]
    FeedFull {
        /// The shard.
        shard: ShardId,
    },
    /// The shard is led here, and keeps more events than its default limit, because a reader has not read them.
    #[non_exhaustive]
    ReaderBehind {
        /// The shard.
        shard: ShardId,
        /// The name of the lowest stored position.
        reader: String,
        /// The size of the feed.
        bytes: u64,
    },
    /// The shard has recently met one of its limits, or has refused writes for some time.
    #[non_exhaustive]
    WritesRefused {
        /// The shard.
        shard: ShardId,
        /// The cause of the last refusal.
        reason: String,
    },
    /// The shard is led here, and its next timer is overdue.
    #[non_exhaustive]
    TimersLate {
        /// The shard.
        shard: ShardId,
        /// The time since that timer's deadline.
        delay: Duration,
    },
    /// The shard is led here, and some of its messages do not get through.
    #[non_exhaustive]
    MessagesStuck {
        /// The shard.
        shard: ShardId,
        /// The messages and the cause.
        reason: String,
    },
    /// The program cannot take the replica to its machine version. The old version stays in effect.
    #[non_exhaustive]
    RehearsalFailed {
        /// The shard.
        shard: ShardId,
        /// The program's version.
        version: u32,
        /// The cause.
        reason: String,
        /// Whether an operator has let the other shards switch without this one.
        is_excluded: bool,
    },
}

/// How far a replica has come with the [machine version](coracle_shard::machine::versions) of its program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum UpgradeState {
    /// The version is in effect, and no work is left.
    None,
    /// The rehearsal has not ended yet.
    Rehearsing,
    /// The replica is ready for the switch.
    Passed,
    /// The last rehearsal has failed. See [`MachineIssue::RehearsalFailed`].
    Failed,
    /// Tables are being filled before the switch, or converted and removed after it.
    Working,
}

/// The reason why a new [machine version](coracle_shard::machine::versions) has to wait. The causes that need an
/// operator sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum UpgradeWait {
    /// This replica's rehearsal has failed.
    Failed(NodeId, ShardId),
    /// This replica is suspended or stopped, or did not start.
    Unusable(NodeId, ShardId),
    /// This node does not answer.
    Silent(NodeId),
    /// This node's program has an older version.
    OldProgram(NodeId),
    /// The programs of these nodes have the same version, but other types or changes to tables.
    OtherBuild(NodeId, NodeId),
    /// This replica has not finished its rehearsal.
    Rehearsal(NodeId, ShardId),
}

/// Replicas of one core that have the same state, leader and members.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReplicaGroup {
    /// The shards of the replicas.
    pub shards: Vec<ShardId>,
    /// Their state.
    pub state: ReplicaState,
    /// Why they have stopped. Given only for a core's first few stopped replicas.
    pub reason: Option<String>,
    /// Their leader, if they know one.
    pub leader: Option<NodeId>,
    /// Whether they are suspended, and have used up their share of the disk. Their shards cannot
    /// rely on them for writes.
    pub is_full: bool,
    /// Whether their states are on disk.
    pub is_on_disk: bool,
    /// The voters. In a joint configuration, the incoming voters.
    pub voters: NodeSet,
    /// In a joint configuration, the outgoing voters.
    pub outgoing: NodeSet,
    /// The learners.
    pub learners: NodeSet,
}

/// How far a replica takes part in its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ReplicaState {
    /// It has a leader, and stores and applies entries about as fast as the shard commits them.
    CaughtUp,
    /// It lacks committed entries, or has no leader.
    Behind,
    /// It is new or has lost its data, and does not vote yet.
    Recovering,
    /// It has stopped.
    Stopped,
    /// It stores entries and votes, but its program cannot read what it has to apply next.
    Suspended,
}

/// The metrics of one replica.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ShardMetrics {
    pub(crate) next_timer: Option<[u64; 3]>,
    /// The shard.
    pub shard: ShardId,
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Log entries that are not applied yet.
    pub unapplied: u64,
    /// Whether the replica has a leader, and stores and applies entries about as fast as the shard
    /// commits them.
    pub is_caught_up: bool,
    /// Size of the replica's entries on disk, if sizes were requested.
    pub log_bytes: Option<u64>,
    /// Size of the replica's newest snapshot, if sizes were requested.
    pub snapshot_bytes: Option<u64>,
    /// The newest [machine version](coracle_shard::machine::versions) that this node's program supports.
    pub machine_version: u32,
    /// The machine version in effect, as far as this replica has applied the log.
    pub version_in_effect: u32,
    /// The replica's progress towards the program's version.
    pub upgrade: UpgradeState,
    /// Whether other shards may switch although this replica has not passed its rehearsal.
    pub is_excluded: bool,
    /// The commands that it has appended as the leader, and the queries that it has answered.
    pub calls: u64,
    /// The time for which its state machine has run. On disk, that includes waiting for reads.
    pub busy: Duration,
    /// The rate of `calls` in the last 10 to 20 seconds.
    pub calls_per_minute: u64,
    /// The rate of `busy` in the same time.
    pub busy_per_minute: Duration,
    /// An estimate of the size of its state, including its feed.
    pub state_bytes: u64,
    pub(crate) was_checked: bool,
}

/// Returns the deadline and the id of a replica's next timer, and the id of its newest one.
#[must_use]
pub fn next_timer(replica: &ShardMetrics) -> Option<[u64; 3]> {
    replica.next_timer
}

/// Returns true if a replica has applied commands that a leader has checked.
#[must_use]
pub fn was_checked(replica: &ShardMetrics) -> bool {
    replica.was_checked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_belong_to_their_buckets() {
        for (us, bucket) in
            [(0, 0), (8, 0), (9, 1), (16, 1), (17, 2), (8 << 20, 20), (u64::MAX, 21)]
        {
            let mut histogram = Histogram::default();
            histogram.record(Duration::from_micros(us), 3);
            assert_eq!(histogram.buckets[bucket], 3, "{us} us");
        }
    }

    #[test]
    fn quantiles_of_an_interval_ignore_what_came_before() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        histogram.record(Duration::from_secs(1), 1000);
        let earlier = histogram;
        histogram.record(Duration::from_micros(100), 10);
        assert_eq!(histogram.since(&earlier).quantile(0.5), Some(Duration::from_micros(96)));
        assert!(histogram.quantile(0.5) > Some(Duration::from_millis(500)));
    }
}
