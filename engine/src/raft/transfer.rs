//! Leadership transfer to a chosen follower (Raft thesis, 3.10).
//!
//! # Protocol
//! A transfer starts on request ([`Event::TransferLeadership`](super::Event::TransferLeadership))
//! or on the leader's own decision. The target must be a voter that counts
//! ([`Raft::voter_that_counts`]) and has responded within the last election timeout. There are
//! three stages:
//!
//! 1. **Catching up.** The leader works normally until the target has everything that was committed
//!    when the transfer began. A target that cannot catch up in time therefore costs clients
//!    nothing.
//! 2. **Holding.** The leader refuses proposals
//!    ([`Refusal::Transferring`](super::Refusal::Transferring)). The owner holds them, and routes
//!    them when the transfer ends. Replication and reads continue.
//! 3. **Told.** Once the target has acknowledged the last entry, the leader sends [`TimeoutNow`],
//!    and repeats it every heartbeat interval in case it is lost. The target campaigns immediately,
//!    without a pre-vote and without waiting for its own vote to be durable
//!    (`Raft::become_candidate` explains why that is safe). Its requests are marked as a transfer,
//!    so voters answer despite leader contact. So does the old leader, which thereby steps down. It
//!    learns of the new leader two round trips and one write after its `TimeoutNow`.
//!
//! A transfer ends in one of these ways ([`TransferOutcome`](super::TransferOutcome)):
//!
//! - The target leads a later term: the transfer is **done**.
//! - This replica still leads one election timeout after the start: it aborts, and accepts
//!   proposals again.
//! - Another replica leads, or this replica has stepped down and finds no leader by that deadline:
//!   leadership is lost.
//! - The target has lost its data or is no longer a voter: it must not lead, so the leader aborts
//!   immediately.
//!
//! # Failure cases
//! Safety does not depend on this module: a transfer candidate needs the same votes, under the same
//! term and log rules, as any other. The transfer flag only skips the rule that protects a live
//! leader. Leases depend on that rule, so they are disabled for the rest of a term in which
//! `TimeoutNow` was sent (`lease.rs`).
//!
//! - **The target dies or is partitioned**: the leader aborts after an election timeout.
//! - **The target campaigns and loses** because it cannot reach a majority: its later term causes a
//!   new election wherever it is seen.
//! - **A second transfer** is refused while one is in progress, even to the same target.
//! - **A transfer to the leader itself** succeeds immediately.
//! - **`TimeoutNow` arrives late**: it is ignored in a later term. In the same term it deposes the
//!   leader even after an abort, which costs only an election.
//! - **The receiver ignores `TimeoutNow`** if it does not follow the sender, is already
//!   campaigning, declines leadership, may not campaign (`reconfigure.rs`), or has lost its data.
//! - **The target crashes before its own vote is durable**, restarts in the previous term, and
//!   campaigns again: the earlier votes name the first candidacy, and do not count in the second.
//! - **A reconfiguration is requested** while proposals are held: it is refused, because the target
//!   would need that entry too. An automatic Leave of a joint configuration is still appended. The
//!   target then waits for it, or may lose the election if it has already received `TimeoutNow`.
//! - **Leadership is lost during the transfer**: the transfer stops, and the outcome names the
//!   leader.

use std::time::Duration;

use crate::raft::message::{Message, TimeoutNow};
use crate::raft::ready::{Ready, Role, TransferOutcome, TransferRefusal};
use crate::raft::replica::{Peer, Raft};
use crate::{LogIndex, NodeId, Term};

/// A transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    /// The owner's id for the transfer, or `None` if the leader started it.
    id: Option<u64>,
    to: NodeId,
    /// The term in which the transfer started.
    term: Term,
    /// The deadline.
    due: Duration,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The target is fetching the entries that were committed at the start.
    CatchingUp { goal: LogIndex },
    /// Proposals are held until the target has the whole log.
    Holding,
    /// The target was asked to campaign, most recently at `at`.
    Told { at: Duration },
}

