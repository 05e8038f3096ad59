//! A leader's replication progress and flow control for one follower.
//!
//! A follower is in one of four states:
//!
//! * **probe**: the point at which the logs agree is unknown. One message at a time tests one
//!   position.
//! * **replicate**: the follower accepted the last probe. Messages are pipelined within a window of
//!   messages and bytes, so `next` runs ahead of `matched`. Evicted entries are requested one
//!   *fetch* at a time, and sent when they arrive.
//! * **snapshot**: the follower needs compacted entries (`next <= base`). It gets only heartbeats
//!   and a snapshot offer. The offer stays the same while the follower responds, because a follower
//!   that is slower than the leader's snapshot interval would otherwise restart forever. Only an
//!   acknowledgement that reaches the base ends this state. Rejections, late acknowledgements and
//!   lost connections say nothing about the snapshot.
//! * **paused**: the follower gets only heartbeats. See `full_followers.rs`.
//!
//! Two indexes track a follower. `matched` determines where sending continues. `counted` is the
//! index that it acknowledged *as a member*, and is the only input to the commit index. See
//! `recovery.rs`.
//!
//! Many shards share a connection, so it can be full although a window is not. The leader then takes
//! back the appends that did not fit, and sends no entries until the connection has room.
//!
//! The batch size adapts like TCP's congestion window: each acknowledged full batch adds a step,
//! and each sign of loss halves it.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use coracle_base::collections::on_demand::Empty;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_wal::sometimes;

use crate::config::Config;
use crate::limits::PROMOTION_ENTRIES_BEHIND_MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The leader is searching for the index at which the logs agree. `waiting` is set while a
    /// probe is in flight. Nothing more is sent until the probe or a heartbeat is answered.
    Probe {
        waiting: bool,
    },
    Replicate,
    /// `offer` is the index and term of the offered snapshot. It is `None` while the follower is
    /// silent or no snapshot is available.
    Snapshot {
        offer: Option<(LogIndex, Term)>,
    },
    Paused,
}

/// The state of the disk read for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fetching {
    Idle,
    /// A fetch from this index is in progress.
    Since(LogIndex),
    /// The fetch failed, and is retried at the next periodic heartbeat.
    Failed,
}

/// A log entry that restores the voting status of a follower that lost its data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Readmitting {
    pub(super) incarnation: u64,
    /// The index of the entry.
    pub(super) index: LogIndex,
    /// The number of periodic heartbeats since the readmission entry was both committed and
    /// acknowledged by the follower.
    pub(super) beats: u32,
}

