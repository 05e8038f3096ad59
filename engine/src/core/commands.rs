//! Dispatch and admission control for client requests.

use bytes::Bytes;

use crate::client::command::{Command, Consistency};
use crate::core::Core;
use crate::env::Env;
use crate::limits::{PAYLOAD_BYTES_MAX, SPACE_FREEING_BYTES};
use crate::replica::waiting::BatchAnswer;
use crate::replica::{AcceptedAnswer, ProposeAnswer, QueryAnswer};
use crate::{BatchError, NodeId, ProposeError, QueryError, SealedBatch, ShardId, TransferError};

impl<E: Env> Core<E> {
    pub(crate) fn on_command(&mut self, command: Command) {
        match command {
            Command::Propose { shard, payload, accepted, answer } => {
                self.on_propose(shard, payload, accepted, answer.into());
            }
            Command::ProposeBatch { shard, batch, answer } => self.on_batch(shard, batch, answer),
            Command::Snapshot { shard, answer } => self.on_snapshot_request(shard, answer),
            Command::SnapshotDamaged(id) => self.on_snapshot_damaged(id),
            Command::Reconfigure { shard, change, answer } => {
                let error = match self.position_of(shard) {
                    Some(_) if self.failed => ProposeError::StorageFailed(self.failure_text()),
                    Some(_) if !self.storage.is_accepting() => ProposeError::Overloaded(
                        "the log of this core is not accepting writes at the moment",
                    ),
                    Some(at) if self.shards[at].halted().is_none() => {
                        return self.reconfigure(at, change, answer);
                    }
                    at => self.no_leader(shard, at),
                };
                let _ = answer.send(Err(error.into()));
            }
            Command::Transfer { shard, to, answer } => {
                let at = self.position_of(shard).filter(|_| !self.failed);
                let Some(at) = at.filter(|at| self.shards[*at].halted().is_none()) else {
                    let here = self.position_of(shard).is_some() || self.lost.contains_key(&shard);
                    let leader = self.leader_elsewhere(shard);
                    let moved = TransferError::NotLeader { shard, leader };
                    let error = if here { moved } else { TransferError::UnknownShard(shard) };
                    return drop(answer.send(Err(error)));
                };
                self.touch(at);
                self.shards[at].transfer(to, Some(answer));
            }
            Command::Status { shard, answer } => {
                let at = self.position_of(shard).filter(|_| !self.failed);
                let Some(at) = at.filter(|at| self.shards[*at].halted().is_none()) else {
                    return drop(answer.send(Err(self.no_replica(shard))));
                };
                self.touch(at);
                self.shards[at].confirm_status(answer);
            }
            Command::Query { shard, payload, consistency, answer } => {
                self.on_query(shard, payload, consistency, answer.into());
            }
            Command::CoreStatus(answer) => drop(answer.send(self.status())),
            Command::Metrics { with_sizes, answer } => drop(answer.send(self.metrics(with_sizes))),
            Command::Trace { shortest, answer } => {
                drop(answer.send(self.commands.tracer.restart(shortest, self.env.now())))
            }
            Command::Members(answer) => drop(answer.send(self.member_statuses())),
            Command::Subscribe(source) => self.subscribers.add(source),
            Command::Set { setting, answer } => drop(answer.send(self.set(setting))),
            Command::Drain(answer) => self.begin_drain(answer),
            Command::Stop => self.commands.stop.cancel(),
            Command::NoteLeader { shard, term, leader } => {
                self.cluster.view.borrow_mut().note_leader(shard, term, leader);
            }
            Command::NoteReplicas { shard, nodes } => {
                self.cluster.view.borrow_mut().replicas.note(shard, nodes);
            }
            Command::UpdateMembers(update) => self.on_members(update),
        }
    }

    pub(crate) fn on_propose(
        &mut self,
        shard: ShardId,
        payload: Bytes,
        accepted: AcceptedAnswer,
        answer: ProposeAnswer,
    ) {
        match self.proposed_to(shard, payload.len()) {
            Ok(at) => self.shards[at].propose(payload, accepted, answer),
            Err(error) => {
                if let Some(accepted) = accepted {
                    let _ = accepted.send(Err(error.clone()));
                }
                let _ = answer.send(Err(error));
            }
        }
    }

    fn on_batch(&mut self, shard: ShardId, batch: SealedBatch, answer: BatchAnswer) {
        // The batch has been checked against the highest limit already.
        let max = self.config.limits.payload_bytes_max;
        if max < PAYLOAD_BYTES_MAX
            && let Some((position, command)) =
                batch.commands.iter().enumerate().find(|(_, command)| command.len() > max)
        {
            let error = BatchError::CommandTooLarge { position, bytes: command.len(), max };
            return drop(answer.send(Err(error)));
        }
        match self.proposed_to(shard, 0) {
            Ok(at) => {
                self.touch(at);
                self.shards[at].propose_batch(batch, answer);
            }
            Err(error) => drop(answer.send(Err(BatchError::Failed(error)))),
        }
    }

