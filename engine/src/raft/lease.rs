//! Lease reads: linearizable reads without a heartbeat round, while no other leader can exist (Raft
//! thesis, 6.4.1).
//!
//! Disabled unless [`Config::lease`](super::Config::lease) is set. Leases are the only feature
//! whose safety depends on clocks, so the drift bound is configurable.
//!
//! # Rules
//! **A voter** that answers a heartbeat is *quiet* for an election timeout on its own clock: it
//! ignores vote and pre-vote requests and does not campaign, even if it sees later terms. Its reply
//! states this promise and its duration. A voter learns the time only from ticks, and a process
//! that was paused handles messages before its next tick. The quiet period therefore starts at the
//! *next* tick after the heartbeat, never before the heartbeat. A voter that has just started is
//! also quiet, because it has forgotten its earlier promises.
//!
//! **The leader** numbers each heartbeat round and records its send time on its own clock, or a
//! slightly earlier time. The lease starts when the newest round that a majority (including the
//! leader) has answered was sent, and lasts for `election timeout / (1 + drift)`. Replies that
//! promise less than the leader's election timeout do not count. During the lease, a read may be
//! answered immediately at the current commit index, provided that an entry of the leader's term is
//! committed. The lease is checked against the time of the request
//! ([`Event::LeaseRead`](super::Event::LeaseRead)), not of the last tick.
//!
//! **A leadership transfer** makes quiet voters vote. A leader that has asked a replica to campaign
//! therefore has no lease **for the rest of its term**: the request can arrive arbitrarily late,
//! even after the transfer was abandoned. Reads then use heartbeat rounds.
//!
//! # Paused clocks
//! The clock of a suspended machine, or of a paused or migrated virtual machine, stops. This
//! violates the drift bound: after it resumes, its leases appear valid although another leader may
//! have been elected long ago. Use leases only on machines that are never suspended. A stopped
//! process (SIGSTOP, a debugger, swapping) is safe, because its clock keeps running.
//!
//! # Safety argument
//! Assume that while one node's clock advances by `x`, no other clock advances by more than
//! `(1 + drift) x`. Suppose that leader L of term t answers a read at time n on its clock, under a
//! lease that started at s, and that a leader of a later term has been elected by then. Let K be
//! the first such leader. Some voter V is in both K's majority and the majority that answered the
//! round sent at s, because any two majorities of one configuration intersect. The next section
//! covers different configurations.
//!
//! - V had not voted for K before it answered, or it would not have answered in term t. (If V = L:
//!   L does not vote while it leads.)
//! - So V voted afterwards. If K's election was not a transfer, V was no longer quiet. V's clock
//!   had then advanced by an election timeout since the heartbeat, so L's clock had advanced by at
//!   least `election timeout / (1 + drift)` since s, and the lease had expired.
//! - If K's election was a transfer, a leader of term t or later had asked K to campaign. K is the
//!   first leader after L, so that leader is L, which then has no lease.
//!
//! Enable or disable leases, or change the election timeout, on all nodes. A leader with leases
//! does not count a voter without them, but a voter that restarts with leases disabled is not quiet
//! after its start. Wait one election timeout between stopping and starting such a node.
//!
//! # Membership changes
//! The lease needs a majority of L's configuration at time n, committed or not, and of both halves
//! if it is joint. [`Raft::lease_until`] recomputes it from each voter's replies on every call. K
//! is elected under the configuration at the end of *its* log, which may differ. The two majorities
//! still intersect:
//!
//! - L has committed an entry e of its own term, or it would have no lease. By leader completeness,
//!   K has e and all of L's earlier entries. K's entries after e were appended by L, because no
//!   leader was elected between them. So the configurations in K's log are a prefix of those in
//!   L's.
//! - Let C be L's current configuration, and B the previous one. If C precedes e, K has it too.
//!   Otherwise L appended C, which it did only after B was committed, so K has B and possibly C. K
//!   has nothing newer, because K was elected by time n, and all of L's entries that it has were
//!   appended before then.
//! - Majorities of B and C intersect: they differ by one voter, or one is joint and has the other
//!   as a half.
//!
//! A replica keeps its promise even if its role changes. Learners also promise, and count as soon
//! as they become voters. A removed voter stays quiet until its period ends. A leader that is not a
//! voter does not count itself.
//!
//! There is one exception: **a sole voter** need not be quiet, or a single-replica shard would wait
//! at every start. This applies only once V knows that the configuration (V), with V as sole voter,
//! is *committed*. Before that, a leader that is removing itself may hold a lease that depends on V
//! alone, while V, with (V) in its log, could elect itself. Once (V) is committed, the leader that
//! committed it has stepped down in the same step, and leaders of earlier terms have no lease, as
//! shown above. Leaders of later terms have no lease until they commit an entry under a
//! configuration other than (V), and the first such configuration cannot commit before it is
//! durable on V. A non-voter that V elects steps down at its first commit.

use std::collections::VecDeque;
use std::time::Duration;

use crate::LogIndex;
use crate::limits::LEASE_ROUNDS_MAX;
use crate::raft::config::Config;
use crate::raft::message::{HeartbeatReply, Message, VotingStatus};
use crate::raft::ready::{Ready, Role};
use crate::raft::replica::Raft;

/// Enables leases. Must be the same on all voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseConfig {
    /// Maximum rate by which any node's clock may run faster than another's, in parts per million.
    /// Quartz clocks differ by less than 200. NTP slews each clock by up to 500, so disciplined
    /// clocks differ by less than 1,500.
    pub drift_ppm: u32,
}

