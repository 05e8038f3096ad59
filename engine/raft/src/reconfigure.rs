//! Membership changes of a running shard.
//!
//! [`membership`](crate::membership) defines the result of a change, and `configurations.rs`
//! tracks where in the log it applies. This module decides when a change is allowed, and handles
//! its consequences. It also readmits members that have joined or lost their data (`recovery.rs`).
//!
//! # The life of a change
//! ```text
//! asked for -> checked -> appended, in force ---------------> committed -> done
//!                          |                                   | joint, auto leave: the leader appends Leave
//!                          | cut off by another leader         | the leader is no voter any more: it steps down,
//!                          |                                   | and tells the best successor to campaign
//!                          v
//!                         undone
//! ```
//! - **A change takes effect when it is appended**, on every replica (thesis, 4.1). A leader
//!   computes quorums from the newest configuration in its log, and replicates to its members.
//! - **Changes happen one at a time.** The next change waits until the previous one is committed,
//!   and a joint configuration accepts only Leave. The configurations of any two logs are therefore
//!   at most one change apart above the commit index, and their majorities intersect.
//! - **The leader must first commit an entry in its own term.** Otherwise two leaders, each with an
//!   uncommitted single-voter change, could use disjoint majorities (Ongaro, raft-dev, 2015). The
//!   committed entry ensures that no older change can still win.
//! - **Leave** is appended by the current leader once a joint configuration with *auto leave* is
//!   committed and the leader has committed an entry in its term. The configuration stops being
//!   joint when Leave is appended, so there is never a second Leave: a later leader either has the
//!   entry or has truncated it. Leave waits while all incoming voters are suspended.
//! - **A change that stalls** because its new quorum has failed may be rolled back (`rollback.rs`).
//!
//! # Messages from non-members
//! A replica answers vote requests, pre-vote requests and leader messages **from any sender**,
//! because its own configuration may be outdated. Suppose that 4 joins (1 2 3), and 1, 3 and 4
//! commit the change. If 1 stops, only 3 and 4 have the entry, and 2 does not know 4. If 4 had the
//! better log and 2 ignored its vote requests and appends, no leader could be elected.
//!
//! A replica also answers if its own configuration does not list it as a voter, because a learner
//! whose promotion was committed without it must vote. The candidate counts the votes under its own
//! configuration, and safety depends on nothing else. Replies from non-members are ignored.
//!
//! # Campaigning
//! Voters of the newest configuration campaign, and so does **any replica that is needed**: one
//! that has no leader contact and had to refuse a pre-vote because its own log is better. Each such
//! refusal allows one campaign.
//!
//! A non-voter may be the only electable replica (thesis, 4.2.2). Suppose that 1 leads (1 2),
//! appends its own removal and crashes. 2 has the shorter log and needs the vote of 1, which
//! refuses. So 1 campaigns without counting its own vote, is elected by 2, commits its removal and
//! steps down. A learner can be in the same position if the leader that promotes it stops, and a
//! later leader without the promotion sends it one more entry and then also stops.
//!
//! The commit index plays no part in this. After a restart it is only a lower bound, and may
//! precede several configurations that were committed long ago.
//!
//! *A leader is elected* as long as the running, connected replicas form a majority of the newest
//! committed configuration C, and of the newest configuration in each of their logs. First, one of
//! them is a voter according to its own log. C is on a majority of C or, if it was rolled back, of
//! the configuration before it. Either way, a running voter of C has it, followed by at most one
//! more configuration. That configuration differs from C by one voter, or is joint and contains all
//! of C's voters, or is one half of a joint C. In each case the majorities share one of its voters.
//! Second, a replica that campaigns either wins, or asks a replica with a better log, which
//! campaigns next. The best log wins.
//!
//! A replica that is unaware of its removal keeps sending pre-votes, which replicas with leader
//! contact ignore. A leader keeps replicating to a removed node until the node has the removal, or
//! for [`LEAVING_BEATS`] heartbeats. Afterwards the node frees its replica (`removal.rs`).
//!
//! # Joining nodes
//! A joining node starts with a blank disk and no configured voters. It is in the [probing
//! state](crate::recovery) but has no peers to probe, and stores nothing until a leader
//! contacts it. It is then an ordinary recovering replica, which neither votes nor counts until its
//! readmission is committed.
//!
//! A node id that was removed, lost its disk and rejoins therefore cannot vote twice in a term
//! either, because the argument in `recovery.rs` does not depend on the replica being a member. In
//! short: until the readmission e is committed in term c, the shard behaves as if the replica had
//! crashed permanently, even with its earlier votes and acknowledgements still in flight. This
//! includes membership changes, and all leaders after c have e. The readmitted replica has all
//! entries before e, and votes only from term c on.
//!
//! # Voters that are not ready
//! A new voter counts as soon as the change is in the log, however far behind it is. If the other
//! voters are not a majority, commits wait until it catches up, which can take hours with a
//! snapshot. Add it as a learner first, and promote it when [`Raft::readiness`] returns `Ready`;
//! [`Event::Reconfigure`](crate::ready::Event::Reconfigure) can enforce this. A node with a blank disk
//! must join this way unless the other voters remain a majority, because it counts only after its
//! readmission commits, which might otherwise need its own vote.

