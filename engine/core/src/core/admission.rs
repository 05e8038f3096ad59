//! Admission control: passes a client's request to its replica, or answers with the reason why the
//! replica cannot take it.

use bytes::Bytes;
use coracle_base::collections::payloads;
use coracle_base::env::Env;
use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{NodeId, ShardId};
use coracle_raft::membership::Reconfiguration;
use coracle_shard::feed::Read;
use coracle_shard::machine::layers::session::SEPARATE_BYTES_MAX;
use coracle_wal::sometimes;
use futures_channel::oneshot;

use crate::call::answer::Answer;
use crate::call::batch::{BatchError, SealedBatch};
use crate::call::gate::{Gate, Pass};
use crate::core::cluster::membership::Membership;
use crate::core::config::CoreConfig;
use crate::core::inspect::metrics::Meter;
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::replicas::ReplicaSet;
use crate::core::storage::log::CoreLog;
use crate::durable::FeedSource;
use crate::error::{AdminError, ProposeError, QueryError};
use crate::intake::calls::CallMeter;
use crate::intake::command::Consistency;
use crate::intake::command_queue::Sequel;
use crate::replica::round::Round;
use crate::replica::waiting::BatchAnswer;
use crate::replica::{ChangeAnswer, ProposeAnswer, QueryAnswer, StatusAnswer};

/// Borrows the replicas, and the state that decides whether a client request is admitted.
pub(crate) struct Admission<'a, E: Env> {
    pub(crate) replicas: &'a mut ReplicaSet<E>,
    pub(crate) log: &'a CoreLog<E>,
    pub(crate) membership: &'a Membership<E>,
    pub(crate) created: &'a CreatedShards,
    pub(crate) config: &'a CoreConfig,
    pub(crate) meter: &'a Meter,
    pub(crate) calls: &'a CallMeter,
    pub(crate) env: &'a E,
}

