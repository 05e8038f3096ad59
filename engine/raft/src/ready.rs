//! The inputs and outputs of a replica's Raft core.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::collections::on_demand::Empty;
use coracle_base::{LogIndex, NodeId, Term};
use thiserror::Error;

use crate::membership::{ChangeError, Configuration, Reconfiguration};
use crate::message::{Entry, HardState, Message};
use crate::progress::Readiness;

/// An input to the Raft core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Advances the clock, which drives elections, heartbeats and check-quorum. Send a tick at
    /// least twice per heartbeat interval.
    ///
    /// `now` is on the same clock as in [`Raft::new`](crate::replica::Raft::new), and never decreases.
    Tick {
        /// The current time.
        now: Duration,
    },
    /// Proposes a batch of payloads. [`Ready::proposed`] has their log positions, or the reason why
    /// they were refused.
    Propose {
        /// The payloads, each at most [`PAYLOAD_BYTES_MAX`](coracle_base::limits::PAYLOAD_BYTES_MAX).
        payloads: Vec<Bytes>,
    },
    /// Requests a change of the shard's membership. [`Ready::reconfigured`] has the result.
    Reconfigure {
        /// The change.
        change: Reconfiguration,
        /// Whether to refuse the change if a new voter would delay commits (see
        /// [`Raft::readiness`](crate::replica::Raft::readiness)), or if the currently responsive voters
        /// would no longer be a majority.
        ///
        /// Without this check, a new voter counts immediately, and commits that need it wait until
        /// it has caught up. If it joins with an empty disk and the other voters are not a
        /// majority, **nothing ever commits again**: its acknowledgements count only after an entry
        /// that admits it commits, and that entry cannot commit without them.
        only_if_ready: bool,
    },
    /// Reports that the cluster is new, so a replica without data may vote without waiting for a
    /// leader to admit it. See [`Config::founding`](crate::config::Config::founding).
    Founding,
    /// A message from a peer, or from this replica through [`Ready::after_durable`].
    Message {
        /// The sender.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// The batch that carried this mark ([`Ready::write_mark`]), and all before it, are
    /// durable. Reports may come late, in any order, or only for the newest of several batches.
    Durable(WriteMark),
    /// Requests the index from which a batch of reads may be served.
    ReadIndex {
        /// The caller's id for the batch. It is returned in [`Ready::read_states`] or
        /// [`Ready::reads_failed`].
        id: u64,
    },
    /// Like [`Event::ReadIndex`], but answered at once if the leader holds a lease; see
    /// [`Config::lease`](crate::config::Config::lease).
    LeaseRead {
        /// As in [`Event::ReadIndex`].
        id: u64,
        /// The current time, on the same clock as ticks. It must be read *after* the batch's reads
        /// arrived.
        now: Duration,
    },
    /// Like [`Event::ReadIndex`], or [`Event::LeaseRead`] with leases, but works on any replica.
    ///
    /// A non-leader asks its leader, and has at most one request in flight: a newer request makes
    /// the previous one fail. If the request or its reply is lost, there is no result, so the
    /// caller must retry after a timeout.
    AskReadIndex {
        /// As in [`Event::ReadIndex`].
        id: u64,
        /// As in [`Event::LeaseRead`].
        now: Duration,
    },
    /// Starts a leadership transfer, which ends with a [`TransferOutcome`]. Proposals are refused
    /// while the target catches up ([`Refusal::Transferring`]).
    TransferLeadership {
        /// The caller's id for the transfer. It is returned in [`Ready::transfers`] exactly once,
        /// unless the replica is dropped first.
        id: u64,
        /// The target, or `None` for the follower that can take over soonest.
        to: Option<NodeId>,
    },
    /// A connection to this peer is up again.
    PeerReachable {
        /// The peer.
        node: NodeId,
    },
    /// The connection to this peer was lost, along with any messages in flight.
    PeerUnreachable {
        /// The peer.
        node: NodeId,
    },
    /// This peer has been silent for so long that it may be down. Only needed with
    /// [`Config::quiesce`](crate::config::Config::quiesce), because quiescent replicas exchange no
    /// heartbeats and cannot detect the failure themselves.
    PeerSuspected {
        /// The peer.
        node: NodeId,
        /// The time of the last contact with the peer's node, on the same clock as ticks.
        heard: Duration,
    },
    /// This node and the peer disagree about which replicas are quiescent. Like
    /// [`Event::PeerSuspected`], only needed with quiescence.
    PeerDoubted {
        /// The peer.
        node: NodeId,
    },
    /// A snapshot of this replica's state is durable. At startup, step this first, with the newest
    /// snapshot.
    ///
    /// A snapshot beyond the commit index advances the commit index, and one beyond the end of the
    /// log replaces the log. Both happen only at startup.
    Snapshot {
        /// The last index that the snapshot covers.
        index: LogIndex,
        /// The term of the last entry that the snapshot covers.
        term: Term,
        /// The configuration at the snapshot's last index.
        configuration: Configuration,
    },
    /// The snapshot from [`Ready::offered`] is locally durable, and the state machine has been
    /// restored from it.
    Installed {
        /// The last index that the snapshot covers.
        index: LogIndex,
        /// The term of the last entry that the snapshot covers.
        term: Term,
        /// The configuration at the snapshot's last index.
        configuration: Configuration,
    },
    /// The result of a [`Fetch`]: consecutive entries from `first` on.
    Fetched {
        /// [`Fetch::to`].
        to: NodeId,
        /// [`Fetch::first`].
        first: LogIndex,
        /// The entries. There is at least one.
        entries: Vec<Entry>,
    },
    /// The entries of a [`Fetch`] are readable, but the follower is so far behind that sending the
    /// newest snapshot is cheaper for both sides.
    SnapshotPreferred {
        /// [`Fetch::to`].
        to: NodeId,
        /// [`Fetch::first`].
        first: LogIndex,
    },
    /// The entries of a [`Fetch`] are currently unavailable. The fetch is retried at a later
    /// heartbeat.
    FetchFailed {
        /// [`Fetch::to`].
        to: NodeId,
        /// [`Fetch::first`].
        first: LogIndex,
    },
}

