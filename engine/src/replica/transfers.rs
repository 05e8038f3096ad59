//! Leadership transfers of a shard, and the client requests that wait for them.
//!
//! # Effect on clients
//! From when the leader stops accepting proposals (`raft/transfer.rs`) until the new leader is
//! known, the shard *holds* incoming requests: proposals up to
//! [`Limits::uncommitted_bytes_max`](crate::limits::Limits), and queries up to their usual limit.
//! The cluster view still names this node as leader. Afterwards the requests go to Raft if this
//! replica still leads, and are otherwise redirected to the new leader. Clients therefore see a
//! redirect rather than an error, unless there is still no leader after an election timeout.
//!
//! Proposals that are already in the log are answered as usual, because the successor has them and
//! commits them.

use crate::client::command::TransferAnswer;
use crate::raft::{Event, Role, TransferOutcome, TransferRefusal};
use crate::replica::Replica;
use crate::{NodeId, TransferError};

/// The callers that wait for transfers of one shard.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    last_id: u64,
    pub(super) waiting: Vec<(u64, TransferAnswer)>,
}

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
                TransferOutcome::TimedOut { to } => Err(TransferError::TimedOut { shard, to }),
                TransferOutcome::Lost { leader } => Err(TransferError::Lost { shard, leader }),
                TransferOutcome::Refused(TransferRefusal::NotLeader { leader }) => {
                    Err(TransferError::NotLeader { shard, leader })
                }
                TransferOutcome::Refused(reason) => Err(TransferError::Refused { shard, reason }),
            });
        }
    }

    /// Returns true if this replica is leader and has another voter to transfer to.
    pub(crate) fn is_led_here(&self) -> bool {
        let leads = self.halted().is_none() && self.raft.role() == Role::Leader;
        leads && !self.raft.is_only_voter()
    }
}