impl LeaseConfig {
    /// Returns how long a lease lasts after its heartbeats were sent.
    #[must_use]
    pub fn duration(self, election_timeout: Duration) -> Duration {
        const PPM: u128 = 1_000_000;
        let nanos = election_timeout.as_nanos() * PPM / (PPM + u128::from(self.drift_ppm));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// A replica's lease state, as voter and as leader.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    /// Whether a heartbeat arrived since the last tick. The quiet period starts at the next tick.
    heard: bool,
    quiet_until: Duration,
    /// A leader's heartbeat rounds, oldest first, with a lower bound on the send time of each.
    sent: VecDeque<(u64, Duration)>,
    /// Whether a replica was asked to campaign in this term.
    forfeited: bool,
}

impl Lease {
    pub(super) fn new(config: &Config, now: Duration) -> Self {
        let quiet_until = if config.lease.is_some() { now + config.election_timeout } else { now };
        Self { heard: false, quiet_until, sent: VecDeque::new(), forfeited: false }
    }

    /// Frees unused memory.
    pub(super) fn rest(&mut self) {
        self.sent.shrink_to_fit();
    }

    /// Resets the state for a new term as leader.
    pub(super) fn begin_term(&mut self) {
        self.sent.clear();
        self.forfeited = false;
    }

    /// Disables the lease for this term, because a transfer can depose the leader although voters
    /// are quiet.
    pub(super) fn forfeit(&mut self) {
        self.forfeited = true;
    }
}

/// Returns the quiet period after a heartbeat in milliseconds, or 0 without leases.
fn quiet_ms(config: &Config) -> u32 {
    let timeout = config.lease.map_or(0, |_| config.election_timeout.as_millis());
    u32::try_from(timeout).unwrap_or(u32::MAX)
}

impl Raft {
    /// Returns when the lease expires on this replica's clock, or `None` without a lease. Until
    /// then no other leader can exist, so linearizable reads need no heartbeat round.
    #[must_use]
    pub fn lease_until(&self) -> Option<Duration> {
        let config = self.config.lease?;
        if self.role != Role::Leader
            || self.lease.forfeited
            || self.log.committed() < self.term_start
        {
            return None;
        }
        let newest = self.quorum_config().committed(|node| match self.peer(node) {
            Some(place) => LogIndex(self.peers[place].progress.quiet_round),
            None if node == self.config.id => LogIndex(self.reads.round()),
            None => LogIndex(0),
        });
        let sent = self.lease.sent.iter().find(|(round, _)| *round == newest.0)?.1;
        Some(sent + config.duration(self.config.election_timeout))
    }

    /// Handles a read at time `now`: immediately under a valid lease, and otherwise with a
    /// heartbeat round.
    pub(super) fn on_lease_read(&mut self, id: u64, now: Duration, ready: &mut Ready) {
        let now = now.max(self.now);
        if self.lease_until().is_some_and(|until| now < until) {
            ready.read_states.push((id, self.log.committed()));
        } else {
            sometimes!(read_without_lease, self.config.lease.is_some());
            self.on_read_index(id, ready);
        }
    }

    /// Assigns a new round number to the next heartbeats. A read round in progress keeps its
    /// number.
    pub(super) fn number_heartbeats(&mut self) {
        if self.config.lease.is_some() {
            self.reads.skip_round();
        }
    }

    /// Records the send time of the newest heartbeat round.
    pub(super) fn note_round_sent(&mut self) {
        if self.config.lease.is_none() {
            return;
        }
        let sent = &mut self.lease.sent;
        if sent.len() >= LEASE_ROUNDS_MAX {
            sometimes!(lease_rounds_full);
            sent.pop_front();
        }
        sent.push_back((self.reads.round(), self.now));
    }

    /// Records a voter's promise from its heartbeat reply.
    pub(super) fn note_quiet(&mut self, place: usize, reply: &HeartbeatReply) {
        let own = quiet_ms(&self.config);
        if own > 0 && reply.quiet_ms >= own && reply.standing == VotingStatus::Member {
            let progress = &mut self.peers[place].progress;
            progress.quiet_round = progress.quiet_round.max(reply.round);
        }
    }

    /// Promises to be quiet, and returns the duration for the heartbeat reply.
    pub(super) fn promise_quiet(&mut self) -> u32 {
        self.lease.heard = self.config.lease.is_some();
        quiet_ms(&self.config)
    }

    /// Starts the quiet period if a heartbeat arrived since the last tick.
    pub(super) fn tick_quiet(&mut self) {
        if std::mem::take(&mut self.lease.heard) {
            self.lease.quiet_until = self.now + self.config.election_timeout;
        }
    }

    /// Returns true if a promised quiet period has not ended. Only a tick can end it.
    pub(super) fn owes_quiet(&self) -> bool {
        self.config.lease.is_some() && (self.lease.heard || self.now < self.lease.quiet_until)
    }

    /// Returns true if this replica must be quiet because a leader may hold a lease. A sole voter
    /// whose configuration is committed is exempt. See the module documentation.
    pub(super) fn is_quiet(&self) -> bool {
        let alone = self.is_only_voter() && self.is_configuration_committed();
        !alone && self.owes_quiet()
    }

    /// Returns true if a message must be ignored because answering could violate a leader's lease.
    pub(super) fn keeps_quiet_on(&self, message: &Message) -> bool {
        let asks = match message {
            Message::PreVote(_) => true,
            Message::Vote(vote) => !vote.transfer,
            _ => false,
        };
        sometimes!(vote_withheld_for_lease, asks && self.is_quiet());
        asks && self.is_quiet()
    }
}