use coracle_base::{LogIndex, NodeId};
use coracle_wal::sometimes;

use crate::limits::{
    CONFIGURATIONS_MAX, LEAVING_BEATS, PROMOTION_ENTRIES_BEHIND_MAX, READMISSION_BEATS,
};
use crate::membership::{Configuration, Reconfiguration};
use crate::message::{EntryKind, Readmission, VotingStatus};
use crate::priority::{BAD_FILES, declines};
use crate::progress::{Membership, Progress, Readiness, Readmitting, State};
use crate::ready::{Ready, ReconfigureRefusal, Reconfigured, Role};
use crate::replica::{Leaving, Peer, Raft};

/// The current configuration.
impl Raft {
    /// Returns the newest configuration in the log, committed or not.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        self.log.configuration()
    }

    /// Returns the configuration that defines the quorums for votes, commits and reads.
    pub(super) fn quorum_config(&self) -> &Configuration {
        self.log.configuration()
    }

    /// Returns true if [`Raft::configuration`] is known to be committed.
    #[must_use]
    pub fn is_configuration_committed(&self) -> bool {
        self.log.configuration_index() <= self.log.committed()
    }

    /// Returns true if this replica alone is a quorum. In a joint configuration, this must hold for
    /// both the old and the new voters.
    #[must_use]
    #[inline]
    pub fn is_only_voter(&self) -> bool {
        let (own, configuration) = (self.config.id, self.log.configuration());
        configuration.incoming().len() <= 1
            && configuration.is_voter(own)
            && configuration.has_quorum(|node| node == own)
    }

    /// Returns a node's role in the current configuration.
    pub(super) fn membership_of(&self, node: NodeId) -> Membership {
        let configuration = self.log.configuration();
        if configuration.is_voter(node) {
            Membership::Voter
        } else if configuration.is_member(node) {
            Membership::Learner
        } else {
            Membership::Leaving
        }
    }

    /// Returns whether `node` can become a voter. Call this on the leader; other replicas report
    /// every non-voter as a non-member.
    #[must_use]
    pub fn readiness(&self, node: NodeId) -> Readiness {
        if self.log.configuration().is_voter(node) {
            return Readiness::Ready;
        }
        let Some(slot) = self.follower(node) else {
            return Readiness::Stranger;
        };
        let peer = &self.peers[slot];
        let progress = &peer.progress;
        let behind = self.log.committed().0.saturating_sub(progress.counted.0);
        if peer.leaving.is_some() {
            Readiness::Stranger
        } else if !self.is_responsive(peer) {
            Readiness::Silent
        } else if progress.recovering.is_some() {
            Readiness::Returning
        } else if progress.state != State::Replicate && !self.has_committed_entries(slot) {
            Readiness::Catching
        } else if behind > PROMOTION_ENTRIES_BEHIND_MAX {
            Readiness::Behind { entries: behind }
        } else if progress.counted < self.log.configuration_index() {
            // Until a learner has the entry that added it, it may be freed. See `removal.rs`.
            Readiness::Catching
        } else {
            Readiness::Ready
        }
    }
}

/// Configuration changes.
impl Raft {
    pub(super) fn on_reconfigure(
        &mut self,
        change: &Reconfiguration,
        only_if_ready: bool,
        ready: &mut Ready,
    ) {
        let after = self.check_change(change, only_if_ready);
        ready.reconfigured = Some(after.map(|after| self.append_configuration(&after, ready)));
    }

