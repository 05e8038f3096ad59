//! The way into a core from tasks of the same core: proposals and queries as futures.

use std::cell::Ref;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use crate::answer::Sender;
use crate::client::command::{self, Committed, Consistency, Position};
use crate::client::command_queue::{CommandQueue, Request};
use crate::client::status::{CoreCounters, ShardStatus};
use crate::limits::{Limits, PAYLOAD_BYTES_MAX};
use crate::pending::{CorePending, Pending};
use crate::raft::membership::Reconfiguration;
use crate::transport::cluster::Cluster;
use crate::transport::view::ClusterView;
use crate::{
    Batch, BatchError, CommittedBatch, LogIndex, NodeId, ProposeError, QueryError,
    ReconfigureError, SealedBatch, ShardId, SnapshotRequestError, TransferError,
};

/// The way into a core from tasks that run on the same core. Cheap to clone.
#[derive(Clone)]
pub struct CoreHandle(Rc<CommandQueue>);

impl CoreHandle {
    pub(crate) fn new(requests: Rc<CommandQueue>) -> Self {
        Self(requests)
    }

    pub(crate) fn commands(&self) -> &CommandQueue {
        &self.0
    }

    /// A handle with a view but no core behind it: every request waits until the handle is gone.
    /// For tests of protocols that are built on handles.
    pub fn detached(view: ClusterView) -> Self {
        let cluster = Rc::new(Cluster::new(view, None));
        Self::new(Rc::new(CommandQueue::new(cluster, Limits::default(), Rc::default())))
    }