/// A request to read evicted entries for a follower. Answer it with [`Event::Fetched`],
/// [`Event::SnapshotPreferred`] or [`Event::FetchFailed`].
///
/// At most one fetch per follower is in progress. After a leadership change a fetch may be dropped,
/// and a late answer is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// The follower.
    pub to: NodeId,
    /// The index of the first entry to read. That entry has not been compacted.
    pub first: LogIndex,
    /// The maximum total [`Entry::cost`] to read. At least one entry must be returned.
    pub bytes_max: usize,
}

/// The new start of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// Position before the first entry.
    pub index: LogIndex,
    /// The term of the entry at `index`.
    pub term: Term,
    /// Whether all previously stored entries are discarded, including those above `index`.
    pub reset: bool,
}

/// The current role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks whether it would win an election.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads the shard.
    Leader,
}

/// A replica's role and its view of the leader. Not persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// This replica's role.
    pub role: Role,
    /// The leader of `term`, if known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: Term,
}

/// Identifies a batch of writes. It is passed back in [`Event::Durable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteMark {
    /// The term this replica was in when it handed the batch out.
    pub term: Term,
    /// The last index of the log when the batch was handed out.
    pub index: LogIndex,
    /// The number of times that this replica had overwritten entries when it handed the batch out.
    /// An entry that is overwritten and then restored has the same term and index, and this count
    /// distinguishes the two writes.
    pub rewrites: u64,
}

/// The result of one [`Event::Propose`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// Term of the accepted entries.
    pub term: Term,
    /// Index of the first accepted entry; the others follow.
    pub first: LogIndex,
    /// The number of proposals accepted, counted from the first.
    pub accepted: usize,
    /// Why the remaining proposals were refused. They are not in the log.
    pub refusal: Option<Refusal>,
}

