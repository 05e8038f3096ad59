//! Recovery of replicas that restart without their data.
//!
//! A replica that has lost its disk has forgotten its votes and acknowledgements. If it continued
//! normally, it could vote twice in a term, or help elect a leader that lacks entries whose commit
//! depended on it. It therefore participates without voting or counting until the other replicas
//! readmit it.
//!
//! # Rules
//! **Blank.** A replica that finds no data on its disk ([`Config::blank`](super::Config::blank))
//! does not know whether the cluster is new. It probes all other voters every heartbeat interval.
//! Each reply carries the sender's term, and whether its log is *empty*, meaning that it never had
//! an entry. Until the outcome is known, the replica stores nothing, enters no term, and ignores
//! everything except these replies and messages from a leader.
//!
//! - If all other voters are empty, it becomes a **member**. It enters the newest term among the
//!   replies as if it had voted in it, and stores that.
//! - If any voter is not empty, or a leader contacts it, it becomes **recovering** (`Returning`)
//!   under its *incarnation*, a random number chosen at this start. It stores that before anything
//!   else.
//! - A sole voter has no peers to probe, and becomes a member.
//!
//! It becomes a member this way only if the cluster is known to be new
//! ([`Config::founding`](super::Config::founding)). The voters cannot determine this themselves,
//! because they may all have lost their data in a cluster that has other voters by now. Otherwise
//! the replica waits for a leader.
//!
//! **Damaged.** A replica that knows its term and vote, but may lack acknowledged entries
//! ([`Config::damaged`](super::Config::damaged)), behaves like a blank one. It sends no probes,
//! because it knows that the cluster exists. When a leader contacts it, it discards the rest of its
//! log and becomes recovering. If the damage is found at runtime, it first waits for a durable
//! snapshot of its applied state, because its new log starts after that state and a member's data
//! must survive a crash.
//!
//! **Recovering.** The replica accepts and acknowledges entries and snapshots, and marks every
//! reply as recovering. It does not vote, campaign or answer pre-votes, even after a restart. It
//! ignores the commit index in heartbeats, which may be based on acknowledgements from before the
//! loss. The commit index in an append applies only to what the append proves.
//!
//! **The leader** counts only replies marked "member" for commits, reads and check-quorum. When it
//! finds that a follower is recovering, it restarts replication from the follower's actual log.
//! Once the follower keeps up, the leader appends a [`Readmission`] for that incarnation, and
//! repeats it if the follower does not notice.
//!
//! **Readmitted.** A recovering replica becomes a member when it commits a Readmission for its
//! current incarnation. A Readmission for another incarnation has no effect.
//!
//! # Safety argument
//! Let V lose its data and restart as V'. Let there be n voters and majorities of m, so 2m > n.
//! Assume that the replicas that are neither lost nor recovering always form a majority, and at
//! first that only V is lost. Messages from V, and messages addressed to V, may arrive at any later
//! time.
//!
//! *While V' is recovering*, the shard behaves as if V had crashed: V' does not vote, and its
//! acknowledgements do not count. Delayed votes and acknowledgements from V are valid, because V
//! gave them and would have honored them had it merely stopped. A leader that still counts V's
//! acknowledgements commits entries that V *had*. Any later leader is elected by m of the other n -
//! 1 voters, and the commit involved m - 1 of those. Since 2m - 1 > n - 1, the two sets share a
//! voter other than V. It therefore does not matter whether the leader forgets V's acknowledgements
//! or receives them late. But acknowledgements from V' must not count, even for entries on its
//! disk: a vote that V gave in a later term may still be in flight, and could elect a leader
//! without the entry.
//!
//! *Messages addressed to V* cannot mislead V'. Before V' has found a leader, they only show that
//! one exists. A commit index is either based on V's acknowledgements or proven by the message. V'
//! ignores the first kind until it has its readmission entry e, which follows everything that V
//! acknowledged. Votes for V name a candidacy of V. V' never leads a term that V led, because it
//! campaigns only in terms after c, and the next argument shows that V was not elected in any of
//! those.
//!
//! *V' is readmitted* by the entry e, committed in term c by a set M of m other voters that
//! acknowledged it in c. e names V', so it was appended after the loss. As above, any majority Q
//! that included V shares a replica X other than V with M.
//!
//! - **Double votes.** Suppose that V voted for A in term t before the loss, so A was a candidate
//!   without e. The vote counts only for that candidacy; a later candidacy of A in the same term,
//!   after a crash, may have e. V' votes only in terms from c on. If t > c and Q elected A, then X
//!   voted for A. If X voted after acknowledging e, then A would have e, as in the paper (5.4.3),
//!   because A's log would be at least as up to date as one with an entry of term c at or after e.
//!   If X voted earlier, it would not have acknowledged anything in c. So A never leads, and any
//!   other leader elected in t is the only one. If t = c and A leads c, then e follows everything
//!   that A had as a candidate, and has term c (an e from an earlier term would have been in A's
//!   log at the election). V' has e, so it votes for no candidate of c, whose log has no entry of
//!   term c. If another replica leads c, then X voted for that replica and not for A.
//! - **Lost acknowledgements.** Let Q commit N in term u with V's acknowledgement. If u > c, the
//!   leader of u was elected before the loss with the vote of a replica in M, which could not then
//!   have acknowledged e in c. If u <= c, the leader of c has N, by the first argument. N precedes
//!   e in its log: e was appended after the loss, when N already existed, and an entry below N with
//!   an earlier term would have been in the log of N's leader when it appended N, before the loss.
//!   V' has the log up to e, so it has N.
//! - **Reads.** V answered any round before it could help elect a newer leader. Replies from V'
//!   count only after e, when it is in term c or later and votes like any other replica.
//!
//! After e, V' is as reliable as V was, and another replica may be lost. If several are lost, the
//! argument applies to each in turn. M may then contain readmitted replicas, whose terms are at
//! least those of their own readmissions, so candidates that hold one of their old votes are
//! already excluded.
//!
//! *A new cluster.* V' becomes a member because all other voters reported empty logs after the
//! loss. No leader was elected with V's help, because a leader's log is not empty, and no replica
//! depends on an acknowledgement from V. V may still have voted for a candidate that will win. That
//! candidate was in the term when it asked V, so its reply names that term or a later one, and V'
//! does not vote up to that term. Replies from a majority would not be enough: the only replica
//! with an entry that V helped to commit might be the one that did not reply.

