//! Invariants, and the error that reports a violation.

use std::fmt;

use coracle_base::{LogIndex, NodeId, ShardId, Term};
use thiserror::Error;

/// A property that must always hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// A term of a shard has at most one leader, ever.
    ElectionSafety,
    /// A leader's log has every entry that was committed in an earlier term.
    LeaderCompleteness,
    /// A leader never removes or replaces an entry of its own log.
    LeaderAppendOnly,
    /// A log is truncated only to replace entries with others.
    LogShrunk,
    /// Two logs with an entry of the same index and term are equal up to it.
    LogMatching,
    /// Terms never decrease along a log, nor exceed the replica's own.
    LogTerms,
    /// All replicas commit the same entry at each index.
    CommittedImmutable,
    /// Only a leader commits new entries, and only entries that a majority of the voters has on
    /// disk.
    CommitQuorum,
    /// Entries that a leader counts as acknowledged are on the follower's disk.
    Matched,
    /// A leader confirms a round of linearizable reads only after a majority has answered that
    /// round.
    ReadRound,
    /// A leader commits by counting replicas only for entries of its own term.
    CommitOwnTerm,
    /// A replica casts at most one vote per term, even across restarts.
    OneVotePerTerm,
    /// Terms never decrease, in memory or on disk.
    TermMonotonic,
    /// Only a candidate starts a term: the first replica in a term has voted for itself.
    TermOrigin,
    /// A leader that loses contact with a majority steps down.
    CheckQuorum,
    /// The commit index, applied index and durable term never decrease within a process.
    CursorMonotonic,
    /// `applied <= commit <= last`, `durable <= last`, `matched <= last` and so on.
    CursorOrder,
    /// The state that a replica considers durable is on its disk.
    DurableCursor,
    /// A vote that was sent is on the voter's disk.
    VotePromise,
    /// The term, vote and log in a vote request are on the candidate's disk.
    CandidatePromise,
    /// Entries that were acknowledged are on the follower's disk.
    AckPromise,
    /// Only the leader of a term sends entries and heartbeats in it, and no replica replies in a
    /// term above its own.
    Impersonation,
    /// A commit index in a message refers to committed entries.
    CommitAnnounced,
    /// A restarted replica recovers exactly the state on its disk.
    Recovery,
    /// A log never discards durable batches at its end.
    LogRewound,
    /// The records on a disk have known kinds and hold consecutive entries.
    DurableRecords,
    /// A log never trims data that is still needed and is not in a snapshot or elsewhere.
    LogNeeded,
    /// A snapshot with its final file name is complete and holds committed state.
    DurableSnapshot,
    /// A replica whose disk was not damaged participates in its shard.
    TakesPart,
    /// Entries are applied in order, and once per process.
    ApplyOrder,
    /// All replicas apply the same entry at an index, and only committed ones.
    StateMachineSafety,
    /// The same entry gives the same reply everywhere.
    ApplyResult,
    /// Replicas that have applied the same entries have the same state.
    Convergence,
    /// A state machine's hook is called only on a leader that has applied all entries of earlier
    /// terms.
    HookCalled,
    /// A replica's active configuration matches its log.
    Configuration,
    /// Configurations change one at a time, only under a leader that has committed an entry of its
    /// term, and quorums of consecutive configurations share a voter.
    ConfigurationStep,
    /// A leader has the votes of a quorum of its active configuration.
    VoteQuorum,
    /// A replica that lost its data or is joining counts toward quorums only after a new
    /// readmission entry is committed.
    Readmitted,
    /// No message from a peer contradicts an earlier promise.
    Contradiction,
    /// While at most one clock is wrong, every time that a leader uses is close to the true time.
    MajorityTime,
    /// Queues, buffers and windows stay within their limits.
    Limits,
}

/// An invariant that did not hold.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{}", self.text())]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    /// The affected node.
    pub node: Option<NodeId>,
    /// The affected shard.
    pub shard: Option<ShardId>,
    /// The affected term.
    pub term: Option<Term>,
    /// The index of the affected entry.
    pub index: Option<LogIndex>,
    /// The expected state.
    pub expected: String,
    /// The observed state.
    pub seen: String,
}

impl Violation {
    pub(super) fn new(
        invariant: Invariant,
        expected: impl Into<String>,
        seen: impl Into<String>,
    ) -> Self {
        let (expected, seen) = (expected.into(), seen.into());
        Self { invariant, node: None, shard: None, term: None, index: None, expected, seen }
    }

    pub(super) fn on(self, node: NodeId, shard: ShardId) -> Self {
        Self { node: Some(node), shard: Some(shard), ..self }
    }

    /// Sets the node and shard unless they are already set.
    pub(super) fn on_if(self, node: NodeId, shard: ShardId) -> Self {
        let (node, shard) = (self.node.or(Some(node)), self.shard.or(Some(shard)));
        Self { node, shard, ..self }
    }

    pub(super) fn node(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    pub(super) fn term(self, term: Term) -> Self {
        Self { term: Some(term), ..self }
    }

    pub(super) fn index(self, index: LogIndex) -> Self {
        Self { index: Some(index), ..self }
    }

    fn text(&self) -> String {
        use std::fmt::Write;
        let mut text = format!("{} violated", self.invariant);
        if let Some(node) = self.node {
            let _ = write!(text, " on node {node}");
        }
        if let Some(shard) = self.shard {
            let _ = write!(text, ", shard {shard}");
        }
        if let Some(term) = self.term {
            let _ = write!(text, ", term {term}");
        }
        if let Some(index) = self.index {
            let _ = write!(text, ", index {index}");
        }
        let _ = write!(text, ": expected {}; saw {}", self.expected, self.seen);
        text
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of a check.
pub type Checked<T = ()> = Result<T, Box<Violation>>;

/// Returns `violation` as an error.
pub(super) fn fail<T>(violation: Violation) -> Checked<T> {
    Err(Box::new(violation))
}