impl<E: Env> Admission<'_, E> {
    #[inline]
    pub(crate) fn propose(
        &mut self,
        shard: ShardId,
        payload: Bytes,
        pass: Option<Pass>,
        answer: ProposeAnswer,
    ) {
        match self.admit(shard, payload.len()) {
            Ok(slot) => self.replicas[slot].propose(payload, pass, answer),
            Err(error) => drop(answer.send(Err(error))),
        }
    }

    pub(crate) fn propose_round(&mut self, shard: ShardId, round: Round) {
        let (bytes, max) = (payloads::cost(&round.commands), self.config.limits.payload_bytes_max);
        let header = if round.shares_header { SEPARATE_BYTES_MAX } else { 0 };
        if bytes > max && round.commands.iter().any(|command| header + command.len() > max) {
            return round
                .split(&mut |payload, answer, pass| self.propose(shard, payload, pass, answer));
        }
        match self.admit(shard, bytes.min(max)) {
            Ok(slot) => self.replicas[slot].propose_round(round),
            Err(error) => round.refuse(error),
        }
    }

    pub(crate) fn propose_batch(
        &mut self,
        shard: ShardId,
        batch: SealedBatch,
        answer: BatchAnswer,
        pass: Option<Pass>,
    ) {
        // Sealing checked the batch against `PAYLOAD_BYTES_MAX`, so only a lower limit needs a
        // check.
        let max = self.config.limits.payload_bytes_max;
        if max < PAYLOAD_BYTES_MAX
            && let Some((position, command)) =
                batch.commands.iter().enumerate().find(|(_, command)| command.len() > max)
        {
            let error = BatchError::CommandTooLarge { position, bytes: command.len(), max };
            return drop(answer.send(Err(error)));
        }
        match self.admit(shard, 0) {
            Ok(slot) => {
                self.replicas.touch(slot);
                self.replicas[slot].propose_batch(batch, answer, pass);
            }
            Err(error) => drop(answer.send(Err(BatchError::Failed(error)))),
        }
    }

    /// Returns the gate of a shard's replica, after it has revoked the pass of the holder `revoked`.
    pub(crate) fn gate(&mut self, shard: ShardId, revoked: Option<u64>) -> Gate {
        let Some(slot) = self.replicas.slot_of(shard) else { return Gate::CLOSED };
        if let Some(holder) = revoked {
            self.replicas[slot].revoke_pass(holder);
        }
        self.replicas[slot].gate()
    }

    pub(crate) fn read_in_order(&mut self, shard: ShardId, payload: Bytes, answer: ProposeAnswer) {
        match self.admit(shard, payload.len()) {
            Ok(slot) => self.replicas[slot].read_in_order(payload, answer),
            Err(error) => drop(answer.send(Err(error))),
        }
    }

    /// Returns the slot of the replica that accepts a proposal of `bytes` bytes, and schedules it
    /// for this turn.
    #[inline]
    fn admit(&mut self, shard: ShardId, bytes: usize) -> Result<usize, ProposeError> {
        let max = self.config.limits.payload_bytes_max;
        sometimes!(proposal_too_large, bytes > max);
        match self.replicas.slot_of(shard) {
            Some(_) if bytes > max => Err(ProposeError::TooLarge { bytes, max }),
            Some(_) if self.log.failed => Err(ProposeError::StorageFailed(self.log.failure_text())),
            Some(slot) if self.takes_requests(slot) => {
                let shard = &self.replicas[slot];
                // A proposal that is held for batching needs no visit now: the replica is visited
                // when its earlier proposals commit.
                if !(self.meter.is_collecting()
                    && shard.is_between_visits()
                    && shard.has_room_to_collect(bytes))
                {
                    self.replicas.activate(slot, true);
                }
                Ok(slot)
            }
            slot => Err(self.no_leader(shard, slot)),
        }
    }

    pub(crate) fn query(
        &mut self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
        answer: Answer<Result<Bytes, QueryError>>,
    ) {
        let answer = QueryAnswer { to: answer, arrived: self.calls.turn_began.get() };
        let Some(slot) = self.replicas.in_service(shard) else {
            return answer.send(Err(self.no_replica(shard)));
        };
        let may_be_old = consistency != Consistency::Linearizable;
        if let Some(error) = self.membership.has_left(&self.replicas[slot]).filter(|_| may_be_old) {
            return answer.send(Err(error));
        }
        match consistency {
            Consistency::Stale => {
                if self.replicas[slot].query_stale(payload, answer) {
                    self.replicas.touch(slot);
                }
            }
            Consistency::Linearizable | Consistency::Bounded { .. } if self.log.failed => {
                answer.send(Err(QueryError::NotLeader { shard, leader: None }));
            }
            Consistency::Linearizable if !self.takes_requests(slot) => {
                answer.send(Err(self.no_replica(shard)));
            }
            Consistency::Linearizable => {
                self.replicas.activate(slot, true);
                self.replicas[slot].query(payload, answer);
            }
            Consistency::Bounded { staleness } => {
                let now = self.env.now();
                if self.replicas[slot].query_bounded(payload, staleness, now, answer) {
                    self.replicas.touch(slot);
                }
            }
        }
    }

    pub(crate) fn leading_query(
        &mut self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
        then: Sequel,
    ) {
        let replica = self.replicas.in_service(shard).map(|slot| &self.replicas[slot]);
        let machine = replica.filter(|it| it.durable.is_none()).map(|it| it.machine().clone());
        self.query(shard, payload, consistency, Answer::with(|it| then.0(it, machine)));
    }

    /// Admits a reader, which can be sent to another replica.
    pub(crate) fn remote_reader(
        &mut self,
        shard: ShardId,
        read: &Read,
    ) -> Result<FeedSource, QueryError> {
        let (slot, source) = self.feed(shard)?;
        self.replicas[slot].redirect_reader(read).map_or(Ok(source), Err)
    }

    fn feed(&mut self, shard: ShardId) -> Result<(usize, FeedSource), QueryError> {
        let slot = self.replicas.in_service(shard).ok_or_else(|| self.no_replica(shard))?;
        if self.log.failed {
            return Err(QueryError::Stopped { shard, reason: self.log.failure_text() });
        } else if let Some(error) = self.membership.has_left(&self.replicas[slot]) {
            // The error is retryable, because the replica may be about to join.
            return Err(error);
        }
        // If an earlier read has found damage, the visit halts the replica.
        let source = self.replicas[slot].feed().inspect_err(|_| self.replicas.touch(slot))?;
        Ok((slot, source))
    }

    pub(crate) fn reconfigure(
        &mut self,
        shard: ShardId,
        change: Reconfiguration,
        answer: ChangeAnswer,
    ) {
        let slot = match self.admit_own_entry(shard) {
            Ok(slot) => slot,
            Err(error) => return drop(answer.send(Err(AdminError::of_change(error)))),
        };
        if let Err(refusal) = self.membership.check_change(&self.replicas[slot], &change) {
            return drop(answer.send(Err(AdminError::ChangeRefused { shard, refusal })));
        }
        self.replicas.touch(slot);
        self.replicas[slot].reconfigure(change, answer);
    }

    /// Returns the slot of a shard's replica, if it may append an entry that is not a proposal.
    pub(crate) fn admit_own_entry(&self, shard: ShardId) -> Result<usize, ProposeError> {
        match self.replicas.slot_of(shard) {
            Some(_) if self.log.failed => Err(ProposeError::StorageFailed(self.log.failure_text())),
            Some(_) if !self.log.storage.is_accepting() => Err(ProposeError::Overloaded(
                "the log of this core is not accepting writes at the moment",
            )),
            Some(slot) if self.takes_requests(slot) => Ok(slot),
            slot => Err(self.no_leader(shard, slot)),
        }
    }

    pub(crate) fn transfer(
        &mut self,
        shard: ShardId,
        to: Option<NodeId>,
        answer: oneshot::Sender<Result<NodeId, AdminError>>,
    ) {
        let Some(slot) = self.serving(shard) else {
            let leader = self.membership.leader_elsewhere(shard);
            let error = match self.replicas.hosts(shard) || self.is_created_here(shard) {
                true => AdminError::NotLeader { shard, leader, is_change: false },
                false => AdminError::UnknownShard(shard),
            };
            return drop(answer.send(Err(error)));
        };
        self.replicas.touch(slot);
        self.replicas[slot].transfer(to, Some(answer));
    }

    pub(crate) fn confirm_status(&mut self, shard: ShardId, answer: StatusAnswer) {
        let Some(slot) = self.serving(shard) else {
            return drop(answer.send(Err(self.no_replica(shard))));
        };
        self.replicas.touch(slot);
        self.replicas[slot].confirm_status(answer);
    }

    /// Returns true if a replica runs and is a member of its shard. Other replicas do not know the
    /// leader.
    #[inline]
    fn takes_requests(&self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        replica.out_of_service().is_none() && !self.membership.is_outside(replica)
    }

    /// Returns the slot of a shard's replica if it takes requests and the log has not failed.
    fn serving(&self, shard: ShardId) -> Option<usize> {
        self.replicas.slot_of(shard).filter(|slot| self.takes_requests(*slot) && !self.log.failed)
    }

    /// Returns true if `shard` is not fixed, and this core would hold the node's replica of it.
    fn is_created_here(&self, shard: ShardId) -> bool {
        !shard.is_fixed() && self.created.kinds.is_some() && self.config.hosts(shard)
    }

    /// Returns the error for a proposal to a shard whose local replica is missing, halted, not a
    /// member or failed to start.
    fn no_leader(&self, shard: ShardId, slot: Option<usize>) -> ProposeError {
        if self.is_created_here(shard) && self.created.directory.is_deleted(shard) {
            return ProposeError::Deleted { shard, in_log: false };
        }
        let reason = slot.and_then(|slot| self.replicas[slot].out_of_service());
        let reason =
            reason.or_else(|| self.replicas.failed.reasons.get(&shard).map(String::as_str));
        match (reason, self.membership.leader_elsewhere(shard)) {
            (None, leader) if slot.is_some() && !self.log.failed => {
                ProposeError::NotLeader { shard, leader }
            }
            (None, leader) if self.is_created_here(shard) => {
                ProposeError::NotLeader { shard, leader }
            }
            (None, _) => ProposeError::UnknownShard(shard),
            (_, leader @ Some(_)) => ProposeError::NotLeader { shard, leader },
            (Some(reason), None) => {
                ProposeError::Stopped { shard, reason: reason.to_owned(), in_log: false }
            }
        }
    }

    /// Like `no_leader`, but for a query.
    fn no_replica(&self, shard: ShardId) -> QueryError {
        match self.no_leader(shard, self.replicas.slot_of(shard)) {
            ProposeError::Stopped { shard, reason, .. } => QueryError::Stopped { shard, reason },
            ProposeError::Deleted { shard, .. } => QueryError::Deleted(shard),
            ProposeError::NotLeader { shard, leader } => QueryError::NotLeader { shard, leader },
            _ => QueryError::UnknownShard(shard),
        }
    }
}