use std::time::Duration;

use crate::limits::READMISSION_BEATS;
use crate::raft::config::Config;
use crate::raft::message::{
    BootstrapProbe, BootstrapProbeReply, Entry, EntryKind, HardState, Message, Readmission,
    VotingStatus,
};
use crate::raft::progress::Readmitting;
use crate::raft::quiescence::Quiescence;
use crate::raft::ready::{Base, Ready, Role};
use crate::raft::replica::Raft;
use crate::{LogIndex, NodeId, Term};

/// The state of a blank or damaged replica until its voting status is determined.
#[derive(Clone, Debug)]
pub(super) struct Asking {
    incarnation: u64,
    /// Whether the replica is damaged. If so, it sends no probes and only waits for a leader.
    damaged: bool,
    /// Whether the cluster is new, so that the replica may become a member directly.
    founding: bool,
    /// The time of the next probe.
    due: Duration,
    /// The peers that reported an empty log, with their terms.
    empty: Vec<(NodeId, Term)>,
}

impl Asking {
    /// Returns the initial state of a blank or damaged replica. The sole voter of a new cluster has
    /// no peers to probe, and gets `None`.
    pub(super) fn begin(config: &Config, now: Duration) -> Option<Self> {
        let damaged = config.damaged.is_some();
        let founds_alone = config.founding && config.voters == [config.id];
        let incarnation = config.damaged.or(config.blank.filter(|_| !founds_alone))?;
        let founding = config.founding;
        Some(Self { incarnation, damaged, founding, due: now, empty: Vec::new() })
    }
}

