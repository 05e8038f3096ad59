//! Raft messages and log entries.

use std::num::NonZeroU64;

use bytes::Bytes;
use coracle_base::{LogIndex, NodeId, Term};

/// The kind of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// Proposed by the application; given to its state machine.
    Normal,
    /// Appended by a leader that needs an entry to commit, such as the first of its term. Empty,
    /// unless it holds an instruction for the engine. Never given to a state machine.
    Noop,
    /// Restores the voting status of a replica that had lost its data. See [`Readmission`]. Never
    /// given to a state machine.
    Readmission,
    /// Holds the shard's complete new [`Configuration`](crate::membership::Configuration),
    /// encoded. Never given to a state machine.
    Reconfiguration,
}

/// The payload of an [`EntryKind::Readmission`] entry. A replica that lost its data becomes a
/// [`VotingStatus::Member`] again when it commits such an entry with its own node id and the random
/// id (incarnation) that it chose after the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Readmission {
    /// The replica.
    pub node: NodeId,
    /// The random id that the replica chose when it restarted without data.
    pub incarnation: u64,
}

impl Readmission {
    /// The size of the payload in bytes.
    pub const BYTES: usize = 16;

    /// Encodes the node and the incarnation, both little-endian.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.node.0.to_le_bytes());
        bytes[8..].copy_from_slice(&self.incarnation.to_le_bytes());
        Bytes::copy_from_slice(&bytes)
    }

    /// Decodes a payload. Returns `None` if its length is wrong.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (node, incarnation) = payload.split_first_chunk()?;
        let incarnation = incarnation.try_into().ok()?;
        let node = NodeId(u64::from_le_bytes(*node));
        Some(Self { node, incarnation: u64::from_le_bytes(incarnation) })
    }
}

/// Whether a replica votes and counts towards quorums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VotingStatus {
    /// The replica votes and counts towards quorums.
    #[default]
    Member,
    /// The replica is recovering after losing its data, including its votes and acknowledgements.
    ///
    /// It accepts entries and snapshots, but neither votes nor counts towards quorums until it is
    /// readmitted. The value is its incarnation, chosen at random when it restarted.
    Returning(u64),
}

impl VotingStatus {
    /// The [`VotingStatus::Returning`] value of a damaged replica, whose log cannot be trusted
    /// until it is reset. It uses 0, which no replica picks as its random incarnation id. Used only
    /// in hard states.
    pub const DAMAGED: Self = Self::Returning(0);

    /// The [`VotingStatus::Returning`] value of a replica that was removed from its shard, and whose
    /// data is obsolete. No replica picks this incarnation id either.
    pub const FREED: Self = Self::Returning(u64::MAX);
}

/// One entry of a shard's log. Clones share the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Term of the leader that appended it.
    pub term: Term,
    /// The entry's index in the log.
    pub index: LogIndex,
    /// The kind of entry.
    pub kind: EntryKind,
    /// The proposed data.
    pub payload: Bytes,
}

impl Entry {
    /// Returns the size that counts towards flow control and memory limits: the payload plus a
    /// fixed overhead. The overhead ensures that these limits also bound the number of tiny
    /// entries.
    #[must_use]
    pub fn cost(&self) -> usize {
        self.payload.len() + coracle_base::limits::ENTRY_COST_BYTES
    }
}

/// The state, besides the entries, that must survive a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest term this replica has taken part in.
    pub term: Term,
    /// The candidate that this replica voted for in `term`.
    pub vote: Option<NodeId>,
    /// An index known to be committed. This is a hint that lets a restarted replica apply entries
    /// early, and is only stored along with other writes.
    pub commit: LogIndex,
    /// Whether the replica may vote and count towards quorums.
    pub standing: VotingStatus,
}

impl HardState {
    /// Creates a hard state.
    #[must_use]
    pub fn new(term: Term, vote: Option<NodeId>, commit: LogIndex, status: VotingStatus) -> Self {
        Self { term, vote, commit, ..Self::default() }.with_voting_status(status)
    }
}

/// An entry that the sender knows to be committed, in any term.
///
/// A replica that has this entry also has all earlier entries, and can commit them. Election
/// messages carry the mark, so replicas learn the previous commit index without waiting for the new
/// leader's first commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitMark {
    /// The entry's index, or 0 if nothing is committed.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
}

/// Asks whether a vote would be granted, without changing any replica's term (Raft thesis, 9.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreVote {
    /// The term the sender would campaign in: its own plus one.
    pub term: Term,
    /// Index of the sender's last entry.
    pub last_index: LogIndex,
    /// Term of the sender's last entry.
    pub last_term: Term,
    /// The sender's last committed entry.
    pub committed: CommitMark,
}

/// Answers a [`PreVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreVoteReply {
    /// If granted, the term asked for; if refused, the voter's own term.
    pub term: Term,
    /// Whether the voter would grant its vote.
    pub granted: bool,
    /// The sender's last committed entry.
    pub committed: CommitMark,
}

