//! Quiescence: the replicas of an idle shard stop ticking and sending, so the shard costs nothing.
//!
//! Disabled unless [`Config::quiesce`](super::Config::quiesce) is set, because it requires the
//! replica's owner to detect and report silent nodes ([`Event::PeerSuspected`],
//! [`Event::PeerDoubted`]).
//!
//! # Protocol
//! A shard is **idle** ([`Raft::is_at_rest`]) if the leader's whole log is durable, committed and
//! acknowledged by every member; no read, transfer or reconfiguration is in progress; and no member
//! is recovering, leaving or preferred as leader. After [`QUIESCE_BEATS`] idle heartbeat intervals,
//! the leader sends [`Quiesce`] with its heartbeats. A follower whose log is durable and committed
//! up to the same last index **quiesces** and replies with [`Quiesced`]. It gets no more
//! heartbeats, while the other followers still do. When all members are quiescent, the leader
//! quiesces too. If a majority is quiescent, the leader does not wait for a member that has been
//! silent for [`QUIESCE_ABSENT_TIMEOUTS`] election timeouts.
//!
//! A **quiescent** replica ignores ticks. Its owner may skip them, but must send a tick before any
//! other event. Node liveness replaces shard heartbeats: a quiescent follower considers its leader
//! alive unless the owner suspects the leader's *node*, and the leader treats quiescent followers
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
//! - **The leader's node dies, or its connection breaks**: the node is suspected, and its followers
//!   wake.
//! - **A follower's node dies**: the leader wakes, and keeps sending heartbeats in case the node
//!   returns.
//! - **A wakeup is lost**: an active follower without heartbeats campaigns, and its requests wake
//!   all quiescent replicas. But a learner cannot campaign, and a leader may have halted or been
//!   deposed without this follower's knowledge. So with each node heartbeat, the owners on two
//!   nodes compare, by shard and term, which followers on one node are quiescent under leaders on
//!   the other. After a lasting mismatch the peer is *doubted*: the followers' side wakes all
//!   quiescent followers of that node, and reports their terms to it.
//! - **A process restarts**: it has a new connection, and [`Event::PeerReachable`] wakes the
//!   replicas that depended on the old one.

use std::time::Duration;

use crate::NodeId;
use crate::limits::{QUIESCE_ABSENT_TIMEOUTS, QUIESCE_BEATS, WAKING_INTERVALS};
use crate::raft::message::{AppendOutcome, Message, Quiesce, Quiesced, VotingStatus};
use crate::raft::progress::State;
use crate::raft::ready::{Event, Ready, Role};
use crate::raft::replica::Raft;

/// A replica's progress towards quiescence.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quiescence {
    asleep: bool,
    /// The number of periodic heartbeats that the leader has sent since the shard became idle.
    beats: u32,
}