    /// Returns the configuration that results from a change, or the reason for refusing it.
    pub(super) fn check_change(
        &self,
        change: &Reconfiguration,
        only_if_ready: bool,
    ) -> Result<Configuration, ReconfigureRefusal> {
        if self.role != Role::Leader {
            return Err(ReconfigureRefusal::NotLeader { leader: self.leader });
        }
        let committed = self.log.committed();
        if !self.has_committed_in_term() {
            sometimes!(reconfigured_too_early);
            return Err(ReconfigureRefusal::TermNotCommitted);
        }
        if let Some(to) = self.holds_proposals_for() {
            sometimes!(reconfigured_during_transfer);
            return Err(ReconfigureRefusal::Transferring { to });
        }
        let (index, before) = (self.log.configuration_index(), self.log.configuration());
        if index > committed {
            sometimes!(reconfigured_while_under_way);
            return Err(ReconfigureRefusal::UnderWay { index });
        }
        let after = before.after(change)?;
        let changes = self.log.configurations().count();
        if changes >= CONFIGURATIONS_MAX {
            return Err(ReconfigureRefusal::TooMany { changes });
        }
        for node in after.incoming().iter().filter(|_| only_if_ready) {
            let readiness = self.readiness(node);
            if readiness != Readiness::Ready {
                return Err(ReconfigureRefusal::NotReady { node, readiness });
            }
        }
        if only_if_ready && !after.has_quorum(|node| self.can_count_on(node)) {
            return Err(ReconfigureRefusal::NoQuorum);
        }
        let drops_voter = before.voters().iter().any(|node| !after.incoming().contains(node));
        if only_if_ready && drops_voter && !self.has_serving_voter(&after) {
            // The remaining voters may be suspended because their states are damaged.
            return Err(ReconfigureRefusal::NoQuorum);
        }
        Ok(after)
    }

    /// Returns true if one of the incoming voters is known to apply entries, and has found no damage.
    fn has_serving_voter(&self, configuration: &Configuration) -> bool {
        let mut voters = configuration.incoming().iter().filter(|node| self.can_count_on(*node));
        voters.any(|node| match self.peer(node) {
            Some(slot) => self.peers[slot].progress.priority > BAD_FILES,
            None => !(self.priority.is_suspended || self.priority.has_bad_files),
        })
    }

    /// Returns true if the joint configuration drops a voter, and no incoming one applies entries.
    fn needs_outgoing_voters(&self) -> bool {
        let (incoming, outgoing) =
            (self.configuration().incoming(), self.configuration().outgoing());
        // This leader may have taken over because an incoming voter was suspended.
        let is_inherited = self.log.configuration_index() < self.term_start;
        let serves = |node| match self.peer(node).map(|slot| &self.peers[slot].progress) {
            Some(peer) => !declines(peer.priority) && (peer.has_priority || !is_inherited),
            None => !self.priority.is_suspended,
        };
        outgoing.iter().any(|node| !incoming.contains(node)) && !incoming.iter().any(serves)
    }

    /// Returns true if `node` is this leader, or has acknowledged entries in this term and has
    /// replied within the last election timeout.
    pub(super) fn can_count_on(&self, node: NodeId) -> bool {
        let Some(slot) = self.peer(node) else { return node == self.config.id };
        let progress = &self.peers[slot].progress;
        let since = self.now.saturating_sub(self.config.election_timeout);
        progress.counted > LogIndex(0) && progress.member_contact >= since
    }

    /// Appends a configuration, which takes effect immediately.
    pub(super) fn append_configuration(
        &mut self,
        configuration: &Configuration,
        ready: &mut Ready,
    ) -> Reconfigured {
        self.append_own(EntryKind::Reconfiguration, configuration.encode());
        self.update_peers(ready);
        self.replicate_to_all(ready);
        self.confirm_reads(ready); // the new quorum may not need the peers that have not replied
        Reconfigured { term: self.term, index: self.log.last_index() }
    }

    /// Updates the peers if the configuration has changed. Called after each step.
    pub(super) fn update_peers(&mut self, ready: &mut Ready) {
        let version = self.log.configurations().version();
        if version == self.configured {
            return;
        }
        self.configured = version;
        let configuration = self.log.configuration();
        let index = self.log.configuration_index();
        let leads = self.role == Role::Leader;
        self.peers.retain_mut(|peer| {
            if configuration.is_member(peer.id) {
                peer.leaving = None;
                return true;
            }
            peer.leaving.get_or_insert_with(|| Box::new(Leaving { index, beats: 0 }));
            leads
        });
        // Start a new member's progress before the last entry, so that its first append carries the
        // entry that adds the member.
        let before = LogIndex(self.log.last_released().0.saturating_sub(1));
        for id in configuration.members().iter().filter(|id| *id != self.config.id) {
            if let Err(slot) = self.peers.binary_search_by_key(&id, |peer| peer.id) {
                let mut peer = Peer::new(id);
                if leads {
                    *peer.progress = Progress::new(before, self.now, &self.config);
                }
                self.peers.insert(slot, peer);
            }
        }
        ready.configuration = Some(configuration.clone());
    }