impl Raft {
    /// Returns the target of the leadership transfer in progress, if any.
    #[must_use]
    pub fn transferring_to(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.to)
    }

    /// Returns true if client requests should wait for the outcome of a transfer. This lasts from
    /// when the leader stops accepting proposals until the transfer ends.
    #[must_use]
    pub fn holds_clients(&self) -> bool {
        let stage = self.transfer.as_ref().map(|transfer| transfer.stage);
        matches!(stage, Some(Stage::Holding | Stage::Told { .. }))
    }

    /// Returns the transfer target if this leader is holding proposals for it.
    pub(super) fn holds_proposals_for(&self) -> Option<NodeId> {
        let transfer = self.transfer.as_ref()?;
        match transfer.stage {
            Stage::CatchingUp { .. } => None,
            Stage::Holding | Stage::Told { .. } => Some(transfer.to),
        }
    }

    /// Returns the index of a peer if its votes and acknowledgements count: it is a voter in either
    /// half of the current configuration, and is not known to be recovering.
    pub(super) fn voter_that_counts(&self, id: NodeId) -> Result<usize, TransferRefusal> {
        let place = self.peer(id).filter(|_| self.configuration().is_voter(id));
        let place = place.ok_or(TransferRefusal::NotAVoter { node: id })?;
        match self.peers[place].progress.returning {
            None => Ok(place),
            Some(_) => Err(TransferRefusal::Returning { node: id }),
        }
    }

    /// Returns the index of a peer if it could take over as leader.
    pub(super) fn successor(&self, id: NodeId) -> Result<usize, TransferRefusal> {
        let place = self.is_willing(self.voter_that_counts(id)?)?;
        let contact = self.peers[place].progress.member_contact;
        match contact + self.config.election_timeout > self.now {
            true => Ok(place),
            false => Err(TransferRefusal::Silent { node: id }),
        }
    }

    /// Returns the peers that could replace this leader immediately: counting voters of the same
    /// priority that have all committed entries, and have responded recently or are quiescent.
    ///
    /// Returns none during a reconfiguration or a transfer, or if a voter of higher priority should
    /// lead.
    pub fn peers_to_lead(&self) -> impl Iterator<Item = NodeId> {
        let configuration = self.configuration();
        let votes =
            |peer: &Peer| configuration.incoming().contains(peer.id) && peer.leaving.is_none();
        let settled = self.role == Role::Leader
            && self.transfer.is_none()
            && !self.declines()
            && !configuration.is_joint()
            && self.is_configuration_committed()
            && self.log.committed() >= self.term_start
            && !self.peers.iter().any(|peer| votes(peer) && peer.progress.priority > self.priority);
        let places = if settled { 0..self.peers.len() } else { 0..0 };
        places.map(|at| (at, &self.peers[at])).filter_map(move |(at, peer)| {
            let progress = &peer.progress;
            let has_all = self.is_near(at) || progress.matched == self.log.last_index();
            let heard = progress.asleep || self.successor(peer.id).is_ok();
            let able = votes(peer) && progress.returning.is_none() && has_all && heard;
            (able && progress.priority == self.priority).then_some(peer.id)
        })
    }

    /// Returns the index of the peer that could take over soonest. Prefers, in order: peers that
    /// are nearly caught up, peers that remain voters after a joint configuration, higher priority,
    /// and the longest log.
    pub(super) fn best_successor(&self) -> Result<usize, TransferRefusal> {
        let able = (0..self.peers.len()).filter(|at| self.successor(self.peers[*at].id).is_ok());
        let best = able.max_by_key(|at| {
            let progress = &self.peers[*at].progress;
            let near = self.is_near(*at);
            let stays = self.configuration().incoming().contains(self.peers[*at].id);
            (near, stays, if near { progress.priority } else { 0 }, progress.matched)
        });
        best.ok_or(TransferRefusal::NobodyElse)
    }

    pub(super) fn on_transfer_leadership(
        &mut self,
        id: u64,
        to: Option<NodeId>,
        ready: &mut Ready,
    ) {
        let outcome = match self.begin_transfer(Some(id), to) {
            Ok(true) => return,
            Ok(false) => TransferOutcome::Done { leader: self.config.id },
            Err(refusal) => TransferOutcome::Refused(refusal),
        };
        ready.transfers.push((id, outcome));
    }

    /// Starts a transfer, which the current step then advances. Returns `false` if this replica is
    /// the target.
    fn begin_transfer(
        &mut self,
        id: Option<u64>,
        to: Option<NodeId>,
    ) -> Result<bool, TransferRefusal> {
        if self.role != Role::Leader {
            return Err(TransferRefusal::NotLeader { leader: self.leader });
        }
        if let Some(to) = self.transferring_to() {
            sometimes!(transfer_second);
            return Err(TransferRefusal::UnderWay { to });
        }
        if to == Some(self.config.id) {
            return Ok(false);
        }
        let place = match to {
            Some(to) => self.successor(to)?,
            None => self.best_successor()?,
        };
        self.transfer = Some(Box::new(Transfer {
            id,
            to: self.peers[place].id,
            term: self.term,
            due: self.now + self.config.election_timeout,
            stage: Stage::CatchingUp { goal: self.log.committed() },
        }));
        Ok(true)
    }

    /// Starts a transfer to a replica of higher priority.
    pub(super) fn prefer(&mut self, successor: NodeId) {
        let begun = self.begin_transfer(None, Some(successor));
        assert!(begun.is_ok(), "{successor} was able to take over: {begun:?}");
    }

    /// Advances the transfer in progress. Called at the end of each step.
    pub(super) fn drive_transfer(&mut self, ready: &mut Ready) {
        let Some(transfer) = self.transfer.as_deref().copied() else { return };
        if self.role != Role::Leader || self.term != transfer.term {
            self.learn_of_successor(transfer, ready);
        } else if let Err(refusal) = self.voter_that_counts(transfer.to) {
            self.end_transfer(TransferOutcome::Refused(refusal), ready);
        } else if self.now >= transfer.due {
            sometimes!(transfer_given_up);
            self.end_transfer(TransferOutcome::TimedOut { to: transfer.to }, ready);
        } else {
            self.advance_transfer(transfer, ready);
        }
    }

    fn advance_transfer(&mut self, mut transfer: Transfer, ready: &mut Ready) {
        let Some(place) = self.peer(transfer.to) else { return };
        let matched = self.peers[place].progress.matched;
        if let Stage::CatchingUp { goal } = transfer.stage
            && matched >= goal
        {
            transfer.stage = Stage::Holding;
        }
        let is_due = match transfer.stage {
            Stage::CatchingUp { .. } => false,
            Stage::Holding => matched >= self.log.last_index(),
            Stage::Told { at } => self.now >= at + self.config.heartbeat_interval,
        };
        if is_due {
            sometimes!(transfer_told_again, matches!(transfer.stage, Stage::Told { .. }));
            transfer.stage = Stage::Told { at: self.now };
            self.lease.forfeit();
            ready.send(transfer.to, Message::TimeoutNow(TimeoutNow { term: self.term }));
        }
        if let Some(own) = &mut self.transfer {
            **own = transfer;
        }
    }

    /// Determines the outcome after this replica has stopped leading the transfer's term.
    fn learn_of_successor(&mut self, transfer: Transfer, ready: &mut Ready) {
        let outcome = match self.leader {
            Some(leader) if leader == transfer.to => TransferOutcome::Done { leader },
            None if self.now < transfer.due => return,
            leader => TransferOutcome::Lost { leader },
        };
        sometimes!(transfer_lost, matches!(outcome, TransferOutcome::Lost { .. }));
        self.end_transfer(outcome, ready);
    }

    fn end_transfer(&mut self, outcome: TransferOutcome, ready: &mut Ready) {
        let id = self.transfer.take().and_then(|transfer| transfer.id);
        ready.transfers.extend(id.map(|id| (id, outcome)));
    }

    /// Handles the leader's request to take over.
    pub(super) fn on_timeout_now(&mut self, from: NodeId, ready: &mut Ready) {
        let able = self.may_campaign() && !self.declines();
        if self.role != Role::Follower || self.leader != Some(from) || !able {
            sometimes!(timeout_now_ignored);
            return;
        }
        self.become_candidate(true, ready);
    }
}