/// Asks for a vote (Raft paper, RequestVote).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The term the sender is a candidate in.
    pub term: Term,
    /// Index of the sender's last entry.
    pub last_index: LogIndex,
    /// Term of the sender's last entry.
    pub last_term: Term,
    /// Whether the previous term's leader asked the sender to campaign ([`TimeoutNow`]). If so,
    /// voters answer even though they are in contact with that leader.
    pub transfer: bool,
    /// The sender's last committed entry.
    pub committed: CommitMark,
    /// A random id that is unique to this election attempt, which the reply echoes.
    pub candidacy: Option<NonZeroU64>,
    /// Whether the request was sent before the sender's own vote was durable. If so, a crash can
    /// make the sender forget that it campaigned in this term.
    pub early: bool,
}

/// Answers a [`Vote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteReply {
    /// The voter's term.
    pub term: Term,
    /// Whether the vote is granted; if so, the vote is durable.
    pub granted: bool,
    /// The sender's last committed entry.
    pub committed: CommitMark,
    /// [`Vote::candidacy`] of the request.
    pub candidacy: Option<NonZeroU64>,
}

/// Entries that follow `(prev_term, prev_index)` (Raft paper, AppendEntries). An empty append
/// checks whether the receiver has that position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The leader's term.
    pub term: Term,
    /// Index of the entry before the first one sent.
    pub prev_index: LogIndex,
    /// Term of the entry before the first one sent.
    pub prev_term: Term,
    /// The leader's commit index. It applies only up to the last index that this message proves to
    /// match.
    pub commit: LogIndex,
    /// Consecutive entries from `prev_index + 1` on.
    pub entries: Vec<Entry>,
}

/// The result of an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The receiver's log equals the leader's up to and including `matched`, durably.
    Accepted {
        /// The last index that the append proved to match.
        matched: LogIndex,
    },
    /// The receiver has no entry `(prev_term, prev_index)`.
    Rejected {
        /// `prev_index` of the message that is refused.
        prev_index: LogIndex,
        /// The highest index at which the receiver's log can agree with the leader's.
        hint_index: LogIndex,
        /// Term of the receiver's entry at `hint_index`.
        hint_term: Term,
    },
}

/// Answers an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendReply {
    /// The receiver's term, which is the leader's.
    pub term: Term,
    /// The result of the append.
    pub outcome: AppendOutcome,
    /// The sender's voting status, which decides whether the reply counts towards the commit index.
    pub standing: VotingStatus,
}

impl AppendReply {
    /// Creates a reply from a replica with this voting status.
    #[must_use]
    pub fn new(term: Term, outcome: AppendOutcome, status: VotingStatus) -> Self {
        Self { term, outcome, standing: status }
    }
}

/// Keeps followers from campaigning, carries the commit index, and confirms leadership for reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The leader's term.
    pub term: Term,
    /// The smaller of the leader's commit index and what the receiver has acknowledged.
    pub commit: LogIndex,
    /// The number of the newest heartbeat round in this term. The reply echoes it, which confirms
    /// the reads that wait for this round.
    pub round: u64,
}

/// Answers a [`Heartbeat`]. It acknowledges no entries, so it never waits for the disk. With round
/// 0, it also reports the current term in response to any message from an earlier term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatReply {
    /// The receiver's term. Higher than the leader's when the leader is deposed.
    pub term: Term,
    /// The round number of the heartbeat being answered, or 0 if the reply confirms no round.
    pub round: u64,
    /// The sender's voting status, which decides whether the reply counts for reads and
    /// check-quorum.
    pub standing: VotingStatus,
    /// The time for which the sender will not help depose the leader, in milliseconds on its own
    /// clock from receipt of the heartbeat. 0 means no promise. See
    /// [`LeaseConfig`](crate::config::LeaseConfig).
    pub quiet_ms: u32,
    /// The sender's leader priority, or the minimum value if it declines leadership. See
    /// [`Config::priority`](crate::config::Config::priority).
    pub priority: i8,
}

impl HeartbeatReply {
    /// Creates a reply with priority 0 that makes no lease promise.
    #[must_use]
    pub fn new(term: Term, round: u64, status: VotingStatus) -> Self {
        Self { term, round, standing: status, quiet_ms: 0, priority: 0 }
    }
}

/// Asks a follower to fetch a snapshot, because it needs entries that the leader has compacted.
///
/// Only the term's leader sends it, and repeats it with each heartbeat until the follower has
/// caught up. The follower's node downloads the snapshot over a separate connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The leader's term.
    pub term: Term,
    /// The last index that the snapshot covers.
    pub index: LogIndex,
    /// The term of the last entry that the snapshot covers.
    pub snapshot_term: Term,
}

/// Asks a follower that has the leader's whole log to campaign immediately (Raft thesis, 3.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutNow {
    /// The leader's term. The message is ignored in later terms.
    pub term: Term,
}

/// Sent by a replica without data to ask its peers whether the cluster is new. It belongs to no
/// term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootstrapProbe {
    /// The random id that the sender chose when it found its disk empty, inverted in a second round.
    pub incarnation: u64,
}