    /// Acts on a committed configuration: leaves a joint configuration, or steps down if this
    /// leader is no longer a voter. Called after each step.
    pub(super) fn finish_reconfiguration(&mut self, ready: &mut Ready) {
        if self.role != Role::Leader || !self.has_committed_in_term() {
            return;
        }
        if !self.is_configuration_committed() {
            return;
        }
        let configuration = self.log.configuration();
        if configuration.is_joint() {
            if configuration.auto_leave()
                && !self.needs_outgoing_voters()
                && let Ok(after) = configuration.leave_joint()
            {
                sometimes!(joint_left_by_leader);
                self.append_configuration(&after, ready);
            }
        } else if !configuration.is_voter(self.config.id) {
            sometimes!(removed_leader_stepped_down);
            self.send_heartbeats(ready); // announces the commit
            if self.transfer.is_none()
                && let Ok(slot) = self.best_successor()
            {
                sometimes!(removed_leader_handed_over);
                self.send_timeout_now(self.peers[slot].id, ready);
            }
            self.become_follower(self.term, None, ready);
        }
    }

    /// Stops replicating to removed nodes that have received their removal or have timed out.
    /// Called after each periodic heartbeat.
    pub(super) fn drop_removed_peers(&mut self) {
        let committed = self.log.committed();
        self.peers.retain_mut(|peer| {
            let Some(leaving) = peer.leaving.as_mut().filter(|own| own.index <= committed) else {
                return true;
            };
            leaving.beats += 1;
            sometimes!(removed_node_told, peer.progress.matched >= leaving.index);
            peer.progress.matched < leaving.index && leaving.beats < LEAVING_BEATS
        });
    }
}

/// Restoring the voting status of followers that lost their data.
impl Raft {
    /// Records the voting status in a follower's reply. Returns true if it reveals that the
    /// follower has lost its data.
    pub(super) fn record_voting_status(
        &mut self,
        slot: usize,
        voting_status: VotingStatus,
    ) -> bool {
        let last = self.log.last_released();
        let progress = &mut self.peers[slot].progress;
        (progress.contact, progress.is_given_up) = (self.now, false);
        match voting_status {
            VotingStatus::Member => {
                progress.member_contact = self.now;
                progress.recovering = None;
                progress.readmitting = None;
                progress.goal = None;
            }
            VotingStatus::Returning(incarnation) if progress.recovering != Some(incarnation) => {
                sometimes!(returning_noticed);
                progress.restart_for_recovery(incarnation, last);
                progress.readmitting = None;
                return true;
            }
            VotingStatus::Returning(_) => {}
        }
        false
    }

    /// Appends the entry that lets a follower vote again after data loss, once the follower has
    /// caught up. Does nothing if such an entry is already pending.
    pub(super) fn readmit_if_caught_up(&mut self, slot: usize, ready: &mut Ready) {
        if self.role != Role::Leader {
            return;
        }
        let peer = &self.peers[slot];
        let progress = &peer.progress;
        let Some(incarnation) = progress.recovering else { return };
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
        self.peers[slot].progress.readmitting = Some(Readmitting { incarnation, index, beats: 0 });
        self.append_own(EntryKind::Readmission, payload);
        self.replicate_to_all(ready);
    }

    /// Works towards restoring the voting status of a follower that lost its data. Called with each
    /// periodic heartbeat.
    pub(super) fn drive_readmission(&mut self, slot: usize, ready: &mut Ready) {
        let committed = self.log.committed();
        let progress = &mut self.peers[slot].progress;
        if progress.recovering.is_none() {
            return;
        }
        // A follower can miss its readmission entry if a snapshot covers the entry or the follower
        // has restarted. If it is still recovering several heartbeats after the commit, append
        // another one.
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
        self.readmit_if_caught_up(slot, ready);
        self.peers[slot].progress.goal = Some(committed);
        // A recovering follower ignores the commit index in heartbeats, so send an empty append.
        self.send_empty_append(slot, ready);
    }
}
