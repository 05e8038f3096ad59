//! Lease reads: linearizable reads without a heartbeat round, while no other leader can exist (Raft
//! thesis, 6.4.1).
//!
//! Disabled unless [`Config::lease`](crate::config::Config::lease) is set. Leases are the only feature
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
//! ([`Event::LeaseRead`](crate::ready::Event::LeaseRead)), not of the last tick.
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
//!   appended before then. A rollback commits B in the step that appends C (`rollback.rs`).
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
//!
//! [`Raft::lease_until`]: crate::replica::Raft::lease_until

use std::collections::VecDeque;
use std::time::Duration;

use coracle_base::collections::on_demand::OnDemand;
use coracle_wal::sometimes;

use crate::config::Config;
use crate::limits::LEASE_ROUNDS_MAX;

/// A replica's lease state, as voter and as leader.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    /// Whether a heartbeat arrived since the last tick. If so, the next tick starts the quiet
    /// period, in which this replica neither votes nor campaigns.
    promised: bool,
    quiet_until: Duration,
    /// A leader's heartbeat rounds, oldest first, with a lower bound on the send time of each.
    sent: OnDemand<VecDeque<(u64, Duration)>>,
    /// Whether this leader has asked another replica to campaign, which disables its lease for the
    /// rest of the term.
    forfeited: bool,
}

impl Lease {
    pub(super) fn new(config: &Config, now: Duration) -> Self {
        let quiet_until = if config.lease.is_some() { now + config.election_timeout } else { now };
        Self { promised: false, quiet_until, sent: OnDemand::new(), forfeited: false }
    }

    /// Ends the wait for the promises of an earlier process.
    pub(super) fn rule_out_earlier_promises(&mut self, now: Duration) {
        self.quiet_until = now;
    }

    /// Frees unused memory.
    pub(super) fn rest(&mut self) {
        if self.sent.is_empty() {
            self.sent.free();
        } else {
            self.sent.shrink_to_fit();
        }
    }

    /// Resets the state for a new term as leader.
    pub(super) fn begin_term(&mut self) {
        self.sent.free();
        self.forfeited = false;
    }

    /// Disables the lease for this term, because a leadership transfer can elect a new leader
    /// despite the voters' promises not to vote.
    pub(super) fn forfeit(&mut self) {
        self.forfeited = true;
    }

    /// Returns true if leases are enabled, and this leader has not forfeited its lease.
    pub(super) fn is_allowed(&self, config: &Config) -> bool {
        config.lease.is_some() && !self.forfeited
    }

    /// Records the send time of a heartbeat round.
    pub(super) fn record_round(&mut self, config: &Config, round: u64, now: Duration) {
        if config.lease.is_none() {
            return;
        }
        if self.sent.len() >= LEASE_ROUNDS_MAX {
            sometimes!(lease_rounds_full);
            self.sent.pop_front();
        }
        self.sent.push_back((round, now));
    }

    /// Returns true if a voter's promise not to vote lasts long enough to count towards a lease.
    pub(super) fn accepts_promise(config: &Config, promised_ms: u32) -> bool {
        let own = quiet_ms(config);
        own > 0 && promised_ms >= own
    }

    /// Returns when the lease expires if `round` is the newest that a majority has answered.
    pub(super) fn expiry(&self, config: &Config, round: u64) -> Option<Duration> {
        let (_, sent_at) = self.sent.iter().find(|(sent, _)| *sent == round)?;
        Some(*sent_at + config.lease?.duration(config.election_timeout))
    }

    /// Promises not to vote or campaign for an election timeout. Returns that duration in
    /// milliseconds, for the heartbeat reply.
    pub(super) fn promise(&mut self, config: &Config) -> u32 {
        self.promised = config.lease.is_some();
        quiet_ms(config)
    }

    /// Starts the quiet period, in which this replica neither votes nor campaigns, if a heartbeat
    /// arrived since the last tick.
    pub(super) fn tick(&mut self, config: &Config, now: Duration) {
        if std::mem::take(&mut self.promised) {
            self.quiet_until = now + config.election_timeout;
        }
    }

    /// Returns true if this replica is still bound by its promise not to vote or campaign. The
    /// promise can expire only on a tick.
    pub(super) fn owes_quiet(&self, config: &Config, now: Duration) -> bool {
        config.lease.is_some() && (self.promised || now < self.quiet_until)
    }
}

/// Returns how many milliseconds a replica refrains from voting after a heartbeat, or 0 if leases
/// are disabled.
fn quiet_ms(config: &Config) -> u32 {
    let timeout = config.lease.map_or(0, |_| config.election_timeout.as_millis());
    u32::try_from(timeout).unwrap_or(u32::MAX)
}