/// Answers a [`BootstrapProbe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootstrapProbeReply {
    /// The sender's term. It does not imply a leader, and this message alone never advances the
    /// receiver's term.
    pub term: Term,
    /// Whether the sender's log has always been empty.
    pub empty: bool,
    /// The random id from the probe that this message answers.
    pub incarnation: u64,
}

/// Notifies a follower that the shard is idle and that it may quiesce. Only the term's leader sends
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quiesce {
    /// The leader's term.
    pub term: Term,
    /// The leader's last index, which is also its commit index.
    pub last: LogIndex,
}

/// Answers a [`Quiesce`], or wakes the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quiesced {
    /// The sender's term.
    pub term: Term,
    /// The sender's last index.
    pub last: LogIndex,
    /// Whether the sender is quiescent.
    pub asleep: bool,
}

/// Asks the leader for the index up to which the sender must apply before it serves reads. See
/// `reads.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndex {
    /// The term in which the sender believes the receiver to be leader.
    pub term: Term,
    /// The request id. It is unique for this sender, even across restarts.
    pub id: u64,
    /// The sender's voting status, which decides whether the sender counts towards the quorum that
    /// confirms the read.
    pub standing: VotingStatus,
}

impl ReadIndex {
    /// Creates a request from a replica with this voting status.
    #[must_use]
    pub fn new(term: Term, id: u64, status: VotingStatus) -> Self {
        Self { term, id, standing: status }
    }
}

/// Implements the accessors of the types that carry a replica's [`VotingStatus`].
macro_rules! voting_status_accessors {
    ($($type:ty),*) => {$(
        impl $type {
            /// Returns the replica's voting status.
            #[inline]
            #[must_use]
            pub fn voting_status(&self) -> VotingStatus {
                self.standing
            }

            /// Returns a copy with this voting status.
            #[inline]
            #[must_use]
            pub fn with_voting_status(self, status: VotingStatus) -> Self {
                Self { standing: status, ..self }
            }
        }
    )*};
}

voting_status_accessors!(HardState, AppendReply, HeartbeatReply, ReadIndex);

/// Answers a [`ReadIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndexReply {
    /// The leader's term.
    pub term: Term,
    /// [`ReadIndex::id`].
    pub id: u64,
    /// The read index and its term. The index covers every entry that was committed when the
    /// request was sent.
    pub committed: CommitMark,
}

/// A message between two replicas of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// See [`PreVote`].
    PreVote(PreVote),
    /// See [`PreVoteReply`].
    PreVoteReply(PreVoteReply),
    /// See [`Vote`].
    Vote(Vote),
    /// See [`VoteReply`].
    VoteReply(VoteReply),
    /// See [`Append`].
    Append(Append),
    /// See [`AppendReply`].
    AppendReply(AppendReply),
    /// See [`Heartbeat`].
    Heartbeat(Heartbeat),
    /// See [`HeartbeatReply`].
    HeartbeatReply(HeartbeatReply),
    /// See [`SnapshotOffer`].
    SnapshotOffer(SnapshotOffer),
    /// See [`TimeoutNow`].
    TimeoutNow(TimeoutNow),
    /// See [`BootstrapProbe`].
    Census(BootstrapProbe),
    /// See [`BootstrapProbeReply`].
    CensusReply(BootstrapProbeReply),
    /// See [`Quiesce`].
    Quiesce(Quiesce),
    /// See [`Quiesced`].
    Quiesced(Quiesced),
    /// See [`ReadIndex`].
    ReadIndex(ReadIndex),
    /// See [`ReadIndexReply`].
    ReadIndexReply(ReadIndexReply),
}

/// The [`Message`] variants that carry a [`BootstrapProbe`] and a [`BootstrapProbeReply`].
pub use Message::{Census as BootstrapProbeMessage, CensusReply as BootstrapProbeReplyMessage};

impl Message {
    /// Returns true if the message carries log entries.
    #[must_use]
    pub fn has_entries(&self) -> bool {
        matches!(self, Self::Append(append) if !append.entries.is_empty())
    }

    /// Returns the message's term, or 0 if it belongs to no term.
    #[must_use]
    pub fn term(&self) -> Term {
        match self {
            Self::PreVote(m) => m.term,
            Self::PreVoteReply(m) => m.term,
            Self::Vote(m) => m.term,
            Self::VoteReply(m) => m.term,
            Self::Append(m) => m.term,
            Self::AppendReply(m) => m.term,
            Self::Heartbeat(m) => m.term,
            Self::HeartbeatReply(m) => m.term,
            Self::SnapshotOffer(m) => m.term,
            Self::TimeoutNow(m) => m.term,
            BootstrapProbeMessage(_) => Term(0),
            BootstrapProbeReplyMessage(m) => m.term,
            Self::Quiesce(m) => m.term,
            Self::Quiesced(m) => m.term,
            Self::ReadIndex(m) => m.term,
            Self::ReadIndexReply(m) => m.term,
        }
    }
}
