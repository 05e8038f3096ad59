//! Linearizable reads without log entries (Raft thesis, 6.4): tracks pending reads and their
//! heartbeat rounds.
//!
//! A read may be served from the state at the commit index once a majority has confirmed the leader
//! *after* the read arrived. One numbered heartbeat round serves all reads that arrived before it
//! began. Reads that arrive during a round wait for the next one. A reply counts only for its own
//! round and earlier ones, so a delayed reply cannot confirm a later read.
//!
//! # Reads on other replicas
//! Any replica may serve a read from its own state once it has applied everything that was
//! committed when the read arrived (Raft thesis, end of 6.4). A non-leader sends a [`ReadIndex`]
//! request to the leader of its term, which treats the request like a local read. The
//! [`ReadIndexReply`] carries the commit index at the start of a round that began after the request
//! arrived. That index covers everything that was committed before the request was **sent**. The
//! replica may serve the read once it has applied that index. A reply stays valid however late it
//! arrives, but it proves freshness only as of the time of the request.
//!
//! - **One request at a time.** A newer request replaces the older one, both here and on the
//!   leader. The leader therefore holds at most two per replica: one in the current round, and one
//!   waiting for the next.
//! - **A reply counts only for its own request.** Frames may be late, duplicated, or from before a
//!   restart, so ids start at a random value on each start and are never reused. A reply to an
//!   earlier request is not wrong, but it predates the current request.
//! - **The requester counts towards the round.** Its request shows that it was in the leader's
//!   term, and so had not voted in a later one. A heartbeat reply proves the same, and the request
//!   is recent enough for the reads that it covers. If the leader and the requester form a quorum,
//!   as with three voters, no round is needed. A replica that has lost its data does not know how
//!   it voted, so it does not count.
//! - **The reply names the entry's index and term.** A replica that has that entry learns that it
//!   is committed, as it does from votes, without waiting for the next append or heartbeat.
//! - **A request fails** when the term or the leader changes. A lost request is not detected here;
//!   the caller must retry. A leader that receives a request from an earlier term replies with its
//!   own term.
//!
//! Learners and recovering replicas may also send requests, because their applied state is as
//! correct as any other. Requests from non-members, including removed replicas, are ignored.
//!
//! [`ReadIndex`]: crate::message::ReadIndex
//! [`ReadIndexReply`]: crate::message::ReadIndexReply

use coracle_base::{LogIndex, NodeId, Term};
use coracle_wal::sometimes;

/// The origin of a read that waits for a heartbeat round to confirm the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// A local read, from the code that drives this replica.
    Owner { id: u64 },
    /// Another replica.
    Peer { node: NodeId, id: u64 },
}

/// A leader's pending reads and its heartbeat rounds.
#[derive(Clone, Debug, Default)]
pub(super) struct Reads {
    /// Number of the newest round of heartbeats; counted within the term.
    round: u64,
    /// The latest round that was started to confirm reads.
    reading: u64,
    /// The commit index when the round in `reading` began.
    index: LogIndex,
    confirmed: u64,
    confirming: Vec<Reader>,
    waiting: Vec<Reader>,
}

impl Reads {
    /// Queues a local read. Returns `false` if `max` local reads are already pending.
    pub(super) fn push(&mut self, id: u64, max: usize) -> bool {
        if self.of_owner() >= max {
            return false;
        }
        self.waiting.push(Reader::Owner { id });
        true
    }

    /// Frees spare capacity.
    pub(super) fn rest(&mut self) {
        self.confirming.shrink_to_fit();
        self.waiting.shrink_to_fit();
    }

    /// Queues another replica's request, replacing any request of that replica that waits for the
    /// next round.
    pub(super) fn push_request(&mut self, node: NodeId, id: u64) {
        self.waiting.retain(|reader| !matches!(reader, Reader::Peer { node: n, .. } if *n == node));
        self.waiting.push(Reader::Peer { node, id });
    }

    /// Returns the number of pending local reads, which excludes requests from peers.
    pub(super) fn of_owner(&self) -> usize {
        let all = self.confirming.iter().chain(&self.waiting);
        all.filter(|reader| matches!(reader, Reader::Owner { .. })).count()
    }