/// Append messages that are sent and not acknowledged, oldest first.
#[derive(Clone, Debug, Default)]
struct Inflight {
    /// The last entry index and the size in bytes of each message.
    messages: VecDeque<(LogIndex, usize)>,
    bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Progress {
    /// The highest index that the follower has acknowledged as durable.
    pub(super) matched: LogIndex,
    /// The highest index that the follower acknowledged while it was not recovering from data loss.
    /// Only this index counts towards commits. It exceeds `matched` only through late
    /// acknowledgements.
    pub(super) counted: LogIndex,
    /// The next index to send.
    pub(super) next: LogIndex,
    /// The commit index that the follower was sent last, other than with a heartbeat.
    pub(super) announced: LogIndex,
    pub(super) state: State,
    /// The time of the last message from the follower.
    pub(super) contact: Duration,
    /// The time of the last message that the follower sent while it was not recovering from data
    /// loss.
    pub(super) member_contact: Duration,
    /// Set while the follower is recovering from data loss, to the random id (incarnation) that it
    /// chose after the loss.
    pub(super) recovering: Option<u64>,
    /// The commit index at the previous periodic heartbeat. A follower that lost its data must
    /// reach this index before the leader restores its voting status.
    pub(super) goal: Option<LogIndex>,
    pub(super) readmitting: Option<Readmitting>,
    pub(super) fetching: Fetching,
    /// Whether the follower has installed the offered snapshot, but has not yet been sent all later
    /// entries.
    pub(super) follows_snapshot: bool,
    /// The newest heartbeat round that the follower has answered. Used to confirm reads.
    pub(super) round: u64,
    /// The newest heartbeat round that the follower answered with a lease promise. See `lease.rs`.
    pub(super) quiet_round: u64,
    /// Whether the follower reported that it is quiescent, and has not been woken since.
    pub(super) quiescent: bool,
    /// Whether the shard may quiesce without the follower, however recent its last reply.
    pub(super) is_given_up: bool,
    /// The leader priority that the follower last reported.
    pub(super) priority: i8,
    /// Whether it has reported one in this term.
    pub(super) has_priority: bool,
    /// Whether an append was answered since the last periodic heartbeat.
    pub(super) answered: bool,
    /// Whether no append was answered between the last two periodic heartbeats, so messages in
    /// flight may be lost.
    pub(super) stalled: bool,
    /// Whether an append was sent since the last periodic heartbeat was due.
    pub(super) has_sent: bool,
    /// How many more periodic heartbeats may be left out. None may until the follower has answered
    /// one, which tells its priority.
    pub(super) heartbeats_spare: u8,
    /// How many periodic heartbeats were due since the last one that was sent, including it. Zero
    /// once the follower has answered a heartbeat.
    pub(super) unanswered_beats: u8,
    /// Whether entries wait for room on the connection.
    pub(super) awaits_room: bool,
    /// See [`Raft::hold_back`](crate::replica::Raft::hold_back).
    pub(super) is_held_back: bool,
    inflight: Inflight,
    batch_bytes: usize,
    /// [`Config::append_bytes_min`].
    batch_bytes_min: usize,
}

/// Placeholder progress for the peers of a non-leader, which does not track replication.
const UNUSED: Progress = Progress {
    matched: LogIndex(0),
    counted: LogIndex(0),
    next: LogIndex(1),
    announced: LogIndex(0),
    state: State::Probe { waiting: false },
    contact: Duration::ZERO,
    member_contact: Duration::ZERO,
    recovering: None,
    goal: None,
    readmitting: None,
    fetching: Fetching::Idle,
    follows_snapshot: false,
    round: 0,
    quiet_round: 0,
    quiescent: false,
    is_given_up: false,
    priority: 0,
    has_priority: false,
    answered: false,
    stalled: false,
    has_sent: false,
    heartbeats_spare: 0,
    unanswered_beats: 0,
    awaits_room: false,
    is_held_back: false,
    inflight: Inflight { messages: VecDeque::new(), bytes: 0 },
    batch_bytes: 0,
    batch_bytes_min: 0,
};

impl Default for Progress {
    fn default() -> Self {
        UNUSED
    }
}

impl Empty for Progress {
    fn empty() -> &'static Self {
        static EMPTY: Progress = UNUSED;
        &EMPTY
    }
}

impl Progress {
    /// Creates the progress for the start of a term, when a probe must find where the logs agree.
    pub(super) fn new(last_index: LogIndex, now: Duration, config: &Config) -> Self {
        Self {
            next: last_index.next(),
            contact: now,
            member_contact: now,
            batch_bytes: config.append_bytes_min,
            batch_bytes_min: config.append_bytes_min,
            ..UNUSED
        }
    }

    /// Frees the spare capacity of the in-flight window.
    pub(super) fn rest(&mut self) {
        self.inflight.messages.shrink_to_fit();
    }

    /// Returns the follower's status.
    pub(super) fn status(&self, id: NodeId, membership: Membership) -> FollowerStatus {
        FollowerStatus {
            id,
            membership,
            matched: self.matched,
            next: self.next,
            replicating: self.state == State::Replicate,
            snapshot: matches!(self.state, State::Snapshot { .. } | State::Paused),
            returning: self.recovering,
            inflight_messages: self.inflight.messages.len(),
            inflight_bytes: self.inflight.bytes,
            contact: self.contact,
            round: self.round,
        }
    }

    /// Returns the bytes of entries that the next message may carry, or `None` if nothing may be
    /// sent now.
    #[inline]
    pub(super) fn budget(&self, config: &Config) -> Option<usize> {
        match self.state {
            _ if self.awaits_room => None,
            State::Probe { waiting: true } | State::Snapshot { .. } | State::Paused => None,
            State::Probe { waiting: false } => {
                Some(self.batch_bytes.min(config.inflight_bytes_max))
            }
            State::Replicate => {
                let room = config.inflight_bytes_max.saturating_sub(self.inflight.bytes);
                let full = self.inflight.messages.len() >= config.inflight_messages_max;
                sometimes!(window_full_bytes, room == 0);
                (room > 0 && !full).then_some(self.batch_bytes.min(room))
            }
        }
    }

    /// Returns true if the follower was sent the entries up to `commit`, but not that index.
    #[inline]
    pub(super) fn lacks_commit(&self, commit: LogIndex) -> bool {
        self.announced < commit
            && commit < self.next
            && self.state == State::Replicate
            && !self.quiescent
    }

