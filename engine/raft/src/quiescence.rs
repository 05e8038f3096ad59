//! Quiescence: the replicas of an idle shard stop ticking and sending, so the shard costs nothing.
//!
//! Disabled unless [`Config::quiesce`](crate::config::Config::quiesce) is set, because it requires the
//! replica's caller to detect and report silent nodes ([`Event::PeerSuspected`],
//! [`Event::PeerDoubted`]).
//!
//! # Protocol
//! A shard is **idle** ([`Raft::is_idle`]) if the leader's whole log is durable, committed and
//! acknowledged by every member; no read, transfer or reconfiguration is in progress; and no member
//! is recovering, leaving or preferred as leader. After [`QUIESCE_BEATS`] idle heartbeat intervals,
//! the leader sends [`Quiesce`] with its heartbeats. A follower whose log is durable and committed
//! up to the same last index **quiesces** and replies with [`Quiesced`]. It gets no more
//! heartbeats, while the other followers still do. When all members are quiescent, the leader
//! quiesces too. If a majority is quiescent, the leader does not wait for a member that has been
//! silent for [`QUIESCE_ABSENT_TIMEOUTS`] election timeouts.
//!
//! A **quiescent** replica ignores ticks. Its caller may skip them, but must send a tick before any
//! other event. Node liveness replaces shard heartbeats: a quiescent follower considers its leader
//! alive unless the caller suspects the leader's *node*, and the leader treats quiescent followers
//! in the same way.
//!
//! A replica **wakes** on any event except ticks and durability reports. A leader that wakes sends
//! heartbeats immediately, which wake the followers, and treats its quiescent followers as just
//! contacted. A follower that is woken by anything but its leader sends a negative [`Quiesced`],
//! which wakes the leader. The follower's timers then depend on the cause:
//!
//! - *The leader's node is suspected.* A new random election timeout runs from the last contact
//!   with that node. A dead node is therefore detected as early as with per-shard heartbeats, and
//!   the elections are likewise spread over an election timeout. The follower no longer considers
//!   the leader alive.
//! - *Any other cause.* The follower considers its leader alive for [`WAKING_INTERVALS`] heartbeat
//!   intervals, long enough for the leader to wake and respond. Its election timer restarts.
//!
//! # Safety
//! Raft's guarantees do not depend on when ticks arrive, or whether they do, so a quiescent replica
//! is just a slow one. [`Quiesce`] and [`Quiesced`] change no log, vote, commit index or read
//! round, and carry a term like all messages. **Leases** do depend on time, and quiescence does not
//! affect them. A lease starts when a round of *heartbeats* is sent. A quiescent leader sends none,
//! so its lease expires and the next read needs a round. Contact with a follower's node does not
//! extend a lease. A follower's lease promise runs from its last heartbeat reply. The follower
//! needs ticks until the promise ends ([`Raft::needs_ticks`]), even while quiescent, and neither
//! waking nor a suspicion shortens it.
//!
//! # Liveness
//! A core with many shards spreads these wakeups over time (`core/wakeups.rs`).
//!
//! - **The leader's node dies, or its connection breaks**: the node is suspected, and its followers
//!   wake.
//! - **A follower's node dies**: the leader wakes, and keeps sending heartbeats in case the node
//!   returns.
//! - **A wakeup is lost**: an active follower without heartbeats campaigns, and its requests wake
//!   all quiescent replicas. But a learner cannot campaign, and a leader may have halted or been
//!   deposed without this follower's knowledge. So with each node heartbeat, the callers on two
//!   nodes compare, by shard and term, which followers on one node are quiescent under leaders on
//!   the other. After a lasting mismatch the peer is *doubted*: the followers' side wakes all
//!   quiescent followers of that node, and reports their terms to it.
//! - **A process restarts**: it has a new connection, and [`Event::PeerReachable`] wakes the
//!   replicas that depended on the old one.
//!
//! [`Event::PeerSuspected`]: crate::ready::Event::PeerSuspected
//! [`Event::PeerDoubted`]: crate::ready::Event::PeerDoubted
//! [`Raft::is_idle`]: crate::replica::Raft::is_idle
//! [`Quiesce`]: crate::message::Quiesce
//! [`Quiesced`]: crate::message::Quiesced
//! [`QUIESCE_ABSENT_TIMEOUTS`]: crate::limits::QUIESCE_ABSENT_TIMEOUTS
//! [`WAKING_INTERVALS`]: crate::limits::WAKING_INTERVALS
//! [`Raft::needs_ticks`]: crate::replica::Raft::needs_ticks
//! [`Event::PeerReachable`]: crate::ready::Event::PeerReachable

use crate::limits::QUIESCE_BEATS;

/// A replica's progress towards quiescence.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quiescence {
    pub(super) quiescent: bool,
    /// The number of periodic heartbeats that the leader has sent since the shard became idle.
    idle_intervals: u8,
}

impl Quiescence {
    /// Makes the replica active. Returns true if it was quiescent.
    pub(super) fn wake(&mut self) -> bool {
        std::mem::take(&mut self.quiescent)
    }

    pub(super) fn count_idle_interval(&mut self) {
        self.idle_intervals = self.idle_intervals.saturating_add(1);
    }

    /// Makes one more idle interval enough.
    pub(super) fn hurry(&mut self) {
        self.idle_intervals = self.idle_intervals.max(QUIESCE_BEATS as u8 - 1);
    }

    pub(super) fn reset_idle_intervals(&mut self) {
        self.idle_intervals = 0;
    }

    /// Returns true if the shard has been idle long enough to quiesce.
    pub(super) fn is_due(self) -> bool {
        u32::from(self.idle_intervals) >= QUIESCE_BEATS
    }
}