    /// Returns the number of pending reads, including requests from peers.
    pub(super) fn pending(&self) -> usize {
        self.confirming.len() + self.waiting.len()
    }

    /// Returns the number of the newest round.
    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Returns the round whose replies confirm the current reads.
    pub(super) fn reading(&self) -> u64 {
        self.reading
    }

    /// Returns the newest read round that a majority has confirmed, or 0 if there is none in this
    /// term.
    pub(super) fn confirmed_round(&self) -> u64 {
        self.confirmed
    }

    /// Advances the heartbeat round number without assigning any reads to the new round.
    pub(super) fn skip_round(&mut self) {
        self.round += 1;
    }

    pub(super) fn is_confirming(&self) -> bool {
        !self.confirming.is_empty()
    }

    /// Starts a round for all waiting reads, unless one is in progress. Returns true if it started
    /// one.
    pub(super) fn begin(&mut self, commit: LogIndex) -> bool {
        if self.is_confirming() || self.waiting.is_empty() {
            return false;
        }
        self.round += 1;
        self.reading = self.round;
        self.index = commit;
        std::mem::swap(&mut self.confirming, &mut self.waiting);
        true
    }

    /// Returns the commit index at the start of the newest read round.
    pub(super) fn index(&self) -> LogIndex {
        self.index
    }

    /// Ends the current round and returns its readers, which may be served from the state at
    /// [`Reads::index`].
    pub(super) fn confirmed(&mut self) -> impl Iterator<Item = Reader> {
        self.confirmed = self.reading;
        self.confirming.drain(..)
    }

    /// Fails all pending reads, and resets the round numbers for a new term. Peers detect the
    /// failure of their requests themselves.
    pub(super) fn fail(&mut self, failed: &mut Vec<u64>) {
        sometimes!(reads_lost, self.pending() > 0);
        let all = self.confirming.drain(..).chain(self.waiting.drain(..));
        failed.extend(all.filter_map(|reader| match reader {
            Reader::Owner { id } => Some(id),
            Reader::Peer { .. } => None,
        }));
        (self.round, self.reading, self.confirmed) = (0, 0, 0);
    }
}

/// A follower's read index requests to its leader. At most one is pending.
#[derive(Clone, Debug)]
pub(super) struct ReadRequests {
    /// It is boxed because most replicas never have one.
    pending: Option<Box<Request>>,
    next_id: u64,
}

/// The id of a reply that only carries the commit index. No read may rely on such a reply.
pub(super) const NO_REQUEST: u64 = 0;

/// A pending read index request to the leader.
#[derive(Clone, Copy, Debug)]
struct Request {
    /// The id under which the local caller submitted the read.
    owner_id: u64,
    /// The request's id in messages.
    id: u64,
    term: Term,
    leader: NodeId,
}

impl ReadRequests {
    /// Derives the first request id from `seed`, which differs on each start.
    pub(super) fn new(seed: u64) -> Self {
        Self { pending: None, next_id: seed.rotate_left(17).wrapping_mul(0x9e37_79b9_7f4a_7c15) }
    }

    /// Records a request to the `leader` of `term`, and returns the id for its message.
    pub(super) fn begin(&mut self, owner_id: u64, term: Term, leader: NodeId) -> u64 {
        let id = self.next_id.max(NO_REQUEST + 1);
        self.next_id = id.wrapping_add(1);
        self.pending = Some(Box::new(Request { owner_id, id, term, leader }));
        id
    }

    /// Ends the pending request if a reply with `id` answers it, and returns the id under which the
    /// caller submitted the read.
    pub(super) fn complete(&mut self, id: u64) -> Option<u64> {
        self.pending.take_if(|request| request.id == id).map(|request| request.owner_id)
    }

    /// Drops the pending request, and returns the id under which the caller submitted the read.
    pub(super) fn cancel(&mut self) -> Option<u64> {
        self.pending.take().map(|request| request.owner_id)
    }

    /// Like [`ReadRequests::cancel`], but only if the term or the leader has changed.
    pub(super) fn cancel_if_stale(&mut self, term: Term, leader: Option<NodeId>) -> Option<u64> {
        let stale =
            |request: &mut Box<Request>| (term, leader) != (request.term, Some(request.leader));
        self.pending.take_if(stale).map(|request| request.owner_id)
    }
}