/// Why a proposal did not enter the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// This replica does not lead.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The limit on uncommitted bytes was reached.
    UncommittedLimit,
    /// A leadership transfer is in progress. Within an election timeout, either another replica
    /// leads or this one accepts proposals again. The caller may queue proposals until then.
    Transferring {
        /// The target of the transfer.
        to: NodeId,
    },
}

/// The result of an [`Event::TransferLeadership`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferOutcome {
    /// The target is now leader.
    Done {
        /// The new leader.
        leader: NodeId,
    },
    /// The target did not take over within an election timeout. This replica remains leader.
    TimedOut {
        /// The target.
        to: NodeId,
    },
    /// This replica is no longer leader, and the target is not known to have taken over.
    Lost {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The transfer was not started, or was aborted because the target must not lead.
    Refused(TransferRefusal),
}

/// Why a leadership transfer was refused.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransferRefusal {
    /// This replica does not lead.
    #[error("this replica is not the leader; send the request to the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// Another transfer is in progress. It ends within an election timeout.
    #[error(
        "leadership is already being transferred to node {to}; wait for the transfer to finish"
    )]
    UnderWay {
        /// The target of the transfer in progress.
        to: NodeId,
    },
    /// The node has no vote in this shard.
    #[error("node {node} is not a voter of this shard")]
    NotAVoter {
        /// The node.
        node: NodeId,
    },
    /// The node has lost its data and has not regained its vote yet.
    #[error(
        "node {node} has lost its data and does not count yet toward a quorum; wait until it is \
         readmitted"
    )]
    Returning {
        /// The node.
        node: NodeId,
    },
    /// The node has been silent for an election timeout.
    #[error("node {node} has not responded recently; check that it is up and connected")]
    Silent {
        /// The node.
        node: NodeId,
    },
    /// The node declines leadership, most likely because it is about to stop.
    #[error("node {node} declines to lead")]
    Declines {
        /// The node.
        node: NodeId,
    },
    /// No other voter is eligible and has responded recently.
    #[error("no other replica can lead")]
    NobodyElse,
}

/// The log position of a configuration change. The change succeeds if the entry with this term and
/// index commits, and fails if another entry commits at the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reconfigured {
    /// Term of the entry.
    pub term: Term,
    /// Index of the entry.
    pub index: LogIndex,
}

/// Why a change of the configuration did not enter the log.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReconfigureRefusal {
    /// This replica does not lead.
    #[error("this replica does not lead the shard")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The leader has not committed an entry in its term yet, so it may be unaware of a change that
    /// an earlier leader started. Retry shortly.
    #[error("the leader has not committed anything in its term yet; try again")]
    TermNotCommitted,
    /// A leadership transfer is in progress. Send the change to the next leader.
    #[error("leadership is being transferred to node {to}; send the request there, or try again")]
    Transferring {
        /// The target of the transfer.
        to: NodeId,
    },
    /// An earlier change is not committed yet.
    #[error("the change at entry {index} is not committed yet; wait for it")]
    UnderWay {
        /// The log index of the uncommitted change, or the next index if the leader is still waiting
        /// for heartbeat replies before it appends that change.
        index: LogIndex,
    },
    /// The change is invalid.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A node that would join the shard or become a voter is not in this node's member table, so
    /// the other replicas could not reach it.
    #[error(
        "node {node} is not a member of the cluster, or this node has not learned of it yet; add \
         it to the cluster first (coraclectl add, or NodeHandle::add_member), or try again"
    )]
    NotAMember {
        /// The node.
        node: NodeId,
    },
    /// A node that would become a voter cannot keep up yet.
    #[error("node {node} is not ready to vote: {readiness}")]
    NotReady {
        /// The node.
        node: NodeId,
        /// The reason why the node is not ready.
        readiness: Readiness,
    },
    /// The currently responsive voters would not be a majority after the change, or all of them are
    /// suspended or decline to lead.
    #[error(
        "too few of the remaining voters are responding, or all of them are suspended or draining; \
         bring them back first, or make a smaller change"
    )]
    NoQuorum,
    /// See [`CONFIGURATIONS_MAX`](crate::limits::CONFIGURATIONS_MAX).
    #[error(
        "the log already holds {changes} configuration changes; take a snapshot of the shard first"
    )]
    TooMany {
        /// The number of changes in the log.
        changes: usize,
    },
}

