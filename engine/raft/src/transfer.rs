//! Leadership transfer to a chosen follower (Raft thesis, 3.10).
//!
//! # Protocol
//! A transfer starts on request ([`Event::TransferLeadership`](crate::ready::Event::TransferLeadership))
//! or on the leader's own decision. The target must be a voter that counts
//! ([`Raft::counting_voter`]) and has responded within the last election timeout. There are
//! three stages:
//!
//! 1. **Catching up.** The leader works normally until the target has everything that was committed
//!    when the transfer began. A target that cannot catch up in time therefore costs clients
//!    nothing.
//! 2. **Holding.** The leader refuses proposals
//!    ([`Refusal::Transferring`](crate::ready::Refusal::Transferring)). The caller holds them, and routes
//!    them when the transfer ends. Replication and reads continue.
//! 3. **Requested.** Once the target has stored the last entry, the leader sends [`TimeoutNow`],
//!    and repeats it every heartbeat interval in case it is lost. The target campaigns immediately,
//!    without a pre-vote and without waiting for its own vote to be durable
//!    (`Raft::become_candidate` explains why that is safe). Its requests are marked as a transfer,
//!    so voters answer despite leader contact. So does the old leader, which thereby steps down. It
//!    learns of the new leader two round trips and one write after its `TimeoutNow`.
//!
//! A transfer ends in one of these ways ([`TransferOutcome`](crate::ready::TransferOutcome)):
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
//!
//! [`Raft::counting_voter`]: crate::replica::Raft::counting_voter
//! [`TimeoutNow`]: crate::message::TimeoutNow

use std::time::Duration;

use coracle_base::{LogIndex, NodeId, Term};
use coracle_wal::sometimes;

use crate::config::Config;
use crate::ready::TransferOutcome;

/// A transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    /// The id from the transfer request, or `None` if the leader started the transfer on its own.
    pub(super) id: Option<u64>,
    pub(super) to: NodeId,
    /// The term in which the transfer started.
    pub(super) term: Term,
    /// The deadline.
    due: Duration,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The target is catching up to `goal`, the commit index when the transfer started.
    CatchingUp { goal: LogIndex },
    /// The leader accepts no proposals, and waits until the target has the whole log.
    Holding,
    /// The target was asked to campaign, most recently at `at`.
    Requested { at: Duration },
}

impl Transfer {
    /// Starts a transfer whose target must first reach the commit index `goal`.
    pub(super) fn new(
        id: Option<u64>,
        to: NodeId,
        term: Term,
        due: Duration,
        goal: LogIndex,
    ) -> Self {
        Self { id, to, term, due, stage: Stage::CatchingUp { goal } }
    }

    /// Returns true if the leader must refuse proposals.
    pub(super) fn holds_proposals(&self) -> bool {
        matches!(self.stage, Stage::Holding | Stage::Requested { .. })
    }

    pub(super) fn is_overdue(&self, now: Duration) -> bool {
        now >= self.due
    }

    /// Advances the stage, given that the target has acknowledged `matched` of a log that ends at
    /// `last`. Returns true if the target must be asked to campaign now.
    pub(super) fn advance(
        &mut self,
        config: &Config,
        matched: LogIndex,
        last: LogIndex,
        now: Duration,
    ) -> bool {
        if let Stage::CatchingUp { goal } = self.stage
            && matched >= goal
        {
            self.stage = Stage::Holding;
        }
        let is_due = match self.stage {
            Stage::CatchingUp { .. } => false,
            Stage::Holding => matched >= last,
            Stage::Requested { at } => now >= at + config.heartbeat_interval,
        };
        if is_due {
            sometimes!(transfer_told_again, matches!(self.stage, Stage::Requested { .. }));
            self.stage = Stage::Requested { at: now };
        }
        is_due
    }

    /// Returns the outcome of the transfer once this replica has stepped down. Returns `None` while
    /// the new `leader` is unknown and the deadline has not passed.
    pub(super) fn outcome(&self, leader: Option<NodeId>, now: Duration) -> Option<TransferOutcome> {
        match leader {
            Some(leader) if leader == self.to => Some(TransferOutcome::Done { leader }),
            None if !self.is_overdue(now) => None,
            leader => {
                sometimes!(transfer_lost);
                Some(TransferOutcome::Lost { leader })
            }
        }
    }
}