    pub(crate) fn on_read_in_order(
        &mut self,
        shard: ShardId,
        payload: Bytes,
        answer: ProposeAnswer,
    ) {
        match self.proposed_to(shard, payload.len()) {
            Ok(at) => self.shards[at].read_in_order(payload, answer),
            Err(error) => drop(answer.send(Err(error))),
        }
    }

    /// Returns the index of the replica that accepts a proposal of `bytes` bytes, and schedules it
    /// for this turn.
    fn proposed_to(&mut self, shard: ShardId, bytes: usize) -> Result<usize, ProposeError> {
        let max = self.config.limits.payload_bytes_max;
        sometimes!(proposal_too_large, bytes > max);
        match self.position_of(shard) {
            Some(_) if bytes > max => Err(ProposeError::TooLarge { bytes, max }),
            Some(_) if self.failed => Err(ProposeError::StorageFailed(self.failure_text())),
            Some(at) if self.shards[at].halted().is_none() => {
                let shard = &self.shards[at];
                // The commit that the proposal waits for brings the next visit.
                if !(self.is_collecting()
                    && shard.is_between_visits()
                    && shard.has_room_to_collect(bytes))
                {
                    self.touch(at);
                }
                Ok(at)
            }
            at => Err(self.no_leader(shard, at)),
        }
    }

    pub(crate) fn on_query(
        &mut self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
        answer: QueryAnswer,
    ) {
        let at = self.position_of(shard);
        let Some(at) = at.filter(|at| self.shards[*at].halted().is_none()) else {
            return drop(answer.send(Err(self.no_replica(shard))));
        };
        let may_be_old = consistency != Consistency::Linearizable;
        if let Some(error) = self.has_left(at).filter(|_| may_be_old) {
            return drop(answer.send(Err(error)));
        }
        match consistency {
            Consistency::Stale => self.shards[at].query_stale(&payload, answer),
            Consistency::Linearizable | Consistency::Bounded { .. } if self.failed => {
                let _ = answer.send(Err(QueryError::NotLeader { shard, leader: None }));
            }
            Consistency::Linearizable => {
                self.touch(at);
                self.shards[at].query(payload, answer);
            }
            Consistency::Bounded { staleness } => {
                let now = self.env.now();
                if self.shards[at].query_bounded(payload, staleness, now, answer) {
                    self.touch(at);
                }
            }
        }
    }

    /// Returns the error for a proposal to a shard whose local replica is missing, halted or failed
    /// to start.
    pub(crate) fn no_leader(&self, shard: ShardId, at: Option<usize>) -> ProposeError {
        let reason = at.and_then(|at| self.shards[at].halted());
        let reason = reason.or_else(|| self.lost.get(&shard).map(String::as_str));
        match (reason, self.leader_elsewhere(shard)) {
            (None, _) => ProposeError::UnknownShard(shard),
            (_, leader @ Some(_)) => ProposeError::NotLeader { shard, leader },
            (Some(reason), None) => {
                ProposeError::Stopped { shard, reason: reason.to_owned(), in_log: false }
            }
        }
    }

    /// Like `no_leader`, but for a query.
    pub(crate) fn no_replica(&self, shard: ShardId) -> QueryError {
        match self.no_leader(shard, self.position_of(shard)) {
            ProposeError::Stopped { shard, reason, .. } => QueryError::Stopped { shard, reason },
            ProposeError::NotLeader { shard, leader } => QueryError::NotLeader { shard, leader },
            _ => QueryError::UnknownShard(shard),
        }
    }

    /// Returns the remote leader of a shard whose local replica is not running.
    pub(crate) fn leader_elsewhere(&self, shard: ShardId) -> Option<NodeId> {
        let view = self.cluster.view.borrow();
        let (_, leader) = view.leaders.get(shard.0 as usize)?;
        leader.filter(|leader| *leader != self.config.node)
    }

    /// Returns the reason why writes are currently refused, if any.
    pub(crate) fn write_refusal(&self) -> Option<ProposeError> {
        if self.failed {
            return Some(ProposeError::StorageFailed(self.failure_text()));
        }
        if self.is_full() {
            return Some(ProposeError::NoSpace);
        }
        if !self.storage.is_accepting() {
            sometimes!(log_backlog_full);
            return Some(ProposeError::Overloaded("the log of this core is behind"));
        }
        self.commands.stop.is_cancelled().then_some(ProposeError::ShuttingDown)
    }

    /// Returns true if space-freeing proposals are accepted while others are refused with `error`.
    pub(crate) fn accepts_space_freeing(&self, error: &ProposeError) -> bool {
        let can = self.has_reserve(SPACE_FREEING_BYTES)
            && !self.storage.is_overdue()
            && !self.commands.stop.is_cancelled();
        *error == ProposeError::NoSpace && can
    }

    /// Returns true if the disk is too full for writes that consume space.
    pub(crate) fn is_full(&self) -> bool {
        !self.storage.wal().has_room() || self.maintenance.refuses()
    }

    /// Returns true if a full disk has enough reserve for `bytes` of space-freeing writes.
    pub(crate) fn has_reserve(&self, bytes: usize) -> bool {
        !self.maintenance.has_used_reserve() && self.storage.wal().keeps_reserve(bytes)
    }
}