/// A message or a stored state that no correct replica can produce. The message was ignored. The
/// cluster has lost acknowledged data or is misconfigured, so the caller should stop the shard and
/// report the fault.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Fault {
    /// A leader tried to overwrite a committed entry.
    #[error(
        "node {from} tried to replace committed entry {index} (term {own}) with an entry of term \
         {theirs}"
    )]
    ConflictBelowCommit {
        /// The leader.
        from: NodeId,
        /// The index of the entry.
        index: LogIndex,
        /// The term of the local entry.
        own: Term,
        /// The term of the leader's entry.
        theirs: Term,
    },
    /// Two nodes lead the same term.
    #[error("node {from} claims to lead term {term}, but that term has another leader")]
    TwoLeaders {
        /// The other leader.
        from: NodeId,
        /// The term.
        term: Term,
    },
    /// A leader claims that this replica acknowledged entries that it does not have.
    #[error(
        "node {from} assumes that this replica acknowledged entry {index}, but the log ends at \
         {last}"
    )]
    AckedEntriesMissing {
        /// The leader.
        from: NodeId,
        /// The index that the leader considers acknowledged.
        index: LogIndex,
        /// The end of the log.
        last: LogIndex,
    },
    /// A follower acknowledges entries or rounds that were never sent to it.
    #[error("node {from} acknowledges position {position}, which was never sent to it")]
    ImpossibleAck {
        /// The follower.
        from: NodeId,
        /// The acknowledged index or round.
        position: u64,
    },
    /// A leader offered a snapshot with an impossible index or term.
    #[error(
        "node {from} offers a snapshot at index {index}, term {term}, which no leader can have"
    )]
    BrokenOffer {
        /// The leader.
        from: NodeId,
        /// The snapshot's index.
        index: LogIndex,
        /// The snapshot's term.
        term: Term,
    },
    /// A snapshot was installed on a leader whose log does not contain the snapshot's last entry.
    #[error("a snapshot at index {index}, term {term}, is not part of the leader's log")]
    SnapshotContradictsLog {
        /// The snapshot's index.
        index: LogIndex,
        /// The snapshot's term.
        term: Term,
    },
    /// The entries of an append message are not consecutive.
    #[error("the entries that node {from} sent after {index} are out of order")]
    BrokenAppend {
        /// The sender.
        from: NodeId,
        /// Position before the first entry.
        index: LogIndex,
    },
}