    /// Records that entries up to `last`, of `bytes` in total, were sent.
    #[inline]
    pub(super) fn sent(&mut self, last: LogIndex, bytes: usize) {
        self.has_sent = true;
        match &mut self.state {
            State::Probe { waiting } => *waiting = true,
            State::Replicate => {
                if bytes > 0 {
                    self.next = last.next();
                    self.inflight.messages.push_back((last, bytes));
                    self.inflight.bytes += bytes;
                }
            }
            State::Snapshot { .. } | State::Paused => {}
        }
    }

    /// Records that the entries after `prev` were not [sent](Self::sent) after all, because the
    /// connection is full.
    pub(super) fn take_back(&mut self, prev: LogIndex) {
        match &mut self.state {
            State::Probe { waiting } => *waiting = false,
            State::Replicate => {
                self.next = self.next.min(prev.max(self.matched).next());
                let Inflight { messages, bytes } = &mut self.inflight;
                let sent = messages.partition_point(|(last, _)| *last <= prev);
                *bytes -= messages.drain(sent..).map(|(_, bytes)| bytes).sum::<usize>();
            }
            State::Snapshot { .. } | State::Paused => return,
        }
        self.awaits_room = true;
    }

    /// Returns the bytes of entries that may be fetched now.
    pub(super) fn fetch_budget(&self, config: &Config) -> usize {
        let room = config.inflight_bytes_max.saturating_sub(self.inflight.bytes);
        room.min(config.fetch_bytes_max)
    }

    /// Enters the snapshot state with `offer`, because the follower needs compacted entries.
    pub(super) fn needs_snapshot(&mut self, offer: Option<(LogIndex, Term)>) {
        self.reset_window();
        self.fetching = Fetching::Idle;
        self.follows_snapshot = false;
        self.state = State::Snapshot { offer };
    }

    /// Stops sending entries and offers.
    pub(super) fn pause(&mut self) {
        self.needs_snapshot(None);
        self.state = State::Paused;
    }

    /// Lets a probe find out what a paused follower has.
    pub(super) fn end_pause(&mut self) {
        if self.state == State::Paused {
            self.probe_again();
        }
    }

    /// Resets the progress of a follower that has lost all acknowledged entries.
    ///
    /// The next index moves back to `last_index` unless it is already lower. The next probe then
    /// has an entry to carry, even if the leader is idle.
    pub(super) fn restart_for_recovery(&mut self, incarnation: u64, last_index: LogIndex) {
        (self.matched, self.counted) = (LogIndex(0), LogIndex(0));
        self.recovering = Some(incarnation);
        self.goal = None;
        self.follows_snapshot = false;
        if !matches!(self.state, State::Snapshot { .. }) {
            self.next = self.next.min(last_index);
            self.probe_again();
        }
    }

    /// Handles an acknowledgement up to `matched`. `base` is the base of the leader's log.
    #[inline]
    pub(super) fn accepted(&mut self, matched: LogIndex, base: LogIndex, config: &Config) {
        let old = matched < self.matched;
        self.matched = self.matched.max(matched);
        match self.state {
            State::Probe { .. } if old => {} // a duplicate from before the probe
            State::Probe { .. } => {
                self.state = State::Replicate;
                self.next = self.matched.next();
            }
            State::Replicate => {
                self.next = self.next.max(self.matched.next());
                self.free_inflight(config);
            }
            State::Snapshot { offer } if self.matched >= base => {
                self.follows_snapshot = offer.is_some_and(|(index, _)| self.matched >= index);
                self.state = State::Replicate;
                self.next = self.matched.next();
            }
            // The follower has the snapshot, but the log has since been compacted beyond it.
            State::Snapshot { offer: Some((index, _)) } if matched >= index => {
                sometimes!(snapshot_outrun);
                self.next = self.matched.next();
                self.state = State::Snapshot { offer: None };
            }
            State::Snapshot { .. } => {
                sometimes!(snapshot_ack_below_base);
            }
            State::Paused => self.next = self.next.max(self.matched.next()),
        }
    }

    /// Handles a rejection: the follower lacks the entry at `prev`, and the logs do not agree above
    /// `agree`. Returns true if the rejection is current and `next` moved back.
    ///
    /// A follower that rejects an index that it had acknowledged has lost data. An immediate retry
    /// would loop at network speed, so nothing more is sent until another message arrives from it.
    pub(super) fn rejected(&mut self, prev: LogIndex, agree: LogIndex) -> bool {
        let current = prev > self.matched
            && match self.state {
                State::Probe { .. } => prev == self.next.prev(),
                State::Replicate => true,
                State::Snapshot { .. } | State::Paused => false,
            };
        sometimes!(reject_of_acknowledged, prev <= self.matched);
        if !current {
            return false;
        }
        self.next = prev.min(agree.next()).max(self.matched.next());
        self.probe_again();
        true
    }

