//! Requests that change the members or the leader of a shard.
//!
//! # Members
//! Most changes are appended immediately, before the turn's proposals. One that needs a quorum probe
//! (`raft/quorum_probe.rs`) is held for at most an election timeout, while proposals continue. Other
//! changes are refused meanwhile.
//!
//! # The leader
//! From when the leader stops accepting proposals (`raft/transfer.rs`) until the new leader is
//! known, the shard *holds* incoming requests: proposals up to
//! [`Limits::uncommitted_bytes_max`](crate::limits::Limits), and queries up to their usual limit.
//! The cluster view still names this node as leader. Afterwards the requests go to Raft if this
//! replica still leads, and are otherwise redirected to the new leader. Clients therefore see a
//! redirect rather than an error, unless there is still no leader after an election timeout.
//!
//! Proposals that are already in the log are answered as usual, because the successor has them and
//! commits them.

use coracle_base::{LogIndex, NodeId};
use coracle_raft::membership::Reconfiguration;
use coracle_raft::{
    Event, QuorumProbe, ReconfigureRefusal, Reconfigured, Role, TransferOutcome, TransferRefusal,
};
use coracle_wal::sometimes;

use super::waiting::{Answer, Waiting};
use super::{ChangeAnswer, Replica};
use crate::error::{AdminError, ProposeError};
use crate::intake::command::{Position, TransferAnswer};

/// A change that waits for its probe.
pub(super) struct HeldChange {
    change: Reconfiguration,
    probe: QuorumProbe,
    pub(super) answer: ChangeAnswer,
}

/// Membership changes.
impl Replica {
    /// Changes the shard's membership, if that is safe.
    pub(crate) fn reconfigure(&mut self, change: Reconfiguration, answer: ChangeAnswer) {
        if self.held_change.is_some() {
            let index = self.raft.last_index().next();
            return self.refuse_change(ReconfigureRefusal::UnderWay { index }, answer);
        }
        match self.raft.probe_quorum(&change, &mut self.ready) {
            Some(probe) => self.held_change = Some(Box::new(HeldChange { change, probe, answer })),
            None => self.append_change(change, answer),
        }
    }

    /// Appends or refuses the held change if its probe has ended.
    #[cold]
    pub(super) fn resume_change(&mut self, held: Box<HeldChange>) {
        match self.raft.probe_result(held.probe, &held.change) {
            None => self.held_change = Some(held),
            Some(Ok(())) => self.append_change(held.change, held.answer),
            Some(Err(refusal)) => {
                sometimes!(quorum_probe_failed);
                self.refuse_change(refusal, held.answer);
            }
        }
    }

    /// Rolls back the stalled change at `index`, and fails its request.
    #[cold]
    pub(super) fn roll_back_change(&mut self, index: LogIndex) {
        let is_request =
            |it: &Waiting| it.position.index == index && matches!(it.answer, Answer::Change(_));
        let at = self.waiting.iter().position(is_request);
        let Some(request) = at.and_then(|at| self.waiting.remove(at)) else { return };
        let shard = self.id;
        coracle_wal::log_warn!(
            %shard,
            "rolling back the change to {}: a majority of those voters does not respond",
            self.raft.configuration()
        );
        self.raft.roll_back_change(&mut self.ready);
        // The change stays in effect if another leader replaces the rollback.
        request.fail(ProposeError::OutcomeUnknown { shard });
    }

    fn append_change(&mut self, change: Reconfiguration, answer: ChangeAnswer) {
        self.step(Event::Reconfigure { change, only_if_ready: true });
        match self.ready.reconfigured.take() {
            Some(Ok(Reconfigured { term, index })) => {
                self.drop_replaced(index);
                let position = Position { term, index };
                self.waiting.push_back(Waiting { position, answer: Answer::Change(answer) });
            }
            Some(Err(refusal)) => self.refuse_change(refusal, answer),
            None => unreachable!("Raft answers every Reconfigure in the same step"),
        }
    }

    fn refuse_change(&self, refusal: ReconfigureRefusal, answer: ChangeAnswer) {
        let shard = self.id;
        let _ = answer.send(Err(match refusal {
            ReconfigureRefusal::NotLeader { leader } => {
                AdminError::NotLeader { shard, leader, is_change: true }
            }
            refusal => AdminError::ChangeRefused { shard, refusal },
        }));
    }
}

/// The callers that wait for transfers of one shard.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    last_id: u64,
    pub(super) waiting: Vec<(u64, TransferAnswer)>,
}

/// Leadership transfers.
impl Replica {
    /// Starts a leadership transfer. `answer` is `None` if no caller waits for the outcome.
    pub(crate) fn transfer(&mut self, to: Option<NodeId>, answer: Option<TransferAnswer>) {
        let transfers = self.transfers.get_or_insert_default();
        transfers.last_id += 1;
        let id = transfers.last_id;
        transfers.waiting.extend(answer.map(|answer| (id, answer)));
        self.step(Event::TransferLeadership { id, to });
    }

    /// Answers the callers whose transfers have ended.
    pub(crate) fn end_transfers(&mut self) {
        for (id, outcome) in std::mem::take(&mut self.ready.transfers) {
            tracing::debug!(shard = %self.id, ?outcome, "leadership transfer ended");
            let Some(Transfers { waiting, .. }) = self.transfers.as_deref_mut() else { continue };
            let Some(at) = waiting.iter().position(|(waits, _)| *waits == id) else { continue };
            let (_, answer) = waiting.swap_remove(at);
            let shard = self.id;
            let _ = answer.send(match outcome {
                TransferOutcome::Done { leader } => Ok(leader),
                TransferOutcome::TimedOut { to } => Err(AdminError::TransferTimedOut { shard, to }),
                TransferOutcome::Lost { leader } => {
                    Err(AdminError::LeadershipLost { shard, leader })
                }
                TransferOutcome::Refused(TransferRefusal::NotLeader { leader }) => {
                    Err(AdminError::NotLeader { shard, leader, is_change: false })
                }
                TransferOutcome::Refused(reason) => {
                    Err(AdminError::TransferRefused { shard, reason })
                }
            });
        }
    }

    /// Returns true if this replica is leader and has another voter to transfer to.
    pub(crate) fn is_led_here(&self) -> bool {
        let leads = self.halted().is_none() && self.raft.role() == Role::Leader;
        leads && !self.raft.is_only_voter()
    }
}