/// The work that the Raft core requests. The caller owns it, processes it after one or more steps,
/// and then clears it. Its buffers are reused.
///
/// The steps that share one `Ready` may include at most one [`Event::Propose`] and one
/// [`Event::Reconfigure`].
#[derive(Debug, Default)]
pub struct Ready {
    /// The new start of the log. Store it in the same batch as `hard_state` and `entries`, before
    /// both.
    pub base: Option<Base>,
    /// The hard state to store, in the same batch as `entries` or earlier.
    pub hard_state: Option<HardState>,
    /// Entries to append to the stored log. If they overlap it, first truncate the stored log at
    /// their first index.
    pub entries: Vec<Entry>,
    /// The mark to pass back in [`Event::Durable`]. Present if there is a `base`, a `hard_state` or
    /// any `entries`.
    pub write_mark: Option<WriteMark>,
    /// Messages to send immediately.
    pub messages: Vec<(NodeId, Message)>,
    /// Messages to send once this batch's `base`, `hard_state` and `entries`, and all earlier
    /// batches, are durable. They may be addressed to this replica.
    pub after_durable: Vec<(NodeId, Message)>,
    /// The new commit index: entries up to it may be applied.
    pub committed: Option<LogIndex>,
    /// Entries to be read for followers.
    pub fetches: Vec<Fetch>,
    /// A snapshot that this replica needs: the offering node, the index and the term. It is
    /// repeated with every heartbeat until the log covers that index. Finish with
    /// [`Event::Installed`].
    pub offered: Option<(NodeId, LogIndex, Term)>,
    /// The id and read index of each confirmed read. A read may be answered once all entries up to
    /// its index are applied.
    pub read_states: Vec<(u64, LogIndex)>,
    /// Reads that failed because this replica is not leader or too many reads are pending. An
    /// [`Event::AskReadIndex`] fails if no leader is known or the leader has changed.
    pub reads_failed: Vec<u64>,
    /// Leadership transfers that have ended.
    pub transfers: Vec<(u64, TransferOutcome)>,
    /// Present when the role, leader or term has changed. If the replica has lost leadership, the
    /// caller must fail its pending proposals with an unknown outcome.
    pub soft_state: Option<SoftState>,
    /// The answer to [`Event::Propose`].
    pub proposed: Option<Proposed>,
    /// The answer to [`Event::Reconfigure`].
    pub reconfigured: Option<Result<Reconfigured, ReconfigureRefusal>>,
    /// The new configuration, if an append, a truncation or a snapshot has changed it. The caller
    /// must connect to its members.
    pub configuration: Option<Configuration>,
    /// Present when an input violated a protocol invariant. See [`Fault`].
    pub fault: Option<Fault>,
}

/// The empty `Ready`.
const NOTHING: Ready = Ready {
    base: None,
    hard_state: None,
    entries: Vec::new(),
    write_mark: None,
    messages: Vec::new(),
    after_durable: Vec::new(),
    committed: None,
    fetches: Vec::new(),
    offered: None,
    read_states: Vec::new(),
    reads_failed: Vec::new(),
    transfers: Vec::new(),
    soft_state: None,
    proposed: None,
    reconfigured: None,
    configuration: None,
    fault: None,
};

impl Empty for Ready {
    fn empty() -> &'static Self {
        static EMPTY: Ready = NOTHING;
        &EMPTY
    }
}

impl Ready {
    /// Clears all fields, keeping the allocations.
    pub fn clear(&mut self) {
        self.base = None;
        self.hard_state = None;
        self.entries.clear();
        self.write_mark = None;
        self.messages.clear();
        self.after_durable.clear();
        self.committed = None;
        self.fetches.clear();
        self.offered = None;
        self.read_states.clear();
        self.reads_failed.clear();
        self.transfers.clear();
        self.soft_state = None;
        self.proposed = None;
        self.reconfigured = None;
        self.configuration = None;
        self.fault = None;
    }

    /// Returns true if there is nothing to do.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.base.is_none()
            && self.hard_state.is_none()
            && self.entries.is_empty()
            && self.messages.is_empty()
            && self.after_durable.is_empty()
            && self.committed.is_none()
            && self.fetches.is_empty()
            && self.offered.is_none()
            && self.read_states.is_empty()
            && self.reads_failed.is_empty()
            && self.transfers.is_empty()
            && self.soft_state.is_none()
            && self.proposed.is_none()
            && self.reconfigured.is_none()
            && self.configuration.is_none()
            && self.fault.is_none()
    }

    #[inline]
    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.messages.push((to, message));
    }

    /// Adds an entry to be stored. Drops any queued entries that the new entry overwrites, because
    /// they no longer need to be written.
    pub(super) fn store(&mut self, entry: Entry) {
        while self.entries.last().is_some_and(|last| last.index >= entry.index) {
            self.entries.pop();
        }
        self.entries.push(entry);
    }
}