    /// Handles a lost connection, which loses all messages in flight. Nothing is sent until the
    /// follower responds again.
    ///
    /// An unanswered probe is repeated at the same index. `matched` is 0 before the first reply, so
    /// going back to it would send the whole log.
    pub(super) fn unreachable(&mut self) {
        if let State::Snapshot { .. } | State::Paused = self.state {
            return; // a partially pulled snapshot is kept
        }
        if self.state == State::Replicate {
            self.next = self.matched.next();
        }
        self.probe_again();
        self.state = State::Probe { waiting: true };
    }

    /// Allows the next probe although the last one is unanswered.
    pub(super) fn resume(&mut self) {
        if let State::Probe { waiting } = &mut self.state {
            *waiting = false;
        }
    }

    fn probe_again(&mut self) {
        sometimes!(back_to_probe, self.state == State::Replicate);
        self.batch_bytes = (self.batch_bytes / 2).max(self.batch_bytes_min);
        self.reset_window();
        self.state = State::Probe { waiting: false };
    }

    fn reset_window(&mut self) {
        self.inflight.messages.clear();
        (self.inflight.bytes, self.awaits_room) = (0, false);
    }

    fn free_inflight(&mut self, config: &Config) {
        while let Some((last, bytes)) = self.inflight.messages.front().copied()
            && last <= self.matched
        {
            self.inflight.messages.pop_front();
            self.inflight.bytes -= bytes;
            // Raise the batch size limit only if the acknowledged message used more than half of
            // it.
            if bytes * 2 > self.batch_bytes {
                self.batch_bytes =
                    (self.batch_bytes + self.batch_bytes_min).min(config.append_bytes_max);
            }
        }
    }
}

/// A leader's view of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The follower.
    pub id: NodeId,
    /// The follower's role in the configuration.
    pub membership: Membership,
    /// The highest index that the follower has acknowledged.
    pub matched: LogIndex,
    /// The next index to send.
    pub next: LogIndex,
    /// Whether entries are pipelined without waiting for acknowledgements.
    pub replicating: bool,
    /// Whether the follower needs a snapshot before it can receive entries. See
    /// [`Raft::offered`](crate::replica::Raft::offered).
    pub snapshot: bool,
    /// Set while the follower is recovering from data loss and does not count towards quorums. The
    /// value is the random id (incarnation) that it chose after the loss.
    pub returning: Option<u64>,
    /// The number of unacknowledged append messages.
    pub inflight_messages: usize,
    /// The size of the entries in the unacknowledged messages, including the fixed overhead per
    /// entry.
    pub inflight_bytes: usize,
    /// The time of the last message from the follower, on the clock that `Event::Tick` reports.
    pub contact: Duration,
    /// The newest heartbeat round that the follower has answered, or 0 if there is none in this
    /// term.
    pub round: u64,
}

/// A node's role in the leader's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// The node votes and counts towards quorums.
    Voter,
    /// The node only receives entries.
    Learner,
    /// The node was removed, and is being notified.
    Leaving,
}

