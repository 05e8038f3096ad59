//! Requests for membership changes: appending them, and rolling them back.
//!
//! Most changes are appended immediately, before the turn's proposals. One that needs a quorum probe
//! (`raft/quorum_probe.rs`) is held for at most an election timeout, while proposals continue. Other
//! changes are refused meanwhile.

use super::waiting::{Answer, Waiting};
use super::{ChangeAnswer, Replica};
use crate::client::command::Position;
use crate::raft::membership::Reconfiguration;
use crate::raft::{Event, QuorumProbe, ReconfigureRefusal, Reconfigured};
use crate::{LogIndex, ProposeError, ReconfigureError};

/// A change that waits for its probe.
pub(super) struct HeldChange {
    change: Reconfiguration,
    probe: QuorumProbe,
    pub(super) answer: ChangeAnswer,
}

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
        tracing::warn!(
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
                ReconfigureError::NotLeader { shard, leader }
            }
            refusal => ReconfigureError::Refused { shard, refusal },
        }));
    }
}