impl Raft {
    /// Returns true if this replica is quiescent, and so ignores ticks.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.quiescence.asleep
    }

    /// Returns true if ticks must not be skipped: the replica is active, or its lease promise has
    /// not ended.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.quiescence.asleep || self.owes_quiet()
    }

    /// Returns the nodes that this replica is quiescent with. Both ends of each pair should agree.
    ///
    /// For a quiescent follower this is its leader. For a leader, quiescent or not, it is the
    /// members that reported being quiescent.
    pub fn sleeps_with(&self) -> impl Iterator<Item = NodeId> {
        let leader = self.leader.filter(|_| self.role == Role::Follower && self.quiescence.asleep);
        let leads = self.role == Role::Leader;
        let members = self.peers.iter().filter(move |peer| leads && peer.progress.asleep);
        leader.into_iter().chain(members.map(|peer| peer.id))
    }

    /// Returns true if events about `node` matter to this replica while it is quiescent.
    #[must_use]
    pub fn depends_on(&self, node: NodeId) -> bool {
        match self.role {
            Role::Leader => self.peer(node).is_some(),
            _ => self.leader == Some(node),
        }
    }

    /// Returns true if the shard is idle, so the leader's ticks have no work to do.
    fn is_at_rest(&self) -> bool {
        let last = self.log.last_index();
        let configuration = self.configuration();
        self.config.quiesce
            && self.role == Role::Leader
            && self.log.committed() == last
            && self.is_durable(last)
            && self.reads.pending() == 0
            && self.transfer.is_none()
            && !self.declines()
            && !configuration.is_joint()
            && configuration.is_voter(self.config.id)
            && self.peers.iter().all(|peer| {
                let progress = &peer.progress;
                // A follower stays in the probe state if there is nothing to send, so allow that
                // state.
                let snapshot = matches!(progress.state, State::Snapshot { .. });
                let has_all = progress.counted == last && !snapshot;
                let rather =
                    progress.priority > self.priority && configuration.incoming().contains(peer.id);
                peer.leaving.is_none()
                    && progress.returning.is_none()
                    && progress.readmitting.is_none()
                    && ((has_all && !rather) || self.is_absent(progress.contact))
            })
    }

    /// Returns true if a member whose last contact was at `contact` has been silent too long to
    /// wait for.
    fn is_absent(&self, contact: Duration) -> bool {
        self.now >= contact + self.config.election_timeout * QUIESCE_ABSENT_TIMEOUTS
    }

    /// Counts idle heartbeat intervals. Called before each periodic heartbeat. While the shard is
    /// idle, quiescent followers get no heartbeats.
    pub(super) fn count_beat(&mut self) {
        if self.is_at_rest() {
            self.quiescence.beats = self.quiescence.beats.saturating_add(1);
        } else {
            self.stay_awake();
        }
    }

    /// Cancels quiescing on a busy leader, and treats all followers as active.
    fn stay_awake(&mut self) {
        self.quiescence.beats = 0;
        for peer in &mut self.peers {
            peer.progress.asleep = false;
        }
    }

    /// Asks active followers to quiesce once the shard has been idle long enough. Called after each
    /// periodic heartbeat.
    pub(super) fn put_to_sleep(&mut self, ready: &mut Ready) {
        if self.quiescence.beats < QUIESCE_BEATS {
            return;
        }
        let order = Quiesce { term: self.term, last: self.log.last_index() };
        for peer in self.peers.iter().filter(|peer| !peer.progress.asleep) {
            ready.send(peer.id, Message::Quiesce(order));
        }
        self.sleep_if_all_do();
    }

    fn sleep_if_all_do(&mut self) {
        let own = self.config.id;
        let sleeps =
            |node| node == own || self.peer(node).is_some_and(|at| self.peers[at].progress.asleep);
        let all = self
            .peers
            .iter()
            .all(|peer| peer.progress.asleep || self.is_absent(peer.progress.contact));
        if all && self.quorum_config().has_quorum(sleeps) && self.is_at_rest() {
            sometimes!(asleep_without_absent, !self.peers.iter().all(|p| p.progress.asleep));
            self.quiescence.asleep = true;
        }
    }

    /// Handles the leader's request to quiesce.
    pub(super) fn on_quiesce(&mut self, from: NodeId, m: Quiesce, ready: &mut Ready) {
        if !self.follow(from, ready) {
            return;
        }
        let at_rest = self.config.quiesce
            && self.voting_status() == Some(VotingStatus::Member)
            && self.log.last_index() == m.last
            && self.log.committed() == m.last
            && self.is_durable(m.last);
        sometimes!(quiesce_refused, !at_rest);
        self.quiescence.asleep = at_rest;
        self.tell_sleep(from, at_rest, ready);
    }

    fn tell_sleep(&self, to: NodeId, asleep: bool, ready: &mut Ready) {
        let reply = Quiesced { term: self.term, last: self.log.last_index(), asleep };
        ready.send(to, Message::Quiesced(reply));
    }

    /// Handles a follower's report that it is quiescent, or its request to wake the leader.
    pub(super) fn on_quiesced(&mut self, from: NodeId, m: Quiesced) {
        let Some(place) = self.peer(from) else { return };
        if self.role != Role::Leader {
            return;
        }
        let current = self.quiescence.beats >= QUIESCE_BEATS && m.last == self.log.last_index();
        let progress = &mut self.peers[place].progress;
        if progress.returning.is_none() {
            (progress.contact, progress.member_contact) = (self.now, self.now);
        }
        progress.asleep = m.asleep && current;
        if progress.asleep {
            self.sleep_if_all_do();
        }
    }

    /// Wakes this replica if the event requires it. Called before the event is handled.
    pub(super) fn wake_for(&mut self, event: &Event, ready: &mut Ready) {
        let leads = self.role == Role::Leader;
        let wakes = match event {
            Event::Tick { .. } | Event::Durable(_) | Event::Snapshot { .. } | Event::Founding => {
                false
            }
            Event::Message { from, message } => self.is_woken_by(*from, message),
            Event::PeerReachable { node }
            | Event::PeerUnreachable { node }
            | Event::PeerSuspected { node, .. } => self.depends_on(*node),
            Event::PeerDoubted { node } => match self.peer(*node).filter(|_| leads) {
                Some(place) => !self.peers[place].progress.asleep,
                None => self.depends_on(*node),
            },
            Event::Propose { .. }
            | Event::Reconfigure { .. }
            | Event::ReadIndex { .. }
            | Event::LeaseRead { .. }
            | Event::TransferLeadership { .. } => leads,
            // A follower must wake its leader, or detect that the leader is gone.
            Event::AskReadIndex { .. }
            | Event::Installed { .. }
            | Event::Fetched { .. }
            | Event::SnapshotPreferred { .. }
            | Event::FetchFailed { .. } => true,
        };
        if !wakes {
            return;
        }
        if leads {
            self.wake_leader(ready);
        } else if std::mem::take(&mut self.quiescence.asleep) {
            self.wake_follower(event, ready);
        }
    }

    fn is_woken_by(&self, from: NodeId, message: &Message) -> bool {
        match message {
            // The quiesce handshake and late replies must not wake a leader.
            Message::Quiesce(m) => m.term != self.term,
            Message::ReadIndexReply(m) => m.term > self.term,
            Message::Quiesced(m) => m.term != self.term || (self.role == Role::Leader && !m.asleep),
            Message::HeartbeatReply(m) => m.term > self.term || m.standing != VotingStatus::Member,
            Message::AppendReply(m) => {
                let accepted = matches!(m.outcome, AppendOutcome::Accepted { .. });
                m.term > self.term || m.standing != VotingStatus::Member || !accepted
            }
            _ => self.peer(from).is_some() || Some(from) == self.leader,
        }
    }

    pub(super) fn wake_leader(&mut self, ready: &mut Ready) {
        let slept = std::mem::take(&mut self.quiescence.asleep);
        let now = self.now;
        let mut others = false;
        for peer in self.peers.iter_mut().filter(|peer| peer.progress.asleep) {
            let progress = &mut peer.progress;
            // The follower's node has not been suspected, so it counts as contacted now.
            (progress.contact, progress.member_contact) = (now, now);
            (progress.answered, progress.quiet) = (true, false);
            others = true;
        }
        self.stay_awake();
        if slept || others {
            self.heartbeat_due = now + self.config.heartbeat_interval;
            self.number_heartbeats();
            self.send_heartbeats(ready);
        }
    }

    fn wake_follower(&mut self, event: &Event, ready: &mut Ready) {
        match event {
            Event::PeerSuspected { .. } => {
                sometimes!(follower_woken_by_suspicion);
                self.restart_election_timer();
                self.leader_contact = Duration::ZERO;
                self.rouse_leader(ready);
            }
            // The leader is already awake.
            Event::Message { from, .. } if Some(*from) == self.leader => {
                self.restart_election_timer();
            }
            _ => self.wake_to_wait(ready),
        }
    }

    /// Wakes a follower that has no reason to suspect its leader.
    fn wake_to_wait(&mut self, ready: &mut Ready) {
        self.restart_election_timer();
        let claimed = self.config.heartbeat_interval * WAKING_INTERVALS;
        let claimed = (self.now + claimed).saturating_sub(self.config.election_timeout);
        self.leader_contact = self.leader_contact.max(claimed);
        self.rouse_leader(ready);
    }

    /// Wakes the replica so that heartbeats flow again: a follower has a change to report in its
    /// replies, or a leader needs the replies for a decision.
    pub(super) fn wake_to_tell(&mut self, ready: &mut Ready) {
        if self.role == Role::Leader {
            self.wake_leader(ready);
        } else if self.role == Role::Follower && std::mem::take(&mut self.quiescence.asleep) {
            self.wake_to_wait(ready);
        }
    }

    fn rouse_leader(&self, ready: &mut Ready) {
        if let Some(leader) = self.leader {
            self.tell_sleep(leader, false, ready);
        }
    }

    /// Handles a node that has been silent since `heard`, by running the timeouts that depend on it
    /// from that time.
    pub(super) fn on_suspected(&mut self, node: NodeId, heard: Duration) {
        match self.role {
            Role::Leader => {
                if let Some(place) = self.peer(node) {
                    let progress = &mut self.peers[place].progress;
                    progress.contact = progress.contact.min(heard);
                    progress.member_contact = progress.member_contact.min(heard);
                }
            }
            Role::Follower if self.leader == Some(node) => {
                let heard = heard.max(self.leader_contact);
                self.election_due = self.election_due.min(heard + self.election_timeout);
            }
            _ => {}
        }
    }

    /// Handles a quiescence mismatch with `node` by reporting that this replica is active, with its
    /// term.
    pub(super) fn on_doubted(&mut self, node: NodeId, ready: &mut Ready) {
        if self.role != Role::Leader && self.peer(node).is_some() {
            self.tell_sleep(node, false, ready);
        }
    }
}