/// The leader's view of whether a node can become a voter without delaying commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The node is keeping up, or is already a voter.
    Ready,
    /// The node is not a member. Add it as a learner first.
    Stranger,
    /// The node has been silent for an election timeout.
    Silent,
    /// The node is joining or has lost its data, and does not count towards quorums yet.
    Returning,
    /// The node needs a snapshot, or its log position is unknown.
    Catching,
    /// The node lacks too many committed entries.
    Behind {
        /// The number of committed entries that it lacks.
        entries: u64,
    },
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => write!(f, "it is ready"),
            Self::Stranger => write!(f, "it is not a member; add it as a learner first"),
            Self::Silent => {
                write!(f, "it is not responding; check that it is running and reachable")
            }
            Self::Returning => {
                write!(f, "it has just joined and does not count yet toward a quorum; try again")
            }
            Self::Catching => write!(f, "it is still receiving a snapshot or the log"),
            Self::Behind { entries } => write!(
                f,
                "it lacks {entries} committed entries, at most {PROMOTION_ENTRIES_BEHIND_MAX} are \
                 allowed; try again when it has caught up"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{APPEND_BYTES_MAX, APPEND_BYTES_MIN};

    fn replicating(config: &Config) -> Progress {
        let mut progress = Progress::new(LogIndex(10), Duration::ZERO, config);
        progress.accepted(LogIndex(10), LogIndex(0), config);
        assert_eq!(progress.state, State::Replicate);
        progress
    }

    fn config() -> Config {
        Config::new(NodeId(1), vec![NodeId(1), NodeId(2)], 0)
    }

    #[test]
    fn the_window_closes_on_messages_and_on_bytes() {
        let config = Config { inflight_messages_max: 2, inflight_bytes_max: 1000, ..config() };
        let mut progress = replicating(&config);
        progress.sent(LogIndex(11), 10);
        assert_eq!(progress.budget(&config), Some(990));
        progress.sent(LogIndex(12), 10);
        assert_eq!(progress.budget(&config), None, "two messages are out");
        progress.accepted(LogIndex(11), LogIndex(0), &config);
        progress.sent(LogIndex(13), 990);
        assert_eq!(progress.budget(&config), None, "1000 bytes are out");
        progress.accepted(LogIndex(13), LogIndex(0), &config);
        assert_eq!(progress.budget(&config), Some(1000));
    }

    #[test]
    fn appends_that_are_taken_back_leave_the_window_and_wait() {
        let config = Config { inflight_bytes_max: 1000, ..config() };
        let mut progress = replicating(&config);
        [12, 14, 16].into_iter().for_each(|last| progress.sent(LogIndex(last), 100));
        [12, 14].into_iter().for_each(|prev| progress.take_back(LogIndex(prev)));
        assert_eq!((progress.next, progress.budget(&config)), (LogIndex(13), None));
        progress.awaits_room = false;
        assert_eq!(progress.budget(&config), Some(900));

        progress.take_back(LogIndex(10));
        progress.unreachable();
        progress.resume();
        assert_eq!(progress.budget(&config), Some(1000), "a new connection has room");
    }

    #[test]
    fn the_batch_grows_with_full_messages_and_halves_on_loss() {
        let config = config();
        let mut progress = replicating(&config);
        let mut last = 10;
        let mut send = |progress: &mut Progress, bytes| {
            last += 1;
            progress.sent(LogIndex(last), bytes);
            progress.accepted(LogIndex(last), LogIndex(0), &config);
            progress.budget(&config)
        };
        assert_eq!(send(&mut progress, 100), Some(APPEND_BYTES_MIN), "a small one proves nothing");
        assert_eq!(send(&mut progress, APPEND_BYTES_MIN), Some(2 * APPEND_BYTES_MIN));
        for _ in 0..50 {
            send(&mut progress, APPEND_BYTES_MAX);
        }
        assert_eq!(progress.budget(&config), Some(APPEND_BYTES_MAX));
        assert!(progress.rejected(LogIndex(100), LogIndex(80)));
        assert_eq!(progress.budget(&config), Some(APPEND_BYTES_MAX / 2));
        for _ in 0..50 {
            progress.unreachable();
        }
        progress.resume();
        assert_eq!(progress.budget(&config), Some(APPEND_BYTES_MIN));
    }

    #[test]
    fn a_lost_connection_does_not_send_the_whole_log_again() {
        let config = config();
        let mut progress = Progress::new(LogIndex(1000), Duration::ZERO, &config);
        progress.unreachable();
        assert_eq!(progress.next, LogIndex(1001), "not from 1, although nothing is acknowledged");
        progress.accepted(LogIndex(1001), LogIndex(0), &config);
        progress.sent(LogIndex(1010), 10);
        progress.unreachable();
        assert_eq!(progress.next, LogIndex(1002));
    }

    #[test]
    fn a_rejection_never_moves_below_what_is_acknowledged() {
        let config = config();
        let mut progress = replicating(&config);
        progress.sent(LogIndex(20), 10);
        assert!(!progress.rejected(LogIndex(10), LogIndex(3)), "position 10 is acknowledged");
        assert!(progress.rejected(LogIndex(20), LogIndex(3)));
        assert_eq!(progress.next, LogIndex(11));
        assert!(!progress.rejected(LogIndex(20), LogIndex(3)), "the probe asks for 10, not 20");
        progress.sent(LogIndex(11), 10);
        assert!(
            !progress.rejected(LogIndex(10), LogIndex(3)),
            "what was acknowledged is lost there"
        );
        assert_eq!(progress.budget(&config), None, "and is not asked for again at once");
    }
}