    /// Proposes `payload` to `shard`. Resolves when it is committed durably and applied here, or
    /// with the reason why it is not. Refuses at once what a limit forbids.
    pub fn propose(&self, shard: ShardId, payload: Bytes) -> Pending<Committed, ProposeError> {
        let (command, pending) = match command::propose(shard, payload, None) {
            Ok(made) => made,
            Err(error) => return Pending::ready(Err(error)),
        };
        match self.0.submit(Request::Command(command)) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(refused.into())),
        }
    }

    /// Proposes all commands of `batch` to `shard`, with consecutive indexes. Resolves when the last one is committed
    /// durably and applied here.
    ///
    /// # Errors
    /// [`BatchError`], which says what is known about each command.
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError> {
        match batch.seal() {
            Ok(batch) => self.propose_sealed(shard, batch),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    pub(crate) fn propose_sealed(
        &self,
        shard: ShardId,
        batch: SealedBatch,
    ) -> Pending<CommittedBatch, BatchError> {
        let (command, pending) = command::propose_batch(shard, batch);
        match self.0.submit(Request::Command(command)) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(BatchError::Failed(refused.into()))),
        }
    }

    /// Asks the state machine of `shard`.
    pub fn query(
        &self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
    ) -> Pending<Bytes, QueryError> {
        let (command, pending) = command::query(shard, payload, consistency);
        match self.0.submit(Request::Command(command)) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(refused.into())),
        }
    }

    /// As [`CoreHandle::propose`], for an answer that stays on this core.
    pub fn propose_here(
        &self,
        shard: ShardId,
        payload: Bytes,
    ) -> CorePending<Committed, ProposeError> {
        self.submit_entry(shard, payload, |shard, payload, answer| Request::Propose {
            shard,
            payload,
            answer,
        })
    }

    /// Proposes an entry that changes nothing, such as a read of something that this core was asked to write just before:
    /// it sees all that was proposed here earlier, and nothing that is proposed later. So it costs as much as any
    /// proposal, unless others of the same moment go into the log: then it is not written, and the state machine is asked
    /// to [read](crate::StateMachine::read) right behind them. The position of the outcome is that of the entry that it
    /// went with.
    pub fn read_in_order_here(
        &self,
        shard: ShardId,
        payload: Bytes,
    ) -> CorePending<Committed, ProposeError> {
        self.submit_entry(shard, payload, |shard, payload, answer| Request::ReadInOrder {
            shard,
            payload,
            answer,
        })
    }

    fn submit_entry(
        &self,
        shard: ShardId,
        payload: Bytes,
        request: impl FnOnce(ShardId, Bytes, Sender<Result<Committed, ProposeError>>) -> Request,
    ) -> CorePending<Committed, ProposeError> {
        let bytes = payload.len();
        if bytes > PAYLOAD_BYTES_MAX {
            let error = ProposeError::TooLarge { bytes, max: PAYLOAD_BYTES_MAX };
            return CorePending::ready(Err(error));
        }
        let (answer, outcome) = self.0.proposed.place();
        match self.0.submit(request(shard, payload, answer)) {
            Ok(()) => {
                CorePending::waiting(outcome, shard, |shard| ProposeError::OutcomeUnknown { shard })
            }
            Err(refused) => CorePending::ready(Err(refused.into())),
        }
    }

    /// As [`CoreHandle::query`], for an answer that stays on this core.
    pub fn query_here(
        &self,
        shard: ShardId,
        payload: Bytes,
        consistency: Consistency,
    ) -> CorePending<Bytes, QueryError> {
        let (answer, outcome) = self.0.asked.place();
        match self.0.submit(Request::Query { shard, payload, consistency, answer }) {
            Ok(()) => CorePending::waiting(outcome, shard, |_| QueryError::ShuttingDown),
            Err(refused) => CorePending::ready(Err(refused.into())),
        }
    }

    /// The answer to a linearizable query, if this core can give it at once: it leads `shard` and nobody else can, as the
    /// only voter or by a lease, and it has applied all that is committed. `None` if it takes a
    /// [query](CoreHandle::query_here). `now` is a time of the core's clock at which the question had been asked already.
    ///
    /// Queries that were made before and still wait are answered later than this one, and may see more.
    #[must_use]
    pub fn answer_now(&self, shard: ShardId, payload: &Bytes, now: Duration) -> Option<Bytes> {
        (!self.0.stop.is_cancelled()).then(|| self.0.local_reads.answer(shard, payload, now))?
    }

    /// Whether [`CoreHandle::answer_now`] would ask the state machine of `shard`.
    #[must_use]
    pub fn can_answer_now(&self, shard: ShardId, now: Duration) -> bool {
        !self.0.stop.is_cancelled() && now < self.0.local_reads.open_until(shard)
    }

    /// How `shard`, which this node must lead, is at some moment between call and answer: who leads it in which term,
    /// what is committed, who belongs to it. Answered when a quorum has confirmed, after the call, that this replica
    /// leads; what was committed before the call is applied in it. The stale way is
    /// [`RemoteCore::status`](crate::core::RemoteCore::status): what a replica knows, be it old.
    pub fn shard_status(&self, shard: ShardId) -> Pending<ShardStatus, QueryError> {
        let (command, pending) = command::shard_status(shard);
        match self.0.submit(Request::Command(command)) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(refused.into())),
        }
    }

    /// Asks for a snapshot of this replica's state of `shard`, whether one is due or not. Resolves with the
    /// index of the last entry in it when it is durable. One that is under way is waited for if it shows
    /// everything that was applied here before this call; else another follows it.
    pub fn snapshot(&self, shard: ShardId) -> Pending<LogIndex, SnapshotRequestError> {
        let (command, pending) = command::snapshot(shard);
        match self.0.submit(Request::Command(command)) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(refused.into())),
        }
    }

    /// Changes who belongs to `shard`, which this node must lead. Resolves with the place of the entry when that
    /// is committed and applied here. A change that goes through a joint configuration is not at its end then:
    /// the leader leaves that by itself, unless told not to, and [`ShardStatus::configuration`] tells when.
    ///
    /// Safe steps only: a node that gets a vote must be a learner that keeps pace, and the voters that answer
    /// must be a majority afterwards; else the change is refused with the reason, and nothing has happened. What is
    /// accepted and can't be committed, because a majority is lost meanwhile, ends with
    /// [`ReconfigureError::OutcomeUnknown`] after a few election timeouts. The nodes must be members of
    /// the cluster, for [the address book](crate::transport::members) says how they are reached.
    ///
    /// [`ShardStatus::configuration`]: crate::core::ShardStatus::configuration
    pub fn reconfigure(
        &self,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Pending<Position, ReconfigureError> {
        let (command, pending) = command::reconfigure(shard, change);
        match self.0.submit(Request::Command(command)) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(ProposeError::from(refused).into())),
        }
    }

    /// Hands leadership of `shard` over to node `to`, or to whoever can take it soonest. Resolves within about an
    /// election timeout, with the node that leads.
    pub fn transfer_leadership(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
    ) -> Pending<NodeId, TransferError> {
        let (command, pending) = command::transfer(shard, to);
        match self.0.submit(Request::Command(command)) {
            Ok(()) => pending,
            Err(refused) => Pending::ready(Err(refused.into())),
        }
    }

    /// The cluster as this core sees it now. Do not hold it across an await.
    pub fn view(&self) -> Ref<'_, ClusterView> {
        self.0.cluster.view.borrow()
    }

    /// What reads may return that any replica may answer, as the node's operator says:
    /// [`Consistency::Stale`], or [`Consistency::Bounded`] if there is a bound
    /// ([`Settings::replica_read_staleness`](crate::core::Settings::replica_read_staleness)).
    pub fn replica_reads(&self) -> Consistency {
        let bound = self.0.replica_read_staleness.get();
        bound.map_or(Consistency::Stale, |staleness| Consistency::Bounded { staleness })
    }

    /// Adds the latency of one request of a service to the metrics of this core.
    #[inline]
    pub fn record_request(&self, latency: Duration) {
        self.0.request_latency.borrow_mut().record(latency, 1);
    }

    /// Adds one request of a service to the trace of this core, if one is being recorded.
    #[inline]
    pub fn trace_request(&self, name: &'static str, began: Duration, ended: Duration) {
        self.0.tracer.record(name, None, began, ended);
    }

    /// Counters of this core, as of its last turn.
    pub fn counters(&self) -> CoreCounters {
        self.0.counters.get()
    }

    /// Resolves when the core begins to stop: a service should then accept nothing new, answer what
    /// is in flight, and end.
    pub async fn stopping(&self) {
        self.0.stop.cancelled().await;
    }

    /// Whether the core is stopping: what is in flight still gets its answer, new work does not.
    pub fn is_stopping(&self) -> bool {
        self.0.stop.is_cancelled()
    }
}