impl Raft {
    /// Returns this replica's voting status, or `None` while it is undetermined.
    #[must_use]
    pub fn voting_status(&self) -> Option<VotingStatus> {
        self.asking.is_none().then_some(self.voting_status)
    }

    /// Former name of [`Raft::voting_status`].
    #[deprecated = "renamed to voting_status"]
    #[doc(hidden)]
    #[must_use]
    pub fn standing(&self) -> Option<VotingStatus> {
        self.voting_status()
    }

    /// Returns true if this replica is damaged and has not yet discarded its log on disk.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.asking.as_ref().is_some_and(|asking| asking.damaged)
    }

    /// Returns true if this replica is damaged and ignores leaders until a durable snapshot
    /// ([`Event::Snapshot`](super::Event::Snapshot)) covers the base of its new log.
    #[must_use]
    pub fn awaits_snapshot(&self) -> bool {
        self.is_damaged() && !self.base_is_in_snapshot()
    }

    fn base_is_in_snapshot(&self) -> bool {
        self.log.base_index() <= self.snapshot.map_or(LogIndex(0), |(index, _)| index)
    }

    /// Marks this replica as damaged because its log is unreadable after `index`, which the state
    /// machine has applied.
    ///
    /// The replica then behaves as if it had been found damaged at startup, with an empty log based
    /// at `index`. `incarnation` is as in [`Config::damaged`](super::Config::damaged). `ready` must
    /// not hold work from earlier steps.
    ///
    /// Its earlier votes and acknowledgements stay valid, like those of a replica that stopped, so
    /// messages about durable state may still be sent.
    ///
    /// # Panics
    /// Panics if this replica is the only voter, or if `index` is below the base.
    pub fn become_damaged(&mut self, index: LogIndex, incarnation: u64, ready: &mut Ready) {
        sometimes!(damaged_while_running);
        assert!(!self.is_only_voter(), "the only voter has no peer to recover from");
        let term = self.log.term_at(index);
        let term = term.expect("the applied index is not below the base of the log");
        if self.role != Role::Follower {
            self.become_follower(self.term, None, ready);
        }
        self.leader = None;
        self.quiescence = Quiescence::default();
        self.log.begin_anew(index, term);
        self.readmission = None;
        self.voting_status = VotingStatus::Returning(incarnation);
        let (damaged, founding, due, empty) = (true, false, self.now, Vec::new());
        self.asking = Some(Box::new(Asking { incarnation, damaged, founding, due, empty }));
        ready.hard_state = Some(HardState { standing: VotingStatus::DAMAGED, ..self.hard_state() });
        ready.soft_state = Some(self.soft_state());
    }

    /// Returns true if this replica may vote, campaign and lead.
    pub(super) fn may_vote(&self) -> bool {
        self.voting_status() == Some(VotingStatus::Member)
    }

    /// Handles a tick on a replica that may not vote: forgets a silent leader, and sends bootstrap
    /// probes when due.
    pub(super) fn ask_whether_new(&mut self, ready: &mut Ready) {
        if self.leader.is_some() && self.now >= self.election_due {
            self.leader = None;
        }
        let Some(asking) =
            self.asking.as_mut().filter(|asking| self.now >= asking.due && !asking.damaged)
        else {
            return;
        };
        asking.due = self.now + self.config.heartbeat_interval;
        let question = BootstrapProbe { incarnation: asking.incarnation };
        for peer in &self.peers {
            ready.send(peer.id, Message::Census(question));
        }
    }

    /// Handles bootstrap probes and their replies, and filters other messages by voting status.
    /// Returns true if the message needs further handling.
    pub(super) fn listens_to(
        &mut self,
        from: NodeId,
        message: &Message,
        ready: &mut Ready,
    ) -> bool {
        match message {
            Message::Census(m) => self.on_bootstrap_probe(from, *m, ready),
            Message::CensusReply(m) => self.on_bootstrap_probe_reply(from, *m, ready),
            Message::Append(_) | Message::Heartbeat(_) | Message::SnapshotOffer(_) => {
                // A sender from an earlier term may no longer lead. It is sent the current term,
                // and is not treated as a leader.
                if self.awaits_snapshot() {
                    sometimes!(damaged_without_snapshot);
                    return false;
                }
                if let Some(asking) = &self.asking
                    && message.term() >= self.term
                {
                    sometimes!(blank_found_leader, !asking.damaged);
                    sometimes!(damaged_found_leader, asking.damaged);
                    if asking.damaged {
                        let (index, term) = (self.log.base_index(), self.log.base_term());
                        ready.base = Some(Base { index, term, reset: true });
                    }
                    self.become_returning(asking.incarnation, ready);
                }
                return true;
            }
            Message::AppendReply(_)
            | Message::HeartbeatReply(_)
            | Message::Quiesce(_)
            | Message::Quiesced(_)
            | Message::ReadIndex(_)
            | Message::ReadIndexReply(_) => return self.asking.is_none(),
            Message::PreVote(_)
            | Message::PreVoteReply(_)
            | Message::Vote(_)
            | Message::VoteReply(_)
            | Message::TimeoutNow(_) => {
                sometimes!(vote_withheld, !self.may_vote());
                return self.may_vote();
            }
        }
        false
    }

    fn on_bootstrap_probe(&self, from: NodeId, m: BootstrapProbe, ready: &mut Ready) {
        let empty = self.log.is_empty() && self.voting_status == VotingStatus::Member;
        let reply = BootstrapProbeReply { term: self.term, empty, incarnation: m.incarnation };
        ready.send(from, Message::CensusReply(reply));
    }

    fn on_bootstrap_probe_reply(
        &mut self,
        from: NodeId,
        m: BootstrapProbeReply,
        ready: &mut Ready,
    ) {
        let Some(asking) =
            self.asking.as_mut().filter(|own| own.incarnation == m.incarnation && !own.damaged)
        else {
            return;
        };
        if !m.empty {
            let incarnation = asking.incarnation;
            self.become_returning(incarnation, ready);
            return;
        }
        asking.empty.retain(|(node, _)| *node != from);
        asking.empty.push((from, m.term));
        self.found_if_all_are_blank(ready);
    }

    /// Handles the report that the cluster is new.
    pub(super) fn on_founding(&mut self, ready: &mut Ready) {
        if let Some(asking) = self.asking.as_mut().filter(|own| !own.damaged) {
            asking.founding = true;
            self.found_if_all_are_blank(ready);
        }
    }

    /// Makes a blank replica a member of a new cluster once all other voters have reported empty
    /// logs.
    fn found_if_all_are_blank(&mut self, ready: &mut Ready) {
        // A joining replica instead learns the configuration from a leader.
        let Some(asking) = self.asking.as_ref().filter(|own| {
            own.founding
                && self.config.voters.contains(&self.config.id)
                && own.empty.len() >= self.peers.len()
        }) else {
            return;
        };
        let newest = asking.empty.iter().map(|(_, term)| *term).max().unwrap_or_default();
        self.asking = None;
        if newest > self.term {
            sometimes!(blank_gives_up_vote);
            (self.term, self.vote) = (newest, Some(self.config.id));
        }
        // Persist the membership, because peers might no longer be empty if this replica probed
        // again after a restart.
        self.store_hard_state(ready);
        self.restart_election_timer();
        if self.is_only_voter() {
            self.election_due = self.now; // no other voter to wait for
            self.on_tick(self.now, ready);
        }
    }

    fn become_returning(&mut self, incarnation: u64, ready: &mut Ready) {
        self.asking = None;
        self.voting_status = VotingStatus::Returning(incarnation);
        self.store_hard_state(ready);
    }

    /// Searches the log at startup for an entry that readmits this replica.
    pub(super) fn find_readmission(&mut self) {
        let entries = self.log.range(self.log.first_in_memory(), self.log.last_index());
        let own = entries.filter(|entry| self.readmits_me(entry));
        self.readmission = own.map(|entry| entry.index).last();
    }

    /// Notes an entry that readmits this replica, to be acted on when it is committed.
    pub(super) fn note_readmission(&mut self, entry: &Entry) {
        if self.readmits_me(entry) {
            self.readmission = Some(entry.index);
        }
    }

    fn readmits_me(&self, entry: &Entry) -> bool {
        let VotingStatus::Returning(incarnation) = self.voting_status else { return false };
        let own = Readmission { node: self.config.id, incarnation };
        entry.kind == EntryKind::Readmission && Readmission::decode(&entry.payload) == Some(own)
    }

    /// Makes this replica a member again once its readmission is committed. Called at the end of
    /// each step.
    pub(super) fn rejoin_if_readmitted(&mut self, ready: &mut Ready) {
        if self.readmission.is_some_and(|at| at <= self.log.committed()) {
            sometimes!(readmitted);
            let (base, snapshot) = (self.log.base_index(), self.snapshot);
            assert!(
                self.base_is_in_snapshot(),
                "a member from {base} on has snapshot {snapshot:?}"
            );
            self.readmission = None;
            self.voting_status = VotingStatus::Member;
            self.restart_election_timer();
            self.store_hard_state(ready);
        }
    }

    /// Records the voting status in a follower's reply. Returns true if it reveals that the
    /// follower has lost its data.
    pub(super) fn note_voting_status(&mut self, place: usize, voting_status: VotingStatus) -> bool {
        let last = self.log.last_index();
        let progress = &mut self.peers[place].progress;
        progress.contact = self.now;
        match voting_status {
            VotingStatus::Member => {
                progress.member_contact = self.now;
                progress.returning = None;
                progress.readmitting = None;
                progress.goal = None;
            }
            VotingStatus::Returning(incarnation) if progress.returning != Some(incarnation) => {
                sometimes!(returning_noticed);
                progress.start_anew(incarnation, last);
                progress.readmitting = None;
                return true;
            }
            VotingStatus::Returning(_) => {}
        }
        false
    }

    /// Appends a readmission for a recovering follower once it keeps up, unless one is already in
    /// the log.
    pub(super) fn readmit_if_caught_up(&mut self, place: usize, ready: &mut Ready) {
        if self.role != Role::Leader {
            return;
        }
        let peer = &self.peers[place];
        let progress = &peer.progress;
        let Some(incarnation) = progress.returning else { return };
        if peer.leaving.is_some() {
            return;
        }
        let goal = progress.goal.unwrap_or_else(|| self.log.committed());
        let caught_up = progress.matched >= goal.min(self.log.committed());
        if !caught_up || progress.readmitting.is_some_and(|own| own.incarnation == incarnation) {
            return;
        }
        sometimes!(readmission_appended);
        let payload = Readmission { node: peer.id, incarnation }.encode();
        let index = self.log.last_index().next();
        self.peers[place].progress.readmitting = Some(Readmitting { incarnation, index, beats: 0 });
        self.append_own(EntryKind::Readmission, payload);
        self.replicate_to_all(ready);
    }

    /// Advances the readmission of a recovering follower. Called with each periodic heartbeat.
    pub(super) fn attend_returning(&mut self, place: usize, ready: &mut Ready) {
        let committed = self.log.committed();
        let progress = &mut self.peers[place].progress;
        if progress.returning.is_none() {
            return;
        }
        // A follower can have the entry without noticing it, if the entry is below its base or it
        // has restarted.
        let known = committed.min(progress.matched);
        if let Some(own) = &mut progress.readmitting
            && own.index <= known
        {
            own.beats += 1;
            if own.beats > READMISSION_BEATS {
                sometimes!(readmission_repeated);
                progress.readmitting = None;
            }
        }
        self.readmit_if_caught_up(place, ready);
        self.peers[place].progress.goal = Some(committed);
        // A recovering follower ignores the commit index in heartbeats, so send an empty append.
        self.send_question(place, ready);
    }
}
